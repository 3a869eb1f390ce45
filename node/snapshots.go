package node

import (
	"context"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/snapshotter"
)

// snapshotSender passes the store's requests for Raft snapshots to the snapshotter.
type snapshotSender storeCalls

// Send implements shard.Snapshots. A replica that is needed for a quorum has priority over a replica that is only being moved.
func (s snapshotSender) Send(r shard.SnapshotRequest) {
	p := snapshotter.Rebalance
	if r.Recovery {
		p = snapshotter.Recovery
	}
	req := snapshotter.Request{
		Shard: r.Shard, From: r.From, To: r.To, ToStore: r.ToStore, Term: r.Term, Index: r.Index, Priority: p,
		Done: r.Done, Queued: r.Queued,
	}
	if len(r.Followers) > 0 && s.m.delegatesSnapshots() {
		req.Delegate = func(ctx context.Context) base.StoreID { return s.m.nearerFollower(ctx, r.ToStore, r.Followers) }
	}
	s.m.snapshots.Send(req)
}

// delegatesSnapshots reports whether it is worth looking for a follower that is nearer to a receiver. Three nodes move no replicas.
func (m *member) delegatesSnapshots() bool {
	labels := m.n.cfg.Labels
	located := labels["zone"] != "" || labels["region"] != ""
	return located && len(m.peers.Others()) >= 3
}

// labelsTimeout is how long a Raft snapshot waits for the meta shard, which may itself need that snapshot (L3).
const labelsTimeout = time.Second

// nearerFollower returns the follower that is nearest to a receiver, or 0 if none is known to be nearer than this node. It reads the
// node records, because the cached labels often lack a node that has just joined.
func (m *member) nearerFollower(ctx context.Context, to base.StoreID, followers []base.StoreID) (nearest base.StoreID) {
	ctx, cancel := context.WithTimeout(ctx, labelsTimeout)
	defer cancel()
	receiver, err := m.dir.Node(ctx, to)
	if err != nil {
		return 0
	}
	least := distance(m.n.cfg.Labels, receiver.Labels)
	for i := 0; i < len(followers) && least > 0; i++ {
		follower, err := m.dir.Node(ctx, followers[i])
		if d := distance(follower.Labels, receiver.Labels); err == nil && d < least {
			nearest, least = followers[i], d
		}
	}
	return nearest
}

// distance is 0 for two nodes in one zone, 1 for two in one region, and 2 otherwise.
func distance(a, b map[string]string) int {
	switch {
	case a["region"] != b["region"]:
		return 2
	case a["zone"] != b["zone"]:
		return 1
	}
	return 0
}

func (m *member) snapshotSource(ctx context.Context, id base.ShardID, term, index uint64) (snapshotter.Source, error) {
	return m.store.SnapshotSource(ctx, id, term, index)
}

// snapshotProgress returns a function that lists the Raft snapshots in flight.
func snapshotProgress(s *snapshotter.Service) func() []*pb.SnapshotProgress {
	return func() (out []*pb.SnapshotProgress) {
		for _, p := range s.Progress() {
			out = append(out, &pb.SnapshotProgress{
				ShardId: uint64(p.Shard), FromNode: uint64(p.FromStore), ToNode: uint64(p.ToStore),
				ToReplicaId: uint64(p.ToReplica), Sending: p.Sending, Phase: p.Phase.String(), BytesDone: p.Done,
				BytesTotal: p.Total, BytesPerSecond: uint64(max(p.Rate, 0)), ElapsedMs: uint64(p.Elapsed.Milliseconds()),
				Priority: p.Priority.String(), Declined: p.Declined, NoRoom: p.NoRoom,
			})
		}
		return out
	}
}

// fencedTarget rejects Raft snapshots from fenced nodes.
type fencedTarget struct {
	*shard.Store
	book *cluster.AddressBook
}

// AcceptSnapshot implements snapshotter.Target.
func (t fencedTarget) AcceptSnapshot(meta *engine.SnapshotMeta) error {
	if t.book.IsFenced(meta.FromStore) {
		return &shard.DeclinedError{Shard: meta.Shard, Replica: meta.To, Reason: "the sender was removed from the cluster"}
	}
	return t.Store.AcceptSnapshot(meta)
}
