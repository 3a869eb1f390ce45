package sim

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/placement/plan"
)

// store is one simulated store.
type store struct {
	id          base.StoreID
	labels      map[string]string
	capacity    uint64
	up          bool
	slow        bool
	refuses     bool // replicas, though it reports free space
	incarnation uint64
	commission  plan.Commission
	drain       plan.Drain

	shards map[base.ShardID]*shard // it has a replica of, on disk
	bytes  uint64

	// The next report holds all replicas, or those that have changed since the last one.
	full    bool
	dirty   map[base.ShardID]bool
	removed map[base.ShardID]bool
	// reported holds the replicas that the digest of the last report covers.
	reported map[base.ShardID]plan.ReplicaReport
	digest   plan.Digest

	in, out int // snapshots now
}

// AddNode adds a running, empty node and returns its id. A node with capacity 0 is never full.
func (c *Cluster) AddNode(labels map[string]string, capacity uint64) base.StoreID {
	id := base.StoreID(len(c.order) + 1) // no node is ever removed
	s := &store{
		id: id, labels: maps.Clone(labels), capacity: capacity, up: true, incarnation: 1, full: true,
		shards: map[base.ShardID]*shard{}, dirty: map[base.ShardID]bool{}, removed: map[base.ShardID]bool{},
		reported: map[base.ShardID]plan.ReplicaReport{},
	}
	if s.labels == nil {
		s.labels = map[string]string{}
	}
	c.stores[id] = s
	c.order = append(c.order, s)
	c.updateMember(s)
	return id
}

func (c *Cluster) updateMember(s *store) {
	c.view.SetMember(plan.Member{ID: s.id, Labels: s.labels, Commission: s.commission, Drain: s.drain}, c.now)
}

// Nodes returns the ids of all nodes that were ever added, ascending.
func (c *Cluster) Nodes() []base.StoreID {
	var out []base.StoreID
	for _, s := range c.order {
		out = append(out, s.id)
	}
	return out
}

// With returns the nodes with a label.
func (c *Cluster) With(key, value string) []base.StoreID {
	var out []base.StoreID
	for _, s := range c.order {
		if s.labels[key] == value {
			out = append(out, s.id)
		}
	}
	return out
}

// Lose makes a node fail at once. It keeps its disk.
func (c *Cluster) Lose(id base.StoreID) {
	s := c.stores[id]
	if s == nil || !s.up {
		return
	}
	s.up = false
	c.logf("%s is lost", id)
	for _, sid := range slices.Sorted(maps.Keys(s.shards)) {
		sh := s.shards[sid]
		if sh.leader == id {
			sh.leader = 0
			c.electLater(sid)
		}
		c.markChanged(sh) // its leader hears no more of that replica
	}
}

// Return brings a lost node back with its disk.
func (c *Cluster) Return(id base.StoreID) {
	s := c.stores[id]
	if s == nil || s.up {
		return
	}
	s.up, s.full = true, true
	s.incarnation++
	c.logf("%s is back", id)
	for _, sid := range slices.Sorted(maps.Keys(s.shards)) {
		sh := s.shards[sid]
		if c.shards[sid] != sh || sh.on(id) == nil {
			// The replica was removed while the node was away. The node learns that and deletes it.
			c.dropReplica(s, sh)
			continue
		}
		if sh.leader == 0 {
			c.electLater(sid)
		}
		c.markChanged(sh)
	}
}

// Drain sets what a node is kept free of.
func (c *Cluster) Drain(id base.StoreID, d plan.Drain) {
	s := c.stores[id]
	s.drain = d
	c.updateMember(s)
}

// Commission sets whether a node belongs to the cluster.
func (c *Cluster) Commission(id base.StoreID, m plan.Commission) {
	s := c.stores[id]
	s.commission = m
	c.updateMember(s)
}

// SetSlow makes a node slow or well again.
func (c *Cluster) SetSlow(id base.StoreID, slow bool) { c.stores[id].slow = slow }

// SetCapacity changes the size of a node's disk. A node with capacity 0 does not report one.
func (c *Cluster) SetCapacity(id base.StoreID, capacity uint64) { c.stores[id].capacity = capacity }

// SetRefuses makes a node refuse the snapshots of new replicas, whatever free space it reports, or accept them again.
func (c *Cluster) SetRefuses(id base.StoreID, refuses bool) { c.stores[id].refuses = refuses }

func (c *Cluster) electLater(id base.ShardID) {
	// The elections happen at different moments, as in a real cluster.
	jitter := time.Duration(c.rng.Int64N(int64(c.opt.Election)))
	c.leaders = append(c.leaders, election{c.now + c.opt.Election + jitter, id})
}

// elect holds the elections that are due.
func (c *Cluster) elect() {
	var later []election
	due := c.leaders
	c.leaders = nil
	slices.SortFunc(due, func(a, b election) int { return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.shard, b.shard)) })
	for _, e := range due {
		sh := c.shards[e.shard]
		switch {
		case sh == nil || sh.leader != 0:
		case e.at > c.now:
			later = append(later, e)
		case !c.quorum(sh):
			// The next store that returns starts another election.
		default:
			if can := c.healthyVoters(sh); len(can) > 0 {
				c.setLeader(sh, can[c.rng.IntN(len(can))])
			}
		}
	}
	c.leaders = append(c.leaders, later...)
}

