package plan

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/leadrank"
)

// The planner chooses leaders by the ranks of package leadrank. It looks for flaws store by store (evictLeaders), and for
// preferences shard by shard (checkLeader). Balance then moves leaders among equals.

// flaws returns the reasons why a store should not lead. Whether it is alive is checked elsewhere.
func (s *Store) flaws() leadrank.Flaws {
	full := s.Disk == DiskCritical
	onlyFull := full && s.Slow == "" // its failed check has set s.slow
	return leadrank.Node{
		Slow: s.slow && !onlyFull, Drained: s.Commission != Active || s.Drain != DrainNone,
		LowDisk: s.Disk == DiskLow, FullDisk: full, FailsCheck: s.Unhealthy != "",
	}.Flaws()
}

func (s *Store) rankUnder(rule Rule, writable bool) leadrank.Rank {
	preference := rule.Leads(s)
	if preference < 0 {
		preference = math.MaxInt
	}
	return leadrank.Of(s.flaws(), preference, writable)
}

// leaderRank ranks a store as the leader of a shard of the view.
func (v *ClusterView) leaderRank(sh *Shard, s *Store) leadrank.Rank {
	return s.rankUnder(sh.rule, s.Disk == DiskOK || v.writable(sh)) // it matters only for a disk that is short of space
}

// LeaderRank ranks a store as the leader of a shard, for a job. The view need not know either of them.
func (v *ClusterView) LeaderRank(d *base.Descriptor, id base.StoreID) leadrank.Rank {
	if v.rules == nil { // there was no tick yet
		return leadrank.Rank{}
	}
	writable := base.HasQuorum(d, func(o base.StoreID) bool { return v.storeOrBlank(o).Disk != DiskCritical })
	return v.storeOrBlank(id).rankUnder(v.rules.For(string(d.Start), string(d.End)), writable)
}

// writable reports whether most voters of a shard have room for Raft entries.
func (v *ClusterView) writable(sh *Shard) bool {
	voters, room := 0, 0
	for _, p := range sh.Listed() {
		if p.Role == base.RoleLearner {
			continue
		}
		voters++
		if v.stores[p.Store].Disk != DiskCritical {
			room++
		}
	}
	return 2*room > voters
}

// checkLeader returns NeedLeader if the shard's rule prefers another voter as leader.
func (v *ClusterView) checkLeader(sh *Shard, tr *trace) Need {
	if sh.Leader == 0 || v.stores[sh.Leader] == nil {
		return 0
	}
	to := v.preferredLeader(sh)
	if to == nil {
		return 0
	}
	tr.notef("leader", "rule %s prefers %s to %s as leader", sh.rule.Name(), to.ID, sh.Leader)
	return NeedLeader
}

// leadsWorse reports whether a store would be a worse leader of the shard than the present one.
func (v *ClusterView) leadsWorse(sh *Shard, s *Store) bool {
	return v.leaderRank(sh, v.stores[sh.Leader]).Better(v.leaderRank(sh, s))
}

// preferredLeader returns the store of the best voter if only the rule makes it better than the leader's, else nil.
func (v *ClusterView) preferredLeader(sh *Shard) (best *Store) {
	present := v.leaderRank(sh, v.stores[sh.Leader])
	bestRank := present
	for _, p := range sh.Listed() {
		s := v.stores[p.Store]
		if p.Role != base.RoleVoter || s.down || !s.Listed || p.Flags&(PeerFaulted|PeerUninitialised) != 0 {
			continue
		}
		if rank := v.leaderRank(sh, s); rank.Better(bestRank) {
			best, bestRank = s, rank
		}
	}
	if bestRank.Flaws != present.Flaws {
		return nil // evictLeaders moves it
	}
	return best
}

// eligibleToLead returns the stores among which balance moves leaders: those without a flaw. If there are none, stores with low
// disks still share the reads.
func (r *round) eligibleToLead() []*projectedStore {
	var fit, low []*projectedStore
	for i := range r.stores {
		switch a := &r.stores[i]; {
		case !a.alive || !a.Listed:
		case a.flaws() == 0:
			fit = append(fit, a)
		case a.flaws() == leadrank.LowDisk:
			low = append(low, a)
		}
	}
	if len(fit) == 0 {
		return low
	}
	return fit
}

// canLead reports whether a listed peer could become the leader of its shard now, whatever its rank.
func (r *round) canLead(sh *Shard, p *Peer) (filter, bool) {
	s := r.v.stores[p.Store]
	switch {
	case p.Role != base.RoleVoter || p.Flags&(PeerFaulted|PeerUninitialised|leaderFlags) != 0:
		return filterUnhealthy, false
	case !s.alive:
		return filterDead, false
	case !s.Listed:
		return filterLeaving, false
	case sh.rule.Leads(s) < 0:
		return filterRule, false
	case r.projected(s).transfers >= r.cfg.StoreTransfers:
		return filterLimit, false
	}
	return 0, true
}

