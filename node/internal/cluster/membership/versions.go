package membership

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/stores"
)

// LocalVersions describes the cluster versions of this node.
type LocalVersions struct {
	Supported clusterversion.Range // by this binary
	Gate      *clusterversion.Gate // holds the cluster's version, which limits the formats that may be written
	Engine    VersionStore         // holds the version that the data directory has accepted
}

// VersionStore is the part of [engine.Engine] that records cluster versions.
type VersionStore interface {
	AcceptedVersion() clusterversion.Version
	AcceptVersion(clusterversion.Version) error
	RaiseVersion(clusterversion.Version) error
}

// Message returns the versions as other nodes receive them.
func (l *LocalVersions) Message() *pb.Versions {
	return &pb.Versions{
		Least: uint32(l.Supported.Least), Greatest: uint32(l.Supported.Greatest), Cluster: uint32(l.Gate.Active()),
		Accepted: uint32(l.Engine.AcceptedVersion()),
	}
}

// nodeReports is what the meta leader knows about the nodes.
type nodeReports interface {
	Nodes(context.Context) ([]placement.Node, error)
	Stores() map[base.StoreID]stores.State
	IsDown(st stores.State, reported bool) bool
}

// UpgraderConfig holds the dependencies of an [Upgrader].
type UpgraderConfig struct {
	Self   base.StoreID
	Local  *LocalVersions
	Settle time.Duration // how long all nodes must support the next version before the upgrade begins
	// ExitError adds an exit code to an error, and Fail stops the node with an error.
	ExitError func(code int, err error) error
	Fail      func(error)
	ReportNow cluster.Wakeup // sends a report to the meta leader soon

	// Only the meta leader uses these.
	Meta       interface{ Leads() (term uint64, ok bool) }
	Dir        *placement.Directory
	Drains     *jobs.DrainCache
	Reports    nodeReports
	WakeDriver cluster.Wakeup // has Advance called soon

	Clock  clock.Clock
	Logger *slog.Logger
}

// Upgrader raises the cluster version. The meta shard stores the version, and each node reports which versions it supports and
// has accepted. An upgrade has four stages:
//
//	mixed    nodes of two releases work together, and nothing is written that the older release cannot read
//	settle   all nodes support the next version, for the time Settle or until an operator finalizes the upgrade
//	accept   every node marks its data directory, and older binaries reject the directory from then on
//	active   all nodes have accepted, and each node may write the new formats once it learns of that
//
// A node may return to the previous release until its directory is marked. A node that is down therefore blocks the upgrade,
// unless it was removed or decommissioned. It may have been stopped for a rollback a moment ago, so the stage accept begins only on
// reports that are newer than the decision to begin it.
type Upgrader struct {
	cfg UpgraderConfig

	mu     sync.Mutex
	cached placement.Versions // the record in the meta shard
	at     time.Duration      // when the record was read, on the boot clock; 0: never
	// All nodes have supported version next without interruption from time since on, as seen by the meta leader of this term.
	term  uint64
	next  clusterversion.Version
	since time.Duration
}

// NewUpgrader returns the Upgrader of a member.
func NewUpgrader(cfg UpgraderConfig) *Upgrader { return &Upgrader{cfg: cfg} }

// get returns the version record of the meta shard, from a cache that is at most a second old.
func (u *Upgrader) get(ctx context.Context) (placement.Versions, error) {
	now := u.cfg.Clock.Boot()
	u.mu.Lock()
	v, fresh := u.cached, u.at != 0 && now-u.at < time.Second
	u.mu.Unlock()
	if fresh {
		return v, nil
	}
	v, err := u.read(ctx)
	if err == nil {
		u.set(v, now)
	}
	return v, err
}

// read returns the version record of the meta shard. A cluster that was stopped whole and started with this release has a record
// below clusterversion.Oldest. read raises that at once, even during a pause: the nodes already write the formats of Oldest.
func (u *Upgrader) read(ctx context.Context) (placement.Versions, error) {
	old, err := u.cfg.Dir.Versions(ctx)
	if err != nil || old.Active >= clusterversion.Oldest {
		return old, err
	}
	u.cfg.Logger.Info("raising the cluster version", "from", uint32(old.Active), "to", uint32(clusterversion.Oldest))
	return u.cfg.Dir.UpdateVersions(ctx, func(r *placement.Versions) error {
		r.Active = clusterversion.Oldest
		return nil
	})
}

func (u *Upgrader) set(v placement.Versions, now time.Duration) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if v.Active >= u.cached.Active && v.Accepted >= u.cached.Accepted { // ignore an older read that arrives late
		u.cached, u.at = v, max(now, 1)
	}
}

