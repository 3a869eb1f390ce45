package engine

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"runtime/debug"
	"strings"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/compactsched"
	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/expiry"
	"github.com/shardd/shardd/engine/internal/identity"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/late"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/pebbleinternals"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/engine/internal/raftlog"
	"github.com/shardd/shardd/engine/internal/read"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/engine/internal/space"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/keyfile"
	"github.com/shardd/shardd/internal/wire"
)

// lateShare is the part of a memtable's size that late records may take. The default of 8 MiB is enough for 20,000 written shards.
const lateShare = 4

// cachePerReadBuffers is how many times larger than the read buffers of compactions the largest block cache is.
const cachePerReadBuffers = 16

// Open opens or creates the store in Options.Dir.
//
// Open refuses a foreign directory before it touches anything. It then takes the lock, checks the keys, the manifest, the logs and
// the free space, writes the STORE marker, opens Pebble, replays the write-ahead log and loads the identity. A crash at any point
// leaves a directory that opens again. Everything that Open replays is synced when Open returns, so entries that the previous
// process wrote but never synced may now be acknowledged.
//
// Open fails with an *OpenError for every cause that has an exit code, and with a plain error otherwise.
func Open(o Options) (*Engine, error) {
	if err := o.Validate(); err != nil {
		return nil, err
	}
	o = o.shrunk()
	wanted := o.withDefaults().MemTableBytes
	o = o.fitToDisk().withDefaults()
	keys, err := o.readKeys()
	if err != nil {
		return nil, err
	}
	e := assemble(o, keys)
	if o.MemTableBytes < wanted {
		e.events.Log(slog.LevelInfo, "using a smaller memtable until the next start, because the disk has little room",
			slog.Int64("memtable_bytes", o.MemTableBytes))
	}
	if err := pebbleinternals.Check(); err != nil {
		e.events.Log(slog.LevelWarn, "untested version of Pebble: the store may take more memory, keep replaced files for longer, "+
			"and use a CPU to retry a damaged table; build with the version in Shardd's go.mod", slog.String("reason", err.Error()))
	}
	if err := e.openDB(); err != nil {
		e.events.Close()
		return nil, storeerr.Classify(o.Dir, err)
	}
	e.identity, err = identity.Load(e.db, identity.Config{
		Gate: o.Gate, State: e.state, Batches: e.batches, AwaitRoom: e.wal.AwaitRoom,
		CommitSynced: e.commitAsync, CommitUnsynced: func(b *Batch) error { return e.Commit(b, false) },
	})
	if err == nil {
		err = e.tableSets.Load()
	}
	var registerErr error // says nothing about the directory, so it gets no exit code
	if err == nil {
		registerErr = e.register()
	}
	e.state.MarkOpened()
	if e.state.Stopped() { // by Pebble's background work
		err = errors.Join(e.state.Failure(), err)
	}
	if err = errors.Join(storeerr.Classify(o.Dir, err), registerErr); err != nil {
		e.reg.Unregister(e.opts.Registerer)
		err = errors.Join(err, e.closeDB(e.db), e.lock.Close(), e.fsClose())
		e.events.Close()
		return nil, err
	}
	e.scheduler.SetPaused(false)
	e.sizes.followTables(e.db.Metrics())
	e.space.Poll()
	e.syncs = wal.StartSyncWaiter(e.wal, e.witness)
	e.checkpoints.Start()
	e.probe = wal.StartProbe(e.syncs, o.ProbeInterval, e.pollSpace, e.writeProbe)
	e.reporter.Go(e.damage.Run)
	e.startUpkeep()
	return e, nil
}

