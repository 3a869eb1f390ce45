package rules

import (
	"bytes"
	"cmp"
	"reflect"
	"slices"
	"sort"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement/plan"
)

// Store is a store as a rule sees it.
type Store struct {
	ID     base.StoreID
	Labels map[string]string
}

// Placed is one replica of a placement.
type Placed struct {
	Store
	Learner bool
}

// Fit says how well a placement meets a rule.
type Fit struct {
	// Voters and Learners are the numbers of missing replicas. A negative number means too many.
	Voters, Learners int
	// Misplaced counts the replicas on stores where the rule does not want them, or that another group needs.
	Misplaced int
	// Isolation says how well the replicas are spread, as plan.Fit has it. 1 is the best.
	Isolation float64
	// Preferred is the sum over all replicas of how well their stores meet the preferred constraints. The first
	// constraint gives 1/2, the second 1/4, and so on.
	Preferred float64
	// VoterIsolation is Isolation without the learners. It counts first, because only voters make a quorum.
	VoterIsolation float64
}

// compare returns a positive number if f is the better placement, and a negative one if o is. The demands of the rule
// count first, then the spread, then the preferences.
func (f Fit) compare(o Fit) int {
	return cmp.Or(
		abs(o.Voters)-abs(f.Voters), o.Misplaced-f.Misplaced, abs(o.Learners)-abs(f.Learners),
		plan.Fit(f).Compare(plan.Fit(o)),
	)
}

func abs(n int) int { return max(n, -n) }

// Fitter compares placements with one rule. It caches its judgement of a store for as long as the store has the same
// map of labels. To change labels, give the store a new map. A Fitter is not safe for concurrent use.
type Fitter struct {
	Effective
	slots  [2][]slot // of voters, of learners
	judged map[base.StoreID]*judgedStore
	words  map[string]uint32
}

// slot is a group of the rule, with the number of replicas that it wants. The last slot of each role is for the
// replicas outside all groups.
type slot struct {
	group int // -1: none
	want  int
}

// judgedStore is what a rule says about one store.
type judgedStore struct {
	labels    map[string]string
	allowed   bool
	slots     [2]uint16 // bit i: a replica here may take slot i of the role
	preferred float64
	leads     int
	at        [MaxLevels]uint32 // the label of each level of spread, as a number
}

// fitters returns one fitter for the defaults, followed by one for each rule.
func (s *Set) fitters() []*Fitter {
	out := make([]*Fitter, 0, len(s.Rules)+1)
	for i := -1; i < len(s.Rules); i++ {
		out = append(out, NewFitter(s.Rule(i)))
	}
	return out
}

// NewFitter returns the fitter of one rule.
func NewFitter(e Effective) *Fitter {
	f := &Fitter{Effective: e, judged: map[base.StoreID]*judgedStore{}, words: map[string]uint32{}}
	rest := [2]int{e.Replicas, e.Learners}
	for i, g := range e.Groups {
		f.slots[role(g.Learner)] = append(f.slots[role(g.Learner)], slot{i, g.Replicas})
		rest[role(g.Learner)] -= g.Replicas
	}
	for r := range f.slots {
		f.slots[r] = append(f.slots[r], slot{-1, max(rest[r], 0)})
	}
	return f
}

func role(learner bool) int {
	if learner {
		return 1
	}
	return 0
}

// judge returns what the rule says about a store.
func (f *Fitter) judgedStore(s Store) *judgedStore {
	p := f.judged[s.ID]
	if p != nil && reflect.ValueOf(p.labels).Pointer() == reflect.ValueOf(s.Labels).Pointer() {
		return p
	}
	p = &judgedStore{labels: s.Labels, leads: f.leads(s)}
	p.allowed = f.refuses(s) == ""
	if p.allowed {
		for r := range f.slots {
			for i, sl := range f.slots[r] {
				if sl.group < 0 || matchesAll(f.Groups[sl.group].Required, s.Labels) {
					p.slots[r] |= 1 << i
				}
			}
		}
	}
	half := 0.5
	for _, sel := range f.Constraints.Preferred {
		if sel.matches(s.Labels) {
			p.preferred += half
		}
		half /= 2
	}
	for i, l := range f.Spread {
		p.at[i] = f.intern(s.Labels[l])
	}
	f.judged[s.ID] = p
	return p
}

