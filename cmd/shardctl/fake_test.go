package main

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/rpcserver"
	"github.com/shardd/shardd/internal/verdict"
)

// fakeCluster answers the calls about jobs. What becomes of a job is told by its shard: 13 fails, 14 is cancelled by
// someone else, 15 is refused, 16 never ends, verify of 17 finds something; all others are done. Every request moves a
// job a step on.
type fakeCluster struct {
	sharddv1.UnimplementedAdminServiceServer
	addr string
	mu   sync.Mutex
	jobs []*sharddv1.Job
	// every third request about a job finds no leader of the meta shard
	asked     int
	undrained uint64
	limits    [2]uint64
	latencies uint64 // calls of Latency
	usages    uint64 // of AccessUsage
	driver    fakeDriver
	access    fakeAccess
	upgrade   struct {
		paused, asked bool
		looks         int // since it was finalized
	}
}

const (
	fails, cancelledByOther, refused, neverEnds, differs = 13, 14, 15, 16, 17
)

func (f *fakeCluster) StartJob(_ context.Context, r *sharddv1.StartJobRequest) (*sharddv1.StartJobResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if r.GetSpec().GetShardId() == refused {
		return nil, status.Error(codes.FailedPrecondition, "s15 is being moved by j1: wait for it or cancel it")
	}
	j := &sharddv1.Job{Spec: r.GetSpec(), State: admin.JobRunning}
	for _, name := range []string{"add learner", "snapshot", "catch up"} {
		j.Steps = append(j.Steps, &sharddv1.JobStep{Name: name, State: "waiting"})
	}
	j.Steps[1].BytesTotal = 64 << 20
	if r.GetDryRun() {
		return &sharddv1.StartJobResponse{Job: j}, nil
	}
	j.StartedUnixMs, j.UpdatedUnixMs = 1000, 1000
	f.jobs = append(f.jobs, j)
	j.JobId = uint64(len(f.jobs))
	return &sharddv1.StartJobResponse{Job: proto.CloneOf(j)}, nil
}

func (f *fakeCluster) find(id uint64) (*sharddv1.Job, error) {
	if id == 0 || id > uint64(len(f.jobs)) {
		return nil, status.Errorf(codes.NotFound, "no job j%d", id)
	}
	return f.jobs[id-1], nil
}

func (f *fakeCluster) GetJob(_ context.Context, r *sharddv1.GetJobRequest) (*sharddv1.GetJobResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	j, err := f.find(r.GetJobId())
	if err != nil {
		return nil, err
	}
	if f.asked++; f.asked%3 == 0 {
		return nil, status.Error(codes.Unavailable, "the meta shard has no leader")
	}
	f.step(j)
	return &sharddv1.GetJobResponse{Job: proto.CloneOf(j)}, nil
}

func (f *fakeCluster) step(j *sharddv1.Job) {
	if admin.Ended(j) {
		return
	}
	end := func(state, why string) {
		j.State, j.Error, j.EndedUnixMs = state, why, j.UpdatedUnixMs
	}
	j.UpdatedUnixMs += 1000
	shard := j.GetSpec().GetShardId()
	if j.State == admin.JobCancelling {
		end(admin.JobCancelled, "as asked")
		return
	}
	for i, s := range j.GetSteps() {
		switch {
		case s.State == "done":
			continue
		case s.State == "waiting":
			s.State = "running"
			return
		case shard == neverEnds:
			return
		case i == 1 && shard == fails:
			s.State = "failed"
			end(admin.JobFailed, "n4 has no room for a snapshot of 64.0 MiB: free space there")
			return
		case i == 1 && shard == cancelledByOther:
			end(admin.JobCancelled, "")
			return
		}
		s.State, s.BytesDone = "done", s.BytesTotal
		return
	}
	if shard == differs {
		j.Findings = []string{`s17: n2 and n3 differ at applied index 812, first in ["k1", "k2")`}
	}
	end(admin.JobDone, "")
}

func (f *fakeCluster) ListJobs(_ context.Context, r *sharddv1.ListJobsRequest) (*sharddv1.ListJobsResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	resp := &sharddv1.ListJobsResponse{}
	for i := len(f.jobs) - 1; i >= 0; i-- {
		if !r.GetRunning() || !admin.Ended(f.jobs[i]) {
			resp.Jobs = append(resp.Jobs, proto.CloneOf(f.jobs[i]))
		}
	}
	return resp, nil
}

func (f *fakeCluster) CancelJob(_ context.Context, r *sharddv1.CancelJobRequest) (*sharddv1.CancelJobResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	j, err := f.find(r.GetJobId())
	if err != nil {
		return nil, err
	}
	if !admin.Ended(j) {
		j.State = admin.JobCancelling
	}
	return &sharddv1.CancelJobResponse{Job: proto.CloneOf(j)}, nil
}

