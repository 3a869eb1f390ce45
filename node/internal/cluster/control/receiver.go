package control

import (
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/membership"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/stores"
)

// nodeRecordsTTL is how long the node records are cached.
const nodeRecordsTTL = time.Second

// Reports is what the meta leader knows about the nodes in its current term.
type Reports struct {
	// Latest holds the state of each node. It is current only while this node is the meta leader.
	Latest  *stores.Reports
	dir     *placement.Directory
	clock   clock.Clock
	members memberList

	mu struct {
		sync.Mutex
		term       uint64        // of the meta shard; Latest belongs to this term
		since      time.Duration // Boot time at which this node began to lead in the term
		registered map[base.StoreID]placement.Node
		issued     map[base.StoreID]uint64 // what noteCertificate has recorded in this term
		nodes      []placement.Node
		retired    []base.StoreID // read together with nodes
		nodesAt    time.Duration  // Boot time at which nodes was read
	}
}

// NewReports returns empty Reports.
func NewReports(dir *placement.Directory, c clock.Clock) *Reports {
	return &Reports{
		Latest: stores.NewReports(c), dir: dir, clock: c,
		members: memberList{turn: semaphore.NewWeighted(1), etcdPorts: make(map[uint64][]byte), issued: make(map[base.StoreID]uint64)},
	}
}

// Receiver handles the reports that nodes send to the meta leader. All fields are required.
type Receiver struct {
	*Reports
	View     *DriverView
	Index    *IndexWriter
	Policy   *PolicyCache
	Drains   *jobs.DrainCache
	Peers    *cluster.Peers
	Meta     *cluster.Meta
	Versions versionChecker
	Access   accessSharer
	// NoteTLS records the state of the sender's certificate.
	NoteTLS func(base.StoreID, *pb.TLS)
	// OwnIssued returns pki.Issued of this node's certificate, or 0 unless that names a pod.
	OwnIssued func() uint64
}

type versionChecker interface {
	// CheckReport checks the cluster versions that the sender supports. If refused is true, the report is ignored.
	CheckReport(context.Context, *pb.ReportRequest) (_ *pb.Versions, refused bool, err error)
}

type accessSharer interface {
	// OnReport adds the access document to the response if the sender has an older document.
	OnReport(context.Context, *pb.ReportRequest, *pb.ReportResponse)
}

// Report implements InternalService. Only the meta leader uses the content of a report. Any other node responds with what
// it knows about the meta shard.
func (r *Receiver) Report(ctx context.Context, req *pb.ReportRequest) (*pb.ReportResponse, error) {
	if id := base.StoreID(req.NodeId); r.Peers.Book.IsFenced(id) {
		return nil, cluster.RemovedStatus(id)
	}
	term, leads := r.Meta.Leads()
	resp := &pb.ReportResponse{MetaDescriptor: r.Meta.Desc().Append(nil)}
	if !leads {
		resp.NotLeader, resp.Leader = true, uint64(r.Meta.Leader())
		resp.Addresses = r.signposts()
		r.Access.OnReport(ctx, req, resp)
		return resp, nil
	}
	versions, refused, err := r.Versions.CheckReport(ctx, req)
	if err != nil || refused {
		return &pb.ReportResponse{Versions: versions}, err
	}
	report := &stores.Report{
		Supported: membership.RangeOf(req.Versions), Accepted: clusterversion.Version(req.Versions.GetAccepted()),
		Node: placement.Node{
			ID: base.StoreID(req.NodeId), Incarnation: req.Incarnation, Address: req.Address, HTTP: req.HttpAddress,
			Labels: req.Labels, Version: req.Version,
		},
		Number: req.Number, DiskBytes: req.DiskBytes, HeapBytes: req.GoHeapBytes,
		Replicas: req.ReplicaCount, Leaders: req.LeaderCount, FormerReaders: req.FormerReaders,
		FreeBytes: req.DiskFreeBytes, Level: req.DiskLevel, Unhealthy: req.Unhealthy,
	}
	replicas, err := planReport(req)
	if err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "report of n%d: %v", req.NodeId, err)
	}
	r.EnterTerm(term)
	if err := r.register(ctx, &report.Node, req.Name); err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	if err := r.noteCertificate(ctx, report.Node.ID); err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	// A new node counts as ready after this report, so the leader's ident record must have it even if the leader stops now.
	if _, known := r.Peers.Book.LastAddr(report.Node.ID); !known && report.Node.ID != r.Peers.Self.Store {
		r.Peers.LearnAddresses(map[uint64]string{req.NodeId: req.Address})
	}
	if err := r.add(term, report); err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	replicas.At = r.clock.Boot()
	wantFull, err := r.View.report(term, replicas)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	r.Index.add(term, replicas.Replicas)
	r.NoteTLS(report.Node.ID, req.Tls)
	if err := r.addMembers(ctx, req, resp); err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	resp.WantFull, resp.Leader, resp.Versions = wantFull, uint64(r.Peers.Self.Store), versions
	if drains, err := r.Drains.All(ctx, r.dir, r.clock.Boot()); err == nil { // otherwise the next response brings this part
		resp.Draining = drains.Mode(report.Node.ID).String()
	}
	resp.SplitBytes, resp.SplitRequests = r.Policy.splitLimits()
	resp.DownAfterMs = uint64(r.Policy.downAfter().Milliseconds())
	r.Access.OnReport(ctx, req, resp)
	return resp, nil
}

