package engine

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/read"
	"github.com/shardd/shardd/engine/internal/reclaim"
	"github.com/shardd/shardd/engine/internal/salvage"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/governor"
)

// This file has the API of the background work: damaged files (package damage) and reclaiming space (package reclaim).

type (
	// CorruptFile is a damaged table or blob file, with the keys in it.
	CorruptFile = damage.CorruptFile
	// ReclaimStatus describes the last pass that StartReclaim has requested.
	ReclaimStatus = reclaim.ReclaimStatus
)

// ReclaimDone is the last step of a pass.
const ReclaimDone = reclaim.ReclaimDone

// assembleUpkeep creates the reclaimer and the scrubber.
func (e *Engine) assembleUpkeep() {
	o := &e.opts
	e.scrubber = &damage.Scrubber{Registry: e.damage, Interval: o.ScrubInterval, Scrubs: e.metrics.scrubs, Bytes: e.metrics.scrubbedBytes}
	e.converter.Dir, e.converter.Space, e.converter.Scrubber = e.dir, e.account, e.scrubber
	e.reclaimer = reclaim.New(reclaim.Config{
		Dir: e.dir, State: e.state, Events: e.events, Damage: e.damage, Reclaimed: e.metrics.reclaimedBytes,
		MemTableBytes: o.MemTableBytes, TableBytes: o.tableBytes(), MaxCompactions: o.MaxCompactions, Commits: &e.wal.Commits,
		Flush: e.flushes.Unhurried(e.flushes.Flush), FlushAll: e.flushes.Unhurried(e.checkpoints.FlushAll),
		FlushesAreBehind: e.checkpoints.FlushesAreBehind, Unguarded: e.files,
		// The other open files are left to tables, and to the uncut files that may follow.
		MostBlobFiles: func() int64 { return int64(o.OpenFiles-o.OpenFiles/8) - e.blobDepth.Max },
		FlushBytes:    func() int64 { now, _ := e.sizes.MemTableBytes(); return now },
		IngestedBytes: e.ingestedTableBytes, MostBlobDepth: e.blobDepth.Max,
		Governor: o.Governor,
		Space:    e.account, ReadersMayKeep: e.pins.Allowance, ViewsMayKeep: e.ViewDiskLimit,
		ViewsOpen: func() bool { return e.views.AnyOpen() }, // e.views is set once Pebble has opened
		Level:     func() SpaceLevel { level, _, _, _ := e.Space(); return level },
		UsedBytes: func() uint64 { _, used := e.DiskStats(); return used },
		LogBytes:  func() uint64 { _, size := e.wal.Usage(); return size },
	})
}

// writePauses returns the function for wal.Config.Pause. A store in memory has none, because virtual time stands still while a
// goroutine waits for the mutex of a spill.
func (e *Engine) writePauses() func(time.Duration, bool) time.Duration {
	if storefs.InMemory(e.opts.FS) && !e.opts.pausesInMemory {
		return nil
	}
	return func(worked time.Duration, flushing bool) time.Duration {
		kind, yields := e.reclaimer.Work()
		if flushing {
			kind = governor.Flush
		}
		_, free, low, _ := e.space.Space()
		margin := freespace.Margin(low)
		e.opts.Governor.SetCost(kind, float64(margin-min(free, margin))/float64(max(margin-low, 1))) // garbage stays while the work waits
		if pause := e.opts.Governor.Pause(kind, worked); yields {
			return pause
		}
		return 0
	}
}

// noteScan passes on a sample of a scan, if the value is in a blob file and shares its block with others.
func (e *Engine) noteScan(key []byte, valueBytes int) {
	if valueBytes >= separatedBytes && valueBytes < e.opts.blockBytes {
		e.reclaimer.NoteScan(key, int64(read.ScanSample*valueBytes))
	}
}

// usualSublevels is the depth of L0 at which Pebble begins to compact it.
const usualSublevels = 4

// storeFollower receives Pebble's metrics from the checkpoints, which read them as often as the load requires.
type storeFollower struct {
	*sizes
	e *Engine
}

func (f storeFollower) Follow(m *pebble.Metrics) {
	f.e.growPebble(m, f.sizes)
	f.sizes.Follow(m)
	f.e.reclaimer.Follow(m)
	backlog := f.e.backlog.Measure(m)
	f.e.flushes.SetBehind(backlog.Sublevels > 2*usualSublevels || backlog.DebtBytes+f.e.reclaimer.Debt(m) > backlog.DebtLimit/8)
	f.e.limitPinnedMemTables(m, f.sizes)
	f.e.shadowed.Follow(m, f.flushBytes(m))
}

// flushBytes estimates the work that one more flush causes. Its tables add a sublevel to L0, which brings the next rewrite of the level
// below L0 closer. An empty memtable is not free either, because its successor must be allocated.
func (f storeFollower) flushBytes(m *pebble.Metrics) int64 {
	capacity, _ := f.MemTableBytes()
	memTable := max(int64(m.WAL.Size), capacity/8)
	for i := 1; i < len(m.Levels); i++ {
		if size := m.Levels[i].TablesSize; size > 0 {
			return memTable + size/usualSublevels
		}
	}
	return memTable
}

