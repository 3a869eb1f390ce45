package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/health"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/shard/liveness"
	"github.com/shardd/shardd/snapshotter"
)

// NodeStatus implements AdminService; it works without an ident.
func (s *adminService) NodeStatus(context.Context, *pb.NodeStatusRequest) (*pb.NodeStatusResponse, error) {
	n := s.n
	free, disk := n.eng.DiskStats()
	resp := &pb.NodeStatusResponse{
		Address: n.addr, Version: n.cfg.Version, Labels: n.cfg.Labels, Waiting: n.waiting(),
		UptimeMs: uint64((n.cfg.Clock.Boot() - n.born).Milliseconds()), GoHeapBytes: heapBytes(), DiskBytes: disk,
		CpuMs: cpuMS(), DiskFreeBytes: free, DiskLevel: n.diskLevel(), Versions: n.versions.Message(),
		Tls: n.secure.status(), Name: n.cfg.Name,
	}
	if id, ok := n.eng.Ident(); ok {
		resp.ClusterId, resp.NodeId, resp.Incarnation = id.Cluster.String(), uint64(id.Store), id.Incarnation
	}
	if m := n.member.Load(); m != nil {
		for _, sum := range m.store.Summaries() {
			resp.Replicas++
			if sum.Leads {
				resp.Leaders++
			}
		}
	}
	return resp, nil
}

// Latency implements AdminService.
func (s *adminService) Latency(context.Context, *pb.LatencyRequest) (*pb.LatencyResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	out := s.n.requests.Latency()
	out.NodeId, out.Incarnation = uint64(m.self), m.incarnation
	return out, nil
}

// Liveness implements AdminService.
func (s *adminService) Liveness(context.Context, *pb.LivenessRequest) (*pb.LivenessResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	now := m.clock.Boot()
	out := &pb.LivenessResponse{
		NodeId: uint64(m.self), Incarnation: m.incarnation, SupportMs: uint64(m.liveness.Promise().Milliseconds()),
		QuietMs: uint64(max(m.liveness.QuietUntil()-now, 0).Milliseconds()),
	}
	for _, p := range m.liveness.Status(now) {
		v := &pb.PeerLiveness{
			NodeId: uint64(p.Store), Incarnation: p.Incarnation, SharesShards: p.Listed, PendingHints: uint64(p.Pending),
			Gives: toSupport(p.Epoch, p.Left), Has: toSupport(p.HeldEpoch, p.HeldLeft),
		}
		if p.Heard >= 0 {
			ms := uint64(p.Heard.Milliseconds())
			v.HeardMsAgo = &ms
		}
		out.Peers = append(out.Peers, v)
	}
	return out, nil
}

func toSupport(epoch uint64, left time.Duration) *pb.Support {
	if epoch == 0 {
		return nil
	}
	incarnation, counter := liveness.SplitEpoch(epoch)
	return &pb.Support{Incarnation: incarnation, Epoch: counter, LeftMs: uint64(left.Milliseconds())}
}

// ListNodes implements AdminService.
func (s *adminService) ListNodes(ctx context.Context, req *pb.ListNodesRequest) (*pb.ListNodesResponse, error) {
	return callMetaLeader(ctx, s.n, req, listNodes, pb.AdminServiceClient.ListNodes)
}

func listNodes(ctx context.Context, m *member, _ *pb.ListNodesRequest) (*pb.ListNodesResponse, error) {
	nodes, err := m.nodeInfos(ctx)
	return &pb.ListNodesResponse{Nodes: nodes}, err
}

