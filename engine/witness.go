package engine

import (
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
)

// The WITNESS file says how far the other files of the store have been synced (rule D3). A file that has lost its end, or that
// was replaced by an older copy, is valid by its own checksums. Only a second file can show that it once held more.
//
// Every number in it is a lower bound, and is written after the fact that it states has become durable. So an old or missing
// WITNESS never refuses a good store, and releases that do not know the file may use the directory in between.
//
//	STORE, CHECKPOINT, the manifest   recorded after each sync, before anything depends on that sync
//	the write-ahead logs              recorded once a second if something was committed, so that commits wait for one sync only
//
// Layout, big-endian and within one sector:
//
//	u8 version | u32 format | u8 state | u64 manifest | u64 its size | u32 block | u64 salt | u64 entries | u64 redo
//	| u64 synced | 16 x { u64 log of Pebble | u64 its size } | u32 crc
const (
	witnessName = "WITNESS"
	// witnessedLogs is more than the number of Pebble's logs that can wait for a flush.
	witnessedLogs = 16
	witnessLen    = 1 + 4 + 1 + fileEndLen + checkpointFieldsLen + witnessedLogs*fileEndLen + layout.CRCLen
	fileEndLen    = 8 + 8
)

// fileEnd is the synced end of one of Pebble's numbered files. The zero value says nothing.
type fileEnd struct{ num, size uint64 }

func (a fileEnd) before(b fileEnd) bool { return a.num < b.num || a.num == b.num && a.size < b.size }

func (a fileEnd) append(b []byte) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, a.num), a.size)
}

func fileEndAt(b []byte, at int) fileEnd { return fileEnd{layout.U64At(b, at), layout.U64At(b, at+8)} }

// witnessed is the content of the WITNESS file.
type witnessed struct {
	format     uint32 // of the STORE marker
	state      byte
	manifest   fileEnd
	checkpoint checkpoint             // without its manifest; synced may be ahead of that in CHECKPOINT
	logs       [witnessedLogs]fileEnd // Pebble's, newest first
}

func appendWitness(b []byte, w *witnessed) []byte {
	one := append(binary.BigEndian.AppendUint32([]byte{layout.V1}, w.format), w.state)
	one = w.checkpoint.appendFields(w.manifest.append(one))
	for _, log := range w.logs {
		one = log.append(one)
	}
	return append(b, layout.SealCRC(one)...)
}

func decodeWitness(file []byte) (w witnessed, err error) {
	b, err := layout.OpenCRC(witnessName, file)
	if err == nil {
		err = layout.Check(witnessName, b, witnessLen-layout.CRCLen, true)
	}
	if err != nil {
		return w, err
	}
	w.format, w.state, w.manifest = binary.BigEndian.Uint32(b[1:]), b[5], fileEndAt(b, 6)
	b = b[6+fileEndLen:]
	w.checkpoint = checkpointFields(b)
	for i := range w.logs {
		w.logs[i] = fileEndAt(b, checkpointFieldsLen+i*fileEndLen)
	}
	return w, nil
}

// readWitness returns the zero value if the file is missing or damaged: it holds no data, and is written again. A sector that a
// power loss has torn may be unreadable, which counts as damage too.
func readWitness(c *core) (w witnessed, err error) {
	b, err := storefs.ReadFile(c.fs, c.path(witnessName))
	switch {
	case err == nil:
		w, err = decodeWitness(b[:min(len(b), witnessLen)])
	case errors.Is(err, os.ErrNotExist):
		return w, nil
	case !errors.Is(err, syscall.EIO):
		return w, err
	}
	if err != nil {
		c.events.Log(slog.LevelWarn, "the other files of the store are checked without "+witnessName, slog.String("reason", err.Error()))
	}
	return w, nil
}

// witness is the part of an engine that keeps the WITNESS file. A failed write of it stops the store.
type witness struct {
	*core
	committed atomic.Bool   // a commit was acknowledged since the ends of the logs were recorded
	wake      chan struct{} // asks the goroutine of checkpoints to record them

	mu struct { // never held over a call of the disk
		sync.Mutex
		witnessed
	}
	writer struct { // held over write and sync; taken before mu
		sync.Mutex
		file    vfs.File
		written witnessed
	}
}

