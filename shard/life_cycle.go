package shard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

// The life cycle of a replica on a store, as its id record records it (rule I1):
//
//	absent --message--> uninitialised --snapshot, Create--> initialised --conf change, proof--> removed
//	   \--------------------- snapshot, Create -------------/                the id record stays, ids below it never return
//
// Each arrow is a boundary step, and each step has the same stages. Reserve: nobody else may change the shard or take
// its range in the meantime. Park: the replicas that the step touches are parked on their own workers, one after the
// other in the order of their shards (rule I7). A parked replica has no Ready in flight, and its apply queue is empty.
// Commit: one synced batch, or one ingest. Publish: the maps change, and the worker replaces the old replica object by
// the new one. A crash before Commit leaves the old state, and a crash after it leaves what boot then loads.
//
// A replica object never changes from uninitialised to initialised, and a snapshot never changes the state under one:
// the object is replaced. Whoever still holds the old object finds its inbox closed.
//
// Commit and Publish run on one goroutine of the store, so that the sync of a removal does not delay the groups of a
// worker. Snapshots have another goroutine (life_snapshot.go), so that an ingest does not delay the other steps.

// lifecycle creates, replaces and removes replicas. It holds the queue of the life-cycle goroutine.
type lifecycle struct {
	store *Store
	wake  chan struct{} // capacity 1

	// Guarded by Store.replicas.
	steps      map[base.ShardID]*boundary       // the running boundary step of a shard
	tombstones map[base.ShardID]engine.IDRecord // cache of the id records of removed replicas

	mu struct {
		sync.Mutex
		jobs    []func()
		wanted  []newcomer
		asked   map[base.ShardID]struct{} // in wanted
		early   map[base.ShardID]*early   // messages for replicas that do not exist yet
		commits int                       // running commits; each brings a job
		closed  bool
	}
}

func (l *lifecycle) init(s *Store) {
	l.store = s
	l.wake = make(chan struct{}, 1)
	l.steps = make(map[base.ShardID]*boundary)
	l.tombstones = make(map[base.ShardID]engine.IDRecord)
	l.mu.asked = make(map[base.ShardID]struct{})
	l.mu.early = make(map[base.ShardID]*early)
}

// post queues a job. The job is dropped if the store has stopped, since all boundary steps have been ended then.
func (l *lifecycle) post(f func()) {
	l.mu.Lock()
	if !l.mu.closed {
		l.mu.jobs = append(l.mu.jobs, f)
	}
	l.mu.Unlock()
	ctxutil.Poke(l.wake)
}

func (l *lifecycle) close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.closed = true
	l.mu.jobs, l.mu.wanted = nil, nil
	clear(l.mu.early)
}

// busy reports whether there is a job, or a running commit is about to bring one.
func (l *lifecycle) busy() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return !l.mu.closed && (l.mu.commits > 0 || len(l.mu.jobs) > 0 || len(l.mu.wanted) > 0)
}

// poll runs the queued jobs and reports whether there were any.
func (l *lifecycle) poll() (worked bool) {
	l.mu.Lock()
	jobs, wanted := l.mu.jobs, l.mu.wanted
	l.mu.jobs, l.mu.wanted = nil, nil
	clear(l.mu.asked)
	l.mu.Unlock()
	for _, f := range jobs {
		f()
	}
	if len(wanted) > 0 {
		l.createUninitialised(wanted)
	}
	return len(jobs)+len(wanted) > 0
}

// runQueue calls poll until ctx ends. Whenever poll has found no work, it waits for wake.
func runQueue(ctx context.Context, poll func() (worked bool), wake <-chan struct{}) {
	for ctx.Err() == nil {
		if poll() {
			continue
		}
		ctxutil.Await(ctx, wake)
	}
}

// commitBoundary commits a batch with a sync and then runs f on the life-cycle goroutine. It returns an error if the
// batch is invalid; nothing is written then. If the disk fails, the process ends and f never runs.
func (l *lifecycle) commitBoundary(b *engine.Batch, f func()) error {
	if err := b.Err(); err != nil {
		b.Close()
		return err
	}
	l.mu.Lock()
	l.mu.commits++
	l.mu.Unlock()
	l.store.engine.CommitAsync(b, func() {
		b.Close()
		l.mu.Lock()
		l.mu.commits--
		if !l.mu.closed {
			l.mu.jobs = append(l.mu.jobs, f)
		}
		l.mu.Unlock()
		ctxutil.Poke(l.wake)
	})
	return nil
}