func (f *Fitter) intern(v string) uint32 {
	n, ok := f.words[v]
	if !ok {
		n = uint32(len(f.words))
		f.words[v] = n
	}
	return n
}

func matchesAll(sels []Selector, labels map[string]string) bool {
	return !slices.ContainsFunc(sels, func(s Selector) bool { return !s.matches(labels) })
}

// refuses returns the constraint that keeps replicas off the store, or an empty string.
func (e *Effective) refuses(s Store) string {
	for _, sel := range e.Constraints.Required {
		if !sel.matches(s.Labels) {
			return "the node does not match " + sel.String()
		}
	}
	for _, sel := range e.Constraints.Prohibited {
		if sel.matches(s.Labels) {
			return sel.String() + " is prohibited"
		}
	}
	return ""
}

// Allows reports whether the rule lets a replica be on the store, and if not, which constraint forbids it.
func (f *Fitter) Allows(s Store) (bool, string) {
	if f.judgedStore(s).allowed {
		return true, ""
	}
	return false, f.refuses(s)
}

// leadRank ranks a store for leadership. A smaller number is better. Stores to avoid come last, but can lead.
func (f *Fitter) leadRank(s Store) int { return f.judgedStore(s).leads }

func (e *Effective) leads(s Store) int {
	for _, sel := range e.Leaders.Avoid {
		if sel.matches(s.Labels) {
			return len(e.Leaders.Prefer) + 1
		}
	}
	for i, sel := range e.Leaders.Prefer {
		if sel.matches(s.Labels) {
			return i
		}
	}
	return len(e.Leaders.Prefer)
}

// fit compares a placement with the rule. It does not keep placed.
func (f *Fitter) fit(placed []Placed) Fit {
	var buf [MaxReplicas + MaxLearners]*judgedStore
	places := buf[:0]
	for _, p := range placed {
		places = append(places, f.judgedStore(p.Store))
	}
	fit := Fit{Isolation: f.isolation(places)}
	var count [2]int
	for i, p := range placed {
		count[role(p.Learner)]++
		fit.Preferred += places[i].preferred
	}
	fit.Voters, fit.Learners = f.Replicas-count[0], f.Learners-count[1]
	for r, want := range [2]int{f.Replicas, f.Learners} {
		fit.Misplaced += min(count[r], want) - f.match(placed, places, r, nil)
	}
	fit.VoterIsolation = fit.Isolation
	if count[role(true)] > 0 {
		voters := places[:0]
		for i, p := range placed {
			if !p.Learner {
				voters = append(voters, places[i])
			}
		}
		fit.VoterIsolation = f.isolation(voters)
	}
	return fit
}

// isolation computes the Isolation of plan.Fit from cached labels.
func (f *Fitter) isolation(places []*judgedStore) float64 {
	n, sum := len(places), 0.0
	if n < 2 {
		return 1
	}
	for i, a := range places {
		for _, b := range places[:i] {
			w := 1.0
			for l := range f.Spread {
				if a.at[l] != b.at[l] {
					sum += w
					break
				}
				w /= 4
			}
		}
	}
	return sum / float64(n*(n-1)/2)
}

