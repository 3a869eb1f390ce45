package engine

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
)

// Commits. Every commit goes the same way: the batch enters the write-ahead log's buffer and Pebble's memtable without waiting,
// and is visible then. A synced one stands in the sync waiter's queue until its record is durable. One goroutine syncs for
// them in order and runs their callbacks, so there is one place that sees a failed sync, one place that knows the oldest
// unfinished one, and a group commit hands back all its batches in one go. The log is ours (wal.go), or Pebble's in a store
// that an older release may still take back.

// Commit writes the batch and returns when it is visible to reads and, with sync, durable. The batch stays the
// caller's. An error means that the batch was invalid (nothing written; see Batch) or, wrapping ErrStopped, that the
// store has failed: then nothing can be said about the batch, and Options.Fatal has been called.
func (e *Engine) Commit(b *Batch, sync bool) error {
	if !sync {
		if err := e.check(b); err != nil || b.Empty() {
			return err
		}
		if _, err := e.write(b, false); err != nil {
			return err
		}
		e.metrics.unsyncedBatches.Inc()
		e.metrics.unsyncedBatchBytes.Add(float64(b.Len()))
		return nil
	}
	done := make(chan struct{})
	if err := e.commitAsync(b, func() { close(done) }); err != nil {
		return err
	}
	select {
	case <-done:
		return nil
	case <-e.state.Failed():
		return e.state.StopErr()
	}
}

// CommitAsync writes the batch, which is visible when it returns, and calls done on the sync waiter's goroutine once it
// is durable. Callbacks run in the order in which one caller committed; done must not block. The batch is the engine's
// until done is called, which may Reset or Close it. If the store fails, Options.Fatal is called and done never is.
func (e *Engine) CommitAsync(b *Batch, done func()) {
	if err := e.commitAsync(b, done); err != nil {
		// An invalid batch is a bug above; it must not pass for durable, and there is nobody to return it to.
		e.state.Fail(fmt.Errorf("commit batch: %w", err))
	}
}

func (e *Engine) commitAsync(b *Batch, done func()) error {
	if err := e.check(b); err != nil {
		return err
	}
	start := e.state.Now()
	e.metrics.syncedBatches.Inc()
	e.metrics.syncedBatchBytes.Add(float64(b.Len()))
	var it syncItem
	if !b.Empty() {
		var err error
		if it, err = e.write(b, true); err != nil {
			return err
		}
	}
	it.done, it.start, it.data = done, start, len(b.logOps) > 0 || b.hasKeys()
	e.syncs.push(it)
	return nil
}

// write logs a batch and makes it visible. With sync it returns what to wait for.
func (e *Engine) write(b *Batch, sync bool) (it syncItem, err error) {
	e.wal.awaitRoom()
	e.wal.commits.RLock()
	defer e.wal.commits.RUnlock() // also if Pebble gives up, which ends this goroutine
	if e.wal.on.Load() {
		var due bool
		if it.pos, due, err = e.wal.append(b); due && !sync {
			e.syncs.push(syncItem{pos: it.pos, start: e.state.Now()})
		}
	} else if b.storeLogOps(); sync {
		it.b = b.pb()
	}
	if err == nil && (it.b != nil || b.hasKeys()) {
		turn, tracked := e.gaps.begin(b.b), e.trackers.begin(b.b)
		e.rows.begin(&b.changed)
		if it.b != nil {
			err = e.db.ApplyNoSyncWait(b.b, pebble.Sync)
		} else {
			err = e.db.Apply(b.b, pebble.NoSync)
		}
		if err == nil {
			e.rows.end(&b.changed)
			e.gaps.end(turn)
			e.trackers.end(tracked)
			e.heads.noteDeleted(b.deleted)
			e.expiries.committed(b)
			e.reclaimer.noteWrite()
		}
	}
	if err != nil {
		e.state.Fail(fmt.Errorf("commit batch: %w", err))
		return it, e.state.StopErr()
	}
	return it, nil
}