// settled returns for how long all nodes have supported version next.
func (u *Upgrader) settled(term uint64, next clusterversion.Version, now time.Duration) time.Duration {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.term != term || u.next != next {
		u.term, u.next, u.since = term, next, now
	}
	return now - u.since
}

// RangeOf returns the supported versions in a message.
func RangeOf(v *pb.Versions) clusterversion.Range {
	return clusterversion.Range{
		Least: clusterversion.Version(v.GetLeast()), Greatest: clusterversion.Version(v.GetGreatest()),
	}
}

// Learn syncs the versions in a response of the meta leader to disk and then applies them. If this node does not support the
// cluster's version, Learn stops the node and returns the reason.
func (u *Upgrader) Learn(v *pb.Versions) error {
	active, accepted := versionIn(v), clusterversion.Version(v.GetAccepted())
	if active < clusterversion.Oldest { // a leader of this release would have raised it
		err := &OlderClusterError{Who: "the meta leader", Version: active}
		u.cfg.Fail(err)
		return err
	}
	if err := u.cfg.Local.Supported.Check(u.cfg.Self.String(), active); err != nil {
		err = u.cfg.ExitError(engine.ExitNewerFormat, err)
		u.cfg.Fail(err)
		return err
	}
	if accepted = min(accepted, u.cfg.Local.Supported.Greatest); accepted > u.cfg.Local.Engine.AcceptedVersion() {
		if err := u.cfg.Local.Engine.AcceptVersion(accepted); err != nil {
			u.cfg.Logger.Warn("cannot accept the next cluster version; will retry", "version", uint32(accepted), "err", err)
			return nil
		}
		u.cfg.Logger.Info("the store accepts the next cluster version: older releases refuse this data directory from now on",
			"version", uint32(accepted))
		u.cfg.ReportNow.Poke()
	}
	if !u.cfg.Local.Gate.Allows(active) {
		if err := u.cfg.Local.Engine.RaiseVersion(active); err != nil {
			u.cfg.Logger.Warn("cannot record the cluster's version; will retry", "version", uint32(active), "err", err)
			return nil
		}
		u.cfg.Logger.Info("the cluster has reached a new version", "version", uint32(active))
	}
	return nil
}

// CheckReport checks the versions of a reporting node and returns the versions for the response. If refused is true, the meta
// leader must ignore the rest of the report.
func (u *Upgrader) CheckReport(ctx context.Context, req *pb.ReportRequest) (out *pb.Versions, refused bool, err error) {
	v, err := u.get(ctx)
	if err != nil {
		return nil, false, cluster.DirectoryStatus(err)
	}
	out = &pb.Versions{Cluster: uint32(v.Active), Accepted: uint32(v.Accepted)}
	return out, !RangeOf(req.Versions).Supports(v.Active), nil
}

// support sums up the reports of all nodes.
type support struct {
	// next is the highest version that all support, and accepted the highest that all have accepted. Both are 0 while a node that
	// could return does not report.
	next, accepted clusterversion.Version
	waiting        []string      // the reasons that block a higher version
	age            time.Duration // of the oldest report
}

func (u *Upgrader) supportedByAll(ctx context.Context) (support, error) {
	nodes, err := u.cfg.Reports.Nodes(ctx)
	if err != nil {
		return support{}, err
	}
	drains, err := u.cfg.Drains.All(ctx, u.cfg.Dir, u.cfg.Clock.Boot())
	if err != nil {
		return support{}, err
	}
	stores := u.cfg.Reports.Stores()
	latest := u.cfg.Local.Supported.Greatest
	for _, st := range stores {
		if st.Alive {
			latest = max(latest, st.Supported.Greatest)
		}
	}
	all := support{next: latest, accepted: latest}
	var silent, older []string
	for _, n := range nodes {
		st, reported := stores[n.ID]
		c := drains.Commissions[n.ID]
		if c == placement.Removed || c == placement.Decommissioned && u.cfg.Reports.IsDown(st, reported) {
			continue
		}
		if !reported || !st.Alive {
			silent = append(silent, fmt.Sprintf("%s (%s) does not report: start it, or remove it if it is gone for good", n.ID,
				n.Address))
			continue
		}
		if g := st.Supported.Greatest; g < latest {
			older = append(older, fmt.Sprintf("%s (%s) supports only cluster version %s: start the newer release on that node", n.ID,
				n.Address, st.Supported))
			all.next = min(all.next, g)
		}
		all.accepted = min(all.accepted, st.Accepted)
		all.age = max(all.age, st.LastSeen)
	}
	if len(silent) > 0 {
		all.next, all.accepted = 0, 0
	}
	all.waiting = append(silent, older...)
	return all, nil
}

