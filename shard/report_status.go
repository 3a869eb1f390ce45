package shard

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/shard/internal/size"
)

// Summary describes one replica in a store's report.
type Summary struct {
	Shard   base.ShardID
	Desc    *base.Descriptor // nil: uninitialised, it waits for a snapshot
	Replica base.ReplicaID
	Leads   bool
	Lease   bool         // it leads and holds a lease
	Asleep  bool         // it is not ticked
	Leader  base.StoreID // 0 if unknown
	Term    uint64
	Applied uint64
	Stats   engine.Stats
	Faulted string // reason, empty if healthy
	// KeptAside says that the replica is faulted, and may hold the only copy of acknowledged writes.
	KeptAside bool
	// Freeze is set while the shard is frozen for a merge.
	Freeze *engine.Freeze

	// SizeBytes is about what the shard's data takes here, on disk and in memtables, as measured SizeAge ago plus what
	// was written since.
	SizeBytes uint64
	SizeAge   time.Duration
	// Load is what the replica does. Reads are the leader's.
	Load Load
	// LoadSplitKey is where a split would divide the load, for a shard that this store leads and that does so much that
	// it should be split; nil if it need not, or if no key would. HotKey is set if the reason is that one key carries
	// HotShare of the load, at least half; also for shards that do less.
	LoadSplitKey []byte
	HotKey       []byte
	HotShare     float64
}

// Status is a Summary with the state of the log and of the queues.
type Status struct {
	Summary
	Vote        uint64 // the replica that this one has voted for in its term, or 0
	Commit      uint64
	FirstIndex  uint64
	LastIndex   uint64
	LogBytes    uint64
	Timestamp   uint64 // highest timestamp applied
	Conf        raftpb.ConfState
	QueuedBytes int64 // writes not proposed
	ApplyBytes  int64 // committed entries handed to apply
	Reads       int64 // waiting
}

// Progress is a leader's view of how much of the Raft log another replica has.
type Progress struct {
	Replica base.ReplicaID
	Store   base.StoreID
	Learner bool
	Active  bool // heard of within the last election timeout or so
	Match   uint64
	Next    uint64
	State   string // probe, replicate or snapshot
	// PendingSnapshot is the index of the snapshot that the replica waits for, 0 if none.
	PendingSnapshot uint64
}

func (s *Store) summary(r *replica) Summary {
	l := r.lead.Load()
	out := Summary{
		Shard: r.shard, Desc: r.desc.Load(), Replica: r.id, Leads: l.leads, Leader: l.store, Term: l.term,
		Applied: r.applied.Load(), Stats: r.appliedState().Stats, Freeze: r.frozen.Load(),
	}
	if cause := r.faulted.Load(); cause != nil {
		out.Faulted, out.KeptAside = cause.reason, cause.keptAside
	}
	now := s.clock.Boot()
	if lease := r.leaseAt(now); lease != nil {
		out.Lease = out.Applied >= lease.first
	}
	out.Asleep = r.quiesced.Load()
	out.SizeBytes, out.SizeAge = r.sizeNow(now)
	out.Load = s.foldLoad(r, now)
	if sm := r.load.Sampler(); sm != nil && l.leads {
		v := sm.Divide(out.Desc, nil, now)
		out.HotKey, out.HotShare = v.HotKey, v.HotShare
		if s.splitLimits().Busy(out.Load) {
			out.LoadSplitKey = v.Key
		}
	}
	return out
}

// Status returns the state of a shard's replica; false if there is none. It never waits for a worker.
func (s *Store) Status(shard base.ShardID) (Status, bool) {
	r := s.replicas.lookup(shard)
	if r == nil {
		return Status{}, false
	}
	st := r.appliedState()
	out := Status{
		Summary: s.summary(r), Vote: r.vote.Load(), Commit: r.commit.Load(), Timestamp: st.Timestamp, Conf: st.Conf,
		QueuedBytes: r.in.writeBytes.Load(), ApplyBytes: r.applyQueue.bytes.Load(), Reads: r.in.readCount.Load(),
	}
	if r.worker.log != nil { // set once, before this object is published
		out.FirstIndex, out.LastIndex = r.worker.log.Bounds()
		out.LogBytes = r.worker.log.Bytes()
	}
	return out, true
}

