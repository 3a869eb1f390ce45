package engine

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/clock"
)

// Commits. Every commit goes the same way: the batch enters the write-ahead log's buffer and Pebble's memtable without waiting,
// and is visible then. A synced one stands in the sync waiter's queue until its record is durable. One goroutine syncs for
// them in order and runs their callbacks, so there is one place that sees a failed sync, one place that knows the oldest
// unfinished one, and a group commit hands back all its batches in one go. The log is ours (wal.go), or Pebble's in a store
// that an older release may still take back.

// NewBatch returns an empty batch from a pool. Batch.Close puts it back.
func (e *Engine) NewBatch() *Batch { return e.batches.Get() }

// Commit writes the batch and returns when it is visible to reads and, with sync, durable. The batch stays the
// caller's. An error means that the batch was invalid (nothing written; see Batch) or, wrapping ErrStopped, that the
// store has failed: then nothing can be said about the batch, and Options.Fatal has been called.
func (e *Engine) Commit(b *Batch, sync bool) error {
	if !sync {
		if err := e.check(b); err != nil || b.Empty() {
			return err
		}
		if _, err := e.write(batch.Raw(b), false); err != nil {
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
		if it, err = e.write(batch.Raw(b), true); err != nil {
			return err
		}
	}
	it.done, it.start, it.data = done, start, len(batch.Raw(b).LogOps) > 0 || batch.Raw(b).HasKeys()
	e.syncs.push(it)
	return nil
}

// write logs a batch and makes it visible. With sync it returns what to wait for.
func (e *Engine) write(w *batch.Writes, sync bool) (it syncItem, err error) {
	e.wal.awaitRoom()
	e.wal.commits.RLock()
	defer e.wal.commits.RUnlock() // also if Pebble gives up, which ends this goroutine
	if e.wal.on.Load() {
		var due bool
		if it.pos, due, err = e.wal.append(w); due && !sync {
			e.syncs.push(syncItem{pos: it.pos, start: e.state.Now()})
		}
	} else if w.StoreLogOps(); sync {
		it.b = w.Pebble()
	}
	if err == nil && (it.b != nil || w.HasKeys()) {
		turn, tracked := e.gaps.Begin(w.Keys), e.trackers.begin(w.Keys)
		e.rows.Begin(&w.Changed)
		if it.b != nil {
			err = e.db.ApplyNoSyncWait(w.Keys, pebble.Sync)
		} else {
			err = e.db.Apply(w.Keys, pebble.NoSync)
		}
		if err == nil {
			e.rows.End(&w.Changed)
			e.gaps.End(turn)
			e.trackers.end(tracked)
			e.heads.NoteDeleted(w.Deleted)
			e.expiries.committed(w)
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
	return b.Err()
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
	if err := batch.Raw(b).Pebble().LogData(nil, nil); err != nil {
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
