package shardops

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

// RaftLeader is the RaftState of a replica that leads its shard.
const RaftLeader = "leader"

// progressTimeout bounds the wait for a shard's worker to report the progress of its followers.
const progressTimeout = time.Second

// Status returns the current state of a shard. The descriptor and the Raft progress come from the leader. The applied index
// and the size come from each member. Status fails with Unavailable if no leader can be reached.
func (c *Client) Status(ctx context.Context, id base.ShardID) (*placement.ShardStatus, error) {
	ctx, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout)
	defer cancel()
	var lead *pb.ReplicaResponse
	var at base.StoreID
	err := c.Routes.AtLeader(ctx, id, func(a base.StoreID) (err error) {
		at = a
		lead, err = c.Replica(ctx, a, id)
		switch {
		case status.Code(err) == codes.NotFound:
			return &cluster.NotLeaderError{}
		case err != nil:
			return err
		case lead.Status.RaftState != RaftLeader:
			return &cluster.NotLeaderError{Leader: base.StoreID(lead.Status.Lead)}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	d, err := decodeDescriptor(at, lead.Descriptor_)
	if err != nil {
		return nil, err
	}
	out := &placement.ShardStatus{Desc: d, Leader: at}
	ask, stop := context.WithTimeout(ctx, cluster.ForwardTimeout)
	members := c.Replicas(ask, d)
	stop()
	needsSnapshot := false
	for i, r := range d.Replicas {
		now := placement.ReplicaStatus{Replica: r.Replica, Store: r.Store, Role: r.Role, Last: lead.Status.LastIndex}
		for _, p := range lead.Status.Progress {
			if p.ReplicaId == uint64(r.Replica) {
				now.Match, now.Active, now.PendingSnapshot = p.Match, p.RecentActive, p.PendingSnapshot
			}
		}
		if st := members[i].Status; st.ReplicaId == uint64(r.Replica) {
			now.Bytes = st.DataBytes
		}
		needsSnapshot = needsSnapshot || now.PendingSnapshot > 0
		out.Progress = append(out.Progress, now)
	}
	if needsSnapshot {
		out.Snapshot = c.snapshotStatus(ctx, at, id)
	}
	return out, nil
}

// snapshotStatus returns the progress of the Raft snapshot that a node is sending for a shard, or nil if it reports none.
func (c *Client) snapshotStatus(ctx context.Context, at base.StoreID, id base.ShardID) *placement.SnapshotStatus {
	req := &pb.SnapshotsRequest{ClusterId: c.clusterID()}
	resp, _ := callNode(ctx, c.Peers, at, req, c.Local.Snapshots, pb.InternalServiceClient.Snapshots) // the progress is optional
	for _, p := range resp.GetSnapshots() {
		if p.ShardId == uint64(id) && p.Sending {
			now := &placement.SnapshotStatus{
				To: base.ReplicaID(p.ToReplicaId), Phase: p.Phase, Done: p.BytesDone, Total: p.BytesTotal,
				Rate: p.BytesPerSecond,
			}
			if p.NoRoom {
				now.NoRoom = p.Declined
			}
			return now
		}
	}
	return nil
}

// Snapshots implements InternalService.
func (s *Server) Snapshots(context.Context, *pb.SnapshotsRequest) (*pb.SnapshotsResponse, error) {
	return &pb.SnapshotsResponse{Snapshots: s.snapshots()}, nil
}

// Replica returns the state of a shard's replica on one node. It fails with NotFound if the node has no such replica. If the
// node has the tombstone of a removed replica, Replica returns that tombstone together with the error.
func (c *Client) Replica(ctx context.Context, at base.StoreID, id base.ShardID) (*pb.ReplicaResponse, error) {
	return c.queryReplica(ctx, at, &pb.ReplicaRequest{ClusterId: c.clusterID(), ShardId: uint64(id)})
}

// PollDeletion tells a node that a job waits for the deletion of its replica. It fails with NotFound once the replica is gone.
func (c *Client) PollDeletion(ctx context.Context, at base.StoreID, id base.ShardID) error {
	_, err := c.queryReplica(ctx, at, &pb.ReplicaRequest{ClusterId: c.clusterID(), ShardId: uint64(id), AwaitsDeletion: true})
	return err
}

func (c *Client) queryReplica(ctx context.Context, at base.StoreID, req *pb.ReplicaRequest) (*pb.ReplicaResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
	defer cancel()
	resp, err := callNode(ctx, c.Peers, at, req, c.Local.Replica, pb.InternalServiceClient.Replica)
	if err == nil && resp.Status == nil {
		err = status.Errorf(codes.NotFound, "the replica of %s on %s was removed", base.ShardID(req.ShardId), at)
	}
	return resp, err
}

// appliedDescriptor returns the descriptor that the replica on a node has applied.
func (c *Client) appliedDescriptor(ctx context.Context, at base.StoreID, id base.ShardID) (*base.Descriptor, error) {
	resp, err := c.Replica(ctx, at, id)
	if err != nil {
		return nil, err
	}
	return decodeDescriptor(at, resp.Descriptor_)
}

// ReplicaState is the state that one member of a shard reports. If the request failed, only Status.Error is set.
type ReplicaState struct {
	Status *pb.ReplicaStatus
	Desc   *base.Descriptor // as applied; nil if the replica is uninitialised or the request failed
}

// Replicas queries all members of a shard in parallel. The result is in the order of d.Replicas.
func (c *Client) Replicas(ctx context.Context, d *base.Descriptor) []ReplicaState {
	return ctxutil.Gather(d.Replicas, func(r base.ReplicaDesc) ReplicaState {
		var applied *base.Descriptor
		resp, err := c.Replica(ctx, r.Store, d.Shard)
		if err == nil && len(resp.Descriptor_) > 0 {
			applied, _, err = base.DecodeDescriptor(resp.Descriptor_)
		}
		if err != nil {
			return ReplicaState{Status: &pb.ReplicaStatus{Error: status.Convert(err).Message()}}
		}
		return ReplicaState{Status: resp.Status, Desc: applied}
	})
}

// Replica implements InternalService. For a replica that was removed, the response holds only its tombstone.
func (s *Server) Replica(ctx context.Context, req *pb.ReplicaRequest) (*pb.ReplicaResponse, error) {
	id := base.ShardID(req.ShardId)
	st, ok := s.store.Status(id)
	if !ok {
		ids, marked, err := s.engine.ReplicaIDs(id)
		if err != nil {
			return nil, status.Error(codes.Internal, err.Error())
		}
		if marked && ids.ReplicaID == 0 {
			return &pb.ReplicaResponse{MarkNextReplicaId: uint64(ids.NextReplicaID)}, nil
		}
		return nil, noReplica(s.self, id)
	}
	if req.AwaitsDeletion {
		s.awaited.add(id)
	}
	out := &pb.ReplicaStatus{
		NodeId: uint64(s.self), ReplicaId: uint64(st.Replica), RaftState: raftState(st.Leads, st.Leader), Term: st.Term,
		Lead: uint64(st.Leader), Commit: st.Commit, Applied: st.Applied, FirstIndex: st.FirstIndex,
		LastIndex: st.LastIndex, LogBytes: st.LogBytes, Faulted: st.Faulted, KeptAside: st.KeptAside, PutBytes: st.Stats.PutBytes,
		Uninitialised: st.Desc == nil, DataBytes: st.SizeBytes, Lease: st.Lease, Asleep: st.Asleep, Vote: st.Vote,
	}
	resp := &pb.ReplicaResponse{Status: out}
	if st.Desc != nil {
		resp.Descriptor_ = st.Desc.Append(nil)
		out.ConfVer, out.Version = st.Desc.Epoch.ConfVer, st.Desc.Epoch.Version
		if r, ok := st.Desc.ReplicaOn(s.self); ok {
			out.Role = r.Role.String()
		}
	}
	if !st.Leads || st.Faulted != "" {
		return resp, nil
	}
	ctx, cancel := context.WithTimeout(ctx, progressTimeout)
	defer cancel()
	// The progress is optional: a replica that has just lost its leadership has none.
	if ps, err := s.store.Progress(ctx, id); err == nil {
		for _, p := range ps {
			out.Progress = append(out.Progress, &pb.FollowerProgress{
				ReplicaId: uint64(p.Replica), Match: p.Match, Next: p.Next, State: p.State, RecentActive: p.Active,
				PendingSnapshot: p.PendingSnapshot,
			})
		}
	}
	return resp, nil
}

func noReplica(self base.StoreID, id base.ShardID) error {
	return status.Errorf(codes.NotFound, "%s has no replica of %s", self, id)
}

func raftState(leads bool, leader base.StoreID) string {
	switch {
	case leads:
		return RaftLeader
	case leader != 0:
		return "follower"
	}
	return "candidate"
}
