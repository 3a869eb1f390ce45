package admin

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/call/eventlog"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/control"
	"github.com/shardd/shardd/node/internal/cluster/shardops"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/stores"
	"github.com/shardd/shardd/shard"
)

// localReplicas is the part of shard.Store that Shards and Cluster use.
type localReplicas interface {
	Status(id base.ShardID) (shard.Status, bool)
	Leader(id base.ShardID) (leader base.StoreID, term uint64, ok bool)
}

// Shards handles the RPCs that list and describe shards, and act on a single shard.
type Shards struct {
	Dir    *placement.Directory
	Meta   *cluster.Meta
	View   *control.DriverView
	Routes *cluster.Routes
	Ops    *shardops.Client
	Merger *shardops.Merger
	Store  localReplicas
	Clock  clock.Clock
	Logger *slog.Logger
	// AddEvent adds to the event log, without waiting.
	AddEvent func(*pb.ClusterEvent)
}

const (
	listPage      = 1000
	maxListPage   = 10_000
	historyEvents = 100 // the default length of an event history
)

func (s *Shards) ListShards(ctx context.Context, req *pb.ListShardsRequest) (*pb.ListShardsResponse, error) {
	return readReports(ctx, s.Meta, req, s.listShards, pb.AdminServiceClient.ListShards)
}

func (s *Shards) listShards(ctx context.Context, req *pb.ListShardsRequest) (*pb.ListShardsResponse, error) {
	limit := cmp.Or(int(req.Limit), listPage)
	page, next, err := s.Dir.ListShards(ctx, req.After, min(limit, maxListPage))
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	resp := &pb.ListShardsResponse{Next: next}
	for _, info := range shardInfos(page, s.View, s.Store) {
		resp.Shards = append(resp.Shards, info.proto())
	}
	s.View.DescribeShards(resp.Shards, s.Clock.Boot())
	return resp, nil
}

// DescribeShard implements AdminService. It returns the newest descriptor that any replica has applied, and the state
// of each replica.
func (s *Shards) DescribeShard(ctx context.Context, req *pb.DescribeShardRequest) (*pb.DescribeShardResponse, error) {
	d, err := s.Routes.Find(ctx, base.ShardID(req.ShardId))
	if err != nil {
		return nil, err
	}
	responses := s.Ops.Replicas(ctx, d)
	newer := d
	for _, a := range responses {
		if a.Desc != nil && a.Desc.Epoch.Newer(newer.Epoch) {
			newer = a.Desc
		}
	}
	if newer != d {
		d, responses = newer, s.Ops.Replicas(ctx, newer)
	}
	info := shardInfo{desc: d}
	resp := &pb.DescribeShardResponse{}
	for i, r := range d.Replicas {
		st := responses[i].Status
		if st.Error != "" { // another node may reach the replica
			st.Error = fmt.Sprintf("asked by %s: %s", s.Routes.Self.Store, st.Error)
		}
		st.ReplicaId = cmp.Or(st.ReplicaId, uint64(r.Replica))
		st.NodeId, st.Role = uint64(r.Store), r.Role.String()
		info.putBytes = max(info.putBytes, st.PutBytes)
		if st.RaftState == shardops.RaftLeader && st.Term >= info.term {
			info.leader, info.term = r.Store, st.Term
		}
		resp.Replicas = append(resp.Replicas, st)
	}
	if info.leader == 0 {
		info.leader = s.Routes.LeaderOf(d)
	}
	resp.Shard = info.proto()
	return resp, nil
}

func (s *Shards) ShardLog(ctx context.Context, req *pb.ShardLogRequest) (*pb.ShardLogResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.ShardLog); !local {
		return resp, err
	}
	limit := cmp.Or(int(req.Limit), historyEvents)
	id := base.ShardID(req.ShardId)
	events, err := s.Dir.History(ctx, id, limit)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	if err := control.NameCauses(ctx, s.Dir, id, events); err != nil {
		s.Logger.Debug("cannot read the jobs that changed a shard", "shard", uint64(id), "err", err)
	}
	resp := &pb.ShardLogResponse{}
	for _, e := range events {
		resp.Events = append(resp.Events, &pb.ShardEvent{
			UnixMs: e.UnixMS, Kind: e.Kind.String(), Detail: e.Detail, OtherShardId: uint64(e.Other),
		})
	}
	if len(events) > 0 {
		return resp, nil
	}
	// There are no events, so check that the shard exists.
	if _, err := s.Routes.Find(ctx, id); err != nil {
		return nil, err
	}
	return resp, nil
}

