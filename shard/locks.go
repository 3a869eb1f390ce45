package shard

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// Locks of batches over several shards, as readers see them. A batch may have happened while its rows are not written
// yet, so nobody may read the stored row of a key that a prepared part writes. The locks belong to the state machine
// (apply/parts.go). Apply announces the next table before it commits its batch, and publishes it afterwards, before the applied
// index.
//
// A read takes the published table before it opens its view (T7). For one key that is enough: a lock that comes later
// belongs to a batch that happens after the read began. A page also checks every table that was announced until its
// view was open. Otherwise it could miss a batch and have a write that followed it.

// replicaLocks is a replica's lock state. It is allocated at the replica's first two-phase commit or claim.
type replicaLocks struct {
	table    atomic.Pointer[lockTable]
	queue    lockQueue
	resolves resolveQueue
	intents  replicaIntents
}

// lockTable holds a shard's two-phase commit records at one applied index.
type lockTable struct {
	parts *apply.Parts
	next  atomic.Pointer[lockTable]
}

// locksOf returns the locks of a replica, which it makes if there are none.
func locksOf(r *replica) *replicaLocks {
	if r.locks.Load() == nil {
		l := &replicaLocks{}
		l.table.Store(&lockTable{})
		l.intents.table.Store(&intentTable{})
		l.queue.r, l.queue.table, l.queue.resolves, l.resolves.r = r, &l.table, &l.resolves, r
		r.locks.CompareAndSwap(nil, l)
	}
	return r.locks.Load()
}

// published returns the table that readers go by. l may be nil, and the result is then.
func (l *replicaLocks) published() *lockTable {
	if l == nil {
		return nil
	}
	return l.table.Load()
}

// parts returns the published parts. l may be nil.
func (l *replicaLocks) parts() *apply.Parts {
	if l == nil {
		return nil
	}
	return l.table.Load().parts
}

// newest returns the last table that was announced.
func (t *lockTable) newest() *lockTable {
	for t != nil && t.next.Load() != nil {
		t = t.next.Load()
	}
	return t
}

// writer returns a part that writes a key of span, in any table from t to last, or nil.
func (t *lockTable) writer(span wire.Span, last *lockTable) *apply.Part {
	f := wire.Footprint{Reads: wire.Spans{span}}
	for ; ; t = t.next.Load() {
		if p := t.parts.Holder(&f); p != nil || t == last {
			return p
		}
	}
}

// locks tracks which replicas have two-phase commit records.
type locks struct {
	sessions *apply.SessionCache
	bytes    atomic.Int64  // of all part records
	appeared chan struct{} // capacity 1
	bars     intentBars

	waitSeconds *prometheus.HistogramVec

	mu struct {
		sync.Mutex
		replicas map[*replica]int // with the bytes of their records
	}
}

func (l *locks) init(cacheBytes int64, reg prometheus.Registerer) {
	l.appeared, l.mu.replicas = make(chan struct{}, 1), make(map[*replica]int)
	l.sessions = apply.NewSessionCache(cacheBytes)
	f := promutil.With(reg)
	l.waitSeconds = f.HistogramVec("shardd_shard_lock_wait_seconds",
		"Time that requests waited for keys that were locked, or reserved by a transaction, by operation. If waits are long, `shardctl "+
			"locks` shows who holds which keys.", prometheus.ExponentialBuckets(0.00025, 2.5, 12), "operation")
	f.GaugeFunc("shardd_shard_part_bytes", "Memory used by the records of unfinished cross-shard batches.",
		func() float64 { return float64(l.bytes.Load()) })
}

// announce tells readers what the machine of a replica is about to commit. The caller owns the machine.
func (l *locks) announce(r *replica) {
	r.announceRemovals()
	r.announced.Store(r.machine.Stamp())
	if parts := r.machine.Parts(); parts != r.locks.Load().parts() {
		locksOf(r).published().next.Store(&lockTable{parts: parts})
	}
}

// publish makes the announced table the one that readers go by, and reports whether there was one.
func (l *locks) publish(r *replica) bool {
	rl := r.locks.Load()
	if rl == nil {
		return false
	}
	next := rl.published().next.Load()
	if next == nil {
		return false
	}
	rl.table.Store(next)
	l.countParts(r)
	return true
}

