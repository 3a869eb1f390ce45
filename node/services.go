package node

import (
	"context"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/backups"
	"github.com/shardd/shardd/backup/restore"
	"github.com/shardd/shardd/keyspace/manage"
	"github.com/shardd/shardd/node/internal/call/eventlog"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/control"
	"github.com/shardd/shardd/node/internal/kv/views"
	"github.com/shardd/shardd/node/internal/kv/watch"
	"github.com/shardd/shardd/placement"
)

// This file creates the services for read snapshots, backups, restores and watches, and registers them with the gRPC server.

func newViews(m *member) *views.Service {
	n := m.n
	return views.New(views.Config{
		Node: m.self, Store: m.store, Engine: n.eng, Router: m.router, Seal: m.batches.Seal, Scans: n.requests.Scans(),
		Peers: m.peers.IDs, Dial: m.peers.Dial,
		MaxViews: n.cfg.Settings.MaxViews, Governor: n.governor,
		Clock: m.clock, Logger: m.log, Registerer: n.reg,
	})
}

// BackupAccess holds the settings backup-dir, backup-key-file and backup-s3-*.
type BackupAccess = backup.Access

func (n *Node) warnS3Endpoint() {
	if err := backup.CheckEndpoint(n.cfg.Settings.Backup.S3Endpoint); err != nil {
		n.log.Warn("backups to S3 will fail", "err", err)
	}
}

func newBackups(m *member) *backups.Service {
	access := m.n.cfg.Settings.Backup
	if m.n.cfg.FS == nil {
		access = access.Beside(m.n.cfg.DataDir, m.n.eng.SpaceAccount())
	}
	return backups.New(backups.Config{
		Cluster: m.cluster, Node: m.self, Access: access, Meta: cluster.MetaKV{Router: m.router},
		Views: m.views, Describe: m.views.Describe, Shards: m.views.Shards, Engine: m.n.eng, Leader: m.meta.Leader,
		Leads: m.leadsMeta, LeaderMeta: placement.LeaderKV{KV: cluster.MetaKV{Router: m.router}, Leads: m.meta.Leads},

		Cut: m.views.Cut, Overlay: m.views.Overlay, Feeds: m.store.Feeds, ArchiveInterval: m.n.cfg.Settings.ArchiveInterval, Standby: restore.Status,
		Restores: restore.Unfinished, Gate: m.gate,
		Peers: m.peers.IDs, Dial: m.peers.Dial, LastRestore: restore.LastActive, Yield: m.store.Yield, Transfer: m.transferUnlessWorse,
		Governor: m.n.governor, Clock: m.clock, Earliest: m.clock.Earliest(), Logger: m.log, Registerer: m.n.reg,
	})
}

func (m *member) leadsMeta() bool {
	_, leads := m.meta.Leads()
	return leads
}

func newRestores(m *member) *restore.Service {
	n := m.n
	c := control.RestoreCluster{Engine: n.eng, Jobs: m.jobCluster, Peers: m.peers, StartJob: m.admin.StartJob}
	keyspaces := manage.Restorer{Manager: m.keyspaceManager()}
	return restore.New(restore.Config{
		Node: m.self, Store: m.store, Engine: n.eng, Router: m.router, Meta: cluster.MetaKV{Router: m.router}, Gate: m.gate,
		Storage: n.cfg.Settings.Backup, Nodes: c.Nodes, Peers: m.peers.IDs, Dial: m.peers.Dial, Locate: c.Locate, AtLeader: m.routes.AtLeader,
		Rules: c.Rules, RulesAfter: c.RulesAfter, Split: c.Split, Scatter: c.Scatter,
		OnPromoted: func(state *pb.ReplayState) { m.addEvent(eventlog.Promoted(state)) },
		CheckNodes: m.backups.CheckNodes, Keyspaces: keyspaces, Obstacle: keyspaces.Obstacle, Admin: &m.admin, CheckAccess: n.auth.CheckRestored,
		Replace: func(ctx context.Context, name string, head []byte) (restore.Replacement, error) {
			return keyspaces.BeginReplacement(ctx, name, head)
		},
		Clock: m.clock, Logger: m.log, Registerer: n.reg,
	})
}

// restoreService authorizes restores and passes them to the member, which is created after the server.
type restoreService struct {
	pb.UnimplementedRestoreServiceServer
	n *Node
}

// Restore implements RestoreService.
func (s restoreService) Restore(req *pb.RestoreRequest, out pb.RestoreService_RestoreServer) error {
	m, err := s.n.needMember()
	if err != nil {
		return err
	}
	return s.n.auth.RunRestore(req, out, m.restore)
}

// BulkImport implements RestoreService.
func (s restoreService) BulkImport(stream pb.RestoreService_BulkImportServer) error {
	m, err := s.n.needMember()
	if err != nil {
		return err
	}
	return s.n.auth.RunBulkImport(stream, func(ctx context.Context, plan *pb.BulkPlan) error {
		last, err := m.restores.BulkImport(ctx, plan, stream)
		if last != nil {
			m.addEvent(eventlog.Imported(last, err))
		}
		return err
	})
}

// Promote implements RestoreService.
func (s restoreService) Promote(ctx context.Context, req *pb.PromoteRequest) (*pb.PromoteResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	return m.restores.Promote(ctx, req)
}

// AbandonRestore implements RestoreService.
func (s restoreService) AbandonRestore(ctx context.Context, req *pb.AbandonRestoreRequest) (*pb.AbandonRestoreResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	resp, err := m.restores.AbandonRestore(ctx, req)
	if err == nil {
		m.addEvent(eventlog.Abandoned(resp.Restore))
	}
	return resp, err
}

