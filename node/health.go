package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/verdict"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/membership"
	"github.com/shardd/shardd/node/internal/shardops"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/shard"
)

// Health implements AdminService.
func (s *adminService) Health(ctx context.Context, req *pb.HealthRequest) (*pb.HealthResponse, error) {
	checks := s.n.allChecks()
	resp := &pb.HealthResponse{Ok: healthy(checks), Checks: checks}
	if m := s.n.member.Load(); req.Findings && m != nil {
		resp.Findings = m.findings(ctx)
	}
	return resp, nil
}

// checks runs the named checks of the node. Readiness leaves some of them out.
func (n *Node) checks() []*pb.HealthCheck {
	var out []*pb.HealthCheck
	detail := "ok"
	add := func(name string, err error) {
		c := &pb.HealthCheck{Name: name, Ok: err == nil, Detail: detail}
		detail = "ok"
		if err != nil {
			c.Detail = err.Error()
		}
		out = append(out, c)
	}
	add("engine", n.engineHealthy())
	var spaceErr error
	detail, spaceErr = n.spaceHealthy()
	add(spaceCheck, spaceErr)
	add(membership.RollbackCheck, n.rollback.Check())
	_, ident := n.eng.Ident()
	m := n.member.Load()
	if ident {
		add("ident", nil)
	} else {
		add("ident", fmt.Errorf("%s", n.waiting()))
	}
	switch {
	case n.stopping.Load(), n.leaving.Load():
		add("store", fmt.Errorf("stopping"))
	case m == nil:
		add("store", fmt.Errorf("not running: %s", n.waiting()))
	default:
		add("store", m.storeHealthy())
		add("reachable", m.reachability.Check())
		add(metaCheck, m.metaReachable())
	}
	return out
}

// Names of checks that readiness leaves out.
const (
	metaCheck  = "meta" // the meta leader can be reached
	spaceCheck = "space"
)

// syncLimit is the age of the oldest unfinished sync past which the disk counts as stalled (L2).
const syncLimit = time.Second

// Alive returns why a supervisor should start the process anew if this lasts, nil if there is no reason. It is what /livez says: a
// node that waits for others, or stops, is alive, since a restart would not help.
func (n *Node) Alive() error { return n.engineHealthy() }

func (n *Node) engineHealthy() error {
	if age := n.eng.SyncAge(); age > syncLimit {
		return fmt.Errorf("the oldest sync has waited for %s: the disk is stalled or overloaded", age.Round(time.Millisecond))
	}
	return nil
}

func (m *member) storeHealthy() error {
	if ok, detail := m.store.SyncHealthy(); !ok {
		return fmt.Errorf("%s", detail)
	}
	return nil
}

// weakness says why the node should be given no leaderships, empty if nothing is wrong.
func (m *member) weakness() string {
	if err := m.reachability.Check(); err != nil {
		return err.Error()
	}
	return m.diskStalls.recent(m.clock.Boot())
}

// metaSilence is how long the meta leader may not answer reports before the node says that it is not ready.
const metaSilence = 5 * time.Second

// metaReachable says when the meta leader last answered.
func (m *member) metaReachable() error {
	at := m.meta.LastReport()
	if at == 0 {
		if err := m.peers.Isolated(); err != nil {
			return fmt.Errorf("the meta shard's leader has not answered yet: %w", err)
		}
		return errors.New("the meta shard's leader has not answered yet")
	}
	if age := m.clock.Boot() - at; age > metaSilence+m.n.cfg.Settings.ReportInterval {
		return fmt.Errorf("the meta shard's leader has not answered for %s", age.Round(time.Second))
	}
	return nil
}

// Readiness (/readyz, grpc.health.v1) says whether this node serves data. A load balancer acts on it, so a fault that all
// nodes share must not make all of them unready. A meta shard without a quorum and a full disk therefore count for
// `shardctl health` only. The node still serves its own shards, reads and deletes, and finds other nodes.

// metaGrace is how long a started node waits for the meta shard's leader before it calls itself ready without it. A
// rolling restart goes on when the node is ready, and the node should be back in the cluster by then.
const metaGrace = 10 * time.Second

// readiness runs the checks of the node, without the failures that the comment above excludes.
func (n *Node) readiness() []*pb.HealthCheck {
	checks := n.checks()
	for _, c := range checks {
		if !c.Ok && (c.Name == spaceCheck || c.Name == membership.RollbackCheck || c.Name == metaCheck && n.metaHeardOrLate()) {
			c.Ok, c.Detail = true, "not counted: "+c.Detail
		}
	}
	return checks
}

// metaHeardOrLate reports whether the node has been in touch with the rest of the cluster, or had its time to be.
func (n *Node) metaHeardOrLate() bool {
	m := n.member.Load()
	return m != nil && (m.meta.LastReport() != 0 || m.clock.Boot()-n.born > metaGrace)
}

