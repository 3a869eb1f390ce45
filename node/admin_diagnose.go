package node

import (
	"bytes"
	"context"
	"maps"
	"os"
	"path/filepath"
	"runtime/pprof"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/common/expfmt"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/redact"
	"github.com/shardd/shardd/internal/sysinfo"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/cluster"
)

// What `shardctl doctor`, `shardctl locks` and `shardctl debug zip` ask of a node. None of it needs the meta shard, since it is asked when
// things are broken. The node only measures; internal/doctor judges.

const (
	syncSamples = 9
	pingSamples = 5
	// measureTimeout bounds the measurements of a caller with a far deadline, or none.
	measureTimeout = 10 * time.Second
)

// relayTo returns a client of the member that a call is meant for, or nil if that is this node. A caller behind a forwarded
// port reaches the other members only this way.
func (s *adminService) relayTo(id base.StoreID) (pb.AdminServiceClient, error) {
	if id == 0 || id == s.n.self() {
		return nil, nil
	}
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	addr, ok := m.addresses.Addr(id)
	if !ok {
		return nil, status.Errorf(codes.NotFound, "%s knows no node %s", m.self, id)
	}
	cc, err := m.peers.To(cluster.NodeAddr{ID: id, Addr: addr})
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return pb.NewAdminServiceClient(cc), nil
}

// Diagnose implements AdminService; it works without an ident.
func (s *adminService) Diagnose(ctx context.Context, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error) {
	other, err := s.relayTo(base.StoreID(req.NodeId))
	if err != nil {
		return nil, err
	}
	if other != nil {
		return other.Diagnose(caller.Forward(ctx), &pb.DiagnoseRequest{})
	}
	n := s.n
	resp := &pb.DiagnoseResponse{
		System: sysinfo.System(os.DirFS("/")), Checks: n.checks.Checks(), Settings: make(map[string]string),
	}
	if resp.Status, err = s.NodeStatus(ctx, nil); err != nil {
		return nil, err
	}
	resp.System.MaxFiles, resp.System.MemoryBytes = uint64(n.files.limit), uint64(max(n.cfg.Settings.MemoryBytes, 0))
	for name, value := range n.cfg.SettingsText {
		resp.Settings[name] = strings.ToValidUTF8(redact.Secrets(value), "?") // a path may be any bytes, a protobuf string may not
	}

	// A disk or a peer that hangs gets half of the caller's time, so that the answer which says so arrives.
	limit := measureTimeout
	if end, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(end)/2)
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	var wg sync.WaitGroup
	resp.Checks = append(resp.Checks, n.checks.Findings()...)
	if m := n.member.Load(); m != nil {
		peers := m.addresses.All()
		delete(peers, m.self)
		resp.Peers = make([]*pb.PeerProbe, len(peers))
		for i, id := range slices.Sorted(maps.Keys(peers)) {
			wg.Go(func() { resp.Peers[i] = pingPeer(ctx, m, cluster.NodeAddr{ID: id, Addr: peers[id]}) })
		}
	}
	resp.Disk = measureDisk(ctx, n)
	wg.Wait()
	return resp, nil
}

func measureDisk(ctx context.Context, n *Node) *pb.DiskStats {
	d := &pb.DiskStats{CapacityBytes: n.eng.DiskCapacity()}
	_, d.FreeBytes, d.LowBytes, _ = n.eng.Space()
	if dir, err := filepath.Abs(n.cfg.DataDir); err == nil && n.cfg.FS == nil {
		if dir, err = filepath.EvalSymlinks(dir); err == nil {
			d.FileSystem, d.UnsafeOptions = sysinfo.Mount(os.DirFS("/"), dir)
		}
	}
	for range syncSamples {
		took, err := n.eng.MeasureSync(ctx)
		if err != nil {
			// A disk that is only slow uses the time up too, and its samples tell.
			if len(d.SyncMicros) == 0 || n.Alive() != nil {
				d.SyncError = err.Error()
			}
			break
		}
		d.SyncMicros = append(d.SyncMicros, uint64(took.Microseconds()))
	}
	return d
}

// pingPeer measures the round trip to a peer and the offset of its clock by Cristian's algorithm. The quickest call counts,
// because it bounds the error best.
func pingPeer(ctx context.Context, m *member, to cluster.NodeAddr) *pb.PeerProbe {
	p := &pb.PeerProbe{NodeId: uint64(to.ID), Address: to.Addr}
	c, err := m.peers.InternalAt(to)
	for i := 0; i < pingSamples && err == nil; i++ {
		var resp *pb.PingResponse
		from, sent := m.clock.Boot(), m.clock.Wall()
		resp, err = c.Ping(ctx, &pb.PingRequest{ClusterId: m.cluster[:]})
		took := max(m.clock.Boot()-from, time.Microsecond)
		if status.Code(err) == codes.Unimplemented { // an older release has answered, without its clock
			err = nil
		}
		if micros := uint64(took.Microseconds()); err == nil && (i == 0 || micros < p.RoundTripMicros) {
			p.RoundTripMicros = micros
			if resp != nil {
				p.ClockOffsetMicros = new(resp.WallUnixMicros - sent.Add(took/2).UnixMicro())
			}
		}
	}
	if p.RoundTripMicros == 0 {
		p.Error = status.Convert(err).Message()
	} else if ctx.Err() == nil {
		p.Error = m.peers.WhyNoNewConnection(ctx, to.Addr)
	}
	return p
}

// Ping implements InternalService.
func (s *internalService) Ping(ctx context.Context, req *pb.PingRequest) (*pb.PingResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	return &pb.PingResponse{WallUnixMicros: m.clock.Wall().UnixMicro()}, nil
}

// DebugInfo implements AdminService; it works without an ident.
func (s *adminService) DebugInfo(ctx context.Context, req *pb.DebugInfoRequest) (*pb.DebugInfoResponse, error) {
	other, err := s.relayTo(base.StoreID(req.NodeId))
	if err != nil {
		return nil, err
	}
	if other != nil {
		return other.DebugInfo(caller.Forward(ctx), &pb.DebugInfoRequest{})
	}
	var metrics, stacks bytes.Buffer
	families, err := s.n.Metrics().Gather()
	if err != nil {
		s.n.log.Warn("some metrics cannot be gathered", "err", err) // the others are of use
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
	return &pb.DebugInfoResponse{Metrics: metrics.Bytes(), Goroutines: stacks.Bytes(), Log: s.n.recentLog.Lines()}, nil
}

// ListLocks implements AdminService.
func (s *adminService) ListLocks(ctx context.Context, req *pb.ListLocksRequest) (*pb.ListLocksResponse, error) {
	m, err := s.n.needMember()
	switch {
	case err != nil:
		return nil, err
	case len(req.Key) > base.MaxKeySize:
		return nil, status.Errorf(codes.InvalidArgument, "key of %d bytes, at most %d", len(req.Key), base.MaxKeySize)
	case req.Local:
		return localLocks(m, req), nil
	}
	return clusterLocks(ctx, m, req), nil
}