// load reads the parts of a new replica, before it serves.
func (l *locks) load(r *replica) error {
	if r.machine == nil {
		return nil
	}
	if err := r.machine.Load(); err != nil {
		return err
	}
	l.announce(r)
	l.publish(r)
	return nil
}

// countParts notes how many bytes of part records a replica has now.
func (l *locks) countParts(r *replica) {
	rl := r.locks.Load()
	l.mu.Lock()
	defer l.mu.Unlock()
	bytes := rl.parts().Bytes()
	if rl.queue.closed.Load() {
		bytes = 0
	}
	l.bytes.Add(int64(bytes - l.mu.replicas[r]))
	if bytes == 0 {
		delete(l.mu.replicas, r)
		return
	}
	l.mu.replicas[r] = bytes
	ctxutil.Poke(l.appeared)
}

// close ends the waits at a replica that is disposed of. Its table stays for reads that are under way.
func (l *locks) close(r *replica) {
	q := &locksOf(r).queue // apply may still be at work, and publish a first table
	q.closed.Store(true)
	l.countParts(r)
	q.resolves.flush()
	q.advance()
}

// ShardParts holds a local replica's records of cross-shard batches.
type ShardParts struct {
	Shard base.ShardID
	Leads bool
	Parts *apply.Parts
}

// Parts returns the replicas that have part records, by shard. It wakes none.
func (s *Store) Parts() []ShardParts { return s.locks.Parts() }

func (l *locks) Parts() []ShardParts {
	l.mu.Lock()
	defer l.mu.Unlock()
	out := make([]ShardParts, 0, len(l.mu.replicas))
	for r := range l.mu.replicas {
		out = append(out, ShardParts{Shard: r.shard, Leads: r.lead.Load().leads, Parts: r.locks.Load().parts()})
	}
	slices.SortFunc(out, func(a, b ShardParts) int { return cmp.Compare(a.Shard, b.Shard) })
	return out
}

// Contended returns the replicas that have locks or a queue for them, by shard. It looks at all replicas, and wakes none.
func (s *Store) Contended() (out []ShardParts) {
	for _, r := range s.replicas.all() {
		if rl := r.locks.Load(); rl != nil && (len(rl.parts().Locked()) > 0 || rl.queue.length.Load() > 0) {
			out = append(out, ShardParts{Shard: r.shard, Leads: r.lead.Load().leads, Parts: rl.parts()})
		}
	}
	return out
}

// PartsAppeared returns a channel for one receiver. It has a value once Parts may return more than before.
func (s *Store) PartsAppeared() <-chan struct{} { return s.locks.appeared }

// AwaitLocks is for a read that was answered with wire.FlagLocked. It completes the request with OK once the read may run
// again, or with the answer that ends it. op must not change until then.
func (s *Store) AwaitLocks(op *wire.Op, req ReadRequest) {
	r := s.replicas.serving(op.Shard)
	if r == nil {
		req.Waiter.Complete(req.Req, s.absentFor(op))
		return
	}
	req.Version = op.Version
	if op.Past == wire.PastProbe {
		locksOf(r).queue.addRead(wire.OpGet, op.Footprint(), op.Began, req)
		return
	}
	locksOf(r).queue.addRead(op.Code, op.Footprint(), 0, req)
}

// Coordinates reports whether this store is the one to coordinate a Transact: it leads the shard of its key. If not, it
// returns the answer that sends the client on.
func (s *Store) Coordinates(op *wire.Op) (wire.Answer, bool) {
	r := s.replicas.serving(op.Shard)
	switch {
	case r == nil:
		return s.absentFor(op), false
	case !r.serves(op, op.Version):
		return r.mismatchOf(op), false
	case !r.lead.Load().leads:
		return r.notLeader(), false
	}
	return s.refuseTooNew(op)
}

// LockWaiter is a request in the queue for the locks of a shard.
type LockWaiter struct {
	Op      wire.OpCode
	Keys    wire.Footprint // must not be changed
	For     time.Duration  // since it came
	Granted bool           // it has its turn: a claim that holds, or a Prepare on its way through the log
}

// LockWaiters returns the queue for the locks of a shard, the first one first.
func (s *Store) LockWaiters(shard base.ShardID) []LockWaiter {
	if r := s.replicas.serving(shard); r != nil && r.locks.Load() != nil {
		return r.locks.Load().queue.list(s.clock.Boot())
	}
	return nil
}
