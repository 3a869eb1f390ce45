package keyspace

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Config holds the dependencies and limits of a Service. All fields are required.
type Config struct {
	Node   base.StoreID
	Router *router.Router
	// Leaders describes the local replicas that overlap a span of routing keys, in key order. It must be quick.
	Leaders func(wire.Span) []Leadership
	// HasLocalRows reports whether the local store may have rows below base.KeyspaceRoot.
	HasLocalRows func() bool
	Recoveries   Recoveries
	// Views opens the snapshots in which a whole keyspace is read.
	Views pb.ViewServiceServer
	Dial  func(base.StoreID) (grpc.ClientConnInterface, error)
	// NewScratchFile creates the file in which an export sorts many keys.
	NewScratchFile func() (ScratchFile, error)

	// RequestBytes bounds the requests and responses in flight, of all keyspaces together. Watch responses may take as much again.
	RequestBytes int64
	// CacheBytes bounds each of the three kinds of cached data: current rows, versions and recent changes.
	CacheBytes int
	// MaxWatchers bounds the watchers and the watch streams of all keyspaces together.
	MaxWatchers int

	Clock  clock.Clock
	Logger *slog.Logger
}

// Leadership is what a local replica knows about the leader of its shard.
type Leadership struct {
	Shard  base.ShardID
	Epoch  base.Epoch
	Leader base.StoreID // 0: none is known
	Term   uint64
}

// Service serves all keyspaces on one node. It is safe for concurrent use.
type Service struct {
	pb.UnimplementedKeyspacePeerServiceServer

	cfg   Config
	ctx   context.Context // ends when Run returns
	stop  context.CancelFunc
	tasks tasks
	wake  chan struct{} // for the loop of Run

	serials  atomic.Uint64
	recovery atomic.Pointer[cachedRecovery]
	memory   budget
	current  *cache[currentID, meta]
	versions *cache[versionID, *entry]
	links    links
	exports  atomic.Int32 // snapshots and hashes in flight
	opened   atomic.Int64 // len(mu.open)
	watchers atomic.Int64 // of all keyspaces; a stream counts as one too

	mu struct {
		sync.RWMutex
		open map[string]*Keyspace
	}
}

// New returns a Service. It serves requests at once, but expires leases and sweeps only while Run runs.
func New(cfg Config) *Service {
	s := &Service{
		cfg: cfg, wake: make(chan struct{}, 1), memory: budget{limit: cfg.RequestBytes},
		current: newCache[currentID, meta](cfg.CacheBytes), versions: newCache[versionID, *entry](cfg.CacheBytes),
	}
	s.ctx, s.stop = context.WithCancel(context.Background())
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
			k.leaderMayHaveChanged()
		}
		now := slices.DeleteFunc(s.cfg.Leaders(prefixSpan([]byte(base.KeyspaceRoot))), func(l Leadership) bool {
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

func prefixSpan(prefix []byte) wire.Span {
	return wire.Span{Start: base.UserKey(prefix), End: base.UserKey(base.PrefixEnd(prefix))}
}

// startSequencers starts the sequencers that this node should run. It reports whether the cluster has any keyspaces.
func (s *Service) startSequencers(ctx context.Context) (found bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, headTimeout)
	defer cancel()
	catalog, err := s.readCatalog(ctx)
	for _, c := range catalog {
		if s.leadershipOf(newRows(s.cfg.Router, c.name, c.id)).Leader != s.cfg.Node {
			continue
		}
		if k, openErr := s.open(ctx, c.name); openErr == nil {
			k.localSequencer()
		} else if _, transient := errors.AsType[*router.Error](openErr); transient {
			err = openErr
		}
	}
	return len(catalog) > 0, err
}

// leadershipOf returns what the local replica of the shard of a keyspace's head knows. It is zero if there is no such replica.
func (s *Service) leadershipOf(r rows) Leadership {
	if local := s.cfg.Leaders(wire.SpanOf(r.headKey())); len(local) > 0 {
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
	found, err := s.locate(ctx, name)
	if err != nil {
		return nil, err
	}
	r, h := found.rows, found.head
	if h.state != Active {
		return nil, found.errInactive()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if k := s.mu.open[name]; k != nil {
		return k, nil
	}
	k := &Keyspace{service: s, name: name, birth: h.birth, rows: r, serial: s.serials.Add(1)}
	k.ctx, k.close = context.WithCancel(s.ctx)
	k.feed.init(k, &h)
	s.mu.open[name] = k
	s.opened.Add(1)
	return k, nil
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
}

// readHead reads a head. It reports a keyspace as Recovered if quorums were recovered after its activation.
func (s *Service) readHead(ctx context.Context, r rows) (head, error) {
	h, err := r.readHead(ctx)
	if err != nil || h.state != Active {
		return h, err
	}
	recovered, err := s.recoveredSince(ctx, &h)
	if recovered {
		h.state = Recovered
	}
	return h, err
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
