package shard

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/raftwire"
)

// Uninitialised replicas. A leader or candidate may write to a replica that this store does not have. If the replica
// may exist, the message creates one that knows nothing but its id. It votes. It refuses appends, so that the leader
// sends a snapshot. It never campaigns, since its configuration lists nobody. Its id record is synced before anything is
// stepped, since it may vote, and a vote binds. Messages that arrive before that are dropped. After a crash boot loads
// the replica as it is. Orphans finds a replica that is never sent a snapshot.

// newcomer is a replica that must be created because a Raft message is addressed to it.
type newcomer struct {
	shard base.ShardID
	id    base.ReplicaID
}

const (
	// maxNewcomers is how many creations may be queued. Beyond that messages are dropped, and raft repeats them.
	maxNewcomers = 1024
	// maxTombstones is how many id records of removed replicas are cached, so that late messages cost no look-up.
	maxTombstones = 4096
)

// creates reports whether a message of this type may create its receiver. Those are the first messages of a leader or
// candidate.
func creates(t raftpb.MessageType) bool {
	switch t {
	case raftpb.MsgApp, raftpb.MsgHeartbeat, raftpb.MsgVote, raftpb.MsgPreVote:
		return true
	}
	return false
}

// createFromMessageLocked handles a message for a shard without a replica here. It queues the creation of the replica
// if that may exist, and returns the reason for which the message is dropped. Store.replicas is read-locked.
func (l *lifecycle) createFromMessageLocked(m *raftwire.RaftMessage) string {
	s := l.store
	switch {
	case !creates(m.Msg.Type):
		return "unknown-shard"
	case m.ToStore != s.cfg.Store || m.FromStore == s.cfg.Store || m.Shard == 0,
		m.To == 0 || m.From == 0 || m.From == m.To,
		m.Msg.To != uint64(m.To) || m.Msg.From != uint64(m.From):
		return "address"
	case m.Msg.Term == 0:
		return "term"
	case m.To < l.tombstones[m.Shard].NextReplicaID:
		return "removed-replica"
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.mu.closed {
		return "creations-full"
	}
	l.keepLocked(m, s.clock.Boot())
	if l.steps[m.Shard] != nil {
		return "creating"
	}
	if _, asked := l.mu.asked[m.Shard]; asked {
		return "creating"
	}
	if len(l.mu.wanted) >= maxNewcomers {
		return "creations-full"
	}
	l.mu.asked[m.Shard] = struct{}{}
	l.mu.wanted = append(l.mu.wanted, newcomer{m.Shard, m.To})
	ctxutil.Poke(l.wake)
	return "creating"
}

// createUninitialised creates those of the replicas that may exist, in one synced batch.
func (l *lifecycle) createUninitialised(all []newcomer) {
	b := l.store.engine.NewBatch()
	made := make(map[*boundary]newcomer, len(all))
	for _, n := range all {
		op := newBoundary(nil, nil, n.shard)
		if !l.reserveNewcomer(op, n) {
			l.endBoundary(op, nil)
			continue
		}
		b.CreateUninitialised(n.shard, n.id, raftpb.HardState{})
		made[op] = n
	}
	if len(made) == 0 {
		b.Close()
		return
	}
	err := l.commitBoundary(b, func() {
		for op, n := range made {
			l.publishUninitialised(op, n)
		}
	})
	if err == nil {
		return
	}
	l.store.log.Error("cannot create uninitialised replicas", "error", err)
	for op := range made {
		l.endBoundary(op, err)
	}
}

// reserveNewcomer makes the final check whether a replica may be created, and reserves its shard.
func (l *lifecycle) reserveNewcomer(op *boundary, n newcomer) bool {
	s := l.store
	s.replicas.Lock()
	free := !s.replicas.stopped && s.replicas.byShard[n.shard] == nil && l.conflictLocked(op) == nil
	if free {
		l.reserveLocked(op)
		op.working = true
	}
	s.replicas.Unlock()
	if !free {
		return false
	}
	switch err := l.checkIDRecord(n.shard, n.id, false); err.(type) {
	case nil:
		return true
	case *ReplicaIDError:
		l.dropEarly(n.shard)
		s.metrics.dropped("removed-replica")
	default:
		s.log.Error("cannot read the record of a replica's id and tombstone", "shard", n.shard, "error", err)
	}
	return false
}

// publishUninitialised publishes an uninitialised replica whose id record is on disk.
func (l *lifecycle) publishUninitialised(op *boundary, n newcomer) {
	s := l.store
	r, err := l.newReplica(engine.ReplicaState{
		Shard: n.shard, IDs: engine.IDRecord{ReplicaID: n.id, NextReplicaID: n.id + 1},
	})
	if err != nil {
		s.log.Error("cannot open an uninitialised replica; restart the node to try again", "error", err)
		l.endBoundary(op, err)
		return
	}
	l.publish(r, nil, "")
	s.metrics.created.Inc()
	s.log.Info("replica created; it is waiting for a Raft snapshot", "replica", r.String())
	l.endBoundary(op, nil)
	l.stepEarly(r.shard)
}

// checkIDRecord reads a shard's id record and returns a *ReplicaIDError if a replica with this id was removed and must not come back
// (I1). The caller has reserved the shard. there says that the maps have a replica of the shard, which the caller deals
// with. If only the disk has one, it could not be opened, and its vote must not be overwritten.
func (l *lifecycle) checkIDRecord(shard base.ShardID, id base.ReplicaID, there bool) error {
	s := l.store
	m, ok, err := s.engine.ReplicaIDs(shard)
	if err != nil {
		return fmt.Errorf("create replica %s: %w", base.ReplicaName(shard, id), err)
	}
	if ok && m.ReplicaID != 0 && !there {
		return fmt.Errorf("create replica %s: replica %s is on disk and could not be opened: restart the store",
			base.ReplicaName(shard, id), m.ReplicaID)
	}
	if !ok || m.ReplicaID != 0 {
		return nil
	}
	s.replicas.Lock()
	defer s.replicas.Unlock()
	l.cacheTombstoneLocked(shard, m)
	if id < m.NextReplicaID {
		return &ReplicaIDError{Shard: shard, Replica: id, Next: m.NextReplicaID}
	}
	return nil
}

// cacheTombstoneLocked caches the id record of a removed replica. The cache only saves look-ups: what falls out of it is
// found on disk before a replica is created.
func (l *lifecycle) cacheTombstoneLocked(shard base.ShardID, m engine.IDRecord) {
	if len(l.tombstones) >= maxTombstones {
		for any := range l.tombstones {
			delete(l.tombstones, any)
			break
		}
	}
	m.NextReplicaID = max(m.NextReplicaID, l.tombstones[shard].NextReplicaID)
	l.tombstones[shard] = m
}

// refuseUninitialised returns why a message cannot be meant for a replica with an empty log. Logs begin above index 0,
// so nothing can follow on index 0 and nothing can be committed in an empty log. Raft would accept such an append and
// panic at such a commit. An append that belongs to a split which this store has not applied yet is kept until then.
// Store.replicas is held.
func (l *lifecycle) refuseUninitialised(r *replica, m *raftwire.RaftMessage) string {
	switch msg := &m.Msg; {
	case msg.Type == raftpb.MsgApp && msg.Index == 0, msg.Type == raftpb.MsgHeartbeat && msg.Commit > 0:
		return "entries"
	case msg.Type == raftpb.MsgTimeoutNow:
		return "uninitialised"
	case l.splitPendingLocked(r, m):
		return "split-pending"
	}
	return ""
}

// Messages that arrive before their replica. The store that applies a split first leads the new shard within
// milliseconds, while the other stores still create their replicas. Raft would repeat its messages only with the next
// heartbeat or election. So the latest message of each kind from each sender is kept and stepped once the replica
// exists. The new shard then takes writes as soon as a quorum has applied the split. If a kept message is lost, that
// costs only time.

// splitPending is for how long an uninitialised replica keeps the first appends of its shard back for a split that this
// store may be about to apply (rule I4). After that it answers them like any other, and is sent a snapshot.
const splitPending = 10 * time.Second

const (
	// maxEarlyShards and maxEarlyBytes (of entries, for each message) bound what is kept. A longer append is cut.
	maxEarlyShards = 1024
	maxEarlyBytes  = 128 << 10
	// maxEarlyMessages is enough for all kinds of messages of the few senders that a shard has.
	maxEarlyMessages = 16
)

// early holds messages that arrived before a shard's replica exists.
type early struct {
	since time.Duration
	msgs  []raftwire.RaftMessage
}

// keepLocked keeps a message for a replica that does not exist yet. lifecycle.mu is held.
func (l *lifecycle) keepLocked(m *raftwire.RaftMessage, now time.Duration) {
	e := l.mu.early[m.Shard]
	if e == nil {
		// There are few, unless many replicas are being made at once.
		maps.DeleteFunc(l.mu.early, func(_ base.ShardID, old *early) bool { return now-old.since > splitPending })
		if len(l.mu.early) >= maxEarlyShards {
			return
		}
		e = &early{since: now}
		l.mu.early[m.Shard] = e
	}
	kept := *m
	bytes := 0
	for i := range kept.Msg.Entries {
		if bytes += len(kept.Msg.Entries[i].Data); bytes > maxEarlyBytes {
			kept.Msg.Entries = kept.Msg.Entries[:i]
			break
		}
	}
	same := func(o raftwire.RaftMessage) bool {
		return o.From == m.From && o.FromStore == m.FromStore && o.To == m.To && o.Msg.Type == m.Msg.Type
	}
	if at := slices.IndexFunc(e.msgs, same); at >= 0 {
		e.msgs = slices.Delete(e.msgs, at, at+1)
	} else if len(e.msgs) >= maxEarlyMessages {
		return
	}
	e.msgs = append(e.msgs, kept) // in the order of arrival
}

// stepEarly steps the messages that arrived before the replica of a shard. The caller holds no lock.
func (l *lifecycle) stepEarly(shard base.ShardID) {
	l.mu.Lock()
	e := l.mu.early[shard]
	delete(l.mu.early, shard)
	l.mu.Unlock()
	if e != nil {
		l.store.Step(e.msgs)
	}
}

// dropEarly drops the messages for a replica that must not exist.
func (l *lifecycle) dropEarly(shard base.ShardID) {
	l.mu.Lock()
	delete(l.mu.early, shard)
	l.mu.Unlock()
}

// splitPendingLocked reports whether an append is the first one to a new shard whose other half this store may not have
// split yet. It keeps such an append. Two things show that: the log begins where that of a new shard does, and the
// sender shares another shard with this store, as the stores on both sides of a split do. Store.replicas is held.
func (l *lifecycle) splitPendingLocked(r *replica, m *raftwire.RaftMessage) bool {
	s := r.store
	now := s.clock.Boot()
	if m.Msg.Type != raftpb.MsgApp || m.Msg.Index != engine.InitialIndex || m.Msg.LogTerm != engine.InitialTerm ||
		now-r.born > splitPending {
		return false
	}
	shared := false
	for _, o := range s.replicas.byShard {
		if d := o.desc.Load(); d != nil {
			if _, shared = d.ReplicaOn(m.FromStore); shared {
				break
			}
		}
	}
	if !shared {
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.mu.closed {
		l.keepLocked(m, now)
	}
	return true
}

// takeInboxLocked takes the messages that a replica has not stepped, before another object takes its place. A lost
// request for a vote would cost an election timeout. Store.replicas is held, so no message is added any more, and the replica
// is parked.
func (l *lifecycle) takeInboxLocked(old *replica) []raftwire.RaftMessage {
	if old == nil {
		return nil
	}
	old.in.Lock()
	defer old.in.Unlock()
	msgs := make([]raftwire.RaftMessage, len(old.in.msgs))
	for i, m := range old.in.msgs {
		msgs[i] = raftwire.RaftMessage{
			Shard: old.shard, From: base.ReplicaID(m.msg.From), To: old.id, FromStore: m.store, ToStore: l.store.cfg.Store, Msg: m.msg,
			LeaseAck: m.ack,
		}
	}
	l.store.used.inbox.Add(-old.in.msgBytes)
	old.in.msgs, old.in.msgBytes = nil, 0
	return msgs
}
