package node

import (
	"cmp"
	"context"
	"fmt"
	"runtime"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/node/internal/call/eventlog"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/control"
	"github.com/shardd/shardd/node/internal/cluster/health"
	"github.com/shardd/shardd/node/internal/cluster/membership"
	"github.com/shardd/shardd/node/internal/cluster/recovery"
	"github.com/shardd/shardd/node/internal/cluster/shardops"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/node/internal/kv/txn"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/fitness"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/router/mux"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/snapshotter"
	"github.com/shardd/shardd/transport"
)

// newMember creates all parts of a member from the ident on disk, and starts none of them. It first syncs a new incarnation.
//
// Each part is complete when it is created, and receives only parts that were created before it. The package comment lists the
// order, and the places where the calls themselves form a cycle.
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
		n: n, log: log, gate: n.gate, cluster: id.Cluster, self: id.Store, incarnation: inc,
		addresses: cluster.NewAddressBook(n.eng, log), reportNow: cluster.NewWakeup(), planNow: cluster.NewWakeup(),
	}
	m.clock = clock.NewAgreed(clock.AgreedConfig{Own: n.cfg.Clock, Peers: m.clockPeers, Read: m.readClock, Logger: log})
	m.peers = cluster.NewPeers(cluster.PeersConfig{
		Self: cluster.Self{Cluster: id.Cluster, Store: id.Store, Incarnation: inc, Addr: n.addr},
		Book: m.addresses, Conns: n.conns, SnapshotConns: n.bulk, Join: n.cfg.Join, Started: n.born, Background: &m.background,
		CheckServing: n.checkServing,
		Sharing:      func() []base.StoreID { return m.store.PeerStores() },
		Silent:       func() []base.StoreID { return m.mux.Silent() },
		IsDown:       func(id base.StoreID) bool { return m.reporter.Member(id).GetDown() },
		OnRetired:    func(id base.StoreID) { m.n.secure.tls.EndNode(id, "the node was retired") },
		Exit:         func(code int, err error) { n.failWith(n.exitError(code, err)) },
		Clock:        m.clock, Logger: log, Misdirected: n.metrics.misdirected.WithLabelValues("caller"),
	})
	if err := m.wireStore(); err != nil {
		return nil, err
	}
	m.wireRouting()
	m.views = newViews(m)
	m.backups = newBackups(m)
	m.watches = newWatches(m)
	m.wireShardOps()
	m.wireJobs()
	m.wireMembership()
	m.wireDriver()
	m.reporter = newReporter(m)
	m.attachAuthorizer()
	m.keyspaces = newKeyspaces(m)
	m.wireAdmin()
	m.account = newAccountWatcher(m)
	m.restores = newRestores(m)
	m.bootstrapper = m.newBootstrapper()
	m.wireInternalService()
	return m, nil
}

