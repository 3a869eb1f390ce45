package health

import (
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/verdict"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/rules"
	"github.com/shardd/shardd/placement/stores"
)

// Account sums up two facts about every shard: whether it accepts writes, and which of its voters have caught up. Leaders report these
// facts, and the meta leader adds them up for ClusterStatus. Every verdict about the data follows from that response: those of
// `shardctl health`, doctor and the console directly, and readiness and the alerts through a Watcher.
type Account struct {
	nodes     map[base.StoreID]*pb.NodeInfo
	byAddress map[string][]*pb.NodeInfo
	doubted   map[base.StoreID]bool
	rules     *rules.Planner
	zones     *zoneAccount
	members   int   // the nodes that are meant to hold replicas
	rulesErr  error // why the rules may be outdated

	refusing, fragile, short, stopped NameList
	refusal                           string               // of the first shard in refusing
	lagging                           map[base.StoreID]int // running voters that have not caught up
	fewByRule                         bool                 // the rules of some shards ask for fewer than three replicas
	fewNodes                          bool                 // the rules of some shards ask for more replicas than there are nodes
	countsDown                        bool                 // some shards reach their number of voters only with one that is down
}

// NewAccount returns the account of a cluster with the given nodes and no shards yet. Add updates their fields ShardsBehind and
// ShardsRepairable.
func NewAccount(nodes []*pb.NodeInfo, set *rules.Set) *Account {
	a := &Account{nodes: map[base.StoreID]*pb.NodeInfo{}, byAddress: map[string][]*pb.NodeInfo{}, lagging: map[base.StoreID]int{}}
	a.rules = rules.NewPlanner(set)
	a.zones = newZoneAccount(nodes, set)
	for _, n := range nodes {
		n.ShardsRepairable = new(uint32)
		a.nodes[base.StoreID(n.NodeId)] = n
		if n.Commission != placement.InCommission.String() {
			continue
		}
		if len(a.byAddress[n.Address]) == 0 { // a node and its successor are one machine
			a.members++
		}
		a.byAddress[n.Address] = append(a.byAddress[n.Address], n)
	}
	return a
}

// DoubtLost must precede Add. It makes the account not count on the nodes whose connection has broken since their last report. Such a
// node may have crashed, or may even run again with replicas that lag.
func (a *Account) DoubtLost(lostWithin func(base.StoreID, time.Duration) bool) {
	a.doubted = make(map[base.StoreID]bool)
	for id, n := range a.nodes {
		a.doubted[id] = lostWithin(id, time.Duration(n.LastSeenMs+1)*time.Millisecond)
	}
}

// DoubtRules says that the rules could not be read, so those of the account may be outdated or the built-in ones. err may be nil.
func (a *Account) DoubtRules(err error) { a.rulesErr = err }

// among turns a set of positions in a descriptor into a predicate on stores.
func among(d *base.Descriptor, set uint64) func(base.StoreID) bool {
	return func(s base.StoreID) bool {
		at := slices.IndexFunc(d.Replicas, func(r base.ReplicaDesc) bool { return r.Store == s })
		return at >= 0 && set&(1<<at) != 0
	}
}

// HasReplicaDown reports whether a replica of a shard has failed. A learner on a running node has not, although it takes no part in the
// shard until its copy has arrived.
func (a *Account) HasReplicaDown(d *base.Descriptor, st *stores.ShardState) bool {
	for i, r := range d.Replicas {
		silentVoter := r.Role != base.RoleLearner && st.LiveAt&(1<<i) == 0
		if silentVoter || !a.nodes[r.Store].GetAlive() {
			return true
		}
	}
	return st.FaultedAt != 0
}

// AwaitsReports reports whether a shard lacks its leader or a voter, although nothing is known to be wrong with its nodes. Every shard
// looks like that after a split, a merge, a move or a leader transfer, until its nodes have reported again.
func (a *Account) AwaitsReports(d *base.Descriptor, st *stores.ShardState) bool {
	lacksVoter := false
	for i, r := range d.Replicas {
		if !a.nodes[r.Store].GetAlive() || a.doubted[r.Store] {
			return false
		}
		if r.Role != base.RoleLearner && st.CaughtUpAt&(1<<i) == 0 {
			lacksVoter = true
		}
	}
	return lacksVoter && st.FaultedAt == 0
}

