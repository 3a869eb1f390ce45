package node

import (
	"cmp"
	"context"
	"crypto/x509"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/backups"
	"github.com/shardd/shardd/node/internal/admin"
	"github.com/shardd/shardd/node/internal/authz"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/control"
	"github.com/shardd/shardd/node/internal/health"
	"github.com/shardd/shardd/node/internal/membership"
	"github.com/shardd/shardd/node/internal/recovery"
	"github.com/shardd/shardd/node/internal/report"
	"github.com/shardd/shardd/node/internal/rpcpolicy"
	"github.com/shardd/shardd/node/internal/shardops"
	"github.com/shardd/shardd/node/restore"
	"github.com/shardd/shardd/node/serve"
	"github.com/shardd/shardd/node/txn"
	"github.com/shardd/shardd/node/views"
	"github.com/shardd/shardd/node/watch"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/transport"
)

// member is the running part of a node that belongs to a cluster. It holds the parts together. Each has its state and its
// methods in a file of its own, and knows the member.
type member struct {
	n           *Node
	log         *slog.Logger
	clock       clock.Clock
	gate        *clusterversion.Gate // what the cluster's version allows to be written
	cluster     base.ClusterID
	self        base.StoreID
	incarnation uint64
	background  cluster.Background

	// The way of a request, from the router down.
	served    serve.Member // what requests are served with
	router    *router.Router
	batches   *txn.Coordinator
	views     *views.Service
	backups   *backups.Service
	watches   *watch.Service
	routes    *cluster.Routes
	local     *serve.Sender
	mux       *router.Mux
	store     *shard.Store
	transport *transport.Transport
	snapshots *snapshots
	restores  *restore.Service

	// The other nodes.
	addresses    *cluster.AddressBook
	peers        *cluster.Peers
	fences       *cluster.Fences
	liveness     *membership.Liveness
	reachability *membership.Reachability
	bootstrapper *membership.Bootstrapper

	// The shards on this store.
	shards     *shardops.Client
	merges     *shardops.Merger
	orphans    *shardops.Orphans
	recoverer  *recovery.Recoverer
	drained    atomic.Bool // this node is told to lead nothing
	diskStalls diskStalls

	// The meta shard, and what its leader is told.
	meta     *cluster.Meta
	dir      *placement.Directory
	reporter *report.Reporter
	cpu      cpuMeter
	access   *authz.Distributor

	// Of use while this node leads the meta shard.
	reports    *control.Receiver
	index      *control.IndexWriter
	upgrader   *membership.Upgrader
	rules      *control.PolicyCache
	plan       *control.View
	jobCluster *control.JobCluster
	jobs       *jobs.Runner
	driver     *control.Driver
	roster     *control.Roster

	admin admin.Service // parts may bind its methods before wireAdmin has filled it
}

