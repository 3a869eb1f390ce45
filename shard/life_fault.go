package shard

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// faults stops a replica permanently after an error, so that the rest of the store keeps running.
type faults struct {
	store *Store

	mu    sync.Mutex
	aside []base.ShardID // replicas that are kept aside, and some that have been removed since
}

// faultCause says why a replica has stopped.
type faultCause struct {
	reason    string
	keptAside bool // see quarantine
}

// fault stops a replica for good and records the reason, which its status shows (R9). If the replica is faulted
// already, the first reason stays. The worker cleans up on its next visit.
func (f *faults) fault(r *replica, reason string, stack []byte) {
	f.stop(r, faultCause{reason: reason}, stack)
}

func (f *faults) stop(r *replica, cause faultCause, stack []byte) {
	s, reason := f.store, cause.reason
	if !r.faulted.CompareAndSwap(nil, &cause) {
		return
	}
	s.changes.markUrgent(r)
	s.suspects.add(r)
	s.metrics.faults.Inc()
	attrs := []any{"replica", r.String(), "reason", reason, "applied", r.applied.Load(), "commit", r.commit.Load()}
	if stack != nil {
		attrs = append(attrs, "stack", string(stack))
	}
	s.log.Error("replica faulted; it stays stopped until it is replaced", attrs...)
	if s.cfg.Fault != nil {
		s.cfg.Fault(r.shard, r.id, reason)
	}
}

// damaged faults a replica whose data on this disk cannot be read, so that a replica with a good copy leads. The only
// voter of a shard stays, since what can still be read of it may be all there is.
func (f *faults) damaged(r *replica, err error) {
	if !errors.Is(err, engine.ErrCorrupt) || errors.Is(err, base.ErrNewer) || onlyVoter(r.desc.Load(), r.id) {
		return
	}
	f.fault(r, "read: "+err.Error(), nil)
	f.store.pool.Enqueue(uint64(r.shard)) // its worker cleans up
}

// faultText returns the reason for which an error stops a replica. An entry of a newer release is no damage: it stays
// in the log unapplied, and the replica goes on from there once its node runs that release.
func faultText(err error) string {
	if errors.Is(err, base.ErrNewer) {
		return err.Error() + ": start that release on this node, and the replica will continue where it stopped"
	}
	return err.Error()
}

// cleanUp answers everything that waits at a faulted replica and drops its raft group.
func (w *worker) cleanUp(r *replica) {
	if r.worker.rn == nil {
		return
	}
	why, _ := r.faultReason()
	r.dispose(wire.Failed, why, errors.New(why))
	r.applyQueue.close(r, why)
	r.worker.log.Close() // its share of the entry cache
	r.worker.rn, r.worker.ready, r.worker.held = nil, inflightReady{}, nil
	r.worker.dropSending()
}

// dispose ends a replica. Requests that were never proposed get code, which must be a definite one. Proposed ones get
// Ambiguous, unless the shard was merged away, which decides all of them. The caller owns the worker's state.
func (r *replica) dispose(code wire.Code, reason string, err error) {
	rw := &r.worker
	if rw.disposed() {
		return
	}
	rw.life.to(rw.life | lifeDisposed)
	rw.endFlows()
	s := r.store
	r.in.Lock()
	r.in.closed, r.in.reason = code, reason
	seldom := r.in.takeRareLocked()
	transfers := slices.Concat(rw.asked, seldom.transfers)
	rw.asked = nil
	calls := slices.Concat(rw.calls, seldom.calls)
	rw.calls = nil
	r.in.confs = nil
	s.used.inbox.Add(-r.in.msgBytes)
	r.in.msgs, r.in.msgBytes = nil, 0
	r.in.takeRequestsLocked(&r.worker)
	r.in.Unlock()

	r.unquiesce()
	old := r.lead.Swap(&leadership{term: rw.term})
	s.changes.markUrgent(r) // Changed may have looked at the replica between the fault and this
	r.lease.Store(nil)
	if rw.leads {
		s.peerStores.release(r, old.term)
	}
	if old.leads {
		s.metrics.leaders.Dec()
	}
	never, open := textResponse(code, reason), textResponse(wire.Ambiguous, reason)
	if resp := r.merged.Load(); resp != nil {
		never, open = *resp, *resp
	}
	s.locks.close(r)
	r.refuseWrites(never)
	r.refuseReads(never)
	r.wait.Lock()
	confirmed := r.wait.reads
	r.wait.reads, r.wait.ended = nil, &never
	r.wait.Unlock()
	r.followerReads.end(r, never)
	for _, c := range confirmed {
		r.completeReads(c.reqs, never)
	}
	for _, p := range rw.unbound {
		s.respondToWrite(r, p, open)
	}
	for _, p := range rw.pending {
		s.respondToWrite(r, p, open)
	}
	rw.unbound, rw.pending = nil, nil
	r.endMembership(err)
	if rw.transfer != nil {
		rw.transfer.finish(0, err)
		rw.transfer = nil
	}
	for _, t := range transfers {
		t.done(0, err)
	}
	for _, f := range calls {
		f(r) // they see a disposed replica and answer their callers
	}
}