// match assigns as many replicas of a role as possible to slots, and returns their number. If slotOf is not nil, it
// gets the slot of each replica, or -1. Groups are filled first, and the last slot takes the rest. The algorithm is
// bipartite matching by augmenting paths, so a replica that has a slot always keeps one.
func (f *Fitter) match(placed []Placed, places []*judgedStore, r int, slotOf []int) int {
	slots := f.slots[r]
	var taken [MaxGroups + 1][]int // replicas in each slot
	var buf [MaxReplicas + MaxLearners + 1]int
	in := slotOf
	if in == nil {
		in = buf[:]
		if len(placed) > len(buf) {
			in = make([]int, len(placed))
		}
	}
	for i := range placed {
		in[i] = -1
	}
	if len(slots) == 1 {
		// A rule without groups has one slot, which takes allowed replicas until it is full.
		n := 0
		for i, p := range placed {
			if role(p.Learner) == r && places[i].allowed && n < slots[0].want {
				in[i] = 0
				n++
			}
		}
		return n
	}
	var try func(i int, seen *uint16) bool
	try = func(i int, seen *uint16) bool {
		bits := places[i].slots[r]
		for s := range slots {
			if bits>>s&1 == 0 || *seen>>s&1 != 0 || slots[s].want == 0 {
				continue
			}
			*seen |= 1 << s
			if len(taken[s]) < slots[s].want {
				taken[s] = append(taken[s], i)
				in[i] = s
				return true
			}
			for at, o := range taken[s] {
				if try(o, seen) {
					taken[s][at] = i
					in[i] = s
					return true
				}
			}
		}
		return false
	}
	n := 0
	for i, p := range placed {
		var seen uint16
		if role(p.Learner) == r && try(i, &seen) {
			n++
		}
	}
	return n
}

// Planner adapts a set of rules to the planner. The rule of a range is always the same pointer, so rules can be
// compared. A new set needs a new Planner. It is not safe for concurrent use.
type Planner struct {
	set    *Set
	rules  []*Planned // the defaults first
	bounds []string
}

// Planned is one rule in the form that the planner uses.
type Planned struct {
	*Fitter
	scratch []Placed
}

var (
	_ plan.Rules = (*Planner)(nil)
	_ plan.Rule  = (*Planned)(nil)
)

// NewPlanner returns the set in the form that the planner uses.
func NewPlanner(s *Set) *Planner {
	p := &Planner{set: s}
	for _, f := range s.fitters() {
		p.rules = append(p.rules, &Planned{Fitter: f})
	}
	for _, b := range s.boundaries() {
		p.bounds = append(p.bounds, string(b))
	}
	return p
}

// Set returns the set that the planner's rules come from.
func (p *Planner) Set() *Set { return p.set }

// For implements plan.Rules.
func (p *Planner) For(start, _ string) plan.Rule { return p.Of(start) }

// Of returns the rule of the shard that starts at a routing key.
func (p *Planner) Of(start string) *Planned { return p.rules[p.set.For([]byte(start))+1] }

// Boundary implements plan.Rules.
func (p *Planner) Boundary(start, end string) string {
	i := sort.Search(len(p.bounds), func(i int) bool { return p.bounds[i] > start })
	if i < len(p.bounds) && p.bounds[i] < end {
		return p.bounds[i]
	}
	return ""
}

// Name implements plan.Rule.
func (r *Planned) Name() string { return r.Effective.Name }

// Fit implements plan.Rule.
func (r *Planned) Fit(placed []plan.Placed) plan.Fit {
	r.scratch = r.scratch[:0]
	for _, p := range placed {
		r.scratch = append(r.scratch, Placed{storeOf(p.Store), p.Learner})
	}
	return plan.Fit(r.Fitter.fit(r.scratch))
}

// Levels returns the labels by which the rule spreads, for plan.Domains.
func (r *Planned) Levels() []string { return r.Spread }

// Allows implements plan.Rule.
func (r *Planned) Allows(s *plan.Store) (bool, string) { return r.Fitter.Allows(storeOf(s)) }

// Leads implements plan.Rule.
func (r *Planned) Leads(s *plan.Store) int { return r.Fitter.leadRank(storeOf(s)) }

// SplitBytes implements plan.Rule.
func (r *Planned) SplitBytes() uint64 { return uint64(r.SplitSize) }

// Merges implements plan.Rule.
func (r *Planned) Merges() bool { return r.Merge }

func storeOf(s *plan.Store) Store { return Store{ID: s.ID, Labels: s.Labels} }

// GroupPrefix returns the routing prefix under which groups of keys are kept together, with the delimiter and the
// count that define a group. count is 0 if there are no groups.
func (e *Effective) GroupPrefix() (prefix, delimiter []byte, count int) {
	if e.Split.Count == 0 || bytes.Equal(e.Prefix, base.SystemStart()) {
		return nil, nil, 0
	}
	return e.Prefix, e.Split.Delimiter, e.Split.Count
}
