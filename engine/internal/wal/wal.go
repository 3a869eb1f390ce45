package wal

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/governor"
)

const (
	// FreeSegments is how many files are kept for reuse. Syncing an overwrite is cheaper, because it changes no file metadata.
	FreeSegments = 3
	// writeBehind is how many bytes of unsynced commits gather before they are written anyway.
	writeBehind = 1 << 20
	// maxSpareBytes is the largest frame buffer that is kept for reuse.
	maxSpareBytes = 4 << 20
)

// Files is what a reader of the log needs.
type Files struct {
	Dir         storefs.Dir
	Events      *eventlog.Log
	Corruptions prometheus.Counter // counts the Raft entries that fail their checksum
}

// Config is what a writer of the log needs. All fields but SpareBytes, MostKept and ChangesBytes are required.
type Config struct {
	Files               // its Dir must be guarded, see storefs.NewGuard
	Disk    *storefs.FS // the file system below the guard
	State   *lifecycle.State
	Metrics Metrics

	Unguarded vfs.FS // reads the content of files without the guard
	Encrypted bool   // new files are encrypted

	SegmentBytes  int         // the size at which a segment is complete
	MemTableBytes int64       // the least size of a memtable; commits wait while more than this is unwritten
	SpareBytes    int         // of recent segments that keep their Raft entries under any load, if the disk has room
	MostKept      int         // for tests: replaces the bound that the size of the disk sets on the kept segments
	ChangesBytes  uint64      // bounds the segments that are kept for an archive; 0 means a tenth of the disk
	SpaceIsLow    func() bool // while it is true, segments are neither preallocated nor kept for reuse

	Governor *governor.Governor // hears of the syncs
	// Pause returns the pause after a background write, and is told whether a full memtable is being flushed. It may be nil.
	Pause func(worked time.Duration, flushing bool) time.Duration
}

// Metrics are the counters that the log updates.
type Metrics struct {
	SyncSeconds, CommitSeconds                 prometheus.Histogram
	Checkpoints, SpilledBytes, ReferencedBytes prometheus.Counter
	MemTableKeys                               prometheus.Counter
}

// Estimates of the space that the log needs when it is written to tables.
const (
	// StartBytes covers the small files that a start writes, and the unused ends of blocks.
	StartBytes = 512 << 10
	// keyOverhead bounds what a key takes in a table beyond its bytes in a batch: sequence number, offsets and filter.
	keyOverhead = 16
)

// WithSlack adds room for indexes, checksums and footers to the bytes that go into tables.
func WithSlack(bytes uint64) uint64 { return bytes + bytes/32 }

func WholeMiB(bytes uint64) uint64 { return (bytes + 1<<20 - 1) >> 20 }

// Pos is a place in the log: the segment in the upper half, the offset in the lower.
type Pos uint64

func posOf(segment uint32, offset int) Pos { return Pos(segment)<<32 | Pos(offset) }
func (p Pos) Segment() uint32              { return uint32(p >> 32) }
func (p Pos) offset() int                  { return int(uint32(p)) }

func (p Pos) String() string {
	return fmt.Sprintf("byte %d of %s", p.offset(), SegmentName(p.Segment()))
}

// frame is the unit of one write and one sync. Unless buf is empty, it begins with space for the header.
type frame struct {
	pos Pos
	buf []byte
}

func (f *frame) end() Pos { return f.pos + Pos(len(f.buf)) }