func (e *Engine) check(b *Batch) error {
	if e.state.Stopped() {
		return e.state.StopErr()
	}
	return b.err
}

// SyncAge returns for how long the oldest unfinished sync, or probe of the log, has been under way, or commits have been
// waiting for a flush; 0 if nothing waits.
func (e *Engine) SyncAge() time.Duration {
	now := e.state.Now()
	age := func(start int64) time.Duration {
		if start == 0 {
			return 0
		}
		return max(now-time.Duration(start), 1)
	}
	return max(age(e.syncs.oldest.Load()), age(e.probe.started.Load()), age(e.stallStart.Load()), age(e.wal.stalled.Load()))
}

// syncItem is a batch whose sync has not been seen yet. An empty batch has neither pos nor b, and only keeps its place in the
// order.
type syncItem struct {
	pos   walPos        // behind it in our log
	b     *pebble.Batch // if it is in Pebble's
	done  func()        // nil if nobody waits
	start time.Duration
	data  bool // it is more than a probe
}

// syncWaiter waits for syncs, in order.
type syncWaiter struct {
	e        *Engine
	oldest   atomic.Int64 // start of the oldest unfinished sync, 0 none
	finished atomic.Int64 // when a sync last ended well
	joined   chan struct{}

	mu struct {
		sync.Mutex
		wake   *sync.Cond
		queue  []syncItem
		busy   bool // the goroutine is on a part of the queue that it took
		closed bool
	}
}

func (w *syncWaiter) start(e *Engine) {
	w.e = e
	w.joined = make(chan struct{})
	w.mu.wake = sync.NewCond(&w.mu)
	w.finished.Store(int64(e.state.Now()))
	go w.run()
}

func (w *syncWaiter) push(it syncItem) {
	w.mu.Lock()
	w.mu.queue = append(w.mu.queue, it)
	first := len(w.mu.queue) == 1
	if first && !w.mu.busy {
		w.oldest.Store(int64(it.start))
	}
	w.mu.Unlock()
	if first {
		w.mu.wake.Signal()
	}
}

// close waits until everything queued is durable, or given up after a failure, and joins the goroutine.
func (w *syncWaiter) close() {
	w.mu.Lock()
	w.mu.closed = true
	w.mu.Unlock()
	w.mu.wake.Signal()
	if w.e.state.PebbleDead() {
		return // it may wait for a sync that never ends
	}
	<-w.joined
}

func (w *syncWaiter) run() {
	defer close(w.joined)
	var taken []syncItem
	for {
		w.mu.Lock()
		w.mu.busy = false
		if len(w.mu.queue) == 0 {
			w.oldest.Store(0)
		}
		for len(w.mu.queue) == 0 && !w.mu.closed {
			w.mu.wake.Wait()
		}
		taken, w.mu.queue = w.mu.queue, taken[:0]
		w.mu.busy = true
		w.mu.Unlock()
		if len(taken) == 0 {
			return
		}
		for i := range taken {
			w.finish(&taken[i])
		}
		clear(taken) // lets go of batches and callbacks
	}
}

// finish waits for one sync and hands the batch back. After a failure nothing is handed back any more, not even what
// Pebble calls synced: the process is about to end, and its successor decides from what is on disk.
func (w *syncWaiter) finish(it *syncItem) {
	w.oldest.Store(int64(it.start))
	if d := storefs.LogSyncDelay(w.e.opts.FS); d > 0 && walPos(w.e.wal.synced.Load()) < it.pos {
		select {
		case <-time.After(d):
		case <-w.e.state.Closing():
		}
	}
	w.e.wal.syncTo(it.pos)
	if it.b != nil {
		if err := it.b.SyncWait(); err != nil {
			w.e.state.Fail(fmt.Errorf("sync of the write-ahead log: %w", err))
		}
	}
	if w.e.state.Stopped() {
		return
	}
	now := w.e.state.Now()
	w.finished.Store(int64(now))
	if it.data {
		w.e.witness.committed.Store(true)
	}
	if it.done != nil {
		w.e.metrics.commitSeconds.Observe((now - it.start).Seconds())
		it.done()
	}
}

