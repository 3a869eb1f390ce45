package placement

import (
	"fmt"
	"math/bits"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
)

// AliveFor is how long a store counts as alive after its last report.
const AliveFor = 10 * time.Second

// Report is what a store tells the leader of the meta shard about itself each second.
type Report struct {
	Node Node
	// Number rises with each report of an incarnation. It is 0 if the node runs a version that does not count reports.
	Number    uint64
	DiskBytes uint64
	HeapBytes uint64
	Replicas  uint32
	Leaders   uint32
	// FreeBytes is the free space of the store's disk. Level is ok, low or critical.
	FreeBytes uint64
	Level     string
	// Unhealthy is the check that fails on the node. It is empty if all pass.
	Unhealthy string
	// Speaks is the range of cluster versions that the node supports. Accepted is the version that its store accepts.
	Speaks   clusterversion.Range
	Accepted clusterversion.Version
	// Full means that States holds every replica. Otherwise States holds those that have changed since the last answered
	// report, and Removed the shards whose replica has gone since.
	Full    bool
	States  []ReplicaState
	Removed []base.ShardID
}

// ReplicaState is one replica in a report.
type ReplicaState struct {
	Desc     *base.Descriptor
	Leads    bool
	Term     uint64
	PutBytes uint64
	Faulted  string
	// SilentAt is set by a leader. It has a bit for each replica that the leader has not heard from lately, at the position
	// of the replica in Desc. A bit set keeps the struct comparable, which programs may rely on.
	SilentAt uint64
}

// SetSilent sets SilentAt from the ids of the silent replicas.
func (s *ReplicaState) SetSilent(silent []base.ReplicaID) {
	s.SilentAt = 0
	for i, r := range s.Desc.Replicas {
		if slices.Contains(silent, r.Replica) {
			s.SilentAt |= 1 << i
		}
	}
}

// silent reports whether the leader has not heard from a replica lately.
func (s *ReplicaState) silent(id base.ReplicaID) bool {
	for i, r := range s.Desc.Replicas {
		if r.Replica == id {
			return s.SilentAt>>i&1 != 0
		}
	}
	return false
}

// StoreState is what the view knows of one store.
type StoreState struct {
	Node      Node
	Alive     bool
	LastSeen  time.Duration // age of the last report
	DiskBytes uint64
	HeapBytes uint64
	Replicas  uint32
	Leaders   uint32
	FreeBytes uint64
	Level     string // ok, low or critical; empty if the node does not say
	Unhealthy string // the node's failed check, empty if all pass
	Speaks    clusterversion.Range
	Accepted  clusterversion.Version
}

// ShardState sums up what the reports say about one shard.
type ShardState struct {
	Leader   base.StoreID // 0: no live store says that it leads
	Term     uint64
	PutBytes uint64 // as the leader says, else the largest reported
	Live     int    // replicas on live stores, faulted ones left out, and those that the leader does not hear
	// LiveAt has a bit for each live replica, at the position of the replica in the descriptor.
	LiveAt uint64
	// CaughtUpAt has a bit for each live replica that has the recent writes, and FaultedAt for each that has stopped. Refusal says
	// why the leader accepts no puts, and is empty if it does. StoreReports sets none of the three.
	CaughtUpAt, FaultedAt uint64
	Refusal               string
	// Fault says why a replica on a live store has stopped, and FaultOn names the store. FaultOn is 0 if none has.
	Fault   string
	FaultOn base.StoreID
}

// StoreReports holds the latest report of each store in the memory of the meta shard's leader. A new leader starts with an
// empty one. It is safe for concurrent use.
//
// A node adds reports without States, and keeps the replicas in a plan.View.
type StoreReports struct {
	clock clock.Clock

	mu struct {
		sync.Mutex
		stores map[base.StoreID]*storeReport
	}
}

type storeReport struct {
	state  StoreState // without Alive and LastSeen, which depend on the time
	number uint64
	seen   time.Duration // Boot
	states map[base.ShardID]ReplicaState
	// silent means that the store did not answer a question, and has not reported since.
	silent bool
}

func (s *storeReport) alive(now time.Duration) bool { return !s.silent && now-s.seen <= AliveFor }

// NewStoreReports returns an empty StoreReports that uses the boot time of c.
func NewStoreReports(c clock.Clock) *StoreReports {
	v := &StoreReports{clock: c}
	v.mu.stores = make(map[base.StoreID]*storeReport)
	return v
}

// Reset removes everything. A node calls it when it becomes leader of the meta shard.
func (v *StoreReports) Reset() {
	v.mu.Lock()
	defer v.mu.Unlock()
	clear(v.mu.stores)
}

