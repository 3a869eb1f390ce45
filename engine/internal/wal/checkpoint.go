package wal

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/compactsched"
	"github.com/shardd/shardd/engine/internal/late"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// A checkpoint frees the oldest segments (rule D2). It has five stages:
//
//   - Spill: the Raft entries that are still live in those segments are written to Pebble's memtable, without logging.
//   - Begin: while no commit is in progress, the late records enter the memtable (rule D7), and then the end of the log and
//     Pebble's sequence number are noted.
//   - Flush: Pebble flushes that sequence number to tables, usually because the memtable is full.
//   - Record: the CHECKPOINT file is overwritten and synced.
//   - Release: the segment files are reused or deleted.
//
// After a crash before Record, the next start replays more than necessary. That is harmless, because batches only set and delete
// keys, and the log reaches at least as far as the tables.

// spillBytes is about how much one batch of a spill holds. Commits wait while it enters the memtable.
const spillBytes = 256 << 10

// Checkpoints keeps the log short, and recovers it at a start. Its goroutine runs from Start until the engine closes or fails.
type Checkpoints struct {
	cfg     *Config
	db      *pebble.DB
	late    *late.Records
	wal     *Log
	flushes *Flushes
	witness *Witness
	sizes   Sizes
	joined  chan struct{} // nil unless the goroutine runs

	flushedSeq atomic.Uint64 // Pebble's tables have all up to this sequence number
	flushEnd   atomic.Uint64 // walPos: the flush in progress has no later write

	mu struct { // held over a checkpoint
		sync.Mutex
		pending []pendingCheckpoint // that wait for a flush, oldest first
		newest  pendingCheckpoint   // also if it is recorded

		spilled   Pos    // all entries before it have left the index
		redoEpoch uint64 // no start replays what was written to the memtables before this flush epoch
	}
	file struct { // held over a write of CHECKPOINT
		sync.Mutex
		checkpoint
		secondDamaged bool // the first copy is the only whole one, so it is written last
	}
}

// Sizes are the sizes of the engine that grow with the store.
type Sizes interface {
	// Follow is called after each flush and each complete segment, always by the same goroutine.
	Follow(*pebble.Metrics)
	// MemTableBytes returns the size at which the memtable is to be flushed now, and the size at which Pebble flushes it by itself.
	MemTableBytes() (now, most int64)
	// WantsFlush is called after Follow, and reports whether the memtable is to be flushed although it has not reached that size.
	WantsFlush(*pebble.Metrics) bool
}

// pendingCheckpoint is a checkpoint that holds once Pebble has flushed seq.
type pendingCheckpoint struct {
	entries, redo Pos
	seq           uint64
	epoch         uint64 // of the memtable that begins exactly at redo; 0 if none does
}

// NewCheckpoints returns the checkpoints of a log.
func NewCheckpoints(log *Log, flushes *Flushes, witness *Witness, sizes Sizes) *Checkpoints {
	return &Checkpoints{cfg: &log.cfg, wal: log, flushes: flushes, witness: witness, sizes: sizes}
}

// Attach supplies the database once Pebble has opened it. Until then only Begin, Secure and the event hooks may be called.
func (c *Checkpoints) Attach(db *pebble.DB, records *late.Records) {
	c.db, c.flushes.db, c.late = db, db, records
}

// Wait returns when the goroutine has ended, which it does when the engine closes or fails.
func (c *Checkpoints) Wait() { <-c.joined }

// Begin starts an empty log after all existing segments. Their content must already be in Pebble's tables.
func (c *Checkpoints) Begin() error {
	w := c.wal
	sizes, err := ListSegments(c.cfg.Dir)
	if err != nil {
		return err
	}
	n := uint32(1)
	for have := range sizes {
		n = max(n, have+1)
	}
	start := posOf(n, 0)
	w.framing = framing{block: frameBlock(c.cfg.Disk), salt: rand.Uint64()}
	w.mu.Lock()
	w.mu.sizes, w.mu.free, w.mu.first, w.mu.open = sizes, nil, n, frame{pos: start}
	w.mu.oldest, w.mu.lastChange = 0, start
	w.mu.Unlock()
	w.synced.Store(uint64(start))
	if err := w.CloseFile(); err != nil { // left by a failed attempt
		return err
	}
	w.writer.Lock()
	w.writer.file, err = w.createSegment(n)
	w.writer.Unlock()
	if err != nil {
		return err
	}
	c.file.Lock()
	defer c.file.Unlock()
	first := checkpoint{framing: w.framing, entries: start, redo: start, synced: start, needsHeader: c.cfg.Encrypted}
	if err := c.recordLocked(first); err != nil {
		return err
	}
	if err := storefs.SyncDir(c.cfg.Dir, c.cfg.Dir.Path); err != nil {
		return err
	}
	return w.release(n)
}

