package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/compactsched"
	"github.com/shardd/shardd/engine/internal/convert"
	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/expiry"
	"github.com/shardd/shardd/engine/internal/identity"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/late"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/raftlog"
	"github.com/shardd/shardd/engine/internal/read"
	"github.com/shardd/shardd/engine/internal/reclaim"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/engine/internal/scanskip"
	"github.com/shardd/shardd/engine/internal/snapshot"
	"github.com/shardd/shardd/engine/internal/space"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/tableset"
	"github.com/shardd/shardd/engine/internal/tracker"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/promutil"
)

// Engine is the open storage of one store. All methods are safe for concurrent use unless they say otherwise.
type Engine struct {
	opts    Options
	dir     storefs.Dir // guarded; everything that changes the directory goes through it
	files   vfs.FS      // below the guard; it encrypts if there is a key file
	db      *pebble.DB  // nil until Pebble has opened
	state   *lifecycle.State
	events  *eventlog.Log
	metrics engineMetrics

	// Writing.
	batches     *batch.Pool
	late        *late.Records
	wal         *wal.Log
	syncs       *wal.SyncWaiter
	probe       *wal.Probe
	flushes     *wal.Flushes
	checkpoints *wal.Checkpoints
	witness     *wal.Witness

	// Reading, and the indexes and caches that writes keep up to date.
	reader   *read.Reader
	views    *read.Views
	pins     read.Pins
	rows     *rowcache.Cache
	gaps     scanskip.Gaps
	shadowed read.Shadowed
	logs     *raftlog.Logs
	longLogs atomic.Bool // see SetLogBacklog
	expiries *expiry.Index
	identity *identity.Records

	// Resources.
	space     *space.Monitor
	account   *freespace.Account
	jobs      *space.Jobs
	checkPins chan struct{} // wakes releaseCostlyPins
	unpinned  chan struct{} // wakes deleteUnpinnedFiles
	shortages *storefs.Shortages
	buffers   storefs.ReadBuffers
	scheduler *compactsched.Scheduler
	blobDepth *compactsched.BlobDepth
	sizes     *sizes
	backlog   *compactsched.Meter

	// Background work (upkeep.go).
	damage      *damage.Registry
	reporter    sync.WaitGroup // runs damage.Run
	scrubber    *damage.Scrubber
	reclaimer   *reclaim.Reclaimer
	converter   *convert.Converter
	unconverted chan struct{} // a survey has found files that are not under the current key
	expired     reclaim.Expired
	stopUpkeep  context.CancelFunc
	upkeepDone  chan struct{} // closed when the loops of startUpkeep have ended

	// Moving rows in bulk (snapshots.go).
	staged    ingest.Quota
	ingester  *ingest.Ingester
	snapshots *snapshot.Receiver
	tableSets *tableset.Store
	trackers  *tracker.Set

	version struct {
		sync.Mutex
		marked    clusterversion.Version // the STORE marker allows the formats up to this version
		encrypted bool                   // and it allows encrypted files
	}

	lock       *pebble.Lock
	fsClose    func() error
	reg        promutil.Group // registered collectors, which Close unregisters
	stallStart atomic.Int64   // e.state.Now() at the start of the current write stall
}

// Close stops the engine. It waits for the batches in flight, joins its goroutines, moves the write-ahead log into tables if the
// disk has space for that, and closes Pebble. All iterators must be closed first. Only SyncAge, DiskStats and metrics may be used
// during or after Close. After a fatal error of Pebble, whose locks may then be held for ever, Close leaves Pebble open and
// returns that error.
func (e *Engine) Close() error {
	if !e.state.MarkClosed() {
		return nil
	}
	e.stopUpkeep()
	if !e.state.PebbleDead() {
		e.pins.Close()
		e.reader.Heads.Wait()
		e.trackers.Wait()
	}
	e.state.EndWaits()
	e.snapshots.Close()
	select {
	case <-e.upkeepDone:
	case <-e.state.Dead(): // the loops may be inside Pebble for ever
	}
	e.probe.Close()
	e.syncs.Close()
	if !e.state.PebbleDead() { // else a callback may be inside Pebble
		e.reporter.Wait()
		e.checkpoints.Wait()
	}
	e.scheduler.SetPaused(true) // Pebble's Close would wait for a compaction that the last flush begins
	e.checkpoints.Finish()
	e.reg.Unregister(e.opts.Registerer)
	var err error
	if e.state.PebbleDead() {
		err = e.state.StopErr()
	} else if err = errors.Join(e.db.Close(), e.checkpoints.Close()); e.state.Stopped() { // a last flush needs the log
		err = e.state.StopErr() // any error from Pebble is a consequence of the failure
	}
	err = errors.Join(err, e.lock.Close(), e.fsClose())
	e.events.Close()
	if err != nil {
		return fmt.Errorf("close engine %s: %w", e.opts.Dir, err)
	}
	return nil
}

// pebbleMetrics returns nil once the engine is closed or Pebble is dead.
func (e *Engine) pebbleMetrics() (m *pebble.Metrics) {
	e.state.IfOpen(func() {
		if !e.state.PebbleDead() {
			m = e.db.Metrics()
		}
	})
	return m
}

