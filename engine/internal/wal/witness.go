package wal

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
	"github.com/shardd/shardd/internal/ctxutil"
)

// The WITNESS file records how far the other files of the store have been synced (rule D3). A file that has lost its end, or that
// was replaced by an older copy, still passes its own checksums. Only a second file can show that it once held more.
//
// Every number in it is a lower bound, and is written after the fact that it states has become durable. So an old or missing
// WITNESS never refuses a good store.
//
//	STORE, CHECKPOINT, the manifest   recorded after each sync, before anything depends on that sync
//	the write-ahead log               recorded once a second if something was committed, so that commits wait for one sync only
//
// Layout, big-endian and within one sector:
//
//	u8 version | u32 format | u8 state | u64 manifest | u64 its size | u32 block | u64 salt | u64 entries | u64 redo
//	| u64 synced | 16 x { u64 log of Pebble | u64 its size } | u32 crc
const (
	WitnessName = "WITNESS"
	// witnessedLogs is more than the number of Pebble's logs that can wait for a flush.
	witnessedLogs = 16
	witnessLen    = 1 + 4 + 1 + fileEndLen + checkpointFieldsLen + witnessedLogs*fileEndLen + layout.CRCLen
	fileEndLen    = 8 + 8
)

// FileEnd is the synced length of one of Pebble's numbered files. The zero value means unknown.
type FileEnd struct{ Num, Size uint64 }

func (a FileEnd) Before(b FileEnd) bool { return a.Num < b.Num || a.Num == b.Num && a.Size < b.Size }

func (a FileEnd) append(b []byte) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, a.Num), a.Size)
}

func fileEndAt(b []byte, at int) FileEnd { return FileEnd{layout.U64At(b, at), layout.U64At(b, at+8)} }

// Witnessed is the content of the WITNESS file.
type Witnessed struct {
	Format     uint32 // of the STORE marker
	State      byte
	Manifest   FileEnd
	Checkpoint checkpoint             // without its manifest; synced may be ahead of that in CHECKPOINT
	Logs       [witnessedLogs]FileEnd // Pebble's, newest first; only stores below clusterversion.V3 have recorded them
}

func appendWitness(b []byte, w *Witnessed) []byte {
	one := append(binary.BigEndian.AppendUint32([]byte{layout.V1}, w.Format), w.State)
	one = w.Checkpoint.appendFields(w.Manifest.append(one))
	for _, log := range w.Logs {
		one = log.append(one)
	}
	return append(b, layout.SealCRC(one)...)
}

func DecodeWitness(file []byte) (w Witnessed, err error) {
	b, err := layout.OpenRecord(WitnessName, file, witnessLen-layout.CRCLen, true)
	if err != nil {
		return w, err
	}
	w.Format, w.State, w.Manifest = binary.BigEndian.Uint32(b[1:]), b[5], fileEndAt(b, 6)
	b = b[6+fileEndLen:]
	w.Checkpoint = checkpointFields(b)
	for i := range w.Logs {
		w.Logs[i] = fileEndAt(b, checkpointFieldsLen+i*fileEndLen)
	}
	return w, nil
}

// ReadWitness returns the zero value if the file is missing or damaged: it holds no data, and is written again. A sector that a
// power loss has torn may be unreadable, which counts as damage too.
func ReadWitness(files Files) (w Witnessed, err error) {
	b, err := storefs.ReadFile(files.Dir, files.Dir.File(WitnessName))
	switch {
	case err == nil:
		w, err = DecodeWitness(b[:min(len(b), witnessLen)])
	case errors.Is(err, os.ErrNotExist):
		return w, nil
	case !errors.Is(err, syscall.EIO):
		return w, err
	}
	if err != nil {
		files.Events.Log(slog.LevelWarn, "cannot read "+WitnessName+"; the other files of the store are checked without it",
			slog.String("reason", err.Error()))
	}
	return w, nil
}

// Witness maintains the WITNESS file. A failure to write the file stops the store.
type Witness struct {
	cfg       *Config
	committed atomic.Bool   // a commit was acknowledged since the end of the log was recorded
	wake      chan struct{} // asks the goroutine of checkpoints to record it

	mu struct { // never held over a call of the disk
		sync.Mutex
		Witnessed
	}
	writer struct { // held over write and sync; taken before mu
		sync.Mutex
		file    vfs.File
		written Witnessed
	}
}

// NewWitness returns the Witness for the directory of a log.
func NewWitness(log *Log) *Witness { return &Witness{cfg: &log.cfg, wake: make(chan struct{}, 1)} }