// IsDown reports whether a node is down according to its reports. A node that has not reported in this term first gets time
// to find the new meta leader.
func (r *Reports) IsDown(st stores.State, reported bool) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return reported && !st.Alive || !reported && r.clock.Boot()-r.mu.since >= placement.AliveFor
}

// Stores returns the state of each node that has reported in this term.
func (r *Reports) Stores() map[base.StoreID]stores.State { return r.Latest.Stores() }

// EnterTerm discards the reports of earlier terms of the meta shard.
func (r *Reports) EnterTerm(term uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if term <= r.mu.term {
		return
	}
	r.mu.term, r.mu.registered, r.mu.nodes = term, map[base.StoreID]placement.Node{}, nil
	r.mu.since, r.mu.issued = r.clock.Boot(), map[base.StoreID]uint64{}
	r.Latest.Reset()
}

// add stores the state of a node, unless a later term has begun since the report arrived.
func (r *Reports) add(term uint64, rep *stores.Report) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if term < r.mu.term {
		return fmt.Errorf("the report arrived in term %d of the meta shard, but the term is now %d: %w",
			term, r.mu.term, placement.ErrStale)
	}
	return r.Latest.Add(rep)
}

// register writes a node's record and name to the meta shard, unless they are known to be there. A name can change only with
// the incarnation, which is part of the record. register also ends the retirement of the node.
func (r *Reports) register(ctx context.Context, n *placement.Node, name string) error {
	r.mu.Lock()
	old, ok := r.mu.registered[n.ID]
	retired := slices.Contains(r.mu.retired, n.ID)
	r.mu.Unlock()
	if ok && old.Equal(n) && !retired {
		return nil
	}
	if err := r.dir.RegisterNode(ctx, *n); err != nil {
		return err
	}
	if retired {
		if err := r.dir.Unretire(ctx, n.ID); err != nil {
			return err
		}
	}
	if err := r.dir.SetNodeName(ctx, n.ID, n.Incarnation, name); err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.registered[n.ID], r.mu.nodes = *n, nil
	return nil
}

// Retired returns the nodes that Nodes has last left out.
func (r *Reports) Retired() []base.StoreID {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.retired
}