func (f *fakeCluster) Undrain(_ context.Context, r *sharddv1.UndrainRequest) (*sharddv1.UndrainResponse, error) {
	if r.GetNodeId() > 3 {
		return nil, status.Errorf(codes.NotFound, "no node n%d", r.GetNodeId())
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.undrained = r.GetNodeId()
	return &sharddv1.UndrainResponse{}, nil
}

func (f *fakeCluster) NodeStatus(context.Context, *sharddv1.NodeStatusRequest) (*sharddv1.NodeStatusResponse, error) {
	return &sharddv1.NodeStatusResponse{ClusterId: "c", NodeId: 1, Address: f.addr}, nil
}

func (f *fakeCluster) Diagnose(ctx context.Context, _ *sharddv1.DiagnoseRequest) (*sharddv1.DiagnoseResponse, error) {
	st, err := f.NodeStatus(ctx, nil)
	return &sharddv1.DiagnoseResponse{Status: st}, err
}

func (f *fakeCluster) ListLocks(context.Context, *sharddv1.ListLocksRequest) (*sharddv1.ListLocksResponse, error) {
	return &sharddv1.ListLocksResponse{}, nil
}

func (f *fakeCluster) ListNodes(context.Context, *sharddv1.ListNodesRequest) (*sharddv1.ListNodesResponse, error) {
	return &sharddv1.ListNodesResponse{Nodes: f.nodes()}, nil
}

func (f *fakeCluster) nodes() []*sharddv1.NodeInfo {
	notUpgraded := &sharddv1.Versions{Least: 1, Greatest: 1, Accepted: 1}
	return []*sharddv1.NodeInfo{
		{NodeId: 1, Address: f.addr, Alive: true, MetaLeader: true, Replicas: 3, Leaders: 2, DiskBytes: 5 << 20,
			DiskFreeBytes: 7 << 30, DiskLevel: "ok", Draining: "none", CpuMillis: 420, ShardBytes: 300 << 20,
			Load:   &sharddv1.Load{Reads: 12000, Writes: 345, ReadBytes: 12 << 20, WriteBytes: 350 << 10, CpuMicros: 410000},
			Labels: map[string]string{"zone": "a"}, Versions: &sharddv1.Versions{Least: 1, Greatest: 2, Accepted: 1}},
		{NodeId: 2, Address: "127.0.0.1:1", LastSeenMs: 61000, Replicas: 2, DiskFreeBytes: 1 << 30, DiskLevel: "ok", Versions: notUpgraded},
		{NodeId: 3, Address: f.addr, Alive: true, Replicas: 3, DiskFreeBytes: 90 << 20, DiskLevel: "low",
			Draining: "leaders", Unhealthy: "disk stalled for 3s", Commission: "decommissioning",
			Load: &sharddv1.Load{Reads: 0.25}, Versions: notUpgraded},
	}
}

func (f *fakeCluster) ClusterStatus(_ context.Context, req *sharddv1.ClusterStatusRequest) (*sharddv1.ClusterStatusResponse, error) {
	tally := verdict.NewTally(f.nodes(), req.SilentNodes)
	for _, s := range f.shards() {
		tally.Adder(s)(s.ShardId)
	}
	return &sharddv1.ClusterStatusResponse{Details: tally.Details, ClusterId: "c", Nodes: f.nodes(), Shards: 3, ShardsUnderReplicated: 1,
		MetaLeader: 1, ClusterVersion: 1}, nil
}

func (f *fakeCluster) shards() []*sharddv1.ShardInfo {
	return []*sharddv1.ShardInfo{
		{ShardId: 1, Start: []byte{3}, End: []byte{4}, Replicas: []*sharddv1.ReplicaInfo{
			{ReplicaId: 1, NodeId: 1, Role: "voter"}}, Leader: 1, Term: 5},
		{ShardId: 2, Start: []byte{2}, End: []byte("\x02m"), Replicas: []*sharddv1.ReplicaInfo{
			{ReplicaId: 1, NodeId: 1, Role: "voter"}, {ReplicaId: 2, NodeId: 2, Role: "voter"}}, Leader: 1, Term: 5, SizeBytes: 256 << 20, Rule: "default",
			Load: &sharddv1.Load{Reads: 12000, Writes: 345, ReadBytes: 12 << 20, WriteBytes: 350 << 10, CpuMicros: 410000}},
		{ShardId: 3, Start: []byte("\x02m"), End: []byte{3}, ConfVer: 4, Version: 1, Replicas: []*sharddv1.ReplicaInfo{
			{ReplicaId: 1, NodeId: 1, Role: "outgoing"}, {ReplicaId: 2, NodeId: 3, Role: "incoming"},
			{ReplicaId: 3, NodeId: 1, Role: "learner"}}, Leader: 1, Term: 6, SizeBytes: 12 << 20, Rule: "users in two zones",
			Load: &sharddv1.Load{Writes: 7}, MergingInto: 2, HotKey: []byte("\x02m 1"), ChangedMsAgo: 7384000},
	}
}

func (f *fakeCluster) ListShards(context.Context, *sharddv1.ListShardsRequest) (*sharddv1.ListShardsResponse, error) {
	return &sharddv1.ListShardsResponse{Shards: f.shards()}, nil
}

func (f *fakeCluster) DescribeShard(
	context.Context, *sharddv1.DescribeShardRequest) (*sharddv1.DescribeShardResponse, error) {
	return &sharddv1.DescribeShardResponse{Shard: f.shards()[2], Replicas: []*sharddv1.ReplicaStatus{
		{NodeId: 1, ReplicaId: 1, Role: "outgoing", RaftState: "leader", Lease: true, Term: 6, Commit: 90, Applied: 90, FirstIndex: 20,
			LastIndex: 95, LogBytes: 70 << 10, DataBytes: 12 << 20, Progress: []*sharddv1.FollowerProgress{
				{ReplicaId: 1, Match: 95, Next: 96, State: "replicate", RecentActive: true},
				{ReplicaId: 2, Match: 90, Next: 96, State: "replicate", RecentActive: true},
				{ReplicaId: 3, Next: 1, State: "snapshot", PendingSnapshot: 88, RecentActive: true}}},
		{NodeId: 3, ReplicaId: 2, Role: "incoming", RaftState: "follower", Term: 6, Commit: 90, Applied: 90, FirstIndex: 91,
			LastIndex: 90, DataBytes: 12 << 20},
		{NodeId: 1, ReplicaId: 3, Role: "learner", Term: 6, Uninitialised: true},
	}}, nil
}

func (f *fakeCluster) ListSnapshots(
	context.Context, *sharddv1.ListSnapshotsRequest) (*sharddv1.ListSnapshotsResponse, error) {
	return &sharddv1.ListSnapshotsResponse{Snapshots: []*sharddv1.SnapshotProgress{{ShardId: 3, FromNode: 1, ToNode: 3,
		ToReplicaId: 4, Sending: true, Phase: "streaming", BytesDone: 3 << 20, BytesTotal: 12 << 20, BytesPerSecond: 1 << 20,
		ElapsedMs: 3000, Priority: "rebalance"}}}, nil
}

// Latency has twice as many samples at every second call, so that a look over some time finds a difference.
func (f *fakeCluster) Latency(context.Context, *sharddv1.LatencyRequest) (*sharddv1.LatencyResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	n := 1 + f.latencies%2
	f.latencies++
	return &sharddv1.LatencyResponse{NodeId: 1, Incarnation: 5, Bounds: []float64{0.001, 0.002, 0.004},
		Yields: []*sharddv1.BackgroundYield{{Work: "backup", Cause: "disk", Seconds: 1.5 * float64(n)}, {Work: "scan", Cause: "cpu", Seconds: 7}},
		Stages: []*sharddv1.StageLatency{
			{Operation: "write", Stage: "queue", Count: 10 * n, Seconds: 0.005 * float64(n), Buckets: []uint64{10 * n, 0, 0, 0}},
			{Operation: "write", Stage: "commit", Count: 10 * n, Seconds: 0.03 * float64(n), Buckets: []uint64{0, 5 * n, 4 * n, n}},
			{Operation: "read", Stage: "total", Count: 4, Seconds: 0.002, Buckets: []uint64{4, 0, 0, 0}},
		}}, nil
}

func (f *fakeCluster) Liveness(context.Context, *sharddv1.LivenessRequest) (*sharddv1.LivenessResponse, error) {
	heard := uint64(45)
	return &sharddv1.LivenessResponse{NodeId: 1, Incarnation: 5, SupportMs: 800, QuietMs: 640,
		Peers: []*sharddv1.PeerLiveness{
			{NodeId: 2, Incarnation: 0, SharesShards: true, PendingHints: 3},
			{NodeId: 3, Incarnation: 7, HeardMsAgo: &heard, SharesShards: true,
				Gives: &sharddv1.Support{Incarnation: 5, Epoch: 2, LeftMs: 755},
				Has:   &sharddv1.Support{Incarnation: 7, Epoch: 1, LeftMs: 612}},
		}}, nil
}

func (f *fakeCluster) SetSnapshotLimits(
	_ context.Context, r *sharddv1.SetSnapshotLimitsRequest) (*sharddv1.SetSnapshotLimitsResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for i, v := range []uint64{r.GetSendBytesPerSecond(), r.GetReceiveBytesPerSecond()} {
		if v > 0 {
			f.limits[i] = v
		}
	}
	return &sharddv1.SetSnapshotLimitsResponse{SendBytesPerSecond: f.limits[0], ReceiveBytesPerSecond: f.limits[1]}, nil
}

// serveFake serves a fake cluster until the test ends and returns its address.
func serveFake(t *testing.T, lis net.Listener) string {
	return serveAdmin(t, lis, &fakeCluster{addr: lis.Addr().String(), limits: [2]uint64{64 << 20, 64 << 20}})
}

// serveAdmin serves an admin service until the test ends and returns its address.
func serveAdmin(t *testing.T, lis net.Listener, service sharddv1.AdminServiceServer) string {
	s := grpc.NewServer(rpcserver.Options()...)
	sharddv1.RegisterAdminServiceServer(s, service)
	served := make(chan error, 1)
	go func() { served <- s.Serve(lis) }()
	t.Cleanup(func() {
		s.Stop()
		if err := <-served; err != nil {
			t.Errorf("serve: %v", err)
		}
	})
	return lis.Addr().String()
}

// fakeEnv returns the variables of a script with a fake cluster at addr. The first endpoint is down.
func fakeEnv(addr, gone string) map[string]string {
	return map[string]string{"SHARDCTL_ENDPOINTS": gone + "," + addr, "GONE": gone, "ADDR": addr}
}

func TestScriptsWithAFakeCluster(t *testing.T) {
	runScripts(t, "testdata/fake", func(s site, _ string) map[string]string { return fakeEnv(serveFake(s.t, s.listen()), s.refusing()) })
}

// These scripts run on the real clock, because they give a real process a terminal, a signal or a time zone.
func TestScriptsWithARealProcess(t *testing.T) {
	gone := refusing(t)
	testscript.Run(t, testscript.Params{Dir: "testdata/process", UpdateScripts: *update, RequireExplicitExec: true,
		Setup: func(env *testscript.Env) error {
			lis, err := net.Listen("tcp", "127.0.0.1:0") // each script has its own cluster, so that the ids of its jobs are known
			if err != nil {
				return err
			}
			for name, value := range fakeEnv(serveFake(t, lis), gone) {
				env.Setenv(name, value)
			}
			return nil
		}})
}

// fakeDriver is the state of the placement driver of a fakeCluster, guarded by its mutex.
type fakeDriver struct {
	paused   []string
	set      *sharddv1.BalanceLimits
	rules    string
	revision uint64
	recovery fakeRecovery
}

// before is a moment of the past, far enough from the next unit that a slow test shows the same age.
func before(d time.Duration) uint64 { return uint64(time.Now().Add(-d - 20*time.Second).UnixMilli()) }

func (f *fakeCluster) Why(_ context.Context, r *sharddv1.WhyRequest) (*sharddv1.WhyResponse, error) {
	switch {
	case r.GetShardId() == 99:
		return nil, status.Error(codes.NotFound, "no shard s99")
	case r.GetNodeId() != 0:
		return &sharddv1.WhyResponse{Summary: "n1: up, 3 replicas, 2 leaders, disk 5.0 MiB used and 7.0 GiB free"}, nil
	case r.GetOperatorId() != 0:
		return &sharddv1.WhyResponse{Summary: "move s2 from n2 to n4: running, waits for the snapshot",
			Past: []*sharddv1.Decision{{UnixMs: before(3 * time.Minute), By: "rules", Outcome: "begun: n2 is in the zone of n1",
				OperatorId: r.GetOperatorId()}}}, nil
	}
	considered := []*sharddv1.Candidate{
		{What: "n4", Verdict: "chosen", Score: 0.91234, Detail: "zone c, fewest replicas"},
		{What: "n3", Verdict: "disk-low", Detail: "90.0 MiB free"},
		{What: "n1", Verdict: "has-replica"}}
	return &sharddv1.WhyResponse{
		Summary: "[first, m) on n1 n2, led by n1: short of a voter, n2 is down for 1m1s",
		Now: []*sharddv1.Decision{{By: "checks", Outcome: "as of now", Candidates: []*sharddv1.Candidate{
			{What: "replicas", Detail: "2 of 3 voters are up"}, {What: "rule", Detail: "default holds"}}}, {By: "replicas", Subject: "s2", Outcome: "would replace n2 by n4 once n2 is down for 5m0s",
			Candidates: considered}, {By: "merges", Subject: "s2", Outcome: "not small: 256.0 MiB"}},
		Past: []*sharddv1.Decision{
			{UnixMs: before(5 * time.Minute), By: "leaders", Outcome: "moved leadership from n2 to n1", OperatorId: admin.FirstTransfer + 8},
			{UnixMs: before(3 * time.Hour), By: "splits", Outcome: "split at m into s2 and s3", OperatorId: 7,
				Candidates: []*sharddv1.Candidate{{What: "m", Verdict: "chosen", Detail: "half the bytes"}}}}}, nil
}

func (f *fakeCluster) BalanceStatus(
	context.Context, *sharddv1.BalanceStatusRequest) (*sharddv1.BalanceStatusResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return &sharddv1.BalanceStatusResponse{State: "running", Term: 5, Rounds: 1204, LastRoundMicros: 1340,
		Running: []*sharddv1.Operator{{OperatorId: 9, Kind: "move", ShardId: 2, Reason: "move s2 n2 -> n4; rules: n2 is in the zone of n1",
			Step: "snapshot", AgeMs: 61000, Bytes: 256 << 20, State: "running"}},
		Recent: []*sharddv1.Operator{
			{OperatorId: admin.FirstTransfer + 8, Kind: "transfer", ShardId: 3, Reason: "n1 leads 2 more than n3", AgeMs: 140000, State: "done"},
			{OperatorId: 5, Kind: "split", ShardId: 2, Reason: "2.0 GiB is over 256.0 MiB", AgeMs: 7200000, State: "failed",
				Error: "the shard is joint"}},
		Limits: f.balanceLimits(), Problems: []*sharddv1.Count{{What: "short of voters", Count: 1}, {What: "over size"}},
		ReplicaSpread: 2, LeaderSpread: 1, Paused: f.driver.paused}, nil
}

// balanceLimits are those in force; the caller holds the lock.
func (f *fakeCluster) balanceLimits() *sharddv1.BalanceLimits {
	l := &sharddv1.BalanceLimits{Operators: 16, NodeSnapshots: 2, NodeTransfers: 4, DownAfterMs: 300000,
		SplitBytes: 256 << 20, MergeBytes: 64 << 20, MergeAgeMs: 600000, SplitRequests: 2500}
	if f.driver.set != nil {
		proto.Merge(l, f.driver.set)
	}
	return l
}

func (f *fakeCluster) SetBalance(_ context.Context, r *sharddv1.SetBalanceRequest) (*sharddv1.SetBalanceResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, p := range r.GetPause() {
		if !slices.Contains(f.driver.paused, p) {
			f.driver.paused = append(f.driver.paused, p)
		}
	}
	f.driver.paused = slices.DeleteFunc(f.driver.paused, func(p string) bool {
		return slices.Contains(r.GetResume(), p) || slices.Contains(r.GetResume(), admin.PartAll)
	})
	if r.GetLimits() != nil {
		f.driver.set = r.GetLimits()
	}
	if r.GetResetSplitBytes() {
		f.driver.set = nil
	}
	limits := f.balanceLimits()
	limits.SplitBytesReason = "automatic"
	if f.driver.set.GetSplitBytes() != 0 {
		limits.SplitBytesReason = "set for the cluster"
	}
	return &sharddv1.SetBalanceResponse{Limits: limits, Paused: f.driver.paused}, nil
}

func (f *fakeCluster) Simulate(_ context.Context, r *sharddv1.SimulateRequest) (*sharddv1.SimulateResponse, error) {
	if r.GetLose() == "zone=nowhere" {
		return nil, status.Error(codes.NotFound, "no node has the label zone=nowhere")
	}
	resp := &sharddv1.SimulateResponse{Bytes: 512 << 20, TookMs: 190000, MovesTotal: 3, Moves: []*sharddv1.SimulatedMove{
		{AtMs: 1000, Kind: "move", ShardId: 2, FromNode: 1, ToNode: 4, Bytes: 256 << 20, Reason: "n4 has no replica"},
		{AtMs: 1500, Kind: "transfer", ShardId: 3, FromNode: 1, ToNode: 3, Reason: "n1 leads 2 more than n3"}},
		Nodes: []*sharddv1.SimulatedNode{
			{NodeId: 1, Labels: "zone=a", ReplicasBefore: 3, ReplicasAfter: 2, LeadersBefore: 2, LeadersAfter: 1,
				BytesBefore: 300 << 20, BytesAfter: 44 << 20},
			{NodeId: 4, Labels: strings.Join(r.GetAddNodes(), " "), ReplicasAfter: 2, BytesAfter: 256 << 20, Note: "new"}}}
	if r.GetLose() != "" {
		resp.Unfinished, resp.Problems = true, []string{"s1 has lost 2 of 3 voters: " + r.GetLose()}
	}
	return resp, nil
}

func (f *fakeCluster) GetZones(context.Context, *sharddv1.GetZonesRequest) (*sharddv1.GetZonesResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return &sharddv1.GetZonesResponse{Yaml: cmp.Or(f.driver.rules, "default:\n  replicas: 3\n"),
		Revision: f.driver.revision}, nil
}

// ApplyZones takes any text for rules but "bad"; text with "race" finds that the rules were changed when it is applied.
func (f *fakeCluster) ApplyZones(_ context.Context, r *sharddv1.ApplyZonesRequest) (*sharddv1.ApplyZonesResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if strings.Contains(r.GetYaml(), "bad") {
		return nil, status.Error(codes.InvalidArgument, `line 2: unknown field "replicsa": did you mean "replicas"?`)
	}
	if !r.GetDryRun() && (strings.Contains(r.GetYaml(), "race") || r.GetRevision() != f.driver.revision) {
		return nil, status.Errorf(codes.FailedPrecondition, "the rules have revision %d by now, not %d: look again",
			f.driver.revision+1, r.GetRevision())
	}
	resp := &sharddv1.ApplyZonesResponse{Revision: f.driver.revision}
	if r.GetYaml() == f.driver.rules {
		return resp, nil
	}
	resp.Diff = []string{"default: replicas 3 becomes 5", `new: "users" (keys user/ .. user0)`}
	resp.Warnings = []string{"warning: line 2: default: 5 replicas on 3 nodes: shards have fewer until more nodes join"}
	if strings.Contains(r.GetYaml(), "never") {
		resp.Warnings = []string{"error: line 4: users: wants 3 voters, on nodes with pool=meta, of which 2 exist"}
	}
	if !r.GetDryRun() {
		f.driver.rules, f.driver.revision = r.GetYaml(), f.driver.revision+1
		resp.Revision = f.driver.revision
	}
	return resp, nil
}

func (f *fakeCluster) ExplainZones(
	_ context.Context, r *sharddv1.ExplainZonesRequest) (*sharddv1.ExplainZonesResponse, error) {
	return &sharddv1.ExplainZonesResponse{Rule: "default (3 replicas, spread over zone)", Replicas: []*sharddv1.ExplainedReplica{
		{NodeId: 1, Role: "voter", Labels: "zone=a", Why: "counts for zone a", Fits: true},
		{NodeId: 2, Role: "voter", Labels: "zone=a", Why: "zone a has one already"}},
		Problems: []string{"1 voter is missing", "n1 and n2 share zone a"},
		Others: []*sharddv1.Candidate{{What: "n3", Verdict: "disk-low", Detail: "90.0 MiB free"},
			{What: "n4", Verdict: "none", Detail: "would fit"}},
		Spread: []string{"zone: 1 of 2 different", "host: 2 of 2"}}, nil
}

func (f *fakeCluster) ShardLog(_ context.Context, r *sharddv1.ShardLogRequest) (*sharddv1.ShardLogResponse, error) {
	if r.GetShardId() == 99 {
		return nil, status.Error(codes.NotFound, "no shard s99, and none of that id is remembered")
	}
	return &sharddv1.ShardLogResponse{Events: []*sharddv1.ShardEvent{
		{UnixMs: before(72 * time.Hour), Kind: "split-from", OtherShardId: 2, Detail: "at m, 256.0 MiB each"},
		{UnixMs: before(time.Hour), Kind: "replica", Detail: "n4 for n2: n2 is in the zone of n1"},
		{UnixMs: before(4 * time.Minute), Kind: "leader", Detail: "n1 in term 6, before n3"}}}, nil
}

// DecommissionNode of n3 is blocked, that of n9 unknown; that of n2 begins a job.
func (f *fakeCluster) DecommissionNode(
	_ context.Context, r *sharddv1.DecommissionNodeRequest) (*sharddv1.DecommissionNodeResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if r.GetNodeId() > 4 {
		return nil, status.Errorf(codes.NotFound, "no node n%d", r.GetNodeId())
	}
	resp := &sharddv1.DecommissionNodeResponse{Replicas: 12, Leaders: 5, Bytes: 3 << 30, TookMs: 100000}
	if r.GetNodeId() == 3 {
		resp.Blocked = []string{"s2: the rule default wants 3 zones, n3 is the last node of zone c: start a node with the " +
			"label zone=c, or change the rule"}
	}
	j := &sharddv1.Job{Spec: &sharddv1.JobSpec{Kind: admin.KindDecommission, FromNode: r.GetNodeId(), Origin: "user"},
		State: admin.JobRunning, Steps: []*sharddv1.JobStep{{Name: "replicas", State: "waiting", Total: 12}}}
	if !r.GetDryRun() {
		j.StartedUnixMs, j.UpdatedUnixMs = 1000, 1000
		f.jobs = append(f.jobs, j)
		j.JobId = uint64(len(f.jobs))
	}
	resp.Job = proto.CloneOf(j)
	return resp, nil
}

func (f *fakeCluster) RecommissionNode(
	_ context.Context, r *sharddv1.RecommissionNodeRequest) (*sharddv1.RecommissionNodeResponse, error) {
	if r.GetNodeId() != 3 {
		return nil, status.Errorf(codes.FailedPrecondition, "n%d is in commission", r.GetNodeId())
	}
	return &sharddv1.RecommissionNodeResponse{}, nil
}

func (f *fakeCluster) RemoveNode(_ context.Context, r *sharddv1.RemoveNodeRequest) (*sharddv1.RemoveNodeResponse, error) {
	if !r.GetDead() && r.GetNodeId() != 2 {
		return nil, status.Error(codes.FailedPrecondition, fmt.Sprintf("n%d holds 3 replicas: `shardctl nodes decommission "+
			"n%[1]d` moves them away; --dead if it is lost", r.GetNodeId()))
	}
	if r.GetDead() {
		return &sharddv1.RemoveNodeResponse{Shards: 3}, nil
	}
	return &sharddv1.RemoveNodeResponse{}, nil
}

func (f *fakeCluster) Top(_ context.Context, r *sharddv1.TopRequest) (*sharddv1.TopResponse, error) {
	shards := f.shards()
	if r.GetBy() == admin.BySize {
		slices.SortFunc(shards, func(a, b *sharddv1.ShardInfo) int { return int(b.GetSizeBytes()) - int(a.GetSizeBytes()) })
	}
	if n := int(r.GetShards()); n > 0 {
		shards = shards[:min(n, len(shards))]
	}
	return &sharddv1.TopResponse{Nodes: f.nodes(), Shards: shards, ShardCount: 3,
		Total: &sharddv1.Load{Reads: 12000, Writes: 352, ReadBytes: 12 << 20, WriteBytes: 357 << 10, CpuMicros: 410000}}, nil
}

func (f *fakeCluster) HotKeys(_ context.Context, r *sharddv1.HotKeysRequest) (*sharddv1.HotKeysResponse, error) {
	if r.GetShardId() != 3 {
		return &sharddv1.HotKeysResponse{Sampled: 512, NodeId: 1}, nil
	}
	return &sharddv1.HotKeysResponse{Sampled: 4096, NodeId: 1, Keys: []*sharddv1.HotKey{
		{Key: []byte("\x02m 1"), Share: 0.8123, Error: 0.002}, {Key: []byte("\x02m2"), Share: 0.031, Error: 0.04}}}, nil
}

// HotMap is a busy range, a load that climbs through the keys, and a burst; the first tenth is unknown.
func (f *fakeCluster) HotMap(_ context.Context, r *sharddv1.HotMapRequest) (*sharddv1.HotMapResponse, error) {
	m := &sharddv1.HotMapResponse{Unit: map[string]string{"bytes": "bytes per second", "cpu": "microseconds of processor " +
		"per second"}[r.GetBy()]}
	m.Unit = cmp.Or(m.Unit, "requests per second")
	rows, columns := int(r.GetRows()), int(r.GetColumns())
	for row := range rows + 1 {
		m.Bounds = append(m.Bounds, fmt.Appendf(nil, "\x02user%04d", row*10000/rows))
	}
	m.Bounds[0], m.Bounds[rows] = []byte{2}, []byte{3}
	start := time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC).UnixMilli()
	for c := range columns {
		m.Times = append(m.Times, uint64(start)+r.GetBackMs()*uint64(c+1)/uint64(columns))
	}
	for row := range rows {
		for c := range columns {
			v := 2.0
			switch {
			case c < columns/10:
				v = -1
			case row == rows/4:
				v = 900
			case row == c*rows/columns:
				v = 300
			case c == columns*2/3:
				v = 1250
			case row > rows*3/4:
				v = 0
			}
			m.Cells = append(m.Cells, v)
		}
	}
	return m, nil
}

