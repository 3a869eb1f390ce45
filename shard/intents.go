package shard

import (
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

// Intents (docs/design/atomic.md#writing-one-shard). Intend: the leader locks the keys of a batch in memory. The coordinator, on the
// same node, then checks the transaction's reads in other shards. Commit: the batch enters the log like any other, unless the lock has
// not been respected. A crash before that leaves nothing behind, and after that an ordinary entry.

// Intent is a lock in a leader's memory, under which a transaction commits with one log entry. The idea is Silo's (Tu et al., SOSP 2013).
//
// The transaction takes effect at an instant at which all its reads were true. That is before its entry is even proposed, so from
// that instant on nobody may see that the entry is missing:
//
//   - Reads and probes at the leader wait for the intent, and a follower gets no read index meanwhile (T15).
//   - Writers wait in the lock queue. But the queue does not know the plain writes that are already in flight, and neither a new
//     leader nor a read snapshot knows the intent. So the worker refuses to propose the batch if a conflicting entry, an election or a
//     write pause has come in between (T16).
//   - A write pause leaves out the entries in flight. So a reservation waits for the intents that are proposed, and admits no others.
//
// The owner must call either Commit or Release.
type Intent struct {
	place queued // in the lock queue, where it counts as a granted Prepare

	// These describe the shard when the keys were locked.
	applied *logLink
	term    uint64
	pauses  uint64

	floor  uint64 // the batch must get a higher version
	answer chan wire.Answer
	unsure bool // the leader has lost track of the entry; guarded by lockQueue.mu
}

// intentTable has the intents of a shard at one time. As with a lockTable, a reader takes it before it opens its view.
type intentTable struct {
	open []*Intent
	next atomic.Pointer[intentTable]
}

// logLink stands between two entries that a leader has proposed. The GC frees the links that neither apply nor an intent still needs.
// Only the worker uses next and entry.
type logLink struct {
	term  uint64
	bytes int // of the chain up to here
	next  *logLink
	entry []byte // the operations on the way to next
}

// replicaIntents is the part of replicaLocks that belongs to intents.
type replicaIntents struct {
	table    atomic.Pointer[intentTable] // changed under lockQueue.mu
	applied  atomic.Pointer[logLink]     // all entries before it are applied, and their locks published
	proposed *logLink                    // behind the last entry; the worker owns it
}

const (
	// maxChainBytes bounds the entries that an intent keeps in memory, and that it is compared with.
	maxChainBytes = 256 << 10
	// barForFollowers outlasts the attempt of a follower read. A follower cannot see intents, so its page could have a write that
	// follows a transaction, and lack the transaction.
	barForFollowers = 3 * time.Second
	// barForReaders lets a scan find its range free, and a reader of the past finish its probes.
	barForReaders = wire.ProbeBarsIntents
)

// intentBars says until when shards take no new intents. Shards share the elements, so that a replica needs no memory for this.
type intentBars [1024]atomic.Int64

func (r *replica) intentBar() *atomic.Int64 {
	bars := &r.store.locks.bars
	return &bars[uint64(r.shard)%uint64(len(bars))]
}

// barIntents keeps new intents out for a time. The caller looks at the open intents afterwards, and Intend does the reverse.
func (r *replica) barIntents(d time.Duration) {
	bar, until := r.intentBar(), int64(r.store.clock.Boot()+d)
	for old := bar.Load(); old < until && !bar.CompareAndSwap(old, until); {
		old = bar.Load()
	}
}

// Intend locks the keys of a valid Batch, which must not change afterwards. It returns nil if that would have to wait, or if the shard
// takes no intents now.
func (s *Store) Intend(op *wire.Op) *Intent {
	r := s.replicas.serving(op.Shard)
	if r == nil || !r.serves(op, op.Version) {
		return nil
	}
	l, lead, now := locksOf(r), r.lead.Load(), s.clock.Boot()
	barred := func() bool { return int64(now) < r.intentBar().Load() }
	applied := l.intents.applied.Load() // before the locks are checked
	if applied == nil || !lead.leads || applied.term != lead.term || barred() {
		return nil
	}
	in := &Intent{applied: applied, term: lead.term, pauses: s.workerOf(r.shard).holds.ended.Load(), answer: make(chan wire.Answer, 1)}
	q, e := &l.queue, &in.place
	*e = queued{q: q, code: wire.OpPrepare, keys: op.Footprint(), since: now, intent: in}
	e.req = WriteRequest{Shard: op.Shard, Version: op.Version, Raw: op.Append(make([]byte, 0, op.Size())), Waiter: in}

	q.mu.Lock()
	free := !q.blockedLocked(e, len(q.mu.list), now) && q.insertLocked(e, len(q.mu.list))
	if free {
		e.granted = true
		l.intents.publishLocked(append(slices.Clip(l.intents.table.Load().open), in))
	}
	q.mu.Unlock()
	switch {
	case !free:
		return nil
	case barred():
		in.Release()
		return nil
	}
	return in
}

func (ri *replicaIntents) publishLocked(open []*Intent) {
	t := &intentTable{open: open}
	ri.table.Load().next.Store(t)
	ri.table.Store(t)
}

// Release unlocks the keys.
func (in *Intent) Release() {
	q := in.place.q
	q.mu.Lock()
	in.endLocked()
	q.mu.Unlock()
	q.advance()
}

func (in *Intent) endLocked() {
	ri := &in.place.q.r.locks.Load().intents
	ri.publishLocked(slices.DeleteFunc(slices.Clone(ri.table.Load().open), func(o *Intent) bool { return o == in }))
	in.place.gone = true
}

// Commit proposes the batch within a timeout, and unlocks its keys once it is decided. The batch gets a version above floor. The
// channel receives one of the answers of Store.Write, which may take longer than the timeout.
func (in *Intent) Commit(floor uint64, timeout time.Duration) <-chan wire.Answer {
	s, req := in.place.q.r.store, in.place.req
	in.floor = floor
	req.Deadline = s.clock.Boot() + timeout
	s.Write([]WriteRequest{req})
	return in.answer
}

// Complete implements Waiter.
func (in *Intent) Complete(_ uint64, a wire.Answer) {
	if q := in.place.q; a.Code == wire.Ambiguous && a.Flags&wire.FlagRecorded == 0 {
		q.mu.Lock()
		in.unsure = true
		q.mu.Unlock()
	} else {
		in.Release()
	}
	in.answer <- a
}

// expireLocked ends an intent whose entry was left to another leader. Until that is decided, a read that was confirmed earlier must
// still find the keys locked.
func (in *Intent) expireLocked() {
	switch q := in.place.q; {
	case !in.unsure || in.place.gone:
	case q.closed.Load():
		in.place.gone = true
	case q.r.appliedState().Term > in.term:
		in.endLocked()
	}
}

// admitsIntent reports whether a write may follow the operations ops in an entry with a term and a timestamp (T16). It is true for a
// write without an intent.
func (w *worker) admitsIntent(r *replica, req *WriteRequest, ops []byte, term, stamp uint64) bool {
	in, ok := req.Waiter.(*Intent)
	if !ok {
		return true
	}
	link := in.applied
	in.applied = nil
	for link.next != nil && !in.conflictsWith(link.entry) {
		link = link.next
	}
	req.Deadline = math.MaxInt64 // the keys stay locked as long as the entry may commit
	undisturbed := in.term == term && in.pauses == w.holds.ended.Load() && link == locksOf(r).intents.proposed
	aboveFloor := stamp > in.floor || r.appliedState().Stamp >= in.floor
	return undisturbed && aboveFloor && !w.holds.isReserved(r) && !in.conflictsWith(ops)
}

func (in *Intent) conflictsWith(ops []byte) bool {
	var op wire.Op
	for len(ops) > 0 {
		_, ops, _ = wire.DecodeOp(ops, &op) // admitted
		if keys := op.Footprint(); keys.Conflicts(&in.place.keys) {
			return true
		}
	}
	return false
}

// linkEntry notes the operations of an entry that the worker proposes. It returns the link behind them, or nil if the replica has never
// taken part in a transaction over several shards.
func (r *replica) linkEntry(ops []byte, term uint64) *logLink {
	l := r.locks.Load()
	if l == nil {
		return nil
	}
	last, link := l.intents.proposed, &logLink{term: term}
	switch {
	case last == nil || last.term != term:
		r.barIntents(barForFollowers) // the last leader may have given out read indexes
	case last.bytes+len(ops) <= maxChainBytes:
		link.bytes = last.bytes + len(ops)
		last.entry = ops
		last.next = link
	}
	l.intents.proposed = link
	return link
}

// intentsIndex returns an index up to which a leader's log has all intents that are proposed and not applied, or 0. It runs on the worker.
func (r *replica) intentsIndex() uint64 {
	if t := r.locks.Load().openIntents(); t == nil || len(t.open) == 0 {
		return 0
	}
	return r.lastIndex()
}

// openIntents returns the present table. l may be nil, and the result is then.
func (l *replicaLocks) openIntents() *intentTable {
	if l == nil {
		return nil
	}
	return l.intents.table.Load()
}

// writes reports whether an intent of the table writes a key. t may be nil.
func (t *intentTable) writes(key []byte) bool {
	return t != nil && slices.ContainsFunc(t.open, func(in *Intent) bool { return in.place.keys.Writes.Contains(key) })
}

// writesSince reports whether an intent of the table, or of a later one, writes a key of a span. t may be nil.
func (t *intentTable) writesSince(span wire.Span) bool {
	for ; t != nil; t = t.next.Load() {
		if slices.ContainsFunc(t.open, func(in *Intent) bool { return in.place.keys.Writes.Meets(wire.Spans{span}) }) {
			return true
		}
	}
	return false
}

// postponeIndex reports whether a follower's request for a read index has to wait for intents. If so, it repeats the request later.
func (r *replica) postponeIndex(req *ReadRequest, now time.Duration) bool {
	r.barIntents(barForFollowers)
	l := r.locks.Load()
	if l == nil || len(l.openIntents().open) == 0 {
		return false
	}
	d := r.desc.Load()
	again := &postponedIndex{r.store, *req}
	again.req.Deadline = r.store.deadline(req.Deadline, now)
	const belowAllPrepares = 1 // the follower checks their locks itself
	allKeys := wire.Footprint{Reads: wire.Spans{wire.UserSpan(nil, nil)}}
	l.queue.addRead(wire.OpGet, allKeys, belowAllPrepares, ReadRequest{Version: d.Epoch.Version, Req: req.Req, Deadline: again.req.Deadline, Waiter: again})
	return true
}

type postponedIndex struct {
	store *Store
	req   ReadRequest
}

// Complete implements Waiter.
func (p *postponedIndex) Complete(req uint64, a wire.Answer) {
	if a.Code == wire.OK {
		p.store.ReadIndex([]ReadRequest{p.req})
	} else {
		p.req.Waiter.Complete(req, a)
	}
}