// FlushBegan and flushEnded run under Pebble's locks.
func (c *Checkpoints) FlushBegan() { c.flushEnd.Store(uint64(c.wal.End())) }

func (c *Checkpoints) FlushEnded(tables []pebble.TableInfo) {
	for i := range tables {
		c.noteFlushed(uint64(tables[i].LargestSeqNum))
	}
	ctxutil.Poke(c.wal.wake)
}

func (c *Checkpoints) noteFlushed(seq uint64) {
	for {
		if old := c.flushedSeq.Load(); seq <= old || c.flushedSeq.CompareAndSwap(old, seq) {
			return
		}
	}
}

// BeforeTable enforces rule D1: it syncs the log up to everything that Pebble's next table may contain. It also records that
// position in CHECKPOINT, so that a start detects a shorter log. Replaying too little over newer tables would be inconsistent.
func (c *Checkpoints) BeforeTable() {
	if pos := Pos(c.flushEnd.Load()); pos != 0 {
		c.record(pendingCheckpoint{}, pos)
	}
}

// record makes the log durable up to pos, and writes that and the pending checkpoint to CHECKPOINT, unless it has them.
func (c *Checkpoints) record(m pendingCheckpoint, pos Pos) {
	c.wal.syncTo(pos)
	c.file.Lock()
	defer c.file.Unlock()
	next := c.file.checkpoint
	if m.entries <= next.entries && m.redo <= next.redo && pos <= next.synced {
		return
	}
	next.entries, next.redo, next.synced = max(next.entries, m.entries), max(next.redo, m.redo), Pos(c.wal.synced.Load())
	if err := c.recordLocked(next); err != nil {
		c.cfg.State.Fail(err)
	}
}

// recordLocked writes the two copies one after the other, so that a write that a power loss destroys leaves one of them whole.
func (c *Checkpoints) recordLocked(next checkpoint) error {
	next.Manifest = c.witness.manifestEnd()
	file, err := c.cfg.Dir.OpenReadWrite(c.cfg.Dir.File(CheckpointName), vfs.WriteCategoryUnspecified)
	if err == nil {
		b := appendCheckpoint(nil, next)
		copies := []struct{ from, to int }{{0, MaxBlock}, {MaxBlock, len(b)}}
		if c.file.secondDamaged {
			slices.Reverse(copies)
		}
		for _, one := range copies {
			if err == nil {
				err = storefs.Overwrite(file, b[one.from:one.to], int64(one.from))
			}
		}
		err = errors.Join(err, file.Close())
	}
	if err == nil {
		c.witness.checkpointWritten(next)
		err = c.cfg.State.Failure() // the guard hides write errors
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", CheckpointName, err)
	}
	c.file.checkpoint, c.file.secondDamaged = next, false
	return nil
}

// Start starts the goroutine.
func (c *Checkpoints) Start() {
	c.joined = make(chan struct{})
	c.mu.redoEpoch = c.flushes.current.Load() // Open has emptied the log, and flushed all that it wrote
	go c.run()
}

// Wake has the goroutine ask its Sizes again. It does not block.
func (c *Checkpoints) Wake() { ctxutil.Poke(c.wal.wake) }

func (c *Checkpoints) run() {
	defer close(c.joined)
	var forced forcedFlush
	var aged <-chan time.Time // nil unless the log is longer than usual; it must also become short if no more commits come
	for last := false; !last; {
		select {
		case <-c.wal.wake:
		case <-c.witness.wake:
			c.witness.RecordLogs(c.wal)
			continue
		case <-aged:
		case <-forced.done:
			c.noteFlushed(forced.seq)
			forced = forcedFlush{}
		case <-c.cfg.State.Closing():
			last = true // one more poll, so that the next start does not redo what is flushed
		case <-c.cfg.State.Failed():
			return
		}
		m := c.db.Metrics()
		c.sizes.Follow(m)
		now, most := c.sizes.MemTableBytes()
		low := c.cfg.SpaceIsLow()
		if low { // a large flush might not fit
			now = c.cfg.MemTableBytes
		}
		filled := now < most && m.WAL.Size >= uint64(now)
		wanted := c.sizes.WantsFlush(m) && !low
		flush := (filled || wanted) && m.Flush.NumInProgress == 0
		limits := c.wal.adaptLength(now, low)
		if aged = nil; limits.kept > keptSegments {
			aged = time.After(keptTime)
		}
		// Only the last pending checkpoint before a flush counts, and each one inserts the late records.
		early := m.WAL.Size < uint64(c.cfg.MemTableBytes/3) && c.late.Bytes() > 0
		if err := c.poll(&forced, limits, early, flush); err != nil {
			c.cfg.State.Fail(fmt.Errorf("checkpoint of the write-ahead log: %w", err))
		}
	}
}

