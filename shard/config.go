package shard

import (
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/leadrank"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/liveness"
)

// Sender carries raft messages to another store. Send never blocks and may drop messages. It does not keep msgs after
// the call, but may keep the entries in them.
type Sender interface {
	Send(to base.StoreID, msgs []raftwire.RaftMessage)
}

// Waiter takes the outcome of a request. Complete is called exactly once for each request, by a worker, or within Write
// or ReadIndex if the request is refused at once or confirmed by a lease. So Complete must not block, and the caller of
// Write must not hold a lock that Complete takes. The waiter may keep the response's payload.
type Waiter interface {
	Complete(req uint64, resp wire.Response)
}

// WriteRequest is a client write that is to be proposed to a shard's Raft log.
type WriteRequest struct {
	Shard    base.ShardID
	Version  uint64        // Epoch.Version that the client believes
	Req      uint64        // handed back to the Waiter
	Raw      []byte        // exact wire bytes of the operation; they belong to the store until Complete
	Deadline time.Duration // on Clock.Boot; 0 means Config.RequestTimeout from now
	Waiter   Waiter
	Trace    *Trace // nil: not traced
	Low      bool   // the write yields to foreground writes (write_priority.go)

	state writeState
}

// ReadRequest asks for a linearizable read of a shard at this store.
type ReadRequest struct {
	Shard    base.ShardID
	Version  uint64
	Key, End []byte // what is to be read, for the response to a stale route; optional. No End: Key alone
	Req      uint64
	Deadline time.Duration // on Clock.Boot; 0 means Config.RequestTimeout from now
	Waiter   Waiter

	// Follower lets this store serve the read even if it does not lead the shard. The read stays linearizable. MaxAge,
	// if above 0, also allows a state that is at most that old. See read_follower.go.
	Follower bool
	MaxAge   time.Duration
	// IndexOnly asks a leader for the read index alone, for a read at another store. The index is the Arg of the OK
	// response, and Version is not checked.
	IndexOnly bool
	// Settled says that the request reads no rows that could still change, so it needs no read index.
	Settled bool

	Trace *Trace // nil: not traced
}