// AppliedState describes how far a local replica has applied its log.
type AppliedState struct {
	Replica   base.ReplicaID
	Applied   uint64 // the index
	Timestamp uint64 // the highest version
	Desc      *base.Descriptor
	Freeze    *engine.Freeze // nil: it is not frozen for a merge. On disk, synced
}

// Confirms reports whether the replica is frozen for a merge by the entry at index.
func (a *AppliedState) Confirms(id, index uint64) bool {
	return a.Freeze != nil && a.Freeze.ID == id && a.Freeze.Index == index
}

// AppliedState returns the state of a healthy replica. Unlike Status, it measures nothing. Errors: *NotFoundError, *FaultedError.
func (s *Store) AppliedState(shard base.ShardID) (AppliedState, error) {
	r, err := s.replicas.find(shard)
	if err != nil {
		return AppliedState{}, err
	}
	return appliedStateOf(r), nil
}

func appliedStateOf(r *replica) AppliedState {
	return AppliedState{Replica: r.id, Applied: r.applied.Load(), Timestamp: r.appliedState().Timestamp, Desc: r.desc.Load(), Freeze: r.frozen.Load()}
}

// Progress asks a leader's worker how far the other replicas are. The result is empty if this store does not lead the
// shard.
func (s *Store) Progress(ctx context.Context, shard base.ShardID) ([]Progress, error) {
	r, err := s.replicas.find(shard)
	if err != nil {
		return nil, err
	}
	ch := make(chan []Progress, 1)
	w := s.workerOf(shard)
	if !w.peek(func() { ch <- progressOf(r, w.now) }) {
		return nil, ErrStopping
	}
	select {
	case p := <-ch:
		return p, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("progress of %s: %w", shard, ctx.Err())
	}
}

var progressStates = [...]string{tracker.StateProbe: "probe", tracker.StateReplicate: "replicate", tracker.StateSnapshot: "snapshot"}

// heardLately reports whether a follower has responded within an election timeout. Raft clears its own mark once per timeout, so a
// caller with the same period could always find that mark cleared.
func (r *replica) heardLately(id base.ReplicaID, now time.Duration) bool {
	s := r.worker.leading.ackOf(id)
	return s.replica == id && now-s.heard < time.Duration(r.store.cfg.ElectionTick)*r.store.cfg.Tick
}

// progressOf runs on the worker. The replica may be in any state.
func progressOf(r *replica, now time.Duration) []Progress {
	if r.worker.disposed() || r.worker.rn == nil || r.worker.rn.BasicStatus().RaftState != raft.StateLeader {
		return nil
	}
	out := make([]Progress, 0, 3)
	r.worker.rn.WithProgress(func(id uint64, typ raft.ProgressType, pr tracker.Progress) {
		rid := base.ReplicaID(id)
		p := Progress{
			Replica: rid, Store: r.storeOf(rid), Learner: typ == raft.ProgressTypeLearner,
			Active: r.isActive(id, &pr, now) || r.heardLately(rid, now) || rid == r.id, Match: pr.Match, Next: pr.Next,
			State: progressStates[pr.State], PendingSnapshot: pr.PendingSnapshot,
		}
		out = append(out, p)
	})
	slices.SortFunc(out, func(a, b Progress) int { return cmp.Compare(a.Replica, b.Replica) })
	return out
}

// Summaries returns one entry per replica, by shard.
func (s *Store) Summaries() []Summary {
	all := s.replicas.all()
	out := make([]Summary, len(all))
	for i, r := range all {
		out[i] = s.summary(r)
	}
	return out
}