// wireStore creates the store, and the parts that connect it to the stores of other nodes.
func (m *member) wireStore() (err error) {
	n, s, log := m.n, &m.n.cfg.Settings, m.log
	m.liveness, err = m.newLiveness()
	if err != nil {
		return err
	}
	m.mux = mux.New(m.peers.OpenStream, mux.Config{
		Buffer: rpc.GetBuffer, IdleTimeout: cluster.IdleTimeout, Logger: log, Registerer: n.reg,
	})
	m.store, err = shard.New(m.storeConfig())
	if err != nil {
		return fmt.Errorf("start store %s: %w", m.self, err)
	}
	var strained func() bool
	if s.NoAdmission { // without a governor, snapshots still slow down for compactions
		strained = m.store.Strained
	}
	streams := n.memory.snapshotStreams(runtime.GOMAXPROCS(0))
	m.snapshots, err = snapshotter.New(snapshotter.Config{
		Engine: n.eng, Cluster: m.cluster, Store: m.self, Target: fencedTarget{m.store, m.addresses}, Dial: m.peers.DialSnapshots,
		MemoryBytes: n.memory.snapshots, ChunkBytes: n.memory.chunk, SendBytesPerSecond: s.SnapshotSendBytes, Received: n.intake.Received,
		ReceiveBytesPerSecond: s.SnapshotReceiveBytes, Governor: n.governor, Strained: strained, Source: m.snapshotSource,
		MaxSending: streams, MaxReceiving: streams, ReserveBytes: uint64(s.StagingBytes),
		SmallBytes: snapshotter.DefaultSmallBytes / int(n.cfg.FS.Shrinkage()), Clock: m.clock, Logger: log, Registerer: n.reg,
	})
	if err != nil {
		return fmt.Errorf("start snapshots: %w", err)
	}
	m.transport = transport.New(transport.Config{
		Cluster: m.cluster, Store: m.self, Incarnation: m.incarnation, Address: n.addr, Handler: m.store,
		Peers: n.rollback.VerifiedPeers(m.peers), Tally: n.rollback.Counter, Told: n.rollback.NotePeerCounter,
		Fenced: m.peers.Rejected, Misplaced: m.peers.Misplaced, HeartbeatWindow: s.Tick / 10, QueueBytes: n.memory.peer,
		IdleTimeout: cluster.IdleTimeout,
		Gate:        n.gate, Supported: n.versions.Supported, Heard: func(clusterversion.Version) { m.reportNow.Poke() },
		DialOptions: n.secure.tls.DialOptionsVia(n.cfg.Dial), Received: n.intake.Received, Logger: log, Registerer: n.reg,
	})
	m.liveness.Attach(m.store, m.transport)
	m.fences = &cluster.Fences{Peers: m.peers, OnChange: m.enforceFences}
	m.reachability = membership.NewReachability(membership.ReachabilityConfig{
		Peers: m.peers, Store: m.store, Transport: m.transport, Liveness: m.liveness, Rollback: n.rollback,
		Dial: n.cfg.Dial, ReportInterval: s.ReportInterval, OnChange: m.updateLeading, Clock: m.clock, Logger: log,
	})
	var onDisk func(base.StoreID, uint8)
	if s.NoLeases {
		onDisk = m.store.OnDisk
	}
	m.fitness = fitness.New(fitness.Config{
		Self: m.self, Peers: m.store.PeerStores, Links: m.transport, SyncTime: n.eng.SyncTime, OnSyncTimes: m.store.SetSyncTimes,
		Usage: processUsage{m.store}, IgnoreSpeed: s.NoSpeedCheck, DiskLevel: func() uint8 { return uint8(n.spaceLevel()) },
		OnDisk: onDisk, OnChange: m.updateLeading, Clock: m.clock, Logger: log, Registerer: n.reg,
	})
	return nil
}

// wireRouting creates the parts that take an operation to the leader of its shard. The router calls itself in two ways. It finds a
// shard by reading the shard index, and it sends a batch over shards to a coordinator that routes each part of the batch.
func (m *member) wireRouting() {
	n := m.n
	metaKV := &cluster.MetaKV{}
	m.dir = placement.NewDirectory(metaKV)
	m.reports = control.NewReports(m.dir, m.clock)
	m.plan = &control.DriverView{Latest: m.reports.Latest}
	m.meta = cluster.NewMeta(cluster.MetaConfig{Peers: m.peers, Store: m.store, Engine: n.eng, EnterTerm: m.reports.EnterTerm})
	m.routes = cluster.NewRoutes(cluster.RoutesConfig{
		Peers: m.peers, Meta: m.meta, Store: m.store, Dir: m.dir, Reports: m.plan, Labels: n.cfg.Labels,
	})
	m.local = serve.NewSender(m.self, m.store, m.mux, n.cfg.Clock)
	m.local.Tracer, m.local.Scans = n.tracers.requests, n.requests.Scans()
	m.router = router.New(router.Config{
		Directory: m.routes, Sender: m.local, Logger: m.log, Registerer: n.reg, Near: m.routes.Nearness, Tracer: n.tracers.router,
		Sessions: true, CrossShard: true,
	})
	m.batches = txn.New(txn.Config{
		Node: m.self, Store: m.store, Router: m.router, Clock: m.clock, Gate: n.gate, Logger: m.log, Registerer: n.reg,
	})
	metaKV.Router = m.router
	m.local.SetCoordinator(m.batches)

	m.served = serve.Member{Cluster: m.cluster, Node: m.self, Store: m.store, Router: m.router, Batches: m.batches}
	m.events = &eventlog.Log{KV: metaKV, Dir: m.dir, Gate: m.gate, Clock: m.clock, Logger: m.log}
}

