package cluster

import (
	"slices"
	"testing"

	"github.com/shardd/shardd/cmd/shardctl/internal/render"
)

func TestShrinkTakesOnlyTheLastPodsOfItsSet(t *testing.T) {
	nodes := []node{
		{NodeId: 1, Name: "db-2"},
		{NodeId: 2, Name: "db-3"},
		{NodeId: 3, Name: "db-10", Commission: "decommissioned"},
		{NodeId: 4, Address: "db-4.db.shop.svc:7400"}, // it has not reported yet
		{NodeId: 5, Name: "db-5", Commission: "removed"},
		{NodeId: 6, Name: "db-east-7"},
		{NodeId: 7, Name: "other-7"},
		{NodeId: 8, Address: "10.0.0.8:7400"},
	}
	if got, want := render.ListOf(surplus(nodes, "db", 3), node.GetNodeId), []uint64{2, 3, 4}; !slices.Equal(got, want) {
		t.Errorf("the nodes %v leave, want %v", got, want)
	}
}