// assemble makes an engine with all its parts. Its database is not open yet.
func assemble(o Options, keys keyfile.Ring) *Engine {
	e := &Engine{opts: o}
	e.state = lifecycle.New(e.onFailure)
	e.events = eventlog.New(o.Logger)
	e.metrics.init()
	e.shortages = storefs.NewShortages(e.state, e.events, e.metrics.shortages)
	e.buffers.Limit = o.MaxCacheBytes / cachePerReadBuffers
	e.files = e.assembleFiles(keys)
	e.useFS(e.files)
	e.rows = rowcache.New(o.RowCacheBytes)
	e.scheduler = compactsched.NewScheduler()
	e.wal = wal.New(wal.Config{
		Files: e.walFiles(), Disk: o.FS, State: e.state, Metrics: e.metrics.wal, Unguarded: e.files, Encrypted: e.encrypts(),
		SegmentBytes: o.segmentBytes, MemTableBytes: o.MemTableBytes, SpareBytes: o.spareBytes, MostKept: o.mostKept,
		ChangesBytes: o.KeptChangesBytes, SpaceIsLow: func() bool { return e.space.IsLow() },
		Governor: o.Governor, Pause: e.writePauses(),
	})
	e.flushes, e.witness = wal.NewFlushes(e.state), wal.NewWitness(e.wal)
	e.blobDepth = compactsched.NewBlobDepth(o.MemTableBytes, o.OpenFiles, o.MaxCacheBytes*o.shrink) // blocks do not shrink
	e.sizes = newSizes(o, e.blobDepth)
	e.checkpoints = wal.NewCheckpoints(e.wal, e.flushes, e.witness, storeFollower{e.sizes, e})
	e.space = space.NewMonitor(space.Config{
		Dir: e.dir, Disk: o.FS, State: e.state, Events: e.events, WAL: e.wal, Limits: o.spaceLimits(), RetryWait: o.spaceWait,
		Needs: e.sizes.needs, TempDir: e.dir.File(ingest.StagingDir),
	})
	e.damage = damage.New(damage.Config{
		Dir: storefs.Dir{FS: e.files, Path: o.Dir}, State: e.state, Events: e.events, Delay: o.damageDelay,
		OnCorrupt: o.OnCorrupt, Corruptions: e.metrics.corruptions, Repaired: e.metrics.repairedFiles,
	})
	e.assembleAccount()
	e.assembleUpkeep()
	e.backlog = compactsched.NewMeter(e.state.Now, e.sizes.MemTableBytes, o.baseLevelBytes())
	return e
}

// useFS makes the engine reach its directory through fs, behind a guard.
func (e *Engine) useFS(fs vfs.FS) { e.dir = storefs.Dir{FS: e.guard(fs), Path: e.opts.Dir} }

// walFiles returns what reading the write-ahead log needs.
func (e *Engine) walFiles() wal.Files {
	return wal.Files{Dir: e.dir, Events: e.events, Corruptions: e.metrics.corruptions}
}

// guard wraps fs so that the engine's parts see its failures, syncs and new tables.
func (e *Engine) guard(fs vfs.FS) vfs.FS {
	return storefs.NewGuard(storefs.Dir{FS: fs, Path: e.opts.Dir}, e.opts.FS, e.state, e.shortages, &e.buffers, storefs.Hooks{
		FitsInMemory: func() bool { return e.sizes.fitsInMemory() },
		ReadMissed:   e.opts.Governor.NoteRead,
		TableDeleted: func(size int64) { e.checkpoints.PaceDeletion(size) },
		TableGrown:   func(written int) { e.checkpoints.Pace(written) },
		FileSynced:   func(path string) { e.witness.FileSynced(path) },
		TableFailed:  func(err error) { e.space.TableFull(err) },
		DiskFull:     func(err error, n uint64) uint64 { return e.space.DiskFull(err, n) },
		BeforeTable:  e.beforeTable,
		Charge:       func(path string, n int) error { return e.jobs.Charge(path, n) },
		TableOpened:  func(path string, file vfs.File) vfs.File { return e.damage.CheckedFile(file, path) },
		TableDamaged: func(path string, err error) { e.damage.FoundFile(path, err) },
	})
}

// beforeTable may delay or refuse the creation of a table or a blob file.
func (e *Engine) beforeTable(path string, category vfs.DiskWriteCategory) error {
	e.space.Wait()
	e.checkpoints.BeforeTable()
	switch {
	case !layout.IsBlob(path) || category == storefs.FlushCategory:
		return nil
	case category == "pebble-compaction":
		return e.jobs.MayCopyValues()
	}
	return e.reclaimer.MayRewrite() // also for an unknown category, because an unchecked rewrite can panic
}