// Add applies a report. wantFull means that the view does not know the state on which the report builds, and has
// ignored its States. ErrStale means that the view already has a later report of this store.
func (v *StoreReports) Add(r *Report) (wantFull bool, err error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	s := v.mu.stores[r.Node.ID]
	if s != nil && r.Node.Incarnation < s.state.Node.Incarnation {
		return false, fmt.Errorf("the report of %s is from incarnation %d, but incarnation %d has already reported: %w",
			r.Node.ID, r.Node.Incarnation, s.state.Node.Incarnation, ErrStale)
	}
	if s != nil && r.Node.Incarnation == s.state.Node.Incarnation && r.Number < s.number {
		return false, fmt.Errorf("report %d of %s arrived after report %d: %w", r.Number, r.Node.ID, s.number, ErrStale)
	}
	if s == nil || r.Node.Incarnation != s.state.Node.Incarnation {
		s = &storeReport{}
		v.mu.stores[r.Node.ID] = s
	}
	s.number, s.seen, s.silent = r.Number, v.clock.Boot(), false
	s.state = StoreState{
		Node: r.Node, DiskBytes: r.DiskBytes, HeapBytes: r.HeapBytes, Replicas: r.Replicas, Leaders: r.Leaders,
		FreeBytes: r.FreeBytes, Level: r.Level, Unhealthy: r.Unhealthy, Speaks: r.Speaks, Accepted: r.Accepted,
	}
	if r.Full {
		s.states = make(map[base.ShardID]ReplicaState, len(r.States))
	}
	if s.states == nil {
		return true, nil
	}
	for _, st := range r.States {
		st.Desc = v.sharedLocked(st.Desc)
		s.states[st.Desc.Shard] = st
	}
	for _, id := range r.Removed {
		delete(s.states, id)
	}
	return false, nil
}

// Silent records that a store did not answer a question. The store counts as dead until it reports again. asked is the
// boot time of the question; a later report proves that the store is alive.
func (v *StoreReports) Silent(id base.StoreID, asked time.Duration) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if s := v.mu.stores[id]; s != nil && s.seen < asked {
		s.silent = true
	}
}

// sharedLocked returns an equal descriptor that the view already has, if there is one. All members of a shard report
// the same descriptor, and the view should keep only one copy.
func (v *StoreReports) sharedLocked(d *base.Descriptor) *base.Descriptor {
	for _, s := range v.mu.stores {
		if st, ok := s.states[d.Shard]; ok && st.Desc.Equal(d) {
			return st.Desc
		}
	}
	return d
}

// Stores returns the state of every store that has reported.
func (v *StoreReports) Stores() map[base.StoreID]StoreState {
	v.mu.Lock()
	defer v.mu.Unlock()
	now := v.clock.Boot()
	out := make(map[base.StoreID]StoreState, len(v.mu.stores))
	for id, s := range v.mu.stores {
		state := s.state
		state.Alive, state.LastSeen = s.alive(now), now-s.seen
		out[id] = state
	}
	return out
}

// Alive reports whether a store counts as alive.
func (v *StoreReports) Alive(id base.StoreID) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	s := v.mu.stores[id]
	return s != nil && s.alive(v.clock.Boot())
}

// Descriptor returns the newest reported descriptor of a shard, also from stores that are dead now, and false if there
// is none.
func (v *StoreReports) Descriptor(id base.ShardID) (*base.Descriptor, bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	var out *base.Descriptor
	for _, s := range v.mu.stores {
		if st, ok := s.states[id]; ok && (out == nil || st.Desc.Epoch.Newer(out.Epoch)) {
			out = st.Desc
		}
	}
	return out, out != nil
}

// Shard sums up what the members of a descriptor report about their shard.
func (v *StoreReports) Shard(d *base.Descriptor) ShardState {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.shardLocked(d, v.clock.Boot())
}

// Shards is Shard for many descriptors under one lock.
func (v *StoreReports) Shards(ds []*base.Descriptor) []ShardState {
	v.mu.Lock()
	defer v.mu.Unlock()
	now := v.clock.Boot()
	out := make([]ShardState, len(ds))
	for i, d := range ds {
		out[i] = v.shardLocked(d, now)
	}
	return out
}

func (v *StoreReports) shardLocked(d *base.Descriptor, now time.Duration) ShardState {
	var out ShardState
	var leader ReplicaState
	for i, r := range d.Replicas {
		s := v.mu.stores[r.Store]
		if s == nil || !s.alive(now) {
			continue
		}
		st, ok := s.states[d.Shard]
		if ok && st.Faulted != "" {
			out.Fault, out.FaultOn = st.Faulted, r.Store
		}
		if !ok || st.Faulted != "" {
			continue
		}
		out.LiveAt |= 1 << i
		out.PutBytes = max(out.PutBytes, st.PutBytes)
		// If two replicas say that they lead, the one with the higher term is right.
		if st.Leads && (out.Leader == 0 || st.Term > out.Term) {
			out.Leader, out.Term, leader = r.Store, st.Term, st
		}
	}
	if out.Leader != 0 {
		out.PutBytes = leader.PutBytes
		for i, r := range d.Replicas {
			if leader.silent(r.Replica) {
				out.LiveAt &^= 1 << i
			}
		}
	}
	out.Live = bits.OnesCount64(out.LiveAt)
	return out
}
