package shard

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

// keyScratch holds the shards that one call from outside touches.
var keyScratch = sync.Pool{New: func() any { return new([]uint64) }}

// fewReplicas is the number of messages or writes whose replicas one call looks up without an allocation.
const fewReplicas = 128

// messageOverhead is what a buffered message costs in addition to its entries, in bytes.
const messageOverhead = 256

// Step takes messages from other stores. It drops messages that this store must not act on; raft repeats those that
// matter. The data of the entries may be retained. Messages for a shard without a replica here are dropped too, but
// some of them make the store create an uninitialised replica.
func (s *Store) Step(msgs []raftwire.RaftMessage) {
	scratch := keyScratch.Get().(*[]uint64)
	keys := (*scratch)[:0]
	s.replicas.RLock()
	var few [fewReplicas]*replica
	replicas := few[:0]
	for i := range msgs {
		replicas = append(replicas, s.replicas.byShard[msgs[i].Shard])
	}
	for i, r := range replicas {
		m := &msgs[i]
		if r == nil {
			s.metrics.dropped(s.lifecycle.createFromMessageLocked(m))
			continue
		}
		if why := r.refuse(m); why != "" {
			s.metrics.dropped(why)
			continue
		}
		if !r.in.push(s, m) {
			s.metrics.dropped("inbox-full")
			continue
		}
		if n := len(keys); n == 0 || keys[n-1] != uint64(m.Shard) {
			keys = append(keys, uint64(m.Shard))
		}
	}
	s.replicas.RUnlock()
	s.pool.EnqueueMany(keys)
	*scratch = keys
	keyScratch.Put(scratch)
}

// refuse returns why a message must not reach this replica: it is meant for another replica, or its sender has no right
// to send it. It returns an empty string if the message is fine.
func (r *replica) refuse(m *raftwire.RaftMessage) string {
	switch {
	case m.To != r.id || m.ToStore != r.store.cfg.Store:
		if m.To > r.id && m.ToStore == r.store.cfg.Store && creates(m.Msg.Type) {
			r.newer.Store(true) // this replica has probably missed its removal
			r.store.suspects.add(r)
		}
		return "other-replica" // meant for an earlier or later replica of the shard on this store
	case m.Msg.To != uint64(m.To) || m.Msg.From != uint64(m.From) || m.From == 0 || m.From == r.id:
		return "address"
	case !raftwire.Sendable(m.Msg.Type):
		return "type"
	case m.Msg.Term == 0:
		return "term" // raft takes it for a message of its own and checks no term; no replica ever sends one
	case !wellFormed(&m.Msg):
		return "entries"
	case r.refuseEntries(m):
		return "disk-full"
	}
	d := r.desc.Load()
	if d == nil {
		return r.store.lifecycle.refuseUninitialised(r, m)
	}
	if from, ok := d.Replica(m.From); ok {
		if from.Store != m.FromStore {
			return "address"
		}
	} else if m.From < d.NextReplicaID {
		return "stale-replica" // the sender was removed: ids are never given out twice
	}
	// An id above NextReplicaID is newer than this descriptor. Raft decides about it.
	return ""
}

// wellFormed reports whether the entries of a message stand at the indexes that it names, and in no later term. Raft
// trusts a message blindly: a gap would leave a hole in the log, and the group would never become steady.
func wellFormed(m *raftpb.Message) bool {
	for i := range m.Entries {
		if e := &m.Entries[i]; e.Index != m.Index+1+uint64(i) || e.Term == 0 || e.Term > m.Term {
			return false
		}
	}
	return true
}

// messageBytes returns what a message counts for in an inbox.
func messageBytes(m *raftpb.Message) int64 {
	size := int64(messageOverhead)
	for i := range m.Entries {
		size += int64(len(m.Entries[i].Data)) + messageOverhead/4
	}
	return size
}

// push adds a message to the inbox, unless the inbox is full.
func (in *inbox) push(s *Store, m *raftwire.RaftMessage) bool {
	size := messageBytes(&m.Msg)
	in.Lock()
	defer in.Unlock()
	if in.closed != wire.OK {
		return false
	}
	if len(in.msgs) > 0 &&
		(in.msgBytes+size > s.cfg.Limits.GroupInbox || s.used.inbox.Load()+size > s.cfg.Limits.StoreInbox) {
		return false
	}
	if len(in.awaitedAcks) > 0 {
		in.acknowledgedLocked(&m.Msg, s.clock)
	}
	in.msgBytes += size
	s.used.inbox.Add(size)
	in.msgs = append(in.msgs, inMessage{store: m.FromStore, ack: m.LeaseAck, msg: m.Msg})
	return true
}