func (e *Engine) openDB() (err error) {
	dir, fs := e.opts.Dir, e.dir.FS
	if _, found, err := precheck.ReadMarker(fs, dir); err != nil {
		return err
	} else if !found {
		if err := storefs.MakeDir(fs, dir); err != nil {
			return err
		}
	}
	if e.lock, err = precheck.LockDir(fs, dir); err != nil {
		return err
	}
	e.fsClose = e.witness.Close
	defer func() {
		if err != nil {
			err = errors.Join(err, e.wal.CloseFile(), e.lock.Close(), e.fsClose())
		}
	}()

	marker, found, err := precheck.ReadMarker(fs, dir) // read again, now under the lock
	e.version.encrypted = marker.Encrypted || e.encrypts()
	if err == nil && e.version.encrypted {
		err = e.converter.Begin() // first, so that a missing key is never taken for damage
	}
	if err != nil {
		return err
	}
	format, state := marker.Format, marker.State
	if !found {
		state = layout.MarkerCreating
	}
	checked, err := precheck.CheckStore(e.walFiles(), format, state)
	if err == nil {
		err = checked.Manifest.CheckBlobs(e.dir)
	}
	if err == nil {
		err = e.witness.Adopt(checked.Seen, checked.NoWitness, checked.Manifest.FileEnd)
	}
	if err != nil {
		return err
	}
	if err := storefs.MakePrivate(e.opts.FS, dir); err != nil {
		e.events.Log(slog.LevelWarn, "other users may be able to read the data directory; make this node's user the owner of it and of its files",
			slog.String("error", err.Error()))
	}
	if err := fs.RemoveAll(fs.PathJoin(dir, ingest.StagingDir)); err != nil { // no snapshot outlives its process
		return fmt.Errorf("remove staging: %w", err)
	}
	short, err := e.space.PrepareStart(checked)
	if err != nil {
		return err
	}
	e.version.marked = max(layout.VersionOf(format), e.opts.Gate.Active())
	logged := checked.Logged
	if logged != nil {
		err = e.checkpoints.Secure(logged, short)
	}
	if err == nil && found && e.version.encrypted && !marker.Encrypted { // before the first encrypted file
		marker.Encrypted = true
		err = precheck.WriteMarker(fs, dir, marker)
	}
	if err == nil && logged == nil && state == layout.MarkerReady { // the store has Pebble's log; the next marker says that it has its own
		err = e.checkpoints.Begin()
	}
	if err != nil {
		return err
	}
	if !found || e.version.marked > layout.VersionOf(format) {
		if err := e.writeMarker(state); err != nil {
			return err
		}
	}
	e.witness.Sync() // writes what was adopted, unless the steps above have done so
	if err := e.state.Failure(); err != nil {
		return err
	}

	po := e.opts.pebbleOptions()
	e.blobDepth.Govern(po)
	e.separateLongLogs(po)
	if e.opts.tune != nil {
		e.opts.tune(po)
	}
	e.reclaimer.Rewrites.Govern(po)
	e.jobs.Govern(po)
	e.reclaimer.CutAtStripes(po)
	loadStripes := func() { e.reclaimer.LoadStripes(len(checked.Manifest.Blobs)) }
	if short { // the space for the replay does not allow for more files
		defer loadStripes()
	} else {
		loadStripes()
	}
	po.Lock = e.lock
	po.ErrorIfNotExists = state == layout.MarkerReady
	po.Logger = eventlog.PebbleLogger{Events: e.events, State: e.state}
	po.EventListener = newListener(e)
	po.CompactionConcurrencyRange = func() (int, int) {
		extra := e.damage.ExtraCompactions()
		// By itself, Pebble would run only half of the compactions that wait for a repack.
		least := min(max(e.reclaimer.Compactions(), 1), e.opts.MaxCompactions)
		return least + extra, e.opts.MaxCompactions + extra
	}
	po.Experimental.CompactionScheduler = e.scheduler
	if short {
		e.pauseCompactions(po.EventListener)
	}
	po.Cache = pebble.NewCache(e.opts.MaxCacheBytes)
	defer po.Cache.Unref() // Pebble has its own reference
	_, diskBytes, _ := storefs.Usage(e.opts.FS, dir)
	e.sizes.begin(po, checked.Manifest.StoreBytes(), int64(diskBytes))
	e.backlog.SetBaseLevel(po.LBaseMaxBytes)
	po.FS = fs
	if !storefs.InMemory(e.opts.FS) {
		// Below the guard, whose waits are not the disk's.
		const slow = 2 * time.Second // a write or sync that takes longer is reported
		timed, closer := vfs.WithDiskHealthChecks(e.files, slow, nil, po.EventListener.DiskSlow)
		po.FS = e.guard(timed)
		e.fsClose = func() error { return errors.Join(e.witness.Close(), closer.Close()) }
	}
	e.wal.WriteThrough(po.FS)
	po.FS = e.damage.NarrowFS(po.FS)
	if e.db, err = e.openPebble(po); err != nil {
		return precheck.OptionsError(fs, dir, err)
	}
	e.late = late.New(e.db, e.state, int(e.opts.MemTableBytes/lateShare), e.metrics.wal.MemTableKeys)
	e.batches = batch.NewPool(e.db, e.rows, e.state)
	e.checkpoints.Attach(e.db, e.late)
	e.logs = raftlog.NewLogs(e.db, e.wal, e.damage.ReadError, e.opts.EntryCacheBytes, e.metrics.entryCache)
	e.reader = read.NewReader(e.db, e.rows, &e.gaps, e.state, e.damage.ReadError)
	e.batches.Late, e.reader.Late = e.late, e.late
	e.expiries = expiry.NewIndex(e.db, e.reader, e.batches, e.Commit)
	e.reclaimer.DB, e.reader.Scanned = e.db, e.noteScan
	e.reader.Shadowed, e.shadowed.Wake = &e.shadowed, e.checkpoints.Wake
	e.assembleTransfers()
	e.damage.Attach(e.db)
	if err := e.finishOpen(state, logged); err != nil {
		return errors.Join(err, e.closeDB(e.db))
	}
	return nil
}