// newMember makes a member from the ident on disk. Nothing of it runs yet. The higher incarnation is synced before anything is
// sent under it.
func newMember(n *Node) (*member, error) {
	inc, err := n.eng.RaiseIncarnation()
	if err != nil {
		return nil, fmt.Errorf("raise incarnation: %w", err)
	}
	id, ok := n.eng.Ident()
	if !ok || id.Meta == nil {
		return nil, n.exitError(engine.ExitCorrupt, fmt.Errorf("ident of %s has no meta descriptor", id.Store))
	}
	log := n.log.With("node", id.Store.String())
	m := &member{
		n: n, log: log, clock: n.cfg.Clock, gate: n.gate, cluster: id.Cluster, self: id.Store, incarnation: inc,
		addresses: cluster.NewAddressBook(n.eng, log),
	}
	m.peers = cluster.NewPeers(cluster.PeersConfig{
		Self: cluster.Self{Cluster: id.Cluster, Store: id.Store, Incarnation: inc, Addr: n.addr},
		Book: m.addresses, Conns: n.conns, SnapshotConns: n.bulk, Join: n.cfg.Join, Started: n.born, Background: &m.background,
		ReachedMeta: func() bool { return m.meta.LastReport() != 0 },
		Exit:        func(code int, err error) { n.failWith(n.exitError(code, err)) },
		Clock:       m.clock, Logger: log, Misdirected: n.metrics.misdirected.WithLabelValues("caller"),
	})
	m.fences = &cluster.Fences{Peers: m.peers, OnChange: m.enforceFences}
	metaKV := &cluster.MetaKV{} // gets the router below: the router needs the directory to find shards
	m.dir = placement.NewDirectory(metaKV)
	m.snapshots = &snapshots{m: m}
	m.merges = &shardops.Merger{} // filled in below: the merger and the store need each other
	m.reporter = report.New()
	m.reports = &control.Receiver{Latest: placement.NewStoreReports(m.clock)} // filled in by wireControl
	s := &n.cfg.Settings
	late := &lateSender{}
	if m.liveness, err = m.newLiveness(); err != nil {
		return nil, err
	}
	m.mux = router.NewMux(m.peers.OpenStream, router.MuxConfig{Buffer: transport.GetBuffer, Logger: log, Registerer: n.reg})
	m.store, err = shard.New(shard.Config{
		Gate:  n.gate,
		Store: id.Store, Incarnation: inc, Engine: n.eng, Sender: late, Clock: n.cfg.Clock, Logger: log,
		Liveness:   m.liveness.Monitor,
		NoSleep:    s.NoSleep,
		NoOverlap:  s.NoOverlap,
		Registerer: n.reg, Tick: s.Tick, ElectionTick: s.ElectionTick, HeartbeatTick: s.HeartbeatTick,
		Workers: s.Workers, ApplyWorkers: s.ApplyWorkers, OnLeader: m.onLeader,
		NoAdmission: s.NoAdmission,
		Limits:      n.memory.store, PassBytes: n.memory.pass, WatchHistoryBytes: cmp.Or(s.WatchHistoryBytes, n.memory.store.StoreApply/2),
		Snapshots: m.snapshots, OnVerify: func(run shard.VerifyRun) { m.shards.Checksums.Add(run) },
		OnMissingTables: func(set engine.TableSet, leader base.StoreID) { m.restores.OnMissingTables(set, leader) },
		Compaction: shard.Compaction{
			Factor: uint64(s.LogFactor), FloorBytes: uint64(s.LogFloorBytes),
			ShardCapBytes: uint64(s.LogShardCapBytes), StoreCapBytes: uint64(s.LogStoreCapBytes),
			SpareBytes: uint64(s.LogSpareBytes),
		},
		Split:   s.splitLimits(),
		MayLead: m.reporter.MayLead, Merges: m.merges, MergeTimeout: shardops.MergeTicks * s.Tick,
		// The index follows within milliseconds. All members of a shard report, because the report of the leader may be lost.
		OnSplit:   func(*base.Descriptor, []*base.Descriptor, bool) { m.reporter.SendNow() },
		OnMerge:   func(*base.Descriptor, base.ShardID) { m.reporter.SendNow() },
		Indexes:   &serve.IndexAsker{Mux: m.mux, Cluster: id.Cluster},
		Forgotten: func(on base.StoreID, f shard.Forgotten) { membership.ReportForgotten(m.peers, on, f) },
		Fault: func(sh base.ShardID, r base.ReplicaID, reason string) {
			log.Error("replica stopped", "replica", base.ReplicaName(sh, r), "reason", reason)
		},
	})
	if err != nil {
		return nil, fmt.Errorf("start store %s: %w", id.Store, err)
	}
	m.meta = cluster.NewMeta(cluster.MetaConfig{Peers: m.peers, Store: m.store, Engine: n.eng, EnterTerm: m.reports.EnterTerm})
	m.routes = cluster.NewRoutes(cluster.RoutesConfig{
		Peers: m.peers, Meta: m.meta, Store: m.store, Dir: m.dir, Reports: m.reports.Latest, Nodes: m.reports.Nodes, Labels: n.cfg.Labels,
	})
	if err := m.snapshots.open(); err != nil {
		return nil, err
	}
	m.transport = transport.New(transport.Config{
		Cluster: id.Cluster, Store: id.Store, Incarnation: inc, Address: n.addr, Handler: m.store,
		Peers: n.rollback.VerifiedPeers(m.peers), Tally: n.rollback.Counter, Told: n.rollback.NotePeerCounter,
		HeartbeatWindow: s.Tick / 10, QueueBytes: n.memory.peer, Logger: log, Registerer: n.reg, Fenced: m.fences.Rejected, Misplaced: m.peers.Misplaced,
		Gate: n.gate, Speaks: n.versions.Supported, Heard: func(clusterversion.Version) { m.reporter.SendNow() },
		DialOptions: n.secure.tls.DialOptionsVia(n.cfg.Dial),
	})
	late.to = m.transport
	m.liveness.Attach(m.store, m.transport)
	m.local = serve.NewSender(id.Store, m.store, m.mux, n.cfg.Clock)
	m.local.Tracer = n.tracers.requests
	m.router = router.New(router.Config{
		Directory: m.routes, Sender: m.local, Logger: log, Registerer: n.reg, Near: m.routes.Nearness, Tracer: n.tracers.router,
		Sessions: true, CrossShard: true,
	})
	metaKV.Router = m.router
	m.batches = txn.New(txn.Config{Node: id.Store, Store: m.store, Router: m.router, Clock: m.clock, Logger: log, Registerer: n.reg})
	m.local.Batches = m.batches
	m.views = newViews(m)
	m.backups = newBackups(m)
	m.watches = newWatches(m)
	m.served = serve.Member{Cluster: id.Cluster, Node: id.Store, Store: m.store, Router: m.router, Batches: m.batches}
	m.wireShardOps()
	m.wireControl()
	m.restores = newRestores(m)
	m.access = newAccessDistributor(m)
	m.wireMembership()
	m.wireAdmin()
	return m, nil
}

