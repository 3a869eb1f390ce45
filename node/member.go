package node

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/backup/backups"
	"github.com/shardd/shardd/backup/restore"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/leadrank"
	"github.com/shardd/shardd/keyspace"
	"github.com/shardd/shardd/node/internal/call/eventlog"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/control"
	"github.com/shardd/shardd/node/internal/cluster/health"
	"github.com/shardd/shardd/node/internal/cluster/membership"
	"github.com/shardd/shardd/node/internal/cluster/recovery"
	"github.com/shardd/shardd/node/internal/cluster/report"
	"github.com/shardd/shardd/node/internal/cluster/shardops"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/node/internal/kv/txn"
	"github.com/shardd/shardd/node/internal/kv/views"
	"github.com/shardd/shardd/node/internal/kv/watch"
	"github.com/shardd/shardd/node/internal/port/admin"
	"github.com/shardd/shardd/node/internal/port/authz"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/fitness"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/router/mux"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/snapshotter"
	"github.com/shardd/shardd/transport"
)

// member holds the parts of a node that exist only once the node belongs to a cluster. newMember (wiring.go) creates the parts and
// gives each its dependencies.
type member struct {
	n           *Node
	log         *slog.Logger
	clock       *clock.Agreed        // n.cfg.Clock is the machine's own
	gate        *clusterversion.Gate // the formats that the cluster version allows
	cluster     base.ClusterID
	self        base.StoreID
	incarnation uint64
	background  cluster.Background

	// The request path, from the router down to the store.
	served    serve.Member // the parts that package serve uses
	router    *router.Router
	batches   *txn.Coordinator
	views     *views.Service
	backups   *backups.Service
	watches   *watch.Service
	keyspaces *keyspace.Service
	routes    *cluster.Routes
	local     *serve.Sender
	mux       *mux.Mux
	store     *shard.Store
	transport *transport.Transport
	snapshots *snapshotter.Service
	restores  *restore.Service

	// The other nodes.
	addresses    *cluster.AddressBook
	peers        *cluster.Peers
	fences       *cluster.Fences
	liveness     *membership.Liveness
	reachability *membership.Reachability
	fitness      *fitness.Monitor
	bootstrapper *membership.Bootstrapper

	// The shards on this store.
	shards     *shardops.Client
	merges     *shardops.Merger
	orphans    *shardops.Orphans
	recoverer  *recovery.Recoverer
	drained    atomic.Bool // the meta leader has told this node to lead no shards
	pausing    sync.Mutex  // orders the calls of updateLeading
	diskStalls diskStalls

	// The meta shard, and the reports to its leader.
	meta      *cluster.Meta
	dir       *placement.Directory
	events    *eventlog.Log
	reporter  *report.Reporter
	reportNow cluster.Wakeup // wakes reporter
	cpu       cpuMeter
	account   *health.Watcher
	access    *authz.Distributor

	// The parts that work mainly while this node is the meta leader.
	reports    *control.Reports
	receiver   *control.Receiver
	index      *control.IndexWriter
	upgrader   *membership.Upgrader
	rules      *control.PolicyCache
	plan       *control.DriverView
	jobCluster *control.JobCluster
	jobs       *jobs.Runner
	driver     *control.Driver
	planNow    cluster.Wakeup // wakes driver
	roster     *control.Roster
	recorder   *eventlog.Recorder

	internal internalService
	admin    admin.Service
}

// run starts the parts and serves until ctx ends, a part fails or a test kills the node. It returns after all goroutines have ended.
// The stop is graceful only in the first case. The package comment lists the steps.
func (m *member) run(ctx context.Context) error {
	n := m.n
	var wg sync.WaitGroup
	core, stopCore := context.WithCancel(context.WithoutCancel(ctx))
	loops, stopLoops := context.WithCancel(core)
	defer stopCore()
	defer stopLoops()
	part := func(name string, run func(context.Context) error) {
		wg.Go(func() {
			if err := run(core); err != nil && core.Err() == nil {
				n.failWith(fmt.Errorf("%s: %w", name, err))
			}
		})
	}
	part("store", m.store.Run)
	m.transport.Register(n.late)
	m.snapshots.Register(n.late)
	if err := rpcpolicy.CheckListed(n.late.methods()); err != nil {
		n.failWith(err)
	}
	part("transport", m.transport.Run)
	part("liveness", m.liveness.Run)
	wg.Go(func() { m.clock.Run(core) })
	part("snapshots", m.snapshots.Run)
	part("restores", m.restores.Run)
	part("batches", m.batches.Run)
	part("views", m.views.Run)
	part("watches", m.watches.Run)
	part("checksums", m.shards.Checksums.Run)
	n.rollback.Attach(core, m.peers, m.store, m.transport)
	m.announceLiveNodes(nil) // until the first report
	n.member.Store(m)
	m.quarantineKnown()
	close(n.serving)
	m.log.Info("serving", "cluster", m.cluster.String(), "incarnation", m.incarnation, "addr", n.addr)
	var background sync.WaitGroup
	for _, loop := range m.loops() {
		background.Go(func() { loop(loops) })
	}

	var err error
	select {
	case <-ctx.Done():
	case err = <-n.fail:
	case <-n.halt:
	}
	limit := n.cfg.StopTimeout
	if err == nil && !ctxutil.IsClosed(n.halt) {
		var etcd sync.WaitGroup
		if n.etcd != nil {
			etcd.Go(func() { n.etcd.Drain(limit / 5) })
		}
		m.handLeadershipsOver(core, limit*3/5)
		etcd.Wait()
	}
	n.stopping.Store(true)
	n.eng.GiveUpOnSpace()
	n.setHealth(false)
	stopLoops()
	background.Wait()
	n.requests.Refuse()
	n.dataAPI.Refuse()
	if err == nil && !ctxutil.IsClosed(n.halt) {
		ctxutil.Sleep(core, drainLinger)
	}
	close(n.drain)
	if err == nil && !ctxutil.IsClosed(n.halt) {
		m.drainServer(limit / 5)
		m.batches.Drain(limit / 10)
	}
	if n.etcd != nil {
		n.etcd.Stop()
	}
	n.dataAPI.Stop()
	n.server.Stop()
	n.requests.Wait()
	if merr := m.mux.Close(); merr != nil {
		m.log.Warn("cannot close the streams to other nodes", "err", merr)
	}
	stopCore()
	wg.Wait()
	n.rollback.Wait()
	m.local.Wait()
	return err
}

