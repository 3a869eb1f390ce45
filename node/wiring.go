package node

import (
	"cmp"
	"context"
	"crypto/x509"
	"fmt"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/control"
	"github.com/shardd/shardd/node/internal/eventlog"
	"github.com/shardd/shardd/node/internal/health"
	"github.com/shardd/shardd/node/internal/keyspace/rows"
	"github.com/shardd/shardd/node/internal/membership"
	"github.com/shardd/shardd/node/internal/recovery"
	"github.com/shardd/shardd/node/internal/report"
	"github.com/shardd/shardd/node/internal/shardops"
	"github.com/shardd/shardd/node/serve"
	"github.com/shardd/shardd/node/txn"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/snapshotter"
	"github.com/shardd/shardd/transport"
)

// newMember creates all parts of a member from the ident on disk, and starts none of them. It first syncs a new incarnation.
//
// Some parts depend on each other. The part that is created first gets a closure, or a value that is filled in later. No part
// uses such a dependency before member.run.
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
		ReachedMeta:  func() bool { return m.meta.LastReport() != 0 },
		CheckServing: n.checkServing,
		Exit:         func(code int, err error) { n.failWith(n.exitError(code, err)) },
		Clock:        m.clock, Logger: log, Misdirected: n.metrics.misdirected.WithLabelValues("caller"),
	})
	m.fences = &cluster.Fences{Peers: m.peers, OnChange: m.enforceFences}
	metaKV := &cluster.MetaKV{} // gets the router below: the router needs the directory to find shards
	m.dir = placement.NewDirectory(metaKV)
	m.events = &eventlog.Log{KV: metaKV, Dir: m.dir, Gate: m.gate, Clock: m.clock, Logger: log}
	m.snapshots = &snapshots{}
	m.merges = &shardops.Merger{} // filled in by wireShardOps: the merger and the store need each other
	m.reporter = report.New()
	m.reports = &control.Receiver{Latest: placement.NewStoreReports(m.clock)} // filled in by wireControl
	m.plan = &control.View{Latest: m.reports.Latest}
	s := &n.cfg.Settings
	late := &lateSender{}
	if m.liveness, err = m.newLiveness(); err != nil {
		return nil, err
	}
	m.mux = router.NewMux(m.peers.OpenStream, router.MuxConfig{Buffer: transport.GetBuffer, Logger: log, Registerer: n.reg})
	m.store, err = shard.New(m.storeConfig(late))
	if err != nil {
		return nil, fmt.Errorf("start store %s: %w", id.Store, err)
	}
	m.meta = cluster.NewMeta(cluster.MetaConfig{Peers: m.peers, Store: m.store, Engine: n.eng, EnterTerm: m.reports.EnterTerm})
	m.routes = cluster.NewRoutes(cluster.RoutesConfig{
		Peers: m.peers, Meta: m.meta, Store: m.store, Dir: m.dir, Reports: m.plan, Nodes: m.reports.Nodes,
		Labels: n.cfg.Labels,
	})
	m.snapshots.service, err = snapshotter.New(snapshotter.Config{
		Engine: n.eng, Cluster: id.Cluster, Store: id.Store, Target: fencedTarget{m.store, m.addresses}, Dial: m.peers.DialSnapshots,
		MemoryBytes: n.memory.snapshots, ChunkBytes: n.memory.chunk, SendBytesPerSecond: s.SnapshotSendBytes,
		ReceiveBytesPerSecond: s.SnapshotReceiveBytes, Strained: m.store.Strained, Clock: m.clock, Logger: log, Registerer: n.reg,
	})
	if err != nil {
		return nil, fmt.Errorf("start snapshots: %w", err)
	}
	m.transport = transport.New(transport.Config{
		Cluster: id.Cluster, Store: id.Store, Incarnation: inc, Address: n.addr, Handler: m.store,
		Peers: n.rollback.VerifiedPeers(m.peers), Tally: n.rollback.Counter, Told: n.rollback.NotePeerCounter,
		Fenced: m.fences.Rejected, Misplaced: m.peers.Misplaced, HeartbeatWindow: s.Tick / 10, QueueBytes: n.memory.peer,
		Gate: n.gate, Speaks: n.versions.Supported, Heard: func(clusterversion.Version) { m.reporter.SendNow() },
		DialOptions: n.secure.tls.DialOptionsVia(n.cfg.Dial), Logger: log, Registerer: n.reg,
	})
	late.to = m.transport
	m.liveness.Attach(m.store, m.transport)
	m.local = serve.NewSender(id.Store, m.store, m.mux, n.cfg.Clock)
	m.local.Tracer, m.local.Scans = n.tracers.requests, n.requests.Scans()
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
	m.served = serve.Member{Cluster: id.Cluster, Node: id.Store, Store: m.store, Router: m.router, Batches: m.batches, Gate: n.gate}
	m.wireShardOps()
	m.wireControl()
	m.access = newAccessDistributor(m)
	m.wireMembership()
	m.keyspaces = newKeyspaces(m)
	m.restores = newRestores(m)
	m.wireInternalService()
	m.wireAdmin()
	return m, nil
}