// Log appends records to the segments, and indexes the Raft entries in them. It is safe for concurrent use.
type Log struct {
	cfg     Config
	files   vfs.FS // like cfg.Dir, and reports a slow disk
	framing framing

	// Commits is held shared from the moment a batch is logged until Pebble has applied it. While it is held exclusively, Pebble
	// with the late records contains the same batches as the log.
	Commits sync.RWMutex
	// readers is held shared over reads of segments, so that none is reused meanwhile.
	readers sync.RWMutex

	written atomic.Uint64 // bytes, since New
	logged  atomic.Int64  // the same without the padding of frames, which can exceed small commits
	synced  atomic.Uint64 // walPos of the next frame: all before it is durable
	stalled atomic.Int64  // see FullSince
	full    atomic.Bool   // commits must wait
	wake    chan struct{} // wakes the checkpoints; poked when a segment is complete

	mu struct { // never held during I/O or a call to Pebble
		sync.Mutex
		open    frame // takes records
		writing frame // is being written; buf is nil if no write is in progress
		spare   []byte
		logs    recentLogs
		first   uint32           // oldest segment that is needed
		oldest  uint32           // the segments from here up to first are kept for an archive
		free    []uint32         // older ones, kept for reuse
		sizes   map[uint32]int64 // of all files
		room    chan struct{}    // closed when full is cleared

		most         uint32          // the number of segments at which commits wait
		wanted       uint32          // the value that most moves towards
		completed    []time.Duration // when the newest segments became complete, oldest first
		rangeDeleted Pos             // behind the last batch with batch.Writes.DeletesRange

		changesFrom Pos // an archive needs the change records from here on; 0 without an archive
		lastChange  Pos // behind the last change record
	}

	writer struct { // held over write and sync
		sync.Mutex
		file vfs.File
	}
}

// New returns a log without files. Checkpoints.Begin creates its first segment.
func New(cfg Config) *Log {
	w := &Log{cfg: cfg, files: cfg.Dir.FS, wake: make(chan struct{}, 1)}
	w.mu.logs, w.mu.sizes = make(recentLogs), make(map[uint32]int64)
	w.mu.most, w.mu.wanted = MaxSegments, MaxSegments
	return w
}

// WriteThrough sets the file system for writing segments, for example to one that reports a slow disk. Call it before commits.
func (w *Log) WriteThrough(fs vfs.FS) { w.files = fs }

// BytesWritten returns how many bytes have been written to segments since New.
func (w *Log) BytesWritten() uint64 { return w.written.Load() }

// FullSince returns the time, on the engine's clock, since which commits have been waiting for the log. 0 means that none wait.
func (w *Log) FullSince() time.Duration { return time.Duration(w.stalled.Load()) }

// End returns the position behind the last record.
func (w *Log) End() Pos {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.mu.open.end()
}

// Append logs a batch and returns the position after it. due is true if so much is buffered that the caller should request a
// write even without a sync. The caller must hold Commits.
func (w *Log) Append(b *batch.Writes) (end Pos, due bool, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f := &w.mu.open
	before := len(f.buf)
	if before == 0 {
		f.buf = f.grow(frameHeaderLen)[:frameHeaderLen]
	}
	f.buf = f.grow(b.LogBytes + len(b.LogOps)*partOverhead)
	for i := range b.LogOps {
		if err := w.appendLogOpLocked(b, &b.LogOps[i]); err != nil {
			f.buf = f.buf[:before]
			return 0, false, err
		}
	}
	if b.HasKeys() || b.LateCount > 0 {
		w.appendReprLocked(b)
	}
	if len(b.Changes) > 0 {
		w.appendChangesLocked(b)
	}
	f.buf = append(f.grow(1), partEndOfRecord)
	if b.DeletesRange {
		w.mu.rangeDeleted = f.end()
	}
	w.logged.Add(int64(len(f.buf) - before))
	w.checkRoomLocked()
	return f.end(), before < w.writeBehind() && len(f.buf) >= w.writeBehind(), nil
}

// writeBehind must not exceed the unwritten bytes at which commits wait, or they would wait for a write that nobody has requested.
func (w *Log) writeBehind() int {
	return min(writeBehind, w.cfg.SegmentBytes/4, int(w.cfg.MemTableBytes))
}

// grow returns the frame's buffer with room for n more bytes and the padding.
func (f *frame) grow(n int) []byte {
	need := len(f.buf) + n + MaxBlock
	if need <= cap(f.buf) {
		return f.buf
	}
	return append(alignedBuffer(max(need, 2*cap(f.buf))), f.buf...)
}

// checkRoomLocked decides whether commits have to wait: for the disk, or for a checkpoint.
func (w *Log) checkRoomLocked() {
	full := int64(len(w.mu.open.buf)) > w.cfg.MemTableBytes || w.mu.open.pos.Segment()-w.mu.first >= w.mu.most
	switch {
	case full == w.full.Load():
	case full:
		w.mu.room = make(chan struct{})
		w.full.Store(true)
		w.stalled.Store(int64(w.cfg.State.Now()))
	default:
		w.full.Store(false)
		w.stalled.Store(0)
		close(w.mu.room)
	}
}