// Shortage returns the error of the last file operation that ran out of file descriptors or memory, and how long ago it
// failed. ago is 0 while such an operation is being retried. err is nil if there has been no shortage.
func (e *Engine) Shortage() (ago time.Duration, err error) { return e.shortages.Last() }

// DiskStats returns the free bytes on the store's file system and the bytes that the store uses. Each is 0 if it is unknown.
func (e *Engine) DiskStats() (freeBytes, usedBytes uint64) {
	if free, _, known := storefs.Usage(e.opts.FS, e.opts.Dir); known {
		freeBytes = free
	}
	if m := e.pebbleMetrics(); m != nil {
		usedBytes = e.diskUsed(m)
	}
	return freeBytes, usedBytes
}

// diskUsed returns the bytes of all files of a store.
func (e *Engine) diskUsed(m *pebble.Metrics) uint64 {
	_, own := e.wal.Usage()
	return pebbleBytes(m) + own - m.WAL.PhysicalSize - m.WAL.ObsoletePhysicalSize // Pebble's logs are discarded
}

// pebbleBytes returns the size of Pebble's files. Pebble 2.1 counts only the blob files created since it opened, so its own sum
// is too low and can become negative. Neither figure includes blob files that only an iterator still needs.
func pebbleBytes(m *pebble.Metrics) uint64 {
	return m.DiskSpaceUsage() - m.BlobFiles.Local.LiveSize + m.BlobFiles.LiveSize
}

// EntryCacheBytes returns the size of the Raft entries in the entry cache.
func (e *Engine) EntryCacheBytes() int64 { return e.logs.CacheBytes() }

// ApproxBytes estimates the disk space of the data in [lo, hi), including separated values before compression. It is cheap, and
// may be off by a block at each end. It does not count data that has not been flushed.
func (e *Engine) ApproxBytes(lo, hi []byte) uint64 { return lsm.ApproxBytes(e.db, lo, hi) }

// CountBytes adds up the sizes of the keys and values in [lo, hi), without reading blob files. It stops after most keys, and
// whole is then false. Use it for small ranges of large values, where ApproxBytes is too coarse.
func (e *Engine) CountBytes(lo, hi []byte, most int) (n uint64, whole bool) {
	it, err := e.db.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err != nil {
		return 0, false
	}
	keys := 0
	for ok := it.First(); ok; ok = it.Next() {
		if keys++; keys > most {
			break
		}
		v := it.LazyValue()
		n += uint64(len(it.Key()) + v.Len())
	}
	return n, it.Close() == nil && keys <= most
}

// Backlog returns the work that compactions have yet to do. ok is false once the engine is closed or Pebble has failed. The call
// holds Pebble's lock for a few microseconds.
func (e *Engine) Backlog() (l Backlog, ok bool) {
	m := e.pebbleMetrics()
	if m == nil {
		return l, false
	}
	l = e.backlog.Measure(m)
	l.DebtBytes += e.reclaimer.Debt(m)
	l.FlushBusy -= e.flushes.Paused()
	if level, _, _, _ := e.Space(); level == SpaceCritical {
		l.Blocked = "the disk is full"
	} else if e.damage.Held.Load() > 0 {
		l.Blocked = "a compaction has hit a damaged file"
	}
	return l, true
}

// BacklogGrown returns a channel, for one reader, that receives a value before and after a flush, and after an ingestion. Nothing
// else makes the backlog grow, so a store that keeps up needs no polling.
func (e *Engine) BacklogGrown() <-chan struct{} { return e.backlog.Grown() }

// Space returns the level of free space, the free bytes, and the two thresholds in bytes. The figures are at most about a second
// old, and the call never waits for the disk. If the file system reports no usage, as one in memory does without SetFree, the
// level is SpaceOK and free is math.MaxUint64.
func (e *Engine) Space() (level SpaceLevel, free, low, critical uint64) {
	if _, fake := storefs.FakeFree(e.opts.FS); fake || e.opts.ProbeInterval < 0 { // tests want the current figures
		e.space.Poll()
	}
	return e.space.Space()
}

// SpaceChanged returns a channel, for one reader, that is signalled when the level of free space changes.
func (e *Engine) SpaceChanged() <-chan struct{} { return e.space.Changed() }

// DescribeSpace returns a clause for messages, with the free space, the thresholds and the names of their settings.
func (e *Engine) DescribeSpace() string { return e.space.Describe() }

// GiveUpOnSpace prepares a shutdown. From now on, a write that finds the disk full and the reserve used up stops the store within a
// second. It would otherwise wait until Close, which a caller that waits for its commits never reaches.
func (e *Engine) GiveUpOnSpace() { e.state.GiveUpOnSpace() }

// DiskCapacity returns the size of the store's file system in bytes, or 0 if it is unknown.
func (e *Engine) DiskCapacity() uint64 { return e.space.DiskCapacity() }

// ViewDiskLimit returns Options.ViewDiskBytes, or its default. That is unlimited if the size of the disk is unknown.
func (e *Engine) ViewDiskLimit() uint64 {
	return cmp.Or(e.opts.ViewDiskBytes, e.DiskCapacity()/4, math.MaxUint64)
}