func (m *member) storeConfig() shard.Config {
	calls := storeCalls{m}
	n, s := m.n, &m.n.cfg.Settings
	history := cmp.Or(s.WatchHistoryBytes, n.memory.store.StoreApply/2)
	return shard.Config{
		Store: m.self, Incarnation: m.incarnation, Engine: n.eng, Sender: calls, Snapshots: snapshotSender(calls),
		Liveness: m.liveness.Monitor, Indexes: &serve.IndexAsker{Mux: m.mux, Cluster: m.cluster}, Merges: calls,
		Governor: n.governor, Clock: n.cfg.Clock, Agreed: m.clock, Gate: n.gate, Logger: m.log, Registerer: n.reg,

		Tick: s.Tick, ElectionTick: s.ElectionTick, HeartbeatTick: s.HeartbeatTick, MergeTimeout: shardops.MergeTicks * s.Tick,
		Workers: s.Workers, ApplyWorkers: s.ApplyWorkers, NoSleep: s.NoSleep, NoOverlap: s.NoOverlap, NoAdmission: s.NoAdmission,
		Limits: n.memory.store, PassBytes: n.memory.pass, BusyBytes: s.BusyBytes, Split: s.firstSplitLimits(),
		WatchHistoryBytes: history, ViewDiskBytes: s.ViewDiskBytes,
		Compaction: shard.Compaction{
			Factor: uint64(s.LogFactor), MinBytes: uint64(s.LogFloorBytes), SpareBytes: uint64(s.LogSpareBytes),
			ShardCapBytes: uint64(s.LogShardCapBytes), StoreCapBytes: uint64(s.LogStoreCapBytes), DownAfter: s.DownAfter,
		}.Shrunk(n.cfg.FS.Shrinkage()),

		Flaws: m.flawsOf, MayLead: func(id base.StoreID) bool { return m.flawsOf(id) == 0 },
		OnLeader: calls.onLeader, OnVerify: calls.onVerify, OnMissingTables: calls.onMissingTables,
		Upkeep:    rows.Upkeep,
		OnSplit:   func(*base.Descriptor, []*base.Descriptor, bool) { calls.onRangeChange() },
		OnMerge:   func(*base.Descriptor, base.ShardID) { calls.onRangeChange() },
		Forgotten: func(on base.StoreID, f shard.Forgotten) { membership.ReportForgotten(m.peers, on, f) },
		Fault: func(sh base.ShardID, r base.ReplicaID, reason string) {
			m.log.Error("replica stopped", "replica", base.ReplicaName(sh, r), "reason", reason)
		},
	}
}

func (m *member) newLiveness() (*membership.Liveness, error) {
	n, s := m.n, &m.n.cfg.Settings
	promise := s.LeaseSupport
	if s.NoLeases {
		promise = 0
	}
	return membership.NewLiveness(membership.LivenessConfig{
		Self: m.peers.Self, Engine: n.eng, Promise: promise, ClockMargin: s.ClockMargin,
		DiskHealthy: func() bool { return n.eng.SyncAge() <= health.SyncLimit },
		Clock:       m.clock, Logger: m.log, Registerer: n.reg,
	})
}

// wireShardOps creates the parts of package shardops.
func (m *member) wireShardOps() {
	n, s := m.n, &m.n.cfg.Settings
	m.shards = &shardops.Client{
		Peers: m.peers, Routes: m.routes, Local: shardops.NewServer(m.self, m.store, n.eng, snapshotProgress(m.snapshots)),
		Checksums: shardops.NewChecksums(shardops.ChecksumsConfig{
			Self: m.self, Store: m.store, Workers: defaults.PerTwoCPUs(runtime.GOMAXPROCS(0)), Governor: n.governor, Clock: m.clock,
			Bytes: n.metrics.verified,
		}),
	}
	m.merges = &shardops.Merger{Shards: m.shards, Store: m.store, Dir: m.dir, Background: &m.background, Tick: s.Tick, Logger: m.log}
	m.orphans = &shardops.Orphans{
		Shards: m.shards, Peers: m.peers, Store: m.store, Meta: m.meta, Dir: m.dir, ReportInterval: s.ReportInterval,
		LivePeers: m.reachability.LivePeers,
		Count:     n.metrics.orphans, Checks: n.metrics.orphanAsks, Logger: m.log,
	}
}