// forcedFlush is a flush that a checkpoint has requested. There is at most one at a time: Pebble retries a failed flush, for
// example on a full disk, and each further request would use up a memtable until writes stall.
type forcedFlush struct {
	done <-chan struct{} // nil if no forced flush is in progress
	seq  uint64
}

// mayForce reports whether a flush may be forced now.
func (c *Checkpoints) mayForce(forced *forcedFlush) bool {
	return forced.done == nil && !c.FlushesAreBehind() && !c.cfg.State.IsClosing()
}

// poll adds a pending checkpoint, which leaves behind the segments that have grown old, and records those that have been flushed. It adds no
// checkpoint if it is too early for one. It forces a flush if the log is too long, or if the caller asks for one.
func (c *Checkpoints) poll(forced *forcedFlush, limits length, early, flush bool) (err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	current := Pos(c.wal.synced.Load()).Segment()
	c.file.Lock()
	from := c.file.entries
	c.file.Unlock()
	behind := c.FlushesAreBehind() // the end of a flush brings another poll
	entries := max(posOf(current-min(current, limits.kept), 0), from, c.mu.newest.entries)
	if !behind && !early && (entries > c.mu.newest.entries || c.wal.End() > c.mu.newest.redo) {
		if err := c.addLocked(entries); err != nil {
			return err
		}
	}
	done := 0
	for done < len(c.mu.pending) && c.mu.pending[done].seq <= c.flushedSeq.Load() {
		from = c.mu.pending[done].entries
		done++
	}
	if (flush || current-from.Segment() >= limits.forced) && !behind && c.mayForce(forced) {
		if forced.done, err = c.addAndFlushLocked(entries); err != nil {
			return err
		}
		forced.seq = c.mu.newest.seq
	}
	return c.settleLocked(done)
}

// FlushesAreBehind reports whether Pebble might stall the next write, which would also block Close.
func (c *Checkpoints) FlushesAreBehind() bool {
	_, most := c.sizes.MemTableBytes()
	return c.db.Metrics().MemTable.Size >= uint64((compactsched.MaxMemTables-1)*most)
}

// Finish takes the checkpoint of a clean shutdown, after which the next start has nothing to replay (rule D4). Commits and the
// goroutine must have ended. If the checkpoint fails, the next start replays the log as after a crash.
func (c *Checkpoints) Finish() {
	if c.cfg.State.Stopped() {
		return
	}
	if err := c.emptyLog(); err != nil && !c.cfg.State.Stopped() {
		c.cfg.Events.Log(slog.LevelWarn, "no checkpoint at this stop: the next start replays the write-ahead log",
			slog.String("reason", storeerr.OneLine(err.Error())))
	}
}

func (c *Checkpoints) emptyLog() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.file.Lock()
	empty := c.wal.End() == c.file.entries
	c.file.Unlock()
	if empty {
		return nil
	}
	need := StartBytes + WithSlack(c.db.Metrics().MemTable.Size+c.wal.recentBytes()+uint64(c.late.Bytes()))
	if free, _, _ := storefs.Usage(c.cfg.Disk, c.cfg.Dir.Path); free < need {
		return fmt.Errorf("the checkpoint may need %d MiB, and only %d MiB are free", WholeMiB(need), free>>20)
	}
	// Pebble repeats a failed flush for ever and holds writes meanwhile, so nothing is written while flushes are behind.
	failed := c.flushes.wait()
	defer c.flushes.unwait(failed)
	pace := func() error {
		for !c.cfg.State.Stopped() && c.FlushesAreBehind() {
			select {
			case <-c.wal.wake:
			case err := <-failed:
				return err
			case <-c.cfg.State.Failed():
			}
		}
		if err := c.cfg.State.Failure(); err != nil {
			return err
		}
		// Only a compaction ends a stall at compactsched.MaxSublevels, and a stop begins none. Each flush in flight may add a sublevel.
		if depth := c.db.Metrics().Levels[0].Sublevels; depth >= compactsched.MaxSublevels-2*compactsched.MaxMemTables {
			return fmt.Errorf("compactions are behind: L0 has %d sublevels", depth)
		}
		return nil
	}
	c.wal.syncTo(c.wal.End())
	end := Pos(c.wal.synced.Load())
	if err := c.spill(end, pace); err != nil {
		return err
	}
	if err := pace(); err != nil { // the pending checkpoint writes the late records
		return err
	}
	if err := c.addLocked(end); err != nil {
		return err
	}
	if err := pace(); err != nil {
		return err
	}
	if err := c.flushes.flushUntil(c.db.AsyncFlush, nil); err != nil {
		return err
	}
	return c.settleLocked(len(c.mu.pending))
}