// Add checks a shard against its placement rule, and counts it for count shards that are alike. A shard need not survive the loss of a
// node if its rule or the size of the cluster allows no spare voter.
func (a *Account) Add(d *base.Descriptor, st *stores.ShardState, creating bool, count int) {
	rule := a.rules.Of(string(d.Start))
	if st.FaultOn != 0 {
		a.stopped.addAlike(fmt.Sprintf("%s on %s (%s)", d.Shard, st.FaultOn, st.Fault), count)
	}
	if creating {
		return
	}
	if st.Refusal != "" {
		if a.refusing.Count == 0 {
			a.refusal = fmt.Sprintf("%s: %s", d.Shard, st.Refusal)
		}
		a.refusing.addAlike(d.Shard.String(), count)
	}
	a.addVoters(d, st, count)
	voters, onMembers, down := 0, 0, 0
	for _, r := range d.Replicas {
		if r.Role == base.RoleVoter || r.Role == base.RoleIncoming {
			voters++
			if !a.nodes[r.Store].GetAlive() {
				down++
			}
			if a.nodes[r.Store].GetCommission() == placement.InCommission.String() {
				onMembers++
			}
		}
	}
	// While volumes are being swapped, two members have one address, and both hold voters.
	want := min(rule.Replicas, max(a.members, onMembers))
	// The driver does without the last voter that the nodes could hold, if that one would cost the shard a failure domain.
	if want < rule.Replicas && want%2 == 0 && voters == want-1 && a.zones.survivesMoreThanAllVoters(rule, d) {
		want = voters
	}
	if voters < want {
		a.short.addAlike(d.Shard.String(), count)
	} else if voters < rule.Replicas {
		a.fewNodes = true
	} else if voters-down < rule.Replicas {
		a.countsDown = true
	}
	sound := a.soundReplicas(d, st.CaughtUpAt)
	if want < 3 {
		a.fewByRule = true
	} else if !a.canSpareANode(d, sound) {
		a.fragile.addAlike(d.Shard.String(), count)
		a.addRepair(d, st, rule.Fitter, count)
		return
	}
	a.zones.add(rule, d, among(d, sound), count)
}

// addRepair notes which nodes could replace a lost voter of a shard.
func (a *Account) addRepair(d *base.Descriptor, st *stores.ShardState, rule *rules.Fitter, count int) {
	isLost := func(r base.ReplicaDesc) bool {
		return r.Role != base.RoleLearner && (!a.nodes[r.Store].GetAlive() || r.Store == st.FaultOn)
	}
	if lostQuorum(d, st) || !slices.ContainsFunc(d.Replicas, isLost) {
		return
	}
	for id, n := range a.nodes {
		if own, _ := d.ReplicaOn(id); own.Role == base.RoleVoter || !takesReplicas(n) {
			continue
		}
		if allowed, _ := rule.Allows(rules.Store{ID: id, Labels: n.Labels}); allowed {
			*n.ShardsRepairable += uint32(count)
		}
	}
}

func takesReplicas(n *pb.NodeInfo) bool {
	return n.Alive && n.Commission == placement.InCommission.String() && n.Draining == placement.DrainNone.String()
}

func lostQuorum(d *base.Descriptor, st *stores.ShardState) bool {
	return st.Leader == 0 && !base.HasQuorum(d, among(d, st.LiveAt))
}

// soundReplicas returns those of the caught-up replicas on whose nodes a shard can count. Both are sets of positions in d.
func (a *Account) soundReplicas(d *base.Descriptor, caughtUp uint64) uint64 {
	for i, r := range d.Replicas {
		if a.doubted[r.Store] || a.nodes[r.Store].GetUnhealthy() != "" {
			caughtUp &^= 1 << i
		}
	}
	return caughtUp
}

