package control

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/stores"
)

// DriverView is the planner's picture of the cluster together with the driver's state. It is built from reports and node records,
// and is empty unless this node is the meta leader.
type DriverView struct {
	// Latest says which nodes are alive, for statuses and for the planner alike.
	Latest *stores.Reports

	mu sync.Mutex // guards everything below
	// reported is also held, after mu, to change view or the shards and replicas in it. A planning round changes neither.
	// Descriptor and Shards take only this lock, so that key lookups never wait for a round.
	reported sync.RWMutex
	term     uint64            // of the meta shard; a later term starts with an empty picture
	view     *plan.ClusterView // nil until this node first leads the meta shard
	*driverState

	// For Fingerprint.
	changes  uint64                                   // rises when a result of Shards may change
	contacts map[base.StoreID]map[base.StoreID]uint64 // from the last report of each node
}

// enterLocked starts with an empty picture unless the view already belongs to term.
func (c *DriverView) enterLocked(term uint64) {
	if c.term == term && c.view != nil {
		return
	}
	c.resetLocked(term)
}

// leave drops the picture of a term that has ended, because no report updates it any more.
func (c *DriverView) leave(term uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.term == term {
		c.resetLocked(term)
	}
}

func (c *DriverView) resetLocked(term uint64) {
	c.reported.Lock()
	defer c.reported.Unlock()
	c.term, c.view = term, plan.NewClusterView()
	c.driverState = newDriverState()
	c.contacts = make(map[base.StoreID]map[base.StoreID]uint64)
}

// silenceLocked tells the planner's view which nodes are down. A report reaches Latest first and the view under mu, so this never
// undoes a report.
func (c *DriverView) silenceLocked() {
	for id, st := range c.Latest.Stores() {
		if !st.Alive {
			c.view.Silence(id)
		}
	}
}

// inTerm calls f with the lock held, unless the view does not belong to term.
func (c *DriverView) inTerm(term uint64, f func(*driverState)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.term == term && c.driverState != nil {
		f(c.driverState)
	}
}

// report applies a report. wantFull means that the sender must send a full report next.
func (c *DriverView) report(term uint64, r *plan.StoreReport) (wantFull bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if term < c.term {
		return true, nil // a later term has begun meanwhile, and its view lacks this report
	}
	c.enterLocked(term)
	c.reported.Lock()
	defer c.reported.Unlock()
	wantFull, err = c.view.Report(r)
	if errors.Is(err, plan.ErrStale) {
		err = errors.Join(err, placement.ErrStale)
	}
	if err == nil {
		c.countChangeLocked(r)
	}
	return wantFull, err
}

// countChangeLocked ignores the meta shard, whose load varies even in an idle cluster.
func (c *DriverView) countChangeLocked(r *plan.StoreReport) {
	ofOtherShard := func(replica plan.ReplicaReport) bool { return replica.Shard != base.MetaShard }
	if r.Full || len(r.Removed) > 0 || slices.ContainsFunc(r.Replicas, ofOtherShard) || !maps.Equal(r.Contacts, c.contacts[r.Store]) {
		c.changes++
	}
	c.contacts[r.Store] = r.Contacts
}

// Fingerprint sums up the results of Shards and the condition of the nodes, without a walk over the shards.
// lostWithin is that of transport.Transport.
func (c *DriverView) Fingerprint(meta *base.Descriptor, lostWithin func(base.StoreID, time.Duration) bool) string {
	nodes := make(map[base.StoreID]string)
	for id, s := range c.Latest.Stores() {
		nodes[id] = fmt.Sprintf("%t %t %d %q %q", s.Alive, lostWithin(id, s.LastSeen), s.Node.Incarnation, s.Level, s.Unhealthy)
	}
	state := c.Shards([]*base.Descriptor{meta})
	c.mu.Lock()
	defer c.mu.Unlock()
	return fmt.Sprint(c.term, c.changes, nodes, state) // fmt sorts maps
}

// shardLocked returns a shard of the view, or nil. The caller must hold one of the two locks.
func (c *DriverView) shardLocked(id base.ShardID) *plan.Shard {
	if c.view == nil {
		return nil
	}
	return c.view.Shard(id)
}

// Descriptor returns the newest reported descriptor of a shard. It returns false if no node, dead or alive, has a replica.
func (c *DriverView) Descriptor(id base.ShardID) (*base.Descriptor, bool) {
	c.reported.RLock()
	defer c.reported.RUnlock()
	sh := c.shardLocked(id)
	if sh == nil || sh.End == "" || !slices.ContainsFunc(sh.Peers, func(p plan.Peer) bool { return p.Reported() }) {
		return nil, false
	}
	return sh.Desc(), true
}

// Shards sums up, for each descriptor, what its live members report about their shard.
func (c *DriverView) Shards(descs []*base.Descriptor) []stores.ShardState {
	c.reported.RLock()
	defer c.reported.RUnlock()
	alive := c.cachedAlive()
	out := make([]stores.ShardState, len(descs))
	for i, d := range descs {
		if sh := c.shardLocked(d.Shard); sh != nil {
			out[i] = c.shardState(d, sh, alive)
		}
	}
	return out
}