// nodeInfos joins the node records with what the nodes have reported.
func (m *member) nodeInfos(ctx context.Context) ([]*pb.NodeInfo, error) {
	records, err := m.dir.Nodes(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	marks, err := jobs.ReadMarks(ctx, m.dir) // a person has just seen a job end: no cache
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	heard := m.probeNodes(ctx, records)
	stores := m.reports.Latest.Stores()
	names, err := m.dir.NodeNames(ctx) // after the reports: a node that has reported has its name
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	lead := m.meta.Leader()
	out := make([]*pb.NodeInfo, 0, len(records))
	for _, r := range records {
		info := &pb.NodeInfo{
			NodeId: uint64(r.ID), Address: r.Address, HttpAddress: r.HTTP, Labels: r.Labels, Version: r.Version,
			Incarnation: r.Incarnation, MetaLeader: r.ID == lead, Name: names[r.ID],
		}
		if st, ok := stores[r.ID]; ok {
			info.Alive, info.LastSeenMs = st.Alive, uint64(st.LastSeen.Milliseconds())
			info.Replicas, info.Leaders = st.Replicas, st.Leaders
			info.DiskBytes, info.GoHeapBytes = st.DiskBytes, st.HeapBytes
			info.DiskFreeBytes, info.DiskLevel, info.Unhealthy = st.FreeBytes, st.Level, st.Unhealthy
			if st.Speaks != (clusterversion.Range{}) {
				info.Versions = &pb.Versions{
					Least: uint32(st.Speaks.Least), Greatest: uint32(st.Speaks.Greatest), Accepted: uint32(st.Accepted),
				}
			}
		}
		info.Alive = info.Alive || heard[r.ID]
		info.Draining, info.Commission = marks.Modes[r.ID].String(), marks.Commissions[r.ID].String()
		out = append(out, info)
	}
	m.plan.DescribeNodes(out)
	m.n.secure.describe(out)
	return out, nil
}

// Reclaim implements AdminService. It writes nothing through Raft, so it works on a full disk and without a quorum.
func (s *adminService) Reclaim(ctx context.Context, req *pb.ReclaimRequest) (*pb.ReclaimResponse, error) {
	other, err := s.relayTo(base.StoreID(req.NodeId))
	if err != nil {
		return nil, err
	}
	if other != nil {
		return other.Reclaim(caller.Forward(ctx), &pb.ReclaimRequest{Start: req.Start})
	}
	eng := s.n.eng
	if req.Start {
		eng.StartReclaim()
	}
	st := eng.ReclaimStatus()
	resp := &pb.ReclaimResponse{
		NodeId: uint64(s.n.self()), Step: string(st.Step), DoneBytes: st.DoneBytes, TotalBytes: st.TotalBytes, UsedBytesBefore: st.UsedBefore,
	}
	resp.FreeBytes, resp.UsedBytes = eng.DiskStats()
	if st.Err != nil {
		resp.Error = st.Err.Error()
	}
	return resp, nil
}

// SetSnapshotLimits implements AdminService.
func (s *adminService) SetSnapshotLimits(_ context.Context, req *pb.SetSnapshotLimitsRequest) (
	*pb.SetSnapshotLimitsResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	for _, v := range []uint64{req.SendBytesPerSecond, req.ReceiveBytesPerSecond} {
		if v != 0 && v < snapshotter.MinBytesPerSecond {
			return nil, status.Errorf(codes.InvalidArgument, "snapshot limit of %d bytes/s, want %d at least, or 0 to keep it",
				v, snapshotter.MinBytesPerSecond)
		}
	}
	send, receive := m.snapshots.service.SetLimits(req.SendBytesPerSecond, req.ReceiveBytesPerSecond)
	m.log.Info("snapshot limits set", "send_bytes_per_second", send, "receive_bytes_per_second", receive)
	return &pb.SetSnapshotLimitsResponse{SendBytesPerSecond: send, ReceiveBytesPerSecond: receive}, nil
}

// ListSnapshots implements AdminService.
func (s *adminService) ListSnapshots(context.Context, *pb.ListSnapshotsRequest) (*pb.ListSnapshotsResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	return &pb.ListSnapshotsResponse{Snapshots: m.snapshots.progress()}, nil
}

// ClusterStatus implements AdminService.
func (s *adminService) ClusterStatus(ctx context.Context, req *pb.ClusterStatusRequest) (
	*pb.ClusterStatusResponse, error) {
	return callMetaLeader(ctx, s.n, req, clusterStatus, pb.AdminServiceClient.ClusterStatus)
}

func clusterStatus(ctx context.Context, m *member, _ *pb.ClusterStatusRequest) (*pb.ClusterStatusResponse, error) {
	nodes, err := m.nodeInfos(ctx)
	if err != nil {
		return nil, err
	}
	resp := &pb.ClusterStatusResponse{
		ClusterId: m.cluster.String(), Nodes: nodes, MetaLeader: uint64(m.meta.Leader()), ClusterVersion: uint32(m.gate.Active()),
		AccessVersion: m.n.auth.Version(),
	}
	findings, policy := health.NewShardChecks(nodes), m.rules.Cached()
	for after := []byte(nil); ; {
		page, next, err := m.dir.ListShards(ctx, after, listPage)
		if err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
		for _, info := range m.shardInfos(page) {
			resp.Shards++
			switch {
			case info.creating:
				resp.ShardsCreating++
			case info.leader == 0:
				resp.ShardsWithoutLeader++
			}
			if !info.creating && info.live < len(info.desc.Replicas) {
				resp.ShardsUnderReplicated++
			}
			findings.Add(info.desc, &info.state, info.creating, policy.Effective(info.desc.Start).Replicas)
		}
		if after = next; next == nil {
			resp.Findings = findings.Results()
			return resp, nil
		}
	}
}

// DecommissionNode implements AdminService. What is in its way is worked out at once, from all shards of the node.
func (s *adminService) DecommissionNode(ctx context.Context, req *pb.DecommissionNodeRequest) (
	*pb.DecommissionNodeResponse, error) {
	return callMetaLeader(ctx, s.n, req, func(ctx context.Context, m *member, req *pb.DecommissionNodeRequest) (
		*pb.DecommissionNodeResponse, error) {
		resp, err := m.decommission(ctx, base.StoreID(req.NodeId), req.DryRun)
		if err != nil {
			return nil, cluster.NotBegun(jobStatus(err)) // as of StartJob
		}
		return resp, nil
	}, pb.AdminServiceClient.DecommissionNode)
}

func (m *member) decommission(ctx context.Context, node base.StoreID, dry bool) (*pb.DecommissionNodeResponse, error) {
	marks, err := jobs.ReadMarks(ctx, m.dir)
	if err != nil {
		return nil, err
	}
	if c := marks.Commissions[node]; c == placement.Decommissioned || c == placement.Removed {
		return nil, jobs.Refusal("shardctl nodes list shows the nodes", "%s is %s already", node, c)
	}
	if _, err := m.rules.Current(ctx); err != nil {
		return nil, err
	}
	nodes, err := dryRun{m}.reportedNodes(ctx)
	if err != nil {
		return nil, err
	}
	if _, ok := nodes[node]; !ok {
		return nil, jobs.Refusal("shardctl nodes list shows the nodes", "there is no node %s", node)
	}
	shards, err := m.jobs.Holding(ctx, node)
	if err != nil {
		return nil, err
	}
	resp := &pb.DecommissionNodeResponse{Replicas: uint32(len(shards))}
	resp.Blocked = dryRun{m}.blockers(node, nodes, shards)
	m.plan.Read(func(v *plan.View) {
		if st := v.Store(node); st != nil {
			resp.Leaders, resp.Bytes = uint32(st.Leaders), st.Bytes
		}
	})
	resp.TookMs = m.moveTime(resp.Bytes, resp.Replicas)
	spec := placement.JobSpec{Kind: placement.JobDecommission, From: node, Asker: m.asker(ctx)}
	j, err := m.jobs.Start(ctx, spec, dry)
	if busy := new(placement.BusyError); dry && errors.As(err, &busy) { // a dry run lists what is in the way, with its figures
		resp.Blocked = append(resp.Blocked, err.Error())
		j, err = m.jobs.Plan(ctx, spec, dry)
	}
	if err != nil {
		return nil, err
	}
	resp.Job = jobProto(j)
	if !dry {
		m.log.Info("node is decommissioned", "decommissioned", node.String(), "job", j.ID.String(), "replicas", len(shards),
			"bytes", resp.Bytes, "blocked", len(resp.Blocked))
		m.driver.Poke()
	}
	return resp, nil
}

// moveTime estimates from the limits of snapshots how long replicas take to leave one node, in ms.
func (m *member) moveTime(bytes uint64, replicas uint32) uint64 {
	send, receive := m.snapshots.service.SetLimits(0, 0) // changes nothing
	rate := max(min(send, receive), 1)
	// Each move takes some conf changes besides, a few moves at a time.
	const moveMs, atOnce = 2000, placement.DrainAtOnce
	return bytes*1000/rate + uint64(replicas)*moveMs/atOnce
}

// RecommissionNode implements AdminService.
func (s *adminService) RecommissionNode(ctx context.Context, req *pb.RecommissionNodeRequest) (
	*pb.RecommissionNodeResponse, error) {
	return callMetaLeader(ctx, s.n, req, func(ctx context.Context, m *member, req *pb.RecommissionNodeRequest) (
		*pb.RecommissionNodeResponse, error) {
		node := base.StoreID(req.NodeId)
		if err := m.jobs.Recommission(ctx, node); err != nil {
			return nil, jobStatus(err)
		}
		m.log.Info("node is in commission again", "recommissioned", node.String())
		m.driver.Poke()
		return &pb.RecommissionNodeResponse{}, nil
	}, pb.AdminServiceClient.RecommissionNode)
}

// RemoveNode implements AdminService.
func (s *adminService) RemoveNode(ctx context.Context, req *pb.RemoveNodeRequest) (*pb.RemoveNodeResponse, error) {
	return callMetaLeader(ctx, s.n, req, removeNode, pb.AdminServiceClient.RemoveNode)
}

// removeNode removes a node from the cluster for good. Check: the node is empty, or it is dead and every shard has a
// quorum without it. Record: the meta shard marks it as removed, and from then on it counts as lost. Fence: all reachable
// nodes refuse it at once, the others after their next report. The call may be repeated.
func removeNode(ctx context.Context, m *member, req *pb.RemoveNodeRequest) (*pb.RemoveNodeResponse, error) {
	id := base.StoreID(req.NodeId)
	nodes, err := m.dir.Nodes(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	at := slices.IndexFunc(nodes, func(n placement.Node) bool { return n.ID == id })
	if at < 0 {
		return nil, status.Errorf(codes.NotFound, "no node %s", id)
	}
	if id == m.self {
		return nil, status.Errorf(codes.FailedPrecondition,
			"%s leads the meta shard: decommission it, or stop its process, and ask again", id)
	}
	listing, err := m.shardsListing(ctx, id)
	if err != nil {
		return nil, err
	}
	if req.Dead {
		err = m.checkDead(ctx, nodes, id, listing)
	} else {
		err = m.checkEmpty(ctx, id, listing)
	}
	if err != nil {
		return nil, err
	}
	if err := m.dir.SetCommission(ctx, id, placement.Removed); err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	m.jobs.Marks.Forget()
	m.fences.Learn([]uint64{req.NodeId})
	m.spreadFence(ctx, id, nodes)
	if err := m.cancelJobsFor(ctx, []base.StoreID{id}); err != nil {
		return nil, err // it may be repeated
	}
	m.log.Warn("node removed", "removed", id.String(), "dead", req.Dead, "shards", len(listing))
	return &pb.RemoveNodeResponse{Shards: uint32(len(listing))}, nil
}

// shardsListing returns the shards whose descriptors in the index or the reports list a node.
func (m *member) shardsListing(ctx context.Context, id base.StoreID) (out []*base.Descriptor, err error) {
	for after := []byte(nil); ; {
		page, next, err := m.dir.ListShards(ctx, after, listPage)
		if err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
		for _, s := range page {
			d := s.Desc
			if newer, ok := m.reports.Latest.Descriptor(d.Shard); ok && newer.Epoch.Newer(d.Epoch) {
				d = newer
			}
			if _, ok := d.ReplicaOn(id); ok {
				out = append(out, d)
			}
		}
		if after = next; next == nil {
			return out, nil
		}
	}
}

// checkEmpty refuses a node that has replicas, or may yet be given some.
func (m *member) checkEmpty(ctx context.Context, id base.StoreID, listing []*base.Descriptor) error {
	marks, err := jobs.ReadMarks(ctx, m.dir)
	if err != nil {
		return cluster.DirectoryStatus(err)
	}
	st := m.reports.Latest.Stores()[id]
	remedy := fmt.Sprintf("decommission it first (`shardctl nodes decommission %s --wait`)", id)
	if !st.Alive {
		remedy = fmt.Sprintf("it is down; if it is gone for good, run `shardctl nodes remove %s --dead`, else start it and %s", id, remedy)
	}
	switch c := marks.Commissions[id]; {
	case len(listing) > 0:
		return status.Errorf(codes.FailedPrecondition,
			"%s has replicas of %d shards, %s among them: %s", id, len(listing), listing[0].Shard, remedy)
	case c != placement.Decommissioned && c != placement.Removed:
		return status.Errorf(codes.FailedPrecondition, "%s has not been decommissioned: %s", id, remedy)
	case st.Alive && st.Replicas > 0:
		return status.Errorf(codes.Aborted, "%s still drops %d replicas: try again in a moment", id, st.Replicas)
	}
	return nil
}

// checkDead refuses to remove a node that lives, or one that some shard cannot do without. A removal is for good, and a
// report may be seconds old. It therefore asks every node that matters whether it lives.
func (m *member) checkDead(ctx context.Context, nodes []placement.Node, id base.StoreID, listing []*base.Descriptor) error {
	if st := m.reports.Latest.Stores()[id]; st.Alive {
		return status.Errorf(codes.FailedPrecondition, "%s is alive, it reported %s ago: decommission it, or stop it first",
			id, st.LastSeen.Round(1e6))
	}
	// Whoever has not reported yet is asked as well: this node may lead the meta shard since a moment ago only.
	answers := m.nodesThatAnswer(ctx, nodes, func(s base.StoreID) bool {
		return s == id || slices.ContainsFunc(listing, func(d *base.Descriptor) bool {
			_, ok := d.ReplicaOn(s)
			return ok
		})
	})
	if answers[id] {
		return status.Errorf(codes.FailedPrecondition, "%s is alive, it answers: decommission it, or stop it first", id)
	}
	for _, d := range listing {
		if !health.SurvivesWithout(d, id, func(s base.StoreID) bool { return s == m.self || answers[s] }) {
			return status.Errorf(codes.FailedPrecondition,
				"%s has no quorum without %s: start other nodes of it first, or see `shardctl unsafe recover-quorum`", d.Shard, id)
		}
	}
	return nil
}

// nodesThatAnswer asks nodes whether they live, at the same time.
func (m *member) nodesThatAnswer(ctx context.Context, nodes []placement.Node, which func(base.StoreID) bool) map[base.StoreID]bool {
	var mu sync.Mutex
	out := map[base.StoreID]bool{}
	_ = cluster.InParallel(len(nodes), func(i int) error {
		n := &nodes[i]
		if n.ID == m.self || !which(n.ID) {
			return nil
		}
		ask, cancel := context.WithTimeout(ctx, cluster.ProbeTimeout)
		defer cancel()
		st, err := m.n.conns.NodeStatus(ask, n.Address)
		if err == nil && st.ClusterId == m.cluster.String() && base.StoreID(st.NodeId) == n.ID {
			mu.Lock()
			defer mu.Unlock()
			out[n.ID] = true
		}
		return nil
	})
	return out
}

// cancelJobsFor ends the jobs that would give replicas to removed nodes, or empty them. They would wait for those nodes
// and lock their shards meanwhile.
func (m *member) cancelJobsFor(ctx context.Context, gone []base.StoreID) error {
	jobs, err := m.dir.RunningJobs(ctx)
	if err != nil {
		return cluster.DirectoryStatus(err)
	}
	for _, j := range jobs {
		empties := j.Spec.Kind == placement.JobDrain || j.Spec.Kind == placement.JobDecommission
		if !slices.Contains(gone, j.Spec.To) && !(empties && slices.Contains(gone, j.Spec.From)) {
			continue
		}
		_, err := m.jobs.Cancel(ctx, j.ID)
		if err != nil && !errors.Is(err, placement.ErrEnded) && !errors.Is(err, placement.ErrNotFound) {
			return cluster.DirectoryStatus(err)
		}
		m.log.Info("job cancelled: its node is gone", "job", j.ID.String())
	}
	return nil
}

// spreadFence has the reachable nodes fence a removed node now.
func (m *member) spreadFence(ctx context.Context, id base.StoreID, nodes []placement.Node) {
	req := &pb.FenceStoresRequest{ClusterId: m.cluster[:], Nodes: []uint64{uint64(id)}}
	ctx, cancel := context.WithTimeout(ctx, cluster.ForwardTimeout)
	defer cancel()
	err := cluster.InParallel(len(nodes), func(i int) error {
		to := nodes[i].ID
		if to == id || to == m.self || m.addresses.IsFenced(to) {
			return nil
		}
		c, err := m.peers.Internal(to)
		if err == nil {
			_, err = c.FenceStores(ctx, req)
		}
		return err
	})
	if err != nil {
		m.log.Info("some nodes hear of a removal with their next report only", "removed", id.String(), "err", err)
	}
}

// applyDrainMode obeys the mark that this node has in the meta shard. With any mark it takes no leaderships. "" changes
// nothing.
func (m *member) applyDrainMode(mode string) {
	if mode == "" || m.n.leaving.Load() {
		return
	}
	paused := mode != placement.DrainNone.String()
	if m.drained.Swap(paused) == paused {
		return
	}
	m.log.Info("draining", "mode", mode)
	m.store.PauseLeading(paused || m.reachability.CutOff())
}