func (m *member) newLiveness() (*membership.Liveness, error) {
	n, s := m.n, &m.n.cfg.Settings
	promise := s.LeaseSupport
	if s.NoLeases {
		promise = 0
	}
	return membership.NewLiveness(membership.LivenessConfig{
		Self: m.peers.Self, Engine: n.eng, Gate: m.gate, Promise: promise, ClockMargin: s.ClockMargin,
		DiskHealthy: func() bool { return n.eng.SyncAge() <= health.SyncLimit },
		CannotReach: func(s base.StoreID, incarnation uint64) bool { return m.reachability.CannotReach(s, incarnation) },
		Clock:       m.clock, Logger: m.log, Registerer: n.reg,
	})
}

// wireMembership creates the parts of the packages membership and recovery that need the store.
func (m *member) wireMembership() {
	n, s := m.n, &m.n.cfg.Settings
	m.reachability = membership.NewReachability(membership.ReachabilityConfig{
		Peers: m.peers, Store: m.store, Transport: m.transport, Monitor: m.liveness.Monitor, Rollback: n.rollback, Gate: m.gate,
		Dial: n.cfg.Dial, ReportInterval: s.ReportInterval, ReportNow: m.reporter.SendNow,
		StayPaused: func() bool { return m.drained.Load() || n.leaving.Load() }, Clock: m.clock, Logger: m.log,
	})
	m.bootstrapper = membership.NewBootstrapper(membership.BootstrapperConfig{
		Peers: m.peers, Meta: m.meta, Dir: m.dir, Store: m.store, Engine: n.eng, Versions: n.versions, PollInterval: s.ReportInterval,
		ClusterStatus: m.admin.ClusterStatus, AwaitFirstAccess: m.access.AwaitFirst,
		CrashPoint: n.crashPoint, Logger: m.log,
	})
	m.upgrader = membership.NewUpgrader(membership.UpgraderConfig{
		Self: m.self, Local: n.versions, Settle: s.UpgradeSettle, ExitError: n.exitError, Fail: n.failWith, ReportNow: m.reporter.SendNow,
		Meta: m.meta, Dir: m.dir, Jobs: m.jobs, Reports: m.reports.Latest, Nodes: m.reports.Nodes, IsDown: m.reports.IsDown,
		WakeDriver: m.driver.Poke, Clock: m.clock, Logger: m.log,
	})
	m.recoverer = recovery.New(recovery.Config{
		Node: n.record(), Peers: m.peers, Fences: m.fences, Meta: m.meta, Dir: m.dir, Store: m.store, Engine: n.eng,
		CancelJobs: m.roster.CancelJobsFor, OnRemoved: m.jobs.Marks.Forget, CrashPoint: n.crashPoint, Clock: m.clock, Logger: m.log,
	})
}