// FlushAll flushes all commits and Raft entries to Pebble's tables, and ensures that no start replays them.
func (c *Checkpoints) FlushAll() error {
	c.lockSoon()
	defer c.mu.Unlock()
	c.wal.syncTo(c.wal.End())
	return c.flushLocked(Pos(c.wal.synced.Load()))
}

// flushLocked records a checkpoint at the end of the log. It spills the entries before a frame.
func (c *Checkpoints) flushLocked(entries Pos) error {
	begin := func() (<-chan struct{}, error) { return c.addAndFlushLocked(entries) }
	if err := c.flushes.flushUntil(begin, c.cfg.State.Closing()); err != nil {
		return err
	}
	return c.settleLocked(len(c.mu.pending))
}

// SpillAll moves all raft entries into Pebble.
func (c *Checkpoints) SpillAll() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wal.syncTo(c.wal.End())
	return c.spill(Pos(c.wal.synced.Load()), c.cfg.State.Failure)
}

// addLocked spills the entries before a frame and adds a pending checkpoint.
func (c *Checkpoints) addLocked(entries Pos) error {
	return c.addThenLocked(entries, func(*pendingCheckpoint) error { return nil })
}

// addAndFlushLocked is addLocked, and begins a flush of exactly the commits before the pending checkpoint.
func (c *Checkpoints) addAndFlushLocked(entries Pos) (flushed <-chan struct{}, err error) {
	err = c.addThenLocked(entries, func(m *pendingCheckpoint) (err error) {
		flushed, err = c.db.AsyncFlush()
		m.epoch = c.flushes.current.Load()
		return err
	})
	return flushed, err
}

// addThenLocked is addLocked, and calls then before commits resume.
func (c *Checkpoints) addThenLocked(entries Pos, then func(*pendingCheckpoint) error) error {
	c.file.Lock()
	entries = max(entries, c.mu.spilled, c.file.entries)
	c.file.Unlock()
	pace := func() error {
		c.Pace(spillBytes)
		return c.cfg.State.Failure()
	}
	if err := c.spill(entries, pace); err != nil {
		c.cfg.State.Fail(fmt.Errorf("move raft entries from the write-ahead log to the tables: %w", err))
	}
	if c.cfg.State.Stopped() {
		return c.cfg.State.StopErr()
	}
	if err := c.late.DrainAll(); err != nil { // most of the work, while commits go on
		return err
	}
	b := c.db.NewBatch()
	defer b.Close()
	c.wal.Commits.Lock()
	defer c.wal.Commits.Unlock()
	if err := c.late.DrainAll(); err != nil {
		return err
	}
	// A batch without keys is given the next sequence number, and does not use it up.
	if err := errors.Join(b.LogData(nil, nil), c.db.Apply(b, pebble.NoSync)); err != nil {
		return err
	}
	m := pendingCheckpoint{entries: entries, redo: c.wal.End(), seq: uint64(b.SeqNum()) - 1}
	if err := then(&m); err != nil {
		return err
	}
	c.mu.newest, c.mu.pending = m, append(c.mu.pending, m)
	return nil
}

// settleLocked records the last of the first n pending checkpoints, which are flushed.
func (c *Checkpoints) settleLocked(n int) error {
	if n == 0 {
		return nil
	}
	m, epoch := c.mu.pending[n-1], c.mu.redoEpoch
	for _, earlier := range c.mu.pending[:n] {
		epoch = max(epoch, earlier.epoch)
	}
	c.mu.pending = slices.Delete(c.mu.pending, 0, n)
	if c.record(m, m.redo); c.cfg.State.Stopped() {
		return c.cfg.State.StopErr()
	}
	c.mu.redoEpoch = epoch
	c.cfg.Metrics.Checkpoints.Inc()
	if err := c.wal.release(m.entries.Segment()); err != nil {
		c.cfg.Events.Log(slog.LevelWarn, "cannot delete an old segment of the write-ahead log; the next start will try again",
			slog.String("error", err.Error()))
	}
	return nil
}

// spilled is a raft entry on its way into Pebble.
type spilled struct {
	walEntry
	shard  base.ShardID
	index  uint64
	stored []byte
}

