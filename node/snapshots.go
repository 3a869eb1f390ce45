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
	// Three nodes move no replicas.
	if len(r.Followers) > 0 && (r.Recovery || s.m.hasLocation()) && len(s.m.peers.Others()) >= 3 {
		req.Delegate = func(ctx context.Context, busy bool) (base.StoreID, bool) { return s.m.chooseSender(ctx, &r, busy) }
	}
	s.m.snapshots.Send(req)
}

func (m *member) hasLocation() bool {
	labels := m.n.cfg.Labels
	return labels["zone"] != "" || labels["region"] != ""
}

// chooseSender implements snapshotter.Request.Delegate. It prefers a follower that is nearer to the receiver. A repair may also use one
// that is equally near, because a placement rule may put all leaders of the lost node's shards on one node.
func (m *member) chooseSender(ctx context.Context, r *shard.SnapshotRequest, busy bool) (follower base.StoreID, nearer bool) {
	followers := r.Followers
	if m.hasLocation() {
		followers, nearer = m.nearestFollowers(ctx, r.ToStore, followers)
	}
	if len(followers) > 0 && (nearer || busy && r.Recovery) {
		follower = followers[uint64(r.Shard)%uint64(len(followers))]
	}
	return follower, nearer
}

// labelsTimeout is how long a Raft snapshot waits for the meta shard, which may itself need that snapshot (L3).
const labelsTimeout = time.Second

// nearestFollowers returns the followers that are nearest to a receiver, unless this node is nearer, and whether they are nearer than
// this node. It reads the node records, because the cached labels often lack a node that has just joined.
func (m *member) nearestFollowers(ctx context.Context, to base.StoreID, followers []base.StoreID) (nearest []base.StoreID, nearer bool) {
	ctx, cancel := context.WithTimeout(ctx, labelsTimeout)
	defer cancel()
	receiver, err := m.dir.Node(ctx, to)
	if err != nil {
		return nil, false
	}
	least := distance(m.n.cfg.Labels, receiver.Labels)
	for _, id := range followers {
		follower, err := m.dir.Node(ctx, id)
		switch d := distance(follower.Labels, receiver.Labels); {
		case err != nil:
		case d < least:
			nearest, nearer, least = []base.StoreID{id}, true, d
		case d == least:
			nearest = append(nearest, id)
		}
	}
	return nearest, nearer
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
