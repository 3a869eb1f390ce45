package plan

import (
	"cmp"
	"slices"

	"github.com/shardd/shardd/internal/base"
)

// An even number of voters tolerates no more failures than the odd number below it, but needs a larger quorum. Three voters in the
// zones a, b and c survive the loss of any zone, and so do five in a, a, b, b and c. The four in between do not survive the loss of a.
// Voters are added one at a time, so a shard must pass through that state. It must not stay there.
//
// INVARIANT(parity): a shard that cannot get all voters of its rule does not rest at an even number that costs it a failure domain.
//
//   - The planner adds such a voter only if another store can take the next one (round.awaitsPair).
//   - If that store drops out, or an earlier driver has not looked for it, the planner removes a voter again (round.dropEvenVoter).
//
// The two steps cannot alternate, because both compare the same two placements by survives. A rule that can be met is always met,
// even if it asks for four voters.

// survives returns how many levels of the rule's spread can lose any one domain without the loss of a quorum. These are always the
// narrowest levels, because a domain is a part of a wider one.
func survives(rule Rule, placed []Placed) int {
	voters, levels := votersOf(placed), spreadLabels(rule)
	for i := range levels {
		isFatal := func(lost Placed) bool {
			left := 0
			for _, p := range voters {
				if slices.ContainsFunc(levels[:i+1], func(l string) bool { return p.Store.Labels[l] != lost.Store.Labels[l] }) {
					left++
				}
			}
			return 2*left <= len(voters)
		}
		if !slices.ContainsFunc(voters, isFatal) {
			return len(levels) - i
		}
	}
	return 0
}

func votersOf(placed []Placed) []Placed {
	return slices.DeleteFunc(slices.Clone(placed), func(p Placed) bool { return p.Learner })
}

// awaitsPair reports whether a store must not fill a vacancy now, because the shard would then depend on one more voter that may not come.
func (r *round) awaitsPair(c *vacancy, first *Store, tr *trace) bool {
	if !c.extra {
		return false
	}
	sh, voters, fit := c.shard, votersOf(c.keep), c.shard.rule.Fit(c.keep)
	if fit.Voters < 2 || len(voters)%2 == 0 || survives(sh.rule, append(voters, Placed{Store: first})) >= survives(sh.rule, voters) {
		return false
	}
	others := r.prospects(c)
	// A learner that the rule does not need can be promoted, and the first store may have one itself.
	spareLearners := -fit.Learners
	if sh.ListedOn(first.ID) != nil {
		spareLearners--
	}
	for _, p := range c.keep {
		if p.Learner && spareLearners > 0 && r.couldHold(c, p.Store) {
			others = append(others, p.Store)
		}
	}
	others = slices.DeleteFunc(others, func(s *Store) bool { return s == first })
	// A silent store may turn out to be full or lost. It is worth a wait, but no more.
	if slices.ContainsFunc(others, func(s *Store) bool { return s.alive }) {
		return false
	}
	if tr.on() {
		tr.candidates = nil
	}
	why := "only " + first.ID.String() + " can take another voter, but the shard needs two more to keep surviving the loss of a failure domain"
	if len(others) > 0 {
		tr.note("spread", why)
	} else {
		r.recordUnserved(sh, why, nil)
	}
	return true
}

// dropEvenVoter removes a voter of a shard for which no store can take another, if the shard then survives more. It reports whether it
// has proposed that.
func (r *round) dropEvenVoter(sh *Shard) bool {
	placed := r.v.placed(sh, nil)
	voters := votersOf(placed)
	unsettled := func(p Placed) bool { return p.Store.leaving() || !r.v.CaughtUp(sh, sh.On(p.Store.ID)) }
	if len(voters)%2 != 0 || r.p.waitsForReports || r.v.hasDeadReplica(sh) || slices.ContainsFunc(voters, unsettled) {
		return false
	}
	var pick *projectedStore
	var pickFit Fit
	most := survives(sh.rule, placed)
	for _, p := range voters {
		rest := r.v.placed(sh, nil, p.Store.ID)
		a, fit, levels := r.projected(p.Store), sh.rule.Fit(rest), survives(sh.rule, rest)
		if levels > most || levels == most && pick != nil && r.betterToRemove(sh, a, fit, pick, pickFit) {
			pick, pickFit, most = a, fit, levels
		}
	}
	if pick == nil {
		return false
	}
	r.remove(sh, pick.ID, Comply, "no node can take the next voter, and the shard survives the loss of a failure domain only without this one")
	return true
}

// CanTake reports whether a store could get a replica of a shard now, whatever the shard's rule says. It counts the reports since the last round.
func (p *Planner) CanTake(v *ClusterView, cfg Config, id base.ShardID, s *Store) bool {
	cfg = cfg.WithDefaults()
	r, sh := round{v: v, cfg: &cfg, p: p}, cmp.Or(v.shards[id], &Shard{ID: id})
	hasRoom := (&projectedStore{Store: s}).hasRoom(sh.Size, false)
	return v.isAlive(s, &cfg) && s.takesReplicas() && s.Unhealthy == "" && hasRoom && !r.hasFailedOften(sh, s)
}