// Config configures a Store. Store, Incarnation, Engine and Sender are required. In every other field, zero selects the default.
type Config struct {
	// Store is the id of this store. Incarnation numbers its incarnations, and each incarnation has a higher one than all before.
	Store       base.StoreID
	Incarnation uint64
	Engine      *engine.Engine
	Sender      Sender

	// Liveness is this store's end of store liveness. Without it there are no leases, and nothing quiesces.
	Liveness *liveness.Monitor
	// NoSleep keeps replicas awake that could quiesce. Their leaders send heartbeats less often instead (pass_steady.go).
	NoSleep bool
	// NoAdmission lets writes in however far compactions are behind, here or on the stores of followers (write_admit.go). It also turns
	// off load shedding (write_overload.go) and priorities (write_priority.go).
	NoAdmission bool
	// Governor paces background work. By default, the store has one of its own that knows only of the store's writes.
	Governor *governor.Governor

	// Indexes asks leaders on other stores for read indexes. Without it this store serves reads only of shards that it
	// leads.
	Indexes IndexAsker

	// Snapshots sends snapshots to followers that the log cannot feed. Without it none are sent.
	Snapshots Snapshots

	// Clock defaults to the machine's, Logger to one that discards, Registerer to no metrics.
	Clock      clock.Clock
	Logger     *slog.Logger
	Registerer prometheus.Registerer
	// Agreed takes the place of Clock's wall time, so that one wrong clock expires no rows (E5). Without it the store trusts Clock.
	Agreed *clock.Agreed

	// Tick is the unit of raft's clocks, 100 ms. ElectionTick is the number of ticks without a leader after which an
	// election starts, 10. HeartbeatTick is the number of ticks between heartbeats, 2. Raise Tick if round trips
	// approach HeartbeatTick x Tick.
	Tick          time.Duration
	ElectionTick  int
	HeartbeatTick int

	// Workers run the raft groups, ApplyWorkers the state machines; both default to half the processors, at least 1.
	// Fewer workers make larger commits, since every worker commits for itself.
	Workers      int
	ApplyWorkers int

	// SyncDepth is how many synced commits one worker may have in flight: 1, or 2 with NoOverlap. While one is in flight,
	// another starts only for a single group with little queued, and only if no group waits already.
	// That saves a few clients a part of a sync, but more and smaller batches cost CPU time.
	SyncDepth int
	// NoOverlap has a group wait for the sync of each Ready before it takes the next, and steps no group in a pass that
	// starts no sync. Acknowledgements and committed entries then wait for syncs that they do not depend on.
	NoOverlap bool

	// InlineBytes is the most committed bytes of a group that its worker applies itself at the end of the pass, 256
	// KiB, if they read nothing. The rest goes to the apply workers. With a negative value everything does.
	InlineBytes int64

	// BusyBytes is the amount of entries, 64 KiB, that a worker must commit within one tick to count as busy during the next. The
	// followers of a busy worker apply several entries together (write_deferred.go), and its leaders wait longer before they tell
	// followers of a commit (pass_steady.go). With a negative value no worker is ever busy.
	BusyBytes int64

	// CommitNotice is for how long a leader may delay telling followers of a commit if it has nothing else to tell
	// them, 250 ms. An append or heartbeat that leaves sooner tells them too. With a negative value nothing is delayed.
	// A busy worker may delay it for up to 20 ticks (BusyBytes).
	CommitNotice time.Duration
	// WatchHistoryBytes bounds the memory of the history, which serves watches and reads of the past. Default 64 MiB.
	WatchHistoryBytes int64
	// ViewDiskBytes bounds the obsolete files that views and long reads of the past keep on disk. Default: a quarter of the disk.
	ViewDiskBytes uint64

	// MaxSizePerMsg (64 KiB) x MaxInflightMsgs (128) bounds what is in flight to one follower. A single entry may be
	// larger.
	MaxSizePerMsg   uint64
	MaxInflightMsgs int

	// EntryBytes is the most client writes that are put into one log entry, 512 KiB. A larger operation gets an entry
	// of its own. PassBytes ends a pass early, 8 MiB, since the batch of a pass must stay below half a memtable.
	EntryBytes int
	PassBytes  int

	// ScanWork bounds how long a scan works before other requests have their turn, however many deleted rows it has to
	// skip: 65,536 entries, 20 ms.
	ScanWork engine.Work

	// RequestTimeout is the deadline of requests that carry none, 10 s.
	RequestTimeout time.Duration

	Limits Limits

	// Split says when a shard is due for a split. SetSplitLimits changes it.
	Split SplitLimits

	// Compaction says how much of the raft logs is kept.
	Compaction Compaction

	// OnVerify takes the view of a replica that is to be verified, or the error for which there is none. It is called
	// by apply workers and must not block, and it owns the view. Without it verifications have no effect.
	OnVerify func(VerifyRun)

	// OnMissingTables is told, again and again, that a replica cannot take a log entry until a set is staged here, which its
	// leader may still have. It is called by workers and must not block. Without it the replica waits for a snapshot.
	OnMissingTables func(set engine.TableSet, leader base.StoreID)

	// MayLead reports whether a store may be given leaderships that this store should not have, which a drained store
	// or one short of space may not. Foreground writes also ignore the write rate limit of such a store if a quorum can
	// spare it. It is called by workers and by Write, and must not block. Nil means that every store may.
	MayLead func(base.StoreID) bool
	// Flaws says why a store should not lead, also for this store. If it is set, it takes the place of MayLead in the choice of
	// leaders, so that the best of several unfit stores leads. It must not block.
	Flaws func(base.StoreID) leadrank.Flaws

	// Upkeep recognizes the writes that have to store a little in order to free space. It gets the encoded steps of a write, and
	// returns how many bytes they add. Such writes are still accepted where other puts are refused for lack of space, within the
	// spare bytes of SetSpace. It must not block. Nil means that there are no such writes.
	Upkeep func(steps []byte) (bytes int64, ok bool)

	// OnSplit is called for every split that is applied here, once both sides are visible. It gets the descriptors
	// after the split, and whether this store led the shard. It must not block.
	OnSplit func(left *base.Descriptor, rights []*base.Descriptor, leads bool)

	// OnMerge is called for every merge that is applied here, once it is visible. It gets the descriptor after the
	// merge and the shard that is gone. It must not block.
	OnMerge func(left *base.Descriptor, right base.ShardID)

	// Merges tells the leader of a frozen shard what became of the merge. Without it only what the store itself knows
	// counts. MergeTimeout is for how long a merge may stay undecided before such a leader has it aborted, 10 s. A
	// merge that goes well is much faster, and clients wait in the meantime.
	Merges       MergeAsker
	MergeTimeout time.Duration

	// OnLeader is called for every leader that a local replica learns of, and Fault for every replica that stops for
	// good. Both are called by workers and must not block.
	OnLeader func(shard base.ShardID, leader base.StoreID, term uint64)
	Fault    func(shard base.ShardID, replica base.ReplicaID, reason string)
	// Forgotten is called for a follower on another store that lacks entries which it has acknowledged. That store's
	// Forget then checks the replica. It must not block.
	Forgotten func(on base.StoreID, f Forgotten)

	// Gate says which operations all replicas can apply. Leaders refuse the others. If it is nil, all are allowed.
	Gate *clusterversion.Gate
}

