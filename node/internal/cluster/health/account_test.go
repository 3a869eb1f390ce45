package health

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/rules"
	"github.com/shardd/shardd/placement/stores"
)

func TestAnEmptyNodeWaitsOnlyForShardsThatItCanHelp(t *testing.T) {
	ssd, err := rules.ParseSelector("disk=ssd")
	if err != nil {
		t.Fatal(err)
	}
	oneDown := stores.ShardState{Leader: 1, LiveAt: 0b011, CaughtUpAt: 0b011}
	for name, tc := range map[string]struct {
		self     base.StoreID
		state    stores.ShardState
		required []rules.Selector
		waits    bool
	}{
		"it can take the repair":  {self: 4, state: oneDown, waits: true},
		"it is a voter already":   {self: 2, state: oneDown},
		"the rule excludes it":    {self: 4, state: oneDown, required: []rules.Selector{ssd}},
		"the shard has no quorum": {self: 4, state: stores.ShardState{LiveAt: 0b001}},
	} {
		d := &base.Descriptor{Shard: 2}
		st := &pb.ClusterStatusResponse{ShardsUnderReplicated: 1}
		for i := range 4 {
			alive := i == 3 || tc.state.LiveAt&(1<<i) != 0
			st.Nodes = append(st.Nodes, &pb.NodeInfo{NodeId: uint64(i + 1), Address: fmt.Sprint(i), Alive: alive, Draining: "none"})
		}
		for i := range 3 {
			d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: base.ReplicaID(i + 1), Store: base.StoreID(i + 1), Role: base.RoleVoter})
		}
		a := NewAccount(st.Nodes, &rules.Set{Defaults: rules.Settings{Constraints: &rules.Constraints{Required: tc.required}}})
		a.Add(d, &tc.state, false, 1)
		st.Findings = a.Results()
		w := &Watcher{Self: tc.self, Empty: true}
		if r, onlyOthers := w.judge(st, nil); r.OK || onlyOthers == tc.waits {
			t.Errorf("%s: %+v, with a time limit: %t", name, r, onlyOthers)
		}
	}
}

func TestTheRulesAreNotCalledMetWhileNodesAreMissing(t *testing.T) {
	for _, tc := range []struct {
		nodes, down, voters int
		ok                  bool
		want                string
	}{
		{nodes: 3, voters: 3, ok: true, want: "as the placement rules require"},
		{nodes: 3, down: 1, voters: 3, ok: true, want: "only if those that are down are counted"},
		{nodes: 1, voters: 1, ok: true, want: "more replicas than there are nodes"},
		{nodes: 2, voters: 1, want: "1 shard has fewer replicas"},
	} {
		var nodes []*pb.NodeInfo
		for i := range tc.nodes {
			nodes = append(nodes, &pb.NodeInfo{NodeId: uint64(i + 1), Address: fmt.Sprint(i), Alive: i < tc.nodes-tc.down, Draining: "none",
				Commission: placement.InCommission.String()})
		}
		d := &base.Descriptor{Shard: 2}
		for i := range tc.voters {
			d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: base.ReplicaID(i + 1), Store: base.StoreID(i + 1), Role: base.RoleVoter})
		}
		a := NewAccount(nodes, &rules.Set{})
		a.Add(d, &stores.ShardState{Leader: 1}, false, 1)
		checks := a.Results()
		got := checks[slices.IndexFunc(checks, func(c *pb.HealthCheck) bool { return c.Name == "replicas wanted" })]
		if got.Ok != tc.ok || !strings.Contains(got.Detail, tc.want) {
			t.Errorf("%+v: got %v", tc, got)
		}
	}
}

func TestTheRulesAreNotCalledMetIfTheyCannotBeRead(t *testing.T) {
	a := NewAccount(nil, rules.Default())
	a.DoubtRules(errors.New("no quorum"))
	checks := a.Results()
	if got := checks[slices.IndexFunc(checks, func(c *pb.HealthCheck) bool { return c.Name == "replicas wanted" })]; got.Ok {
		t.Error(got)
	}
}
