package node

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/shard"
)

// Any node can change the members of a shard, or transfer its leadership. The call goes to the leader of the shard.

// opNames are the names of changes in InternalService.
func opNames() map[shard.ReplicaOp]string {
	return map[shard.ReplicaOp]string{
		shard.AddLearner: "add-learner", shard.Promote: "promote", shard.Demote: "demote", shard.Remove: "remove",
	}
}

// changeReplicas changes the members of a shard at its leader. It returns the descriptor that the leader has applied,
// which may still be joint. confVer is the ConfVer that the caller has seen, 0 for any.
//
// Errors are gRPC statuses. FailedPrecondition is a refusal that stands, Aborted one that may pass. After Unknown and
// Unavailable the change may have been made or not: look at the shard, then decide.
func (m *member) changeReplicas(ctx context.Context, id base.ShardID, confVer uint64, changes []shard.ReplicaChange) (
	*base.Descriptor, error) {
	req := &pb.ChangeReplicasRequest{ClusterId: m.cluster[:], ShardId: uint64(id), ConfVer: confVer}
	names := opNames()
	for _, c := range changes {
		req.Changes = append(req.Changes, &pb.ReplicaChange{
			Op: names[c.Op], NodeId: uint64(c.Store), ReplicaId: uint64(c.Replica),
		})
	}
	resp, at, err := cluster.CallLeader(ctx, m.routes, id, req, (&internalService{n: m.n}).ChangeReplicas, pb.InternalServiceClient.ChangeReplicas)
	if err != nil {
		return nil, err
	}
	d, _, err := base.DecodeDescriptor(resp.Descriptor_)
	if err != nil {
		return nil, status.Errorf(codes.DataLoss, "change of %s at %s: %v", id, at, err)
	}
	return d, nil
}

// changeReplicasHere changes the members of a shard that this store leads; *cluster.NotLeaderError if it does not.
func (m *member) changeReplicasHere(ctx context.Context, id base.ShardID, confVer uint64, changes []shard.ReplicaChange) (
	*base.Descriptor, error) {
	d, err := m.store.ChangeReplicas(ctx, id, confVer, changes)
	if err == nil {
		return d, nil
	}
	var refused *shard.ChangeError
	switch {
	case errors.As(err, &refused) && refused.Retry:
		return nil, status.Error(codes.Aborted, err.Error())
	case errors.As(err, &refused):
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	case errors.Is(err, shard.ErrAmbiguousChange):
		return nil, status.Error(codes.Unknown, err.Error())
	}
	return nil, cluster.LeadStatus(err)
}

// ChangeReplicas implements InternalService.
func (s *internalService) ChangeReplicas(ctx context.Context, req *pb.ChangeReplicasRequest) (
	*pb.ChangeReplicasResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	ops := make(map[string]shard.ReplicaOp)
	for op, name := range opNames() {
		ops[name] = op
	}
	var changes []shard.ReplicaChange
	for _, c := range req.Changes {
		op, ok := ops[c.Op]
		if !ok {
			return nil, status.Errorf(codes.InvalidArgument, "change of s%d: unknown operation %q", req.ShardId, c.Op)
		}
		changes = append(changes, shard.ReplicaChange{
			Op: op, Store: base.StoreID(c.NodeId), Replica: base.ReplicaID(c.ReplicaId),
		})
	}
	d, err := m.changeReplicasHere(ctx, base.ShardID(req.ShardId), req.ConfVer, changes)
	var not *cluster.NotLeaderError
	switch {
	case errors.As(err, &not):
		return &pb.ChangeReplicasResponse{NotLeader: true, Leader: uint64(not.Leader)}, nil
	case err != nil:
		return nil, err
	}
	return &pb.ChangeReplicasResponse{Descriptor_: d.Append(nil)}, nil
}

// moveLeader transfers the leadership of a shard to a store, and waits until that store leads. It returns the leader
// before, and the new term. Errors are those of changeReplicas.
func (m *member) moveLeader(ctx context.Context, id base.ShardID, to base.StoreID) (
	from base.StoreID, term uint64, err error) {
	err = m.routes.AtLeader(ctx, id, func(at base.StoreID) error {
		t, leader, err := m.askTransfer(ctx, at, id, to)
		switch {
		case err != nil:
			return err
		case t == 0:
			return &cluster.NotLeaderError{Leader: leader}
		}
		from, term = at, t
		return nil
	})
	return from, term, err
}

