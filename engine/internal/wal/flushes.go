package wal

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/lifecycle"
)

// FlushEpoch tells writes that have reached the tables from writes that are only in memtables. A write made while Now was n is in
// the tables once Flushed exceeds n. This is exact except for commits that race with a switch of memtables.
type FlushEpoch struct{ Now, Flushed uint64 }

// Flushes tracks Pebble's memtables through its events: each memtable begins with a new log, and a flush covers all memtables
// that were complete when it began. Flushes also reports a failed flush to waiters, whereas Pebble would silently retry.
type Flushes struct {
	state *lifecycle.State
	db    *pebble.DB

	current, begun, flushed atomic.Uint64 // epochs

	bursts bursts

	mu      sync.Mutex
	waiters map[chan error]struct{} // of capacity 1
	ended   chan struct{}           // is closed when the running flush has succeeded; nil if none is running

	paused              time.Duration // see Paused
	began, pausedBefore time.Duration // the clock and bursts.paused at the start of the last flush
}

// NewFlushes returns a Flushes. Checkpoints.Attach gives it the database.
func NewFlushes(state *lifecycle.State) *Flushes { return &Flushes{state: state} }

func (f *Flushes) LogCreated() { f.current.Add(1) }

// FlushBegan runs under Pebble's locks, also for each retry of a flush.
func (f *Flushes) FlushBegan() {
	f.begun.Store(f.current.Load())
	f.mu.Lock()
	defer f.mu.Unlock()
	f.began, f.pausedBefore = f.state.Now(), time.Duration(f.bursts.paused.Load())
	if f.ended == nil {
		f.ended = make(chan struct{})
	}
}

// FlushEnded runs under Pebble's locks.
func (f *Flushes) FlushEnded() {
	f.flushed.Store(f.begun.Load())
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.ended != nil {
		// The flush may have worked during the pauses of a compaction.
		f.paused += min(time.Duration(f.bursts.paused.Load())-f.pausedBefore, (f.state.Now()-f.began)*7/8)
		close(f.ended)
		f.ended = nil
	}
}

// FlushFailed runs under Pebble's locks.
func (f *Flushes) FlushFailed(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for ch := range f.waiters {
		select {
		case ch <- err:
		default: // the first one is enough
		}
	}
}

// Epoch returns the current flush epoch.
func (f *Flushes) Epoch() FlushEpoch {
	flushed := f.flushed.Load() // first, so that it is never above now
	return FlushEpoch{Now: f.current.Load(), Flushed: flushed}
}

// Flush writes the memtable to tables, or says why that cannot be done now.
func (f *Flushes) Flush() error { return f.flushUntil(f.db.AsyncFlush, f.state.Closing()) }

// awaitRunning waits for the end of the flush that is running, if there is one.
func (f *Flushes) awaitRunning() error {
	return f.flushUntil(func() (<-chan struct{}, error) {
		f.mu.Lock()
		defer f.mu.Unlock()
		return f.ended, nil
	}, f.state.Closing())
}

// flushUntil waits for the flush that begin returns. It gives up when closing is closed.
func (f *Flushes) flushUntil(begin func() (<-chan struct{}, error), closing <-chan struct{}) error {
	failed := f.wait()
	defer f.unwait(failed)
	done, err := begin()
	if err != nil || done == nil {
		return err
	}
	select {
	case <-done:
		return nil
	case err := <-failed:
		return err
	case <-f.state.Failed():
		return f.state.StopErr()
	case <-closing:
		return errors.New("the store is closing")
	}
}

func (f *Flushes) wait() chan error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.waiters == nil {
		f.waiters = make(map[chan error]struct{})
	}
	ch := make(chan error, 1)
	f.waiters[ch] = struct{}{}
	return ch
}

func (f *Flushes) unwait(ch chan error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.waiters, ch)
}
