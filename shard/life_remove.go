package shard

import (
	"context"
	"fmt"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Removal of a replica. Decide: a conf change without this replica is applied, or somebody brings proof that one was
// (I5). Park: the replica is parked; a Ready that carries the conf change simply stays in flight. Commit: one synced
// batch with the id record and range deletions over everything that the shard has here; it takes the place of the change's
// applied state (I2). Publish: the replica leaves the maps, and its worker answers what waits. Requests that were never
// proposed get ShardNotFound, so that clients look elsewhere, and the others Ambiguous. Open views stay valid. After a
// crash before Commit, boot finds the replica, and the change in its log or the proof come again. After a crash behind
// it, boot finds the id record.

// ProofError says why a descriptor does not prove that a replica was removed.
type ProofError struct {
	Shard   base.ShardID
	Replica base.ReplicaID
	Reason  string
}

func (e *ProofError) Error() string {
	return fmt.Sprintf("remove replica %s: %s: ask the shard's leader for its applied descriptor",
		base.ReplicaName(e.Shard, e.Replica), e.Reason)
}

// Proof says why a replica that has missed its own removal may go (I5). One of its fields is set.
type Proof struct {
	// Desc is an applied descriptor of the shard, from its leader, which does not list the replica and whose NextReplicaID is higher.
	// Ids are never given out twice, so the replica was removed.
	Desc *base.Descriptor
	// Merged says that the id record on another store shows a merge of the shard into its left neighbour. That neighbour's replica on this
	// store may still apply the merge from its own log, and needs this replica for it. Then the proof is refused.
	Merged bool
	// Discarded says that a recovery has dropped the shard, since newer shards own its range. No replica of the shard will be created
	// here again.
	Discarded bool
}

// RemoveReplica removes a replica, whatever state it is in. It returns nil once the removal is durable, or if the replica
// is already gone. Errors: *ProofError, *NotFoundError (the store never had it), ErrStopping, the engine's, or ctx's;
// after ctx's it may still happen.
func (s *Store) RemoveReplica(ctx context.Context, shard base.ShardID, id base.ReplicaID, proof Proof) error {
	if r := s.replicas.lookup(shard); proof.Merged && r != nil && r.id == id {
		if f := r.frozen.Load(); f != nil && s.lifecycle.awaitsMerge(f) {
			return &ProofError{Shard: shard, Replica: id, Reason: fmt.Sprintf(
				"the replica of %s on this store has not applied merge %d yet, and needs this replica for it", f.Into, f.ID)}
		}
	}
	return waitRemoved(ctx, shard, id, func(done func(error)) (<-chan struct{}, error) {
		switch {
		case proof.Discarded:
			return s.lifecycle.removeMarked(shard, id, mergedAway, "discarded in a recovery: newer shards own its range", done)
		case proof.Merged:
			return s.lifecycle.removeMarked(shard, id, mergedAway, "another store reports that the shard was merged away", done)
		}
		return s.lifecycle.removeReplica(shard, id, proof.Desc, done)
	})
}

// awaitsMerge reports whether a replica of L on this store may still apply the merge that a freeze is for.
func (l *lifecycle) awaitsMerge(f *engine.Freeze) bool {
	l.store.replicas.RLock()
	defer l.store.replicas.RUnlock()
	return l.awaitsMergeLocked(f)
}

func (l *lifecycle) awaitsMergeLocked(f *engine.Freeze) bool {
	left := l.store.replicas.byShard[f.Into]
	if left == nil {
		return false
	}
	if _, bad := left.faultReason(); bad {
		return false
	}
	d := left.desc.Load()
	return d == nil || !d.Epoch.Newer(f.IntoEpoch)
}

// waitRemoved starts a removal and waits for its outcome. It starts again if another step of the shard was in the way.
func waitRemoved(
	ctx context.Context, shard base.ShardID, id base.ReplicaID, start func(func(error)) (<-chan struct{}, error),
) error {
	ch := make(chan error, 1)
	for {
		busy, err := start(func(err error) { ch <- err })
		switch {
		case err != nil:
			return err
		case busy == nil:
			busy = ctx.Done()
		}
		select {
		case err := <-ch:
			return err
		case <-busy:
		case <-ctx.Done():
		}
		if ctx.Err() != nil {
			return fmt.Errorf("remove replica %s: %w", base.ReplicaName(shard, id), ctx.Err())
		}
	}
}

// checkProof checks that a descriptor proves the removal of a replica (rule I5).
func checkProof(shard base.ShardID, id base.ReplicaID, proof *base.Descriptor) error {
	why := ""
	switch {
	case proof == nil || proof.Shard != shard:
		why = "no descriptor of this shard is given"
	case proof.NextReplicaID <= id:
		why = fmt.Sprintf("the descriptor %s is older than the replica", proof)
	default:
		if _, listed := proof.Replica(id); !listed {
			return nil
		}
		why = fmt.Sprintf("the descriptor %s still lists the replica", proof)
	}
	return &ProofError{Shard: shard, Replica: id, Reason: why}
}

// removeReplica starts a removal that a descriptor proves.
func (l *lifecycle) removeReplica(
	shard base.ShardID, id base.ReplicaID, proof *base.Descriptor, done func(error),
) (busy <-chan struct{}, err error) {
	if err := checkProof(shard, id, proof); err != nil {
		return nil, err
	}
	next := proof.NextReplicaID
	if newer, ok := proof.ReplicaOn(l.store.cfg.Store); ok {
		next = newer.Replica // the newer replica waits for this removal
	}
	return l.removeMarked(shard, id, next, "a newer descriptor shows that the replica is no longer a member", done)
}

// removeMarked starts a removal. No replica with an id below next may be created afterwards. The caller has made sure
// that the replica must go.
func (l *lifecycle) removeMarked(
	shard base.ShardID, id, next base.ReplicaID, reason string, done func(error),
) (busy <-chan struct{}, err error) {
	s := l.store
	ids, _, err := s.engine.ReplicaIDs(shard)
	if err != nil {
		return nil, fmt.Errorf("remove replica %s: %w", base.ReplicaName(shard, id), err)
	}
	op := newBoundary(done, nil, shard)
	s.replicas.Lock()
	r, other := s.replicas.byShard[shard], l.conflictLocked(op)
	switch {
	case s.replicas.stopped:
		err = ErrStopping
	case other != nil:
		busy = other.ended
	case r == nil || r.id != id:
		r = nil
		if id >= ids.NextReplicaID && ids.ReplicaID != id {
			err = &NotFoundError{Shard: shard}
		}
	default:
		l.reserveLocked(op)
	}
	s.replicas.Unlock()
	if busy != nil || err != nil {
		return busy, err
	}
	if r == nil {
		l.endBoundary(op, nil) // gone already
		return nil, nil
	}
	ids = engine.IDRecord{NextReplicaID: max(next, ids.NextReplicaID)}
	// If the replica is gone, a conf change has removed it, which counts as success.
	l.whenParked(op, []*replica{r}, l.post, nil, func() {
		l.commitRemoval(r, ids, reason, func(err error) { l.endBoundary(op, err) })
	})
	return nil, nil
}

// removeApplied removes a replica that its own log has removed. The replica's Ready stays in flight for ever, so the
// replica does nothing any more. ids is what stays of it.
func (l *lifecycle) removeApplied(w *worker, r *replica, ids engine.IDRecord) {
	w.parkAtPassEnd(r, func() {
		l.post(func() {
			l.commitRemoval(r, ids, "removed from the shard", func(err error) {
				if err != nil {
					l.store.faults.fault(r, err.Error(), nil)
				}
			})
		})
	})
}

// commitRemoval writes the removal of a parked replica and then ends it.
func (l *lifecycle) commitRemoval(r *replica, ids engine.IDRecord, reason string, done func(error)) {
	s := l.store
	s.feeds.depart(r)
	r.dataGoing.Store(true) // before it shows: a read that was confirmed earlier must not find the keys gone
	b := s.engine.NewBatch()
	b.RemoveReplica(engine.Removal{Shard: r.shard, IDs: ids, Desc: r.desc.Load()})
	err := l.commitBoundary(b, func() {
		l.unpublish(r, ids, reason)
		s.metrics.removed.Inc()
		s.log.Info("replica removed", "replica", r.String(), "reason", reason, "next", ids.NextReplicaID)
		done(nil)
	})
	if err != nil {
		r.dataGoing.Store(false)
		done(fmt.Errorf("remove replica %s: %w", r, err))
	}
}

// unpublishLocked takes a replica out of the replica table, unless another has replaced it, and caches its tombstone.
func (l *lifecycle) unpublishLocked(r *replica, ids engine.IDRecord) {
	s := l.store
	if s.replicas.byShard[r.shard] == r {
		delete(s.replicas.byShard, r.shard)
		s.replicas.count.Store(int64(len(s.replicas.byShard)))
		s.replicas.ranges.remove(r)
		s.peerStores.changed()
		s.changes.markRemoved(r.shard)
	}
	l.cacheTombstoneLocked(r.shard, ids)
}

// unpublish takes a replica that is gone from disk out of the maps and has its worker end it.
func (l *lifecycle) unpublish(r *replica, ids engine.IDRecord, reason string) {
	s := l.store
	s.replicas.Lock()
	l.unpublishLocked(r, ids)
	w := s.workerOf(r.shard)
	w.retireGone(r, "the replica was removed from this store: "+reason)
	s.replicas.Unlock()
	s.pool.Enqueue(w.control)
}

// retireGone queues the end of a replica whose shard is no longer on this store.
func (w *worker) retireGone(r *replica, reason string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.retiring = append(w.mu.retiring, retirement{r: r, code: wire.ShardNotFound, reason: reason, err: &NotFoundError{Shard: r.shard}})
}