// shardStatus asks the leader of a shard for its applied descriptor and the progress of its members, and each member for
// what only it knows. Unavailable: no leader could be asked.
func (m *member) shardStatus(ctx context.Context, id base.ShardID) (*placement.ShardStatus, error) {
	ctx, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout)
	defer cancel()
	var lead *pb.ReplicaResponse
	var at base.StoreID
	err := m.routes.AtLeader(ctx, id, func(a base.StoreID) (err error) {
		at = a
		lead, err = m.askReplica(ctx, a, id)
		switch {
		case status.Code(err) == codes.NotFound:
			return &cluster.NotLeaderError{}
		case err != nil:
			return err
		case lead.Status.RaftState != raftLeader:
			return &cluster.NotLeaderError{Leader: base.StoreID(lead.Status.Lead)}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	d, _, err := base.DecodeDescriptor(lead.Descriptor_)
	if err != nil {
		return nil, status.Errorf(codes.DataLoss, "descriptor of %s at %s: %v", id, at, err)
	}
	out := &placement.ShardStatus{Desc: d, Leader: at, Term: lead.Status.Term}
	ask, stop := context.WithTimeout(ctx, cluster.ForwardTimeout)
	answers := m.askReplicas(ask, d)
	stop()
	waits := false
	for i, r := range d.Replicas {
		now := placement.ReplicaStatus{Replica: r.Replica, Store: r.Store, Role: r.Role, Last: lead.Status.LastIndex}
		for _, p := range lead.Status.Progress {
			if p.ReplicaId == uint64(r.Replica) {
				now.Match, now.Active, now.PendingSnapshot = p.Match, p.RecentActive, p.PendingSnapshot
			}
		}
		if st := answers[i].status; st.ReplicaId == uint64(r.Replica) {
			now.Applied, now.Bytes = st.Applied, st.DataBytes
		}
		waits = waits || now.PendingSnapshot > 0
		out.Progress = append(out.Progress, now)
	}
	if waits {
		out.Snapshot = m.snapshots.of(ctx, at, id)
	}
	return out, nil
}

// progressTimeout bounds the question to a shard's worker how far the followers are.
const progressTimeout = time.Second

// replicaHere describes one local replica. If only a mark is left, that is the answer: the replica is gone for good.
func (m *member) replicaHere(ctx context.Context, id base.ShardID) (*pb.ReplicaResponse, error) {
	st, ok := m.store.Status(id)
	if !ok {
		mark, marked, err := m.n.eng.Mark(id)
		if err != nil {
			return nil, status.Errorf(codes.Internal, "%v", err)
		}
		if marked && mark.ReplicaID == 0 {
			return &pb.ReplicaResponse{MarkNextReplicaId: uint64(mark.NextReplicaID)}, nil
		}
		return nil, m.noReplica(id)
	}
	out := &pb.ReplicaStatus{
		NodeId: uint64(m.self), ReplicaId: uint64(st.Replica), RaftState: raftState(st.Leads, st.Leader), Term: st.Term,
		Lead: uint64(st.Leader), Commit: st.Commit, Applied: st.Applied, FirstIndex: st.FirstIndex,
		LastIndex: st.LastIndex, LogBytes: st.LogBytes, Faulted: st.Faulted, PutBytes: st.Stats.PutBytes,
		Uninitialised: st.Desc == nil, DataBytes: st.SizeBytes, Lease: st.Lease, Asleep: st.Asleep,
	}
	// The vote is a courtesy, from the disk.
	if kept, ok, err := m.n.eng.ReplicaState(id); err == nil && ok {
		out.Vote = kept.Hard.Vote
	}
	resp := &pb.ReplicaResponse{Status: out}
	if st.Desc != nil {
		resp.Descriptor_ = st.Desc.Append(nil)
		out.ConfVer, out.Version = st.Desc.Epoch.ConfVer, st.Desc.Epoch.Version
		if r, ok := st.Desc.ReplicaOn(m.self); ok {
			out.Role = r.Role.String()
		}
	}
	if !st.Leads || st.Faulted != "" {
		return resp, nil
	}
	ctx, cancel := context.WithTimeout(ctx, progressTimeout)
	defer cancel()
	// Progress is a courtesy: a replica that lost leadership meanwhile has none.
	if ps, err := m.store.Progress(ctx, id); err == nil {
		for _, p := range ps {
			out.Progress = append(out.Progress, &pb.FollowerProgress{
				ReplicaId: uint64(p.Replica), Match: p.Match, Next: p.Next, State: p.State, RecentActive: p.Active,
				PendingSnapshot: p.PendingSnapshot,
			})
		}
	}
	return resp, nil
}

func (m *member) noReplica(id base.ShardID) error {
	return status.Errorf(codes.NotFound, "%s has no replica of %s", m.self, id)
}

func raftState(leads bool, leader base.StoreID) string {
	switch {
	case leads:
		return raftLeader
	case leader != 0:
		return "follower"
	}
	return "candidate"
}

const raftLeader = "leader"

// askReplica asks a node for its replica of a shard. If it has none, the answer is NotFound, and contains the mark of a
// removed replica if there is one.
func (m *member) askReplica(ctx context.Context, at base.StoreID, id base.ShardID) (*pb.ReplicaResponse, error) {
	var resp *pb.ReplicaResponse
	var err error
	if at == m.self {
		resp, err = m.replicaHere(ctx, id)
	} else {
		c, cerr := m.peers.Internal(at)
		if cerr != nil {
			return nil, status.Error(codes.Unavailable, cerr.Error())
		}
		ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
		defer cancel()
		resp, err = c.Replica(ctx, &pb.ReplicaRequest{ClusterId: m.cluster[:], ShardId: uint64(id)})
	}
	if err == nil && resp.Status == nil {
		err = status.Errorf(codes.NotFound, "the replica of %s on %s was removed", id, at)
	}
	return resp, err
}

// appliedAt returns the descriptor that the replica on a node has applied.
func (m *member) appliedAt(ctx context.Context, at base.StoreID, id base.ShardID) (*base.Descriptor, error) {
	resp, err := m.askReplica(ctx, at, id)
	if err != nil {
		return nil, err
	}
	return descriptorOf(at, resp)
}

// replicaAnswer is the answer of a member about its replica. If the member could not be asked, only the error in status
// is set.
type replicaAnswer struct {
	status *pb.ReplicaStatus
	desc   *base.Descriptor // applied; nil if uninitialised or not asked
}

// askReplicas asks all members of a shard at the same time.
func (m *member) askReplicas(ctx context.Context, d *base.Descriptor) []replicaAnswer {
	out := make([]replicaAnswer, len(d.Replicas))
	var wg sync.WaitGroup
	for i, r := range d.Replicas {
		wg.Go(func() {
			resp, err := m.askReplica(ctx, r.Store, d.Shard)
			if err == nil && len(resp.Descriptor_) > 0 {
				out[i].desc, _, err = base.DecodeDescriptor(resp.Descriptor_)
			}
			if err != nil {
				out[i] = replicaAnswer{status: &pb.ReplicaStatus{Error: status.Convert(err).Message()}}
				return
			}
			out[i].status = resp.Status
		})
	}
	wg.Wait()
	return out
}

// Replica implements InternalService.
func (s *internalService) Replica(ctx context.Context, req *pb.ReplicaRequest) (*pb.ReplicaResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	return m.replicaHere(ctx, base.ShardID(req.ShardId))
}

func (m *member) askTransfer(ctx context.Context, at base.StoreID, sh base.ShardID, to base.StoreID) (
	term uint64, leader base.StoreID, err error) {
	if at == m.self {
		return m.transfer(ctx, sh, to)
	}
	c, err := m.peers.Internal(at)
	if err != nil {
		return 0, 0, status.Error(codes.Unavailable, err.Error())
	}
	resp, err := c.Transfer(ctx, &pb.TransferRequest{ClusterId: m.cluster[:], ShardId: uint64(sh), ToNode: uint64(to)})
	if err != nil {
		return 0, 0, err
	}
	return resp.Term, base.StoreID(resp.Leader), nil
}

// Snapshots implements InternalService.
func (s *internalService) Snapshots(ctx context.Context, req *pb.SnapshotsRequest) (*pb.SnapshotsResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	return &pb.SnapshotsResponse{Snapshots: m.snapshots.progress()}, nil
}

// Transfer implements InternalService.
func (s *internalService) Transfer(ctx context.Context, req *pb.TransferRequest) (*pb.TransferResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	term, leader, err := m.transfer(ctx, base.ShardID(req.ShardId), base.StoreID(req.ToNode))
	if err != nil {
		return nil, err
	}
	return &pb.TransferResponse{Term: term, Leader: uint64(leader)}, nil
}

// transfer transfers a leadership from this store. If term is 0, this store does not lead, and leader is the node that
// does, 0 if unknown.
func (m *member) transfer(ctx context.Context, s base.ShardID, to base.StoreID) (uint64, base.StoreID, error) {
	term, err := m.store.Transfer(ctx, s, to)
	err = cluster.LeadStatus(err)
	var not *cluster.NotLeaderError
	switch {
	case err == nil:
		return term, 0, nil
	case errors.As(err, &not):
		return 0, not.Leader, nil
	}
	return 0, 0, err
}
