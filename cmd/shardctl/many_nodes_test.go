package main

import (
	"context"
	"fmt"
	"net"
	"strings"
	"testing"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/verdict"
)

// listedNode is one of many nodes that pass their checks, and all return the same status.
type listedNode struct {
	*fakeCluster
	id     uint64
	status *sharddv1.ClusterStatusResponse
}

func (n listedNode) NodeStatus(context.Context, *sharddv1.NodeStatusRequest) (*sharddv1.NodeStatusResponse, error) {
	return &sharddv1.NodeStatusResponse{ClusterId: "c", NodeId: n.id, Address: n.addr}, nil
}

func (n listedNode) Health(context.Context, *sharddv1.HealthRequest) (*sharddv1.HealthResponse, error) {
	return &sharddv1.HealthResponse{Ok: true}, nil
}

func (n listedNode) ClusterStatus(context.Context, *sharddv1.ClusterStatusRequest) (*sharddv1.ClusterStatusResponse, error) {
	return n.status, nil
}

// serveNodes serves a fake cluster with the given findings, whose last nodes have been removed.
func serveNodes(t *testing.T, running, removed int, findings ...*sharddv1.HealthCheck) operator {
	s := newSite(t)
	st := &sharddv1.ClusterStatusResponse{ClusterId: "c", Shards: 1, Details: &sharddv1.ShardDetails{}, Findings: findings}
	var listeners []net.Listener
	for id := uint64(1); id <= uint64(running+removed); id++ {
		lis := s.listen()
		n := &sharddv1.NodeInfo{NodeId: id, Address: lis.Addr().String(), Alive: true}
		if id > uint64(running) {
			n.Alive, n.Commission = false, "removed"
		}
		st.Nodes, listeners = append(st.Nodes, n), append(listeners, lis)
	}
	for i, n := range st.Nodes {
		serveAdmin(t, listeners[i], listedNode{&fakeCluster{addr: n.Address}, n.NodeId, st})
	}
	return operator{site: s, endpoint: st.Nodes[0].Address}
}

func TestAPipeGetsTheRowsOfAllNodes(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		var checks, nodes strings.Builder
		for id := 1; id <= 10; id++ {
			fmt.Fprintf(&checks, `n%d answers ok \S+ `, id)
			fmt.Fprintf(&nodes, `n%d \S+ up .*`, id)
		}
		ten := serveNodes(t, 10, 0)
		ten.run(0, "^WHERE CHECK STATE DETAIL "+checks.String()+".* healthy: all 13 checks pass$", "health")
		ten.run(0, "^cluster c .*"+nodes.String()+"10 of 10 .* no fault is reported", "status")
		serveNodes(t, 3, 7).run(0, "^WHERE CHECK STATE DETAIL n1 answers .* replicas ok 1 shard healthy: all 6 checks pass$", "health")
		serveNodes(t, 3, 6).run(0, "^WHERE CHECK STATE DETAIL n1 answers .* replicas ok 1 shard$", "health")
	})
}

func TestANarrowSpreadLowersTheVerdictButStopsNoRollingRestart(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		o := serveNodes(t, 10, 0, &sharddv1.HealthCheck{Name: verdict.ZoneToSpare, Ok: true, Detail: verdict.SpreadingPrefix + "s2"})
		o.run(0, `"ok": true, "verdict": "degraded but safe"`, "health -o json")
		o.run(0, "a zone to spare ok warning: .* degraded but safe: ", "health --wait --timeout 1s")
		o.run(0, "degraded but safe: .* one failure domain", "status")
	})
}
