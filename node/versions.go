package node

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

// The cluster's version. The meta shard has it; each report says what its node speaks and accepts.
//
//	upgrade   nodes of two releases work together: nothing is written that the older one does not know
//	settle    all members speak the next version, for Settings.UpgradeSettle, or until somebody finalizes
//	accept    the meta shard says so; every store marks its directory, and older binaries refuse it from then on
//	raise     once all have: the meta shard says so, and each node that hears of it may write what is new
//
// A node may go back to the release before until its directory is marked. A member that is down therefore holds the
// cluster back: it may return with the older release. Removed nodes, and decommissioned ones that are stopped, do not
// count.

// versions is what the meta leader keeps of the cluster's version, at most nodesFresh old.
type versions struct {
	m  *member
	mu sync.Mutex
	placement.Versions
	at   time.Duration // Boot time of the last read; 0: never
	term uint64        // of the leadership that since belongs to
	// next is what all members speak, and since the Boot time from when they have, without a break.
	next  clusterversion.Version
	since time.Duration
}

// get returns the record, and reads it again if the known one is old.
func (b *versions) get(ctx context.Context) (placement.Versions, error) {
	now := b.m.clock.Boot()
	b.mu.Lock()
	v, fresh := b.Versions, b.at != 0 && now-b.at < nodesFresh
	b.mu.Unlock()
	if fresh {
		return v, nil
	}
	v, err := b.m.dir.Versions(ctx)
	if err == nil {
		b.set(v, now)
	}
	return v, err
}

func (b *versions) set(v placement.Versions, now time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if v.Active >= b.Active && v.Accepted >= b.Accepted { // else an older read that came late
		b.Versions, b.at = v, max(now, 1)
	}
}

// settled returns for how long all members have spoken next.
func (b *versions) settled(term uint64, next clusterversion.Version, now time.Duration) time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.term != term || b.next != next {
		b.term, b.next, b.since = term, next, now
	}
	return now - b.since
}

// ownVersions returns the versions that this node speaks and accepts.
func (n *Node) ownVersions() *pb.Versions {
	return &pb.Versions{
		Least: uint32(n.speaks.Least), Greatest: uint32(n.speaks.Greatest), Cluster: uint32(n.gate.Active()),
		Accepted: uint32(n.eng.AcceptedVersion()),
	}
}

// spoken is the range in a message; a node of the first release says nothing.
func spoken(v *pb.Versions) clusterversion.Range {
	return clusterversion.Range{
		Least: clusterversion.Version(v.GetLeast()), Greatest: clusterversion.Version(v.GetGreatest()),
	}
}

// learn takes the version from the meta leader, and writes it to disk first. A node that does not speak the version of
// the cluster would do harm, so it ends.
func (b *versions) learn(v *pb.Versions) error {
	m := b.m
	if v == nil {
		return nil // a leader of the first release
	}
	cluster, accepted := clusterversion.Version(v.Cluster), clusterversion.Version(v.Accepted)
	if err := m.n.speaks.Check(m.self.String(), cluster); err != nil {
		if cluster > m.n.speaks.Greatest {
			err = m.n.exitError(engine.ExitNewerFormat, err)
		}
		m.n.failWith(err)
		return err
	}
	if accepted = min(accepted, m.n.speaks.Greatest); accepted > m.n.eng.AcceptedVersion() {
		if err := m.n.eng.AcceptVersion(accepted); err != nil {
			m.log.Warn("cannot accept the next cluster version; will be repeated", "version", uint32(accepted), "err", err)
			return nil
		}
		m.log.Info("the store accepts the next cluster version: older releases refuse this data directory from now on",
			"version", uint32(accepted))
		m.reporter.sendNow()
	}
	if !m.gate.Allows(cluster) {
		if err := m.n.eng.RaiseVersion(cluster); err != nil {
			m.log.Warn("cannot record the cluster's version; will be repeated", "version", uint32(cluster), "err", err)
			return nil
		}
		m.log.Info("the cluster has reached a new version", "version", uint32(cluster))
	}
	return nil
}