// QuarantineRange faults every replica whose data may have suffered from a damaged file with the stored keys [lo, hi),
// and returns how many. The other replicas serve on, and the shards of the faulted ones go on without them until they
// are replaced. The only voter of a shard stays, since what can still be read of it may be all there is; a read of the
// damaged part fails. A file with records of many shards, such as logs, faults no replica here: a replica with damaged
// records finds that out when it reads them.
func (s *Store) QuarantineRange(lo, hi []byte, reason string) (stopped int) {
	first, last, local := engine.LocalShards(lo, hi)
	for _, r := range s.replicas.all() {
		d := r.desc.Load()
		if d != nil && onlyVoter(d, r.id) {
			continue
		}
		touched := local && first == last && first == r.shard
		if d != nil && !touched {
			touched = bytes.Compare(lo, d.End) < 0 && bytes.Compare(d.Start, hi) < 0
		}
		if !touched || r.faulted.Load() != nil {
			continue
		}
		s.faults.fault(r, reason, nil)
		s.pool.Enqueue(uint64(r.shard)) // its worker cleans up
		stopped++
	}
	return stopped
}

// Forgotten entries. Raft relies on every replica to keep what it has synced. A store that runs on an old copy of its
// data breaks that. If that is not found out when the store starts, the groups find it out here, before raft acts on
// it:
//
//   - A leader lacks entries that are committed here, since enough stores with old copies have elected it. Raft would
//     acknowledge entries that the two do not share, or let a snapshot overwrite them. This replica stops and keeps
//     its data for a person to decide.
//   - A follower lacks entries that it has acknowledged in this term. Raft would send them again but go on counting
//     the old acknowledgements, and so commit entries without a quorum. The leader steps down, so that everything is
//     counted again, and has the follower's store check the replica. A follower that lacks committed entries stops by
//     itself. Both replicas are replaced.

// diverged is the panic value that ends a step when a replica has writes that its shard lacks. The string is the reason.
type diverged string

// checkCommitted stops a replica to which a leader sends something that contradicts what is committed here. By raft's
// log matching property, the highest entry that both know decides for all entries before it.
func (w *worker) checkCommitted(r *replica, m *raftpb.Message) {
	commit := r.commit.Load()
	index, term := m.Index, m.LogTerm
	switch {
	case m.Term < r.worker.term || m.Type == raftpb.MsgHeartbeat:
		return // raft ignores an old leader, and a heartbeat has nothing to compare
	case m.Type == raftpb.MsgSnap:
		index, term = m.Snapshot.Metadata.Index, m.Snapshot.Metadata.Term
	case index >= commit && (index > commit || term == r.worker.committedTerm):
		return // the usual case
	}
	for i := len(m.Entries) - 1; i >= 0; i-- {
		if e := &m.Entries[i]; e.Index <= commit {
			index, term = e.Index, e.Term
			break
		}
	}
	if index > commit || term == 0 {
		return
	}
	own, err := r.worker.log.Term(index)
	if errors.Is(err, raft.ErrCompacted) {
		// Terms never fall along a log, so a truncated entry has at most the term of the last truncated one.
		first, _ := r.worker.log.Bounds()
		if own, err = r.worker.log.Term(first - 1); term <= own {
			return
		}
	}
	if err == nil && own != term {
		panic(diverged(fmt.Sprintf("this replica committed entry %d in term %d, but its leader on %s has that entry in term %d",
			index, own, r.storeOf(base.ReplicaID(m.From)), term)))
	}
}

// contradicts returns why a snapshot cannot come from a log that continues what is applied here, or an empty string if
// it can. Positions, timestamps and sums only grow along a log.
func (r *replica) contradicts(m *engine.SnapshotMeta) string {
	d, st := r.desc.Load(), r.appliedState()
	if d == nil || m.To != r.id || m.RaftTerm < r.lead.Load().term || m.Applied.Index < st.Index {
		return ""
	}
	a := &m.Applied
	sums := d.Epoch.Version == m.Desc.Epoch.Version &&
		(a.Stats.PutOps < st.Stats.PutOps || a.Stats.PutBytes < st.Stats.PutBytes || a.Stats.DeleteOps < st.Stats.DeleteOps)
	if a.Term >= st.Term && a.Timestamp >= st.Timestamp && !sums {
		return ""
	}
	return fmt.Sprintf("a Raft snapshot of %s at index %d lacks writes that this replica applied at index %d",
		m.FromStore, a.Index, st.Index)
}

