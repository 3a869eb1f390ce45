package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/verdict"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/rules"
)

// zoneAccount sums up whether a zone may be lost, or any other failure domain by which the rules spread. Its check objects only to
// shards that could survive the loss. A cluster in two zones is as sound as it can be, so it passes and is told of its limit.
type zoneAccount struct {
	domains *plan.Domains
	// If the built-in spread ignores the regions, regional has the rules with a spread that does not, and warning says so.
	regional *rules.Planner
	warning  string

	shards      int
	labels      []string       // that divide the nodes
	surviving   map[string]int // shards by label
	exposed     NameList
	byFault     bool // some of them are placed well, but a voter does not work
	inOneRegion bool // regional would save some shard from the loss of a region
}

func newZoneAccount(nodes []*pb.NodeInfo, set *rules.Set) *zoneAccount {
	var members []plan.Member
	var stores []rules.Store
	for _, n := range nodes {
		m := plan.Member{ID: base.StoreID(n.NodeId), Labels: n.Labels}
		switch {
		case n.Commission == placement.Removed.String():
			continue
		case n.Commission != placement.InCommission.String(), n.Draining == placement.DrainReplicas.String():
			m.Drain = plan.DrainReplicas
		default:
			stores = append(stores, rules.Store{ID: m.ID, Labels: m.Labels})
		}
		members = append(members, m)
	}
	z := &zoneAccount{domains: plan.NewDomains(members), warning: set.IgnoredRegions(stores), surviving: map[string]int{}}
	if z.warning != "" {
		regional := *set
		regional.ByRegion = true
		z.regional = rules.NewPlanner(&regional)
	}
	return z
}

// placement returns the exposures of a shard whose voters all work.
func (z *zoneAccount) placement(rule plan.Rule, d *base.Descriptor) []plan.Exposure {
	return z.domains.Exposures(rule, d, func(base.StoreID) bool { return true })
}

func couldBeSafer(e plan.Exposure) bool { return e.Domain != "" && e.Avoidable }

// survivesMoreThanAllVoters reports whether a shard survives a loss that it would not with as many voters as its rule and the nodes allow.
func (z *zoneAccount) survivesMoreThanAllVoters(rule plan.Rule, d *base.Descriptor) bool {
	return slices.ContainsFunc(z.placement(rule, d), func(e plan.Exposure) bool { return e.Domain == "" && !e.Avoidable })
}

func (z *zoneAccount) add(rule plan.Rule, d *base.Descriptor, works func(base.StoreID) bool, count int) {
	z.shards += count
	named := false
	for _, e := range z.domains.Exposures(rule, d, works) {
		if !slices.Contains(z.labels, e.Label) {
			z.labels = append(z.labels, e.Label)
		}
		if e.Domain == "" {
			z.surviving[e.Label] += count
		} else if e.Avoidable && !named {
			z.exposed.addAlike(fmt.Sprintf("%s (%s %s)", d.Shard, e.Label, e.Domain), count)
			named = true
		}
	}
	if named && !z.byFault {
		z.byFault = !slices.ContainsFunc(z.placement(rule, d), couldBeSafer)
	}
	if z.regional != nil && !z.inOneRegion {
		z.inOneRegion = slices.ContainsFunc(z.placement(z.regional.Of(string(d.Start)), d), couldBeSafer)
	}
}

// result only warns of shards whose placement alone exposes them, as long as the cluster can spare a node. Health is the gate of
// rolling restarts. Those must not wait for the hours of moves that follow a new zone, or for moves that an operator has paused.
// The verdict takes the warning into account all the same.
func (z *zoneAccount) result(nodeToSpare bool) Result {
	if z.exposed.Count > 0 {
		failure := Fail("%s would stop if one failure domain were lost: %s; `shardctl why SHARD` shows what its voters wait for",
			base.Count(z.exposed.Count, "shard"), &z.exposed)
		if nodeToSpare && !z.byFault {
			return Pass("%s", verdict.SpreadingPrefix+failure.Detail)
		}
		return failure
	}
	var parts []string
	for _, label := range z.labels {
		exposed := z.shards - z.surviving[label]
		if exposed == 0 {
			parts = append(parts, "any one "+label+" may be lost")
			break // so may any part of it
		}
		shards := base.Count(exposed, "shard")
		parts = append(parts, fmt.Sprintf("%s %s from the loss of a %s", verdict.NotProtected, shards, label))
	}
	text := cmp.Or(strings.Join(parts, "; "), verdict.NoZones)
	if z.inOneRegion {
		text = verdict.WarningPrefix + z.warning + "; " + text
	}
	return Pass("%s", text)
}
