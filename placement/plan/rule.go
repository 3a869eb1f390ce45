package plan

import (
	"cmp"
	"slices"
)

// Rules returns the rule for each range of keys, and the keys over which shards must not be merged. If Config has no
// Rules, Uniform is used.
type Rules interface {
	// For returns the rule for the shard with this range (routing keys), which is the rule of its start key. Two shards
	// may merge only if their rules are equal.
	For(start, end string) Rule
	// Boundary returns the first key inside (start, end) at which another rule begins, or a range that must stay a shard
	// of its own. It returns an empty string if there is none. A shard is split at such a key, and never merged over it.
	Boundary(start, end string) string
}

// Rule says how many replicas the shards of a range have, and on which stores. Implementations are comparable values,
// usually pointers. They must be fast, since the planner calls them often.
type Rule interface {
	// Name returns a name for people.
	Name() string
	// Fit says how well a placement meets the rule. It must not keep placed.
	Fit(placed []Placed) Fit
	// Allows reports whether the rule lets a replica be on the store, and if not, why.
	Allows(s *Store) (ok bool, why string)
	// Leads ranks a store for leadership. A smaller number is better, and a negative one means never.
	Leads(s *Store) int
	// SplitBytes is the size above which the shards split. 0 means the size in Config.
	SplitBytes() uint64
	// Merges reports whether small neighbours under the rule may merge.
	Merges() bool
}

// Placed is one replica of a placement.
type Placed struct {
	Store   *Store
	Learner bool
}

// Fit says how well a placement meets a rule.
type Fit struct {
	// Voters and Learners are the numbers of missing replicas. A negative number means too many.
	Voters, Learners int
	// Misplaced counts the replicas on stores where the rule does not want them, and the constraints that no replica
	// meets.
	Misplaced int
	// Isolation says how well the replicas are spread over the levels of labels. 1 means that each pair differs in the
	// widest level.
	Isolation float64
	// Preferred says how well the replicas meet the preferences of the rule, which never cost any spread. More is
	// better.
	Preferred float64
	// VoterIsolation is Isolation without the learners. It counts first, because only voters make a quorum.
	VoterIsolation float64
}

// Compare returns a positive number if f is better than o, and a negative one if it is worse. Both must have the same
// number of replicas. The demands of the rule count first, then the spread, then the preferences.
func (f Fit) Compare(o Fit) int {
	switch {
	case f.Misplaced != o.Misplaced:
		return o.Misplaced - f.Misplaced
	case f.VoterIsolation != o.VoterIsolation:
		return cmp.Compare(f.VoterIsolation, o.VoterIsolation)
	case f.Isolation != o.Isolation:
		return cmp.Compare(f.Isolation, o.Isolation)
	}
	return cmp.Compare(f.Preferred, o.Preferred)
}

// spreadsWorseThan reports whether f is worse than o in spread or in preferences.
func (f Fit) spreadsWorseThan(o Fit) bool {
	f.Misplaced = o.Misplaced
	return f.Compare(o) < 0
}

// Uniform is the built-in rule for all keys: a number of voters, spread over the levels of labels.
type Uniform struct {
	Voters int
	// Levels are label keys, the widest first. Replicas should differ in the first level, or else in the second, and so
	// on.
	Levels []string
}

// sameUniform reports whether both are built-in rules with the same settings.
func sameUniform(a, b Rules) bool {
	x, ok := a.(*Uniform)
	y, also := b.(*Uniform)
	return ok && also && x.Voters == y.Voters && slices.Equal(x.Levels, y.Levels)
}

// DefaultLevels are the label keys over which replicas are spread unless rules say otherwise.
func DefaultLevels() []string { return []string{"zone", "rack", "host"} }

// For implements Rules.
func (u *Uniform) For(string, string) Rule { return u }

// Boundary implements Rules: there is none.
func (u *Uniform) Boundary(string, string) string { return "" }

// Name implements Rule.
func (u *Uniform) Name() string { return "default" }

// Allows implements Rule: every store will do.
func (u *Uniform) Allows(*Store) (bool, string) { return true, "" }

// Leads implements Rule: every store will do.
func (u *Uniform) Leads(*Store) int { return 0 }

// SplitBytes implements Rule: as the Config says.
func (u *Uniform) SplitBytes() uint64 { return 0 }

// Merges implements Rule.
func (u *Uniform) Merges() bool { return true }

