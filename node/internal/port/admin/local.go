package admin

import (
	"bytes"
	"context"
	"log/slog"
	"maps"
	"os"
	"runtime/pprof"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/redact"
	"github.com/shardd/shardd/internal/sysinfo"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/health"
	"github.com/shardd/shardd/node/internal/cluster/membership"
	"github.com/shardd/shardd/node/internal/port/diagnose"
)

// Local handles the RPCs about this process and its disk. They work before the node has joined a cluster, and without a quorum.
type Local struct {
	Status func() *pb.NodeStatusResponse
	// Peers returns nil until the node is a member. The error says why the node does not serve, which includes stopping.
	Peers                  func() (*cluster.Peers, error)
	Enroller               *membership.Enroller
	Engine                 *engine.Engine
	Checks                 *health.Registry
	Metrics                prometheus.Gatherer
	RecentLog              *redact.Log
	Settings               map[string]string // as text, by name
	DataDir                string            // see diagnose.Disk
	StoreKeyFile, AuditLog string            // as in the settings
	BackupKeyFile          string
	MaxFiles               int
	MemoryBytes            int64
	Clock                  clock.Clock
	Logger                 *slog.Logger

	// ApplyCommitted waits until the node's replicas have applied the entries that they know to be committed, or ctx ends.
	ApplyCommitted func(ctx context.Context)
	// KeyspaceFindings checks the keyspaces. Unlike the functions in Checks, it may block.
	KeyspaceFindings func(context.Context) []*pb.HealthCheck
}

// applyTimeout bounds how long Reclaim waits for deletes that are committed, but not yet applied.
const applyTimeout = time.Second

// measureTimeout bounds the measurements of Diagnose if the caller's deadline is far away, or absent.
const measureTimeout = 10 * time.Second

func (s *Local) NodeStatus(context.Context, *pb.NodeStatusRequest) (*pb.NodeStatusResponse, error) {
	return s.Status(), nil
}

func (s *Local) Init(ctx context.Context, req *pb.InitRequest) (*pb.InitResponse, error) {
	return s.Enroller.Init(ctx, req)
}

func (s *Local) Health(ctx context.Context, req *pb.HealthRequest) (*pb.HealthResponse, error) {
	checks := s.Checks.Checks()
	resp := &pb.HealthResponse{Ok: health.AllPass(checks), Checks: checks}
	peers, _ := s.Peers()
	if peers == nil {
		return resp, nil
	}
	if !req.WithoutPeers {
		resp.Peers = peers.Addresses()
	}
	if req.Findings {
		resp.Findings = append(health.Peers(ctx, peers), s.Checks.Findings()...)
		resp.Findings = append(resp.Findings, s.KeyspaceFindings(ctx)...)
	}
	return resp, nil
}

// Reclaim implements AdminService. It writes nothing through Raft, so it works on a full disk and without a quorum.
func (s *Local) Reclaim(ctx context.Context, req *pb.ReclaimRequest) (*pb.ReclaimResponse, error) {
	other, err := s.relayTo(base.StoreID(req.NodeId))
	if err != nil {
		return nil, err
	}
	if other != nil {
		return other.Reclaim(caller.Forward(ctx), &pb.ReclaimRequest{Start: req.Start})
	}
	eng := s.Engine
	if req.Start {
		applying, cancel := context.WithTimeout(ctx, applyTimeout)
		s.ApplyCommitted(applying)
		cancel()
		eng.StartReclaim()
	}
	st := eng.ReclaimStatus()
	resp := &pb.ReclaimResponse{
		NodeId: uint64(s.self()), Step: string(st.Step), DoneBytes: st.DoneBytes, TotalBytes: st.TotalBytes,
		UsedBytesBefore: st.UsedBefore,
	}
	resp.FreeBytes, resp.UsedBytes = eng.DiskStats()
	if st.Err != nil {
		resp.Error = st.Err.Error()
	}
	return resp, nil
}

func (s *Local) Diagnose(ctx context.Context, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error) {
	other, err := s.relayTo(base.StoreID(req.NodeId))
	if err != nil {
		return nil, err
	}
	if other != nil {
		return other.Diagnose(caller.Forward(ctx), &pb.DiagnoseRequest{})
	}
	resp := &pb.DiagnoseResponse{
		Status: s.Status(), System: sysinfo.System(os.DirFS("/")), Checks: s.Checks.Checks(), Settings: make(map[string]string),
	}
	resp.System.MaxFiles, resp.System.MemoryBytes = uint64(s.MaxFiles), uint64(max(s.MemoryBytes, 0))
	for name, value := range s.Settings {
		resp.Settings[name] = strings.ToValidUTF8(redact.Secrets(value), "?") // a path may be any bytes, a protobuf string may not
	}

	// The measurements get half of the caller's time, so that the response arrives even if a disk or a peer hangs.
	limit := measureTimeout
	if end, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(end)/2)
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	var wg sync.WaitGroup
	resp.Checks = append(resp.Checks, s.Checks.Findings()...)
	if peers, _ := s.Peers(); peers != nil {
		addrs := peers.Watched()
		resp.Peers = make([]*pb.PeerProbe, len(addrs))
		for i, id := range slices.Sorted(maps.Keys(addrs)) {
			wg.Go(func() { resp.Peers[i] = diagnose.Ping(ctx, peers, s.Clock, cluster.NodeAddr{ID: id, Addr: addrs[id]}) })
		}
	}
	resp.Encryption = s.encryptionReport(s.Engine.Encryption())
	resp.Disk = diagnose.Disk(ctx, s.Engine, s.DataDir)
	wg.Wait()
	return resp, nil
}

func (s *Local) DebugInfo(ctx context.Context, req *pb.DebugInfoRequest) (*pb.DebugInfoResponse, error) {
	other, err := s.relayTo(base.StoreID(req.NodeId))
	if err != nil {
		return nil, err
	}
	if other != nil {
		return other.DebugInfo(caller.Forward(ctx), &pb.DebugInfoRequest{})
	}
	var metrics, stacks bytes.Buffer
	families, err := s.Metrics.Gather()
	if err != nil {
		s.Logger.Warn("some metrics cannot be gathered", "err", err) // the rest are still useful
	}
	for _, f := range families {
		if _, err := expfmt.MetricFamilyToText(&metrics, f); err != nil {
			return nil, status.Errorf(codes.Internal, "write metrics: %v", err)
		}
	}
	// Level 2 would print the arguments of calls, which may be bytes of keys, and would grow with the number of clients.
	if err := pprof.Lookup("goroutine").WriteTo(&stacks, 1); err != nil {
		return nil, status.Errorf(codes.Internal, "write goroutines: %v", err)
	}
	return &pb.DebugInfoResponse{Metrics: metrics.Bytes(), Goroutines: stacks.Bytes(), Log: s.RecentLog.Lines()}, nil
}

func (s *Local) self() base.StoreID {
	id, _ := s.Engine.Ident()
	return id.Store
}

// relayTo returns a client of the node that a call is meant for, or nil if that is this node. A caller behind a forwarded port
// can reach the other nodes only through this relay.
func (s *Local) relayTo(id base.StoreID) (pb.AdminServiceClient, error) {
	if id == 0 || id == s.self() {
		return nil, nil
	}
	peers, err := s.Peers()
	if err != nil {
		return nil, err
	}
	addr, ok := peers.Book.Addr(id)
	if !ok {
		return nil, status.Errorf(codes.NotFound, "%s knows no node %s", peers.Self.Store, id)
	}
	return pb.NewAdminServiceClient(peers.To(cluster.NodeAddr{ID: id, Addr: addr})), nil
}
