package node

import (
	"context"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/health"
	"github.com/shardd/shardd/node/internal/membership"
	"github.com/shardd/shardd/node/internal/shardops"
	"github.com/shardd/shardd/placement"
)

// addHealthChecks is the table of the node's health checks. A new check needs a row here, and one in docs/reference/health.md.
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
		return health.Meta(m.meta.LastReport(), n.born, m.clock.Boot(), s.ReportInterval, m.peers.Isolated)
	}))
	add("files", health.Node, n.filesCheck)
	add("certificate", health.Node, func() result { return health.Certificate(n.secure.own) })
	add("audit log", health.Node, func() result { return health.AuditLog(n.audit) })
	add("quorums", health.Node, ofMember(func(m *member) result { return health.FromError(m.orphans.CheckQuorums()) }))
	add("merges", health.Node, ofMember(func(m *member) result {
		return health.Merges(m.store.Frozen(), shardops.MergeTicks*s.Tick)
	}))
	add("damage", health.Finding|health.Metric, n.damageCheck)
	add("access", health.Finding, ofMember(func(*member) result { return health.Access(n.auth.Version()) }))
	add("admission", health.Finding, ofMember(func(m *member) result { return health.Admission(m.self, m.store.Admission()) }))
	add("log", health.Finding, ofMember(func(*member) result { return health.WriteAheadLog(n.eng.WALStatus(), !s.NoOverlap) }))
	add("backups", health.Finding, ofMember(func(m *member) result { return health.OnlyIfFailed(m.backups.Trouble()) }))
	add("reaches others", health.Metric, ofMember(func(m *member) result {
		return health.ReachesOthers(m.reachability.ReachesOthers())
	}))
	n.reg.MustRegister(&n.checks)
}

// Alive returns nil, or the reason why a supervisor should restart the process if the condition lasts. /livez reports the same.
// A node that is waiting for other nodes, or is stopping, is alive, because a restart would not help.
func (n *Node) Alive() error { return health.DiskStall(n.eng) }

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
	if ok, detail := m.store.SyncHealthy(); !ok {
		return health.Fail("%s", detail)
	}
	return health.Pass("ok")
}

func (n *Node) damageCheck() health.Result {
	stopped := 0
	if m := n.member.Load(); m != nil {
		stopped = m.store.Faulted()
	}
	return health.Damage(n.eng, stopped)
}

// weakness returns why the node should be given no leaderships, or "" if it may lead.
func (m *member) weakness() string {
	if err := m.reachability.Check(); err != nil {
		return err.Error()
	}
	return m.diskStalls.recent(m.clock.Boot())
}

// Health implements AdminService.
func (s *adminService) Health(ctx context.Context, req *pb.HealthRequest) (*pb.HealthResponse, error) {
	checks := s.n.checks.Checks()
	resp := &pb.HealthResponse{Ok: health.AllPass(checks), Checks: checks}
	if m := s.n.member.Load(); req.Findings && m != nil {
		resp.Findings = append(health.Peers(ctx, m.peers), s.n.checks.Findings()...)
	}
	return resp, nil
}

const (
	// hearWithin bounds the question to a node whose report is late: `status` shows a dead node within 2 s of its end.
	hearWithin = 500 * time.Millisecond
	// hearPatience is how long the first reports of nodes that live may take to reach a new leader of the meta shard.
	hearPatience = 2 * time.Second
	hearPoll     = 20 * time.Millisecond
)

// probeNodes refreshes what is known of the nodes before a person or a check uses it. It calls the nodes whose reports
// are late, and gives a live node the time for its first report to this leader. It returns the nodes that have answered.
func (m *member) probeNodes(ctx context.Context, records []placement.Node) map[base.StoreID]bool {
	late := m.n.cfg.Settings.ReportInterval * 5 / 4
	stores := m.reports.Latest.Stores()
	var silent []placement.Node
	for _, r := range records {
		if st, ok := stores[r.ID]; (!ok || st.LastSeen > late) && !m.addresses.IsFenced(r.ID) {
			silent = append(silent, r)
		}
	}
	if len(silent) == 0 {
		return nil
	}
	ask, cancel := context.WithTimeout(ctx, hearWithin)
	defer cancel()
	asked := m.clock.Boot()
	heard := m.nodesThatAnswer(ask, silent, func(base.StoreID) bool { return true })
	heard[m.self] = true
	for _, r := range silent {
		if !heard[r.ID] {
			m.reports.Latest.Silent(r.ID, asked)
		}
	}
	wait, cancel := context.WithTimeout(ctx, hearPatience)
	defer cancel()
	for wait.Err() == nil && slices.ContainsFunc(silent, func(r placement.Node) bool {
		_, ok := stores[r.ID]
		return heard[r.ID] && !ok
	}) {
		ctxutil.Sleep(wait, hearPoll)
		stores = m.reports.Latest.Stores()
	}
	return heard
}