// AwaitRoom blocks while the log is too large in memory or on disk. Call it before taking Commits, which a checkpoint needs.
func (w *Log) AwaitRoom() {
	if !w.full.Load() {
		return
	}
	w.mu.Lock()
	room := w.mu.room
	w.mu.Unlock()
	select {
	case <-room:
	case <-w.cfg.State.Failed():
	case <-w.cfg.State.Closing():
	}
}

// syncTo returns once the log is durable up to pos, or the store has stopped. It writes everything that is buffered.
func (w *Log) syncTo(pos Pos) {
	if Pos(w.synced.Load()) >= pos {
		return
	}
	w.writer.Lock()
	defer w.writer.Unlock()
	if Pos(w.synced.Load()) >= pos || w.cfg.State.Stopped() {
		return
	}
	w.mu.Lock()
	f := w.mu.open
	next := w.framing.behind(f.pos, len(f.buf))
	last := next.offset() >= w.cfg.SegmentBytes
	if last {
		next = posOf(f.pos.Segment()+1, 0)
		w.noteCompleteLocked()
	}
	w.mu.writing, w.mu.open, w.mu.spare = f, frame{next, w.mu.spare}, nil
	w.checkRoomLocked()
	w.mu.Unlock()

	written, err := w.write(f, last)
	if err != nil {
		w.cfg.State.Fail(fmt.Errorf("write-ahead log: %w", err))
	}
	if w.cfg.State.Stopped() {
		return // the frame stays readable in memory
	}
	w.mu.Lock()
	w.mu.writing = frame{}
	if cap(f.buf) <= maxSpareBytes {
		w.mu.spare = f.buf[:0]
	}
	w.mu.sizes[f.pos.Segment()] = max(w.mu.sizes[f.pos.Segment()], int64(f.pos.offset()+written))
	w.mu.Unlock()
	w.synced.Store(uint64(next))
	if last {
		ctxutil.Poke(w.wake)
	}
}

// write writes and syncs a frame. It creates the next segment before it writes the last frame of a segment. So if a start finds a
// last frame without a next segment, that segment was lost.
func (w *Log) write(f frame, last bool) (written int, err error) {
	file := w.writer.file
	if last {
		next, err := w.createSegment(f.pos.Segment() + 1)
		if err != nil {
			return 0, err
		}
		w.writer.file = next
		defer file.Close() // its errors reach the guard
	}
	out := w.framing.seal(f, last)
	if storefs.InMemory(w.cfg.Disk) {
		out = bytes.Clone(out) // under the race detector the in-memory file system overwrites the buffer
	}
	start := w.cfg.State.Now()
	if _, err := file.Write(out); err != nil {
		return 0, err
	}
	if err := file.SyncData(); err != nil {
		return 0, err
	}
	w.cfg.Metrics.SyncSeconds.Observe((w.cfg.State.Now() - start).Seconds())
	w.written.Add(uint64(len(out)))
	return len(out), nil
}

