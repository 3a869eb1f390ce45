// Package restore loads the rows of a backup into a cluster by ingesting tables (docs/design/backup.md).
//
// The node that receives the request is the coordinator. It divides the target range into pieces. For each piece, the replicas
// stage the rows, and then their leader proposes one Raft log entry. Rows never pass through the coordinator. Each shard decides
// whether it accepts the rows, so an ingestion cannot overwrite or delete a row. Clients cannot use the target until it has all
// its rows (closed.go). Rows are deleted only on request, to replace a keyspace or to abandon a restore (unfinished.go).
//
// A restore to a point of an archive then replays the changes since the backup (point.go), and a standby goes on doing so
// (standby.go, follow.go). A bulk import is a restore whose rows come from the caller, and do pass through the coordinator (bulk.go).
package restore

import (
	"context"
	"errors"
	"log/slog"
	"math"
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
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
)

const (
	// stagers is how many table sets a node writes at a time. Each often waits for the disk or the storage.
	stagers = 3
	// abandonedAfter is the age at which staged tables are taken for those of a coordinator that has died.
	abandonedAfter = 10 * time.Minute
	callTimeout    = 15 * time.Second
	// storageTimeout is how long the storage may be silent. A client waits twice as long for the first report.
	storageTimeout = 30 * time.Second
)

// ingestingStore is the part of shard.Store that a restore uses.
type ingestingStore interface {
	AppliedState(id base.ShardID) (shard.AppliedState, error)
	Leader(id base.ShardID) (leader base.StoreID, term uint64, ok bool)
	Ingest(ctx context.Context, id base.ShardID, c *wire.Ingest) error
	DropObsoleteTables()
	Yield(ctx context.Context, worked time.Duration)
}

// Config is what a Service needs of its node. All fields are required.
type Config struct {
	Node    base.StoreID
	Store   ingestingStore
	Engine  *engine.Engine
	Router  *router.Router
	Meta    placement.KV
	Gate    *clusterversion.Gate
	Storage backup.Access

	// Nodes returns the size of the cluster.
	Nodes func() int
	// Peers returns the other nodes.
	Peers func() []base.StoreID
	Dial  func(base.StoreID) (grpc.ClientConnInterface, error)
	// Locate returns the shard of a routing key, as its leader knows it.
	Locate func(ctx context.Context, key []byte) (*base.Descriptor, error)
	// AtLeader calls the replicas of a shard, the likely leader first, until the response is not Unavailable.
	AtLeader func(ctx context.Context, id base.ShardID, call func(base.StoreID) error) error
	Rules    func(context.Context) (SplitRules, error)
	// RulesAfter returns the rules as they will be once a restore has added so many bytes to the cluster, because the split
	// size may grow with the stores.
	RulesAfter func(restored uint64) SplitRules
	Split      func(ctx context.Context, d *base.Descriptor, keys [][]byte) error
	// Scatter spreads the shards of a span over the nodes, and waits for that.
	Scatter func(context.Context, wire.Span) error
	// CheckNodes fails if a node that responds cannot see a backup.
	CheckNodes func(ctx context.Context, url, id string) error
	Keyspaces  Keyspaces
	// Replace begins to replace a keyspace with one that has this head row.
	Replace func(ctx context.Context, name string, head []byte) (Replacement, error)
	// Admin and CheckAccess are needed to apply the configuration of a backup. CheckAccess fails if the caller must not put an
	// access document in force, and otherwise returns the version of the present one. Rules must see what Admin has just applied.
	Admin       Admin
	CheckAccess func(ctx context.Context, yaml string) (version uint64, err error)
	// Obstacle says why the keyspaces in a span could not be activated, or returns "".
	Obstacle func(context.Context, wire.Span) (string, error)
	// OnPromoted is called on the node that has promoted the standby.
	OnPromoted func(*pb.ReplayState)

	Clock      clock.Clock
	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// SplitRules returns the nearest routing key at or before key at which a shard may begin, and the size at which it is split.
type SplitRules func(key []byte) (start []byte, splitBytes uint64)

// Service is a node's part in restores. Its errors are gRPC statuses.
type Service struct {
	pb.UnimplementedRestorePeerServiceServer
	cfg     Config
	staging *semaphore.Weighted // a token for each set that is being written, and for each call of ReplayChanges
	staged  chan struct{}       // capacity 1: there are tables to look after
	missing chan missingTables
	// Each call that uses the engine holds one unit of calls, and Run takes all of them for good at its end. Calls wait for
	// the network meanwhile, so a mutex would stop the clock of a test in virtual time.
	calls *semaphore.Weighted

	outlets sync.Map // from outletKey to *outlet, until a replica takes it

	shown atomic.Pointer[pb.ReplayState] // the standby, while this node leads the meta shard

	running                        prometheus.Gauge
	standbyMoment, standbyFailing  *prometheus.GaugeVec
	stagedBytes, retries, replayed prometheus.Counter
}

// New returns a service that is not running yet.
func New(cfg Config) *Service {
	cfg.Storage = backup.WithTimeout(cfg.Storage, storageTimeout)
	f := promutil.With(cfg.Registerer)
	return &Service{
		cfg: cfg, staging: semaphore.NewWeighted(stagers), staged: make(chan struct{}, 1), missing: make(chan missingTables),
		calls:   semaphore.NewWeighted(math.MaxInt64),
		running: f.Gauge("shardd_restore_running", "Restores and bulk imports that this node coordinates."),
		stagedBytes: f.Counter("shardd_restore_staged_bytes_total",
			"Bytes of keys and values that this node has read from backups or bulk imports, and written as tables."),
		replayed: f.Counter("shardd_restore_replayed_changes_total", "Changes from an archive that this node has sent to the shards."),
		standbyMoment: f.GaugeVec("shardd_restore_standby_restore_point_timestamp_seconds",
			"Time of the last restore point that the standby has reached. Only the meta shard's leader reports it."),
		standbyFailing: f.GaugeVec("shardd_restore_standby_failing",
			"1 while `shardctl backup status` shows an error of the standby, in any phase. Only the meta shard's leader reports it."),
		retries: f.Counter("shardd_restore_retries_total",
			"Restore steps that were retried. If this keeps rising, see the process log and `shardctl health`."),
	}
}

// Run copies missing tables and removes those that are left over, until ctx ends. Then it waits for the calls in flight.
func (s *Service) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	wg.Go(func() { s.copyMissing(ctx) })
	var since map[engine.TableSet]time.Duration
	for ctx.Err() == nil {
		var again <-chan time.Time
		if since = s.dropAbandonedSets(ctx, since); len(since) > 0 {
			again = time.After(time.Second)
		}
		select {
		case <-ctx.Done():
		case <-again:
		case <-s.staged:
		}
	}
	wg.Wait()
	return s.calls.Acquire(context.WithoutCancel(ctx), math.MaxInt64)
}