// pushFirst puts the MsgSnap of a snapshot before all other messages in the inbox. It is called only where raft finds
// the position reached and just answers.
func (in *inbox) pushFirst(m *engine.SnapshotMeta) {
	msg := inMessage{store: m.FromStore, msg: raftpb.Message{
		Type: raftpb.MsgSnap, From: uint64(m.From), To: uint64(m.To), Term: m.RaftTerm,
		Snapshot: raftpb.Snapshot{Metadata: raftpb.SnapshotMetadata{
			Index: m.Applied.Index, Term: m.Applied.Term, ConfState: m.Applied.Conf,
		}},
	}}
	in.Lock()
	defer in.Unlock()
	if in.closed == wire.OK {
		in.msgs = slices.Insert(in.msgs, 0, msg)
	}
}

// putBack returns acknowledgements to the front of the inbox, even if it is full.
func (in *inbox) putBack(s *Store, acks []inMessage) {
	size := int64(len(acks)) * messageOverhead
	in.Lock()
	defer in.Unlock()
	if in.closed == wire.OK {
		in.msgBytes += size
		s.used.inbox.Add(size)
		in.msgs = slices.Insert(in.msgs, 0, acks...)
	}
}

// Unreachable tells a local replica that an append to another replica was lost.
func (s *Store) Unreachable(shard base.ShardID, from, to base.ReplicaID) {
	r := s.replicas.lookup(shard)
	if r == nil || r.id != from {
		return
	}
	r.in.Lock()
	add := r.in.closed == wire.OK && (r.in.rare == nil || !slices.Contains(r.in.rare.unreachable, to))
	if add {
		in := r.in.rareLocked()
		in.unreachable = append(in.unreachable, to)
	}
	r.in.Unlock()
	if add {
		s.pool.Enqueue(uint64(shard))
	}
}

// leave adds something rare to a replica's inbox and wakes its worker. It returns false if the replica has ended.
func (s *Store) leave(r *replica, add func(*rareInbox)) bool {
	r.in.Lock()
	open := r.in.closed == wire.OK
	if open {
		add(r.in.rareLocked())
	}
	r.in.Unlock()
	if open {
		s.pool.Enqueue(uint64(r.shard))
	}
	return open
}

// call runs f on the replica's worker between two Readys. f never runs if the replica ends before.
func (s *Store) call(r *replica, f func(*replica)) bool {
	return s.leave(r, func(in *rareInbox) { in.calls = append(in.calls, f) })
}

// takeRequestsLocked moves writes and reads from the inbox to the worker's queues. It is allowed while a Ready is in
// flight.
func (in *inbox) takeRequestsLocked(rw *replicaWorker) {
	if len(in.writes) > 0 {
		if len(rw.writes) == 0 {
			rw.writes, in.writes = in.writes, rw.writes[:0]
		} else {
			rw.writes = append(rw.writes, in.writes...)
			clear(in.writes)
			in.writes = in.writes[:0]
		}
	}
	if len(in.reads) > 0 {
		if len(rw.reads) == 0 {
			rw.reads, in.reads = in.reads, rw.reads[:0]
		} else {
			rw.reads = append(rw.reads, in.reads...)
			clear(in.reads)
			in.reads = in.reads[:0]
		}
	}
}

// callAndWait runs start on the worker of a shard, and returns the results that start passes to done. If ctx ends first, the
// outcome is unknown, and the error wraps ambiguous. what names the request in that error.
func callAndWait[A, B any](
	ctx context.Context, s *Store, shard base.ShardID, what string, ambiguous error, start func(r *replica, done func(A, B, error)),
) (A, B, error) {
	type result struct {
		a   A
		b   B
		err error
	}
	var out result
	r, err := s.replicas.find(shard)
	if err != nil {
		return out.a, out.b, err
	}
	ch := make(chan result, 1)
	done := func(a A, b B, err error) { ch <- result{a, b, err} }
	var call func(*replica)
	call = func(r *replica) {
		// C5. A merge that has frozen its right shard is in flight, and a view waits for its end.
		if what == commitMergeName || what == abortMergeName || !s.workerOf(shard).pauses.postpone(r, call) {
			start(r, done)
		}
	}
	if !s.call(r, call) {
		return out.a, out.b, ErrStopping
	}
	select {
	case out = <-ch:
	case <-ctx.Done():
		out.err = fmt.Errorf("%s %s: %w: %w", what, shard, ambiguous, ctx.Err())
	}
	return out.a, out.b, out.err
}