// createSegment makes the file of a segment, from a free one if there is one, and makes its name durable.
func (w *Log) createSegment(n uint32) (file vfs.File, err error) {
	w.mu.Lock()
	reuse := len(w.mu.free) > 0
	var old uint32
	if reuse {
		old, w.mu.free = w.mu.free[0], w.mu.free[1:]
	}
	w.mu.sizes[n] = w.mu.sizes[old]
	delete(w.mu.sizes, old)
	w.mu.Unlock()
	name := w.cfg.Dir.File(SegmentName(n))
	if reuse {
		file, err = w.files.ReuseForWrite(w.cfg.Dir.File(SegmentName(old)), name, vfs.WriteCategoryUnspecified)
	} else if file, err = w.files.Create(name, vfs.WriteCategoryUnspecified); err == nil && !w.cfg.SpaceIsLow() {
		_ = file.Preallocate(0, int64(w.cfg.SegmentBytes)) // avoids fragmentation; the write reports a full disk
	}
	if err != nil {
		return nil, err
	}
	if w.cfg.Encrypted { // an empty write stores the header, which Check relies on
		_, err = file.Write(nil)
		err = errors.Join(err, file.SyncData())
	}
	if err == nil {
		err = storefs.SyncDir(w.files, w.cfg.Dir.Path)
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

// release gives up the segments before first, which a durable checkpoint has left behind, unless an archive needs them.
func (w *Log) release(first uint32) error {
	keep, limit := 0, uint64(0)
	if !w.cfg.SpaceIsLow() {
		keep, limit = FreeSegments, w.cfg.changesLimit()
	}
	w.readers.Lock()
	w.mu.Lock()
	w.mu.first = max(w.mu.first, first)
	w.mu.oldest = w.oldestKeptLocked(limit)
	if keep > 0 && w.mu.changesFrom != 0 { // an archive frees the segments of a whole round at once
		keep = max(keep, min(w.completedWithinLocked(spareTime), int((limit-w.keptBytesLocked())/uint64(w.cfg.SegmentBytes))))
	}
	for n := range w.mu.sizes {
		if n < w.mu.oldest && !slices.Contains(w.mu.free, n) {
			w.mu.free = append(w.mu.free, n)
		}
	}
	w.readers.Unlock()
	slices.Sort(w.mu.free)
	// The newest ones stay: until they are reused, SalvageRows can replay them in place of a flush that is lost.
	surplus := slices.Clone(w.mu.free[:max(0, len(w.mu.free)-keep)])
	w.mu.free = w.mu.free[len(surplus):]
	for _, n := range surplus {
		delete(w.mu.sizes, n)
	}
	w.moveLimitLocked()
	w.mu.Unlock()
	var err error
	for _, n := range surplus {
		err = errors.Join(err, storefs.IgnoreMissing(w.files.Remove(w.cfg.Dir.File(SegmentName(n)))))
	}
	return err
}

// Usage returns the number of segments that a start would need, and the bytes of all files.
func (w *Log) Usage() (segments int, bytes uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, n := range w.mu.sizes {
		bytes += uint64(n)
	}
	return len(w.mu.sizes) - len(w.mu.free) - int(w.mu.first-w.mu.oldest), bytes
}

// WALStatus is the state of the write-ahead log.
type WALStatus struct {
	Segments, MaxSegments int // the segments in use, and the number at which commits wait
	Bytes                 uint64
	Full                  time.Duration // how long commits have been waiting because the log is full
}

// Status returns the current state of the log.
func (w *Log) Status() WALStatus {
	w.mu.Lock()
	s := WALStatus{MaxSegments: int(w.mu.most)}
	w.mu.Unlock()
	s.Segments, s.Bytes = w.Usage()
	if since := w.stalled.Load(); since != 0 {
		s.Full = max(w.cfg.State.Now()-time.Duration(since), 1)
	}
	return s
}

// CloseFile closes the segment that is being written.
func (w *Log) CloseFile() error {
	w.writer.Lock()
	defer w.writer.Unlock()
	file := w.writer.file
	if w.writer.file = nil; file == nil {
		return nil
	}
	return file.Close()
}

// segmentReader reads from segments, and keeps the last one open.
type segmentReader struct {
	Files
	segment uint32
	file    vfs.File
}

func (r *segmentReader) open(segment uint32) (err error) {
	if r.file != nil && r.segment == segment {
		return nil
	}
	r.close()
	r.segment = segment
	if r.file, err = r.Dir.Open(r.Dir.File(SegmentName(segment))); errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("%s is missing: %w", SegmentName(segment), storeerr.ErrCorrupt)
	}
	return err
}

func (r *segmentReader) readAt(p []byte, pos Pos) error {
	if err := r.open(pos.Segment()); err != nil {
		return err
	}
	if n, err := r.file.ReadAt(p, int64(pos.offset())); n < len(p) {
		return fmt.Errorf("read %d bytes at %s: %w", len(p), pos, cutShort(err))
	}
	return nil
}

func (r *segmentReader) close() {
	if r.file != nil {
		_ = r.file.Close() // it was only read
		r.file = nil
	}
}
