package rules

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/shardd/shardd/internal/base"
)

// Problem is a demand of the rules that the cluster cannot meet, or a setting that is likely to be a mistake.
type Problem struct {
	// Fatal means that the present stores can never satisfy the rule, although it names the stores that it wants. Rules
	// with a fatal problem are not applied.
	Fatal bool
	// Rule is the name of the rule, or DefaultsName.
	Rule string
	// Line is the line in the file that the set was read from, or 0.
	Line int
	Text string
}

// String returns one line for people.
func (p Problem) String() string {
	kind := "warning"
	if p.Fatal {
		kind = "error"
	}
	if p.Line > 0 {
		return fmt.Sprintf("%s: line %d: %s: %s", kind, p.Line, p.Rule, p.Text)
	}
	return fmt.Sprintf("%s: %s: %s", kind, p.Rule, p.Text)
}

// Check returns the problems of the rules in this cluster. stores are all members, up or down, except those that are
// leaving.
func (s *Set) Check(stores []Store) []Problem {
	var out []Problem
	for i := -1; i < len(s.Rules); i++ {
		c := checker{e: s.Rule(i), stores: stores}
		if i >= 0 {
			c.line = s.Rules[i].line
		}
		c.run()
		if i >= 0 {
			c.checkCutGroups(s)
		}
		out = append(out, c.out...)
	}
	if text := s.IgnoredRegions(stores); text != "" {
		out = append(out, Problem{Rule: DefaultsName, Text: text})
	}
	return out
}

// FewerReplicas warns about each rule under which some keys have fewer voters than under an old set.
func (s *Set) FewerReplicas(old *Set) (out []Problem) {
	had := map[int]int{} // by the new rule, the most voters that any of its keys had
	for _, r := range slices.Concat(old.Ranges(), s.Ranges()) {
		rule := s.For(r.Start)
		had[rule] = max(had[rule], old.Rule(old.For(r.Start)).Replicas)
	}
	for i := -1; i < len(s.Rules); i++ {
		e := s.Rule(i)
		if e.Replicas >= had[i] {
			continue
		}
		p := Problem{Rule: e.Name, Text: fmt.Sprintf("shards go from %d replicas to %d, and the other copies are deleted", had[i], e.Replicas)}
		if e.Replicas == 1 {
			p.Text += ": the loss of one disk then loses data"
		}
		if i >= 0 {
			p.Line = s.Rules[i].line
		}
		out = append(out, p)
	}
	return out
}

// IgnoredRegions returns a warning if a spread by region could protect shards on these stores, and the defaults lack it although nobody
// has asked them to. Otherwise it returns an empty string.
func (s *Set) IgnoredRegions(stores []Store) string {
	if s.ByRegion || s.Defaults.Spread != nil || !regionsMatter(stores) {
		return ""
	}
	return "the nodes are in several regions, but replicas are not spread by region, so the loss of one may stop shards: " +
		"apply rules with `defaults: {spread: [" + strings.Join(regionalSpread, ", ") + "]}`, or with another spread"
}

// regionsMatter reports whether the loss of a region can stop a shard that is spread by zone, but not one that is spread by region.
// No placement survives that loss in two regions. If each region is one store or one zone, the two spreads are the same.
func regionsMatter(stores []Store) bool {
	regions, zones, pairs := map[string]bool{}, map[string]bool{}, map[[2]string]bool{}
	for _, s := range stores {
		region, zone := s.Labels[regionLabel], s.Labels["zone"]
		regions[region], zones[zone], pairs[[2]string{region, zone}] = true, true, true
	}
	regionsAreZones := len(regions) == len(pairs) && len(zones) == len(pairs)
	return len(regions) >= 3 && len(regions) < len(stores) && !regionsAreZones
}

type checker struct {
	e      Effective
	line   int
	stores []Store
	out    []Problem
}

func (c *checker) report(fatal bool, format string, args ...any) {
	c.out = append(c.out, Problem{fatal, c.e.Name, c.line, fmt.Sprintf(format, args...)})
}

func (c *checker) run() {
	e := &c.e
	c.checkSlots()
	if e.Replicas%2 == 0 {
		c.report(false, "%d replicas tolerate no more failures than %d: use an odd number", e.Replicas, e.Replicas-1)
	}
	var allowed []Store
	for _, s := range c.stores {
		if e.refuses(s) == "" {
			allowed = append(allowed, s)
		}
	}
	widest := true // no earlier label divides the nodes
	for _, l := range e.Spread {
		values, lack := map[string]bool{}, 0
		for _, s := range allowed {
			if v, ok := s.Labels[l]; ok {
				values[v] = true
			} else {
				lack++
			}
		}
		switch {
		case len(values) == 0:
			// No node has this label, so the level makes no difference. Most clusters have no racks.
		case lack > 0:
			c.report(false, "the label %s is missing on %s; all nodes without the label count as one %s", l, plural(lack, "node"), l)
		case widest && len(values) == 2 && e.Replicas > 2:
			c.report(false, "the allowed nodes have only 2 values of %s, "+
				"so losing one value can lose the majority of %d replicas: use 3 values", l, e.Replicas)
		}
		widest = widest && len(values) < 2
	}
	for _, sel := range append(slices.Clone(e.Leaders.Prefer), e.Leaders.Avoid...) {
		if len(c.stores) > 0 && !slices.ContainsFunc(allowed, func(s Store) bool { return sel.matches(s.Labels) }) {
			c.report(false, "no allowed node matches %s, which is listed under leaders", sel)
		}
	}
}

