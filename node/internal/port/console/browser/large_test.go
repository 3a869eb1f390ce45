package browser

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/node/internal/port/console"
)

const largeNodes, largeShards, lostNode, spareNode = 102, 10_000, 4, 1

// Stages of the generated cluster.
const (
	whole = iota
	nodeLost
	healed
)

// generated answers as a node of a cluster that is too large to run in a test. The console in front of it is the real one.
type generated struct {
	grpc.ClientConnInterface
	self  uint64
	stage *atomic.Int32
}

func (g generated) Identify(*http.Request) (console.Viewer, error) {
	return console.Viewer{Admin: true, Client: pb.NewAdminServiceClient(g), Backups: pb.NewBackupServiceClient(g), Views: pb.NewViewServiceClient(g)}, nil
}

func (g generated) OpenStream(*http.Request) (func(), error) { return func() {}, nil }

func (g generated) Peer(address string) (pb.AdminServiceClient, error) {
	_, err := fmt.Sscanf(address, "db-%d", &g.self)
	return pb.NewAdminServiceClient(g), err
}

func (g generated) alive(node uint64) bool { return node != lostNode || g.stage.Load() == whole }

func key(shard uint64) []byte { return fmt.Appendf(nil, "\x02user/%05d", shard) }

func (g generated) shard(id uint64) *pb.ShardInfo {
	random := rand.New(rand.NewPCG(id, 1))
	s := &pb.ShardInfo{ShardId: id, Start: key(id), End: key(id + 1), SizeBytes: random.Uint64N(256 << 20), Load: &pb.Load{Reads: 4}}
	if id/200 == 20 {
		s.Load.Reads = 300
	}
	for _, zone := range random.Perm(3) {
		node := 3*random.Uint64N(largeNodes/3) + uint64(zone) + 1
		if node == lostNode && g.stage.Load() == healed {
			node = spareNode
		}
		if g.alive(node) {
			s.Leader = node
		}
		s.Replicas = append(s.Replicas, &pb.ReplicaInfo{NodeId: node, Role: "voter"})
	}
	return s
}

func (g generated) nodes() (out []*pb.NodeInfo) {
	for id := uint64(1); id <= largeNodes; id++ {
		out = append(out, &pb.NodeInfo{
			NodeId: id, Name: fmt.Sprint("db-", id), Address: fmt.Sprintf("db-%d.example:7400", id), Alive: g.alive(id), Load: &pb.Load{},
			Labels: map[string]string{"zone": string(rune('a' + (id-1)%3))}, DiskFreeBytes: 800 << 30,
		})
	}
	out[1].Labels["note"] = markup
	for id := range uint64(largeShards) {
		s := g.shard(id + 1)
		out[s.Leader-1].Leaders++
		out[s.Leader-1].Load.Reads += s.Load.Reads
		for _, r := range s.Replicas {
			out[r.NodeId-1].Replicas++
			out[r.NodeId-1].DiskBytes += s.SizeBytes
		}
	}
	return out
}

// heat has a range that is always busy, and a scan that walks through the keys.
func heat(req *pb.HotMapRequest) *pb.HotMapResponse {
	out := &pb.HotMapResponse{Unit: "requests per second", Bounds: [][]byte{{2}}}
	for column := range uint64(req.Columns) {
		out.Times = append(out.Times, uint64(time.Now().UnixMilli())-column*req.BackMs/uint64(req.Columns))
	}
	slices.Reverse(out.Times)
	for row := range int(req.Rows) {
		out.Bounds = append(out.Bounds, key(uint64(row+1)*100))
		for column := range int(req.Columns) {
			out.Cells = append(out.Cells, 400+30000*math.Exp(-math.Abs(float64(row-40)))+9000*math.Exp(-math.Abs(float64(row-2*column))/2))
		}
	}
	return out
}

// history has a wave of load, slow writes for some minutes, and no reads for some others. One node was restarted 50 minutes ago.
func (g generated) history() *pb.RequestHistoryResponse {
	out := &pb.RequestHistoryResponse{ClusterId: "generated", NodeId: g.self, Incarnation: 2}
	random := rand.New(rand.NewPCG(g.self, 2))
	counts := func(perSecond float64, bucket uint32) *pb.RequestCounts {
		n := uint64(perSecond * (9 + 2*random.Float64()))
		return &pb.RequestCounts{Requests: n, FirstBucket: bucket + random.Uint32N(3), Buckets: []uint64{n / 2, n / 3, n / 8, 0, 0, 0, 0, 0, n / 30}}
	}
	for i := range 360 {
		interval := &pb.RequestInterval{Reads: counts(2500+800*math.Sin(float64(i)/40), 28), Writes: counts(700, 44)}
		if i/20 == 11 {
			interval.Writes = counts(300, 60)
		} else if i/20 == 6 {
			interval.Reads = nil
		}
		if g.self != 2 || i >= 60 {
			out.Intervals = append(out.Intervals, interval)
		}
	}
	return out
}

