package figures

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/members"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/verdict"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/router/mux"
)

// One real process leads the meta shard, which has the records of all nodes and shards. The other nodes are simulated: each has a
// connection of its own, and reports once a second, as an idle node does. They form copysets of three, one node from each zone.

// reporterRules keep the driver from moving replicas between the real node and the simulated ones.
const reporterRules = `
defaults: {constraints: {prohibited: [role=meta]}}
rules:
  - {name: meta, shards: system, replicas: 1, constraints: {required: [role=meta]}}
`

// reporter is a simulated node.
type reporter struct {
	placement.Node
	shards []*base.Descriptor // the first replica of each leads
	stop   context.CancelFunc
}

// newReporters also returns all shards, in key order.
func newReporters(t *testing.T, copysets, count int) (all []*reporter, shards []*base.Descriptor) {
	for i := range growthZones * copysets {
		port := testutil.Result(net.Listen("tcp", "127.0.0.1:0"))(t) // nobody responds there
		t.Cleanup(func() { testutil.Must(t, port.Close()) })
		all = append(all, &reporter{Node: placement.Node{
			ID: base.StoreID(i + 2), Incarnation: 1, Address: port.Addr().String(), Labels: map[string]string{"zone": fmt.Sprint(i % growthZones)},
		}})
	}
	start := base.UserStart()
	for i := range count {
		d := &base.Descriptor{
			Shard: base.ShardID(i + 3), Start: start, End: base.UserKey(startOfShard(i + 1)), Epoch: base.Epoch{ConfVer: 1, Version: 2},
			NextReplicaID: growthZones + 1,
		}
		for j := range growthZones {
			r := all[i%copysets*growthZones+(i/copysets+j)%growthZones]
			r.shards = append(r.shards, d)
			d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: base.ReplicaID(j + 1), Store: r.ID, Role: base.RoleVoter})
		}
		shards, start = append(shards, d), d.End
	}
	shards[count-1].End = base.UserEnd()
	return all, shards
}

func (r *reporter) run(ctx context.Context, cc *grpc.ClientConn, leader *pb.NodeStatusResponse, accepted func()) {
	cluster, _ := base.ParseClusterID(leader.ClusterId)
	req := &pb.ReportRequest{
		ClusterId: cluster[:], NodeId: uint64(r.ID), Incarnation: r.Incarnation, Address: r.Address, Labels: r.Labels, Versions: leader.Versions,
		DiskBytes: uint64(len(r.shards)) << 30, DiskFreeBytes: 4 << 40, DiskCapacityBytes: 8 << 40, DiskLevel: "ok", Full: true,
		ReplicaCount: uint32(len(r.shards)), LeaderCount: uint32(len(r.shards) / growthZones), Contacts: &pb.Contacts{Incarnations: map[uint64]uint64{}},
	}
	for _, peer := range r.shards[0].Replicas {
		req.Contacts.Incarnations[uint64(peer.Store)] = 1
	}
	var known members.List
	for next := time.Now(); ctxutil.Sleep(ctx, time.Until(next)); {
		next = time.Now().Add(time.Second)
		for i := 0; req.Full && i < len(r.shards); i++ {
			d := r.shards[i]
			own, _ := d.ReplicaOn(r.ID)
			req.Replicas = append(req.Replicas, &pb.ReplicaReport{
				ShardId: uint64(d.Shard), ReplicaId: uint64(own.Replica), Descriptor_: d.Append(nil), Leads: own.Replica == 1, Term: 5,
				SizeBytes: 200 * mib,
			})
		}
		req.Number++
		req.KnownMembers = new(known.Digest())
		resp, err := pb.NewInternalServiceClient(cc).Report(ctx, req)
		req.Replicas = nil
		req.Full = err != nil || resp.WantFull
		if err == nil {
			known.Apply(resp.Members)
			accepted()
		}
	}
}

// writeRecords puts the nodes and shards into the meta shard, as if the cluster had grown to them.
func writeRecords(t *testing.T, addr string, all []*reporter, shards []*base.Descriptor) {
	var nodes []placement.Node
	for _, r := range all {
		nodes = append(nodes, r.Node)
	}
	pairs := testutil.Result(placement.RebuildContents(placement.Cluster{}, nodes, shards, 1<<32, 1<<16, 1<<16))(t)
	pairs = slices.DeleteFunc(pairs, func(p placement.Pair) bool { return slices.Equal(p.Key, placement.ClusterKey()) })
	cc := testutil.Result(rpc.NewClient(addr, rpc.DialOptions()...))(t)
	defer cc.Close()
	streams := mux.New(func(ctx context.Context, _ base.StoreID) (mux.FrameStream, error) {
		return rpc.OpenBatch(ctx, cc, rpc.ClassNode)
	}, mux.Config{Buffer: rpc.GetBuffer})
	defer streams.Close()
	meta := router.New(router.Config{Directory: onlyMeta{}, Sender: streams})
	for batch := range slices.Chunk(pairs, 1000) {
		op := wire.Op{Code: wire.OpBatch, Key: batch[0].Key}
		for _, p := range batch {
			op.Value = (&wire.Sub{Code: wire.OpPut, Key: p.Key, Value: p.Value}).Append(op.Value)
		}
		testutil.Result(meta.Do(t.Context(), op))(t)
	}
}

// onlyMeta is the directory of a cluster of one node.
type onlyMeta struct{}