// probe tests an idle log: being alive means having synced recently (rule L2). It also catches a commit pipeline that
// is stuck before the log, where no sync is queued at all.
type probe struct {
	e       *Engine
	started atomic.Int64            // start of the probe under way, 0 none
	asked   chan chan time.Duration // by MeasureSync
	stop    chan struct{}
	joined  chan struct{}
}

func (p *probe) start(e *Engine) {
	p.e, p.stop, p.joined = e, make(chan struct{}), make(chan struct{})
	p.asked = make(chan chan time.Duration)
	if e.opts.ProbeInterval < 0 {
		close(p.joined)
		return
	}
	go p.run()
}

func (p *probe) close() {
	close(p.stop)
	if p.e.state.PebbleDead() {
		return // it may be inside Pebble
	}
	<-p.joined
}

func (p *probe) run() {
	defer close(p.joined)
	tick := time.NewTimer(clock.UntilAligned(p.e.opts.ProbeInterval))
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			p.e.space.poll() // first: on a full disk the probe may wait
			p.e.witness.tick()
			p.poll()
			tick.Reset(clock.UntilAligned(p.e.opts.ProbeInterval))
		case took := <-p.asked:
			if from := p.e.state.Now(); p.sync() {
				took <- p.e.state.Now() - from
			}
		case <-p.stop:
			return
		case <-p.e.state.Failed():
			return
		}
	}
}

// poll syncs if no sync has ended for an interval.
func (p *probe) poll() (worked bool) {
	now := p.e.state.Now()
	if now-time.Duration(p.e.syncs.finished.Load()) < p.e.opts.ProbeInterval {
		return false
	}
	p.sync()
	return true
}

// sync writes a record that exists in the log only, and waits until it is durable.
func (p *probe) sync() (ok bool) {
	p.started.Store(int64(p.e.state.Now()))
	defer p.started.Store(0)
	b := p.e.NewBatch()
	if err := b.pb().LogData(nil, nil); err != nil {
		b.Close()
		return false
	}
	if p.e.Commit(b, true) != nil {
		return false
	}
	b.Close()
	p.e.metrics.probes.Inc()
	return true
}

// MeasureSync returns how long a small synced write to the log takes now. The probe makes the write, so that a stalled disk
// holds the caller only until ctx ends. It fails if the engine has stopped or has no probe (Options.ProbeInterval).
func (e *Engine) MeasureSync(ctx context.Context) (time.Duration, error) {
	ask, took := e.probe.asked, make(chan time.Duration, 1)
	for {
		select {
		case ask <- took:
			ask = nil
		case d := <-took:
			return d, nil
		case <-e.probe.joined:
			return 0, errors.New("measure a sync: the probe of the disk does not run")
		case <-ctx.Done():
			return 0, fmt.Errorf("a sync has not ended: %w", ctx.Err())
		}
	}
}

const (
	batchInitialBytes  = 64 << 10 // one pass of a worker, usually
	batchRetainedBytes = 8 << 20  // larger buffers go back to the collector
)

// Batch collects writes that become visible together and survive a crash together. Later writes win over earlier ones
// to the same key. It belongs to one goroutine at a time; between CommitAsync and its done callback it belongs to the
// engine. The first invalid write is remembered and returned by the commit, which then writes nothing.
type Batch struct {
	e   *Engine
	b   *pebble.Batch // nil until first used
	err error
	// changed are the rows whose gates the commit closes: all of Put, Delete and DeleteRange.
	changed  rowChanges
	deleted  int            // routing keys
	expired  []expiredRange // of those
	earliest uint64         // expiry that it enters into the index; 0: none
	logOps   []logOp        // they take effect behind all other writes
	logBytes int            // of their entries, with the keys that they would have
	refs     []valueRef     // ascending
}

