package views

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/shard"
)

// simulatedNode responds like a node whose shards are idle. Its messages are encoded and counted, but cross no network.
type simulatedNode struct {
	grpc.ClientConnInterface
	survey, pin []byte // encoded responses
	failures    atomic.Int32
	surveyed    atomic.Pointer[string] // the last view
	bytes       atomic.Int64
}

func (n *simulatedNode) Invoke(ctx context.Context, _ string, req, resp any, _ ...grpc.CallOption) error {
	var encoded []byte
	switch req := req.(type) {
	case *pb.SurveyShardsRequest:
		if n.failures.Add(-1) >= 0 {
			return context.DeadlineExceeded
		}
		if last := n.surveyed.Swap(&req.ViewId); last == nil || *last != req.ViewId {
			encoded = n.survey
		}
	case *pb.HoldShardsRequest:
		encoded = must(proto.Marshal(&pb.HoldShardsResponse{Copied: true}))
	case *pb.PinShardsRequest:
		encoded = n.pin
	}
	n.bytes.Add(int64(len(must(proto.Marshal(req.(proto.Message)))) + len(encoded)))
	return errors.Join(ctx.Err(), proto.Unmarshal(encoded, resp.(proto.Message)))
}

// nowhere is the network of a store without replicas, which sends nothing.
type nowhere struct{ shard.Sender }

// simulatedCluster is a real coordinator without replicas, and simulated nodes.
type simulatedCluster struct {
	*Service
	nodes []simulatedNode // the first has the id 1
}

func newSimulatedCluster(t testing.TB, nodes, shards int) simulatedCluster {
	c := simulatedCluster{nodes: make([]simulatedNode, nodes)}
	surveys, pins := make([]pb.SurveyShardsResponse, nodes), make([]pb.PinShardsResponse, nodes)
	rng, start := rand.New(rand.NewPCG(1, 2)), base.UserStart()
	for i := range shards {
		d := base.Descriptor{Shard: base.ShardID(i + 2), Start: start, End: base.UserKey(fmt.Appendf(nil, "user%012d", i)), NextReplicaID: 4}
		if i == shards-1 {
			d.End = base.UserEnd()
		}
		var on []uint64
		for len(on) < 3 {
			if node := 1 + rng.Uint64N(uint64(nodes)); !slices.Contains(on, node) {
				on = append(on, node)
				d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: base.ReplicaID(len(on)), Store: base.StoreID(node), Role: base.RoleVoter})
			}
		}
		survey := &surveys[on[0]-1]
		survey.Shards = append(survey.Shards, &pb.HeldShard{EncodedDescriptor: d.Append(nil), Index: 1 << 20, Stamp: 1 << 60, CaughtUp: on})
		for _, node := range on[1:] {
			pins[node-1].ShardIds = append(pins[node-1].ShardIds, uint64(d.Shard))
		}
		start = d.End
	}
	var ids []base.StoreID
	for i := range c.nodes {
		c.nodes[i].survey = must(proto.Marshal(&surveys[i]))
		c.nodes[i].pin = must(proto.Marshal(&pins[i]))
		ids = append(ids, base.StoreID(i+1))
	}
	self, e, now := base.StoreID(nodes+1), openEngine(t, engine.NewMemFS()), clock.Process()
	store := must(shard.New(shard.Config{Store: self, Incarnation: 1, Engine: e, Sender: nowhere{}, Clock: now}))
	c.Service = New(Config{
		Node: self, Store: store, Engine: e, MaxViews: 1, Peers: func() []base.StoreID { return slices.Clone(ids) },
		Dial:  func(id base.StoreID) (grpc.ClientConnInterface, error) { return &c.nodes[id-1], nil },
		Clock: now, Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry(),
	})
	var wg sync.WaitGroup
	for _, run := range []func(context.Context) error{store.Run, c.Run} {
		wg.Go(func() {
			if err := run(t.Context()); err != nil {
				t.Error(err)
			}
		})
	}
	t.Cleanup(wg.Wait)
	return c
}

// useView opens and closes a view of all keys in one attempt. It needs more than maxRouted shards.
func (c simulatedCluster) useView(t testing.TB) *pb.OpenViewResponse {
	attempt := must(c.newOrder(&pb.OpenViewRequest{}, Caller{})).newAttempt(c.allNodes())
	opened, err := attempt.run(t.Context(), attempt.viewPhases())
	testutil.Must(t, err)
	c.dropCopies(c.allNodes(), opened.ViewId, "the test").Wait()
	return opened
}

// bytes returns the bytes of all messages so far, and the most of one node.
func (c simulatedCluster) bytes() (all, most float64) {
	for i := range c.nodes {
		n := float64(c.nodes[i].bytes.Load())
		all += n
		most = max(most, n)
	}
	return all, most
}

func TestTheBytesOfAViewGrowLinearlyWithTheNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		measure := func(nodes int) float64 {
			c := newSimulatedCluster(t, nodes, 100*nodes)
			for i := range nodes / 10 { // their shards leave gaps in the first round of the survey
				c.nodes[i].failures.Store(1)
			}
			if opened := c.useView(t); int(opened.Shards) != 100*nodes {
				t.Errorf("the view on %d nodes has %d shards", nodes, opened.Shards)
			}
			all, _ := c.bytes()
			return all
		}
		small, large := measure(50), measure(500)
		exponent := math.Log10(large / small)
		t.Logf("%.0f and %.0f bytes: exponent %.2f", small, large, exponent)
		if exponent > 1.1 {
			t.Error("the bytes grow faster than the cluster")
		}
	})
}

// BenchmarkPlanOfAMillionShards measures the coordinator's work for the view of a backup on 1,000 nodes.
// It takes 4.1 s on two cores of 2 GHz, which is why the time limits of a cut grow with the nodes.
func BenchmarkPlanOfAMillionShards(b *testing.B) {
	c := newSimulatedCluster(b, 1000, 1_000_000)
	var opened *pb.OpenViewResponse
	for b.Loop() {
		opened = c.useView(b)
	}
	for phase, took := range opened.PhaseUs {
		b.ReportMetric(float64(took)/1000, phase+"-ms")
	}
	_, most := c.bytes()
	b.ReportMetric(most/float64(b.N), "B/busiest-node")
}