// confirmSupport is supportedByAll. If the nodes support a version above accepted, it waits until each has said so again or counts
// as down.
func (u *Upgrader) confirmSupport(ctx context.Context, accepted clusterversion.Version) (support, error) {
	began := u.cfg.Clock.Boot()
	for {
		waited := u.cfg.Clock.Boot() - began
		all, err := u.supportedByAll(ctx)
		if err != nil {
			return support{}, cluster.DirectoryStatus(err)
		}
		if all.next <= accepted || all.age < waited {
			return all, nil
		}
		if !ctxutil.Sleep(ctx, cluster.PollInterval) {
			return support{}, status.FromContextError(ctx.Err()).Err()
		}
	}
}

// Advance moves an upgrade to its next stage if that is possible. The meta leader calls it periodically, with its Raft term.
func (u *Upgrader) Advance(ctx context.Context, term uint64, stillLeads func() bool) {
	ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
	defer cancel()
	now := u.cfg.Clock.Boot()
	v, err := u.get(ctx)
	if err != nil || v.Active >= u.cfg.Local.Supported.Greatest && v.Accepted <= v.Active {
		return
	}
	all, err := u.supportedByAll(ctx)
	if err != nil {
		return
	}
	settled := u.settled(term, all.next, now) - all.age // as far as the reports confirm it
	var change func(*placement.Versions) error
	switch {
	case v.Accepted > v.Active:
		if all.accepted < v.Accepted {
			return
		}
		change = func(r *placement.Versions) error { r.Active = max(r.Active, v.Accepted); return nil }
	case all.next > v.Active && !v.Paused && settled >= max(u.cfg.Settle, 0):
		change = func(r *placement.Versions) error {
			if !r.Paused {
				r.Accepted = max(r.Accepted, all.next)
			}
			return nil
		}
	default:
		return
	}
	if stillLeads() {
		u.change(ctx, change)
	}
}

// change updates the version record. The other nodes learn of the change from the responses to their reports.
func (u *Upgrader) change(ctx context.Context, change func(*placement.Versions) error) (placement.Versions, error) {
	old, _ := u.get(ctx)
	v, err := u.cfg.Dir.UpdateVersions(ctx, change)
	if err != nil {
		u.cfg.Logger.Warn("cannot change the cluster's version; will retry", "err", err)
		return v, err
	}
	u.set(v, u.cfg.Clock.Boot())
	if v.Accepted > old.Accepted {
		u.cfg.Logger.Info("an upgrade is being finalized: all nodes will accept the next version", "version", uint32(v.Accepted))
	}
	if v.Active > old.Active {
		u.cfg.Logger.Info("raising the cluster version", "from", uint32(old.Active), "to", uint32(v.Active))
	}
	u.cfg.ReportNow.Poke()
	return v, nil
}

// Status implements the RPC ClusterVersion of AdminService on the meta leader.
func (u *Upgrader) Status(ctx context.Context, _ *pb.ClusterVersionRequest) (*pb.ClusterVersionResponse, error) {
	v, err := u.read(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	all, err := u.supportedByAll(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	resp := &pb.ClusterVersionResponse{
		Cluster: uint32(v.Active), Accepted: uint32(v.Accepted), Next: uint32(all.next), Paused: v.Paused, Waiting: all.waiting,
	}
	switch {
	case v.Accepted > v.Active:
		if len(all.waiting) == 0 && all.accepted < v.Accepted {
			resp.Waiting = append(resp.Waiting, "some nodes have not marked their data directories yet")
		}
	case all.next > v.Active && !v.Paused:
		term, _ := u.cfg.Meta.Leads()
		now := u.cfg.Clock.Boot()
		resp.RaiseInMs = uint64(max(u.cfg.Settle-u.settled(term, all.next, now), 0).Milliseconds())
	}
	return resp, nil
}

// Set implements the RPC SetClusterVersion of AdminService on the meta leader. It is idempotent.
func (u *Upgrader) Set(ctx context.Context, req *pb.SetClusterVersionRequest) (
	*pb.SetClusterVersionResponse, error) {
	var next clusterversion.Version
	if req.Finalize {
		v, err := u.read(ctx)
		if err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
		all, err := u.confirmSupport(ctx, v.Accepted)
		if err != nil {
			return nil, err
		}
		next = all.next
		if next <= v.Active && len(all.waiting) > 0 {
			return nil, status.Errorf(codes.FailedPrecondition, "the cluster stays at version %s: %s", v.Active, all.waiting[0])
		}
	}
	_, err := u.change(ctx, func(r *placement.Versions) error {
		r.Accepted = max(r.Accepted, next)
		if req.Paused != nil {
			r.Paused = *req.Paused
		}
		return nil
	})
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	u.cfg.WakeDriver.Poke()
	state, err := u.Status(ctx, nil)
	if err != nil {
		return nil, err
	}
	return &pb.SetClusterVersionResponse{State: state}, nil
}