// NewBatch returns an empty batch from the pool. Close puts it back.
func (e *Engine) NewBatch() *Batch { return e.batches.Get().(*Batch) }

func (b *Batch) pb() *pebble.Batch {
	if b.b == nil {
		b.b = b.e.db.NewBatch(pebble.WithInitialSizeBytes(batchInitialBytes),
			pebble.WithMaxRetainedSizeBytes(batchRetainedBytes))
	}
	return b.b
}

// Len returns the size of the batch in bytes, raft entries included; a small number for an empty one.
func (b *Batch) Len() int {
	if b.b == nil {
		return b.logBytes
	}
	return b.logBytes + b.b.Len()
}

// Empty reports whether nothing has been written to the batch.
func (b *Batch) Empty() bool { return len(b.logOps) == 0 && (b.b == nil || b.b.Empty()) }

// hasKeys reports whether the batch changes anything in Pebble.
func (b *Batch) hasKeys() bool { return b.b != nil && b.b.Count() > 0 }

// Err returns the first invalid write.
func (b *Batch) Err() error { return b.err }

// Reset empties the batch for its next use and keeps its memory, up to 8 MiB.
func (b *Batch) Reset() {
	b.err, b.deleted, b.expired, b.earliest = nil, 0, nil, 0
	b.changed.reset()
	clear(b.logOps)
	b.logOps, b.logBytes, b.refs = b.logOps[:0], 0, b.refs[:0]
	if b.b != nil {
		b.b.Reset()
	}
}

// Close resets the batch and puts it back into the pool. It must not be used afterwards.
func (b *Batch) Close() {
	if b.e.state.Stopped() {
		return // Pebble may still have it
	}
	b.Reset()
	b.e.batches.Put(b)
}

func (b *Batch) invalid(err error) {
	if b.err == nil {
		b.err = err
	}
}

// set reserves a record and returns its key and value, to be filled before the next write to the batch.
func (b *Batch) set(keyLen, valueLen int) (key, value []byte) {
	op := b.pb().SetDeferred(keyLen, valueLen)
	key, value = op.Key, op.Value
	if err := op.Finish(); err != nil { // cannot happen without an index
		b.invalid(err)
	}
	return key, value
}

func (b *Batch) deleteLocal(key []byte) {
	op := b.pb().DeleteDeferred(len(key))
	copy(op.Key, key)
	if err := op.Finish(); err != nil {
		b.invalid(err)
	}
}

func (b *Batch) deleteRange(lo, hi []byte) {
	if string(hi) > string([]byte{layout.DataStart}) {
		b.changeRange(lo, hi)
	}
	op := b.pb().DeleteRangeDeferred(len(lo), len(hi))
	copy(op.Key, lo)
	copy(op.Value, hi)
	if err := op.Finish(); err != nil {
		b.invalid(err)
	}
}

// Put stores a value under a routing key. The top bit of h.Flags must be clear.
func (b *Batch) Put(key []byte, h ValueHeader, value []byte) { b.put(key, h, value) }

// put returns where the value ends in the batch, 0 if the write is invalid.
func (b *Batch) put(key []byte, h ValueHeader, value []byte) (end int) {
	if !layout.IsDataKey(key) || h.Flags&layout.FlagExpiry != 0 {
		b.invalid(fmt.Errorf("put %x, flags %#x: %w", key, h.Flags, ErrInvalidKey))
		return 0
	}
	b.change(key)
	k, v := b.set(len(key), layout.ValueLen(h, len(value)))
	copy(k, key)
	layout.PutValue(v, h, value)
	end = b.b.Len()
	if h.Expiry != 0 {
		b.index(Expiring{h.Expiry, key})
	}
	return end
}

// Delete removes a routing key, whether it exists or not.
func (b *Batch) Delete(key []byte) {
	if !layout.IsDataKey(key) {
		b.invalid(fmt.Errorf("delete %x: %w", key, ErrInvalidKey))
		return
	}
	b.change(key)
	b.deleted++
	b.deleteLocal(key)
}

