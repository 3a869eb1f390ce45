// Package recovery restores shards that have permanently lost their quorum, at the request of an operator (`shardctl unsafe
// recover-quorum`). Package recoveryplan makes the plan, and this package carries it out. A recovery may lose
// acknowledged writes, so it never starts without an operator who has confirmed the plan.
//
// The node that receives the request is the coordinator. It takes all surviving nodes through these stages:
//
//	fence   Every survivor fences the lost nodes and records the recovery on its disk.
//	meta    The chosen replicas apply their Raft logs to the end before any replica is dropped, because a merge in one log may
//	        need a replica that would be dropped. A lost meta shard is recreated next, since the rest needs its ids and index.
//	shards  All other shards are recovered.
//	done    The meta shard marks the lost nodes as removed, and every survivor records the end.
//
// Each round of the coordinator surveys the survivors and plans again, so it also sees the splits and merges that the logs
// contained. The record of the recovery is the only state on disk, and the survey does not depend on the meta shard.
//
// Two coordinators must never choose different replicas of one shard. Each recovery therefore has an id. A survivor takes only
// steps with the highest id that it has recorded, and the coordinator begins only when all survivors have recorded its id. A
// coordinator takes a new id after a restart or a takeover, so requests of its predecessor have no effect. After a crash, the
// coordinator continues at its next start, or another node takes over on request.
package recovery

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/shard"
)

const (
	// roundPause is the pause between two rounds of the coordinator.
	roundPause = 200 * time.Millisecond
	// A recreated meta shard may have forgotten ids that it has allocated, so it skips this many.
	marginShards, marginNodes, marginJobs = base.RecoveryJump, 100, base.RecoveryJump
)

// recoveredStore is the part of shard.Store that a recovery uses.
type recoveredStore interface {
	Inventory(ctx context.Context, after base.ShardID, limit int) []shard.Inventory
	Create(d *base.Descriptor, data []engine.KV, campaign bool) error
	Recover(ctx context.Context, rec shard.Recovery) error
	RemoveReplica(ctx context.Context, id base.ShardID, replica base.ReplicaID, proof shard.Proof) error
}

// Config holds the dependencies of a [Recoverer].
type Config struct {
	Node   placement.Node // the HTTP address, release and labels of this node, for a recreated meta shard
	Peers  *cluster.Peers
	Fences *cluster.Fences
	Meta   *cluster.Meta
	Dir    *placement.Directory
	MetaKV placement.KV
	Store  recoveredStore
	Engine *engine.Engine

	CancelJobs func(ctx context.Context, lost []base.StoreID) error // cancels the jobs that involve the lost nodes
	OnRemoved  func()                                               // called after the lost nodes are marked as removed
	OnDone     func(lost []base.StoreID)                            // called on the coordinator when a recovery has ended

	CrashPoint func(name string) error // lets tests kill the node between two steps
	Clock      clock.Clock
	Logger     *slog.Logger
}

// Recoverer plays both roles of a recovery on one node: it takes steps as a survivor, and it may be the coordinator.
type Recoverer struct {
	cfg    Config
	self   cluster.Self
	stepMu sync.Mutex // held during a step on this node, and by changes of fences and inventories that must not overlap a step
	wake   chan struct{}
	// giveUpDamaged is the operator's consent to lose the data of faulted replicas. It is not stored on disk. After a restart or
	// a takeover, a coordinator that needs the consent waits until the operator gives it again.
	giveUpDamaged atomic.Bool
	told          atomic.Uint64 // counts the calls of takeFences

	mu struct {
		sync.Mutex
		rec      *engine.Recovery   // the recovery that this node coordinates, or nil
		shards   []*pb.RecoverShard // the shards of all rounds so far, ordered by start key
		problems []string           // of the last round
		cancel   bool
		events   map[base.ShardID][]placement.HistoryEvent // for the shards' event histories; not written yet
	}
}

// New returns the Recoverer of a member. It coordinates nothing before Run.
func New(cfg Config) *Recoverer {
	return &Recoverer{cfg: cfg, self: cfg.Peers.Self, wake: make(chan struct{}, 1)}
}

// fencesOf returns the change that records a recovery and fences its lost nodes.
func fencesOf(rec *engine.Recovery) engine.FenceChange {
	c := engine.FenceChange{Recovery: rec}
	for _, s := range rec.Failed {
		c.Add = append(c.Add, engine.Fence{Store: s, Recovery: rec.ID})
	}
	return c
}

// storeIDs converts the node ids of a message and sorts them.
func storeIDs(ids []uint64) (out []base.StoreID) {
	for _, id := range ids {
		out = append(out, base.StoreID(id))
	}
	slices.Sort(out)
	return out
}

func numbers(ids []base.StoreID) (out []uint64) {
	for _, id := range ids {
		out = append(out, uint64(id))
	}
	return out
}