// ready returns the first failed check of readiness.
func (m *member) ready() error {
	for _, c := range m.n.readiness() {
		if !c.Ok {
			return fmt.Errorf("%s: %s", c.Name, c.Detail)
		}
	}
	return nil
}

// Findings are problems that need an operator although everything still serves: a missing replica, an unreachable peer, a
// shard that would not survive the loss of one more node. `shardctl health` fails on them, and readiness does not.
// Findings of the cluster come with its status, findings of a node with its health.

// findings are those of this node.
func (m *member) findings(ctx context.Context) []*pb.HealthCheck {
	return append(m.peerFindings(ctx), m.localFindings()...)
}

// localFindings are those that need no call to another node.
func (m *member) localFindings() []*pb.HealthCheck {
	out := []*pb.HealthCheck{m.n.damageFinding(), accessFinding(m.n.auth.Version()), admissionFinding(m.self, m.store.Admission()),
		logFinding(m.n.eng.WALStatus(), !m.n.cfg.Settings.NoOverlap)}
	if err := m.backups.Trouble(); err != nil {
		out = append(out, &pb.HealthCheck{Name: "backups", Detail: err.Error()})
	}
	return out
}

// peerFindings calls every other member at its address. A peer that others can reach may be out of reach for this node,
// and a shard may need just that connection.
func (m *member) peerFindings(ctx context.Context) []*pb.HealthCheck {
	peers := m.addresses.All()
	ids := slices.Sorted(maps.Keys(peers))
	out := make([]*pb.HealthCheck, len(ids))
	_ = cluster.InParallel(len(ids), func(i int) error {
		id := ids[i]
		if id == m.self {
			return nil
		}
		ask, cancel := context.WithTimeout(ctx, cluster.ProbeTimeout)
		defer cancel()
		c := &pb.HealthCheck{Name: "reaches " + id.String(), Ok: true, Detail: peers[id]}
		st, err := m.n.conns.NodeStatus(ask, peers[id])
		switch {
		case err != nil:
			c.Ok, c.Detail = false, fmt.Sprintf("%s does not answer %s: %v", peers[id], m.self, err)
		case st.GetClusterId() != m.cluster.String():
			c.Ok, c.Detail = false, fmt.Sprintf("at %s answers a node of cluster %s", peers[id], noneIfEmpty(st.GetClusterId()))
		case base.StoreID(st.GetNodeId()) != id:
			c.Ok, c.Detail = false, fmt.Sprintf("at %s answers %s", peers[id], base.StoreID(st.GetNodeId()))
		default:
			if why := m.peers.WhyNoNewConnection(ctx, peers[id]); why != "" {
				c.Ok, c.Detail = false, peers[id]+": "+why
			}
		}
		if verdict.TLSCause(c.Detail) != "" {
			c.Detail += "; " + verdict.TLSRemedy
		}
		out[i] = c
		return nil
	})
	return slices.DeleteFunc(out, func(c *pb.HealthCheck) bool { return c == nil })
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
	stores := m.reports.view.Stores()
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
			m.reports.view.Silent(r.ID, asked)
		}
	}
	wait, cancel := context.WithTimeout(ctx, hearPatience)
	defer cancel()
	for wait.Err() == nil && slices.ContainsFunc(silent, func(r placement.Node) bool {
		_, ok := stores[r.ID]
		return heard[r.ID] && !ok
	}) {
		pause(wait, hearPoll)
		stores = m.reports.view.Stores()
	}
	return heard
}

// damageFinding says what is damaged on this node, and the remedy. Only the replicas concerned have stopped; the node
// still serves.
func (n *Node) damageFinding() *pb.HealthCheck {
	var files []string
	for _, f := range n.eng.CorruptFiles() {
		if name := filepath.Base(f.Path); !slices.Contains(files, name) {
			files = append(files, name)
		}
	}
	stopped := 0
	if m := n.member.Load(); m != nil {
		stopped = m.store.Faulted()
	}
	c := &pb.HealthCheck{Name: "damage", Ok: len(files) == 0 && stopped == 0, Detail: "none met"}
	if c.Ok {
		if repaired := n.eng.RepairedFiles(); repaired > 0 {
			c.Detail = fmt.Sprintf("none left; damaged files repaired since the start: %d. If damage comes back, replace the disk", repaired)
		}
		return c
	}
	var says []string
	if len(files) > 0 {
		says = append(says, "damaged files: "+strings.Join(files, " "))
	}
	if slices.ContainsFunc(files, func(name string) bool { return filepath.Ext(name) == ".sst" }) {
		says = append(says, "A restart of the node rewrites what is left of damaged tables")
	}
	if slices.ContainsFunc(files, func(name string) bool { return filepath.Ext(name) == ".blob" }) {
		says = append(says, "The node drops a damaged file of values once the replicas that have lost rows in it are replaced. "+
			"If a shard has no other replica, overwrite, delete or restore those rows; the node's log names them")
	}
	if stopped > 0 {
		says = append(says, fmt.Sprintf("%d replicas have stopped: the placement driver replaces them, or remove them and add "+
			"them again", stopped))
	}
	if len(files) > 0 {
		says = append(says, "If damage comes back, replace the disk and start the node anew on an empty directory with --join")
	}
	c.Detail = strings.Join(says, ". ")
	return c
}

