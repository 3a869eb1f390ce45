package shard

import (
	"slices"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

// outbox collects the messages of a pass by store, so that a pass calls Send once per peer. It also delays commit notices.
type outbox struct {
	w     *worker
	to    []destination
	bytes int // of entries in it

	noticed []heldNotices // groups with held commit notices, in the order in which they are due
	timer   *time.Timer   // wakes the worker for them
	armed   atomic.Bool   // the timer runs
}

type destination struct {
	store base.StoreID
	msgs  []raftwire.RaftMessage
}

func (o *outbox) add(to base.StoreID, m raftwire.RaftMessage) {
	for i := range m.Msg.Entries {
		o.bytes += len(m.Msg.Entries[i].Data)
	}
	for i := range o.to {
		if o.to[i].store == to {
			o.to[i].msgs = append(o.to[i].msgs, m)
			return
		}
	}
	o.to = append(o.to, destination{store: to, msgs: []raftwire.RaftMessage{m}})
}

func (o *outbox) flush(s Sender) {
	o.bytes = 0
	for i := range o.to {
		d := &o.to[i]
		if len(d.msgs) == 0 {
			continue
		}
		s.Send(d.store, d.msgs)
		clear(d.msgs)
		d.msgs = d.msgs[:0]
	}
}

// send puts one of raft's messages into the outbox, unless flow control holds it back.
func (o *outbox) send(r *replica, m *raftpb.Message) {
	w := o.w
	if m.Type == raftpb.MsgSnap {
		r.worker.restartFlow(m.To)
		r.worker.ownSnapshots().sendSnapshot(r, m, w.now)
		return
	}
	if !raftwire.Sendable(m.Type) {
		return
	}
	if len(r.worker.notices) > 0 && (m.Type == raftpb.MsgApp || m.Type == raftpb.MsgHeartbeat) {
		o.dropNotice(r, m)
	}
	if len(m.Entries) > 0 && r.sparesFull(r.storeOf(base.ReplicaID(m.To))) {
		r.worker.restartFlow(m.To)
		return // a full disk drops them; raft offers them again with each response to a heartbeat
	}
	if m.Type != raftpb.MsgApp || w.flows.offer(r, m) {
		o.post(r, m)
	}
}

// post puts a message into the outbox with its full address.
func (o *outbox) post(r *replica, m *raftpb.Message) {
	w, to := o.w, base.ReplicaID(m.To)
	store := r.storeOf(to)
	if store == 0 || store == w.store.cfg.Store {
		w.store.metrics.dropped("no-address")
		return
	}
	if m.Type == raftpb.MsgVoteResp && !m.Reject {
		// Raft neither sets nor reads this field of a vote. The floor is for a candidate that has lost its own in a restart (T23).
		m.Index = max(w.store.recordedCeiling(), w.store.locks.shared.Floor())
	}
	r.worker.compaction.noteIngestsSent(r, m.Entries)
	r.worker.tellBacklog(m)
	o.add(store, raftwire.RaftMessage{
		Shard: r.shard, From: r.id, To: to, FromStore: w.store.cfg.Store, ToStore: store, Msg: *m,
		LeaseAck: w.leaseAck(r, m, store),
	})
}

// dropSuperseded removes messages of one Ready that a later message to the same replica makes superfluous. This also
// saves the responses to them. Raft expects messages to get lost, so nothing depends on the ones that are removed:
//
//   - An append without entries only tells the commit index. It is removed if a later append tells the same or a
//     higher one. A leader that steps acknowledgements and proposals in one pass makes one of each for every follower.
//   - An acknowledgement is removed if a later one of the same term has the same or a higher index.
//
// The other messages keep their order. The function works in place.
func dropSuperseded(msgs []raftpb.Message) []raftpb.Message {
	if len(msgs) < 2 {
		return msgs
	}
	kept := msgs[:0]
	for i := range msgs {
		m := &msgs[i]
		if (m.Type == raftpb.MsgApp && len(m.Entries) == 0 || m.Type == raftpb.MsgAppResp && !m.Reject) &&
			superseded(m, msgs[i+1:]) {
			continue
		}
		if len(kept) < i {
			kept = append(kept, *m)
		} else {
			kept = msgs[:i+1]
		}
	}
	clear(msgs[len(kept):])
	return kept
}

// superseded reports whether one of the later messages says everything that m says.
func superseded(m *raftpb.Message, later []raftpb.Message) bool {
	for i := range later {
		l := &later[i]
		if l.Type != m.Type || l.To != m.To || l.Term != m.Term || l.Reject {
			continue
		}
		if m.Type == raftpb.MsgApp {
			// An append that starts at another index probes another position.
			if l.Commit >= m.Commit && l.Index == m.Index && l.LogTerm == m.LogTerm {
				return true
			}
		} else if l.Index >= m.Index {
			return true
		}
	}
	return false
}

// Commit notices. When an acknowledgement commits an entry, raft tells each follower at once, by an append without
// entries. After a lone write that costs two more messages, two responses, a pass at each follower and two passes at the
// leader, although the next append will say the same. So such a notice is held for Config.CommitNotice, and dropped if
// an append or heartbeat with the same or a higher commit index leaves for that follower in the meantime. A steady
// leader on a busy worker holds its notices without a time limit, since a heartbeat follows its last write after the settle
// time (pass_steady.go). To raft a held notice looks like a message that took long to arrive.
//
// Some notices are not held, since others wait for them: those of splits, merges, changes of members and the first
// entry of a term, those of changes to watched keys, and all notices of a group that is held for a view, or once another
// store has asked for its read index.

// notice is a delayed message that tells a follower the commit index.
type notice struct {
	to, term, index, logTerm, commit uint64
	told                             bool // a heartbeat has told the commit index: the notice need not be sent when it is due
}

func (n *notice) message(from base.ReplicaID) raftpb.Message {
	return raftpb.Message{Type: raftpb.MsgApp, From: uint64(from), To: n.to, Term: n.term, Index: n.index, LogTerm: n.logTerm, Commit: n.commit}
}

// heldNotices is a group with delayed notices, and the time at which they must be sent.
type heldNotices struct {
	r   *replica
	due time.Duration
}

// delayNotices removes the commit notices that can wait from the messages of a Ready that needs no sync. It works in
// place.
func (o *outbox) delayNotices(r *replica, msgs []raftpb.Message, committed []raftpb.Entry) []raftpb.Message {
	rw := &r.worker
	if o.w.store.cfg.CommitNotice <= 0 || !rw.leads || !plain(committed) || o.w.pauses.has(r) || o.w.store.feeds.mayChangeWatched(r, committed) {
		return msgs
	}
	if wire.BeginsFenced(committed[len(committed)-1].Data) { // a follower serves no reads of the keyspace until it has applied the batch
		return msgs
	}
	_, last := rw.log.Bounds()
	seen := committed[len(committed)-1].Index // raft hands out committed entries in parts; entries behind this one may be of another kind
	kept := msgs[:0]
	for i := range msgs {
		m := &msgs[i]
		if m.Type == raftpb.MsgApp && len(m.Entries) == 0 && m.Index == last && m.Term == rw.term && m.Commit <= seen {
			o.delayNotice(r, m)
			continue
		}
		kept = append(kept, *m)
	}
	clear(msgs[len(kept):])
	return kept
}

// plain reports whether there are committed entries and all of them hold operations of clients.
func plain(ents []raftpb.Entry) bool {
	for i := range ents {
		if e := &ents[i]; e.Type != raftpb.EntryNormal || wire.KindOf(e.Data) != wire.EntryData {
			return false
		}
	}
	return len(ents) > 0
}

func (o *outbox) delayNotice(r *replica, m *raftpb.Message) {
	rw := &r.worker
	held := notice{to: m.To, term: m.Term, index: m.Index, logTerm: m.LogTerm, commit: m.Commit}
	at := slices.IndexFunc(rw.notices, func(n notice) bool { return n.to == m.To })
	if at < 0 {
		rw.notices = append(rw.notices, held)
	} else {
		rw.notices[at] = held
	}
	r.hasNotices.Store(true)
	if !rw.awake() && o.w.deferred.busy {
		rw.noticeDue = never
		return
	}
	rw.noticeDue = o.w.now + o.w.store.cfg.CommitNotice
	if !rw.noticeQueued {
		rw.noticeQueued = true
		o.noticed = append(o.noticed, heldNotices{r, rw.noticeDue})
		o.armNotices()
	}
}

// dropNotice drops the held notice that an append makes superfluous. If a heartbeat does, the notice is only marked.
func (o *outbox) dropNotice(r *replica, m *raftpb.Message) {
	rw := &r.worker
	for i := range rw.notices {
		n := &rw.notices[i]
		if n.to != m.To {
			continue
		}
		switch {
		case m.Term <= n.term && m.Commit < n.commit:
		case m.Type == raftpb.MsgHeartbeat:
			n.told = true
		default:
			rw.notices = slices.Delete(rw.notices, i, i+1)
			r.hasNotices.Store(len(rw.notices) > 0)
		}
		return
	}
}

// sendNotices sends a group's held notices now, since another store waits for them. The leader wakes, so that a heartbeat
// follows in case they are lost.
func (o *outbox) sendNotices(r *replica) {
	if len(r.worker.notices) > 0 {
		o.w.wake(r)
		o.endNotices(r, true)
	}
}

// endNotices sends a group's held notices. Those that a heartbeat has made superfluous are sent only if asked is true.
func (o *outbox) endNotices(r *replica, asked bool) {
	rw := &r.worker
	if len(rw.notices) == 0 {
		return
	}
	held := rw.notices
	rw.notices = nil
	r.hasNotices.Store(false)
	if !rw.disposed() && rw.leads {
		for i := range held {
			if n := &held[i]; n.term == rw.term && (asked || !n.told) {
				m := n.message(r.id)
				o.send(r, &m)
			}
		}
	}
	rw.notices = held[:0]
}

// sendDueNotices sends the notices that have been held long enough. It runs at the end of each pass, when the pass's
// appends are known.
func (o *outbox) sendDueNotices() {
	n := 0
	for ; n < len(o.noticed) && o.noticed[n].due <= o.w.now; n++ {
		r := o.noticed[n].r
		rw := &r.worker
		switch {
		case rw.noticeDue == never:
			rw.noticeQueued = false
		case len(rw.notices) > 0 && o.w.now < rw.noticeDue: // newer notices have replaced those that the group was queued for
			o.noticed = append(o.noticed, heldNotices{r, rw.noticeDue})
		default:
			rw.noticeQueued = false
			o.endNotices(r, false)
		}
	}
	o.noticed = slices.Delete(o.noticed, 0, n)
	o.armNotices()
}

// armNotices has the worker woken when the next notices are due, unless the timer runs already. If they are not due
// when the timer fires, since the store's clock is behind the timer's or a pass has replaced them, it is armed again.
func (o *outbox) armNotices() {
	w := o.w
	if len(o.noticed) == 0 || o.armed.Swap(true) {
		return
	}
	d := max(o.noticed[0].due-w.now, time.Millisecond)
	if o.timer == nil {
		o.timer = time.AfterFunc(d, func() {
			o.armed.Store(false)
			w.store.pool.Enqueue(w.control)
		})
	} else {
		o.timer.Reset(d)
	}
}
