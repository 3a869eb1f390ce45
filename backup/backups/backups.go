// Package backups takes the backups of a cluster (docs/design/backup.md).
//
//	catalog.go    the record of jobs and schedules in the meta shard
//	serve.go      the admin RPCs, which any node serves
//	schedule.go   when backups are due
//	stored.go     which backups the storage really has
//	retention.go  which backups are kept, with protection against a wrong clock
//	prune.go      the step that deletes the other backups, and the rounds that only they need
//	branch.go     how the backups of a cluster are told from those of its copy
//	job.go        the life cycle of a job, on the meta shard's leader
//	heartbeat.go  how a running job shows itself at the destination
//	keys.go       whether a backup is encrypted, and with which key
//	copy.go       the copy stage, which assigns the shards of a view to the nodes
//	tasks.go      how small shards are joined into runs
//	shard.go      how a node writes one shard or run
//	track.go      which keys were written since the last backup
//	configuration.go  the access document, placement rules and cluster settings that a backup carries
//	archive.go    the timeline of a continuous schedule, on the meta shard's leader (docs/design/backup.md)
//	timeline.go   when a timeline ends, and how a cluster finds out that it is a copy
//	audit.go      how the catalog is compared with the destination
//	shippers.go   which nodes a round avoids
//	round.go      how a round brings the archive up to a cut
//	extent.go     which rounds a feed may read
//	ship.go       how a node writes its changes to the archive
//
// Each node writes directly to the storage. It fetches rows from other nodes only for the small shards of a run.
package backups

import (
	"cmp"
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
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/shard"
)

const (
	// callTimeout bounds a call to the meta shard, and the taking of a view.
	callTimeout = 10 * time.Second
	// askTimeout bounds a call that can do without a response.
	askTimeout = 2 * time.Second
	// storageTimeout is how long the storage may be silent in a job, and archiveTimeout in a round.
	storageTimeout = time.Minute
	archiveTimeout = 10 * time.Second
	// idlePoll is how often the coordinator reads the catalog, in case that a wake-up was lost.
	idlePoll = 10 * time.Second
)

// Views is the node's views.Service.
type Views interface {
	pb.ViewServiceServer
	Plan(ctx context.Context, id string) (*pb.ViewPlan, error)
	State(id string, start, end []byte) (string, error)
	Walk(ctx context.Context, id string, start, end []byte, visit func(wire.Row) error) error
}