// loops returns the background loops of a member. They start after the store, and stop before it.
func (m *member) loops() []func(context.Context) {
	n := m.n
	return []func(context.Context){
		m.reporter.Run,
		m.account.AwaitRejoin,
		m.account.Measure,
		m.bootstrapper.Run,
		m.peers.Rejoin,
		m.peers.WarnWhileIsolated,
		func(ctx context.Context) { m.fences.CheckRemoved(ctx, n.cfg.Settings.ReportInterval, m.meta.IsHere()) },
		m.recoverer.Run,
		m.spaceLoop,
		m.index.Run,
		m.orphans.Run,
		m.jobs.Run,
		func(ctx context.Context) {
			m.backups.Run(views.WithCaller(ctx, views.Caller{Name: "backup", Admin: true, Backup: true}))
		},
		func(ctx context.Context) { m.restores.Follow(ctx, m.leadsMeta) },
		m.driver.Run,
		m.roster.CallAbsent,
		m.keyspaces.Run,
		func(ctx context.Context) { m.keyspaceManager().Tidy(ctx, n.hasKeyspaceRows) },
		m.background.Run,
		m.liveness.TrackPeers,
		n.rollback.Run,
		n.rollback.RunCounter,
		m.reachability.Run,
		m.fitness.Run,
		n.traffic.Run,
		m.recorder.Run,
		m.announceReady,
	}
}

// drainLinger is how long a stopping node rejects operations before it ends their streams. If a stream ends with an operation in
// flight, the client does not learn the outcome. A rejected operation can be retried safely at the new leader.
const drainLinger = 50 * time.Millisecond

// drainServer tells clients to connect elsewhere, and waits up to limit for their requests to finish.
func (m *member) drainServer(limit time.Duration) {
	done := make(chan struct{})
	go func() {
		m.n.server.GracefulStop()
		close(done)
	}()
	t := time.NewTimer(limit)
	defer t.Stop()
	select {
	case <-m.n.requests.Idle():
	case <-t.C:
		m.log.Warn("some requests did not finish before the stop", "limit", limit)
	}
	m.n.server.Stop() // ends the Raft streams of other nodes, which lets GracefulStop return
	<-done
}

// flawsOf returns the reasons why a node should not lead. The store adds what it knows about the disks.
func (m *member) flawsOf(id base.StoreID) leadrank.Flaws {
	if id != m.self {
		return m.reporter.Flaws(id) | leadrank.Node{Slow: !m.fitness.MayLead(id)}.Flaws()
	}
	return leadrank.Node{
		Slow: m.fitness.Verdict().CoolingDown != "", Drained: m.drained.Load(), FailsCheck: m.n.leaving.Load() || m.reachability.CutOff(),
	}.Flaws()
}

// transferUnlessWorse moves a leadership to another node, unless that node would hand it back.
func (m *member) transferUnlessWorse(ctx context.Context, id base.ShardID, to base.StoreID) (term uint64, err error) {
	if d, ok := m.store.Descriptor(id); ok && leadrank.CompareNodes(m.store, d, to, m.self) > 0 {
		return 0, &shard.TransferError{Shard: id, To: to, Reason: "the target " + m.store.LeaderRank(d, to).Flaws.String()}
	}
	return m.store.Transfer(ctx, id, to)
}

// updateLeading tells the store and the meta leader whether this node should lead shards, after one of the reasons has changed.
func (m *member) updateLeading() {
	m.pausing.Lock()
	defer m.pausing.Unlock()
	m.store.PauseLeading(m.flawsOf(m.self) != 0)
	m.reportNow.Poke()
}

// handLeadershipsOver marks the node as not ready and transfers its leaderships to healthy voters, including any leadership that it
// gains meanwhile. The node keeps serving requests. Leaders that are not transferred within limit are replaced by elections.
// Within the same limit, the sequencers of keyspaces finish the writes that they have begun.
func (m *member) handLeadershipsOver(ctx context.Context, limit time.Duration) {
	m.n.leaving.Store(true)
	m.n.setHealth(false)
	m.updateLeading()
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	from := m.clock.Boot()
	moved, err := m.store.HandOver(ctx)
	took := (m.clock.Boot() - from).Round(time.Millisecond)
	m.keyspaces.AwaitDeposed(ctx)
	if err != nil {
		m.log.Warn("not all leaderships handed over", "moved", moved, "took", took, "err", err)
		return
	}
	m.log.Info("leaderships handed over", "moved", moved, "took", took)
}
