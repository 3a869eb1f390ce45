package node

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/membership"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
)

// reports has what the other nodes have reported, if this one leads the meta shard.
type reports struct {
	m    *member
	view *placement.StoreReports

	mu struct {
		sync.Mutex
		term       uint64 // of the meta leadership that the view belongs to
		registered map[base.StoreID]placement.Node
		nodes      []placement.Node
		nodesAt    time.Duration // Boot time of nodes
	}
}

func newReports(m *member) *reports {
	return &reports{m: m, view: placement.NewStoreReports(m.clock)}
}

// Report implements InternalService.
func (s *internalService) Report(ctx context.Context, req *pb.ReportRequest) (*pb.ReportResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	return m.reports.receive(ctx, req)
}

// receive handles a report. Only the meta leader uses its content. Any other node answers with what it knows of the meta
// shard.
func (r *reports) receive(ctx context.Context, req *pb.ReportRequest) (*pb.ReportResponse, error) {
	m := r.m
	if id := base.StoreID(req.NodeId); m.addresses.IsFenced(id) {
		return nil, cluster.RemovedStatus(id)
	}
	term, leads := m.meta.Leads()
	resp := &pb.ReportResponse{MetaDescriptor: m.meta.Desc().Append(nil), Addresses: make(map[uint64]string)}
	if !leads {
		resp.NotLeader, resp.Leader = true, uint64(m.meta.Leader())
		for id, addr := range m.addresses.All() {
			resp.Addresses[uint64(id)] = addr
		}
		resp.Addresses[uint64(m.self)] = m.n.addr
		m.access.OnReport(ctx, req, resp)
		return resp, nil
	}
	versions, refused, err := m.upgrader.CheckReport(ctx, req)
	if err != nil || refused {
		return &pb.ReportResponse{Versions: versions}, err
	}
	report := &placement.Report{
		Speaks: membership.RangeOf(req.Versions), Accepted: clusterversion.Version(req.Versions.GetAccepted()),
		Node: placement.Node{
			ID: base.StoreID(req.NodeId), Incarnation: req.Incarnation, Address: req.Address, HTTP: req.HttpAddress,
			Labels: req.Labels, Version: req.Version,
		},
		Number: req.Number, DiskBytes: req.DiskBytes, HeapBytes: req.GoHeapBytes, Replicas: req.ReplicaCount, Leaders: req.LeaderCount,
		FreeBytes: req.DiskFreeBytes, Level: req.DiskLevel, Unhealthy: req.Unhealthy, Full: req.Full,
	}
	descs := make([]*base.Descriptor, len(req.Replicas))
	for i, rep := range req.Replicas {
		if len(rep.Descriptor_) == 0 {
			continue // it waits for its first state: of use to the planner only
		}
		d, _, err := base.DecodeDescriptor(rep.Descriptor_)
		if err != nil {
			return nil, status.Errorf(codes.InvalidArgument, "report of n%d: %v", req.NodeId, err)
		}
		descs[i] = d
		if rep.ShardId == 0 { // from a node of the version before, which tells only these
			rep.ShardId = uint64(d.Shard)
			if own, ok := d.ReplicaOn(report.Node.ID); ok {
				rep.ReplicaId = uint64(own.Replica)
			}
		}
		state := placement.ReplicaState{
			Desc: d, Leads: rep.Leads, Term: rep.Term, PutBytes: rep.PutBytes, Faulted: rep.Faulted,
		}
		state.SetSilent(replicaIDs(rep.Silent))
		report.States = append(report.States, state)
	}
	for _, id := range req.Removed {
		report.Removed = append(report.Removed, base.ShardID(id))
	}
	r.enterTerm(term)
	if err := r.register(ctx, &report.Node, req.Name); err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	full, err := r.add(term, report)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	lost, err := m.plan.report(term, planReport(req, descs, m.clock.Boot()))
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	m.index.add(term, report.States)
	m.n.secure.learn(report.Node.ID, req.Tls)
	nodes, err := r.nodes(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	for _, n := range nodes {
		resp.Addresses[uint64(n.ID)] = n.Address
	}
	resp.WantFull, resp.Leader, resp.Versions = full || lost, uint64(m.self), versions
	resp.Draining = m.drainModeOf(ctx, report.Node.ID)
	resp.Unfit = r.unfitNodes(ctx)
	resp.Fenced = m.removedNodes(ctx)
	resp.SplitBytes, resp.SplitRequests = m.splitSettings()
	m.access.OnReport(ctx, req, resp)
	return resp, nil
}

// unfitNodes lists the live nodes that should be given no leaderships.
func (r *reports) unfitNodes(ctx context.Context) (out []uint64) {
	for id, st := range r.view.Stores() {
		if !st.Alive {
			continue // a store that does not answer gets no leadership anyway
		}
		full := st.Level != "" && st.Level != engine.SpaceOK.String()
		mode := r.m.drainModeOf(ctx, id)
		if full || st.Unhealthy != "" || mode != "" && mode != placement.DrainNone.String() {
			out = append(out, uint64(id))
		}
	}
	slices.Sort(out)
	return out
}

// isDown reports whether a node is down by its reports. A node without any gets time to find a new leader of the meta shard.
func (m *member) isDown(st placement.StoreState, heard bool) bool {
	return heard && !st.Alive || !heard && m.jobs.LeadsFor() >= placement.AliveFor
}

// enterTerm drops the reports of an earlier leadership.
func (r *reports) enterTerm(term uint64) {
	mu := &r.mu
	mu.Lock()
	defer mu.Unlock()
	if term <= mu.term {
		return
	}
	mu.term, mu.registered, mu.nodes = term, map[base.StoreID]placement.Node{}, nil
	r.view.Reset()
}

// add adds a report to the view, unless another leadership has begun since it came.
func (r *reports) add(term uint64, rep *placement.Report) (wantFull bool, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if term < r.mu.term {
		return false, fmt.Errorf("report taken at term %d, led at %d now: %w", term, r.mu.term, placement.ErrStale)
	}
	return r.view.Add(rep)
}

// register writes a node's record and name to the meta shard if they are not known to be there. A name changes only with
// the incarnation, which is in the record.
func (r *reports) register(ctx context.Context, n *placement.Node, name string) error {
	mu := &r.mu
	mu.Lock()
	old, ok := mu.registered[n.ID]
	mu.Unlock()
	if ok && old.Equal(n) {
		return nil
	}
	if err := r.m.dir.RegisterNode(ctx, *n); err != nil {
		return err
	}
	if err := r.m.dir.SetNodeName(ctx, n.ID, n.Incarnation, name); err != nil {
		return err
	}
	mu.Lock()
	defer mu.Unlock()
	mu.registered[n.ID], mu.nodes = *n, nil
	return nil
}

// nodesFresh is how old the list of nodes may be that is sent with answers to reports.
const nodesFresh = time.Second

// nodes returns the node records, at most nodesFresh old.
func (r *reports) nodes(ctx context.Context) ([]placement.Node, error) {
	mu := &r.mu
	mu.Lock()
	nodes, at := mu.nodes, mu.nodesAt
	mu.Unlock()
	now := r.m.clock.Boot()
	if nodes != nil && now-at < nodesFresh {
		return nodes, nil
	}
	nodes, err := r.m.dir.Nodes(ctx)
	if err != nil {
		return nil, err
	}
	mu.Lock()
	defer mu.Unlock()
	mu.nodes, mu.nodesAt = nodes, now
	return nodes, nil
}

// clusterView is the planner's picture of the cluster, behind one lock. It is built from reports and node records on the
// leader of the meta shard, and is empty elsewhere. Look-ups of the data path use placement.StoreReports instead, so they
// never wait for a round of the planner.
type clusterView struct {
	mu sync.Mutex
	// term is the term of the meta leadership that the picture belongs to. A later leadership begins with an empty one.
	term uint64
	view *plan.View
	// These are derived from the view. mu guards them too.
	*driverState
}

// enter starts anew at a later term. The caller holds mu.
func (c *clusterView) enterLocked(term uint64) {
	if c.term == term && c.view != nil {
		return
	}
	c.term, c.view = term, plan.NewView()
	c.driverState = newDriverState()
}

// report takes a report in. wantFull: the sender is to tell everything.
func (c *clusterView) report(term uint64, r *plan.StoreReport) (wantFull bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if term < c.term {
		return true, nil // a later leadership of this node has begun meanwhile, and has heard nothing of this
	}
	c.enterLocked(term)
	wantFull, err = c.view.Report(r)
	if errors.Is(err, plan.ErrStale) {
		err = errors.Join(err, placement.ErrStale)
	}
	return wantFull, err
}

// planReport is a report as the planner takes it.
func planReport(req *pb.ReportRequest, descs []*base.Descriptor, now time.Duration) *plan.StoreReport {
	r := &plan.StoreReport{
		Store: base.StoreID(req.NodeId), Incarnation: req.Incarnation, Number: req.Number, At: now, Full: req.Full,
		Digest:    req.Digest,
		DiskBytes: req.DiskBytes, DiskFree: req.DiskFreeBytes, DiskCapacity: req.DiskCapacityBytes, DiskLow: req.DiskLowBytes,
		Disk: plan.ParseDisk(req.DiskLevel), Unhealthy: req.Unhealthy, Slow: req.Slow, CPUMillis: req.CpuMillis,
	}
	for i, rep := range req.Replicas {
		r.Replicas = append(r.Replicas, plan.ReplicaReport{
			Shard: base.ShardID(rep.ShardId), Replica: base.ReplicaID(rep.ReplicaId), Desc: descs[i], Leads: rep.Leads,
			Term: rep.Term, Faulted: rep.Faulted, Uninitialised: rep.Uninitialised, Put: rep.PutBytes, Size: rep.SizeBytes,
			MergingInto: base.ShardID(rep.MergingInto), MergeID: rep.MergeId, Load: planLoad(rep.Load),
			HotKey: rep.HotKey, SplitKey: rep.LoadSplitKey, Silent: replicaIDs(rep.Silent), Behind: replicaIDs(rep.Behind),
		})
	}
	for _, id := range req.Removed {
		r.Removed = append(r.Removed, base.ShardID(id))
	}
	return r
}

func replicaIDs(in []uint64) (out []base.ReplicaID) {
	for _, id := range in {
		out = append(out, base.ReplicaID(id))
	}
	return out
}

func planLoad(l *pb.Load) plan.Load {
	u := func(x float64) uint32 { return uint32(min(max(x, 0), math.MaxUint32)) }
	return plan.Load{
		Reads: u(l.GetReads()), Writes: u(l.GetWrites()), ReadBytes: u(l.GetReadBytes()), WriteBytes: u(l.GetWriteBytes()),
		CPUMicros: u(l.GetCpuMicros()),
	}
}

// updateMembers adds the node records of the meta shard to the view.
func (r *reports) updateMembers(ctx context.Context, term uint64) error {
	m := r.m
	records, err := r.nodes(ctx)
	if err != nil {
		return err
	}
	marks, err := m.jobs.Marks.All(ctx, m.dir, m.clock.Boot())
	if err != nil {
		return err
	}
	now := m.clock.Boot()
	c := &m.plan
	c.mu.Lock()
	defer c.mu.Unlock()
	if term < c.term {
		return nil
	}
	c.enterLocked(term)
	listed := make(map[base.StoreID]bool, len(records))
	for _, rec := range records {
		listed[rec.ID] = true
		c.view.SetMember(plan.Member{
			ID: rec.ID, Labels: rec.Labels, Commission: plan.Commission(marks.Commissions[rec.ID]),
			Drain: plan.Drain(marks.Modes[rec.ID]),
		}, now)
	}
	for _, s := range c.view.Stores() {
		if s.Listed && !listed[s.ID] {
			c.view.Forget(s.ID)
			break // the slice has changed; the next one in the next round
		}
	}
	return nil
}

// removedNodes lists the nodes that the meta shard has as removed, for the answers to reports.
func (m *member) removedNodes(ctx context.Context) (out []uint64) {
	marks, err := m.jobs.Marks.All(ctx, m.dir, m.clock.Boot())
	if err != nil {
		return nil // the next report asks again
	}
	for id, c := range marks.Commissions {
		if c == placement.Removed {
			out = append(out, uint64(id))
		}
	}
	slices.Sort(out)
	return out
}