// quarantine stops a replica that may have acknowledged writes which its shard lacks, and keeps its data.
func (f *faults) quarantine(r *replica, why string) {
	f.mu.Lock()
	f.aside = append(f.aside, r.shard)
	f.mu.Unlock()
	f.store.metrics.keptAside.Inc()
	reason := base.KeptAside + why + ": this replica may hold the only copy of acknowledged writes. Stop the node and run `shardd " +
		"debug salvage` before it restarts; `shardctl shards remove-replica SHARD --from NODE` discards the replica"
	f.stop(r, faultCause{reason: reason, keptAside: true}, nil)
}

// KeptAside returns the names and reasons of the replicas here that are kept aside.
func (s *Store) KeptAside() (out []string) { return s.faults.listAside() }

func (f *faults) listAside() (out []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	left := f.aside[:0]
	for _, id := range f.aside {
		r := f.store.replicas.lookup(id)
		if r == nil {
			continue
		}
		if cause := r.faulted.Load(); cause != nil && cause.keptAside {
			left = append(left, id)
			out = append(out, r.String()+" "+cause.reason)
		}
	}
	f.aside = left
	return out
}

// faultOf returns the reason of a panic of raft, and whether its stack is of use.
func faultOf(v any) (reason string, stack bool) {
	reason = fmt.Sprintf("panic: %v", v)
	if strings.Contains(reason, "Was the raft log corrupted, truncated, or lost") {
		return "this replica is missing Raft log entries that it acknowledged: it runs on an old copy of " +
			"its data (" + reason + ")", false
	}
	return reason, true
}

// forgotten checks the rejection of an append. If the follower lacks entries that it has acknowledged to this leader,
// the leader steps down, and the rejection must not be stepped.
func (w *worker) forgotten(r *replica, m *raftpb.Message) bool {
	rw := &r.worker
	st := rw.rn.BasicStatus()
	if st.RaftState != raft.StateLeader || m.Term != st.Term {
		return false
	}
	match := uint64(0)
	rw.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		// Only an append right behind the last acknowledged entry proves it. Responses to others may be late ones.
		if id == m.From && m.Index == pr.Match && m.RejectHint < pr.Match && pr.State != tracker.StateSnapshot {
			match = pr.Match
		}
	})
	if match == 0 {
		return false
	}
	s, from := w.store, base.ReplicaID(m.From)
	s.metrics.forgotten.Inc()
	s.log.Error("a follower lacks Raft log entries that it acknowledged, so its store runs on an old copy of its data; the "+
		"leader steps down so that those acknowledgements do not count",
		"replica", r.String(), "follower", from, "store", r.storeOf(from), "index", match)
	if s.cfg.Forgotten != nil {
		s.cfg.Forgotten(r.storeOf(from), Forgotten{Shard: r.shard, Replica: from, Term: st.Term, Index: match})
	}
	// Nobody that lacks the committed entries may be elected with the follower's vote. A heartbeat with that index stops the
	// follower before a candidate of the next term can ask it, however long its store takes to check.
	w.out.send(r, &raftpb.Message{
		Type: raftpb.MsgHeartbeat, From: m.To, To: m.From, Term: st.Term, Commit: min(match, r.commit.Load()),
	})
	// A response of a later term ends the leadership, and with it all that this leader has counted.
	_ = rw.rn.Step(raftpb.Message{Type: raftpb.MsgAppResp, From: m.From, To: m.To, Term: st.Term + 1})
	return true
}

// Forgotten says that a replica acknowledged entries up to an index to the leader of a term, and has since lost some of them.
type Forgotten struct {
	Shard   base.ShardID
	Replica base.ReplicaID
	Term    uint64
	Index   uint64
}

// Forget checks whether a replica here has forgotten entries, and faults it if so. It returns false if the replica has
// the entries, or if a later leader has written to its log since. It waits for the replica's worker.
func (s *Store) Forget(what Forgotten) (stopped bool, err error) {
	r, err := s.replicas.find(what.Shard)
	if err != nil {
		return false, err
	}
	done := make(chan bool, 1)
	w := s.workerOf(what.Shard)
	if !w.peek(func() {
		if r.id != what.Replica || r.worker.disposed() || r.worker.parked() || r.worker.readyInFlight() {
			done <- false // a leader is writing to the log, so it is too late to tell
			return
		}
		_, last := r.worker.log.Bounds()
		term, err := r.worker.log.Term(last)
		if err != nil || last >= what.Index || term > what.Term {
			done <- false
			return
		}
		s.faults.fault(r, fmt.Sprintf("the Raft log ends at %d, but the leader of term %d has an acknowledgement of entry %d: the store "+
			"runs on an old copy of its data", last, what.Term, what.Index), nil)
		s.pool.Enqueue(uint64(r.shard)) // its worker cleans up
		done <- true
	}) {
		return false, ErrStopping
	}
	return <-done, nil
}