func (m *member) storeConfig(sender shard.Sender) shard.Config {
	n, s := m.n, &m.n.cfg.Settings
	history := cmp.Or(s.WatchHistoryBytes, n.memory.store.StoreApply/2)
	return shard.Config{
		Store: m.self, Incarnation: m.incarnation, Gate: n.gate, Engine: n.eng, Sender: sender, Snapshots: m.snapshots,
		Liveness: m.liveness.Monitor, Indexes: &serve.IndexAsker{Mux: m.mux, Cluster: m.cluster}, Merges: m.merges,
		Clock: m.clock, Logger: m.log, Registerer: n.reg,

		Tick: s.Tick, ElectionTick: s.ElectionTick, HeartbeatTick: s.HeartbeatTick, MergeTimeout: shardops.MergeTicks * s.Tick,
		Workers: s.Workers, ApplyWorkers: s.ApplyWorkers, NoSleep: s.NoSleep, NoOverlap: s.NoOverlap, NoAdmission: s.NoAdmission,
		Limits: n.memory.store, PassBytes: n.memory.pass, BusyBytes: s.BusyBytes, Split: s.firstSplitLimits(),
		WatchHistoryBytes: history, RecentChangesBytes: history / 4,
		Compaction: shard.Compaction{
			Factor: uint64(s.LogFactor), FloorBytes: uint64(s.LogFloorBytes), SpareBytes: uint64(s.LogSpareBytes),
			ShardCapBytes: uint64(s.LogShardCapBytes), StoreCapBytes: uint64(s.LogStoreCapBytes),
		},

		MayLead: m.reporter.MayLead, OnLeader: m.onLeader, Upkeep: rows.Upkeep,
		OnVerify:        func(run shard.VerifyRun) { m.shards.Checksums.Add(run) },
		OnMissingTables: func(set engine.TableSet, leader base.StoreID) { m.restores.OnMissingTables(set, leader) },
		OnSplit:         func(*base.Descriptor, []*base.Descriptor, bool) { m.onRangeChange() },
		OnMerge:         func(*base.Descriptor, base.ShardID) { m.onRangeChange() },
		Forgotten:       func(on base.StoreID, f shard.Forgotten) { membership.ReportForgotten(m.peers, on, f) },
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
		Self: m.self, Local: n.versions, Settle: s.UpgradeSettle, ExitError: n.exitError, Fail: n.failWith,
		ReportNow: m.reporter.SendNow, Meta: m.meta, Dir: m.dir, Jobs: m.jobs, Reports: m.reports.Latest, Nodes: m.reports.Nodes,
		IsDown: m.reports.IsDown, WakeDriver: m.driver.Poke, Clock: m.clock, Logger: m.log,
	})
	m.recoverer = recovery.New(recovery.Config{
		Node: n.record(), Peers: m.peers, Fences: m.fences, Meta: m.meta, Dir: m.dir, Store: m.store, Engine: n.eng,
		MetaKV: cluster.MetaKV{Router: m.router}, Gate: m.gate,
		CancelJobs: m.roster.CancelJobsFor, OnRemoved: m.jobs.Marks.Forget, CrashPoint: n.crashPoint, Clock: m.clock, Logger: m.log,
		OnDone: func(lost []base.StoreID) { m.addEvent(eventlog.Recovered(lost)) },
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

// wireControl creates the parts that work while this node is the meta leader. It needs the parts of package shardops. The parts
// of the packages authz and membership are created later, so they are reached through closures.
func (m *member) wireControl() {
	n, s := m.n, &m.n.cfg.Settings
	m.rules = control.NewPolicyCache(m.dir, m.clock, control.NodeSettings{
		NoBalance: s.NoBalance, DownAfter: s.DownAfter, MergeAge: s.MergeAge, MergeBytes: s.MergeBytes, Split: s.splitLimits(),
		SnapshotSendBytes: s.SnapshotSendBytes, Gate: m.gate,
	})
	m.index = control.NewIndexWriter(m.meta, m.dir, func() { m.driver.Poke() }, n.metrics.indexed, m.log)
	m.jobCluster = &control.JobCluster{
		Shards: m.shards, Merger: m.merges, Meta: m.meta, Dir: m.dir, Reports: m.reports,
		View: m.plan, Index: m.index, Policy: m.rules,
	}
	m.jobs = jobs.New(m.jobCluster, m.dir, m.clock, m.log, n.reg)
	*m.reports = control.Receiver{
		Latest: m.reports.Latest, View: m.plan, Index: m.index, Policy: m.rules, Jobs: m.jobs, Peers: m.peers, Meta: m.meta,
		Dir: m.dir, Clock: m.clock, NoteTLS: n.secure.learn,
		ShareAccess: func(ctx context.Context, req *pb.ReportRequest, resp *pb.ReportResponse) {
			m.access.OnReport(ctx, req, resp)
		},
		CheckVersions: func(ctx context.Context, req *pb.ReportRequest) (*pb.Versions, bool, error) {
			return m.upgrader.CheckReport(ctx, req)
		},
	}
	m.roster = &control.Roster{
		Reports: m.reports.Latest, Dir: m.dir, Meta: m.meta, Jobs: m.jobs, View: m.plan, Fences: m.fences, Peers: m.peers,
		DescribeTLS: n.secure.describe, ReportInterval: n.cfg.Settings.ReportInterval, Clock: m.clock, Logger: m.log,
	}
	m.recorder = eventlog.NewRecorder(eventlog.RecorderConfig{
		Log: m.events, Self: m.self, Leads: m.meta.Leads, Interval: s.PlanInterval, Reports: m.reports.Latest, Nodes: m.reports.Nodes,
		Marks: &m.jobs.Marks, Policy: m.rules.Recorded, AccessVersion: func() uint64 { return n.auth.Version() },
		Documents: func() (d eventlog.Documents) {
			policy := m.rules.Cached()
			d.Rules, d.RulesRevision = policy.Set, policy.Revision
			d.Access, d.AccessVersion = n.auth.InForce()
			return d
		},
	})
	m.driver = control.NewDriver(control.DriverConfig{
		Meta: m.meta, Dir: m.dir, View: m.plan, Policy: m.rules, Reports: m.reports, Jobs: m.jobs, Shards: m.shards,
		Interval: s.PlanInterval, Clock: m.clock, Logger: m.log, Registerer: n.reg,
		Bootstrap: func() (*placement.Bootstrap, error) { return m.bootstrapper.Pending() },
		EachRound: func(ctx context.Context, term uint64, stillLeads func() bool) {
			m.recorder.Poke()
			m.upgrader.Advance(ctx, term, stillLeads)
		},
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
		m.n.secure.tls.End("the node was removed", func(c *x509.Certificate) bool {
			id, err := pki.IdentityOf(c)
			return err == nil && id.Node == f.Store
		})
	}
	for _, s := range c.Lift {
		m.transport.Unfence(s)
	}
}

// lateSender passes the store's Raft messages to the transport, which is created after the store.
type lateSender struct{ to shard.Sender }

// Send implements shard.Sender.
func (l *lateSender) Send(to base.StoreID, msgs []raftwire.RaftMessage) { l.to.Send(to, msgs) }

// onLeader is called by the store's workers when the leader of a shard changes.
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
	m.keyspaces.LeadersChanged()
}

// onRangeChange is called by the store's workers after a split or merge. A report updates the shard index within milliseconds.
// Every replica reports, because the leader's report may be lost.
func (m *member) onRangeChange() {
	m.reporter.SendNow()
	m.keyspaces.LeadersChanged()
}