// wireJobs creates the meta leader's picture of the cluster, and the runner of its jobs.
func (m *member) wireJobs() {
	n, s := m.n, &m.n.cfg.Settings
	m.rules = control.NewPolicyCache(m.dir, m.clock, control.NodeSettings{
		NoBalance: s.NoBalance, DownAfter: s.DownAfter, MergeAge: s.MergeAge, MergeBytes: s.MergeBytes, Split: s.splitLimits(),
		SnapshotSendBytes: s.SnapshotSendBytes, SnapshotStreams: n.memory.snapshotStreams(runtime.GOMAXPROCS(0)),
	})
	m.rules.Members = func(ctx context.Context) ([]plan.Member, error) { return m.reports.Staying(ctx, &m.jobs.Drains) }
	m.rules.MetaRoom = func(cfg plan.Config) control.MetaRoom { return m.plan.MetaRoom(m.meta.Desc(), cfg) }
	m.index = control.NewIndexWriter(m.meta, m.dir, m.planNow, n.metrics.indexed, m.log)
	m.jobCluster = &control.JobCluster{
		Shards: m.shards, Merger: m.merges, Meta: m.meta, Dir: m.dir, Reports: m.reports,
		View: m.plan, Index: m.index, Policy: m.rules, Running: func() []*placement.Job { return m.jobs.All() },
	}
	m.jobs = jobs.New(m.jobCluster, m.dir, m.clock, m.log, n.reg)
	m.roster = &control.Roster{
		Reports: m.reports.Latest, Dir: m.dir, Meta: m.meta, Jobs: m.jobs, View: m.plan, Fences: m.fences, Peers: m.peers, Ops: m.shards,
		DescribeTLS: n.secure.describe, LostWithin: m.transport.LostWithin, ReportInterval: n.cfg.Settings.ReportInterval,
		Recheck: n.rollback.Recheck, Clock: m.clock, Logger: m.log,
	}
}

// wireMembership creates the parts that keep the nodes of a cluster in agreement about access, versions and lost nodes.
func (m *member) wireMembership() {
	n, s := m.n, &m.n.cfg.Settings
	m.access = newAccessDistributor(m)
	m.upgrader = membership.NewUpgrader(membership.UpgraderConfig{
		Self: m.self, Local: n.versions, Settle: s.UpgradeSettle, ExitError: n.exitError, Fail: n.failWith, ReportNow: m.reportNow,
		Meta: m.meta, Dir: m.dir, Drains: &m.jobs.Drains, Reports: m.reports, WakeDriver: m.planNow, Clock: m.clock, Logger: m.log,
	})
	m.recoverer = recovery.New(recovery.Config{
		Node: n.record(), Peers: m.peers, Fences: m.fences, Meta: m.meta, Dir: m.dir, Store: m.store, Engine: n.eng,
		MetaKV:     cluster.MetaKV{Router: m.router},
		CancelJobs: m.roster.CancelJobsFor, OnRemoved: m.jobs.Drains.Forget, CrashPoint: n.crashPoint, Clock: m.clock, Logger: m.log,
		OnDone: func(lost []base.StoreID) { m.addEvent(eventlog.Recovered(lost)) },
	})
}