// maxSyncAge is how long the oldest sync may take before the store counts as unhealthy (L2).
const maxSyncAge = time.Second

// SyncHealthy reports whether the disk of an engine takes syncs; detail says for how long it has not.
func SyncHealthy(e *engine.Engine) (ok bool, detail string) {
	age := e.SyncAge()
	if age > maxSyncAge {
		return false, fmt.Sprintf("a disk sync has been running for %s", age.Round(time.Millisecond))
	}
	return true, ""
}

// Changed tells what is new on this store without a walk over all replicas. A change has one of two priorities.
//
// An urgent change is examined by the next call: a new replica, descriptor, leadership, freeze or fault, a size that has grown by a
// large step, and the load of a busy leader. The code that publishes such a change must call markUrgent afterwards.
//
// Any other read or write changes only the size and the load, and only a little. It puts the replica into a queue, of which each
// call examines a fixed number. So thousands of rarely used shards cost a report no more than a few hundred do. A replica stays in
// the queue until its load has faded. If it has data, it comes back when its size has to be measured again (package size).

const (
	// queuedPerCall is how many replicas each call of Changed takes from the queue. With a report a second, the sizes and loads of
	// 10,000 replicas are at most 40 s old.
	queuedPerCall = 256
	// From these rates on, the load of a leader is urgent. Few shards of a store can have such a load at the same time.
	urgentRequests = 20
	urgentBytes    = 256 << 10
)

// changes lists the replicas that Changed must examine.
type changes struct {
	sync.Mutex
	urgent []*replica
	queue  []*replica // oldest first
	gone   []base.ShardID

	later size.Schedule // belongs to the caller of Changed
}

// mark has Changed look at a replica when its turn comes.
func (c *changes) mark(r *replica) {
	if r.changed.Load() || r.changed.Swap(true) {
		return
	}
	c.Lock()
	c.queue = append(c.queue, r)
	c.Unlock()
}

// markUrgent has the next call of Changed look at a replica.
func (c *changes) markUrgent(r *replica) {
	c.Lock()
	defer c.Unlock()
	if !r.urgent {
		r.urgent = true
		c.urgent = append(c.urgent, r)
	}
}

// take removes and returns the urgent replicas, the next part of the queue, and the removed shards. A replica may be listed twice.
// It clears the flags before the caller looks at the replicas, so that a later change lists them again.
func (c *changes) take() (list []*replica, removed []base.ShardID) {
	c.Lock()
	defer c.Unlock()
	for _, r := range c.urgent {
		r.urgent = false
	}
	turn := c.queue[:min(len(c.queue), queuedPerCall)]
	for _, r := range turn {
		r.changed.Store(false)
	}
	list, removed = append(c.urgent, turn...), c.gone
	clear(turn)
	c.urgent, c.queue, c.gone = nil, c.queue[len(turn):], nil
	return list, removed
}

// markRemoved has Changed report that a replica is no longer here.
func (c *changes) markRemoved(id base.ShardID) {
	c.Lock()
	c.gone = append(c.gone, id)
	c.Unlock()
}