// Adopt takes over what a start has found: the content of WITNESS, whether the file was unreadable, and the end m of the
// manifest. After a kill, the manifest may be ahead of the witness and even unsynced. The start acts on all its edits, so Adopt
// syncs it.
func (w *Witness) Adopt(seen Witnessed, unreadable bool, m FileEnd) error {
	if unreadable { // a write into an unreadable sector may fail, so the next one goes to a new file
		if err := storefs.IgnoreMissing(w.cfg.Dir.Remove(w.cfg.Dir.File(WitnessName))); err != nil {
			return err
		}
	}
	if seen.Manifest.Before(m) {
		file, err := w.cfg.Dir.OpenReadWrite(w.cfg.Dir.File(layout.ManifestName(m.Num)), vfs.WriteCategoryUnspecified)
		if err != nil {
			return err
		}
		if err := errors.Join(file.Sync(), file.Close(), storefs.SyncDir(w.cfg.Dir, w.cfg.Dir.Path), w.cfg.State.Failure()); err != nil {
			return err
		}
		seen.Manifest = m
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.Witnessed = seen
	return nil
}

// update changes what is known, and returns when that is durable or the store has stopped.
func (w *Witness) update(change func(*Witnessed)) {
	w.writer.Lock()
	defer w.writer.Unlock()
	w.mu.Lock()
	change(&w.mu.Witnessed)
	next := w.mu.Witnessed
	w.mu.Unlock()
	if next == w.writer.written || w.cfg.State.Stopped() {
		return
	}
	if err := w.writeLocked(&next); err != nil {
		w.cfg.State.Fail(fmt.Errorf("write %s: %w", WitnessName, err))
	}
	w.writer.written = next
}

func (w *Witness) writeLocked(next *Witnessed) (err error) {
	if w.writer.file == nil {
		if w.writer.file, err = w.cfg.Dir.OpenReadWrite(w.cfg.Dir.File(WitnessName), vfs.WriteCategoryUnspecified); err != nil {
			return err
		}
		// This also covers a STORE marker that an earlier process renamed and did not sync.
		if err := storefs.SyncDir(w.cfg.Dir, w.cfg.Dir.Path); err != nil {
			return err
		}
	}
	return storefs.Overwrite(w.writer.file, appendWitness(nil, next), 0)
}

// Sync writes the file if it is behind what is known.
func (w *Witness) Sync() { w.update(func(*Witnessed) {}) }

// MarkerWritten durably records a STORE marker that has been synced.
func (w *Witness) MarkerWritten(format uint32, state byte) {
	w.update(func(v *Witnessed) { v.Format, v.State = format, state })
}

func (w *Witness) checkpointWritten(c checkpoint) {
	w.update(func(v *Witnessed) {
		c.Manifest, c.synced = FileEnd{}, max(c.synced, v.Checkpoint.synced)
		v.Checkpoint = c
	})
}

func (w *Witness) manifestEnd() FileEnd {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.mu.Manifest
}

// ManifestInUse records a manifest that is synced to its end, and that Pebble's marker file names.
func (w *Witness) ManifestInUse(path string) {
	if w.cfg.State.Stopped() {
		return // the file may not exist
	}
	fs := storefs.Raw(w.cfg.Disk)
	info, err := fs.Stat(path)
	if err != nil {
		w.cfg.State.Fail(err)
		return
	}
	size := uint64(info.Size())
	if w.cfg.Encrypted { // this process run has written the file
		size -= storefs.HeaderLen
	}
	num, _ := layout.FileNumber(fs.PathBase(path), layout.ManifestPrefix, "")
	w.update(func(v *Witnessed) { v.Manifest = FileEnd{num, size} })
}

// FileSynced is called after each sync of a file.
func (w *Witness) FileSynced(path string) {
	name := storefs.Raw(w.cfg.Disk).PathBase(path)
	// A new manifest is synced before Pebble switches to it, and does not count until then.
	if num, ok := layout.FileNumber(name, layout.ManifestPrefix, ""); ok && num == w.manifestEnd().Num {
		w.ManifestInUse(path)
	}
}

// tick asks the goroutine of Checkpoints to record the end of the log, if there were commits. It does not wait.
func (w *Witness) tick() {
	if w.committed.Swap(false) {
		ctxutil.Poke(w.wake)
	}
}

// RecordLogs records how far the write-ahead log is synced.
func (w *Witness) RecordLogs(own *Log) {
	w.update(func(v *Witnessed) { v.Checkpoint.synced = max(v.Checkpoint.synced, Pos(own.synced.Load())) })
}

func (w *Witness) Close() error {
	w.writer.Lock()
	defer w.writer.Unlock()
	if w.writer.file == nil {
		return nil
	}
	return w.writer.file.Close()
}
