package node

import (
	"cmp"
	"context"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster/health"
	"github.com/shardd/shardd/node/internal/cluster/membership"
	"github.com/shardd/shardd/node/internal/cluster/shardops"
	"github.com/shardd/shardd/shard"
)

// addHealthChecks is the table of the node's health checks. A new check needs a row here, and one in docs/runbooks/alerts.md.
func (n *Node) addHealthChecks() {
	s, add := &n.cfg.Settings, n.checks.Add
	type result = health.Result
	// ofMember leaves a check out until the node is a member. whileServing also leaves it out once the node is stopping.
	ofMember := func(check func(*member) result) func() result {
		return func() result {
			if m := n.member.Load(); m != nil {
				return check(m)
			}
			return result{}
		}
	}
	whileServing := func(check func(*member) result) func() result {
		return ofMember(func(m *member) result {
			if n.stopping.Load() || n.leaving.Load() {
				return result{}
			}
			return check(m)
		})
	}

	add("engine", health.Readiness|health.Placement, func() result { return health.FromError(n.Alive()) })
	add("space", health.Advisory|health.Placement, func() result { return health.Space(n.eng) })
	add(membership.RollbackCheck, health.Advisory, func() result { return health.FromError(n.rollback.Check()) })
	add("ident", health.Readiness|health.Placement, n.identCheck)
	add("store", health.Readiness|health.Placement, n.storeCheck)
	add("reachable", health.Readiness|health.Placement, whileServing(func(m *member) result {
		return health.FromError(m.reachability.Check())
	}))
	add("meta", health.Readiness, whileServing(func(m *member) result {
		return m.account.UnlessStopped(health.Meta(m.peers.LastReport(), m.clock.Boot(), s.ReportInterval, m.peers.Isolated, m.knowsALeader))
	}))
	add("rejoined", health.Startup, whileServing(func(m *member) result { return m.account.Rejoined() }))
	add("grants", health.Startup, func() result { return health.FailOrWarn(n.auth.CheckOpen(), "") })
	add("files", health.Node, n.filesCheck)
	add("certificate", health.Node, func() result { return health.Certificate(n.secure.own) })
	add("audit log", health.Node, func() result { return health.AuditLog(n.audit) })
	// It asks the engine for sizes, and the metrics may still be gathered after that is closed.
	add("quorums", health.Node, whileServing(func(m *member) result { return health.FromError(m.orphans.CheckQuorums()) }))
	add("merges", health.Node, ofMember(func(m *member) result {
		return health.Merges(m.store.Census().Frozen, shardops.MergeTicks*s.Tick)
	}))
	add("damage", health.Finding|health.Metric, n.damageCheck)
	add("speed", health.Finding|health.Metric, ofMember(func(m *member) result { return health.Speed(m.fitness.Verdict()) }))
	add("access", health.Finding, ofMember(func(*member) result { return health.Access(n.auth.Version(), n.auth.CheckOpen()) }))
	add("admission", health.Finding, ofMember(func(m *member) result { return health.Admission(m.self, m.store.Admission()) }))
	add("progress", health.Finding, func() result { return health.Progress(n.governor.Stuck()) })
	add("encryption", health.Finding, func() result { return health.Encryption(n.eng) })
	add("log", health.Finding, ofMember(func(*member) result { return health.WriteAheadLog(n.eng.WALStatus(), !s.NoOverlap) }))
	add("backups", health.Finding, ofMember(func(m *member) result {
		summary := m.backups.Summary()
		return cmp.Or(health.FailOrWarn(m.backups.Trouble(), m.backups.Warning()), result{OK: summary != "", Detail: summary})
	}))
	add("standby", health.Finding, ofMember(func(m *member) result { return health.FailOrWarn(m.restores.Trouble(), m.restores.Warning()) }))
	add("restores", health.Finding, ofMember(func(m *member) result {
		warning, trouble := m.restores.CheckUnfinished(m.leadsMeta)
		return health.FailOrWarn(trouble, warning)
	}))
	add("reaches others", health.Metric, ofMember(func(m *member) result {
		return health.ReachesOthers(m.reachability.ReachesOthers())
	}))
	n.reg.MustRegister(&n.checks)
}

// Alive returns nil, or the reason why a supervisor should restart the process if the condition lasts. /livez reports the same.
// A node that is waiting for other nodes, or is stopping, is alive, because a restart would not help.
func (n *Node) Alive() error { return health.DiskStall(n.eng) }

// livenessService is the service name under which grpc.health.v1 reports Alive.
const livenessService = "liveness"

func (n *Node) setLiveness() {
	status := servingStatus(n.Alive() == nil)
	n.health.SetServingStatus(livenessService, status)
	n.etcdHealth.SetServingStatus(livenessService, status)
}

// trackLiveness is a loop of its own, because a stalled disk can block any other.
func (n *Node) trackLiveness(ctx context.Context) {
	for ctxutil.Sleep(ctx, clock.UntilAligned(time.Second)) {
		n.setLiveness()
	}
}

func (n *Node) identCheck() health.Result {
	if _, ok := n.eng.Ident(); !ok {
		return health.Fail("%s", n.waiting())
	}
	return health.Pass("ok")
}

func (n *Node) storeCheck() health.Result {
	m := n.member.Load()
	switch {
	case n.stopping.Load(), n.leaving.Load():
		return health.Fail("stopping")
	case m == nil:
		return health.Fail("not running: %s", n.waiting())
	}
	if ok, detail := shard.SyncHealthy(m.n.eng); !ok {
		return health.Fail("%s", detail)
	}
	return health.Pass("ok")
}

func (n *Node) damageCheck() health.Result {
	stopped := 0
	if m := n.member.Load(); m != nil {
		stopped = m.store.Census().Faulted
	}
	return health.Damage(n.eng, stopped)
}

// newAccountWatcher creates the part that reads the cluster's account of its data.
func newAccountWatcher(m *member) *health.Watcher {
	replicas := m.store.Census().Replicas
	return &health.Watcher{
		Self: m.self, Empty: replicas == 0 && m.incarnation == 1, Status: m.admin.ClusterStatus, LeadsMeta: m.leadsMeta, Clock: m.clock,
		Reported: func() bool { return m.peers.LastReport() != 0 },
		Stopped:  func(ctx context.Context) bool { return m.reachability.ClusterIsStopped(ctx, m.meta.Desc()) },
		OnReady:  m.reportNow.Poke, // each report updates grpc.health.v1
		Failed: exportedWhile(m.n.reg, m.leadsMeta).GaugeVec("shardd_driver_failed_check",
			"1 while the named health check of the cluster fails, or warns of shards that depend on one zone, otherwise 0. "+
				"The meta leader updates it every 30 seconds, or about every ten minutes while a healthy cluster does not change.", "check"),
		Fingerprint: m.admin.StatusFingerprint,
	}
}

func (m *member) knowsALeader() bool {
	live := m.reachability.LivePeers()
	return m.store.KnowsALeader(func(s base.StoreID) bool { return live == nil || live[s] })
}

// weakness returns why the node should be given no leaderships, or "" if it may lead.
func (m *member) weakness() string {
	if err := m.reachability.Check(); err != nil {
		return err.Error()
	}
	return cmp.Or(m.fitness.Verdict().CoolingDown, m.diskStalls.recent(m.clock.Boot()))
}