// TransferLeader implements AdminService. It asks the leader, follows hints while leadership moves, and waits until the
// target leads.
func (s *Shards) TransferLeader(ctx context.Context, req *pb.TransferLeaderRequest) (*pb.TransferLeaderResponse, error) {
	sh, to := base.ShardID(req.ShardId), base.StoreID(req.ToNode)
	d, err := s.Routes.Find(ctx, sh)
	if err != nil {
		return nil, err
	}
	if r, ok := d.ReplicaOn(to); !ok || r.Role != base.RoleVoter {
		// The local descriptor may be stale.
		if now, nerr := s.Ops.Status(ctx, sh); nerr == nil {
			r, ok = now.Desc.ReplicaOn(to)
		}
		if !ok || r.Role != base.RoleVoter {
			return nil, status.Errorf(codes.FailedPrecondition, "%s has no voter on %s", sh, to)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, 2*cluster.CallTimeout)
	defer cancel()
	from, term, err := s.Ops.TransferLeader(ctx, sh, to)
	if err != nil {
		s.AddEvent(eventlog.NotTransferred(sh, to, caller.Requester(ctx).Name(), err))
		return nil, err
	}
	s.Logger.Info("leadership transferred on request", "shard", sh.String(), "from", from.String(), "to", to.String())
	if from != to {
		s.AddEvent(eventlog.Transferred(sh, from, to, caller.Requester(ctx).Name()))
	}
	return &pb.TransferLeaderResponse{FromNode: uint64(from), ToNode: uint64(to), Term: term}, nil
}

func (s *Shards) ThawShard(ctx context.Context, req *pb.ThawShardRequest) (*pb.ThawShardResponse, error) {
	resp, err := s.Merger.Thaw(ctx, base.ShardID(req.ShardId))
	if err != nil {
		return nil, err
	}
	return &pb.ThawShardResponse{Thawed: resp.Thawed, MergeId: resp.MergeId, IntoShardId: resp.IntoShardId}, nil
}

// shardInfo joins an index record with the reports and the state of the local replica.
type shardInfo struct {
	desc     *base.Descriptor
	creating bool
	leader   base.StoreID
	term     uint64
	putBytes uint64
	state    stores.ShardState
}

func shardInfos(page []placement.Shard, view *control.DriverView, store localReplicas) []shardInfo {
	descs := make([]*base.Descriptor, len(page))
	for i := range page {
		descs[i] = page[i].Desc
	}
	states, nodes := view.Shards(descs), view.Latest.Stores()
	out := make([]shardInfo, len(page))
	for i, d := range descs {
		st := states[i]
		out[i] = shardInfo{
			desc: d, creating: page[i].Creating, leader: st.Leader, term: st.Term, putBytes: st.PutBytes, state: st,
		}
		// The local replica knows of a new leader before its report comes, but it remembers a dead one until the next election.
		lead, term, ok := store.Leader(d.Shard)
		node, reported := nodes[lead]
		if ok && term > st.Term && (!reported || node.Alive) {
			out[i].leader, out[i].term = lead, term
		}
	}
	return out
}

func (i *shardInfo) proto() *pb.ShardInfo {
	out := &pb.ShardInfo{
		ShardId: uint64(i.desc.Shard), Start: i.desc.Start, End: i.desc.End, ConfVer: i.desc.Epoch.ConfVer,
		Version: i.desc.Epoch.Version, NextReplicaId: uint64(i.desc.NextReplicaID), Leader: uint64(i.leader),
		Term: i.term, PutBytes: i.putBytes, Creating: i.creating,
	}
	for at, r := range i.desc.Replicas {
		out.Replicas = append(out.Replicas, &pb.ReplicaInfo{
			ReplicaId: uint64(r.Replica), NodeId: uint64(r.Store), Role: r.Role.String(), Behind: i.state.CaughtUpAt&(1<<at) == 0,
		})
	}
	return out
}