// boundary is one creation, removal, split or similar step, from the reservation of its shards to its outcome.
type boundary struct {
	shards []base.ShardID   // reserved: nobody else changes these shards
	desc   *base.Descriptor // descriptor that is about to own its range here; nil: none
	ended  chan struct{}
	done   func(error) // the outcome, called once; nil if nobody waits

	// Guarded by Store.replicas.
	held      []*replica // parked for it
	working   bool       // past the point where it can be cancelled
	cancelled bool       // before it was working, so it never will be
	finished  bool
	behind    []func() // called on the life-cycle goroutine once the step has ended
}

func newBoundary(done func(error), d *base.Descriptor, shards ...base.ShardID) *boundary {
	return &boundary{shards: shards, desc: d, ended: make(chan struct{}), done: done}
}

// conflictLocked returns a running boundary step that touches one of op's shards or its range, or nil.
func (l *lifecycle) conflictLocked(op *boundary) *boundary {
	for _, id := range op.shards {
		if o := l.steps[id]; o != nil {
			return o
		}
	}
	if op.desc != nil {
		for _, o := range l.steps {
			if o.desc != nil && o.desc.Overlaps(op.desc) {
				return o
			}
		}
	}
	return nil
}

func (l *lifecycle) reserveLocked(op *boundary) {
	for _, id := range op.shards {
		l.steps[id] = op
	}
}

// beginBoundary takes a boundary step past the point where it can be cancelled. It returns false if the step was
// cancelled before.
func (l *lifecycle) beginBoundary(op *boundary) bool {
	l.store.replicas.Lock()
	defer l.store.replicas.Unlock()
	if op.cancelled || op.finished {
		return false
	}
	op.working = true
	return true
}

// cancelBoundary ends a boundary step, unless it has begun to change something.
func (l *lifecycle) cancelBoundary(op *boundary, err error) {
	l.store.replicas.Lock()
	cancelled := !op.working
	op.cancelled = cancelled
	l.store.replicas.Unlock()
	if cancelled {
		l.endBoundary(op, err)
	}
}

// endBoundary releases everything that a boundary step holds and reports its outcome. Only the first call counts.
func (l *lifecycle) endBoundary(op *boundary, err error) {
	s := l.store
	s.replicas.Lock()
	if op.finished {
		s.replicas.Unlock()
		return
	}
	op.finished = true
	for _, id := range op.shards {
		if l.steps[id] == op {
			delete(l.steps, id)
		}
	}
	held, behind := op.held, op.behind
	op.held, op.behind = nil, nil
	s.replicas.Unlock()
	for _, r := range held {
		l.unpark(r)
	}
	for _, f := range behind {
		l.post(f)
	}
	close(op.ended)
	if op.done != nil {
		op.done(err)
	}
}

// whenParked parks the replicas of a step, and then uses post to run work, unless the step was cancelled in the meantime. If one
// of the replicas is gone, the step ends with the error gone, which may be nil.
func (l *lifecycle) whenParked(op *boundary, rs []*replica, post func(func()), gone error, work func()) {
	l.parkAll(op, rs, func(ok bool) {
		post(func() {
			if !ok {
				l.endBoundary(op, gone)
			} else if l.beginBoundary(op) {
				work()
			}
		})
	})
}

// parkAll parks replicas one after the other and then calls f. The caller has sorted them by shard. f gets false if one
// of them has ended in the meantime. f runs on a worker or within this call, and must not block.
func (l *lifecycle) parkAll(op *boundary, rs []*replica, f func(ok bool)) {
	if len(rs) == 0 {
		f(true)
		return
	}
	r := rs[0]
	l.park(r, func(ok bool) {
		if !ok {
			f(false)
			return
		}
		l.store.replicas.Lock()
		late := op.finished
		if !late {
			op.held = append(op.held, r)
		}
		l.store.replicas.Unlock()
		if late {
			l.unpark(r) // the step was cancelled in the meantime
			return
		}
		l.parkAll(op, rs[1:], f)
	})
}