// Config says for which node backups are served. A field is required unless its comment says otherwise.
type Config struct {
	Cluster base.ClusterID
	Node    base.StoreID
	Access  backup.Access
	Meta    placement.KV
	Views   Views
	Engine  *engine.Engine
	Gate    *clusterversion.Gate
	// Leader returns the leader of the meta shard as far as it is known, and Leads whether this node is it.
	Leader func() base.StoreID
	Leads  func() bool
	// LeaderMeta is Meta as a placement.LeaderKV, so that a deposed leader cannot claim a job.
	LeaderMeta placement.KV
	// LastRestore is restore.LastActive.
	LastRestore func(context.Context, placement.KV) (time.Time, error)
	// Yield is shard.Store.Yield. If it is nil, backups never pause for foreground requests.
	Yield func(ctx context.Context, worked time.Duration)
	// Governor paces the archive, and the writes of backups to a folder. It may be nil.
	Governor *governor.Governor
	// Describe is views.Service.Describe.
	Describe func(context.Context, *pb.ViewPlan) []*pb.CopiedShard
	// Shards is views.Service.Shards. If it is nil, each node fetches the whole plan for an incremental backup.
	Shards func(ctx context.Context, id string, start, end []byte) ([]*pb.ViewShard, error)
	// Cut and Overlay are those of views.Service, and Feeds is shard.Store.Feeds.
	Cut     func(context.Context, []*pb.ViewRange) (*pb.ViewPlan, error)
	Overlay func(id string, sh *pb.ViewShard) ([]feed.Event, error)
	Feeds   func(wire.Span) []shard.Feed
	// Transfer is shard.Store.Transfer.
	Transfer func(context.Context, base.ShardID, base.StoreID) (term uint64, _ error)
	// ArchiveInterval is the time between two restore points. 0 means 5 s.
	ArchiveInterval time.Duration
	// Standby is restore.Status.
	Standby func(context.Context, placement.KV) (*pb.ReplayState, error)
	// Restores is restore.Unfinished.
	Restores func(context.Context, placement.KV) ([]*pb.ReplayState, error)
	// Peers returns the other nodes of the cluster, and Dial the connection to one.
	Peers func() []base.StoreID
	Dial  func(base.StoreID) (grpc.ClientConnInterface, error)

	// Clock is the time on which the nodes agree, and Earliest its lower bound while they do not (clock.Agreed).
	Clock, Earliest clock.Clock

	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Service implements BackupService and BackupPeerService.
type Service struct {
	pb.UnimplementedBackupServiceServer
	pb.UnimplementedBackupPeerServiceServer

	cfg     Config
	metrics *metrics
	wake    chan struct{}       // capacity 1
	writing *semaphore.Weighted // capacity 1: a node writes one shard at a time, which bounds its memory
	writers sync.Pool           // of *fileWriter, for their buffers

	wakeChecks chan struct{} // capacity 1

	wakeArchive chan struct{}       // capacity 1
	recording   *semaphore.Weighted // capacity 1: held while the store's recording is changed or released
	shipping    *semaphore.Weighted // capacity 1: a node ships for one call at a time, which bounds its memory
	polledAt    atomic.Int64        // on the boot clock
	spareWriter spareWriter         // guarded by the token shipping
	confirmed   confirmation        // guarded by the token recording
	shippers    shippers
	owned       atomic.Uint64 // the timeline that this node coordinates, once it is known to be this cluster's
	ownedBefore atomic.Uint64 // the previous such timeline
	refused     atomic.Uint64 // the timeline whose last round has failed for a lasting cause, such as a full destination

	retained  map[string]retained // by schedule; belongs to Run
	foundFull map[string]bool     // by schedule: its last backup at this node met a full destination; belongs to Run
	trackers  trackers
	time      timekeeper // for schedules and heartbeats
	ages      timekeeper // for what retention deletes

	mu struct {
		sync.Mutex
		shown  *pb.BackupCatalog // nil unless this node coordinates
		spared map[string]int    // by schedule: how many backups of other branches its last retention has found
	}
}

// New returns a Service.
func New(cfg Config) *Service {
	cfg.ArchiveInterval = cmp.Or(cfg.ArchiveInterval, defaults.ArchiveInterval)
	cfg.Access = backup.WithTimeout(cfg.Access, storageTimeout)
	s := &Service{
		cfg: cfg, metrics: newMetrics(cfg.Registerer, cfg.Engine), wake: make(chan struct{}, 1), writing: semaphore.NewWeighted(1),
		wakeArchive: make(chan struct{}, 1), recording: semaphore.NewWeighted(1), shipping: semaphore.NewWeighted(1),
		time: timekeeper{clock: cfg.Clock}, ages: timekeeper{clock: cfg.Earliest}, foundFull: make(map[string]bool),
		wakeChecks: make(chan struct{}, 1),
	}
	s.mu.spared = make(map[string]int)
	return s
}

// Wake says that the catalog or the leader of the meta shard has changed. It does not block.
func (s *Service) Wake() {
	ctxutil.Poke(s.wake)
}

// WakeBackups implements BackupPeerService.
func (s *Service) WakeBackups(context.Context, *pb.WakeBackupsRequest) (*pb.WakeBackupsResponse, error) {
	s.Wake()
	return &pb.WakeBackupsResponse{}, nil
}

// Run coordinates whenever this node leads the meta shard, until ctx ends. Views are taken as the caller that ctx names.
func (s *Service) Run(ctx context.Context) {
	defer s.trackers.drop(func(*tracker) bool { return true })
	var archive sync.WaitGroup
	archive.Go(func() { s.runArchive(ctx) })
	archive.Go(func() { s.runAudits(ctx) })
	archive.Go(func() { s.runProbes(ctx) })
	archive.Go(func() { s.runStorageChecks(ctx) })
	defer func() {
		archive.Wait()
		_ = s.recording.Acquire(context.WithoutCancel(ctx), 1) // for good, so that no call uses the engine afterwards
		_ = s.shipping.Acquire(context.WithoutCancel(ctx), 1)
	}()
	for ctx.Err() == nil {
		s.time.read() // on every node, so that the next coordinator knows its clock already
		s.ages.read()
		wait := clock.UntilAligned(idlePoll)
		if s.cfg.Leads() {
			wait = min(wait, s.poll(ctx))
		} else {
			s.show(nil)
			clear(s.foundFull)
		}
		ctxutil.SleepOrWake(ctx, wait, s.wake)
	}
}

// poll queues the backups that are due, runs the oldest job, and returns when to look again.
func (s *Service) poll(ctx context.Context) time.Duration {
	var next *pb.BackupJob
	var wait time.Duration
	err := s.updateIn(ctx, s.cfg.LeaderMeta, func(c catalog) error {
		r := s.time.read()
		c.forgetFuture(r)
		c.expect()
		c.askForBase(r.Now)
		wait = c.queueDue(r.Now, time.Time{})
		next = c.claim(s.cfg.Node, s.nowMS())
		if next.GetRuns() == 1 && next.Deletes == "" && s.cfg.Access.Encrypts() {
			next.Spec.Encrypted = true
		}
		return nil
	})
	if err == nil && next != nil {
		wait, err = 0, newJob(s, next).run(ctx)
	} else if err == nil && s.retainIfDue(ctx) {
		wait = 0
	}
	if err != nil {
		s.cfg.Logger.Debug("cannot coordinate backups", "err", err)
		return time.Second
	}
	return wait
}

// mayIndex reports whether all nodes can read backups with pages and lists.
func (s *Service) mayIndex() bool { return s.cfg.Gate.Allows(clusterversion.V9) }

func (s *Service) nowMS() uint64 { return unixMS(s.cfg.Clock.Wall()) }

func unixMS(t time.Time) uint64  { return uint64(t.UnixMilli()) }
func timeOf(ms uint64) time.Time { return time.UnixMilli(int64(ms)).UTC() }

type peerClient = pb.BackupPeerServiceClient

func (s *Service) peers() longjob.Peers[peerClient] {
	return longjob.Peers[peerClient]{Self: s.cfg.Node, Dial: s.cfg.Dial, NewClient: pb.NewBackupPeerServiceClient}
}

// isFinal reports whether trying again is of no use.
func isFinal(err error) bool {
	code := status.Code(errcode.Status(err))
	return code == codes.InvalidArgument || code == codes.FailedPrecondition
}
