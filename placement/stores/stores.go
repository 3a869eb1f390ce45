// Package stores keeps the latest report of each store in the memory of the meta shard's leader, and says which stores are alive. It
// stores nothing on disk and calls no node.
package stores

import (
	"fmt"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/placement"
)

// Report is what a store tells the leader of the meta shard about itself each second.
type Report struct {
	Node placement.Node
	// Number rises with each report of an incarnation.
	Number    uint64
	DiskBytes uint64
	HeapBytes uint64
	Replicas  uint32
	Leaders   uint32
	// FormerReaders is as in placement.NodeStatus.
	FormerReaders uint32
	// FreeBytes is the free space of the store's disk. Level is ok, low or critical.
	FreeBytes uint64
	Level     string
	// Unhealthy is the check that fails on the node. It is empty if all pass.
	Unhealthy string
	// Supported is the range of cluster versions that the node supports. Accepted is the version that its store accepts.
	Supported clusterversion.Range
	Accepted  clusterversion.Version
}

// State is what the view knows of one store.
type State struct {
	Node      placement.Node
	Alive     bool
	LastSeen  time.Duration // age of the last report
	DiskBytes uint64
	HeapBytes uint64
	Replicas  uint32
	Leaders   uint32
	FreeBytes uint64
	Level     string // ok, low or critical
	Unhealthy string // the node's failed check, empty if all pass
	Supported clusterversion.Range
	Accepted  clusterversion.Version

	FormerReaders uint32
}

// ShardState sums up what the reports say about one shard.
type ShardState struct {
	Leader   base.StoreID // 0: no live store says that it leads
	Term     uint64
	PutBytes uint64 // as the leader says, else the largest reported
	// LiveAt has a bit for each live replica, at the position of the replica in the descriptor.
	LiveAt uint64
	// CaughtUpAt has a bit for each live replica that has the recent writes, and FaultedAt for each that has stopped. Refusal says
	// why the leader accepts no puts, and is empty if it does.
	CaughtUpAt, FaultedAt uint64
	Refusal               string
	// Fault says why a replica on a live store has stopped, and FaultOn names the store. FaultOn is 0 if none has.
	Fault   string
	FaultOn base.StoreID
}

// Reports holds the latest report of each store in the memory of the meta shard's leader. A new leader starts with an
// empty one. The replicas are in a plan.ClusterView. It is safe for concurrent use.
type Reports struct {
	clock clock.Clock

	mu struct {
		sync.Mutex
		stores map[base.StoreID]*storeReport
	}
}

type storeReport struct {
	state  State // without Alive and LastSeen, which depend on the time
	number uint64
	seen   time.Duration // Boot
	// silent means that the store did not answer a request, and has not reported since.
	silent bool
}

func (s *storeReport) alive(now time.Duration) bool {
	return !s.silent && now-s.seen <= placement.AliveFor
}

// NewReports returns an empty Reports that uses the boot time of c.
func NewReports(c clock.Clock) *Reports {
	v := &Reports{clock: c}
	v.mu.stores = make(map[base.StoreID]*storeReport)
	return v
}

// Reset removes everything. A node calls it when it becomes leader of the meta shard.
func (v *Reports) Reset() {
	v.mu.Lock()
	defer v.mu.Unlock()
	clear(v.mu.stores)
}

// Add applies a report. placement.ErrStale means that there already is a later report of this store.
func (v *Reports) Add(r *Report) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	s := v.mu.stores[r.Node.ID]
	if s != nil && r.Node.Incarnation < s.state.Node.Incarnation {
		return fmt.Errorf("the report of %s is from incarnation %d, but incarnation %d has already reported: %w",
			r.Node.ID, r.Node.Incarnation, s.state.Node.Incarnation, placement.ErrStale)
	}
	if s != nil && r.Node.Incarnation == s.state.Node.Incarnation && r.Number < s.number {
		return fmt.Errorf("report %d of %s arrived after report %d: %w", r.Number, r.Node.ID, s.number, placement.ErrStale)
	}
	if s == nil || r.Node.Incarnation != s.state.Node.Incarnation {
		s = &storeReport{}
		v.mu.stores[r.Node.ID] = s
	}
	s.number, s.seen, s.silent = r.Number, v.clock.Boot(), false
	s.state = State{
		Node: r.Node, DiskBytes: r.DiskBytes, HeapBytes: r.HeapBytes, Replicas: r.Replicas, Leaders: r.Leaders,
		FreeBytes: r.FreeBytes, Level: r.Level, Unhealthy: r.Unhealthy, Supported: r.Supported, Accepted: r.Accepted, FormerReaders: r.FormerReaders,
	}
	return nil
}

// Silent records that a store did not answer a request. The store counts as dead until it reports again. asked is the
// boot time of the request; a later report proves that the store is alive.
func (v *Reports) Silent(id base.StoreID, asked time.Duration) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if s := v.mu.stores[id]; s != nil && s.seen < asked {
		s.silent = true
	}
}

// Stores returns the state of every store that has reported.
func (v *Reports) Stores() map[base.StoreID]State {
	v.mu.Lock()
	defer v.mu.Unlock()
	now := v.clock.Boot()
	out := make(map[base.StoreID]State, len(v.mu.stores))
	for id, s := range v.mu.stores {
		state := s.state
		state.Alive, state.LastSeen = s.alive(now), now-s.seen
		out[id] = state
	}
	return out
}

// Alive reports whether a store counts as alive.
func (v *Reports) Alive(id base.StoreID) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	s := v.mu.stores[id]
	return s != nil && s.alive(v.clock.Boot())
}
