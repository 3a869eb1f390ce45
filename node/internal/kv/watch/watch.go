// Package watch serves watches (docs/design/reads.md). A change takes this way from a replica to a client:
//
//	tail.go      reads the change log of a node with replicas, as soon as that grows
//	link.go      connects a tail to a tailer, on the same node or from another
//	tailer.go  follows one range for all its watchers on this node, and encodes each response once
//	watcher.go   one watch, and its queue of responses
//	session.go   one stream of a client, with one watch or many
//
// The other files:
//
//	poll.go     how a tail begins with some keys, and confirms that their replica is up to date
//	past.go     serves a reader whom the history does not reach back to
//	search.go   finds another replica for keys that have lost theirs
//	keeper.go  makes the other replicas keep the changes too
//	serve.go    what watches and feeds share: their limit, their streams and their list
//	origin.go   detects readers that come from an earlier cluster with the same id
//	rowguard.go    leaves out the rows of keyspaces
//	send.go     builds and sends responses
//	memory.go   the memory limit for events
//	changes.go  a feed, which sends the changes in the archive instead of following replicas
//
// The package stores nothing on disk or in a Raft log, and runs no timer while there is no watch.
package watch

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/changelog"
)

const (
	// heartbeat is the longest time without a response. markEvery is the shortest between two marks.
	heartbeat = time.Second
	markEvery = 100 * time.Millisecond
)

// watchedStore is the part of shard.Store that a Service uses.
type watchedStore interface {
	Feeds(span wire.Span) (out []shard.Feed)
	OpenHistory(span wire.Span) *changelog.History
}

// Config says for which node watches are served. All fields but Scans and Governor are required.
type Config struct {
	Cluster base.ClusterID
	Node    base.StoreID
	Store   watchedStore
	Router  *router.Router
	Clock   clock.Clock
	Scans   *scanqueue.Queue
	// CreatedMS returns the time of the cluster's init from its record, in Unix milliseconds.
	CreatedMS func(context.Context) (uint64, error)
	// Peers returns the other nodes of the cluster, and Dial the connection to one.
	Peers func() []base.StoreID
	Dial  func(base.StoreID) (grpc.ClientConnInterface, error)

	// Archive is backups.Service.Extent. Feeds read the archive through Storage, and yield as Governor says.
	Archive  func(context.Context, backup.Timeline) (backup.Extent, error)
	Storage  backup.Access
	Governor *governor.Governor

	// MaxWatches bounds the watches of this node's clients, and MaxUnsentBytes the events that wait for them. Those for other
	// nodes may take a quarter of that in addition.
	MaxWatches     int
	MaxUnsentBytes int64
	// Gone reports whether the connection from an address is closed. It closes one on which nothing could be sent for so long.
	Gone func(from string, still time.Duration) bool

	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Service serves the calls of WatchService, SharedWatchService and WatchPeerService.
//
// Locks are taken in this order: watchedRange.mu, then Service.mu or session.mu.
type Service struct {
	pb.UnimplementedWatchPeerServiceServer

	cfg       Config
	began     time.Time
	open      quota.Slots
	createdMS atomic.Uint64 // 0 until a watch has needed it
	watches   sync.Map      // listed, as keys
	// A tailer holds memory while it waits for another node. With one budget, two nodes could each wait for the other.
	// The clients have one pool for tailers that have caught up, and one for the others and feeds.
	forCurrent, forCatchUp, forNodes *pool
	manifests                        *semaphore.Weighted // capacity 1; see withManifests

	events, fed, lost, failovers, memoryWaits prometheus.Counter

	ctx     context.Context // ends with Run
	cancel  context.CancelFunc
	running sync.WaitGroup // goroutines that use the store

	mu      sync.Mutex // also orders enter and cancel
	ranges  map[bounds]*watchedRange
	keepers map[base.StoreID]*keeper
}

// New returns a Service. It takes calls until Run has ended.
func New(cfg Config) *Service {
	s := &Service{cfg: cfg, began: time.Now(), manifests: semaphore.NewWeighted(1)}
	s.ranges, s.keepers = map[bounds]*watchedRange{}, map[base.StoreID]*keeper{}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	f := promutil.With(cfg.Registerer)
	s.events = f.Counter("shardd_watch_events_total", "Rows and changes sent to watchers. `shardctl watches` lists the watchers.")
	s.fed = f.Counter("shardd_watch_feed_events_total", "Rows and changes sent from the archive to the consumers of feeds. `shardctl watches` lists them.")
	s.lost = f.Counter("shardd_watch_lost_total", "Times that a watcher missed changes and had to read some keys again. The process "+
		"log names the watcher. Make the watcher read faster, or raise watch-history.")
	s.failovers = f.Counter("shardd_watch_failovers_total", "Times that a watched range had to switch to another replica. Elections, "+
		"merges and moves cause a few. If this keeps rising, see `shardctl health`.")
	s.memoryWaits = f.Counter("shardd_watch_memory_waits_total", "Times that events had to wait for memory. If it keeps rising, "+
		"look for blocked readers in `shardctl watches`, or give the node more memory.")
	s.forCurrent, s.forCatchUp, s.forNodes = newPool(cfg.MaxUnsentBytes/2), newPool(cfg.MaxUnsentBytes/2), newPool(cfg.MaxUnsentBytes/4)
	f.GaugeFunc("shardd_watch_open", "Open watches of this node's clients. `shardctl watches` shows their owners.",
		func() float64 { return float64(s.open.Taken()) })
	f.GaugeFunc("shardd_watch_unsent_bytes",
		"Bytes of events that watchers have not read yet. `shardctl watches` shows slow watchers as blocked.",
		func() float64 { return float64(s.forCurrent.Used() + s.forCatchUp.Used() + s.forNodes.Used()) })
	return s
}

// Run waits for the end of ctx, and then ends all calls. It does not wait for readers.
func (s *Service) Run(ctx context.Context) error {
	<-ctx.Done()
	s.mu.Lock()
	s.cancel()
	s.mu.Unlock()
	s.running.Wait()
	return nil
}

// enter adds one to running, unless the node is stopping.
func (s *Service) enter() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx.Err() != nil {
		return s.stopping()
	}
	s.running.Add(1)
	return nil
}

func (s *Service) stopping() error {
	return status.Errorf(codes.Unavailable, "%s is stopping", s.cfg.Node)
}