// canSpareANode reports whether a shard would still accept puts after the loss of any one replica.
func (a *Account) canSpareANode(d *base.Descriptor, sound uint64) bool {
	var takesPuts uint64 // positions in d, like sound
	for i, r := range d.Replicas {
		if sound&(1<<i) != 0 && a.nodes[r.Store].GetDiskLevel() != engine.SpaceLow.String() {
			takesPuts |= 1 << i
		}
	}
	for lost := range d.Replicas {
		if takesPuts&^(1<<lost) == 0 || !base.HasQuorum(d, among(d, sound&^(1<<lost))) {
			return false
		}
	}
	return true
}

// addVoters notes for which nodes a shard waits. A voter cannot catch up if it has stopped, or if its shard has lost its quorum, so
// the shard does not wait for it then.
func (a *Account) addVoters(d *base.Descriptor, st *stores.ShardState, count int) {
	if lostQuorum(d, st) {
		return
	}
	for i, r := range d.Replicas {
		n := a.nodes[r.Store]
		if n == nil || r.Role == base.RoleLearner {
			continue
		}
		if n.Alive && st.CaughtUpAt&(1<<i) == 0 && st.FaultedAt&(1<<i) == 0 {
			n.ShardsBehind += uint32(count)
			if st.Leader != 0 {
				a.lagging[r.Store] += count
			}
		}
		for _, successor := range a.byAddress[n.Address] {
			if successor == n || !successor.Alive {
				continue
			}
			if own, _ := d.ReplicaOn(base.StoreID(successor.NodeId)); own.Role != base.RoleVoter {
				successor.ShardsBehind += uint32(count)
			}
		}
	}
}

// Results returns the checks for the shards added so far.
func (a *Account) Results() []*pb.HealthCheck {
	writes, current := Pass("no leader refuses puts"), Pass("no running voter lags")
	spare, short, stopped := Pass("any one node may be lost"), Pass("as the placement rules require"), Pass("none")
	if a.refusing.Count > 0 {
		writes = Fail("%s no puts: %s; %s", base.CountWith(a.refusing.Count, "shard accepts", "shards accept"), &a.refusing, a.refusal)
	}
	if len(a.lagging) > 0 {
		var nodes NameList
		for _, id := range slices.Sorted(maps.Keys(a.lagging)) {
			nodes.Add(fmt.Sprintf("%s (%s)", id, base.Count(a.lagging[id], "shard")))
		}
		current = Fail("voters have not caught up on %s; if that lasts, check the disk and the links there", &nodes)
	}
	switch {
	case a.fragile.Count > 0:
		spare = Fail("%s would stop if one more node failed: %s; stop no node until the voters run, have caught up and "+
			"pass their checks", base.Count(a.fragile.Count, "shard"), &a.fragile)
	case a.members < 3:
		spare = Pass("a cluster of %d %s; that takes three or more nodes", a.members, verdict.CannotSurvive)
	case a.fewByRule:
		spare = Pass("any one node may be lost, except for shards whose rule asks for fewer than 3 replicas")
	}
	switch {
	case a.rulesErr != nil:
		short = Fail("not checked, because the meta leader cannot read the placement rules: %v; if that lasts, see `shardctl zones show`",
			a.rulesErr)
	case a.short.Count > 0:
		short = Fail("%s fewer replicas than the rule asks for: %s; `shardctl balance status` shows the repair",
			base.CountWith(a.short.Count, "shard has", "shards have"), &a.short)
	case a.fewNodes:
		short = Pass("some placement rules ask for more replicas than there are nodes")
	case a.countsDown: // the check "replicas" fails, and the placement driver calls these shards short of voters
		short = Pass("the shards have enough replicas only if those that are down are counted")
	}
	if a.stopped.Count > 0 {
		stopped = Fail("%s stopped after a fault: %s; `shardctl why SHARD` says whether the placement driver can replace a stopped replica",
			base.Count(a.stopped.Count, "replica"), &a.stopped)
	}
	checks := []*pb.HealthCheck{
		spare.named(verdict.NodeToSpare), short.named("replicas wanted"), stopped.named("replicas stopped"),
		writes.named(verdict.Writes), current.named(verdict.CaughtUp),
	}
	// A shard that cannot spare a node cannot spare a zone. A second failure would add nothing, and a pass would be wrong.
	if zones := a.zones.result(spare.OK); spare.OK || !zones.OK {
		checks = append(checks, zones.named(verdict.ZoneToSpare))
	}
	return checks
}