// Transfer moves the leadership of a shard to its next voter, as something other than the driver may do.
func (c *Cluster) Transfer(id base.ShardID) {
	sh := c.shards[id]
	for i, r := range sh.desc.Replicas {
		if r.Store == sh.leader {
			c.setLeader(sh, sh.desc.Replicas[(i+1)%len(sh.desc.Replicas)].Store)
			return
		}
	}
}

// setLeader makes a store the leader of a shard.
func (c *Cluster) setLeader(sh *shard, id base.StoreID) {
	c.markChanged(sh)
	sh.leader = id
	sh.term++
	c.markChanged(sh)
}

// Describe returns the labels and the state of a node as text.
func (c *Cluster) Describe(id base.StoreID) string {
	s := c.stores[id]
	var out []string
	for _, k := range slices.Sorted(maps.Keys(s.labels)) {
		out = append(out, k+"="+s.labels[k])
	}
	switch {
	case !s.up:
		out = append(out, "down")
	case s.slow:
		out = append(out, "slow")
	}
	if w := s.commission.String(); w != "" {
		out = append(out, w)
	}
	if s.drain != plan.DrainNone {
		out = append(out, "drained")
	}
	return strings.Join(out, " ")
}

// Label returns the value of one label of a node.
func (c *Cluster) Label(id base.StoreID, key string) string { return c.stores[id].labels[key] }

// Report lets every running store report to the view: all replicas if the view has asked for them, else those that
// have changed.
func (c *Cluster) Report() {
	for _, s := range c.order {
		if s.up {
			c.reportOf(s)
		}
	}
}

func (c *Cluster) reportOf(s *store) {
	r := plan.StoreReport{Store: s.id, Incarnation: s.incarnation, At: c.now, Full: s.full, DiskBytes: s.bytes}
	if s.capacity > 0 {
		r.DiskCapacity = s.capacity
		r.DiskFree = s.capacity - min(s.bytes, s.capacity)
		low, critical := freespace.Needs{Store: s.bytes, MemTable: defaults.MemTableBytes}.Thresholds(0, 0)
		r.DiskLow = low
		switch {
		case r.DiskFree < critical:
			r.Disk = plan.DiskCritical
		case r.DiskFree < low:
			r.Disk = plan.DiskLow
		}
	}
	if s.slow {
		r.Slow = "its disk is slow"
	}
	var ids []base.ShardID
	if s.full {
		ids = slices.Collect(maps.Keys(s.shards))
		s.digest = plan.Digest{}
		clear(s.reported)
	} else {
		for id := range s.dirty {
			if s.shards[id] != nil {
				ids = append(ids, id)
			}
		}
		for id := range s.removed {
			r.Removed = append(r.Removed, id)
			if old, ok := s.reported[id]; ok {
				s.digest.Sub(&old)
				delete(s.reported, id)
			}
		}
		slices.Sort(r.Removed)
	}
	slices.Sort(ids)
	for _, id := range ids {
		rr := c.replicaReport(s, s.shards[id])
		if rr.Replica == 0 {
			continue
		}
		r.Replicas = append(r.Replicas, rr)
		if !c.opt.NoDigests {
			if old, ok := s.reported[id]; ok {
				s.digest.Sub(&old)
			}
			s.reported[id] = rr
			s.digest.Add(&rr)
		}
	}
	if !c.opt.NoDigests {
		r.Digest = s.digest.Sum()
	}
	clear(s.dirty)
	clear(s.removed)
	wantFull, err := c.view.Report(&r)
	if err != nil {
		c.fault("report of %s: %v", s.id, err)
	}
	s.full = wantFull
}

func (c *Cluster) replicaReport(s *store, sh *shard) plan.ReplicaReport {
	r, _ := sh.desc.ReplicaOn(s.id)
	out := plan.ReplicaReport{
		Shard: sh.id(), Replica: r.Replica, Desc: sh.desc, Leads: sh.leader == s.id, Term: sh.term, Size: sh.size,
		Put: sh.size, Uninitialised: sh.empty[r.Replica],
	}
	if out.Uninitialised {
		out.Desc, out.Size, out.Put = nil, 0, 0
	}
	if sh.mergingInto != 0 {
		out.MergingInto, out.MergeID = sh.mergingInto, uint64(sh.id())
	}
	if out.Leads {
		out.Load = sh.load
		out.HotKey, out.SplitKey = []byte(sh.hotKey), []byte(sh.splitKey)
		for i := range sh.desc.Replicas {
			if p := &sh.desc.Replicas[i]; !c.stores[p.Store].up {
				out.Silent = append(out.Silent, p.Replica)
			} else if sh.empty[p.Replica] {
				out.Behind = append(out.Behind, p.Replica)
			}
		}
	}
	return out
}