// Nodes returns the records of the nodes that are not retired. They are at most a second old.
func (r *Reports) Nodes(ctx context.Context) ([]placement.Node, error) {
	r.mu.Lock()
	nodes, at := r.mu.nodes, r.mu.nodesAt
	r.mu.Unlock()
	now := r.clock.Boot()
	if nodes != nil && now-at < nodeRecordsTTL {
		return nodes, nil
	}
	nodes, retired, err := r.dir.CurrentNodes(ctx)
	if err != nil {
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.nodes, r.mu.nodesAt = nodes, now
	r.mu.retired = retired
	return nodes, nil
}

// UpdateMembers copies the node records and the drain modes from the meta shard into the DriverView.
func (r *Receiver) UpdateMembers(ctx context.Context, term uint64) error {
	records, err := r.Nodes(ctx)
	if err != nil {
		return err
	}
	drains, err := r.Drains.All(ctx, r.dir, r.clock.Boot())
	if err != nil {
		return err
	}
	asked := r.clock.Boot()
	successors := findSuccessors(ctx, r.Peers, records)
	for id := range successors {
		r.Latest.Silent(id, asked)
	}
	r.View.inTerm(term, func(st *driverState) { st.successors = successors })
	r.View.setMembers(term, records, drains, r.clock.Boot())
	return nil
}

func (c *DriverView) setMembers(term uint64, records []placement.Node, drains jobs.NodeDrains, now time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if term < c.term {
		return
	}
	c.enterLocked(term)
	c.reported.Lock() // SetMember may add a store
	defer c.reported.Unlock()
	c.silenceLocked()
	listed := make(map[base.StoreID]bool, len(records))
	for _, rec := range records {
		listed[rec.ID] = true
		c.view.SetMember(plan.Member{
			ID: rec.ID, Labels: rec.Labels, Commission: plan.Commission(drains.Commissions[rec.ID]),
			Drain: plan.Drain(drains.Modes[rec.ID]), ReplacedBy: c.successors[rec.ID],
		}, now)
	}
	for _, s := range c.view.Stores() {
		if s.Listed && !listed[s.ID] {
			c.view.Forget(s.ID)
			c.changes++
			break // Forget changed the slice, so any other node is forgotten in a later round
		}
	}
}

// planReport converts a report to the planner's format.
func planReport(req *pb.ReportRequest) (*plan.StoreReport, error) {
	r := &plan.StoreReport{
		Store: base.StoreID(req.NodeId), Incarnation: req.Incarnation, Number: req.Number, Full: req.Full, Digest: req.Digest,
		DiskBytes: req.DiskBytes, DiskFree: req.DiskFreeBytes, DiskCapacity: req.DiskCapacityBytes, DiskLow: req.DiskLowBytes,
		DiskLowIsSet: !req.DiskLowIsDefault,
		Disk:         plan.ParseDisk(req.DiskLevel), Unhealthy: req.Unhealthy, Slow: req.Slow, CPUMillis: req.CpuMillis,
		Replicas: make([]plan.ReplicaReport, len(req.Replicas)),
	}
	if req.Contacts != nil {
		r.Contacts = make(map[base.StoreID]uint64, len(req.Contacts.Incarnations))
		for id, incarnation := range req.Contacts.Incarnations {
			r.Contacts[base.StoreID(id)] = incarnation
		}
	}
	for i, rep := range req.Replicas {
		var d *base.Descriptor
		if len(rep.Descriptor_) > 0 { // an uninitialised replica has none
			var err error
			if d, _, err = base.DecodeDescriptor(rep.Descriptor_); err != nil {
				return nil, err
			}
		}
		r.Replicas[i] = plan.ReplicaReport{
			Shard: base.ShardID(rep.ShardId), Replica: base.ReplicaID(rep.ReplicaId), Desc: d, Leads: rep.Leads,
			Term: rep.Term, Faulted: rep.Faulted, KeptAside: rep.KeptAside,
			Uninitialised: rep.Uninitialised, Put: rep.PutBytes, Size: rep.SizeBytes,
			MergingInto: base.ShardID(rep.MergingInto), MergeID: rep.MergeId, Load: planLoad(rep.Load),
			HotKey: rep.HotKey, SplitKey: rep.LoadSplitKey, Silent: replicaIDs(rep.Silent), Behind: replicaIDs(rep.Behind),
			Lagging: replicaIDs(rep.Lagging), Refusal: rep.Refusal,
		}
	}
	for _, id := range req.Removed {
		r.Removed = append(r.Removed, base.ShardID(id))
	}
	return r, nil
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
