package rules

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/shardd/shardd/internal/base"
)

// Candidate is a store that could have a replica.
type Candidate struct {
	Store
	// Unfit says why the store cannot have a replica now, apart from the rule (down, drained, full). It is empty if
	// nothing is wrong.
	Unfit string
}

// Explanation says why the replicas of a shard are where they are.
type Explanation struct {
	// Rule is the name of the rule. Because says why it applies to this shard.
	Rule, Because string
	Replicas      []ReplicaWhy // in the order given
	// Problems lists replicas that are missing, superfluous, misplaced, or spread less well than they could be. It is
	// empty if all is well.
	Problems []string
	Others   []StoreWhy // in the order given
	// Spread has one line for each level of labels.
	Spread []string
}

// ReplicaWhy says why one replica is where it is.
type ReplicaWhy struct {
	Store   base.StoreID
	Learner bool
	Fits    bool
	Why     string
}

// StoreWhy is a store without a replica of the shard. Better means that moving a replica to it would be an
// improvement.
type StoreWhy struct {
	Store  base.StoreID
	Better bool
	// Verdict is one word: rule, unfit, spread, equal or better.
	Verdict string
	Why     string
}

// Explain compares the replicas of a shard with its rule and describes the result in words. others are the stores
// without a replica of the shard. unfit returns what is wrong with a store that has one (down, leaving), or an empty
// string.
func (f *Fitter) Explain(placed []Placed, others []Candidate, unfit func(base.StoreID) string) *Explanation {
	x := &Explanation{Rule: f.Name, Because: f.because()}
	var places []*judgedStore
	for _, p := range placed {
		places = append(places, f.judgedStore(p.Store))
	}
	slotOf, at := make([]int, len(placed)), make([]int, len(placed))
	for r := range f.slots {
		f.match(placed, places, r, at)
		for i, p := range placed {
			if role(p.Learner) == r {
				slotOf[i] = at[i]
			}
		}
	}
	fit := f.fit(placed)
	for i, p := range placed {
		w := ReplicaWhy{Store: p.ID, Learner: p.Learner, Fits: slotOf[i] >= 0}
		if w.Fits {
			w.Why = f.satisfies(f.slots[role(p.Learner)][slotOf[i]])
		} else {
			w.Why = f.misfit(p, fit)
		}
		if bad := unfit(p.ID); bad != "" {
			w.Why += "; " + bad
			x.Problems = append(x.Problems, fmt.Sprintf("%s is %s", p.ID, bad))
		}
		if !w.Fits {
			x.Problems = append(x.Problems, fmt.Sprintf("%s: %s", p.ID, w.Why))
		}
		x.Replicas = append(x.Replicas, w)
	}
	x.Problems = append(x.Problems, f.emptySlots(placed, slotOf)...)
	for _, c := range others {
		x.Others = append(x.Others, f.judgeCandidate(placed, fit, c, unfit))
	}
	x.spread(f, placed, others)
	return x
}

func (e *Effective) because() string {
	switch {
	case e.Index < 0:
		return "no rule matches the shard's keys, so the defaults apply"
	case e.Prefix[0] == base.SpaceSystem:
		return "the shard is the meta shard"
	}
	return "the shard's keys begin with " + keyText(e.Prefix[1:])
}

// satisfies says which demands of the rule a replica in a slot meets.
func (e *Effective) satisfies(s slot) string {
	var out []string
	if s.group >= 0 {
		out = append(out, "group "+e.groupName(s.group))
	}
	return cmp.Or(strings.Join(append(out, e.conditions()...), ", "), "the rule allows any node")
}

// conditions returns the required and the prohibited constraints in words.
func (e *Effective) conditions() []string {
	out := texts(e.Constraints.Required)
	for _, sel := range e.Constraints.Prohibited {
		out = append(out, "not ("+sel.String()+")")
	}
	return out
}

func texts(selectors []Selector) (out []string) {
	for _, s := range selectors {
		out = append(out, s.String())
	}
	return out
}

// misfit says why a replica has no slot.
func (f *Fitter) misfit(p Placed, fit Fit) string {
	if why := f.refuses(p.Store); why != "" {
		return "misplaced: " + why
	}
	lack := fit.Voters
	if p.Learner {
		lack = fit.Learners
	}
	if lack < 0 {
		return "surplus: the shard has more replicas than the rule requires"
	}
	return "misplaced: the node is not in a group that still needs a replica"
}

// emptySlots says which replicas are missing.
func (f *Fitter) emptySlots(placed []Placed, slotOf []int) (out []string) {
	for r := range f.slots {
		what := [2]string{"voter", "learner"}[r]
		for i, sl := range f.slots[r] {
			n := sl.want
			for j, p := range placed {
				if role(p.Learner) == r && slotOf[j] == i {
					n--
				}
			}
			if n <= 0 {
				continue
			}
			name := what
			if sl.group >= 0 {
				name += " of group " + f.groupName(sl.group)
			}
			out = append(out, plural(n, name)+" missing")
		}
	}
	return out
}