// before lists the entries that lie before a position.
func (m recentLogs) before(pos Pos) (all []spilled) {
	for shard, l := range m {
		for i := 0; i < len(l.entries) && l.entries[i].pos < pos; i++ {
			all = append(all, spilled{walEntry: l.entries[i], shard: shard, index: l.first + uint64(i)})
		}
	}
	return all
}

// spill moves the recent entries before pos, which must be synced, into Pebble. A corrupt entry is stored empty, so that only the
// replica that reads it fails, and not the store. spill calls ready before each portion, and stops if ready fails. The caller
// holds c.mu.
func (c *Checkpoints) spill(pos Pos, ready func() error) error {
	w := c.wal
	w.mu.Lock()
	all := w.mu.logs.before(pos)
	w.mu.Unlock()
	r := newChunkReader(c.cfg.Files, w.cfg.unguarded(), w.framing.block, 1)
	defer r.close()
	err := readSpilled(c.cfg.Files, all, r.readFirst, func(some []spilled) error {
		if err := ready(); err != nil {
			return err
		}
		b := c.db.NewBatch()
		defer b.Close()
		w.Commits.Lock()
		defer w.Commits.Unlock()
		w.mu.Lock()
		some = slices.DeleteFunc(some, func(s spilled) bool { // truncated or overwritten meanwhile
			e := w.mu.logs.at(s.shard, s.index)
			return e == nil || e.pos != s.pos
		})
		w.mu.Unlock()
		if err := errors.Join(setSpilled(b, some), c.cfg.State.Failure()); err != nil {
			return err
		}
		c.cfg.Metrics.SpilledBytes.Add(float64(b.Len()))
		c.cfg.Metrics.MemTableKeys.Add(float64(b.Count()))
		if err := c.db.Apply(b, pebble.NoSync); err != nil {
			return err
		}
		w.mu.Lock() // only now: a reader that misses an entry in the index finds it in Pebble
		defer w.mu.Unlock()
		for i := range some {
			w.mu.logs.dropTo(some[i].shard, some[i].index)
		}
		return nil
	})
	if err == nil {
		c.mu.spilled = max(c.mu.spilled, pos)
	}
	return err
}

func setSpilled(b *pebble.Batch, some []spilled) error {
	var key [layout.LogKeyLen]byte
	for i := range some {
		layout.PutLogKey(key[:], some[i].shard, some[i].index)
		if err := b.Set(key[:], some[i].stored, nil); err != nil {
			return err
		}
	}
	return nil
}

// readSpilled reads entries in the order of the log, which is the order of the indexes within each raft log too, and hands them
// to store in portions. readFirst fills in the first of the entries that are left.
func readSpilled(files Files, all []spilled, readFirst, store func([]spilled) error) error {
	slices.SortFunc(all, func(a, b spilled) int { return cmp.Compare(a.pos, b.pos) })
	var buf []byte
	for len(all) > 0 {
		n, size := 0, 0
		for ; n < len(all) && size < spillBytes; n++ {
			size += int(all[n].size)
		}
		buf = slices.Grow(buf[:0], size)[:size]
		for i, rest := 0, buf; i < n; i++ {
			s := &all[i]
			s.stored, rest = rest[:s.size], rest[s.size:]
			if err := readFirst(all[i:]); errors.Is(err, storeerr.ErrCorrupt) {
				files.Events.Log(slog.LevelError, "a Raft entry is damaged; if the replica needs the entry, the replica will be replaced",
					slog.String("shard", s.shard.String()), slog.Uint64("index", s.index), slog.String("reason", err.Error()))
				s.stored = nil
			} else if err != nil {
				return err
			}
		}
		if err := store(all[:n]); err != nil {
			return err
		}
		all = all[n:]
	}
	return nil
}

// Close makes all of the log durable, and records how far it reaches: the next start can then tell damage in its last frame
// from a torn write.
func (c *Checkpoints) Close() error {
	if !c.cfg.State.Stopped() {
		c.record(pendingCheckpoint{}, c.wal.End())
		c.recordClosed()
	}
	c.witness.RecordLogs(c.wal)
	return c.wal.CloseFile()
}

// recordClosed lets the next start do without the header of the last segment, because no frame lies behind the recorded end.
func (c *Checkpoints) recordClosed() {
	c.file.Lock()
	defer c.file.Unlock()
	next := c.file.checkpoint
	if !next.needsHeader {
		return
	}
	next.needsHeader = false
	if err := c.recordLocked(next); err != nil {
		c.cfg.State.Fail(err)
	}
}