func backups() *pb.BackupCatalog {
	now, spec := uint64(time.Now().UnixMilli()), &pb.BackupSpec{Url: "s3://backups/prod", Incremental: true}
	const hour, failure = 3600_000, "n4: S3 refuses to write (AccessDenied); " + markup
	job := func(age uint64, state pb.BackupState, p *pb.BackupProgress) *pb.BackupJob {
		id := time.UnixMilli(int64(now - age)).UTC().Format("20060102-150405.000")
		return &pb.BackupJob{Id: id, Spec: spec, Schedule: "hourly", State: state, StartedMs: now - age, EndedMs: now - age + 400_000, Progress: p}
	}
	jobs := []*pb.BackupJob{
		job(2*hour, pb.BackupState_BACKUP_STATE_DONE, &pb.BackupProgress{MomentMs: now - 2*hour, Rows: 900_000_000, Bytes: 1200 << 30, WrittenBytes: 500 << 30}),
		job(hour, pb.BackupState_BACKUP_STATE_FAILED, nil),
		job(90_000, pb.BackupState_BACKUP_STATE_RUNNING, &pb.BackupProgress{Shards: largeShards, ShardsDone: 3100}),
	}
	jobs[1].Error, jobs[2].EndedMs = failure, 0
	stored := &pb.StoredBackup{Target: spec, Id: jobs[0].Id, MomentMs: now - 2*hour, CheckedMs: now - 20_000}
	return &pb.BackupCatalog{Jobs: jobs, Newest: stored, Stored: []*pb.StoredBackup{stored}, Schedules: []*pb.BackupSchedule{
		{Name: "hourly", Spec: spec, Cron: "@hourly", Keep: 48, NextMs: now + hour, LastGoodMs: now - 2*hour, LastError: failure},
	}}
}

func locks() []*pb.Lock {
	const batch, holder, waiter = 0xfedcba9876543211, 0xaaaa000000000001, 0xbbbb000000000002
	keys := []*pb.LockedKeys{{Start: key(9), Exclusive: true}, {Start: key(10), End: []byte{3}}}
	return []*pb.Lock{
		{ShardId: 9, Leader: true, State: "held", Operation: "batch", AgeMs: 7000, Keys: keys, BatchId: batch, Coordinator: 2, Client: "10.0.0.7:5100"},
		{ShardId: 9, Leader: true, State: "waiting", Operation: "put", AgeMs: 400, Keys: keys[:1], BatchId: batch},
		{ShardId: 8, Leader: true, State: "locked", Operation: "lock", AgeMs: 300, Keys: keys[:1], BatchId: holder, TransactionId: holder},
		{ShardId: 8, Leader: true, State: "waiting", Operation: "lock", AgeMs: 200, Keys: keys[:1], BatchId: holder, TransactionId: waiter},
	}
}