func (onlyMeta) Lookup(context.Context, []byte, bool) ([]router.Route, error) {
	meta, _ := (&placement.Bootstrap{Nodes: []placement.Node{{ID: 1}}}).Descriptors()
	return []router.Route{{Desc: meta, Leader: 1}}, nil
}

// receivingConn counts the bytes that arrive.
type receivingConn struct {
	net.Conn
	bytes *atomic.Int64
}

func (c receivingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.bytes.Add(int64(n))
	return n, err
}

// startReporters starts one after the other. It counts their accepted reports, and the bytes that they receive.
func startReporters(t *testing.T, leader *pb.NodeStatusResponse, all []*reporter, reports, bytes *atomic.Int64) {
	dial := grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		return receivingConn{conn, bytes}, err
	})
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	for _, r := range all {
		cc := testutil.Result(rpc.NewClient(leader.Address, append(rpc.DialOptions(), dial)...))(t)
		ctx, stop := context.WithCancel(t.Context())
		r.stop = stop
		accepted := make(chan struct{}, 1)
		running.Go(func() {
			defer cc.Close()
			r.run(ctx, cc, leader, func() {
				reports.Add(1)
				ctxutil.Poke(accepted)
			})
		})
		select {
		case <-accepted:
		case <-time.After(harness.WaitTimeout):
			t.Fatalf("the leader accepts no report of %s", r.ID)
		}
	}
}

// timeStatus returns the median time of the whole command. Its output is a pipe, which gets a row for each node.
func timeStatus(t *testing.T, c *harness.Cluster, reporters int) (seconds float64) {
	var times []float64
	for range 3 {
		began := time.Now()
		out, stderr, code := c.Ctl("status")
		times = append(times, time.Since(began).Seconds())
		if code != 0 || strings.Count(out, " 127.0.0.1:") < reporters {
			t.Fatalf("status exits with %d, or lacks nodes:\n%s%s", code, out, stderr)
		}
	}
	return median(times)
}

func TestFiguresOfGrowthBeyondWholeNodes(t *testing.T) {
	begin(t)
	copysets, count := sized(20, 334), sized(10_000, 1_000_000)
	c := newCluster(t, 1)
	c.Nodes[0].Args = append(c.Nodes[0].Args, "--labels=role=meta")
	c.Nodes[0].Balance = true
	c.StartAll()
	c.Init(nil)
	ctl := func(args ...string) {
		if _, stderr, code := c.Ctl(args...); code != 0 {
			t.Fatal(stderr)
		}
	}
	own := func() *pb.NodeStatusResponse { return testutil.Result(c.Admin.NodeStatus(t.Context()))(t) }
	ctl("balance", "pause")
	all, shards := newReporters(t, copysets, count)
	writeRecords(t, c.Nodes[0].Addr, all, shards)
	c.Kill(0) // so that the leader begins as after an election
	c.Start(0)
	began := time.Now()
	var reports, bytes atomic.Int64
	startReporters(t, own(), all[growthZones:], &reports, &bytes)
	awaitFirstCopyset := func(what string) {
		c.Until(what, func(ctx context.Context) error {
			st, err := c.Admin.ClusterStatus(ctx)
			if int(st.GetShardsUnderReplicated()) != len(all[0].shards) || int(st.GetShards()) != count+1 {
				return fmt.Errorf("%+v, %v", verdict.OfCluster(st), err)
			}
			return nil
		})
	}
	awaitFirstCopyset("the shards that nobody has reported are counted")
	startReporters(t, own(), all[:growthZones], &reports, &bytes)
	testutil.Result(c.Admin.ApplyZones(t.Context(), reporterRules, 0))(t)
	ctl("balance", "resume")
	c.Until("a sound cluster and an idle driver", func(ctx context.Context) error {
		if b, err := c.Admin.BalanceStatus(ctx); err != nil || b.State != "running" || b.QuietRounds < 3 {
			return fmt.Errorf("the driver: %v, %v", b, err)
		}
		st, err := c.Admin.ClusterStatus(ctx)
		if checks := verdict.OfCluster(st); verdict.Failed(checks) > 0 || int(st.GetShards()) != count+1 {
			return fmt.Errorf("%+v, %v", checks, err)
		}
		return nil
	})
	t.Logf("A new meta leader has read %d shards from %d reporters after %.0f s.", count, len(all), time.Since(began).Seconds())

	idle := sized(3*time.Second, time.Minute) // the slowest periodic work runs once a minute
	reports.Store(0)
	c.Until("two more rounds of reports, which carry the last changes", func(context.Context) error {
		if n := reports.Load(); n < int64(2*len(all)) {
			return fmt.Errorf("%d reports", n)
		}
		return nil
	})
	before := own()
	reports.Store(0)
	bytes.Store(0)
	time.Sleep(idle)
	received, accepted, after := bytes.Load(), reports.Load(), own()
	t.Logf("Idle, it takes %.0f reports a second, sends %.3f MB/s, uses %.2f cores, and has a heap of %d MiB.",
		float64(accepted)/idle.Seconds(), float64(received)/1e6/idle.Seconds(), float64(after.CpuMs-before.CpuMs)/1e3/idle.Seconds(),
		after.GoHeapBytes/mib)
	if received > 600*max(accepted, int64(len(all))) {
		t.Errorf("%d responses have %d bytes, so they list the nodes", accepted, received)
	}
	t.Logf("`shardctl status` takes %.2f s.", timeStatus(t, c, len(all)))

	all[0].stop()
	awaitFirstCopyset("the shards of a lost node are counted")
	t.Logf("With a node that hangs, it takes %.2f s.", timeStatus(t, c, len(all)))
}
