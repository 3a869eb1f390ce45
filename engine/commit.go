package engine

import (
	"context"
	"fmt"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/wal"
)

// Every commit takes the same path. The batch enters the buffer of the write-ahead log and Pebble's memtable without waiting, and
// is then visible. A synced batch is also queued for the wal.SyncWaiter, which runs its callback once it is durable.
// Applied states and session records are logged in the same way, but usually enter the memtable later (package late).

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
		// An invalid batch is a bug in the caller. It must not count as durable, and there is no way to return the error.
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
	var it wal.SyncItem
	if !b.Empty() {
		var err error
		if it, err = e.write(batch.Raw(b), true); err != nil {
			return err
		}
	}
	it.Done, it.Start, it.Data = done, start, len(batch.Raw(b).LogOps) > 0 || batch.Raw(b).HasKeys()
	e.syncs.Push(it)
	return nil
}

// write logs a batch and makes it visible. With sync it returns what to wait for.
func (e *Engine) write(w *batch.Writes, sync bool) (it wal.SyncItem, err error) {
	if !w.HasRoom {
		e.wal.AwaitRoom()
	}
	e.wal.Commits.RLock()
	defer e.wal.Commits.RUnlock() // also if Pebble calls Fatalf, which ends this goroutine
	if sync {
		w.WriteThrough() // synced batches with late records are rare
	}
	var due bool
	it.Pos, due, err = e.wal.Append(w)
	if due && !sync {
		e.syncs.Push(wal.SyncItem{Pos: it.Pos, Start: e.state.Now()})
	}
	if err == nil {
		err = e.late.Drain(w.Direct...)
	}
	if err == nil {
		err = e.late.Commit(w.Late, func() error { return e.insert(w) })
	}
	if err != nil {
		e.state.Fail(fmt.Errorf("commit batch: %w", err))
		return it, e.state.StopErr()
	}
	return it, nil
}

// insert makes the keys of a batch visible.
func (e *Engine) insert(w *batch.Writes) error {
	if !w.HasKeys() {
		return nil
	}
	e.metrics.wal.MemTableKeys.Add(float64(w.Keys.Count()))
	turn, tracked := e.gaps.Begin(w.Keys), e.trackers.Begin(w.Keys)
	e.rows.Begin(&w.Changed)
	if err := e.db.Apply(w.Keys, pebble.NoSync); err != nil {
		return err
	}
	e.rows.End(&w.Changed)
	e.gaps.End(turn)
	e.trackers.End(tracked)
	e.reader.Heads.NoteDeleted(w.Deleted)
	if w.DeletesRange {
		e.shadowed.NoteTombstones(w.Keys)
	}
	for _, r := range w.Expired {
		r.At = e.state.Now()
		e.expired.Note(r)
	}
	for _, d := range w.Removed {
		e.reclaimer.NoteRemoval(lsm.Range{Lo: d.Start, Hi: d.End})
	}
	e.expiries.Committed(w.Earliest)
	e.reclaimer.NoteWrite()
	return nil
}

func (e *Engine) check(b *Batch) error {
	if e.state.Stopped() {
		return e.state.StopErr()
	}
	return b.Err()
}

// SyncAge returns how long the oldest unfinished sync, probe or write stall has lasted, or 0 if there is none. The wait behind
// a sync that has finished does not count, so a slow disk does not look stalled.
func (e *Engine) SyncAge() time.Duration {
	now := e.state.Now()
	age := func(start time.Duration) time.Duration {
		if start == 0 {
			return 0
		}
		return max(now-start, 1)
	}
	syncing := min(max(age(e.syncs.Oldest()), age(e.probe.Started())), max(now-e.syncs.Finished(), 1))
	return max(syncing, age(time.Duration(e.stallStart.Load())), age(e.wal.FullSince()))
}

// SyncTime returns about how long the last few syncs of the write-ahead log have taken each. Probes keep it current on an idle store.
func (e *Engine) SyncTime() time.Duration { return e.syncs.SyncTime() }

// writeProbe commits a record that exists only in the write-ahead log, and waits until it is durable.
func (e *Engine) writeProbe() (ok bool) {
	b := e.NewBatch()
	if err := batch.Raw(b).Pebble().LogData(nil, nil); err != nil {
		b.Close()
		return false
	}
	if e.Commit(b, true) != nil {
		return false
	}
	b.Close()
	e.metrics.probes.Inc()
	return true
}

// MeasureSync returns how long a small synced write to the write-ahead log takes now. The probe goroutine makes the write, so a
// stalled disk blocks the caller only until ctx ends. It fails if the engine has stopped or Options.ProbeInterval is negative.
func (e *Engine) MeasureSync(ctx context.Context) (time.Duration, error) {
	return e.probe.MeasureSync(ctx)
}

// WALStatus returns the current state of the write-ahead log.
func (e *Engine) WALStatus() WALStatus { return e.wal.Status() }

// FlushEpoch returns the current flush epoch.
func (e *Engine) FlushEpoch() FlushEpoch { return e.flushes.Epoch() }