// Limits bound the memory of each group and of the store, in bytes unless a field says otherwise. A group may always hold one item,
// so no limit makes an operation impossible. Beyond a limit, clients get Busy, messages are dropped, and committed entries wait in
// the Raft log.
type Limits struct {
	GroupInbox, StoreInbox             int64 // received messages that wait for their group: 16 MiB, 256 MiB
	GroupQueue, StoreQueue             int64 // writes not proposed yet: 16 MiB, 256 MiB
	GroupUncommitted, StoreUncommitted int64 // proposed here, not committed: 16 MiB, 256 MiB
	GroupApply, StoreApply             int64 // committed entries handed to apply: 16 MiB, 256 MiB
	GroupReads, StoreReads             int64 // number of waiting reads: 16 Ki, 256 Ki
}

func (l Limits) withDefaults() Limits {
	for _, group := range []*int64{&l.GroupInbox, &l.GroupQueue, &l.GroupUncommitted, &l.GroupApply} {
		orElse(group, 16<<20)
	}
	for _, store := range []*int64{&l.StoreInbox, &l.StoreQueue, &l.StoreUncommitted, &l.StoreApply} {
		orElse(store, 256<<20)
	}
	orElse(&l.GroupReads, 16<<10)
	orElse(&l.StoreReads, 256<<10)
	return l
}

func orElse[T comparable](v *T, def T) {
	var zero T
	if *v == zero {
		*v = def
	}
}

func (c Config) withDefaults() Config {
	orElse(&c.Clock, clock.System())
	orElse(&c.Logger, slog.New(slog.DiscardHandler))
	orElse(&c.Tick, defaults.Tick)
	orElse(&c.ElectionTick, defaults.ElectionTicks)
	orElse(&c.HeartbeatTick, defaults.HeartbeatTicks)
	orElse(&c.Workers, max(1, runtime.GOMAXPROCS(0)/2))
	orElse(&c.ApplyWorkers, max(1, runtime.GOMAXPROCS(0)/2))
	if c.NoOverlap {
		orElse(&c.SyncDepth, 2) // or a lone client's acknowledgements would wait for the syncs of others
	}
	orElse(&c.SyncDepth, 1)
	orElse(&c.InlineBytes, 256<<10)
	orElse(&c.BusyBytes, 64<<10)
	orElse(&c.MaxSizePerMsg, 64<<10)
	orElse(&c.MaxInflightMsgs, 128)
	orElse(&c.EntryBytes, 512<<10)
	orElse(&c.PassBytes, 8<<20)
	orElse(&c.ScanWork.Keys, 64<<10)
	orElse(&c.ScanWork.Time, 20*time.Millisecond)
	orElse(&c.RequestTimeout, 10*time.Second)
	orElse(&c.MergeTimeout, 10*time.Second)
	orElse(&c.WatchHistoryBytes, 64<<20)
	orElse(&c.CommitNotice, 250*time.Millisecond)
	c.Limits = c.Limits.withDefaults()
	c.Compaction = c.Compaction.withDefaults()
	return c
}

