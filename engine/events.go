package engine

import (
	"errors"
	"log/slog"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/internal/ctxutil"
)

// emptyFlush is the text of the error, not exported by Pebble, with which a flush of nothing ends.
const emptyFlush = "pebble: empty table"

// newListener wires Pebble's events to the log and the counters. It runs on Pebble's goroutines, some of them under
// Pebble's locks: nothing in it waits, unless it says so.
func newListener(e *Engine) *pebble.EventListener {
	m, log := &e.metrics, e.events
	var background, compactions, flushes eventlog.Limiter
	jobEnded := func(id int, err error) {
		e.jobs.Ended(id, err)
		ctxutil.Poke(e.checkPins)
	}
	return &pebble.EventListener{
		BackgroundError: func(err error) {
			if errors.Is(err, pebble.ErrCancelledCompaction) { // see FlushEnd
				return
			}
			m.backgroundErrors.Inc()
			background.Log(log, slog.LevelError, "background work of the engine failed", err)
			if e.state.Opening() && !pebble.IsCorruptionError(err) {
				e.state.Fail(err) // on a full disk, say, Pebble would try for ever to flush what it has replayed
			}
		},
		DataCorruption: e.damage.FoundByPebble,
		TableIngested:  func(pebble.TableIngestInfo) { e.backlog.TablesAdded() },
		// These two may wait for space. A job that creates a file holds none of Pebble's locks.
		TableCreated:    func(i pebble.TableCreateInfo) { e.jobs.FileCreated(i.JobID, i.Path) },
		BlobFileCreated: func(i pebble.BlobFileCreateInfo) { e.jobs.FileCreated(i.JobID, i.Path) },
		CompactionBegin: func(i pebble.CompactionInfo) {
			e.jobs.CompactionBegan(i)
			e.buffers.CompactionBegan()
			e.backlog.CompactionBegan()
		},
		CompactionEnd: func(i pebble.CompactionInfo) {
			jobEnded(i.JobID, i.Err)
			e.buffers.CompactionEnded()
			e.backlog.CompactionEnded()
			m.compactions.Inc()
			m.compactionSeconds.Add(i.TotalDuration.Seconds())
			if i.Err != nil && !errors.Is(i.Err, pebble.ErrCancelledCompaction) { // by an ingestion, or by space.Jobs
				e.damage.Met(i.Err)
				e.backlog.CompactionFailed(i.Err)
				compactions.Log(log, slog.LevelWarn, "compaction failed", i.Err)
				return
			}
			log.Log(slog.LevelDebug, "compaction", slog.String("detail", i.String()))
		},
		BlobFileRewriteBegin: func(i pebble.BlobFileRewriteInfo) {
			e.jobs.RewriteBegan(i)
			e.reclaimer.Rewrites.Began(i)
			e.buffers.CompactionBegan()
			e.backlog.CompactionBegan() // it takes the place of one
		},
		BlobFileRewriteEnd: func(i pebble.BlobFileRewriteInfo) {
			jobEnded(i.JobID, i.Err)
			e.reclaimer.Rewrites.Ended(i)
			e.buffers.CompactionEnded()
			e.backlog.CompactionEnded()
		},
		ManifestCreated: func(i pebble.ManifestCreateInfo) {
			if i.Err == nil {
				e.witness.ManifestInUse(i.Path) // this one waits for a sync, as Pebble has just done itself
			}
		},
		WALCreated: func(i pebble.WALCreateInfo) {
			if i.Err == nil {
				e.flushes.LogCreated()
			}
		},
		FlushBegin: func(i pebble.FlushInfo) {
			e.jobs.FlushBegan(i)
			e.backlog.FlushBegan()
			e.flushes.FlushBegan()
			e.checkpoints.FlushBegan()
		},
		FlushEnd: func(i pebble.FlushInfo) {
			jobEnded(i.JobID, i.Err)
			e.backlog.TablesAdded()
			m.flushes.Inc()
			m.flushSeconds.Add(i.TotalDuration.Seconds())
			if i.Err != nil && i.Err.Error() == emptyFlush {
				e.flushes.FlushEnded()
				e.checkpoints.FlushEnded(nil)
				return // not a failure: a new store rotates its log with nothing in it to flush
			}
			if errors.Is(i.Err, pebble.ErrCancelledCompaction) {
				return // nor is this: an excise came between, and the next attempt follows
			}
			if i.Err != nil {
				e.flushes.FlushFailed(i.Err)
				e.space.TableFull(i.Err)
				flushes.Log(log, slog.LevelWarn, "flush failed", i.Err)
				return
			}
			e.flushes.FlushEnded()
			e.checkpoints.FlushEnded(i.Output)
			e.reclaimer.NoteFlush()
			log.Log(slog.LevelDebug, "flush", slog.String("detail", i.String()))
		},
		WriteStallBegin: func(i pebble.WriteStallBeginInfo) {
			m.stalls.Inc()
			e.stallStart.Store(int64(e.state.Now()))
			log.Log(slog.LevelWarn, "writes stalled: flushes or compactions are behind",
				slog.String("reason", i.Reason))
		},
		WriteStallEnd: func() {
			d := e.state.Now() - time.Duration(e.stallStart.Swap(0))
			m.stallSeconds.Add(d.Seconds())
			log.Log(slog.LevelInfo, "write stall over", slog.Duration("took", d))
		},
		DiskSlow: func(i pebble.DiskSlowInfo) {
			m.diskSlow.Inc()
			log.Log(slog.LevelWarn, "slow disk", slog.String("op", i.OpType.String()), slog.String("file", i.Path),
				slog.Duration("for", i.Duration))
		},
		LowDiskSpace: func(pebble.LowDiskSpaceInfo) {}, // Pebble goes by the size of the disk; package space logs the levels
		PossibleAPIMisuse: func(i pebble.PossibleAPIMisuseInfo) {
			log.Log(slog.LevelWarn, "possible misuse of pebble", slog.String("detail", i.String()))
		},
		FormatUpgrade: func(v pebble.FormatMajorVersion) {
			log.Log(slog.LevelDebug, "format upgraded", slog.String("to", v.String()))
		},
	}
}