// fakeRecovery is the recovery of a fakeCluster, guarded by its mutex: every request moves it a step on.
type fakeRecovery struct {
	now   *sharddv1.RecoverQuorumResponse
	asked int
}

// RecoverQuorum of n2 and n3 recovers two shards; with n4 among the failed one of them fails, with n5 it never ends.
// Without n3 no shard has lost its quorum; n1 is alive. With n6 a faulted replica on n4 is all that is left of s3.
func (f *fakeCluster) RecoverQuorum(
	_ context.Context, r *sharddv1.RecoverQuorumRequest) (*sharddv1.RecoverQuorumResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	rec := &f.driver.recovery
	if rec.now == nil {
		rec.now = &sharddv1.RecoverQuorumResponse{}
	}
	failed := r.GetFailedNodes()
	switch r.GetAction() {
	case "plan":
		resp := &sharddv1.RecoverQuorumResponse{FailedNodes: failed}
		if slices.Contains(failed, 1) {
			resp.Problems = []string{"n1 is alive, it answered 2s ago: stop it first if its data is to be given up"}
		}
		if slices.Contains(failed, 3) {
			resp.PlanToken, resp.Shards = "token", fakeLostShards()
		}
		if slices.Contains(failed, 6) && !r.GetGiveUpDamaged() {
			resp.PlanToken, resp.Problems = "", []string{fakeDamaged}
		}
		return resp, nil
	case "start":
		if r.GetPlanToken() != "token" {
			return nil, status.Error(codes.FailedPrecondition, "the cluster has changed since the plan")
		}
		if slices.Contains(failed, 6) && !r.GetGiveUpDamaged() {
			return nil, status.Error(codes.FailedPrecondition, "not as things are: "+fakeDamaged)
		}
		if rec.now.GetStage() == "" || rec.now.GetStage() == admin.RecoverDone {
			*rec = fakeRecovery{now: &sharddv1.RecoverQuorumResponse{PlanToken: "token", Stage: admin.RecoverFence,
				FailedNodes: failed, Shards: fakeLostShards()}}
		}
	case "cancel":
		if rec.now.GetStage() == "" {
			return nil, status.Error(codes.FailedPrecondition, "no recovery is in progress")
		}
		resp := proto.CloneOf(rec.now)
		resp.Stage, rec.now.Stage = "stopped", ""
		return resp, nil
	default:
		if !slices.Contains([]string{admin.RecoverFence, admin.RecoverMeta, admin.RecoverShards}, rec.now.GetStage()) || slices.Contains(rec.now.GetFailedNodes(), 5) {
			break
		}
		if rec.asked++; rec.asked%3 == 0 {
			return nil, status.Error(codes.Unavailable, "the connection broke")
		}
		rec.step()
	}
	return proto.CloneOf(rec.now), nil
}