// park stops a replica and then calls f on its worker. By then no Ready is in flight, the apply queue is empty or
// halted at a boundary entry, and nothing is stepped until unpark. Until then raft group and log belong to the caller.
// If the replica has ended, f gets false, maybe within this call. Only one boundary step can park a replica at a time,
// since it has reserved the shard.
func (l *lifecycle) park(r *replica, f func(ok bool)) {
	r.in.Lock()
	gone := r.in.gone
	if !gone {
		r.in.park = f
		r.in.parking.Store(true)
	}
	r.in.Unlock()
	if gone {
		f(false)
		return
	}
	l.store.pool.Enqueue(uint64(r.shard))
}

// unpark lets a parked replica go on.
func (l *lifecycle) unpark(r *replica) {
	w := l.store.workerOf(r.shard)
	w.mu.Lock()
	w.mu.released = append(w.mu.released, r)
	w.mu.Unlock()
	l.store.pool.Enqueue(w.control)
}

// tryPark parks the replica if that was asked for and is possible now. It returns true if the replica must not be
// stepped. The replica has no Ready in flight, or has ended.
func (w *worker) tryPark(r *replica) bool {
	if !r.in.parking.Load() {
		return false
	}
	if !r.applyQueue.isIdle() {
		r.applyQueue.wakeWorker.Store(true) // apply wakes us
		r.applyDeferred()
		if !r.applyQueue.isIdle() {
			return true
		}
	}
	r.in.Lock()
	f := r.in.park
	r.in.park = nil
	r.in.parking.Store(false)
	r.in.Unlock()
	if f == nil {
		return false
	}
	w.parkAtPassEnd(r, func() { f(true) })
	return true
}

// tryParkHalted parks a replica whose Ready waits for a conf change that stands behind the boundary entry at which
// apply has halted. The step that wants to park it may hold what the boundary entry waits for. The Ready is synced and
// its messages are sent, so only the conf change is open. It is applied once the replica goes on, or never if the
// replica is replaced.
func (w *worker) tryParkHalted(r *replica) {
	if !r.worker.synced() || !r.in.parking.Load() {
		return
	}
	r.applyQueue.wakeWorker.Store(true) // the halt wakes us
	if r.applyQueue.halted.Load() {
		w.tryPark(r)
	}
}

// parkAtPassEnd stops the replica and calls f at the end of the pass. By then everything that this worker has written
// about the replica is in the engine's log, and the writes of f's step come after it.
func (w *worker) parkAtPassEnd(r *replica, f func()) {
	r.worker.life.to(r.worker.life | lifeParked)
	w.onParked = append(w.onParked, f)
}

// retirement is a replaced or removed replica object that its worker must shut down.
type retirement struct {
	r      *replica
	code   wire.Code // for requests that never were proposed
	reason string
	err    error // for who waits for a transfer
}

// retire ends a replica object for good on its worker, since the replica was removed or another object has taken its
// place.
func (w *worker) retire(l *retirement) {
	r := l.r
	if w.byShard[uint64(r.shard)] == r {
		delete(w.byShard, uint64(r.shard))
		w.replicas = slices.DeleteFunc(w.replicas, func(o *replica) bool { return o == r })
	}
	r.dispose(l.code, l.reason, l.err)
	r.applyQueue.close(r, l.reason)
	w.logs.total -= r.worker.logSeen
	w.logs.setBacklog(r, 0)
	r.worker.life.to(r.worker.life | lifeRetired)
	if r.worker.rn != nil {
		r.worker.log.Close() // its share of the entry cache
		r.worker.rn, r.worker.ready, r.worker.held = nil, inflightReady{}, nil
		r.worker.dropSending()
		r.worker.notices = nil
	}
	r.in.Lock()
	r.in.gone = true
	f := r.in.park
	r.in.park = nil
	r.in.Unlock()
	if f != nil {
		w.onParked = append(w.onParked, func() { f(false) })
	}
}