// wireDriver creates the parts with which the meta leader receives reports and acts on them.
func (m *member) wireDriver() {
	n, s := m.n, &m.n.cfg.Settings
	m.receiver = &control.Receiver{
		Reports: m.reports, View: m.plan, Index: m.index, Policy: m.rules, Drains: &m.jobs.Drains, Peers: m.peers, Meta: m.meta,
		Versions: m.upgrader, Access: m.access, NoteTLS: n.secure.learn, OwnIssued: n.secure.podIssued,
	}
	m.recorder = eventlog.NewRecorder(eventlog.RecorderConfig{
		Log: m.events, Self: m.self, Leads: m.meta.Leads, Interval: s.PlanInterval, Reports: m.reports.Latest, Nodes: m.reports.Nodes,
		Retired: m.reports.Retired,
		Drains:  &m.jobs.Drains, Policy: m.rules.Recorded, AccessVersion: n.auth.Version,
		Documents: func() (d eventlog.Documents) {
			policy := m.rules.Cached()
			d.Rules, d.RulesRevision = policy.Set, policy.Revision
			d.Access, d.AccessVersion = n.auth.InForce()
			return d
		},
	})
	m.driver = control.NewDriver(control.DriverConfig{
		Meta: m.meta, Dir: m.dir, View: m.plan, Policy: m.rules, Reports: m.receiver, Jobs: m.jobs, Shards: m.shards, Gate: m.gate,
		Interval: s.PlanInterval, Wake: m.planNow, SyncTime: m.fitness.SyncTime, Clock: m.clock, Logger: m.log, Registerer: n.reg,
		Bootstrap: func() (*placement.Bootstrap, error) { return membership.PendingBootstrap(n.eng) },
		EachRound: func(ctx context.Context, term uint64, stillLeads func() bool) {
			m.recorder.Poke()
			m.upgrader.Advance(ctx, term, stillLeads)
		},
	})
}

func (m *member) newBootstrapper() *membership.Bootstrapper {
	n := m.n
	return membership.NewBootstrapper(membership.BootstrapperConfig{
		Peers: m.peers, Meta: m.meta, Dir: m.dir, Store: m.store, Engine: n.eng, Versions: n.versions, ReportNow: m.reportNow,
		PollInterval: n.cfg.Settings.ReportInterval, ClusterStatus: m.admin.ClusterStatus,
		CrashPoint: n.crashPoint, Logger: m.log,
	})
}

// addEvent adds an event to the event log in the background, so that the work which it describes does not wait for it.
func (m *member) addEvent(e *pb.ClusterEvent) {
	m.background.Add(func(ctx context.Context) { m.events.Add(ctx, e) })
}

// enforceFences disconnects the nodes that a change fences, and readmits the nodes whose fence it lifts.
func (m *member) enforceFences(c engine.FenceChange) {
	for _, f := range c.Add {
		m.transport.Fence(f.Store)
		m.n.secure.tls.NoteRemoval(f.Store, f.Issued)
		m.n.secure.tls.EndNode(f.Store, "the node was removed")
	}
	for _, s := range c.Lift {
		m.transport.Unfence(s)
	}
}

// storeCalls takes the calls of the store's workers to the parts that are built on the store. The store makes no call before it runs,
// and all parts exist by then.
type storeCalls struct{ m *member }

// Send implements shard.Sender.
func (c storeCalls) Send(to base.StoreID, msgs []raftwire.RaftMessage) { c.m.transport.Send(to, msgs) }

// AskMerge implements shard.MergeAsker.
func (c storeCalls) AskMerge(q shard.MergeOutcomeRequest, abort bool, done func(shard.MergeOutcome)) {
	c.m.merges.AskMerge(q, abort, done)
}

func (c storeCalls) onVerify(run shard.VerifyRun) { c.m.shards.Checksums.Add(run) }

func (c storeCalls) onMissingTables(set engine.TableSet, leader base.StoreID) {
	c.m.restores.OnMissingTables(set, leader)
}

// onLeader is called when the leader of a shard changes.
func (c storeCalls) onLeader(s base.ShardID, leader base.StoreID, _ uint64) {
	m := c.m
	if s == base.MetaShard {
		m.driver.LeaderChanged()
		m.jobs.LeaderChanged()
		m.backups.Wake()
		if leader != 0 {
			m.meta.SetHint(leader)
		}
	}
	m.liveness.LeaderChanged()
	m.keyspaces.LeadersChanged()
}

// onRangeChange is called after a split or merge. A report updates the shard index within milliseconds.
// Every replica reports, because the leader's report may be lost.
func (c storeCalls) onRangeChange() {
	c.m.reportNow.Poke()
	c.m.keyspaces.LeadersChanged()
}
