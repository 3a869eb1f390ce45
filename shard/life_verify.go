package shard

import (
	"context"
	"fmt"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Verification compares the replicas of a shard. Propose: the leader puts an entry into the log that changes nothing.
// Apply: every replica reaches it in the same state, and applies it in a run of its own. Publish: a view of exactly
// that state is opened and passed to Config.OnVerify, whose owner reads and compares it in its own time. A crash after
// Apply may lose the view, and after a crash before it the view is opened at the next start. So the comparison must
// cope with missing and with late views.

// VerifyRun requests the checksum of one replica at one index. The receiver closes View, which is nil if Err is set.
type VerifyRun struct {
	Shard          base.ShardID
	Replica        base.ReplicaID
	ID             uint64 // of the verification, the same on all replicas
	Index          uint64 // of its entry: View holds exactly what is applied up to there
	View           *engine.ShardView
	BytesPerSecond uint64 // 0: as the receiver likes
	Err            error  // why there is no view
}

// Verify proposes a verification of a shard that this store leads. Once it is committed, Verify returns its id and the
// index at which every replica opens its view. All replicas get bytesPerSecond. Errors: *NotFoundError,
// *NotLeaderError, *FaultedError, *ChangeError (refused), ErrStopping, or one that wraps ErrAmbiguousChange if the
// verification may still happen.
func (s *Store) Verify(ctx context.Context, shard base.ShardID, bytesPerSecond uint64) (id, index uint64, err error) {
	return callAndWait(ctx, s, shard, "verify", ErrAmbiguousChange, func(r *replica, done func(id, index uint64, err error)) {
		s.proposeVerify(r, bytesPerSecond, done)
	})
}

// proposeVerify proposes a verification on the worker.
func (s *Store) proposeVerify(r *replica, rate uint64, done func(id, index uint64, err error)) {
	if _, err := r.leaderStatus(); err != nil {
		done(0, 0, err)
		return
	}
	if s.workerOf(r.shard).pauses.has(r) {
		done(0, 0, &ChangeError{Shard: r.shard, Reason: heldReason, Retry: true})
		return
	}
	id := s.proposals.Add(1)
	h := wire.EntryHeader{Kind: wire.EntryVerify, Proposal: id}
	v := wire.Verify{ID: uint64(s.cfg.Store)<<48 ^ s.cfg.Incarnation<<32 ^ id, BytesPerSecond: rate}
	data := v.Append(h.Append(make([]byte, 0, wire.EntryHeaderSize+wire.VerifySize)))
	if err := r.worker.rn.Propose(data); err != nil {
		done(0, 0, &ChangeError{Shard: r.shard, Reason: "Raft rejected the proposal: " + err.Error(), Retry: true})
		return
	}
	r.worker.track(&tracked{id: id, done: func(_ *base.Descriptor, index uint64, err error) { done(v.ID, index, err) }})
}

// openVerify passes a view of the state that was just published to Config.OnVerify.
func (s *Store) openVerify(r *replica, e *raftpb.Entry) {
	if s.cfg.OnVerify == nil {
		return
	}
	run := VerifyRun{Shard: r.shard, Replica: r.id, Index: e.Index}
	_, body, err := wire.DecodeEntry(e.Data)
	if err == nil {
		var v wire.Verify
		v, err = wire.DecodeVerify(body)
		run.ID, run.BytesPerSecond = v.ID, v.BytesPerSecond
	}
	if err == nil {
		run.View, err = s.engine.OpenShardView(r.shard)
	}
	if err == nil && run.View.Applied().Index != e.Index {
		err = fmt.Errorf("the view is at index %d instead of the verify entry's index", run.View.Applied().Index)
		_ = run.View.Close()
		run.View = nil
	}
	if err != nil {
		run.Err = fmt.Errorf("view of %s at index %d for a verification: %w", r, e.Index, err)
	}
	s.cfg.OnVerify(run)
}
