package recoveryplan

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// shardState is what the survivors know of one shard, and what becomes of its range.
type shardState struct {
	id       base.ShardID
	replicas []Replica // of all survivors
	newest   *base.Descriptor
	healthy  bool
	chosen   *Replica // of a lost one
	end      []byte   // in the end
	cutBy    base.ShardID
	merged   bool // a newer shard owns its start
}

// planner collects a plan.
type planner struct {
	in         *Input
	plan       *Plan
	items      []*shardState
	maxVersion uint64 // highest Version seen
}

// Make returns the plan. The same input gives the same plan.
func Make(in Input) *Plan {
	m := &planner{in: &in, plan: &Plan{}}
	m.groupByShard()
	m.assignRanges()
	m.planSurvivors()
	m.planHoles()
	slices.SortFunc(m.plan.Shards, func(a, b Shard) int { return bytes.Compare(a.Start, b.Start) })
	slices.SortFunc(m.plan.Known, func(a, b *base.Descriptor) int { return bytes.Compare(a.Start, b.Start) })
	sortDrops(m.plan.GiveUp)
	slices.Sort(m.plan.Problems)
	return m.plan
}

func sortDrops(d []Drop) {
	slices.SortFunc(d, func(a, b Drop) int {
		return cmp.Or(cmp.Compare(a.Shard, b.Shard), cmp.Compare(a.Store, b.Store), cmp.Compare(a.Replica, b.Replica))
	})
}

func (m *planner) problem(format string, args ...any) {
	m.plan.Problems = append(m.plan.Problems, fmt.Sprintf(format, args...))
}

// groupByShard collects the replicas of each shard and finds out which shards have lost their quorum.
func (m *planner) groupByShard() {
	of := make(map[base.ShardID]*shardState)
	for _, r := range m.in.Replicas {
		it := of[r.Shard]
		if it == nil {
			it = &shardState{id: r.Shard}
			of[r.Shard] = it
			m.items = append(m.items, it)
		}
		it.replicas = append(it.replicas, r)
		if r.Desc != nil && (it.newest == nil || r.Desc.Epoch.Newer(it.newest.Epoch)) {
			it.newest = r.Desc
		}
		if r.Desc != nil {
			m.maxVersion = max(m.maxVersion, r.Desc.Epoch.Version)
		}
	}
	slices.SortFunc(m.items, func(a, b *shardState) int { return cmp.Compare(a.id, b.id) })
	for _, it := range m.items {
		slices.SortFunc(it.replicas, func(a, b Replica) int { return cmp.Compare(a.Store, b.Store) })
		m.chooseSurvivor(it)
	}
}

// chooseSurvivor checks whether a shard has its quorum. If not, it chooses the replica that survives.
func (m *planner) chooseSurvivor(it *shardState) {
	if it.newest == nil {
		return // all its replicas are uninitialised, and will never get a state
	}
	if it.healthy = it.quorum(); it.healthy {
		if !slices.ContainsFunc(it.replicas, func(r Replica) bool { return r.Leads }) {
			m.problem("%s has a quorum but no leader yet: wait for the election", it.id)
		}
		return
	}
	for i := range it.replicas {
		r := &it.replicas[i]
		switch {
		case r.Desc == nil || r.Faulted != "":
		case r.Busy:
			m.problem("the replica of %s on %s did not report the length of its Raft log: wait, then try again", it.id, r.Store)
		case r.Leads:
			m.problem("the replica of %s on %s still acts as leader: wait until it steps down", it.id, r.Store)
		case it.chosen == nil || it.goesBefore(r):
			it.chosen = r
		}
	}
}

// quorum reports whether the survivors are a quorum of the newest descriptor. A joint configuration needs a quorum in
// both of its parts.
func (it *shardState) quorum() bool {
	return base.HasQuorum(it.newest, func(s base.StoreID) bool {
		d, _ := it.newest.ReplicaOn(s)
		return it.survives(d)
	})
}

func (it *shardState) survives(d base.ReplicaDesc) bool {
	return slices.ContainsFunc(it.replicas, func(r Replica) bool {
		return r.Store == d.Store && r.Replica == d.Replica && r.Desc != nil && r.Faulted == ""
	})
}

