package node

import (
	"fmt"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/snapshotter"
)

// snapshots sends the snapshots of the store. The store and the service need each other to be made, so service is set
// later, before either runs.
type snapshots struct {
	m       *member
	service *snapshotter.Service
}

// Send implements shard.Snapshots. Replicas that are needed for a quorum come before those that are only being moved.
func (s *snapshots) Send(r shard.SnapshotRequest) {
	p := snapshotter.Rebalance
	if r.Recovery {
		p = snapshotter.Recovery
	}
	s.service.Send(snapshotter.Request{
		Shard: r.Shard, From: r.From, To: r.To, ToStore: r.ToStore, Term: r.Term, Index: r.Index, Priority: p,
		Done: r.Done, Queued: r.Queued,
	})
}

// open makes the service over the member's store.
func (s *snapshots) open() error {
	m := s.m
	svc, err := snapshotter.New(snapshotter.Config{
		Engine: m.n.eng, Cluster: m.cluster, Store: m.self, Target: fencedTarget{m.store, m.addresses}, Dial: m.peers.DialSnapshots,
		Logger: m.log, Registerer: m.n.reg, Clock: m.clock,
		MemoryBytes: m.n.memory.snapshots, ChunkBytes: m.n.memory.chunk,
		SendBytesPerSecond: m.n.cfg.Settings.SnapshotSendBytes, ReceiveBytesPerSecond: m.n.cfg.Settings.SnapshotReceiveBytes,
	})
	if err != nil {
		return fmt.Errorf("start snapshots: %w", err)
	}
	s.service = svc
	return nil
}

func (s *snapshots) progress() []*pb.SnapshotProgress {
	var out []*pb.SnapshotProgress
	for _, p := range s.service.Progress() {
		out = append(out, &pb.SnapshotProgress{
			ShardId: uint64(p.Shard), FromNode: uint64(p.FromStore), ToNode: uint64(p.ToStore),
			ToReplicaId: uint64(p.ToReplica), Sending: p.Sending, Phase: p.Phase.String(), BytesDone: p.Done,
			BytesTotal: p.Total, BytesPerSecond: uint64(max(p.Rate, 0)), ElapsedMs: uint64(p.Elapsed.Milliseconds()),
			Priority: p.Priority.String(), Declined: p.Declined, NoRoom: p.NoRoom,
		})
	}
	return out
}

// fencedTarget takes no snapshot from a fenced store.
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