// change notes that the row of a routing key changes.
func (b *Batch) change(key []byte) {
	if len(b.e.rows.stripes) > 0 {
		b.changed.hashes = append(b.changed.hashes, b.e.rows.hash(key))
	}
}

// changeRange notes that the rows in [lo, hi) change.
func (b *Batch) changeRange(lo, hi []byte) {
	switch ch := &b.changed; {
	case len(b.e.rows.stripes) == 0 || ch.all:
	case len(ch.ranges) == maxRanges:
		ch.all, ch.ranges = true, nil
	default:
		ch.ranges = append(ch.ranges, [2]string{string(lo), string(hi)})
	}
}

// DeleteRange removes the routing keys in [lo, hi), both in one data family; hi may be the family's end.
func (b *Batch) DeleteRange(lo, hi []byte) {
	if !layout.IsDataKey(lo) || string(lo) >= string(hi) || string(hi) > string([]byte{lo[0] + 1}) {
		b.invalid(fmt.Errorf("delete range [%x, %x): %w", lo, hi, ErrInvalidKey))
		return
	}
	if len(hi) == len(lo)+1 && hi[len(lo)] == 0 && string(hi[:len(lo)]) == string(lo) {
		b.Delete(lo) // one key: no walk over the row cache, and no range for every read to look at
		return
	}
	b.deleteRange(lo, hi)
}

// SetHardState stores a replica's term, vote and commit index.
func (b *Batch) SetHardState(shard base.ShardID, h raftpb.HardState) {
	k, v := b.set(layout.StateKeyLen, layout.HardLen)
	layout.PutStateKey(k, shard, layout.RaftHard)
	layout.PutHard(v, h)
}

// SetTruncated stores where a replica's log starts. It deletes nothing; Log.Truncate does both.
func (b *Batch) SetTruncated(shard base.ShardID, t TruncatedState) {
	if err := layout.CheckConf(&t.Conf); err != nil {
		b.invalid(fmt.Errorf("truncated state of %s: %w", shard, err))
		return
	}
	k, v := b.set(layout.StateKeyLen, layout.TruncLen(&t))
	layout.PutStateKey(k, shard, layout.RaftTruncated)
	layout.PutTruncated(v, &t)
}

// SetApplied stores a replica's applied state; it belongs in the batch of the effects it speaks of.
func (b *Batch) SetApplied(shard base.ShardID, a *AppliedState) {
	if err := layout.CheckApplied(a); err != nil {
		b.invalid(fmt.Errorf("applied state of %s: %w", shard, err))
		return
	}
	if a.EndSince > 0 && !b.e.opts.Gate.Allows(clusterversion.V2) {
		older := *a
		older.EndSince = 0
		a = &older
	}
	k, v := b.set(layout.ShardKeyLen, layout.AppliedLen(a))
	layout.PutShardKey(k, layout.SpanApplied, shard)
	layout.PutApplied(v, a)
}

// SetMark stores a replica mark.
func (b *Batch) SetMark(shard base.ShardID, m ReplicaMark) {
	if err := layout.CheckMark(m); err != nil {
		b.invalid(fmt.Errorf("shard %s: %w", shard, err))
		return
	}
	k, v := b.set(layout.ShardKeyLen, layout.MarkLen)
	layout.PutShardKey(k, layout.SpanMark, shard)
	layout.PutMark(v, m)
}

// SetDescriptor stores the descriptor of a shard with a replica here.
func (b *Batch) SetDescriptor(d *base.Descriptor) {
	if err := d.Validate(); err != nil {
		b.invalid(err)
		return
	}
	enc := d.Append(make([]byte, 0, 128)) // rare: splits, merges and conf changes
	k, v := b.set(layout.ShardKeyLen, len(enc))
	layout.PutShardKey(k, layout.SpanDesc, d.Shard)
	copy(v, enc)
}
