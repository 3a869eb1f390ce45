package plan

import (
	"cmp"
	"slices"

	"github.com/shardd/shardd/internal/base"
)

// A store has at most one replica of a shard. Under a rule with learners, the best store for a voter may therefore be occupied by a
// learner, or the other way round, and no single move helps. A detour is a chain of moves that ends with the vacancy filled. In this
// example, only n4 may have the learner:
//
//	voters n1 n2 n4              the voter moves from n4 to n3, which improves nothing by itself
//	voters n1 n2 n3              the learner is added on n4
//	voters n1 n2 n3, learner n4
//
// This is an augmenting path in the matching of stores to roles. The planner proposes only the first move of a shortest detour.
// The next round then finds a shorter one, so nothing has to be remembered. If no other store can begin the chain, a learner
// is removed to make room. The number of voters never falls.

// detour is a chain of moves, each to the store that the move before has freed.
type detour struct {
	from   Placed // the replica that moves first
	to     *Store
	length int

	placed    []Placed // the replicas after all moves, without the vacancy
	misplaced int      // of placed
	freed     Placed   // the replica that moves last; its store fills the vacancy
	fit       Fit      // with the vacancy filled
}

// findDetour returns a shortest detour that begins at one of the free stores and is safer than the floor, or nil.
func (r *round) findDetour(c *vacancy, free []*Store, minFit Fit) *detour {
	var chains []*detour
	for _, s := range free {
		chains = append(chains, &detour{to: s, placed: c.keep, freed: Placed{Store: s}})
	}
	misplaced := c.shard.rule.Fit(c.keep).Misplaced
	reached := make([]bool, len(c.keep))
	for len(chains) > 0 {
		var longer []*detour
		var best *detour
		for i, p := range c.keep {
			if reached[i] || !p.Store.alive || !p.Store.takesReplicas() || !r.couldHold(c, p.Store) {
				continue
			}
			d := r.extend(c, chains, i)
			if d.misplaced > misplaced {
				continue
			}
			reached[i] = true
			longer = append(longer, d)
			// The shard may be less well spread in the middle of a long chain. Only a constraint is worth that.
			helps := d.fit.Misplaced < minFit.Misplaced || (d.length == 1 && d.fit.saferThan(minFit))
			if helps && p.Learner != c.learner && (best == nil || d.fit.Compare(best.fit) > 0) {
				best = d
			}
		}
		if best != nil {
			return best
		}
		chains = longer
	}
	return nil
}

// extend returns the best way to continue one of the chains with a move of the replica c.keep[i].
func (r *round) extend(c *vacancy, chains []*detour, i int) (best *detour) {
	for _, chain := range chains {
		d := *chain
		d.from = cmp.Or(d.from, c.keep[i])
		d.length++
		d.placed = slices.Clone(chain.placed)
		d.placed[i].Store = chain.freed.Store
		d.misplaced = c.shard.rule.Fit(d.placed).Misplaced
		d.freed = c.keep[i]
		d.fit = c.shard.rule.Fit(append(d.placed, Placed{d.freed.Store, c.learner}))
		switch {
		case best == nil, d.misplaced < best.misplaced:
			best = &d
		case d.misplaced == best.misplaced && betterTarget(r.projected(d.to), d.fit, r.projected(best.to), best.fit):
			best = &d
		}
	}
	return best
}

func wantsLearners(rule Rule) bool { return rule.Fit(nil).Learners > 0 }

// detourFor returns a detour that fills a vacancy better than any prospect does, or nil.
func (r *round) detourFor(c *vacancy, minFit *Fit) *detour {
	if minFit == nil || !wantsLearners(c.shard.rule) {
		return nil
	}
	return r.findDetour(c, r.prospects(c), *minFit)
}

// detourToImprove returns a shortest detour that replaces any replica of a shard and is safer than the floor, or nil.
func (r *round) detourToImprove(sh *Shard, minFit Fit) (best *detour) {
	if !wantsLearners(sh.rule) {
		return nil
	}
	for _, p := range r.v.placed(sh, nil) {
		c := r.vacate(sh, p.Store.ID, p.Learner)
		d := r.findDetour(&c, r.prospects(&c), minFit)
		if d == nil && p.Learner && r.couldHold(&c, p.Store) {
			d = r.findDetour(&c, []*Store{p.Store}, minFit)
		}
		if d != nil && (best == nil || cmp.Or(best.length-d.length, d.fit.Compare(best.fit)) > 0) {
			best = d
		}
	}
	return best
}

// beginDetour proposes the first step of a detour, unless that step has to wait.
func (r *round) beginDetour(sh *Shard, d *detour) {
	if sh.ListedOn(d.to.ID) != nil {
		r.remove(sh, d.to.ID, Comply, needsRole(sh, d.to, base.RoleVoter))
		return
	}
	r.recovered = true
	filter, rejected := r.rejects(sh, d.to, false)
	r.recovered = false
	if (rejected && filter != filterFailed) || r.projected(d.from.Store).out >= r.cfg.StoreSnapshots {
		return
	}
	role := base.RoleLearner
	if d.from.Learner {
		role = base.RoleVoter
	}
	r.propose(Operator{
		Kind: OpMove, Shard: sh.ID, From: d.from.Store.ID, To: d.to.ID, Learner: d.from.Learner, Priority: Comply,
		Reason: needsRole(sh, d.from.Store, role),
	}, nil)
}

func needsRole(sh *Shard, s *Store, role base.Role) string {
	return "rule " + sh.rule.Name() + " needs " + s.ID.String() + " for a " + role.String()
}