// restore runs a restore, and adds its outcome to the event log unless it was rejected before it began.
func (m *member) restore(ctx context.Context, req *pb.RestoreRequest, report func(*pb.RestoreResponse) error) error {
	var last *pb.RestoreResponse
	err := m.restores.Restore(ctx, req, func(p *pb.RestoreResponse) error {
		last = p
		return report(p)
	})
	if last != nil && !req.DryRun {
		m.addEvent(eventlog.Restored(req, last, err))
	}
	return err
}

func newWatches(m *member) *watch.Service {
	return watch.New(watch.Config{
		Cluster: m.cluster, Node: m.self, Store: m.store, Router: m.router, Clock: m.clock, CreatedMS: m.createdMS,
		Peers: m.peers.IDs, Dial: m.peers.Dial,
		// A watched range may keep an RPC open on the connection to each peer. Half of the streams there are left for other RPCs.
		MaxWatches: int(min(m.n.memory.calls/2, 10_000)), MaxUnsentBytes: m.n.memory.watches * 4 / 5, // other nodes get the last fifth
		Archive: m.backups.Extent, Storage: m.n.cfg.Settings.Backup, Governor: m.n.governor,
		Scans: m.n.requests.Scans(), Gone: m.n.intake.Gone, Logger: m.log, Registerer: m.n.reg,
	})
}

// createdMS returns the time at which the cluster was created, in Unix milliseconds. That record never changes, so a local replica
// of the meta shard can serve it without a quorum.
func (m *member) createdMS(ctx context.Context) (uint64, error) {
	if _, v, ok, err := m.n.eng.Get(placement.ClusterKey(), nil); err == nil && ok {
		c, err := placement.DecodeCluster(v)
		return c.CreatedMS, err
	}
	c, err := m.dir.Cluster(ctx)
	return c.CreatedMS, err
}

// watchService authorizes watches and passes them to the member, which is created after the server.
type watchService struct {
	pb.UnimplementedWatchServiceServer
	pb.UnimplementedSharedWatchServiceServer
	n *Node
}

// Watch implements WatchService.
func (s watchService) Watch(req *pb.WatchRequest, stream grpc.ServerStreamingServer[pb.WatchResponse]) error {
	m, err := s.n.needMember()
	if err != nil {
		return err
	}
	who, done, err := s.n.auth.AdmitWatch(stream.Context(), req)
	if err != nil {
		return err
	}
	defer done()
	return m.watches.Watch(req, stream, who)
}

// Watches implements SharedWatchService.
func (s watchService) Watches(stream pb.SharedWatchService_WatchesServer) error {
	m, err := s.n.needMember()
	if err != nil {
		return err
	}
	return m.watches.Watches(stream, func(req *pb.WatchRequest) (watch.Caller, func(), error) {
		return s.n.auth.AdmitWatch(stream.Context(), req)
	})
}

// Changes implements WatchService.
func (s watchService) Changes(req *pb.ChangesRequest, stream grpc.ServerStreamingServer[pb.ChangesResponse]) error {
	m, err := s.n.needMember()
	if err != nil {
		return err
	}
	who, done, err := s.n.auth.AdmitChanges(stream.Context(), req)
	if err != nil {
		return err
	}
	defer done()
	return m.watches.Changes(req, stream, who)
}

// ListWatches implements WatchService.
func (s watchService) ListWatches(ctx context.Context, req *pb.ListWatchesRequest) (*pb.ListWatchesResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	return m.watches.ListWatches(ctx, req), nil
}

// backupService returns the description of BackupService for the gRPC server and the console. Its handlers need no receiver.
func (n *Node) backupService() *grpc.ServiceDesc {
	return n.servedByMember(pb.BackupService_ServiceDesc, func(m *member) any { return m.backups }, nil, nil)
}

// routeService is like backupService, for RouteService.
func (n *Node) routeService() *grpc.ServiceDesc {
	return n.servedByMember(pb.RouteService_ServiceDesc, func(m *member) any { return cluster.RouteService{Routes: m.routes} }, nil, nil)
}

// viewService is like backupService, for ViewService.
func (n *Node) viewService() *grpc.ServiceDesc {
	return n.servedByMember(pb.ViewService_ServiceDesc, func(m *member) any { return m.views }, nil, nil)
}

// registerServices registers the services of this file.
func registerServices(n *Node) {
	n.server.RegisterService(n.viewService(), nil)
	registerOfMember(n, func(m *member) any { return m.views }, pb.ViewPeerService_ServiceDesc)
	n.server.RegisterService(n.backupService(), nil)
	registerOfMember(n, func(m *member) any { return m.backups }, pb.BackupPeerService_ServiceDesc)
	registerOfMember(n, func(m *member) any { return m.restores }, pb.RestorePeerService_ServiceDesc)
	registerOfMember(n, func(m *member) any { return m.keyspaces }, pb.KeyspacePeerService_ServiceDesc)
	n.server.RegisterService(n.keyspaceService(), nil)
	registerOfMember(n, func(m *member) any { return manage.Importer{Manager: m.keyspaceManager()} }, pb.KeyspaceImportService_ServiceDesc)
	pb.RegisterRestoreServiceServer(n.server, restoreService{n: n})
	pb.RegisterWatchServiceServer(n.server, watchService{n: n})
	pb.RegisterSharedWatchServiceServer(n.server, watchService{n: n})
	registerOfMember(n, func(m *member) any { return m.watches }, pb.WatchPeerService_ServiceDesc)
}
