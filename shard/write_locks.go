package shard

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
	"github.com/shardd/shardd/shard/internal/isolation"
)

// The store's side of package isolation: what that needs of a replica, and the records of two-phase commits in all replicas.

// host is a replica as package isolation sees it.
type host replica

func (h *host) Store() *isolation.Store          { return &h.store.locks.shared }
func (h *host) BelowCeiling(version uint64) bool { return (*replica)(h).belowCeiling(version) }
func (h *host) NotLeader() wire.Response         { return (*replica)(h).notLeader() }
func (h *host) Watched() bool                    { return h.store.feeds.watched((*replica)(h)) }
func (h *host) Wake()                            { h.store.pool.Enqueue(uint64(h.shard)) }
func (h *host) LogEntry()                        { (*replica)(h).logEntry(0, func(wire.Response) {}) }

func (h *host) Status() isolation.Status {
	lead := h.lead.Load()
	status := isolation.Status{Term: lead.term, Leads: lead.leads, Frozen: h.frozen.Load() != nil}
	if d := h.desc.Load(); d != nil {
		status.Epoch = d.Epoch.Version
	}
	return status
}

func (h *host) Applied() isolation.Applied {
	h.state.Lock()
	defer h.state.Unlock()
	st := &h.state.applied
	return isolation.Applied{Timestamp: st.Timestamp, Term: st.Term, OpenIntent: st.Atomic.OpenIntent}
}

// queueWrite sends a write on to the inbox once no lock is in its way, or returns the response that ends it.
func (r *replica) queueWrite(op *wire.Op, req *WriteRequest, now time.Duration) (wire.Response, bool) {
	if least := op.LeastVersion(); least != 0 {
		r.isolation.RaiseFloor(least) // so that the entry shows every store how high its versions are (T12)
	}
	if r.isolation.Passes(op) {
		return r.isolation.Pass(op, func() (wire.Response, bool) { return r.enqueue(req, op, now) })
	}
	if op.Code == wire.OpPrepare && r.lead.Load().leads && r.store.locks.bytes.Load() > r.store.cfg.Limits.StoreQueue {
		return r.store.busy("store-locks", busyStoreMs), false
	}
	own := *req
	if op.Code == wire.OpClaim && op.Flags != 0 { // the log needs only an entry to wait for, and older replicas do not know the flags
		bare := wire.Op{Code: op.Code, Req: op.Req, Shard: op.Shard, Version: op.Version, Key: op.Key, Arg: op.Arg}
		own.Raw = bare.Append(nil)
	}
	enqueue := func(w isolation.Waiter, now time.Duration) (wire.Response, bool) {
		req, op := own, wire.Op{}
		req.Waiter = w
		_, _, _ = wire.DecodeOp(req.Raw, &op) // admitted
		return r.enqueue(&req, &op, now)
	}
	return r.isolation.Write(op, isolation.Request{
		Epoch: req.Version, ID: req.Req, Deadline: req.Deadline, Waiter: req.Waiter, Raw: own.Raw, Enqueue: enqueue,
	}, now)
}

// locks tracks which replicas have two-phase commit records.
type locks struct {
	sessions *apply.SessionCache
	bytes    atomic.Int64  // of all participant records
	appeared chan struct{} // capacity 1
	standbys atomic.Int64  // replicas with followed keys
	shared   isolation.Store

	mu struct {
		sync.Mutex
		replicas map[*replica]int // with the bytes of their records
	}
}

func (l *locks) init(s *Store) {
	l.appeared, l.mu.replicas = make(chan struct{}, 1), make(map[*replica]int)
	limits := &s.cfg.Limits
	l.sessions = apply.NewSessionCache(limits.StoreApply / 8)
	f := promutil.With(s.cfg.Registerer)
	waits := f.HistogramVec("shardd_shard_lock_wait_seconds",
		"Time that requests waited for keys that were locked, or reserved by a transaction, by operation. If waits are long, `shardctl "+
			"locks` shows who holds which keys.", prometheus.ExponentialBuckets(0.00025, 2.5, 12), "operation")
	l.shared = isolation.Store{
		Clock: s.clock, Queued: &s.used.queue, GroupQueue: limits.GroupQueue, StoreQueue: limits.StoreQueue, Busy: s.busy,
		Waited: func(op wire.OpCode, d time.Duration) { waits.WithLabelValues(op.String()).Observe(d.Seconds()) },
	}
	f.GaugeFunc("shardd_shard_part_bytes", "Memory used by the records of unfinished cross-shard batches.",
		func() float64 { return float64(l.bytes.Load()) })
}

// announce tells readers what the machine of a replica is about to commit. The caller owns the machine.
func (l *locks) announce(r *replica) {
	r.removed.Store(r.machine.Removed())
	l.shared.NoteTimestamp(r.machine.Timestamp())
	r.isolation.Announce(r.machine.Participants())
	r.announceRestoring()
	r.setFollowed(r.machine.Closed())
}