const fakeDamaged = "n4 has replica s3/2 of a range that would begin anew, empty. It is faulted (a block is damaged): start n4 " +
	"again, or add --give-up-damaged to lose what it has"

func fakeLostShards() []*sharddv1.RecoverShard {
	return []*sharddv1.RecoverShard{
		{ShardId: 2, Start: []byte{2}, End: []byte("\x02m"), Survivor: 1, Applied: 812, Commit: 812, LastIndex: 815,
			Loss: "writes after index 815, which only n2 and n3 had", State: "waiting"},
		{ShardId: 3, Start: []byte("\x02m"), End: []byte{3}, Loss: "all of it: no replica is left", State: "waiting",
			Dropped: []uint64{4}}}
}

func (rec *fakeRecovery) step() {
	n := rec.now
	switch {
	case n.GetStage() == admin.RecoverFence:
		n.Stage = admin.RecoverMeta
	case n.GetStage() == admin.RecoverMeta:
		n.Stage = admin.RecoverShards
		n.Shards[0].State = "done"
	case n.GetStage() == admin.RecoverShards:
		n.Stage = admin.RecoverDone
		n.Shards[1].State = "done"
		if slices.Contains(n.GetFailedNodes(), 4) {
			n.Shards[1].State, n.Shards[1].Error = "failed", "n1 has no room"
		}
	}
}