// goesBefore reports whether a replica is a better choice than the one chosen so far.
func (it *shardState) goesBefore(r *Replica) bool {
	c := it.chosen
	if r.LastTerm != c.LastTerm {
		return r.LastTerm > c.LastTerm
	}
	if r.LastIndex != c.LastIndex {
		return r.LastIndex > c.LastIndex
	}
	// If the logs are equal, a voter is better than a learner. After that the lower store wins, since the list is sorted
	// by store.
	return it.isVoter(r) && !it.isVoter(c)
}

func (it *shardState) isVoter(r *Replica) bool {
	d, ok := it.newest.Replica(r.Replica)
	return ok && d.Role != base.RoleLearner
}

// assignRanges gives every key one owner.
func (m *planner) assignRanges() {
	var claims []*shardState
	for _, it := range m.items {
		if it.healthy || it.chosen != nil {
			claims = append(claims, it)
		}
	}
	slices.SortStableFunc(claims, func(a, b *shardState) int {
		if a.healthy != b.healthy {
			return map[bool]int{true: -1, false: 1}[a.healthy]
		}
		return cmp.Compare(b.newest.Epoch.Version, a.newest.Epoch.Version)
	})
	for i, it := range claims {
		it.end = it.newest.End
		for _, o := range claims[:i] {
			if o.merged || bytes.Compare(it.newest.Start, o.end) >= 0 || bytes.Compare(o.newest.Start, it.end) >= 0 {
				continue
			}
			switch {
			case it.healthy || !o.healthy && it.newest.Epoch.Version == o.newest.Epoch.Version:
				m.problem("%s and %s overlap, and neither is newer: wait until both have applied their Raft logs",
					it.newest, o.newest)
			case bytes.Compare(o.newest.Start, it.newest.Start) <= 0:
				it.merged = true
			default:
				it.end, it.cutBy = o.newest.Start, o.id
			}
		}
	}
}

// planSurvivors plans the lost shards that keep a range, and gives up the replicas of those that do not.
func (m *planner) planSurvivors() {
	for _, it := range m.items {
		switch {
		case it.healthy:
			m.plan.Known = append(m.plan.Known, it.newest)
		case it.chosen != nil && !it.merged:
			m.plan.Shards = append(m.plan.Shards, m.planSurvivor(it))
		default:
			for _, r := range it.replicas {
				m.plan.GiveUp = append(m.plan.GiveUp, Drop{Store: r.Store, Shard: r.Shard, Replica: r.Replica})
			}
		}
	}
}

func (m *planner) planSurvivor(it *shardState) Shard {
	c := it.chosen
	s := Shard{
		Shard: it.id, Start: it.newest.Start, End: it.end, Survivor: c.Store, Replica: c.Replica,
		Version: c.Desc.Epoch.Version, Applied: c.Applied, Commit: c.Commit, LastTerm: c.LastTerm, LastIndex: c.LastIndex,
		Settled: c.Settled,
	}
	next := base.ReplicaID(0)
	for _, r := range it.replicas {
		s.Term = max(s.Term, r.Term)
		next = max(next, r.Replica+1)
		if r.Desc != nil {
			next = max(next, r.Desc.NextReplicaID)
		}
		if r.Store != c.Store {
			s.Dropped = append(s.Dropped, Drop{Store: r.Store, Shard: r.Shard, Replica: r.Replica})
		}
	}
	s.Term += base.RecoveryJump
	s.Desc = &base.Descriptor{
		Shard: it.id, Start: s.Start, End: s.End, NextReplicaID: next + base.RecoveryJump,
		Epoch:    base.Epoch{ConfVer: it.newest.Epoch.ConfVer + base.RecoveryJump, Version: it.newest.Epoch.Version + base.RecoveryJump},
		Replicas: []base.ReplicaDesc{{Replica: c.Replica, Store: c.Store, Role: base.RoleVoter}},
	}
	s.Loss = it.loss()
	m.plan.Known = append(m.plan.Known, s.Desc)
	return s
}

// planHoles plans new, empty shards for the ranges without an owner.
func (m *planner) planHoles() {
	load := make(map[base.StoreID]int)
	for _, r := range m.in.Replicas {
		load[r.Store]++
	}
	spaces := [][2][]byte{{base.UserStart(), base.UserEnd()}, {base.SystemStart(), base.SystemEnd()}}
	known := slices.SortedFunc(slices.Values(m.plan.Known), func(a, b *base.Descriptor) int {
		return bytes.Compare(a.Start, b.Start)
	})
	for _, space := range spaces {
		at := space[0]
		for _, d := range known {
			if bytes.Compare(d.Start, space[0]) < 0 || bytes.Compare(d.Start, space[1]) >= 0 {
				continue
			}
			if bytes.Compare(at, d.Start) < 0 {
				m.planHole(at, d.Start, load)
			}
			if bytes.Compare(at, d.End) < 0 {
				at = d.End
			}
		}
		if bytes.Compare(at, space[1]) < 0 {
			m.planHole(at, space[1], load)
		}
	}
}