// dropAbandonedSets takes and returns since when each staged set is known. An abandoned one is not simply deleted, since its entry may
// be in a log (G3): the shard's timestamp is raised, which makes it obsolete everywhere.
func (s *Service) dropAbandonedSets(ctx context.Context, before map[engine.TableSet]time.Duration) map[engine.TableSet]time.Duration {
	s.cfg.Store.DropObsoleteTables()
	since, now := make(map[engine.TableSet]time.Duration), s.cfg.Clock.Boot()
	for _, set := range s.cfg.Engine.StagedTables() {
		at, known := before[set]
		if since[set] = now; known && now-at < abandonedAfter {
			since[set] = at
		} else if known {
			s.abandon(ctx, set)
		}
	}
	return since
}

func (s *Service) abandon(ctx context.Context, set engine.TableSet) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	if err := s.ingest(ctx, set.Shard, &wire.Ingest{Version: set.Version}, 0); err != nil {
		s.cfg.Logger.Info("cannot remove staged tables yet", "shard", set.Shard.String(), "reason", err)
	}
}

var errStopping = status.Error(codes.Unavailable, "the node is stopping")

// finalError is a status that no further try would change.
type finalError struct{ error }

func (e finalError) GRPCStatus() *status.Status { return status.Convert(e.error) }

// finalCodes are those of stepStatus that are final.
var finalCodes = []codes.Code{codes.InvalidArgument, codes.DataLoss, codes.NotFound, codes.ResourceExhausted}

// stepStatus gives its code to an error of a restore that has begun.
func stepStatus(err error) error {
	switch {
	case errors.Is(err, errBadKey):
		return status.Error(codes.InvalidArgument, err.Error())
	case errors.Is(err, engine.ErrNoRoom):
		return status.Error(codes.ResourceExhausted, err.Error())
	}
	return errcode.RunningStatus(err)
}

func isFinal(err error) bool {
	_, final := errors.AsType[finalError](err)
	return final
}

// LastActive returns when a restore that is not finished has last ingested something, or the start of 1970.
func LastActive(ctx context.Context, meta placement.KV) (time.Time, error) {
	var newest uint64
	for r, err := range scanRecords(ctx, meta, []byte{base.SpaceSystem, recordTag}) {
		if err != nil {
			return time.Time{}, err
		}
		newest = max(newest, r.Version)
	}
	return wire.TimeOf(newest), nil
}
