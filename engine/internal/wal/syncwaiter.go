package wal

import (
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/storefs"
)

// SyncItem is a batch whose sync has not been seen yet. An empty batch has neither pos nor b, and only keeps its place in the
// order.
type SyncItem struct {
	Pos   Pos           // behind it in our log
	B     *pebble.Batch // if it is in Pebble's
	Done  func()        // nil if nobody waits
	Start time.Duration
	Data  bool // it is more than a probe
}

// SyncWaiter waits for syncs, in order.
type SyncWaiter struct {
	log      *Log
	witness  *Witness
	cfg      *Config
	oldest   atomic.Int64 // start of the oldest unfinished sync, 0 none
	finished atomic.Int64 // when a sync last ended well
	joined   chan struct{}

	mu struct {
		sync.Mutex
		wake   *sync.Cond
		queue  []SyncItem
		busy   bool // the goroutine is on a part of the queue that it took
		closed bool
	}
}

// StartSyncWaiter starts the goroutine. Close joins it.
func StartSyncWaiter(log *Log, witness *Witness) *SyncWaiter {
	w := &SyncWaiter{log: log, witness: witness, cfg: &log.cfg, joined: make(chan struct{})}
	w.mu.wake = sync.NewCond(&w.mu)
	w.finished.Store(int64(w.cfg.State.Now()))
	go w.run()
	return w
}

// Oldest returns the time, on the engine's clock, at which the oldest unfinished sync began. It returns 0 if there is none.
func (w *SyncWaiter) Oldest() time.Duration { return time.Duration(w.oldest.Load()) }

func (w *SyncWaiter) Push(it SyncItem) {
	w.mu.Lock()
	w.mu.queue = append(w.mu.queue, it)
	first := len(w.mu.queue) == 1
	if first && !w.mu.busy {
		w.oldest.Store(int64(it.Start))
	}
	w.mu.Unlock()
	if first {
		w.mu.wake.Signal()
	}
}

// Close waits until everything queued is durable, or given up after a failure, and joins the goroutine.
func (w *SyncWaiter) Close() {
	w.mu.Lock()
	w.mu.closed = true
	w.mu.Unlock()
	w.mu.wake.Signal()
	if w.cfg.State.PebbleDead() {
		return // it may wait for a sync that never ends
	}
	<-w.joined
}

func (w *SyncWaiter) run() {
	defer close(w.joined)
	var taken []SyncItem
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
func (w *SyncWaiter) finish(it *SyncItem) {
	w.oldest.Store(int64(it.Start))
	if d := storefs.LogSyncDelay(w.cfg.Disk); d > 0 && Pos(w.log.synced.Load()) < it.Pos {
		select {
		case <-time.After(d):
		case <-w.cfg.State.Closing():
		}
	}
	w.log.syncTo(it.Pos)
	if it.B != nil {
		if err := it.B.SyncWait(); err != nil {
			w.cfg.State.Fail(fmt.Errorf("sync of the write-ahead log: %w", err))
		}
	}
	if w.cfg.State.Stopped() {
		return
	}
	now := w.cfg.State.Now()
	w.finished.Store(int64(now))
	if it.Data {
		w.witness.committed.Store(true)
	}
	if it.Done != nil {
		w.cfg.Metrics.CommitSeconds.Observe((now - it.Start).Seconds())
		it.Done()
	}
}