// answer checks the versions of a reporting node, and returns the answer. refused: the report counts for nothing else.
func (b *versions) answer(ctx context.Context, req *pb.ReportRequest) (out *pb.Versions, refused bool, err error) {
	v, err := b.get(ctx)
	if err != nil {
		return nil, false, cluster.DirectoryStatus(err)
	}
	out = &pb.Versions{Cluster: uint32(v.Active), Accepted: uint32(v.Accepted)}
	if err := spoken(req.Versions).Check(base.StoreID(req.NodeId).String(), v.Active); err != nil {
		if req.Versions == nil { // it would not understand the answer
			return nil, true, status.Errorf(codes.FailedPrecondition, "%v (exit code %d)", err, engine.ExitNewerFormat)
		}
		return out, true, nil
	}
	return out, false, nil
}

// spokenByAll returns the highest version that all members speak, and what prevents a higher one. A member that is down
// counts, unless it was removed or decommissioned, because it may come back as it was.
func (b *versions) spokenByAll(ctx context.Context) (next clusterversion.Version, accepted clusterversion.Version,
	waiting []string, err error) {
	m := b.m
	nodes, err := m.reports.nodes(ctx)
	if err != nil {
		return 0, 0, nil, err
	}
	marks, err := m.jobs.Marks.All(ctx, m.dir, m.clock.Boot())
	if err != nil {
		return 0, 0, nil, err
	}
	stores := m.reports.view.Stores()
	latest := m.n.speaks.Greatest
	for _, st := range stores {
		if st.Alive {
			latest = max(latest, st.Speaks.Greatest)
		}
	}
	next, accepted = latest, latest
	var silent, older []string
	for _, n := range nodes {
		st, heard := stores[n.ID]
		c := marks.Commissions[n.ID]
		if c == placement.Removed || c == placement.Decommissioned && m.isDown(st, heard) {
			continue
		}
		if !heard || !st.Alive {
			silent = append(silent, fmt.Sprintf("%s (%s) does not report: start it, or remove it if it is gone for good", n.ID,
				n.Address))
			continue
		}
		if g := max(st.Speaks.Greatest, clusterversion.V1); g < latest {
			older = append(older, fmt.Sprintf("%s (%s) speaks cluster version %s only: start the newer release there", n.ID,
				n.Address, st.Speaks))
			next = min(next, g)
		}
		accepted = min(accepted, max(st.Accepted, clusterversion.V1))
	}
	if len(silent) > 0 {
		next, accepted = 0, 0
	}
	return next, accepted, append(silent, older...), nil
}

// raise goes one step on the way to the next version of the cluster, if there is one to go.
func (w *leadership) raise() {
	ctx, cancel := context.WithTimeout(w.ctx, driverRead)
	defer cancel()
	m := w.m
	now := m.clock.Boot()
	v, err := m.versions.get(ctx)
	if err != nil || v.Active >= m.n.speaks.Greatest && v.Accepted <= v.Active {
		return
	}
	next, accepted, _, err := m.versions.spokenByAll(ctx)
	if err != nil {
		return
	}
	settled := m.versions.settled(w.term, next, now)
	var change func(*placement.Versions) error
	switch {
	case v.Accepted > v.Active:
		if accepted < v.Accepted {
			return
		}
		change = func(r *placement.Versions) error { r.Active = max(r.Active, v.Accepted); return nil }
	case next > v.Active && !v.Paused && settled >= m.n.cfg.Settings.UpgradeSettle:
		change = func(r *placement.Versions) error {
			if !r.Paused {
				r.Accepted = max(r.Accepted, next)
			}
			return nil
		}
	default:
		return
	}
	if !w.leads() {
		return
	}
	m.versions.change(ctx, change)
}

