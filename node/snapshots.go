package node

import (
	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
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
	s.m.snapshots.Send(snapshotter.Request{
		Shard: r.Shard, From: r.From, To: r.To, ToStore: r.ToStore, Term: r.Term, Index: r.Index, Priority: p,
		Done: r.Done, Queued: r.Queued,
	})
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