// adopt takes over what a start has found. The manifest may be ahead of the witness, and after a kill even ahead of the disk. The
// start is about to act on all its edits, so they are synced here and count from now on.
func (w *witness) adopt(found *checkedStore) error {
	if found.noWitness { // a write into an unreadable sector may fail, so the next one goes to a new file
		if err := storefs.IgnoreMissing(w.fs.Remove(w.path(witnessName))); err != nil {
			return err
		}
	}
	seen := found.seen
	if m := found.manifest.fileEnd; seen.manifest.before(m) {
		file, err := w.fs.OpenReadWrite(w.path(layout.ManifestName(m.num)), vfs.WriteCategoryUnspecified)
		if err != nil {
			return err
		}
		if err := errors.Join(file.Sync(), file.Close(), storefs.SyncDir(w.fs, w.opts.Dir), w.state.Failure()); err != nil {
			return err
		}
		seen.manifest = m
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.witnessed = seen
	return nil
}

// update changes what is known, and returns when that is durable or the store has stopped.
func (w *witness) update(change func(*witnessed)) {
	w.writer.Lock()
	defer w.writer.Unlock()
	w.mu.Lock()
	change(&w.mu.witnessed)
	next := w.mu.witnessed
	w.mu.Unlock()
	if next == w.writer.written || w.state.Stopped() {
		return
	}
	if err := w.writeLocked(&next); err != nil {
		w.state.Fail(fmt.Errorf("write %s: %w", witnessName, err))
	}
	w.writer.written = next
}

func (w *witness) writeLocked(next *witnessed) (err error) {
	if w.writer.file == nil {
		if w.writer.file, err = w.fs.OpenReadWrite(w.path(witnessName), vfs.WriteCategoryUnspecified); err != nil {
			return err
		}
		// This also covers a STORE marker that an earlier process renamed and did not sync.
		if err := storefs.SyncDir(w.fs, w.opts.Dir); err != nil {
			return err
		}
	}
	return storefs.Overwrite(w.writer.file, appendWitness(nil, next), 0)
}

func (w *witness) markerWritten(format uint32, state byte) {
	w.update(func(v *witnessed) { v.format, v.state = format, state })
}

func (w *witness) checkpointWritten(c checkpoint) {
	w.update(func(v *witnessed) {
		c.manifest, c.synced = fileEnd{}, max(c.synced, v.checkpoint.synced)
		v.checkpoint = c
	})
}

func (w *witness) manifestEnd() fileEnd {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.mu.manifest
}

// manifestInUse records a manifest that is synced to its end, and that Pebble's marker file names.
func (w *witness) manifestInUse(path string) {
	if w.state.Stopped() {
		return // the file may not exist
	}
	fs := storefs.Raw(w.opts.FS)
	info, err := fs.Stat(path)
	if err != nil {
		w.state.Fail(err)
		return
	}
	num, _ := layout.FileNumber(fs.PathBase(path), layout.ManifestPrefix, "")
	w.update(func(v *witnessed) { v.manifest = fileEnd{num, uint64(info.Size())} })
}

// fileSynced is called after each sync of a file, with the number of bytes that were appended to it.
func (w *witness) fileSynced(path string, size int64) {
	name := storefs.Raw(w.opts.FS).PathBase(path)
	// A new manifest is synced before Pebble switches to it, and does not count until then.
	if num, ok := layout.FileNumber(name, layout.ManifestPrefix, ""); ok && num == w.manifestEnd().num {
		w.manifestInUse(path)
	} else if num, ok := layout.FileNumber(name, "", layout.LogSuffix); ok {
		w.mu.Lock()
		defer w.mu.Unlock()
		if logs := &w.mu.logs; num >= logs[0].num {
			if num > logs[0].num {
				copy(logs[1:], logs[:])
			}
			logs[0] = fileEnd{num, uint64(size)}
		}
	}
}

// tick has the ends of the logs recorded if there were commits. It does not wait.
func (w *witness) tick() {
	if w.committed.Swap(false) {
		notify(w.wake)
	}
}

// recordLogs records how far the write-ahead logs are synced.
func (w *witness) recordLogs(own *wal) {
	w.update(func(v *witnessed) {
		if own.on.Load() {
			v.checkpoint.synced = max(v.checkpoint.synced, walPos(own.synced.Load()))
		}
	})
}

func (w *witness) close() error {
	w.writer.Lock()
	defer w.writer.Unlock()
	if w.writer.file == nil {
		return nil
	}
	return w.writer.file.Close()
}