// publish makes a replica visible to callers and to its worker. It takes the place of old, if that is not nil.
func (l *lifecycle) publish(r, old *replica, reason string) {
	s := l.store
	s.replicas.Lock()
	cause := wire.LossMoved
	if old == nil { // the store has loaded it, or it has no rows yet
		cause = wire.LossRestart
	}
	s.feeds.invalidateHistoryLocked(r, cause)
	l.publishLocked(r, old, reason)
	s.replicas.Unlock()
	s.pool.EnqueueMany([]uint64{s.workerOf(r.shard).control, uint64(r.shard)})
}

func (l *lifecycle) publishLocked(r, old *replica, reason string) {
	s := l.store
	s.replicas.byShard[r.shard] = r
	s.replicas.count.Store(int64(len(s.replicas.byShard)))
	s.replicas.ranges.add(r)
	s.peerStores.changed()
	s.changes.markUrgent(r)
	if s.suspects.isSuspect(r, s.suspects.silence()) {
		s.suspects.add(r)
	}
	delete(l.tombstones, r.shard)
	w := s.workerOf(r.shard)
	w.mu.Lock()
	defer w.mu.Unlock()
	if old != nil {
		// NotLeader makes clients try again; they find the new object or the leader.
		w.mu.retiring = append(w.mu.retiring, retirement{r: old, code: wire.NotLeader, reason: reason,
			err: &NotLeaderError{Shard: r.shard}})
	}
	w.mu.created = append(w.mu.created, r)
}

// Creation of the first replicas of a shard. Reserve: id record and overlaps are checked, and the range is taken. Park: a
// message of a quicker store may have created the replica already, uninitialised; its lease grant, term and vote are
// kept. Commit: one synced batch with the whole first state. Publish: requests and messages find the replica. After a
// crash between Commit and Publish boot finds the replica, and a repeated Create finds it done.

// initialTimestamp is the version of a shard's first data, the same on every replica.
const initialTimestamp = 1

// Create creates this store's replica of a new shard on stable storage, with data as its first rows. Their routing keys
// must be inside the range. Create is idempotent: a replica that exists under the id that d gives this store is left as
// it is, unless it is uninitialised. With campaign set, the replica campaigns at once. Errors: *ReplicaIDError,
// *OverlapError, ErrStopping, a descriptor that does not list this store, or the engine's.
func (s *Store) Create(d *base.Descriptor, data []engine.KV, campaign bool) error {
	if err := d.Validate(); err != nil {
		return fmt.Errorf("create replica: %w", err)
	}
	self, ok := d.ReplicaOn(s.cfg.Store)
	if !ok {
		return fmt.Errorf("create replica: %s does not list store %s", d, s.cfg.Store)
	}
	for i := range data {
		if !d.Contains(data[i].Key) {
			return fmt.Errorf("create %s: first key %x is outside the range", d, data[i].Key)
		}
	}
	c := &creation{desc: d.Clone(), id: self.Replica, data: data, campaign: campaign}
	for {
		ch := make(chan error, 1)
		wait, err := s.lifecycle.create(c, func(err error) { ch <- err })
		switch {
		case err != nil:
			return err
		case wait == nil:
			return <-ch
		}
		<-wait // another step of the shard; then its outcome decides
	}
}

// creation is a first replica that is being created.
type creation struct {
	op       *boundary
	desc     *base.Descriptor
	id       base.ReplicaID
	data     []engine.KV
	campaign bool
	replaces *replica // uninitialised replica whose place it takes; nil: none
}

// create starts a creation. done is called once, unless create returns an error or another step of the shard to wait
// for.
func (l *lifecycle) create(c *creation, done func(error)) (wait <-chan struct{}, err error) {
	c.op = newBoundary(done, c.desc, c.desc.Shard)
	wait, exists, err := l.reserveCreation(c)
	switch {
	case err != nil || wait != nil:
		return wait, err
	case exists:
		l.endBoundary(c.op, nil)
		return nil, nil
	}
	if err := l.checkIDRecord(c.desc.Shard, c.id, c.replaces != nil); err != nil {
		l.endBoundary(c.op, err)
		return nil, nil
	}
	if c.replaces == nil {
		// This runs on the caller's goroutine: there is nothing to park, and no worker knows the replica yet.
		l.commitCreation(c)
		return nil, nil
	}
	// If the replica is gone, RemoveReplica has just removed it.
	l.whenParked(c.op, []*replica{c.replaces}, l.post, &NotFoundError{Shard: c.desc.Shard}, func() { l.commitCreation(c) })
	return nil, nil
}

