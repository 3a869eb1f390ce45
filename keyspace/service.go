package keyspace

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"maps"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/internal/counts"
	"github.com/shardd/shardd/keyspace/internal/export"
	"github.com/shardd/shardd/keyspace/internal/locks"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/internal/sequencer"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/internal/versions"
	"github.com/shardd/shardd/keyspace/internal/watch"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/spool"
	"github.com/shardd/shardd/keyspace/users"
	"github.com/shardd/shardd/router"
)

// Config holds the dependencies and limits of a Service. All fields are required.
type Config struct {
	Node   base.StoreID
	Router *router.Router
	Scans  *scanqueue.Queue
	// Leaders describes the local replicas that overlap a span of routing keys, in key order. It must be quick.
	Leaders func(wire.Span) []Leadership
	// Replica returns the local replica that has a routing key, or nil. The result belongs to the caller. It must be quick.
	Replica func(key []byte) *rows.Replica
	// ReadLeased serves a linearizable get at once if a local replica has the leader lease. See shard.Store.ReadNow.
	ReadLeased func(op *wire.Op, buf []byte, now time.Duration) ([]byte, bool)
	// HasLocalRows reports whether the local store may have rows below base.KeyspaceRoot.
	HasLocalRows func() bool
	Recoveries   catalog.Recoveries
	Dial         func(base.StoreID) (grpc.ClientConnInterface, error)
	// NewScratchFile creates the file in which many keys are sorted, or a large response waits for its client.
	NewScratchFile func() (spool.ScratchFile, error)
	// ScratchRoom returns how many more bytes such files may take.
	ScratchRoom func() uint64
	// NewExportFile creates the file in which the keys of a snapshot or a hash are sorted.
	NewExportFile func() (spool.ScratchFile, error)
	// MaxResponseBytes bounds one response.
	MaxResponseBytes int64

	// RequestBytes bounds the requests and responses in flight, of all keyspaces together. WatchBytes bounds watch responses.
	RequestBytes, WatchBytes int64
	// CacheBytes bounds each of the five kinds of cached data: current rows, versions, recent changes, older changes and users.
	// The counts of keys and the logins share as much again. The tails of the logs take five to seven times as much.
	CacheBytes int
	// MaxWatchers bounds the watchers and the watch streams of all keyspaces together.
	MaxWatchers int
	// UserShares keeps a part of each keyspace's quota and leases for its smaller users.
	UserShares bool

	Clock  clock.Clock
	Logger *slog.Logger
}

// Leadership is what a local replica knows about the leader of its shard.
type Leadership = sequencer.Leadership

// Output holds what a response keeps until it is sent.
type Output = reads.Output

// Service serves all keyspaces on one node. It is safe for concurrent use.
type Service struct {
	pb.UnimplementedKeyspacePeerServiceServer

	cfg   Config
	ctx   context.Context // ends when Run returns
	stop  context.CancelFunc
	tasks tasks
	wake  chan struct{} // for the loop of Run

	serials  atomic.Uint64
	catalog  *catalog.Catalog
	memory   *budget.Budget
	writers  *sequencer.Node
	versions *versions.Cache
	pages    *watch.Pages
	indexes  *budget.Cache[uint64, *counts.Index]
	tails    tail.Budget // of the readers, which also count those of the local sequencers
	links    links
	exports  export.Limit
	opened   atomic.Int64 // len(mu.open)
	watchers *watch.Limit

	userTables *budget.Cache[uint64, *users.Table]
	hashers    *users.Workers
	sessions   *users.Sessions

	mu struct {
		sync.RWMutex
		open map[string]*Keyspace
	}
}

