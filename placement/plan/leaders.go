package plan

import (
	"fmt"

	"github.com/shardd/shardd/internal/base"
)

// checkLeader returns NeedLeader if another voter should lead the shard.
func (v *View) checkLeader(sh *Shard, tr *trace) Need {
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
func (v *View) leadsWorse(sh *Shard, s *Store) bool {
	return sh.rule.Leads(s) > sh.rule.Leads(v.stores[sh.Leader])
}

// preferredLeader returns the store of the best voter if the rule ranks it above the present leader's store, else nil.
func (v *View) preferredLeader(sh *Shard) *Store {
	rank := func(s *Store) int {
		if r := sh.rule.Leads(s); r >= 0 {
			return r
		}
		return 1 << 30
	}
	best, at := (*Store)(nil), rank(v.stores[sh.Leader])
	for _, p := range sh.Listed() {
		s := v.stores[p.Store]
		if p.Role == base.RoleVoter && !s.down && s.mayLead() && p.Flags&(PeerFaulted|PeerUninitialised) == 0 {
			if r := rank(s); r < at {
				best, at = s, r
			}
		}
	}
	return best
}

// mayLead reports whether a store may be given leaders. Whether it is alive is checked elsewhere.
func (s *Store) mayLead() bool {
	return s.Listed && s.Commission == Active && s.Drain == DrainNone && s.Disk != DiskCritical && !s.slow
}

// eligibleToLead returns the stores that may get leaders.
func (r *round) eligibleToLead() []*projectedStore {
	var out []*projectedStore
	for i := range r.stores {
		if a := &r.stores[i]; a.alive && a.mayLead() {
			out = append(out, a)
		}
	}
	return out
}

// canLead reports whether a listed peer could become the leader of its shard now.
func (r *round) canLead(sh *Shard, p *Peer) (filter, bool) {
	s := r.v.stores[p.Store]
	switch {
	case p.Role != base.RoleVoter || p.Flags&(PeerFaulted|PeerUninitialised|leaderFlags) != 0:
		return filterUnhealthy, false
	case !s.alive:
		return filterDead, false
	case s.leaving() || s.Drain != DrainNone || !s.Listed:
		return filterLeaving, false
	case s.slow:
		return filterUnhealthy, false
	case s.Disk == DiskCritical:
		return filterSpace, false
	case r.projected(s).transfers >= r.cfg.StoreTransfers:
		return filterLimit, false
	case sh.rule.Leads(s) < 0:
		return filterRule, false
	}
	return 0, true
}

// pickLeader chooses the voter that becomes the next leader: the one that the rule ranks highest, then the one whose
// store has the fewest leaders.
func (r *round) pickLeader(sh *Shard, tr *trace) (*Store, tally) {
	var best *projectedStore
	rank := 0
	var t tally
	for i := range sh.Listed() {
		p := &sh.Peers[i]
		if p.Store == sh.Leader {
			continue
		}
		if f, ok := r.canLead(sh, p); !ok {
			t.rejected[f]++
			tr.candidate(p.Store, f.String(), filterWhy[f], 0)
			continue
		}
		t.passed++
		a := r.projected(r.v.stores[p.Store])
		k := sh.rule.Leads(a.Store)
		if tr.on() {
			tr.candidate(p.Store, outdone, fmt.Sprintf("%d leaders", a.leaders), float64(-k))
		}
		if best == nil || k < rank || k == rank && (a.leaders < best.leaders || a.leaders == best.leaders && a.ID < best.ID) {
			best, rank = a, k
		}
	}
	if best == nil {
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
	r.p.backoff(sh.ID, r.v.now, r.cfg) // gives the new leader time, more after each attempt
}

// moveLeaderToPreferred moves the leadership to the store that the rule prefers.
func (r *round) moveLeaderToPreferred(sh *Shard, tr *trace) {
	if sh.need&NeedUnavailable != 0 || sh.Leader == 0 {
		return
	}
	from := r.v.stores[sh.Leader]
	to, t := r.pickLeader(sh, tr)
	if to == nil || r.projected(from).transfers >= r.cfg.StoreTransfers {
		return
	}
	if a, b := sh.rule.Leads(to), sh.rule.Leads(from); b >= 0 && a >= b {
		return // the preferred store cannot lead at the moment
	}
	r.propose(Operator{
		Kind: OpTransfer, Shard: sh.ID, From: from.ID, To: to.ID, Priority: Comply,
		Reason: fmt.Sprintf("rule %s prefers %s as leader", sh.rule.Name(), to.ID),
	}, t.candidates(to, ""))
}