// publish makes the announced records the ones that readers go by, and reports whether there were any.
func (l *locks) publish(r *replica) bool {
	r.publishRestoring()
	changed := r.isolation.Publish()
	if changed {
		l.countParticipants(r)
	}
	return changed
}

// load reads the participants of a new replica and the entries that it has yet to apply, before it serves.
func (l *locks) load(r *replica) error {
	if r.machine == nil {
		return nil
	}
	if err := r.machine.Load(); err != nil {
		return err
	}
	l.announce(r)
	l.publish(r)
	_, last := r.worker.log.Bounds()
	for e, err := range r.entries(r.machine.Applied().Index+1, last) {
		if err != nil {
			break // Raft meets the damage too, if the entry matters
		}
		l.shared.NoteEntry(e.Data)
	}
	return nil
}

// countParticipants notes how many bytes of participant records a replica has now.
func (l *locks) countParticipants(r *replica) {
	l.mu.Lock()
	defer l.mu.Unlock()
	bytes := r.isolation.Participants().Bytes()
	if r.isolation.Closed() {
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

// close ends the waits at a replica that is disposed of. Its table stays for reads that are in flight.
func (l *locks) close(r *replica) {
	r.isolation.Close()
	r.setFollowed(engine.ClosedSpan{})
	l.countParticipants(r)
}

// ShardParticipants holds a local replica's records of cross-shard batches.
type ShardParticipants struct {
	Shard        base.ShardID
	Leads        bool
	Participants *apply.Participants
	// Waiters is the queue for the locks, the first one first. Only Contended sets it.
	Waiters []LockWaiter
}

// Participants returns the replicas that have participant records, by shard. It wakes none.
func (s *Store) Participants() []ShardParticipants {
	l := &s.locks
	l.mu.Lock()
	defer l.mu.Unlock()
	out := make([]ShardParticipants, 0, len(l.mu.replicas))
	for r := range l.mu.replicas {
		out = append(out, ShardParticipants{Shard: r.shard, Leads: r.lead.Load().leads, Participants: r.isolation.Participants()})
	}
	slices.SortFunc(out, func(a, b ShardParticipants) int { return cmp.Compare(a.Shard, b.Shard) })
	return out
}

// Contended returns the replicas that have locks or a queue for them, by shard. It looks at all replicas, and wakes none.
func (s *Store) Contended() (out []ShardParticipants) {
	for _, r := range s.replicas.all() {
		if participants, waiters := r.isolation.Participants(), r.lockWaiters(); len(participants.Locked()) > 0 || len(waiters) > 0 {
			out = append(out, ShardParticipants{Shard: r.shard, Leads: r.lead.Load().leads, Participants: participants, Waiters: waiters})
		}
	}
	return out
}

// ParticipantsAppeared returns a channel for one receiver. It has a value once Participants may return more than before.
func (s *Store) ParticipantsAppeared() <-chan struct{} { return s.locks.appeared }

// AwaitLocks is for a read that was answered with wire.FlagLocked. It completes the request with OK once the read may run
// again, or with the response that ends it. op must not change until then. If the response also has wire.FlagDue, the read waits
// for a log entry, such as the removal of expired rows, and op.Began must be a.Arg before it runs again.
func (s *Store) AwaitLocks(op *wire.Op, resp *wire.Response, req ReadRequest) {
	if resp.Flags&wire.FlagDue != 0 {
		s.awaitExpiry(op, resp, req)
		return
	}
	r := s.replicas.serving(op.Shard)
	if r == nil {
		req.Waiter.Complete(req.Req, s.absentFor(op))
		return
	}
	r.isolation.Await(op, req.waiting(op.Version))
}

// waiting returns a read as it waits for locks at an epoch.
func (req *ReadRequest) waiting(epoch uint64) isolation.Request {
	return isolation.Request{Epoch: epoch, ID: req.Req, Deadline: req.Deadline, Waiter: req.Waiter}
}

// Coordinates reports whether this store is the one to coordinate a Transact: it leads the shard of its key. If not, it
// returns the response that sends the client on.
func (s *Store) Coordinates(op *wire.Op) (wire.Response, bool) {
	r := s.replicas.serving(op.Shard)
	switch {
	case r == nil:
		return s.absentFor(op), false
	case !r.serves(op, op.Version):
		return r.mismatchOf(op), false
	case !r.lead.Load().leads:
		return r.notLeader(), false
	}
	return wire.Response{}, true
}

// LockWaiter is a request in the queue for the locks of a shard.
type LockWaiter struct {
	isolation.Place
	For time.Duration // since it came, or since it got its lock
}

func (r *replica) lockWaiters() (out []LockWaiter) {
	for _, p := range r.isolation.Places() {
		out = append(out, LockWaiter{Place: p, For: r.store.clock.Boot() - p.Since})
	}
	return out
}