// New returns a Service. It serves requests at once, but expires leases and purges only while Run runs.
func New(cfg Config) *Service {
	s := &Service{
		cfg: cfg, wake: make(chan struct{}, 1), memory: budget.New(cfg.RequestBytes, cfg.WatchBytes), watchers: watch.NewLimit(cfg.MaxWatchers),
		versions:   versions.NewCache(cfg.CacheBytes),
		userTables: budget.NewCache[uint64, *users.Table](cfg.CacheBytes), hashers: users.NewWorkers(runtime.GOMAXPROCS(0)),
	}
	s.ctx, s.stop = context.WithCancel(context.Background())
	s.catalog = catalog.New(catalog.Config{
		Router: cfg.Router, Recoveries: cfg.Recoveries, Clock: cfg.Clock, Logger: cfg.Logger,
		Go: func(f func(context.Context)) bool { return s.tasks.start(func() { f(s.ctx) }) },
	})
	s.writers = &sequencer.Node{
		ID: cfg.Node, MaxLeases: base.KeyspaceMaxLeases, UserShares: cfg.UserShares,
		Current: sequencer.NewCache(cfg.CacheBytes), Tails: tail.NewMemory(2 * int64(cfg.CacheBytes)),
		NoRecoverySince: s.catalog.NoRecoverySince, Go: s.tasks.start, Clock: cfg.Clock, Logger: cfg.Logger,
	}
	s.tails.Limit = 2 * s.writers.Tails.Limit()
	s.pages = watch.NewPages(cfg.CacheBytes)
	s.indexes = budget.NewCache[uint64, *counts.Index](cfg.CacheBytes / 2)
	s.sessions = users.NewSessions(cfg.CacheBytes / 2)
	s.mu.open = map[string]*Keyspace{}
	return s
}

// LeadersChanged tells the service that the leader or the range of a local replica has changed. It does not block.
func (s *Service) LeadersChanged() { ctxutil.Poke(s.wake) }

const (
	// superviseInterval is how often a node that leads shards of keyspaces looks for keyspaces without a sequencer.
	superviseInterval = 10 * time.Second
	// superviseRetry is the pause after a failure.
	superviseRetry = 500 * time.Millisecond
)

// Run keeps a sequencer running for every keyspace whose head this node leads, so that leases expire even if nobody sends
// requests. When ctx ends, it closes all keyspaces and waits for their goroutines. In a cluster without keyspaces, Run sends no
// requests, and sleeps until a leadership changes.
func (s *Service) Run(ctx context.Context) {
	defer s.tasks.wait()
	defer s.stop()
	var led []Leadership
	var timer <-chan time.Time
	for {
		due := false
		select {
		case <-ctx.Done():
			return
		case <-s.wake:
		case <-timer:
			due = true
		}
		for _, k := range s.openKeyspaces() {
			k.writes.ShardsMayHaveChanged()
			k.feed.LeaderMayHaveChanged()
		}
		now := slices.DeleteFunc(s.cfg.Leaders(rows.PrefixSpan([]byte(base.KeyspaceRoot))), func(l Leadership) bool {
			return l.Leader != s.cfg.Node
		})
		if !due && slices.Equal(now, led) {
			continue
		}
		if led, timer = now, nil; len(led) == 0 {
			continue
		}
		if !s.cfg.HasLocalRows() {
			if !due { // a new leader may not have applied the creation of a keyspace yet
				timer = time.After(superviseInterval)
			}
			continue
		}
		switch found, err := s.startSequencers(ctx); {
		case err != nil:
			s.cfg.Logger.Debug("cannot look after the keyspaces; will retry", "err", err)
			timer = time.After(superviseRetry)
		case found:
			timer = time.After(superviseInterval)
		}
	}
}

// startSequencers starts the sequencers that this node should run. It reports whether the cluster has any keyspaces.
func (s *Service) startSequencers(ctx context.Context) (found bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, headTimeout)
	defer cancel()
	listed, err := s.catalog.Read(ctx)
	for _, c := range listed {
		if s.leadershipOf(rows.New(s.cfg.Router, c.Name, c.Id)).Leader != s.cfg.Node {
			continue
		}
		if k, openErr := s.open(ctx, c.Name); openErr == nil {
			k.writes.Start()
		} else if _, transient := errors.AsType[*router.Error](openErr); transient {
			err = openErr
		}
	}
	return len(listed) > 0, err
}

// leadershipOf returns what the local replica of the shard of a keyspace's head knows. It is zero if there is no such replica.
func (s *Service) leadershipOf(r rows.Tables) Leadership {
	if local := s.cfg.Leaders(wire.SpanOf(r.HeadKey())); len(local) > 0 {
		return local[0]
	}
	return Leadership{}
}

func (s *Service) openKeyspaces() []*Keyspace {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return slices.Collect(maps.Values(s.mu.open))
}

func (s *Service) lookUp(name string) *Keyspace {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.mu.open[name]
}

// open returns an active keyspace. It never creates one: an empty store would tell Kubernetes that all its objects are gone.
func (s *Service) open(ctx context.Context, name string) (*Keyspace, error) {
	if k := s.lookUp(name); k != nil {
		return k, nil
	}
	// Without a limit, "no leader" would come only at the caller's deadline. The limit covers the catalog row and the head.
	ctx, cancel := context.WithTimeout(ctx, 2*headTimeout)
	defer cancel()
	found, err := s.catalog.Locate(ctx, name)
	if err != nil {
		return nil, err
	}
	if found.Head.State != rows.Active {
		return nil, found.ErrInactive()
	}
	return s.add(name, found.Rows, found.Head), nil
}

