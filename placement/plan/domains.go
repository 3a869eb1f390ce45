package plan

import (
	"cmp"
	"slices"
	"strings"

	"github.com/shardd/shardd/internal/base"
)

// Domains says whether shards survive the loss of a failure domain: all stores with one value of a label by which the shard's rule
// spreads. The planner's explanations and the cluster's health both ask it. It is not safe for concurrent use.
type Domains struct {
	stores []*Store
	levels map[Rule][]domainLevel
}

// domainLevel is a label that divides the stores.
type domainLevel struct {
	label string
	// of has the domain of each store. A value counts within the wider levels: rack 1 of one zone is not rack 1 of another.
	of map[base.StoreID]string
	// survivable says that the rule and the stores allow a placement that survives the loss of any one domain.
	survivable bool
}

// Exposure says what the loss of one domain of a level does to a shard.
type Exposure struct {
	// Label names the level, such as zone.
	Label string
	// Domain is a domain without which the shard has no quorum. It is empty if any one domain may be lost.
	Domain string
	// Avoidable says that the shard would survive if all stores were working, and its replicas were on the best ones.
	Avoidable bool
}

// NewDomains returns the failure domains of the given members.
func NewDomains(members []Member) *Domains {
	d := &Domains{levels: make(map[Rule][]domainLevel)}
	for _, m := range members {
		d.stores = append(d.stores, &Store{Member: m})
	}
	return d
}

// Exposures returns one result for each level that has several domains, the widest first. Only working voters count.
func (d *Domains) Exposures(rule Rule, desc *base.Descriptor, works func(base.StoreID) bool) (out []Exposure) {
	levels, ok := d.levels[rule]
	if !ok {
		levels = d.divide(rule)
		d.levels[rule] = levels
	}
	for _, l := range levels {
		out = append(out, Exposure{Label: l.label, Domain: l.fatalDomain(desc, works), Avoidable: l.survivable})
	}
	return out
}

func (l *domainLevel) fatalDomain(desc *base.Descriptor, works func(base.StoreID) bool) string {
	for _, r := range desc.Replicas {
		lost := l.of[r.Store]
		if lost != "" && !base.HasQuorum(desc, func(s base.StoreID) bool { return l.of[s] != lost && works(s) }) {
			return lost
		}
	}
	return ""
}

func (d *Domains) divide(rule Rule) (levels []domainLevel) {
	staying := slices.DeleteFunc(slices.Clone(d.stores), (*Store).leaving)
	placed, fit := bestPlacement(staying, rule)
	best := &base.Descriptor{}
	for _, p := range placed {
		if !p.Learner {
			best.Replicas = append(best.Replicas, base.ReplicaDesc{Store: p.Store.ID, Role: base.RoleVoter})
		}
	}
	var wider map[base.StoreID]string
	for _, label := range spreadLabels(rule) {
		differs := func(s *Store) bool { return s.Labels[label] != d.stores[0].Labels[label] }
		if !slices.ContainsFunc(d.stores, differs) {
			continue
		}
		l := domainLevel{label: label, of: make(map[base.StoreID]string, len(d.stores))}
		for _, s := range d.stores {
			l.of[s.ID] = strings.TrimPrefix(wider[s.ID]+"/"+cmp.Or(s.Labels[label], "(none)"), "/")
		}
		meetsRule := len(best.Replicas) > 0 && fit.Misplaced == 0
		l.survivable = meetsRule && l.fatalDomain(best, func(base.StoreID) bool { return true }) == ""
		levels = append(levels, l)
		wider = l.of
	}
	return levels
}

// spreadLabels returns the labels by which a rule spreads, the widest first.
func spreadLabels(rule Rule) []string {
	switch r := rule.(type) {
	case *Uniform:
		return r.Levels
	case interface{ Levels() []string }:
		return r.Levels()
	}
	return nil
}

// explainDomains notes for each level whether a shard survives the loss of a domain.
func (v *ClusterView) explainDomains(sh *Shard, tr *trace) {
	var members []Member
	for _, s := range v.order {
		if s.Listed && s.Commission != Removed {
			members = append(members, s.Member)
		}
	}
	works := func(id base.StoreID) bool {
		s := v.stores[id]
		return s.alive && s.Unhealthy == "" && v.CaughtUp(sh, sh.On(id))
	}
	for _, e := range NewDomains(members).Exposures(sh.rule, sh.Desc(), works) {
		switch {
		case e.Domain == "":
			tr.notef("domains", "any one %s may be lost", e.Label)
		case e.Avoidable:
			tr.notef("domains", "the shard would stop if %s %s were lost", e.Label, e.Domain)
		default:
			tr.notef("domains", "the shard would stop if %s %s were lost; its rule and the nodes allow no safer placement", e.Label, e.Domain)
		}
	}
}
