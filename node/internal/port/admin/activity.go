package admin

import (
	"context"
	"log/slog"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/membership"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/node/internal/port/diagnose"
	"github.com/shardd/shardd/node/internal/traffic"
	"github.com/shardd/shardd/shard/liveness"
	"github.com/shardd/shardd/snapshotter"
)

// Activity handles the RPCs about what this node is doing: its latencies, leases, Raft snapshots and locks.
type Activity struct {
	Locks            *diagnose.Locks
	Snapshots        *snapshotter.Service
	SnapshotProgress func() []*pb.SnapshotProgress
	Monitor          *membership.Liveness
	Requests         *serve.Server
	Governor         *governor.Governor
	Traffic          *traffic.Meter
	Self             cluster.Self
	Clock            clock.Clock
	Logger           *slog.Logger
}

func (s *Activity) Latency(context.Context, *pb.LatencyRequest) (*pb.LatencyResponse, error) {
	out := s.Requests.Latency()
	for kind, causes := range s.Governor.Yielded() {
		for cause, lost := range causes {
			if lost > 0 {
				out.Yields = append(out.Yields, &pb.BackgroundYield{
					Work: governor.Kind(kind).String(), Cause: governor.Cause(cause).String(), Seconds: lost.Seconds(),
				})
			}
		}
	}
	out.NodeId, out.Incarnation = uint64(s.Self.Store), s.Self.Incarnation
	return out, nil
}

func (s *Activity) RequestHistory(context.Context, *pb.RequestHistoryRequest) (*pb.RequestHistoryResponse, error) {
	out := s.Traffic.History()
	out.ClusterId, out.NodeId, out.Incarnation = s.Self.Cluster.String(), uint64(s.Self.Store), s.Self.Incarnation
	return out, nil
}

func (s *Activity) Liveness(context.Context, *pb.LivenessRequest) (*pb.LivenessResponse, error) {
	now := s.Clock.Boot()
	out := &pb.LivenessResponse{
		NodeId: uint64(s.Self.Store), Incarnation: s.Self.Incarnation, SupportMs: uint64(s.Monitor.Promise().Milliseconds()),
		QuietMs: uint64(max(s.Monitor.QuietUntil()-now, 0).Milliseconds()),
	}
	for _, p := range s.Monitor.Status(now) {
		v := &pb.PeerLiveness{
			NodeId: uint64(p.Store), Incarnation: p.Incarnation, SharesShards: p.Listed, PendingHints: uint64(p.Pending),
			Gives: toSupport(p.Epoch, p.Left), Has: toSupport(p.HeldEpoch, p.HeldLeft),
		}
		if p.Heard >= 0 {
			ms := uint64(p.Heard.Milliseconds())
			v.HeardMsAgo = &ms
		}
		out.Peers = append(out.Peers, v)
	}
	return out, nil
}

func toSupport(epoch uint64, left time.Duration) *pb.Support {
	if epoch == 0 {
		return nil
	}
	incarnation, counter := liveness.SplitEpoch(epoch)
	return &pb.Support{Incarnation: incarnation, Epoch: counter, LeftMs: uint64(left.Milliseconds())}
}

func (s *Activity) SetSnapshotLimits(_ context.Context, req *pb.SetSnapshotLimitsRequest) (*pb.SetSnapshotLimitsResponse, error) {
	for _, v := range []uint64{req.SendBytesPerSecond, req.ReceiveBytesPerSecond} {
		if v != 0 && v < snapshotter.MinBytesPerSecond {
			return nil, status.Errorf(codes.InvalidArgument,
				"the snapshot limit of %d bytes/s is too low: use at least %d, or 0 to keep the current limit",
				v, snapshotter.MinBytesPerSecond)
		}
	}
	send, receive := s.Snapshots.SetLimits(req.SendBytesPerSecond, req.ReceiveBytesPerSecond)
	if rpcpolicy.Changes(req) {
		s.Logger.Info("snapshot limits set", "send_bytes_per_second", send, "receive_bytes_per_second", receive)
	}
	return &pb.SetSnapshotLimitsResponse{SendBytesPerSecond: send, ReceiveBytesPerSecond: receive}, nil
}

func (s *Activity) ListSnapshots(context.Context, *pb.ListSnapshotsRequest) (*pb.ListSnapshotsResponse, error) {
	return &pb.ListSnapshotsResponse{Snapshots: s.SnapshotProgress()}, nil
}

func (s *Activity) ListLocks(ctx context.Context, req *pb.ListLocksRequest) (*pb.ListLocksResponse, error) {
	switch {
	case len(req.Key) > base.MaxKeySize:
		return nil, status.Errorf(codes.InvalidArgument, "the key has %d bytes; the limit is %d", len(req.Key), base.MaxKeySize)
	case req.Local:
		return s.Locks.OfNode(req), nil
	}
	return s.Locks.OfCluster(ctx, req), nil
}