// ThawShard knows s13, which is frozen, and s15, of which nobody can tell.
func (f *fakeCluster) ThawShard(_ context.Context, r *sharddv1.ThawShardRequest) (*sharddv1.ThawShardResponse, error) {
	switch r.GetShardId() {
	case fails:
		return &sharddv1.ThawShardResponse{Thawed: true, MergeId: 9, IntoShardId: 12}, nil
	case refused:
		return nil, status.Error(codes.FailedPrecondition, "s15 stays frozen: its replica on n3 is needed to know")
	}
	return &sharddv1.ThawShardResponse{}, nil
}

// The fake cluster is at version 1 and can go to 2: the first look after finalizing finds it on the way, the next one there.

func (f *fakeCluster) ClusterVersion(context.Context, *sharddv1.ClusterVersionRequest) (*sharddv1.ClusterVersionResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.versionState(), nil
}

func (f *fakeCluster) versionState() *sharddv1.ClusterVersionResponse {
	v := &sharddv1.ClusterVersionResponse{Cluster: 1, Accepted: 1, Next: 2, Paused: f.upgrade.paused}
	switch {
	case f.upgrade.looks == 1:
		v.Accepted = 2
	case f.upgrade.looks > 1:
		v.Cluster, v.Accepted = 2, 2
	case !f.upgrade.paused:
		v.RaiseInMs = 431_000
	}
	if f.upgrade.looks > 0 {
		f.upgrade.looks++
	}
	return v
}

func (f *fakeCluster) SetClusterVersion(_ context.Context, r *sharddv1.SetClusterVersionRequest) (
	*sharddv1.SetClusterVersionResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if r.Paused != nil {
		f.upgrade.paused = *r.Paused
	}
	if r.Finalize && f.upgrade.looks == 0 {
		if !f.upgrade.asked {
			f.upgrade.asked = true
			return nil, status.Error(codes.FailedPrecondition, "the cluster stays at version 1: n2 (127.0.0.1:1) does not report: "+
				"start it, or remove it if it is gone for good")
		}
		f.upgrade.looks = 1
	}
	return &sharddv1.SetClusterVersionResponse{State: f.versionState()}, nil
}
