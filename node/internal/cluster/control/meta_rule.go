package control

import (
	"bytes"
	"context"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/rules"
)

// The more nodes a cluster has, the likelier two of them are down together, and all depend on the meta shard. So the driver gives it
// wideMeta replicas once wideMetaFrom nodes may hold one. That leaves two nodes for the repair of the two losses that it survives.
const wideMeta, wideMetaFrom = 5, 7

// MetaRoom says where the meta shard could have replicas.
type MetaRoom struct {
	voters int            // that it has
	down   []base.StoreID // the nodes whose replicas the driver replaces
	able   []base.StoreID // the nodes that have a replica, or are known to be able to take one now
	heard  []base.StoreID // the nodes that the driver can judge, because they have reported in this term
}

// withWideMeta returns the rules by which the driver places replicas. That is set itself, unless the meta shard should have more replicas.
// Members that are down or full count for the size of the cluster, but all replicas must fit safely on the others.
func withWideMeta(set *rules.Set, members []plan.Member, room MetaRoom) *rules.Set {
	if len(members) < wideMetaFrom {
		return set
	}
	wide := *set
	wide.Rules = slices.Clone(set.Rules)
	key := base.SystemStart()
	at, found := slices.BinarySearchFunc(set.Rules, key, func(r rules.Rule, key []byte) int { return bytes.Compare(r.Prefix, key) })
	if !found {
		wide.Rules = slices.Insert(wide.Rules, at, rules.Rule{Name: "built-in-meta", Prefix: key})
	}
	chosen := set.Defaults.Replicas != nil || wide.Rules[at].Replicas != nil || len(wide.Rule(at).Groups) > 0
	if chosen {
		return set
	}
	before := &rules.Planned{Fitter: rules.NewFitter(wide.Rule(at))}
	wide.Rules[at].Replicas = new(wideMeta)
	after := &rules.Planned{Fitter: rules.NewFitter(wide.Rule(at))}
	allowed := slices.DeleteFunc(slices.Clone(members), func(m plan.Member) bool {
		ok, _ := after.Fitter.Allows(rules.Store{ID: m.ID, Labels: m.Labels})
		return !ok
	})
	if len(allowed) < wideMetaFrom+after.Learners {
		return set
	}
	running := slices.DeleteFunc(allowed, func(m plan.Member) bool { return slices.Contains(room.down, m.ID) })
	able := slices.DeleteFunc(slices.Clone(running), func(m plan.Member) bool {
		// To grow takes evidence of room, and to shrink evidence of its lack. A new meta leader has neither.
		presumed := room.voters >= wideMeta && !slices.Contains(room.heard, m.ID)
		return !presumed && !slices.Contains(room.able, m.ID)
	})
	places := len(able)
	if room.voters >= wideMeta { // a lost voter that cannot be replaced yet is no reason to give up working ones
		places = len(running)
	}
	if places < wideMeta+after.Learners || losesADomain(able, before, after) {
		return set
	}
	return &wide
}

// losesADomain reports whether only the rule before survives the loss of a failure domain. For example, in zones of five, one and one
// nodes, three of five replicas would share a zone.
func losesADomain(members []plan.Member, before, after plan.Rule) bool {
	domains := plan.NewDomains(members)
	was := domains.Exposures(before, &base.Descriptor{}, nil)
	for i, e := range domains.Exposures(after, &base.Descriptor{}, nil) {
		if was[i].Avoidable && !e.Avoidable {
			return true
		}
	}
	return false
}

// Staying returns the nodes that are meant to hold replicas.
func (r *Reports) Staying(ctx context.Context, cache *jobs.DrainCache) (members []plan.Member, err error) {
	nodes, err := r.Nodes(ctx)
	if err != nil {
		return nil, err
	}
	drains, err := cache.All(ctx, r.dir, r.clock.Boot())
	taken := make(map[string]bool, len(nodes)) // a node and its successor are one machine
	for _, n := range slices.Backward(nodes) {
		if drains.Mode(n.ID) != placement.DrainReplicas && drains.Commissions[n.ID] == placement.InCommission && !taken[n.Address] {
			taken[n.Address] = true
			members = append(members, plan.Member{ID: n.ID, Labels: n.Labels})
		}
	}
	return members, err
}

// MetaRoom returns where the meta shard could have replicas. meta is its descriptor, which cannot come from the reports, because a
// new meta leader has none yet.
func (c *DriverView) MetaRoom(meta *base.Descriptor, cfg plan.Config) (room MetaRoom) {
	for _, r := range meta.Replicas {
		room.able = append(room.able, r.Store)
		if r.Role == base.RoleVoter || r.Role == base.RoleIncoming {
			room.voters++
		}
	}
	c.Read(func(v *plan.ClusterView) {
		for _, s := range v.Stores() {
			if s.Down() {
				room.down = append(room.down, s.ID)
			} else if c.planner != nil && s.Known {
				room.heard = append(room.heard, s.ID)
				if c.planner.CanTake(v, cfg, base.MetaShard, s) {
					room.able = append(room.able, s.ID)
				}
			}
		}
	})
	return room
}

// Placing returns the rules by which the driver places replicas after a change of the nodes, if the operator's rules are set. Health goes
// by set alone.
func (p *Policy) Placing(set *rules.Set, change plan.Trial) *rules.Set {
	members := slices.DeleteFunc(slices.Clone(p.members), func(m plan.Member) bool { return slices.Contains(change.Remove, m.ID) })
	room := p.room
	room.down, room.able = slices.Concat(room.down, change.Lose), slices.Clone(room.able)
	for i, labels := range change.Add {
		members = append(members, plan.Member{ID: ^base.StoreID(i), Labels: labels})
		room.able = append(room.able, ^base.StoreID(i))
	}
	return withWideMeta(set, members, room)
}