// change changes the record and has the reports bring it around.
func (b *versions) change(ctx context.Context, change func(*placement.Versions) error) (placement.Versions, error) {
	m := b.m
	old, _ := b.get(ctx)
	v, err := m.dir.UpdateVersions(ctx, change)
	if err != nil {
		m.log.Warn("cannot change the cluster's version; will be repeated", "err", err)
		return v, err
	}
	b.set(v, m.clock.Boot())
	if v.Accepted > old.Accepted {
		m.log.Info("an upgrade is being finalized: all nodes are to accept the next cluster version", "version", uint32(v.Accepted))
	}
	if v.Active > old.Active {
		m.log.Info("the cluster's version rises", "from", uint32(old.Active), "to", uint32(v.Active))
	}
	m.reporter.sendNow()
	return v, nil
}

// ClusterVersion implements AdminService.
func (s *adminService) ClusterVersion(ctx context.Context, req *pb.ClusterVersionRequest) (
	*pb.ClusterVersionResponse, error) {
	return callMetaLeader(ctx, s.n, req, func(ctx context.Context, m *member, _ *pb.ClusterVersionRequest) (
		*pb.ClusterVersionResponse, error) {
		return m.versions.state(ctx)
	}, pb.AdminServiceClient.ClusterVersion)
}

// state is how far the cluster is, for people.
func (b *versions) state(ctx context.Context) (*pb.ClusterVersionResponse, error) {
	m := b.m
	v, err := m.dir.Versions(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	next, accepted, waiting, err := b.spokenByAll(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	resp := &pb.ClusterVersionResponse{
		Cluster: uint32(v.Active), Accepted: uint32(v.Accepted), Next: uint32(next), Paused: v.Paused, Waiting: waiting,
	}
	switch {
	case v.Accepted > v.Active:
		if len(waiting) == 0 && accepted < v.Accepted {
			resp.Waiting = append(resp.Waiting, "some nodes have not marked their data directories yet")
		}
	case next > v.Active && !v.Paused:
		term, _ := m.meta.Leads()
		now := m.clock.Boot()
		resp.RaiseInMs = uint64(max(m.n.cfg.Settings.UpgradeSettle-b.settled(term, next, now), 0).Milliseconds())
	}
	return resp, nil
}

// SetClusterVersion implements AdminService.
func (s *adminService) SetClusterVersion(ctx context.Context, req *pb.SetClusterVersionRequest) (
	*pb.SetClusterVersionResponse, error) {
	return callMetaLeader(ctx, s.n, req, setClusterVersion, pb.AdminServiceClient.SetClusterVersion)
}

// setClusterVersion may be repeated.
func setClusterVersion(ctx context.Context, m *member, req *pb.SetClusterVersionRequest) (
	*pb.SetClusterVersionResponse, error) {
	var next clusterversion.Version
	if req.Finalize {
		v, err := m.dir.Versions(ctx)
		if err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
		var waiting []string
		if next, _, waiting, err = m.versions.spokenByAll(ctx); err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
		if next <= v.Active && len(waiting) > 0 {
			return nil, status.Errorf(codes.FailedPrecondition, "the cluster stays at version %s: %s", v.Active, waiting[0])
		}
	}
	_, err := m.versions.change(ctx, func(r *placement.Versions) error {
		r.Accepted = max(r.Accepted, next)
		if req.Paused != nil {
			r.Paused = *req.Paused
		}
		return nil
	})
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	m.driver.poke()
	state, err := m.versions.state(ctx)
	if err != nil {
		return nil, err
	}
	return &pb.SetClusterVersionResponse{State: state}, nil
}

// newVersionMetric tells which cluster version this node writes.
func newVersionMetric(n *Node) prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "shardd_node_cluster_version", Help: "Version of the cluster up to which this node writes formats.",
	}, func() float64 { return float64(n.gate.Active()) })
}
