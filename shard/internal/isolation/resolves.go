package isolation

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// resolveQueue holds the Resolve requests that a leader has received and not yet applied. A Resolve tells the leader the outcome
// of a batch, so most requests need not wait until it has gone through the log (T10):
//
//   - A write of the locked keys is proposed right behind the Resolve. Apply still checks the locks.
//   - A Get returns the value that the committed batch writes.
//
// Because nobody waits for them, a Resolve that commits and a Forget are delayed until the shard's next write, and share its log
// entry. They are proposed after resolveDelay at the latest. Watches and some reads do wait for the rows, so a shard does not
// delay a Resolve while it is watched, or if a read has recently waited.
type resolveQueue struct {
	shard  *Shard
	length atomic.Int32 // of mu.delayed

	mu struct {
		sync.Mutex
		versions   map[wire.TxnID]uint64 // of the batches that are being resolved; 0 aborts
		delayed    []Request
		timer      *time.Timer
		hurryUntil time.Duration // no Resolve is delayed before this time
	}
}

const (
	resolveDelay = 20 * time.Millisecond
	hurryFor     = time.Second
	maxDelayed   = 64
)

// resolving is the Waiter of a Resolve whose outcome is in resolveQueue.mu.versions.
type resolving struct {
	q      *resolveQueue
	id     wire.TxnID
	waiter Waiter
}

// Complete implements Waiter. If the Resolve was applied, the locks that it released are no longer published.
func (w *resolving) Complete(req uint64, resp wire.Response) {
	w.q.mu.Lock()
	delete(w.q.mu.versions, w.id)
	w.q.mu.Unlock()
	w.waiter.Complete(req, resp)
}

// add takes a valid Resolve or Forget, and completes it later.
func (q *resolveQueue) add(op *wire.Op, req Request, now time.Duration) {
	s := q.shard
	delay, watched, participants := op.Code == wire.OpForget, s.replica.Watched(), s.Participants()
	q.mu.Lock()
	if op.Code == wire.OpResolve {
		s.replica.Store().NoteTimestamp(op.Arg) // an intent or a read that passes its locks must choose a version from there on
		id := wire.TxnID(op.Value)
		if _, known := q.mu.versions[id]; !known && participants.HasLocks(id) {
			if q.mu.versions == nil {
				q.mu.versions = make(map[wire.TxnID]uint64)
			}
			// The coordinator waits for an abort before it makes the next attempt.
			q.mu.versions[id], delay = op.Arg, op.Arg != 0 && !watched && now >= q.mu.hurryUntil
			req.Waiter = &resolving{q: q, id: id, waiter: req.Waiter}
		}
	}
	q.mu.delayed = append(q.mu.delayed, req)
	n := q.length.Add(1)
	switch delay = delay && n < maxDelayed; {
	case !delay || n > 1:
	case q.mu.timer == nil:
		q.mu.timer = time.AfterFunc(resolveDelay, q.flush)
	default:
		q.mu.timer.Reset(resolveDelay)
	}
	q.mu.Unlock()
	if !delay {
		q.flush()
	}
}

// hurry is flush for a read that waits for a Resolve to be applied.
func (q *resolveQueue) hurry(now time.Duration) {
	q.mu.Lock()
	q.mu.hurryUntil = now + hurryFor
	q.mu.Unlock()
	q.flush()
}

// flush puts the delayed requests into the replica's inbox. A write that is put there afterwards follows them in the log.
func (q *resolveQueue) flush() {
	if q.length.Load() == 0 {
		return
	}
	s, now := q.shard, q.shard.replica.Store().Clock.Boot()
	var refusals []func()
	q.mu.Lock()
	for i := range q.mu.delayed {
		req := &q.mu.delayed[i]
		if resp, ok := req.Enqueue(req.Waiter, now); !ok {
			refusals = append(refusals, func() { s.complete(req.Waiter, req.ID, resp) })
		}
	}
	q.mu.delayed = nil
	q.length.Store(0)
	if q.mu.timer != nil {
		q.mu.timer.Stop()
	}
	q.mu.Unlock()
	s.replica.Wake()
	for _, refuse := range refusals {
		refuse()
	}
}

// outcome returns the version with which a batch is being committed, or 0 if it is being aborted. ok is false if the leader
// has no Resolve for the batch.
func (q *resolveQueue) outcome(id wire.TxnID) (version uint64, ok bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	version, ok = q.mu.versions[id]
	return version, ok
}

// has reports whether the leader has a Resolve for a batch.
func (q *resolveQueue) has(id wire.TxnID) bool {
	_, ok := q.outcome(id)
	return ok
}

// commits reports whether the leader has a Resolve that commits a batch.
func (q *resolveQueue) commits(id wire.TxnID) bool {
	version, _ := q.outcome(id)
	return version != 0
}

// committedRow returns the row that p stores under a key, if the batch is known to be committed. An abort proves nothing to a
// reader, because recovery also sends one for a batch that was committed and forgotten long ago.
func (q *resolveQueue) committedRow(p *apply.Participant, key []byte) (row wire.Row, ok bool) {
	row.Version, _ = q.outcome(p.ID)
	if row.Version != 0 {
		row.Value, ok = p.Stores(key)
	}
	return row, ok
}
