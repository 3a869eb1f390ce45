package wal

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/clock"
)

// SyncItem is a committed batch that waits for its sync. An empty batch has no position, and only keeps its place in the order.
type SyncItem struct {
	Pos   Pos    // the end of the batch in the log
	Done  func() // called when the batch is durable; may be nil
	Start time.Duration
	Data  bool // the batch is not just a probe
}

// SyncWaiter syncs the log on one goroutine and runs the callbacks of the batches in order. So one sync covers a whole group of
// commits, and a single place sees failed syncs and knows the oldest unfinished sync.
type SyncWaiter struct {
	log      *Log
	witness  *Witness
	cfg      *Config
	oldest   atomic.Int64 // start of the oldest unfinished sync, 0 none
	finished atomic.Int64 // when the last successful sync ended
	took     atomic.Int64 // see SyncTime
	joined   chan struct{}

	mu struct {
		sync.Mutex
		wake   *sync.Cond
		queue  []SyncItem
		busy   bool // the goroutine is working on items that it took from the queue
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

// Finished returns the time, on the engine's clock, at which the last sync ended.
func (w *SyncWaiter) Finished() time.Duration { return time.Duration(w.finished.Load()) }

// SyncTime returns a moving average of the last few syncs, without the time for which they waited behind others.
func (w *SyncWaiter) SyncTime() time.Duration { return time.Duration(w.took.Load()) }

// Push queues a batch.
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
		clear(taken) // lets go of the callbacks
	}
}

// finish waits for one sync and runs the callback. After a failure no callback runs:
// the process is about to exit, and the next start decides from what is on disk.
func (w *SyncWaiter) finish(it *SyncItem) {
	w.oldest.Store(int64(it.Start))
	syncs := Pos(w.log.synced.Load()) < it.Pos
	if d := storefs.LogSyncDelay(w.cfg.Disk); d > 0 && syncs {
		select {
		case <-time.After(d):
		case <-w.cfg.State.Closing():
		}
	}
	w.log.syncTo(it.Pos)
	if w.cfg.State.Stopped() {
		return
	}
	now := w.cfg.State.Now()
	if syncs {
		took := now - max(it.Start, w.Finished())
		w.took.Store(int64(w.SyncTime()+took) / 2)
		w.cfg.Governor.NoteSync(took)
	}
	w.finished.Store(int64(now))
	if it.Data {
		w.witness.committed.Store(true)
	}
	if it.Done != nil {
		w.cfg.Metrics.CommitSeconds.Observe((now - it.Start).Seconds())
		it.Done()
	}
}

// Probe writes to an idle log, because a store counts as live only if it has synced recently (rule L2). It also detects a commit
// pipeline that is stuck before the log, where no sync is queued at all.
type Probe struct {
	state    *lifecycle.State
	syncs    *SyncWaiter
	interval time.Duration
	onTick   func()
	write    func() (ok bool)

	started atomic.Int64            // start of the probe in progress, 0 none
	asked   chan chan time.Duration // by MeasureSync
	stop    chan struct{}
	joined  chan struct{}
}

// StartProbe starts the goroutine, unless interval is negative. It calls onTick once per interval, and write whenever no sync
// has ended for an interval. write must commit a record and wait until the record is durable.
func StartProbe(syncs *SyncWaiter, interval time.Duration, onTick func(), write func() (ok bool)) *Probe {
	p := &Probe{state: syncs.cfg.State, syncs: syncs, interval: interval, onTick: onTick, write: write}
	p.asked, p.stop, p.joined = make(chan chan time.Duration), make(chan struct{}), make(chan struct{})
	if interval < 0 {
		close(p.joined)
	} else {
		go p.run()
	}
	return p
}

// Started returns the time, on the engine's clock, at which the probe in progress began. It returns 0 if there is none.
func (p *Probe) Started() time.Duration { return time.Duration(p.started.Load()) }

func (p *Probe) Close() {
	close(p.stop)
	if p.state.PebbleDead() {
		return // it may be inside Pebble
	}
	<-p.joined
}

func (p *Probe) run() {
	defer close(p.joined)
	tick := time.NewTimer(clock.UntilAligned(p.interval))
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			p.onTick() // first: on a full disk the probe may wait
			p.syncs.witness.tick()
			if p.state.Now()-time.Duration(p.syncs.finished.Load()) >= p.interval {
				p.sync()
			}
			tick.Reset(clock.UntilAligned(p.interval))
		case took := <-p.asked:
			if from := p.state.Now(); p.sync() {
				took <- p.state.Now() - from
			}
		case <-p.stop:
			return
		case <-p.state.Failed():
			return
		}
	}
}

// sync writes a record that exists in the log only, and waits until it is durable.
func (p *Probe) sync() (ok bool) {
	p.started.Store(int64(p.state.Now()))
	defer p.started.Store(0)
	return p.write()
}

// MeasureSync has the goroutine write a probe now, and returns how long that took.
func (p *Probe) MeasureSync(ctx context.Context) (time.Duration, error) {
	ask, took := p.asked, make(chan time.Duration, 1)
	for {
		select {
		case ask <- took:
			ask = nil
		case d := <-took:
			return d, nil
		case <-p.joined:
			return 0, errors.New("measure a sync: the disk probe is not running")
		case <-ctx.Done():
			return 0, fmt.Errorf("the test write to the disk did not finish in time: %w", ctx.Err())
		}
	}
}