// pickLeader chooses the voter that becomes the next leader: the one with the best rank, then the one whose store has the fewest
// leaders. It returns nil rather than a worse voter while the best ones are at their limit of transfers.
func (r *round) pickLeader(sh *Shard, tr *trace) (*Store, tally) {
	var best *projectedStore
	var bestRank leadrank.Rank
	var busy []leadrank.Rank
	var t tally
	for i := range sh.Listed() {
		p := &sh.Peers[i]
		if p.Store == sh.Leader {
			continue
		}
		a := r.projected(r.v.stores[p.Store])
		rank := r.v.leaderRank(sh, a.Store)
		if f, ok := r.canLead(sh, p); !ok {
			if f == filterLimit {
				busy = append(busy, rank)
			}
			t.rejected[f]++
			tr.candidate(p.Store, f.String(), filterWhy[f], 0)
			continue
		}
		t.passed++
		if tr.on() {
			detail := fmt.Sprintf("%d leaders", a.leaders)
			if rank.Flaws != 0 {
				detail = rank.Flaws.String()
			}
			tr.candidate(p.Store, outdone, detail, float64(-rank.Preference))
		}
		if best == nil || cmp.Or(rank.Compare(bestRank), cmp.Compare(a.leaders, best.leaders), cmp.Compare(a.ID, best.ID)) < 0 {
			best, bestRank = a, rank
		}
	}
	if best == nil || slices.ContainsFunc(busy, func(rank leadrank.Rank) bool { return rank.Better(bestRank) }) {
		return nil, t
	}
	return best.Store, t
}

// leaveJoint replaces the leader of a shard that stays in a joint configuration. Each new leader leaves it by itself.
func (r *round) leaveJoint(sh *Shard, tr *trace) {
	if sh.Leader == 0 || sh.need&NeedUnavailable != 0 {
		r.recordUnserved(sh, "the shard has no known leader", nil)
		return
	}
	to, t := r.pickLeader(sh, tr)
	if to == nil {
		r.recordUnserved(sh, "no other voter could lead", t.candidates(nil, ""))
		return
	}
	r.propose(Operator{
		Kind: OpTransfer, Shard: sh.ID, From: sh.Leader, To: to.ID, Priority: Urgent,
		Reason: "the leader is stuck in a joint configuration",
	}, t.candidates(to, ""))
	r.p.backoff(sh.ID, r.v.now) // gives the new leader time, more after each attempt
}

// improveLeader moves the leadership to the best voter that can take it now, if that one is better than the leader.
func (r *round) improveLeader(sh *Shard, tr *trace) {
	if sh.need&NeedUnavailable != 0 || sh.Leader == 0 {
		return
	}
	from := r.v.stores[sh.Leader]
	to, t := r.pickLeader(sh, tr)
	if to == nil || r.projected(from).transfers >= r.cfg.StoreTransfers {
		return
	}
	present, next := r.v.leaderRank(sh, from), r.v.leaderRank(sh, to)
	if !next.Better(present) {
		return
	}
	cured := present.Flaws &^ next.Flaws
	why := fmt.Sprintf("%s %s", from.ID, cured)
	switch cured {
	case 0:
		why = fmt.Sprintf("rule %s prefers %s as leader", sh.rule.Name(), to.ID)
	case leadrank.Slow, leadrank.Unhealthy:
		why += ": " + cmp.Or(from.Unhealthy, from.Slow, "it was slow a moment ago")
	}
	r.propose(Operator{Kind: OpTransfer, Shard: sh.ID, From: from.ID, To: to.ID, Priority: Comply, Reason: why}, t.candidates(to, ""))
}

// evictLeaders moves leaders off the stores that have flaws. A flaw that all voters share moves nothing.
func (r *round) evictLeaders() {
	if r.cfg.Off&PartLeaders != 0 {
		return
	}
	r.maker, r.part = "evict", PartLeaders
	for i := range r.stores {
		a := &r.stores[i]
		if a.Leaders == 0 || !a.alive || a.flaws() == 0 {
			continue
		}
		hasBetter := slices.ContainsFunc(r.v.order, func(s *Store) bool { return s.alive && s.flaws() < a.flaws() })
		if hasBetter {
			r.evictFrom(a)
		}
	}
}

// evictFrom ranks the voters of at most ScanPerRound shards that a store leads. Each round begins that many shards further on, so
// leaders that cannot move hide no others.
func (r *round) evictFrom(a *projectedStore) {
	first := (r.p.rounds - 1) * uint64(r.cfg.ScanPerRound)
	held := uint64(len(a.shards))
	ranked := 0
	for i := range held {
		if ranked == r.cfg.ScanPerRound || r.atLimit() || a.transfers >= r.cfg.StoreTransfers {
			break
		}
		sh := a.shards[(first+i)%held]
		if sh.Leader == a.ID && !sh.superseded && sh.rule != nil && r.mayBalance(sh) {
			ranked++
			r.improveLeader(sh, nil)
		}
	}
	r.scanned += ranked
}
