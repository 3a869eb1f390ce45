package main

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/cluster"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/verdict"
)

// someNode says who it is, and what the cluster is made of.
type someNode struct {
	sharddv1.UnimplementedAdminServiceServer
	status sharddv1.NodeStatusResponse
	nodes  *[]*sharddv1.NodeInfo
}

func (n *someNode) NodeStatus(context.Context, *sharddv1.NodeStatusRequest) (*sharddv1.NodeStatusResponse, error) {
	return &n.status, nil
}

func (n *someNode) ClusterStatus(context.Context, *sharddv1.ClusterStatusRequest) (*sharddv1.ClusterStatusResponse, error) {
	return &sharddv1.ClusterStatusResponse{ClusterId: n.status.ClusterId, Nodes: *n.nodes}, nil
}

func (n *someNode) Health(context.Context, *sharddv1.HealthRequest) (*sharddv1.HealthResponse, error) {
	return &sharddv1.HealthResponse{Ok: true}, nil
}

func (n *someNode) serve(at site, cluster string, node uint64) (addr string) {
	lis := at.listen()
	n.status.ClusterId, n.status.NodeId, n.status.Address = cluster, node, lis.Addr().String()
	return serveAdmin(at.t, lis, n)
}

func TestHealthShowsWhoReallyAnswers(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		us, them := strings.Repeat("a1", 16), strings.Repeat("b2", 16)
		var nodes []*sharddv1.NodeInfo
		for i, who := range []struct { // at the address of n1, n2, ...
			cluster string
			node    uint64
		}{{us, 1}, {us, 4}, {them, 1}, {"", 0}} {
			addr := (&someNode{nodes: &nodes}).serve(s, who.cluster, who.node)
			nodes = append(nodes, &sharddv1.NodeInfo{NodeId: uint64(i + 1), Address: addr, Alive: true})
		}
		a, err := admin.Open([]string{nodes[0].Address}, grpc.WithContextDialer(s.Dial))
		if err != nil {
			t.Fatal(err)
		}
		defer a.Close()
		checks, err := cluster.Health(t.Context(), a, &env.Conn{Network: networkOf(s.Dial), Timeout: 10 * time.Second, Endpoints: a.Endpoints()})
		if err == nil {
			t.Error("all is well")
		}
		found := map[string]verdict.Check{}
		for _, c := range checks {
			if c.Name == "answers" {
				found[c.Where] = c
			}
		}
		for where, want := range map[string]struct {
			ok     bool
			detail string
			who    verdict.Answerer
		}{
			"n1": {true, nodes[0].Address, verdict.Answerer{Address: nodes[0].Address, Cluster: us, Node: 1}},
			"n2": {false, "is n4, not n2", verdict.Answerer{Address: nodes[1].Address, Cluster: us, Node: 4}},
			"n3": {false, "is n1 of another cluster, " + them, verdict.Answerer{Address: nodes[2].Address, Cluster: them, Node: 1}},
			"n4": {false, "belongs to no cluster", verdict.Answerer{Address: nodes[3].Address, Cluster: "", Node: 0}},
		} {
			c := found[where]
			if c.OK != want.ok || !strings.Contains(c.Detail, want.detail) || c.Answers == nil || *c.Answers != want.who {
				t.Errorf("%s: %+v, answers %+v", where, c, c.Answers)
			}
		}
	})
}

func TestAnUnreachableClusterIsToldFromOneThatIsNotMadeYet(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		fresh, member := (&someNode{}).serve(s, "", 0), (&someNode{}).serve(s, strings.Repeat("a1", 16), 1)
		gone := s.refusing()
		refused := errors.New("look up shards: dial tcp " + gone + ": connect: connection refused")
		for _, tc := range []struct {
			endpoints []string
			want      string
		}{
			{[]string{gone, fresh}, "the node at " + fresh + " belongs to no cluster"},
			{[]string{fresh, member}, "the node at " + fresh + " answers, but cannot serve the request: " + refused.Error()},
			{[]string{gone}, "no answer from " + gone + ": connection refused"},
		} {
			err := (&env.Conn{Network: networkOf(s.Dial), Endpoints: tc.endpoints}).Unreachable(refused)
			if !strings.HasPrefix(err.Error(), tc.want) || cli.ExitCode(err) != cli.ExitUnreachable {
				t.Errorf("%v: %v, exit code %d", tc.endpoints, err, cli.ExitCode(err))
			}
		}
	})
}

func TestHealthNamesEndpointsOfAnotherCluster(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		us, them := strings.Repeat("a1", 16), strings.Repeat("b2", 16)
		var nodes []*sharddv1.NodeInfo
		ours, theirs := (&someNode{nodes: &nodes}).serve(s, us, 1), (&someNode{}).serve(s, them, 1)
		nodes = append(nodes, &sharddv1.NodeInfo{NodeId: 1, Address: ours})
		a, err := admin.Open([]string{ours}, grpc.WithContextDialer(s.Dial))
		if err != nil {
			t.Fatal(err)
		}
		defer a.Close()
		got, _ := cluster.Health(t.Context(), a, &env.Conn{Network: networkOf(s.Dial), Timeout: 10 * time.Second, Endpoints: []string{ours, theirs}})
		got = slices.DeleteFunc(got, func(c verdict.Check) bool { return c.Name != "endpoint" })
		if len(got) != 1 || got[0].OK || got[0].Where != theirs || !strings.Contains(got[0].Detail, them) {
			t.Errorf("%+v", got)
		}
	})
}