// planHole plans a new shard for a range without an owner, on the store with the fewest replicas.
func (m *planner) planHole(start, end []byte, load map[base.StoreID]int) {
	var on base.StoreID
	for _, s := range m.in.Survivors {
		if on == 0 || load[s] < load[on] {
			on = s
		}
	}
	if on == 0 {
		m.problem("no node has survived")
		return
	}
	load[on]++
	s := Shard{Start: start, End: end, On: on, Loss: "everything: no replica has survived, so the key range is recreated empty"}
	d := &base.Descriptor{
		Start: start, End: end, NextReplicaID: base.RecoveryJump + 1, Epoch: base.Epoch{ConfVer: base.RecoveryJump, Version: m.maxVersion + base.RecoveryJump},
		Replicas: []base.ReplicaDesc{{Replica: base.RecoveryJump, Store: on, Role: base.RoleVoter}},
	}
	if start[0] == base.SpaceSystem {
		s.Shard, d.Shard = base.MetaShard, base.MetaShard
		s.Loss = "all cluster metadata: no replica has survived, so the records are rebuilt from the nodes; placement rules, " +
			"settings and jobs are lost"
	}
	for _, r := range m.damagedIn(start, end) {
		s.Loss += fmt.Sprintf("; the replica of %s on %s is faulted (%s)", r.Shard, r.Store, r.Faulted)
		if !m.in.GiveUpDamaged {
			m.problem("%s has replica %s of a key range that would be recreated empty. The replica is faulted (%s), but most of "+
				"its data may be intact: restart %s to reopen the replica. If it stays faulted, copy the data directory and add "+
				"--give-up-damaged to discard the replica", r.Store, base.ReplicaName(r.Shard, r.Replica), r.Faulted, r.Store)
		}
	}
	s.Desc = d
	m.plan.Shards = append(m.plan.Shards, s)
}

// damagedIn returns the faulted replicas in a range whose shards have no healthy replica left.
func (m *planner) damagedIn(start, end []byte) (out []Replica) {
	for _, it := range m.items {
		if it.chosen != nil || it.healthy {
			continue
		}
		for _, r := range it.replicas {
			if r.Faulted != "" && r.Desc != nil && string(r.Desc.Start) < string(end) && string(start) < string(r.Desc.End) {
				out = append(out, r)
			}
		}
	}
	return out
}

// loss says what the shard may have lost, as exactly as can be known. A write is acknowledged once a quorum of voters
// has it. If every possible quorum includes a survivor, the longest log holds all acknowledged writes.
func (it *shardState) loss() string {
	c := it.chosen
	var parts []string
	voters, survive := 0, 0
	for _, d := range it.newest.Replicas {
		if d.Role != base.RoleVoter {
			continue
		}
		voters++
		if it.survives(d) {
			survive++
		}
	}
	switch member := it.isVoter(c); {
	case !base.InJoint(it.newest) && !c.Changes && member && survive+voters/2+1 > voters:
		parts = append(parts, "no acknowledged writes: every quorum included a surviving replica")
	default:
		text := fmt.Sprintf("an unknown number of writes that were acknowledged after index %d and stored only on the lost replicas",
			c.LastIndex)
		if c.Silent > 0 {
			text += fmt.Sprintf(" (%s last had contact with a leader, or was the leader, %s ago)",
				c.Store, c.Silent.Round(time.Second))
		}
		parts = append(parts, text)
		if !member {
			parts = append(parts, "the surviving replica was not a voter, so it may be far behind")
		}
	}
	if n := c.LastIndex - min(c.Commit, c.LastIndex); n > 0 {
		parts = append(parts, fmt.Sprintf("%d Raft log entries that may not have been acknowledged are kept", n))
	}
	if it.cutBy != 0 {
		parts = append(parts, fmt.Sprintf("the shard now ends where the newer shard %s begins", it.cutBy))
	}
	return strings.Join(parts, "; ")
}