// frozenCheck is the finding that a shard which this node leads stays frozen. It does not count for readiness, because
// the node serves its other shards.
func (m *member) frozenCheck() *pb.HealthCheck {
	return frozenFinding(m.store.Frozen(), shardops.MergeTicks*m.n.cfg.Settings.Tick)
}

// frozenFinding names the shard that has been frozen longest, if a merge should have been decided by then.
func frozenFinding(shards []shard.FrozenShard, limit time.Duration) *pb.HealthCheck {
	var worst *shard.FrozenShard
	n := 0
	for i := range shards {
		f := &shards[i]
		if !f.Leads || f.For <= limit {
			continue
		}
		n++
		if worst == nil || f.For > worst.For {
			worst = f
		}
	}
	if worst == nil {
		return &pb.HealthCheck{Name: "merges", Ok: true, Detail: "ok"}
	}
	id, more := worst.Question.Right, ""
	if n > 1 {
		more = fmt.Sprintf(" (and %d more)", n-1)
	}
	return &pb.HealthCheck{Name: "merges", Detail: fmt.Sprintf(
		"%s takes no reads or writes: it has been frozen for %s, for a merge into %s%s; shardctl shards thaw %s ends that, or says why not",
		id, worst.For.Round(time.Second), worst.Question.Left, more, id)}
}

// checkMetrics shows the node's own checks of `shardctl health`, so that an alert can name the failed one. They run when
// the metrics are gathered. Problems of the cluster's shards are in the metrics of the driver.
type checkMetrics struct {
	n      *Node
	failed *prometheus.Desc
}

func newCheckMetrics(n *Node) *checkMetrics {
	return &checkMetrics{n: n, failed: prometheus.NewDesc("shardd_node_failed_check",
		"1 while a check of the node fails, else 0. `shardctl health` says why.", []string{"check"}, nil)}
}

// Describe implements prometheus.Collector.
func (c *checkMetrics) Describe(ch chan<- *prometheus.Desc) { ch <- c.failed }

// Collect implements prometheus.Collector.
func (c *checkMetrics) Collect(ch chan<- prometheus.Metric) {
	checks := append(c.n.allChecks(), c.n.damageFinding())
	if m := c.n.member.Load(); m != nil {
		if ok, known := m.reachability.ReachesOthers(); known {
			checks = append(checks, &pb.HealthCheck{Name: "reaches others", Ok: ok})
		}
	}
	for _, hc := range checks {
		v := 1.0
		if hc.Ok {
			v = 0
		}
		ch <- prometheus.MustNewConstMetric(c.failed, prometheus.GaugeValue, v, hc.Name)
	}
}

// allChecks returns the checks of readiness, and those for which a load balancer should keep the node.
func (n *Node) allChecks() []*pb.HealthCheck {
	checks := append(n.checks(), n.filesCheck())
	if c := n.secure.check(); c != nil {
		checks = append(checks, c)
	}
	if n.audit != nil {
		c := &pb.HealthCheck{Name: "audit log", Ok: true, Detail: "ok"}
		if err := n.audit.Trouble(); err != nil {
			c.Ok, c.Detail = false, "it cannot be written, and what happens is not recorded: "+err.Error()
		}
		checks = append(checks, c)
	}
	m := n.member.Load()
	if m == nil {
		return checks
	}
	c := &pb.HealthCheck{Name: "quorums", Ok: true, Detail: "ok"}
	if err := m.orphans.CheckQuorums(); err != nil {
		c.Ok, c.Detail = false, err.Error()
	}
	return append(checks, c, m.frozenCheck())
}

// healthy reports whether no check fails.
func healthy(checks []*pb.HealthCheck) bool {
	return !slices.ContainsFunc(checks, func(c *pb.HealthCheck) bool { return !c.Ok })
}

func accessFinding(v uint64) *pb.HealthCheck {
	c := &pb.HealthCheck{Name: "access", Ok: true, Detail: "no document: everybody who can connect may do everything"}
	if v != 0 {
		c.Detail = fmt.Sprintf("document of version %d", v)
	}
	return c
}