// WantsFlush implements wal.Sizes. Pins may keep each flushed memtable, however empty it is. Faster scans must not cost a reader its
// pin, so they get only half of that memory. Nor must they add to the work of compactions that are behind.
func (f storeFollower) WantsFlush(m *pebble.Metrics) bool {
	affordable := m.MemTable.Size+m.MemTable.ZombieSize <= f.memTablesLimit()/2 && m.Levels[0].Sublevels <= 2*usualSublevels
	return f.e.shadowed.TakeDue() && affordable
}

// startUpkeep starts the loops that reclaim space, repair, convert and scrub. They end when they are cancelled or the store fails.
func (e *Engine) startUpkeep() {
	ctx, cancel := context.WithCancel(context.Background())
	e.stopUpkeep, e.upkeepDone = cancel, make(chan struct{})
	var loops sync.WaitGroup
	loops.Go(func() { e.releaseCostlyPins(ctx) })
	loops.Go(func() { e.deleteUnpinnedFiles(ctx) })
	if !e.opts.noUpkeep {
		loops.Go(func() { e.reclaimer.Run(ctx) })
		loops.Go(func() { e.damage.RunRepair(ctx, e.reclaimer.Evacuate) })
		if e.version.encrypted {
			loops.Go(func() { e.keepConverted(ctx) })
		}
		if e.opts.ScrubInterval > 0 {
			loops.Go(func() { e.scrubber.Run(ctx) })
		}
	}
	go func() {
		defer close(e.upkeepDone)
		select {
		case <-ctx.Done():
		case <-e.state.Failed():
			cancel()
		}
		loops.Wait()
	}()
}

// CorruptFiles returns the damaged files that were met since the store was opened and are still in use.
func (e *Engine) CorruptFiles() []CorruptFile { return e.damage.CorruptFiles() }

// DamagedFiles returns the names of the files that the next start will salvage. Earlier process runs may have found them.
func (e *Engine) DamagedFiles() []string { return e.damage.DamagedFiles() }

// RepairedFiles returns how many damaged files have gone out of use since the store was opened.
func (e *Engine) RepairedFiles() int { return e.damage.RepairedFiles() }

// LocalShards returns the shards, from first to last, whose records other than data may lie in a range that OnCorrupt was called
// with. ok is false if the range has only data or the store's own records. A table holds the records of many shards, and most of
// them will be intact. A replica finds out by reading its own records.
func LocalShards(lo, hi []byte) (first, last base.ShardID, ok bool) {
	return damage.LocalShards(lo, hi)
}

// Salvage rewrites the damaged tables, and marks the replicas that have lost records or rows: LoadReplicas returns them with
// Damage set. It returns their number, and does nothing if there is no damage. It fails if the store's own records or the
// id records cannot be read. Call it at the start, because nothing else may write meanwhile.
func (e *Engine) Salvage() (lost int, err error) {
	defer e.identity.Pause()()
	err = e.damage.Salvage(func() (err error) {
		// The copy of the local space must have the recent Raft entries and the late records (rule D7).
		if err = errors.Join(e.checkpoints.SpillAll(), e.late.DrainAll()); err == nil {
			lost, err = salvage.Run(salvage.Config{
				DB: e.db, Dir: e.dir, Events: e.events, Ingest: e.ingester.Ingest, Known: e.damage.Known, Lost: e.metrics.salvaged,
				Tables: e.ingestedTables(),
			})
		}
		return err
	})
	if err != nil {
		return 0, storeerr.Classify(e.opts.Dir, fmt.Errorf("rewrite the damaged tables: %w", err))
	}
	return lost, nil
}

// StartReclaim asks the store to free the space of all rows that were deleted or overwritten before the call, down to about 2 %
// of garbage. It returns at once, and ReclaimStatus shows the progress.
func (e *Engine) StartReclaim() { e.reclaimer.Request() }

// ReclaimStatus returns the progress of the last StartReclaim.
func (e *Engine) ReclaimStatus() ReclaimStatus { return e.reclaimer.Status() }

// Compacted returns a channel, for one reader, that is signalled when TakeCompacted has a range.
func (e *Engine) Compacted() <-chan struct{} { return e.reclaimer.Compacted() }

// TakeCompacted returns a range that covers all garbage that was dropped since the last call, or nils. ApproxBytes has fallen there.
func (e *Engine) TakeCompacted() (lo, hi []byte) { return e.reclaimer.TakeCompacted() }

// ExpiredRows returns how many rows have expired since the engine was opened.
func (e *Engine) ExpiredRows() uint64 { return e.expired.Rows() }

// ReclaimExpired compacts each range in which at least half of the bytes have expired, and no row has expired for the time quiet.
// It returns the size of the expired rows in those ranges.
func (e *Engine) ReclaimExpired(ctx context.Context, quiet time.Duration) (freed uint64, err error) {
	return e.expired.Reclaim(ctx, e.reclaimer, quiet)
}