// wireShardOps creates the parts of package shardops.
func (m *member) wireShardOps() {
	n, s := m.n, &m.n.cfg.Settings
	m.shards = &shardops.Client{
		Peers: m.peers, Routes: m.routes, Local: shardops.NewServer(m.self, m.store, n.eng, m.snapshots.progress),
		Checksums: shardops.NewChecksums(m.self, m.store, m.clock, n.metrics.verified),
	}
	*m.merges = shardops.Merger{Shards: m.shards, Store: m.store, Dir: m.dir, Background: &m.background, Tick: s.Tick, Logger: m.log}
	m.orphans = &shardops.Orphans{
		Shards: m.shards, Peers: m.peers, Store: m.store, Meta: m.meta, Dir: m.dir, ReportInterval: s.ReportInterval,
		LivePeers: func() map[base.StoreID]bool { return m.reachability.LivePeers() },
		Count:     n.metrics.orphans, Checks: n.metrics.orphanAsks, Logger: m.log,
	}
}

// enforceFences disconnects the nodes that a change fences, and readmits the nodes whose fence it lifts.
func (m *member) enforceFences(c engine.FenceChange) {
	for _, f := range c.Add {
		m.transport.Fence(f.Store)
		m.n.secure.tls.End("the node was removed", func(c *x509.Certificate) bool {
			id, err := pki.IdentityOf(c)
			return err == nil && id.Node == f.Store
		})
	}
	for _, s := range c.Lift {
		m.transport.Unfence(s)
	}
}

// lateSender is the Sender of the store. The store and the transport need each other to be made, so it is set before both
// run.
type lateSender struct{ to shard.Sender }

// Send implements shard.Sender.
func (l *lateSender) Send(to base.StoreID, msgs []wire.RaftMessage) { l.to.Send(to, msgs) }

// onLeader is called by the store's workers when a shard has another leader.
func (m *member) onLeader(s base.ShardID, leader base.StoreID, term uint64) {
	if s == base.MetaShard {
		m.driver.LeaderChanged()
		m.jobs.LeaderChanged()
		m.backups.Wake()
		if leader != 0 {
			m.meta.SetHint(leader)
		}
	}
	m.liveness.LeaderChanged()
}