// validate reports the first field that cannot work.
func (c *Config) validate() error {
	switch {
	case c.Store == 0:
		return errors.New("shard config: Store is not set")
	case c.Incarnation == 0:
		return errors.New("shard config: Incarnation is not set")
	case c.Engine == nil || c.Sender == nil:
		return errors.New("shard config: Engine and Sender are required")
	case c.Tick < 0 || c.HeartbeatTick < 1 || c.ElectionTick < 3*c.HeartbeatTick:
		return fmt.Errorf("shard config: tick %s, heartbeat %d, election %d: the election timeout must be at least 3 heartbeats",
			c.Tick, c.HeartbeatTick, c.ElectionTick)
	case c.Workers < 1 || c.ApplyWorkers < 1 || c.SyncDepth < 1:
		return errors.New("shard config: Workers, ApplyWorkers and SyncDepth must be at least 1")
	}
	return nil
}

// ErrStopping is returned by calls to a store that is stopping.
var ErrStopping = errors.New("store is stopping")

// NotFoundError says that this store has no replica of a shard.
type NotFoundError struct{ Shard base.ShardID }

func (e *NotFoundError) Error() string { return fmt.Sprintf("no replica of %s on this store", e.Shard) }

// NotLeaderError says that this store's replica does not lead its shard; Leader is 0 if unknown.
type NotLeaderError struct {
	Shard  base.ShardID
	Leader base.StoreID
}

func (e *NotLeaderError) Error() string {
	if e.Leader == 0 {
		return fmt.Sprintf("this store does not lead %s; no leader is known", e.Shard)
	}
	return fmt.Sprintf("this store does not lead %s; %s does", e.Shard, e.Leader)
}

// TransferError says why a leadership transfer failed.
type TransferError struct {
	Shard  base.ShardID
	To     base.StoreID
	Reason string
}

func (e *TransferError) Error() string {
	return fmt.Sprintf("transfer leadership of %s to %s: %s", e.Shard, e.To, e.Reason)
}

// FaultedError says that a replica has stopped permanently because of an error.
type FaultedError struct {
	Shard   base.ShardID
	Replica base.ReplicaID
	Reason  string
}

func (e *FaultedError) Error() string {
	return fmt.Sprintf("replica %s is faulted: %s", base.ReplicaName(e.Shard, e.Replica), e.Reason)
}

// ReplicaIDError refuses to create a replica because this store has another replica of the shard, or because the replica was
// removed.
type ReplicaIDError struct {
	Shard   base.ShardID
	Replica base.ReplicaID // asked for
	Have    base.ReplicaID // the replica that exists, 0 if none
	Next    base.ReplicaID // ids below never come back
}

func (e *ReplicaIDError) Error() string {
	if e.Have != 0 {
		return fmt.Sprintf("create replica %s: this store holds replica %s of the shard",
			base.ReplicaName(e.Shard, e.Replica), e.Have)
	}
	return fmt.Sprintf("create replica %s: replica ids below %s were removed from this store and cannot be reused",
		base.ReplicaName(e.Shard, e.Replica), e.Next)
}

// OverlapError refuses to create a replica whose range touches that of another one on the store.
type OverlapError struct{ New, Old *base.Descriptor }

func (e *OverlapError) Error() string {
	return fmt.Sprintf("create %s: overlaps %s on this store", e.New, e.Old)
}