// judgeCandidate compares the placement with one in which a replica moves to the candidate, or in which the candidate
// gets the missing replica.
func (f *Fitter) judgeCandidate(placed []Placed, fit Fit, c Candidate, unfit func(base.StoreID) string) StoreWhy {
	w := StoreWhy{Store: c.ID}
	if ok, why := f.Allows(c.Store); !ok {
		w.Verdict, w.Why = "rule", why
		return w
	}
	fills, best, out := f.fillsGap(placed, fit, c), fit, -1
	for i := range placed {
		got := f.fitWithSwap(placed, i, c)
		// A replica that must leave its store may move to any store that is no worse.
		leaves := unfit(placed[i].ID) != "" && (out < 0 || unfit(placed[out].ID) == "") && got.compare(fit) >= 0
		if leaves || got.compare(best) > 0 && (out < 0 || unfit(placed[out].ID) == "" || unfit(placed[i].ID) != "") {
			best, out = got, i
		}
	}
	better := fills || out >= 0
	switch {
	case c.Unfit != "":
		w.Verdict, w.Why = "unfit", c.Unfit
		if better {
			w.Why += "; otherwise the node would be a better place"
		}
	case fills:
		w.Better, w.Verdict, w.Why = true, "better", "could hold the missing replica"
	case better:
		w.Better, w.Verdict = true, "better"
		if why := unfit(placed[out].ID); why != "" {
			w.Why = fmt.Sprintf("could take over from %s, which is %s", placed[out].ID, why)
		} else {
			w.Why = fmt.Sprintf("better than %s: %s", placed[out].ID, whatImproves(fit, best))
		}
	default:
		w.Verdict, w.Why = "equal", "would be an equally good place, but no better"
		if !f.anySwapAsGood(placed, fit, c) {
			w.Verdict, w.Why = "spread", "would spread the replicas less well"
		}
	}
	return w
}

// fillsGap reports whether the candidate could get a missing replica.
func (f *Fitter) fillsGap(placed []Placed, fit Fit, c Candidate) bool {
	for r, lack := range [2]int{fit.Voters, fit.Learners} {
		if lack > 0 {
			with := append(slices.Clone(placed), Placed{c.Store, r == 1})
			if f.fit(with).Misplaced <= fit.Misplaced {
				return true
			}
		}
	}
	return false
}

// fitWithSwap returns the fit after one replica moves to the candidate.
func (f *Fitter) fitWithSwap(placed []Placed, i int, c Candidate) Fit {
	with := slices.Clone(placed)
	with[i].Store = c.Store
	return f.fit(with)
}

// anySwapAsGood reports whether the placement would be at least as good with one of the replicas on the candidate.
func (f *Fitter) anySwapAsGood(placed []Placed, fit Fit, c Candidate) bool {
	for i := range placed {
		if f.fitWithSwap(placed, i, c).compare(fit) >= 0 {
			return true
		}
	}
	return false
}

const wider = "spreads the replicas more widely"

func whatImproves(old, now Fit) string {
	switch {
	case now.Misplaced < old.Misplaced:
		return "meets the constraints"
	case now.VoterIsolation > old.VoterIsolation, now.Isolation > old.Isolation:
		return wider
	}
	return "meets a preference"
}

// spread adds a line for each level of labels, and a problem if a better spread is possible. A value counts within the
// wider levels: rack 1 in one zone is not rack 1 in another.
func (x *Explanation) spread(f *Fitter, placed []Placed, others []Candidate) {
	name := func(labels map[string]string, levels []string) string {
		var out []string
		for _, l := range levels {
			out = append(out, cmp.Or(labels[l], "(none)"))
		}
		return strings.Join(out, "/")
	}
	var used []string
	for _, l := range f.Spread {
		known := func(s Store) bool { return s.Labels[l] != "" }
		if !slices.ContainsFunc(placed, func(p Placed) bool { return known(p.Store) }) &&
			!slices.ContainsFunc(others, func(c Candidate) bool { return known(c.Store) }) {
			if l != regionLabel || !slices.Equal(f.Spread, regionalSpread) { // most clusters have one region
				x.Spread = append(x.Spread, l+": no node has this label")
			}
			continue
		}
		used = append(used, l)
		counts, possible := map[string]int{}, map[string]bool{}
		var order []string
		for _, p := range placed {
			v := name(p.Labels, used)
			if counts[v] == 0 {
				order = append(order, v)
			}
			counts[v]++
			possible[v] = true
		}
		for _, c := range others {
			if ok, _ := f.Allows(c.Store); ok && c.Unfit == "" {
				possible[name(c.Labels, used)] = true
			}
		}
		var parts []string
		for _, v := range order {
			parts = append(parts, fmt.Sprintf("%d in %s", counts[v], v))
		}
		x.Spread = append(x.Spread, fmt.Sprintf("%s: %s; the replicas use %d of %d possible values",
			l, strings.Join(parts, ", "), len(order), len(possible)))
	}
	for _, o := range x.Others {
		if o.Better && strings.HasSuffix(o.Why, wider) {
			x.Problems = append(x.Problems, fmt.Sprintf("%s is %s", o.Store, o.Why))
			return
		}
	}
}