// checkSlots checks that there is a store for every replica.
func (c *checker) checkSlots() {
	e := &c.e
	f := NewFitter(*e)
	type unit struct{ role, slot int }
	var units []unit
	short := false
	for r := range f.slots {
		for i, sl := range f.slots[r] {
			fit := 0
			for _, s := range c.stores {
				fit += int(f.judgedStore(s).slots[r] >> i & 1)
			}
			if fit < sl.want {
				short = true
				c.reportShortage(r, sl, fit)
			}
			for range sl.want {
				units = append(units, unit{r, i})
			}
		}
	}
	if short {
		return
	}
	owner := make([]int, len(c.stores))
	for i := range owner {
		owner[i] = -1
	}
	var try func(u int, seen []bool) bool
	try = func(u int, seen []bool) bool {
		for i, s := range c.stores {
			if seen[i] || f.judgedStore(s).slots[units[u].role]>>units[u].slot&1 == 0 {
				continue
			}
			seen[i] = true
			if owner[i] < 0 || try(owner[i], seen) {
				owner[i] = u
				return true
			}
		}
		return false
	}
	for u := range units {
		if try(u, make([]bool, len(c.stores))) {
			continue
		}
		c.report(c.constrained(), "needs %s on separate nodes, but its constraints and groups do not allow enough nodes", e.wants())
		return
	}
}

// constrained reports whether the rule restricts on which nodes replicas may be.
func (c *checker) constrained() bool {
	return len(c.e.Constraints.Required) > 0 || len(c.e.Constraints.Prohibited) > 0 || len(c.e.Groups) > 0
}

func (c *checker) reportShortage(r int, sl slot, fit int) {
	conds := c.e.conditions()
	what := [2]string{"voter", "learner"}[r]
	if sl.group >= 0 {
		what += " of group " + c.e.groupName(sl.group)
		conds = append(conds, texts(c.e.Groups[sl.group].Required)...)
	}
	if len(conds) == 0 {
		c.report(false, "needs %s, but %s: shards will have fewer replicas until more nodes join",
			plural(sl.want, what), existing(fit, "node"))
		return
	}
	c.report(true, "needs %s on nodes with %s, but %s", plural(sl.want, what), strings.Join(conds, " and "),
		existing(fit, "such node"))
}

// checkCutGroups warns if the rule begins inside a group of keys that the enclosing rule keeps together.
func (c *checker) checkCutGroups(s *Set) {
	if c.e.Prefix[0] == base.SpaceSystem {
		return
	}
	outer := s.enclosing(c.e.Index)
	o := s.Rule(outer)
	if g := o.group(c.e.Prefix); g != nil && len(g) < len(c.e.Prefix) {
		c.report(false, "the prefix begins inside a key group that %s keeps together, so that group will be split", o.Name)
	}
}

// enclosing returns the rule with the next shorter prefix.
func (s *Set) enclosing(i int) int {
	p := s.Rules[i].Prefix
	for n := len(p) - 1; n > 0; n-- {
		if j := s.For(p[:n]); j < 0 || len(s.Rules[j].Prefix) == n {
			return j
		}
	}
	return -1
}

// wants returns how many replicas the rule asks for, in words.
func (e *Effective) wants() string {
	if e.Learners == 0 {
		return plural(e.Replicas, "voter")
	}
	return plural(e.Replicas, "voter") + " and " + plural(e.Learners, "learner")
}

// groupName returns a name of the group for people: its own, or else what it requires.
func (e *Effective) groupName(i int) string {
	return cmp.Or(e.Groups[i].Name, strings.Join(texts(e.Groups[i].Required), " and "))
}

// plural returns a number with a phrase. The first word of the phrase gets an s unless the number is 1.
func plural(n int, what string) string {
	if n != 1 {
		first, rest, more := strings.Cut(what, " ")
		if what = first + "s"; more {
			what += " " + rest
		}
	}
	return fmt.Sprintf("%d %s", n, what)
}

// existing says that only n nodes of some kind exist.
func existing(n int, what string) string {
	switch n {
	case 0:
		return "no " + what + " exists"
	case 1:
		return "only 1 " + what + " exists"
	}
	return fmt.Sprintf("only %d %ss exist", n, what)
}