// reserveCreation checks a creation against the replicas on this store, and reserves its shard and range.
func (l *lifecycle) reserveCreation(c *creation) (wait <-chan struct{}, exists bool, err error) {
	s := l.store
	s.replicas.Lock()
	defer s.replicas.Unlock()
	if s.replicas.stopped {
		return nil, false, ErrStopping
	}
	d := c.desc
	c.replaces = nil
	if o := l.steps[d.Shard]; o != nil {
		return o.ended, false, nil
	}
	if r := s.replicas.byShard[d.Shard]; r != nil {
		switch {
		case r.id != c.id:
			return nil, false, &ReplicaIDError{Shard: d.Shard, Replica: c.id, Have: r.id, Next: r.id + 1}
		case !r.uninitialised():
			return nil, true, nil
		}
		c.replaces = r
	}
	var old *base.Descriptor
	s.replicas.ranges.overlapping(d.Start, d.End, func(o *base.Descriptor) bool {
		old = o
		return false
	})
	if old != nil {
		return nil, false, &OverlapError{New: d, Old: old}
	}
	if o := l.conflictLocked(c.op); o != nil {
		return nil, false, &OverlapError{New: d, Old: o.desc}
	}
	l.reserveLocked(c.op)
	return nil, false, nil
}

// commitCreation writes the first state. It keeps the term and the vote of an uninitialised replica.
func (l *lifecycle) commitCreation(c *creation) {
	name := base.ReplicaName(c.desc.Shard, c.id)
	st := (&engine.SplitRight{Desc: c.desc, Replica: c.id, Timestamp: initialTimestamp}).State() // as CreateReplica writes it
	b := l.store.engine.NewBatch()
	b.CreateReplica(c.desc, c.id, initialTimestamp, c.data)
	if c.replaces != nil {
		if c.replaces.worker.rn == nil {
			b.Close()
			l.endBoundary(c.op, &FaultedError{Shard: c.desc.Shard, Replica: c.id, Reason: "the faulted replica must be removed first"})
			return
		}
		if have := c.replaces.worker.rn.BasicStatus().HardState; have.Term >= st.Hard.Term {
			st.Hard.Term, st.Hard.Vote = have.Term, have.Vote
			b.SetHardState(c.desc.Shard, st.Hard)
		}
		err := l.commitBoundary(b, func() { l.publishCreated(c, st) })
		if err != nil {
			l.endBoundary(c.op, fmt.Errorf("create replica %s: %w", name, err))
		}
		return
	}
	err := l.store.engine.Commit(b, true)
	b.Close()
	if err != nil {
		l.endBoundary(c.op, fmt.Errorf("create replica %s: %w", name, err))
		return
	}
	l.publishCreated(c, st)
}

// publishCreated publishes a replica whose first state is on disk.
func (l *lifecycle) publishCreated(c *creation, st engine.ReplicaState) {
	s := l.store
	r, err := l.newReplica(st)
	if err != nil {
		l.endBoundary(c.op, err)
		return
	}
	r.in.campaign = c.campaign
	r.worker.predecessor = c.replaces
	var inbox []raftwire.RaftMessage
	s.replicas.Lock()
	stopped := s.replicas.stopped
	if !stopped {
		inbox = l.takeInboxLocked(c.replaces)
		l.store.feeds.invalidateHistoryLocked(r, wire.LossMoved)
		l.publishLocked(r, c.replaces, "the shard was created")
	}
	s.replicas.Unlock()
	if stopped {
		l.endBoundary(c.op, ErrStopping) // durable, but nobody runs it in this incarnation
		return
	}
	s.metrics.created.Inc()
	s.log.Info("replica created", "replica", r.String(), "range", c.desc.String())
	s.pool.EnqueueMany([]uint64{s.workerOf(r.shard).control, uint64(r.shard)})
	l.endBoundary(c.op, nil)
	s.Step(inbox)
	l.stepEarly(r.shard)
}