// run starts the member's goroutines and serves. It returns once all of them have ended: gracefully after ctx, or because
// the store or the transport has ended by itself.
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
	m.snapshots.service.Register(n.late)
	if err := rpcpolicy.CheckListed(n.late.methods()); err != nil {
		n.failWith(err)
	}
	part("transport", m.transport.Run)
	part("liveness", m.liveness.Run)
	part("snapshots", m.snapshots.service.Run)
	part("restores", m.restores.Run)
	part("batches", m.batches.Run)
	part("views", m.views.Run)
	part("watches", m.watches.Run)
	part("checksums", m.shards.Checksums.Run)
	n.rollback.Attach(core, m.peers, m.store, m.transport)
	n.member.Store(m)
	m.quarantineKnown()
	close(n.serving)
	m.log.Info("serving", "cluster", m.cluster.String(), "incarnation", m.incarnation, "addr", n.addr)
	var background sync.WaitGroup
	background.Go(func() { m.runReporter(loops) })
	background.Go(func() { m.bootstrapper.Run(loops) })
	background.Go(func() { m.access.WriteFirst(loops) })
	background.Go(func() { m.peers.Rejoin(loops) })
	background.Go(func() { m.peers.WarnWhileIsolated(loops) })
	background.Go(func() { m.fences.CheckRemoved(loops, n.cfg.Settings.ReportInterval) })
	background.Go(func() { m.recoverer.Run(loops) })
	background.Go(func() { m.spaceLoop(loops) })
	background.Go(func() { m.index.Run(loops) })
	background.Go(func() { m.orphans.Run(loops) })
	background.Go(func() { m.jobs.Run(loops) })
	background.Go(func() { m.backups.Run(views.WithCaller(loops, views.Caller{Name: "backup", Admin: true})) })
	background.Go(func() { m.driver.Run(loops) })
	background.Go(func() { m.background.Run(loops) })
	background.Go(func() { m.liveness.TrackPeers(loops) })
	background.Go(func() { n.rollback.RunCounter(loops) })
	background.Go(func() { m.reachability.Run(loops) })

	var err error
	select {
	case <-ctx.Done():
	case err = <-n.fail:
	case <-n.halt:
	}
	limit := n.cfg.StopTimeout
	if err == nil && !isClosed(n.halt) {
		m.handLeadershipsOver(core, limit*3/5)
	}
	n.stopping.Store(true)
	n.setHealth(false)
	stopLoops()
	background.Wait()
	n.requests.Refuse()
	if err == nil && !isClosed(n.halt) {
		drainDelay(drainLinger)
	}
	close(n.drain)
	if err == nil && !isClosed(n.halt) {
		m.drainServer(limit / 5)
		m.batches.Drain(limit / 10)
	}
	n.server.Stop()
	n.requests.Wait()
	if merr := m.mux.Close(); merr != nil {
		m.log.Warn("close streams to other nodes", "err", merr)
	}
	stopCore()
	wg.Wait()
	n.rollback.Wait()
	m.local.Wait()
	return err
}

// drainLinger is how long a stopping node refuses operations before it ends their streams. If a stream ends while an
// operation is on its way, the client does not know the outcome. A refused operation goes to the new leader instead.
const drainLinger = 50 * time.Millisecond

func drainDelay(d time.Duration) {
	t := time.NewTimer(d)
	defer t.Stop()
	<-t.C
}

// drainServer tells clients to go elsewhere and lets their calls and operations finish, within limit.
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
		m.log.Warn("not everything was answered before the stop", "limit", limit)
	}
	m.n.server.Stop() // ends the raft streams of the others, and so the goroutine
	<-done
}

// A node leaves on SIGTERM, in three steps. Tell: the node says that it is not ready, and the meta leader hears at once
// that it should get no leaderships. Hand over: every leadership goes to a voter on a fit node, also one that comes back
// meanwhile. The node serves requests all along, so a client notices one election per shard. Stop: streams end, and calls
// finish. Elections replace the leaders that were not handed over in time.

// handLeadershipsOver hands all leaderships over, within a limit.
func (m *member) handLeadershipsOver(ctx context.Context, limit time.Duration) {
	m.n.leaving.Store(true)
	m.n.setHealth(false)
	m.store.PauseLeading(true)
	m.reporter.SendNow()
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	from := m.clock.Boot()
	moved, err := m.store.HandOver(ctx)
	took := (m.clock.Boot() - from).Round(time.Millisecond)
	if err != nil {
		m.log.Warn("not all leaderships handed over", "moved", moved, "took", took, "err", err)
		return
	}
	m.log.Info("leaderships handed over", "moved", moved, "took", took)
}