func (g generated) Invoke(_ context.Context, method string, req, reply any, _ ...grpc.CallOption) error {
	if !g.alive(g.self) {
		return status.Error(codes.Unavailable, "connection refused")
	}
	switch out := reply.(type) {
	case *pb.NodeStatusResponse:
		out.ClusterId, out.NodeId, out.Address, out.Version = "generated", g.self, "db-1.example:7400", "test"
	case *pb.HealthResponse:
		out.Checks = []*pb.HealthCheck{{Name: "engine", Ok: true}}
	case *pb.ClusterStatusResponse:
		out.ClusterId, out.Nodes, out.Shards, out.Details = "generated", g.nodes(), largeShards, &pb.ShardDetails{}
		if n := out.Nodes[lostNode-1]; !n.Alive {
			out.ShardsUnderReplicated = n.Replicas
		}
	case *pb.TopResponse:
		out.Nodes, out.ShardCount, out.Total, out.Shards = g.nodes(), largeShards, &pb.Load{Reads: 99_200}, []*pb.ShardInfo{g.shard(4000)}
	case *pb.ListShardsResponse:
		list, id := req.(*pb.ListShardsRequest), uint64(0)
		_, _ = fmt.Sscanf(string(list.After), "\x02user/%d", &id) // empty on the first page
		for ; id < largeShards && len(out.Shards) < int(list.Limit); id++ {
			out.Shards = append(out.Shards, g.shard(id+1))
		}
		if id < largeShards {
			out.Next = key(id)
		}
	case *pb.HotMapResponse:
		proto.Merge(out, heat(req.(*pb.HotMapRequest)))
	case *pb.ListNodesResponse:
		out.Nodes = g.nodes()
	case *pb.RequestHistoryResponse:
		proto.Merge(out, g.history())
	case *pb.ListEventsResponse:
		if g.stage.Load() == healed {
			out.Events = []*pb.ClusterEvent{{UnixMs: uint64(time.Now().UnixMilli()), Summary: "Moved a replica of s9 from n4 to n1", Detail: markup}}
		}
	case *pb.BackupStatusResponse:
		out.Catalog = backups()
	case *pb.BalanceStatusResponse:
		out.State = "running"
		out.Recent = []*pb.Operator{{Kind: "transfer", State: "failed", AgeMs: 5000, Reason: "transfer s9 n2 -> n3", Error: "n3 is behind"}}
	case *pb.ListViewsResponse:
		out.Views = []*pb.ViewInfo{{ViewId: "5f0c2a9be1d47c36", Owner: "ada", AgeMs: 180_000, ReadVersion: 1, KeptBytes: map[uint64]uint64{1: 1 << 20, 2: 2 << 20}}}
	case *pb.ListLocksResponse:
		out.Locks = locks()
	case *pb.ListJobsResponse:
		out.Jobs = []*pb.Job{{JobId: 7, State: "running", Spec: &pb.JobSpec{Kind: "move", ShardId: 9, FromNode: lostNode, ToNode: spareNode},
			Steps: []*pb.JobStep{{Name: "snapshot", State: "running", BytesDone: 80 << 20, BytesTotal: 200 << 20}, {Name: "catch up", State: "waiting"}}}}
	default:
		return status.Error(codes.Unimplemented, method)
	}
	return nil
}

// serve starts a console, and returns its URL.
func serve(t *testing.T, backend console.Backend) string {
	c, mux := console.New(console.Config{Backend: backend}), http.NewServeMux()
	for _, r := range c.Routes() {
		mux.Handle(r.Pattern, r.Handler)
	}
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	t.Cleanup(c.Close)
	return server.URL
}

func TestAHundredNodesAndTenThousandShards(t *testing.T) {
	g := generated{self: 1, stage: new(atomic.Int32)}
	p := openTab(t, serve(t, g))
	p.shows("#verdict", "Healthy")
	p.shows("#zones", "34 of 34")
	p.holds(`!document.querySelector('.node')`)
	p.shoot("large zones")
	p.find("#zones a").MustClick()
	p.shows(".node", markup)
	p.holds(`[...document.querySelectorAll('.node canvas')].filter(c => c.height > 20).length === args[0]`, largeNodes)
	p.shows("#missing", `n2 \(restarted`)
	p.shoot("large map")
	p.find("#chart-writes").MustHover()
	p.shows("#tip", `median [\d.]+ ms[^]*p99 [\d.]+ ms`)
	t.Logf("drawing the map takes %.0f ms at best", p.MustEval(`async () => {
		const {drawMap} = await import('/console/static/map.js');
		return Math.min(...Array.from({length: 10}, () => { const from = performance.now(); drawMap(); return performance.now() - from; }));
	}`).Num())

	g.stage.Store(nodeLost)
	p.shows("#verdict", "of 10000 shards have a replica down")
	p.shows("#page", "shards in trouble")
	p.find("#zones a").MustClick()
	p.holds(`document.querySelectorAll('.node').length === 1`)
	p.shoot("large dead")
	p.find("#zones a").MustClick()
	g.stage.Store(healed)
	p.shows("#activity", "from n4 to n1 · "+markup)
	p.holds("flights > 0")

	p.search("s10000")
	p.shows("#panel", "user/10000[^]*/shardd.v1.AdminService/")
	p.escape()
	p.visit("health")
	p.shows("#page", `The other \d+ checks pass`)
	p.shoot("large health")
	p.visit("heat")
	p.find("#heat").MustHover()
	p.shows("#tip", "requests per second[^]*user/04")
	p.shoot("large heat")
	p.visit("jobs")
	p.shows(".job", "80.0 MiB of 200.0 MiB[^]*shardctl jobs cancel j7")
	p.shoot("large jobs")
	p.visit("backups")
	p.shows("#page", "backup of all keys is 2 h old[^]*running[^]*3,100 of 10,000 shards[^]*1.2 TiB[^]*AccessDenied")
	p.shoot("large backups")
}