// Fit implements Rule.
func (u *Uniform) Fit(placed []Placed) Fit {
	f := Fit{Voters: u.Voters}
	for _, p := range placed {
		if p.Learner {
			f.Learners--
		} else {
			f.Voters--
		}
	}
	f.Isolation = isolationOf(placed, u.Levels)
	f.VoterIsolation = f.Isolation
	if f.Learners != 0 {
		voters := slices.DeleteFunc(slices.Clone(placed), func(p Placed) bool { return p.Learner })
		f.VoterIsolation = isolationOf(voters, u.Levels)
	}
	return f
}

// isolationOf returns how well replicas are spread. A pair of replicas that first differs in level i counts 1/4^i, and
// the result is the mean over all pairs. Two stores without a label are equal in that level.
func isolationOf(placed []Placed, levels []string) float64 {
	pairs, sum := 0, 0.0
	for i := range placed {
		for j := range i {
			pairs++
			w := 1.0
			for _, l := range levels {
				if placed[i].Store.Labels[l] != placed[j].Store.Labels[l] {
					sum += w
					break
				}
				w /= 4
			}
		}
	}
	if pairs == 0 {
		return 1
	}
	return sum / float64(pairs)
}

var _ Rules = (*Uniform)(nil)

// bestFit returns an estimate of the best fit under a rule on the present stores. For rules with several groups of constraints the
// estimate may be too good. Shards then look for better places in vain, with growing pauses.
func (v *ClusterView) bestFit(rule Rule) Fit {
	fit, ok := v.bestFits[rule]
	if !ok {
		fit = v.computeBestFit(rule)
		v.bestFits[rule] = fit
	}
	return fit
}

// refreshBestFits computes the best fits again if the set of stores that may have replicas has changed. If a best fit
// has changed, all shards are checked again.
func (v *ClusterView) refreshBestFits() {
	key := mix(v.labelRevision)
	for _, s := range v.order {
		key = mix(key ^ uint64(s.ID)<<1 ^ uint64(bit(s.takesReplicas(), 1)))
	}
	if key == v.bestFitsKey {
		return
	}
	v.bestFitsKey = key
	changed := false
	for rule, was := range v.bestFits {
		if now := v.computeBestFit(rule); now != was {
			v.bestFits[rule], changed = now, true
		}
	}
	if changed {
		for _, sh := range v.shards {
			v.markDirty(sh)
		}
	}
}

// computeBestFit leaves out the spread if there are too few stores, because no move can improve it then.
func (v *ClusterView) computeBestFit(rule Rule) Fit {
	_, fit := bestPlacement(slices.DeleteFunc(slices.Clone(v.order), func(s *Store) bool { return !s.takesReplicas() }), rule)
	if fit.Voters > 0 || fit.Learners > 0 {
		return Fit{Voters: fit.Voters, Learners: fit.Learners, Misplaced: fit.Misplaced}
	}
	return fit
}

// bestPlacement estimates the best placement under a rule. It is incomplete if there are too few stores.
func bestPlacement(stores []*Store, rule Rule) ([]Placed, Fit) {
	want := rule.Fit(nil)
	placed := addBest(nil, stores, rule, want.Voters, false)
	placed = addBest(placed, stores, rule, want.Learners, true)
	if want.Learners > 0 { // the voters may have taken the stores that the learners need
		other := addBest(nil, stores, rule, want.Learners, true)
		other = addBest(other, stores, rule, want.Voters, false)
		if fit := rule.Fit(other); fit.Voters == 0 && fit.Compare(rule.Fit(placed)) > 0 {
			return other, fit
		}
	}
	return placed, rule.Fit(placed)
}

// bestFitAmong estimates the best fit of n voters. It returns the zero Fit if there are too few stores.
func bestFitAmong(stores []*Store, rule Rule, n int) Fit {
	placed := addBest(nil, stores, rule, n, false)
	if len(placed) < n {
		return Fit{}
	}
	return rule.Fit(placed)
}

// addBest adds up to n replicas one by one, each on the store that gives the best placement so far.
func addBest(placed []Placed, stores []*Store, rule Rule, n int, learner bool) []Placed {
	for range n {
		var pick *Store
		var fit Fit
		for _, s := range stores {
			if slices.ContainsFunc(placed, func(p Placed) bool { return p.Store == s }) {
				continue
			}
			if ok, _ := rule.Allows(s); !ok {
				continue
			}
			if f := rule.Fit(append(placed, Placed{s, learner})); pick == nil || f.Compare(fit) > 0 {
				pick, fit = s, f
			}
		}
		if pick == nil {
			break
		}
		placed = append(placed, Placed{pick, learner})
	}
	return placed
}

// takesReplicas reports whether a store may get replicas at all. Disk space, health and limits are checked elsewhere.
func (s *Store) takesReplicas() bool {
	return s.Listed && s.Commission == Active && s.Drain == DrainNone && !s.down
}