// add opens a keyspace that was active when its head was read. If the name is open already, add returns that keyspace.
func (s *Service) add(name string, r rows.Tables, h rows.Head) *Keyspace {
	s.mu.Lock()
	defer s.mu.Unlock()
	if k := s.mu.open[name]; k != nil {
		return k
	}
	k := s.newKeyspace(name, r, &h)
	s.mu.open[name] = k
	s.opened.Add(1)
	return k
}

// forget closes a keyspace, which ends its sequencer and its watches.
func (s *Service) forget(k *Keyspace) {
	s.mu.Lock()
	if s.mu.open[k.name] == k {
		delete(s.mu.open, k.name)
		s.opened.Add(-1)
	}
	s.mu.Unlock()
	k.close()
	k.users.forget()
}

// with calls use with the keyspace of a name, and again if that keyspace turns out to have been replaced.
func with[T any](ctx context.Context, s *Service, name string, use func(*Keyspace) (T, error)) (result T, err error) {
	for range 3 {
		var k *Keyspace
		if k, err = s.open(ctx, name); err == nil {
			if result, err = use(k); err != nil {
				k.failed(toStatus(ctx, err))
			}
		}
		if err != errReplaced {
			break
		}
	}
	return result, toStatus(ctx, err)
}

// openAtHead returns a keyspace and its present head. It is for streams, which cannot begin again once they have sent something.
func (s *Service) openAtHead(ctx context.Context, name string) (k *Keyspace, h *rows.Head, err error) {
	k, err = with(ctx, s, name, func(k *Keyspace) (_ *Keyspace, err error) {
		h, err = k.head(ctx)
		return k, err
	})
	return k, h, err
}

// tasks tracks the goroutines of a Service.
type tasks struct {
	mu      sync.Mutex
	ended   bool
	running sync.WaitGroup
}

// start runs f on a new goroutine. It returns false and does nothing once wait has been called.
func (t *tasks) start(f func()) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.ended {
		t.running.Go(f)
	}
	return !t.ended
}

func (t *tasks) wait() {
	t.mu.Lock()
	t.ended = true
	t.mu.Unlock()
	t.running.Wait()
}

// accountOf returns the account of an open keyspace, or nil.
func (s *Service) accountOf(name string) *budget.Account {
	if k := s.lookUp(name); k != nil {
		return k.memory
	}
	return nil
}

// Retain changes a reservation to the size of a response that waits for its client. It cannot fail, because the request has been
// executed. If the response exceeds the budget, later requests are refused instead.
func (s *Service) Retain(name string, r *budget.Reservation, bytes int) {
	r.Force(s.accountOf(name), bytes)
}

// Shortages counts the requests that were refused for lack of memory, and that the memory of a keyspace could have served.
func (s *Service) Shortages(name string) uint64 { return s.memory.ShortagesOf(s.accountOf(name)) }

// Locks returns etcd's Lock and Election services.
func (s *Service) Locks() *locks.Service {
	return &locks.Service{Keyspaces: s, Running: s.ctx, Logger: s.cfg.Logger}
}

// Catalog returns the catalog in which the service finds its keyspaces.
func (s *Service) Catalog() *catalog.Catalog { return s.catalog }

// LeadsCatalog reports whether this node leads the shard of the catalog.
func (s *Service) LeadsCatalog() bool {
	local := s.cfg.Leaders(wire.SpanOf(catalog.Key("")))
	return len(local) > 0 && local[0].Leader == s.cfg.Node
}

// Deleted closes a keyspace if its rows have this prefix. Other nodes notice the deletion when they read the head.
func (s *Service) Deleted(name string, prefix []byte) {
	if k := s.lookUp(name); k != nil && bytes.Equal(k.rows.Prefix, prefix) {
		s.forget(k)
	}
}

// AwaitDeposed waits until the sequencers whose leadership has moved away have finished their batches, or until ctx ends. A node
// calls it before it stops, because the end of Run cancels those batches, which leaves the outcome of their writes unknown.
func (s *Service) AwaitDeposed(ctx context.Context) {
	for _, k := range s.openKeyspaces() {
		k.writes.AwaitDeposed(ctx)
	}
}