// cachedAlive asks Latest once for each node, and not for each replica, because Latest reads the clock.
func (c *DriverView) cachedAlive() func(base.StoreID) bool {
	aliveByStore := make(map[base.StoreID]bool)
	return func(id base.StoreID) bool {
		isAlive, asked := aliveByStore[id]
		if !asked {
			isAlive = c.Latest.Alive(id)
			aliveByStore[id] = isAlive
		}
		return isAlive
	}
}

// shardState sums up the reports of a shard. Groups.appendSignature must cover what it reads.
func (c *DriverView) shardState(d *base.Descriptor, sh *plan.Shard, alive func(base.StoreID) bool) stores.ShardState {
	out := stores.ShardState{PutBytes: sh.Put}
	var silent, caughtUp uint64
	for i, r := range d.Replicas {
		p := sh.On(r.Store)
		switch {
		case p == nil || !p.Reported() || p.Flags&plan.PeerUninitialised != 0 || !alive(r.Store):
			continue
		case p.Flags&plan.PeerFaulted != 0:
			out.Fault, out.FaultOn = sh.Fault(r.Store), r.Store
			out.FaultedAt |= 1 << i
			continue
		case r.Store == sh.Leader:
			out.Leader, out.Term, out.Refusal = sh.Leader, sh.Term, sh.Refusal()
		case p.Flags&plan.PeerSilent != 0:
			silent |= 1 << i
		}
		out.LiveAt |= 1 << i
		if c.view.CaughtUp(sh, p) {
			caughtUp |= 1 << i
		}
	}
	if out.Leader != 0 { // what a former leader has heard no longer counts
		out.LiveAt &^= silent
		out.CaughtUpAt = caughtUp
	}
	return out
}

// Read calls f with the planner's view locked. It does not call f if this node has never been the meta leader. f must not
// block or keep references into the view.
func (c *DriverView) Read(f func(*plan.ClusterView)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.view != nil {
		f(c.view)
	}
}

// DescribeLocked adds the size, the load and the rule of a shard to out. Call it only from a function passed to Read.
func (c *DriverView) DescribeLocked(out *pb.ShardInfo, now time.Duration) {
	sh := c.view.Shard(base.ShardID(out.ShardId))
	if sh == nil {
		return
	}
	out.SizeBytes = sh.Size
	if load, ok := c.view.CurrentLoad(sh); ok {
		out.Load = AddLoad(&pb.Load{}, load)
		if k := sh.HotKey(); k != "" {
			out.HotKey = []byte(k)
		}
	}
	into, _ := sh.MergingInto()
	out.MergingInto = uint64(into)
	if r := sh.Rule(); r != nil {
		out.Rule = r.Name()
	}
	if at, ok := c.changed[sh.ID]; ok {
		out.ChangedMsAgo = uint64(max((now - at).Milliseconds(), 1))
	}
}

// DescribeShards adds the size, the load and the rule to each shard.
func (c *DriverView) DescribeShards(infos []*pb.ShardInfo, now time.Duration) {
	c.Read(func(*plan.ClusterView) {
		for _, info := range infos {
			c.DescribeLocked(info, now)
		}
	})
}

// DescribeNodes adds the data size to each node, and the load if that is known. For a node that has stopped reporting, it replaces
// the counts of the last report by what the shards say now.
func (c *DriverView) DescribeNodes(infos []*pb.NodeInfo) {
	c.Read(func(v *plan.ClusterView) {
		c.silenceLocked() // the caller has just probed the nodes
		for _, info := range infos {
			s := v.Store(base.StoreID(info.NodeId))
			if s == nil {
				continue
			}
			info.ShardBytes = s.Bytes
			if s.Silent() {
				info.Replicas = uint32(s.Replicas)
				if info.Alive { // it responds, so it may still lead
					info.Leaders = uint32(s.Leaders)
				}
				continue
			}
			info.CpuMillis = s.CPUMillis
			if !s.Known || !s.Full && info.Leaders > 0 {
				continue
			}
			l := s.Load
			info.Load = &pb.Load{
				Reads: float64(l.Reads), Writes: float64(l.Requests - l.Reads), CpuMicros: float64(l.CPUMicros),
				ReadBytes: float64(l.ReadBytes), WriteBytes: float64(l.Bytes - l.ReadBytes),
			}
		}
	})
}

// HeatLocked returns the history of the load by key range. Call it only from a function passed to Read.
func (c *DriverView) HeatLocked() *plan.HotHistory { return &c.heat }

// AddLoad adds a shard's load to a sum, and returns that sum.
func AddLoad(sum *pb.Load, l plan.Load) *pb.Load {
	sum.Reads += float64(l.Reads)
	sum.Writes += float64(l.Writes)
	sum.ReadBytes += float64(l.ReadBytes)
	sum.WriteBytes += float64(l.WriteBytes)
	sum.CpuMicros += float64(l.CPUMicros)
	return sum
}