// pauseCompactions keeps compactions from taking the space of the replay, unless the replay cannot go on without them.
func (e *Engine) pauseCompactions(l *pebble.EventListener) {
	e.scheduler.SetPaused(true)
	stalled := l.WriteStallBegin
	l.WriteStallBegin = func(i pebble.WriteStallBeginInfo) {
		if strings.Contains(i.Reason, "L0") {
			e.scheduler.SetPaused(false)
		}
		stalled(i)
	}
}

// finishOpen replays the write-ahead log, if there is one, and begins a new one.
func (e *Engine) finishOpen(state byte, logged *wal.Replay) error {
	if logged != nil {
		if err := e.checkpoints.Recover(logged); err != nil {
			return err
		}
	}
	if batch.MayHaveKeys(e.db, wire.SpanOf(layout.RecordingKey())) {
		e.wal.KeepAllChanges()
	}
	if err := e.checkpoints.Begin(); err != nil {
		return err
	}
	if state != layout.MarkerCreating {
		return nil
	}
	return e.writeMarker(layout.MarkerReady)
}

// openPebble runs pebble.Open on its own goroutine, and turns Pebble's panics and calls of Fatalf into errors. Fatalf ends its
// goroutine, which pebble.Open may be waiting for. After a failure that the guard has caught, pebble.Open runs to completion and
// the database is closed again.
func (e *Engine) openPebble(po *pebble.Options) (*pebble.DB, error) {
	type result struct {
		db  *pebble.DB
		err error
	}
	ch := make(chan result, 1)
	go func() {
		r := result{err: errors.New("pebble stopped with a fatal error")} // the result after a Fatalf
		defer func() {
			if p := recover(); p != nil {
				e.events.Log(slog.LevelDebug, "panic in pebble", slog.String("stack", string(debug.Stack())))
				r = result{err: fmt.Errorf("pebble found its files inconsistent: %v: %w", p, ErrCorrupt)}
			}
			ch <- r
		}()
		r.db, r.err = pebble.Open(e.opts.Dir, po)
	}()
	var r result
	select {
	case r = <-ch:
	case <-e.state.Dead():
	}
	if !e.state.Stopped() {
		return r.db, r.err
	}
	err := e.state.Failure()
	if r.db != nil {
		err = errors.Join(err, e.closeDB(r.db))
	}
	return nil, err
}

// closeDB closes a database whose opening has failed.
func (e *Engine) closeDB(db *pebble.DB) error {
	e.state.EndWaits()
	return errors.Join(db.Close(), e.wal.CloseFile())
}

// writeMarker writes the STORE marker, through the guard, which turns its errors into a failure of the store.
func (e *Engine) writeMarker(state byte) error {
	marker := layout.Marker{Format: layout.FormatOf(e.version.marked), State: state, Encrypted: e.version.encrypted}
	err := precheck.WriteMarker(e.dir, e.opts.Dir, marker)
	if err == nil {
		e.witness.MarkerWritten(marker.Format, state)
	}
	if e.state.Stopped() {
		return e.state.Failure()
	}
	return err
}

func (e *Engine) register() error {
	all := append(e.metrics.all, newCollector(e))
	if err := all.Register(e.opts.Registerer); err != nil {
		return fmt.Errorf("register metrics of the engine: %w", err)
	}
	e.reg = all
	return nil
}

// onFailure reports the failure that has stopped the store.
func (e *Engine) onFailure(err error) {
	if e.opts.Fatal != nil {
		e.events.Log(slog.LevelError, "store stopped", slog.String("error", storeerr.OneLine(err.Error())))
		e.opts.Fatal(err)
		return
	}
	time.AfterFunc(time.Second, func() { os.Exit(1) }) // either write may block for ever
	// Write to stderr too, because the logger's output may be on the failed disk.
	e.opts.Logger.Error("store stopped: nothing is acknowledged any more", "error", err)
	fmt.Fprintf(os.Stderr, "shardd: store stopped: %v\n", err)
	os.Exit(1)
}