// Changed returns the summaries of the replicas that may have changed since the last call, by shard, and the shards
// whose replica has gone since then. The first call returns all replicas. If hundreds of replicas have small changes of their size
// or load, some of them are returned by later calls. A value that changes only with time, such as SizeAge, does not count as a
// change, and neither do Lease and Asleep. Only one caller may use Changed.
func (s *Store) Changed() (sums []Summary, gone []base.ShardID) {
	now := s.clock.Boot()
	n := &s.changes
	for id, ok := n.later.TakeDue(now); ok; id, ok = n.later.TakeDue(now) {
		if r := s.replicas.lookup(id); r != nil && r.size.later != 0 && r.size.later <= now {
			r.size.later = 0
			n.mark(r)
		}
	}
	list, removed := n.take()
	list = slices.DeleteFunc(list, func(r *replica) bool { return s.replicas.lookup(r.shard) != r }) // removed or replaced
	slices.SortFunc(list, func(a, b *replica) int { return cmp.Compare(a.shard, b.shard) })
	list = slices.Compact(list)
	sums = slices.Grow(sums, len(list))
	for _, r := range list {
		sum := s.summary(r)
		sums = append(sums, sum)
		switch {
		case r.load.Unfolded() || !sum.isStable():
			n.mark(r)
		case sum.SizeBytes > 0 && (r.size.later == 0 || r.size.DueAt() < r.size.later):
			r.size.later = max(r.size.DueAt(), 1)
			n.later.Add(r.shard, r.size.later)
		}
	}
	slices.Sort(removed)
	for _, id := range slices.Compact(removed) {
		if s.replicas.lookup(id) == nil {
			gone = append(gone, id)
		}
	}
	return sums, gone
}

// Load below these rates counts as none: it has faded for a minute or more.
const (
	stableRequests = 0.01
	stableBytes    = 10
)

// isStable reports whether the summary of a replica stays as it is until something happens to the replica.
func (s *Summary) isStable() bool {
	return s.Load.Requests() < stableRequests && s.Load.Bytes() < stableBytes && s.HotKey == nil && s.LoadSplitKey == nil
}

// Census counts the replicas of a store, and lists those in an unusual state.
type Census struct {
	Replicas   int           // that are initialised
	Leaders    int           // among those
	LeaderLoad Load          // the sum of the last known rates of the leaders
	Faulted    int           // that have stopped for good
	Frozen     []FrozenShard // for a merge
	// FormerReaders are the open readers that may need rows of former replicas. They are counted only if there are no Replicas.
	FormerReaders int
}

// Census visits every replica.
func (s *Store) Census() Census {
	c := s.countReplicas()
	if c.Replicas == 0 {
		c.FormerReaders = s.feeds.log.FormerReaders()
	}
	return c
}

func (s *Store) countReplicas() (c Census) {
	s.replicas.RLock()
	defer s.replicas.RUnlock()
	for _, r := range s.replicas.byShard {
		if r.faulted.Load() != nil {
			c.Faulted++
		}
		if f := r.frozen.Load(); f != nil {
			c.Frozen = append(c.Frozen, s.merges.frozenShard(r, f))
		}
		if r.uninitialised() {
			continue
		}
		c.Replicas++
		if r.lead.Load().leads {
			c.Leaders++
			c.LeaderLoad = c.LeaderLoad.Plus(r.load.Last())
		}
	}
	return c
}

// Promises returns how many synced steps with votes, terms or log entries this incarnation of the store has begun. While the
// number stands still, a copy of the data directory has everything that others may count on.
func (s *Store) Promises() uint64 { return s.syncedSteps.Load() }

func (s *Store) totalLogBytes() (total uint64) {
	for i := range s.logBytes {
		total += s.logBytes[i].Load()
	}
	return total
}

// Leader returns the store that leads a shard, as far as the local replica knows. ok is false without a replica or a
// leader.
func (s *Store) Leader(shard base.ShardID) (leader base.StoreID, term uint64, ok bool) {
	r := s.replicas.lookup(shard)
	if r == nil {
		return 0, 0, false
	}
	l := r.lead.Load()
	return l.store, l.term, l.leader != 0
}

// leaseless counts the leaders on this store that hold no lease.
func (s *Store) leaseless() (n int) {
	if s.live == nil {
		return 0
	}
	now := s.clock.Boot()
	s.replicas.RLock()
	defer s.replicas.RUnlock()
	for _, r := range s.replicas.byShard {
		if l := r.leaseAt(now); r.lead.Load().leads && (l == nil || r.applied.Load() < l.first) {
			n++
		}
	}
	return n
}
