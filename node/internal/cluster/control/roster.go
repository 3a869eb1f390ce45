package control

import (
	"context"
	"log/slog"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/shardops"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/stores"
)

// Roster knows which nodes the cluster has and which of them are up, and removes nodes for good. Its methods are for the meta
// leader, which has the reports. All fields are required.
type Roster struct {
	Reports        *stores.Reports
	Dir            *placement.Directory
	Meta           *cluster.Meta
	Jobs           *jobs.Runner
	View           *DriverView
	Fences         *cluster.Fences
	Peers          *cluster.Peers
	Ops            *shardops.Client
	DescribeTLS    func([]*pb.NodeInfo)                   // adds the state of each node's certificate
	LostWithin     func(base.StoreID, time.Duration) bool // see transport.Transport
	Recheck        func(cluster.NodeAddr)                 // see membership.RollbackDetector
	ReportInterval time.Duration
	Clock          clock.Clock
	Logger         *slog.Logger
}

const (
	// lateProbeTimeout bounds the call to a node whose report is late, so that `shardctl status` shows a dead node within 2 s.
	lateProbeTimeout = 500 * time.Millisecond
	// firstReportTimeout is how long a live node may take to send its first report to a new meta leader.
	firstReportTimeout = 2 * time.Second
	firstReportPoll    = 20 * time.Millisecond
)

// List returns the records of the nodes that are not retired, joined with what the nodes have reported.
func (ro *Roster) List(ctx context.Context) ([]*pb.NodeInfo, error) {
	records, _, err := ro.Dir.CurrentNodes(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	drains, err := jobs.ReadDrains(ctx, ro.Dir) // not cached: the operator may just have seen a job end
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	heard := ro.probe(ctx, records)
	stores := ro.Reports.Stores()
	names, err := ro.Dir.NodeNames(ctx) // read after the reports, so that every node that has reported has its name
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	lead := ro.Meta.Leader()
	out := make([]*pb.NodeInfo, 0, len(records))
	for _, r := range records {
		info := &pb.NodeInfo{
			NodeId: uint64(r.ID), Address: r.Address, HttpAddress: r.HTTP, Labels: r.Labels, Version: r.Version,
			Incarnation: r.Incarnation, MetaLeader: r.ID == lead, Name: names[r.ID],
		}
		if st, ok := stores[r.ID]; ok {
			info.Alive, info.LastSeenMs = st.Alive, uint64(st.LastSeen.Milliseconds())
			info.Replicas, info.DiskBytes = st.Replicas, st.DiskBytes
			if st.Alive {
				info.Leaders, info.GoHeapBytes = st.Leaders, st.HeapBytes
			}
			info.DiskFreeBytes, info.DiskLevel, info.Unhealthy = st.FreeBytes, st.Level, st.Unhealthy
			if st.Supported != (clusterversion.Range{}) {
				info.Versions = &pb.Versions{
					Least: uint32(st.Supported.Least), Greatest: uint32(st.Supported.Greatest), Accepted: uint32(st.Accepted),
				}
			}
		}
		info.Alive = info.Alive || heard[r.ID]
		info.Draining, info.Commission = drains.Modes[r.ID].String(), drains.Commissions[r.ID].String()
		out = append(out, info)
	}
	ro.View.DescribeNodes(out)
	ro.DescribeTLS(out)
	return out, nil
}

// Live lists the nodes that are up. Reports alone do not tell, because a new leader of the meta shard has none yet.
func (ro *Roster) Live(ctx context.Context) (live []uint64, err error) {
	records, _, err := ro.Dir.CurrentNodes(ctx)
	if err != nil {
		return nil, err
	}
	stores := ro.Reports.Stores()
	heard := ro.probe(ctx, slices.DeleteFunc(slices.Clone(records), func(r placement.Node) bool { return stores[r.ID].Alive }))
	stores = ro.Reports.Stores() // a node that did not respond may have reported meanwhile
	for _, r := range records {
		if stores[r.ID].Alive || heard[r.ID] {
			live = append(live, uint64(r.ID))
		}
	}
	slices.Sort(live)
	return live, nil
}

// inDoubt reports whether the last report of a node may be outdated: it is older than late, or the connection has broken since.
func (ro *Roster) inDoubt(st stores.State, late time.Duration) bool {
	return st.LastSeen > late || ro.LostWithin(st.Node.ID, st.LastSeen)
}

// probe refreshes what is known about the nodes. It calls the nodes whose reports are in doubt, and gives each live node time for
// its first report to this leader. It returns the nodes that responded.
func (ro *Roster) probe(ctx context.Context, records []placement.Node) map[base.StoreID]bool {
	late := ro.ReportInterval * 5 / 4
	stores := ro.Reports.Stores()
	var silent []placement.Node
	for _, r := range records {
		if st, ok := stores[r.ID]; (!ok || ro.inDoubt(st, late)) && !ro.Peers.Book.IsFenced(r.ID) {
			silent = append(silent, r)
		}
	}
	if len(silent) == 0 {
		return nil
	}
	ask, cancel := context.WithTimeout(ctx, lateProbeTimeout)
	defer cancel()
	asked := ro.Clock.Boot()
	heard := ro.responding(ask, silent, func(base.StoreID) bool { return true })
	heard[ro.Peers.Self.Store] = true
	for _, r := range silent {
		if !heard[r.ID] {
			ro.Reports.Silent(r.ID, asked)
		}
	}
	wait, cancel := context.WithTimeout(ctx, firstReportTimeout)
	defer cancel()
	for wait.Err() == nil && slices.ContainsFunc(silent, func(r placement.Node) bool {
		_, ok := stores[r.ID]
		return heard[r.ID] && !ok
	}) {
		ctxutil.Sleep(wait, firstReportPoll)
		stores = ro.Reports.Stores()
	}
	return heard
}

// responding calls the selected nodes all at once, and returns the nodes that respond.
func (ro *Roster) responding(ctx context.Context, nodes []placement.Node, which func(base.StoreID) bool) map[base.StoreID]bool {
	responds := ctxutil.Gather(nodes, func(n placement.Node) bool {
		return n.ID != ro.Peers.Self.Store && which(n.ID) && ro.Peers.Responds(ctx, cluster.NodeAddr{ID: n.ID, Addr: n.Address})
	})
	out := map[base.StoreID]bool{}
	for i, n := range nodes {
		if responds[i] {
			out[n.ID] = true
		}
	}
	return out
}