// load builds the replicas that are on disk. It publishes none, so that a second try starts clean. If each is true, a
// log that does not fit its replica stops only that replica.
func (l *lifecycle) load(each bool) (all []*replica, err error) {
	states, err := l.store.engine.LoadReplicas()
	if err != nil {
		return nil, err
	}
	for _, st := range states {
		if st.IDs.ReplicaID == 0 {
			continue
		}
		r, err := l.newReplica(st) // without the lock: it may call Config.Fault
		if each && errors.Is(err, engine.ErrCorrupt) {
			st.Damage = err.Error()
			r, err = l.newReplica(st)
		}
		if err != nil {
			for _, r := range all {
				l.store.locks.close(r) // or the store would show their locks, and look after them, for ever
			}
			return nil, err
		}
		all = append(all, r)
	}
	return all, nil
}

// newReplica builds the replica of a stored state and does not publish it. Without a descriptor the replica is
// uninitialised. A panic of raft faults the replica.
func (l *lifecycle) newReplica(st engine.ReplicaState) (*replica, error) {
	s := l.store
	r := &replica{store: s, shard: st.Shard, id: st.IDs.ReplicaID, born: s.clock.Boot()}
	r.isolation.Init((*host)(r))
	r.load.Begin(r.born)
	r.desc.Store(st.Desc)
	r.leaseDesc.Store(st.Desc)
	r.applied.Store(st.Applied.Index)
	r.commit.Store(max(st.Hard.Commit, st.Applied.Index))
	r.state.applied = st.Applied
	r.setFrozen(st.Applied.Freeze)
	rw := &r.worker
	rw.term = st.Hard.Term
	r.vote.Store(st.Hard.Vote)
	conf := st.Applied.Conf // not all of st
	rw.conf = &conf
	rw.nonvoter = !votes(rw.conf, uint64(r.id))
	rw.history.reset(st.Applied.Index, rw.conf)
	if st.Desc != nil {
		r.machine = r.newMachine(st.Desc, st.Applied)
		rw.peers = make([]peer, 0, len(st.Desc.Replicas))
		for _, rep := range st.Desc.Replicas {
			rw.peers = append(rw.peers, peer{rep.Replica, rep.Store})
		}
	}
	r.lead.Store(&leadership{term: st.Hard.Term})
	log, err := s.engine.OpenLog(st)
	if err != nil {
		return nil, fmt.Errorf("load replica %s: %w", r, err)
	}
	log.SetSnapshot(r.offer)
	_, rw.confEntry = log.Bounds() // entries of an earlier incarnation may hold conf changes
	rw.keptCommit = st.Hard.Commit
	rw.log = log
	if st.Damage != "" {
		err = errors.New(st.Damage)
	} else if err = s.locks.load(r); err == nil {
		err = r.openRaft(st.Applied.Index)
	}
	log.Started()
	if err != nil {
		s.faults.fault(r, err.Error(), nil)
		r.dispose(wire.Failed, err.Error(), err)
	}
	return r, nil
}

// boot loads every replica that the id records list. Damage costs the replicas whose records are lost, not the store.
func (l *lifecycle) boot() error {
	s := l.store
	if files := s.engine.DamagedFiles(); len(files) > 0 {
		s.log.Warn("damaged files were found before this start; rewriting the data that is still readable", "files", files)
		if _, err := s.engine.Salvage(); err != nil {
			return err
		}
	}
	all, err := l.load(false)
	if errors.Is(err, engine.ErrCorrupt) {
		s.log.Error("some replica records are damaged; rewriting the store without those replicas", "reason", err)
		if _, serr := s.engine.Salvage(); serr != nil {
			return serr
		}
		all, err = l.load(true)
	}
	if err != nil {
		return err
	}
	for _, r := range all {
		if !r.startsQuiesced() {
			d := r.desc.Load()
			r.in.campaign = d != nil && r.worker.rn != nil && onlyVoter(d, r.id) // there is no leader that it could wait for
			l.publish(r, nil, "")
			continue
		}
		r.worker.activity.to(activityStarting)
		s.replicas.Lock()
		s.feeds.invalidateHistoryLocked(r, wire.LossRestart)
		l.publishLocked(r, nil, "")
		s.replicas.Unlock()
	}
	s.log.Info("store loaded", "store", s.cfg.Store, "replicas", len(all))
	for _, w := range s.workers {
		s.pool.Enqueue(w.control)
	}
	return nil
}
