package health

import (
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/placement/rules"
)

func TestTheZoneCheckFailsOnlyIfASaferPlacementExists(t *testing.T) {
	for _, c := range []struct {
		nodes, defaults string // a region and a zone for each node; the first three have the voters
		older, ok       bool
		want            string
	}{
		{nodes: "xa xb xc", ok: true, want: "any one zone may be lost"},
		{nodes: "xa xa xb xc", want: "1 shard would stop if one failure domain were lost: s2 (zone a)"},
		{nodes: "xa xa xb xb", ok: true, want: "the rules and the nodes do not protect 1 shard from the loss of a zone"},
		{nodes: "xa xa xb xc", defaults: "constraints: {prohibited: [zone=c]}", ok: true, want: "the rules and the nodes do not"},
		{nodes: "xa xa xb xc", defaults: "groups: [{replicas: 2, required: [zone=a]}]", ok: true, want: "the rules and the nodes do not"},
		{nodes: "xa xa xb xc", defaults: "groups: [{role: learner, required: [zone=c]}]", ok: true, want: "the rules and the nodes do not"},
		{nodes: "xa xa xb xc", defaults: "spread: []", ok: true, want: "not checked"},
		{nodes: "xa xb xc ya za", want: "1 shard would stop if one failure domain were lost: s2 (region x)"},
		{nodes: "xa xb xc ya za", older: true, ok: true, want: "warning: the nodes are in several regions"},
		{nodes: "xa yb zc", older: true, ok: true, want: "any one zone may be lost"},
		{nodes: "xa yb zc xd xe", older: true, ok: true, want: "any one zone may be lost"},
		{nodes: "xa xb yc yd", older: true, ok: true, want: "any one zone may be lost"},
		{nodes: "xa xb xc ya za", defaults: "constraints: {required: [region=x]}", older: true, ok: true, want: "any one zone may be lost"},
		{nodes: "xa xb xc ya za", defaults: "spread: [zone]", older: true, ok: true, want: "any one zone may be lost"},
	} {
		set, err := rules.Parse("zones", []byte("defaults: {"+c.defaults+"}"))
		testutil.Must(t, err)
		set.ByRegion = !c.older
		var nodes []*pb.NodeInfo
		for i, at := range strings.Fields(c.nodes) {
			nodes = append(nodes, &pb.NodeInfo{NodeId: uint64(i + 1), Labels: map[string]string{"region": at[:1], "zone": at[1:]}})
		}
		d := &base.Descriptor{Shard: 2}
		for id := range base.StoreID(3) {
			d.Replicas = append(d.Replicas, base.ReplicaDesc{Store: id + 1, Role: base.RoleVoter})
		}
		z := newZoneAccount(nodes, set)
		z.add(rules.NewPlanner(set).Of(""), d, func(base.StoreID) bool { return true }, 1)
		if got := z.result(false); got.OK != c.ok || !strings.HasPrefix(got.Detail, c.want) {
			t.Errorf("%+v: %+v", c, got)
		}
	}
}

func TestOnlyThePlacementOfVotersIsExpectedToImprove(t *testing.T) {
	set := testutil.Result(rules.Parse("zones", []byte("defaults: {replicas: 5}")))(t)
	for _, c := range []struct {
		zones string // the first five nodes have the voters
		down  base.StoreID
		ok    bool
	}{{zones: "aaabcb", ok: true}, {zones: "aabbc", down: 5}} {
		var nodes []*pb.NodeInfo
		for i, zone := range c.zones {
			nodes = append(nodes, &pb.NodeInfo{NodeId: uint64(i + 1), Labels: map[string]string{"zone": string(zone)}})
		}
		d := &base.Descriptor{Shard: 2}
		for id := range base.StoreID(5) {
			d.Replicas = append(d.Replicas, base.ReplicaDesc{Store: id + 1, Role: base.RoleVoter})
		}
		z := newZoneAccount(nodes, set)
		z.add(rules.NewPlanner(set).Of(""), d, func(id base.StoreID) bool { return id != c.down }, 1)
		if got := z.result(true); got.OK != c.ok || !strings.Contains(got.Detail, "would stop") {
			t.Errorf("%+v: %+v", c, got)
		}
	}
}
