package ingest

import (
	"cmp"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/storefs"
)

// TableOptions describe the tables of a Writer. An ingested table enters the last level, and stays there until its keys are written
// again. So it must be as good as a table that a compaction has written.
type TableOptions struct {
	sstable.WriterOptions
	FullBytes uint64 // a table ends at this size on disk
}

// TableName returns the name of the i-th table that a Writer writes.
func TableName(i int) string { return fmt.Sprintf("%06d.sst", i) }

// Writer writes rows in ascending key order to a sequence of synced tables in one directory. An unfinished table has a goroutine and an
// open file, so the last call must be EndTable or Abort, also after an error.
type Writer struct {
	Dir     storefs.Dir
	Options TableOptions
	Tables  int      // the number of the next table
	Files   []string // the paths of the tables so far
	// Uncached keeps the tables out of the page cache, where they would displace rows that clients read. The kernel then also
	// reuses a few pages, which is faster than taking new ones.
	Uncached bool

	table *sstable.Writer // nil between two tables
	file  *tableFile
	ended uint64 // the size of the finished tables
}

// Bytes estimates the size of all tables so far.
func (w *Writer) Bytes() uint64 {
	if w.table == nil {
		return w.ended
	}
	return w.ended + w.table.Raw().EstimatedSize()
}

// Set adds a row. Writes are buffered, so a later call may return the error of this row.
func (w *Writer) Set(key, value []byte) error {
	if w.table == nil {
		path := w.Dir.File(TableName(w.Tables))
		f, err := w.Dir.Create(path, vfs.WriteCategoryUnspecified)
		if err != nil {
			return err
		}
		w.file = &tableFile{file: f, uncached: w.Uncached}
		w.table = sstable.NewWriter(w.file, w.Options.WriterOptions)
		w.Tables, w.Files = w.Tables+1, append(w.Files, path)
	}
	if err := cmp.Or(w.file.failure(), w.table.Set(key, value)); err != nil {
		return err
	}
	if w.table.Raw().EstimatedSize() < w.Options.FullBytes {
		return nil
	}
	return w.EndTable()
}

// EndTable finishes and syncs the current table, if there is one.
func (w *Writer) EndTable() error {
	if w.table == nil {
		return nil
	}
	err := w.table.Close()
	w.ended += uint64(w.file.written)
	w.table, w.file = nil, nil
	return err
}

var errAborted = errors.New("the table is not needed any more")

// Abort closes the current table, if there is one, without finishing it. The caller removes the files.
func (w *Writer) Abort() {
	if w.table != nil {
		w.file.fail(errAborted)
		_ = w.EndTable() // returns errAborted, or an earlier error
	}
}

// writeBackBytes is how much of a table is handed to the disk at a time. A sync of the write-ahead log would otherwise wait behind the
// whole table.
const writeBackBytes = 1 << 20

// tableFile is the objstorage.Writable of one table. Pebble writes to it from a goroutine of its own, and reports a failure only at the
// end of the table. So the file keeps its first error, which lets the Writer stop at once on a full disk.
type tableFile struct {
	file     vfs.File // buffered by the guard
	uncached bool
	written  int64
	err      atomic.Pointer[error]
}

func (f *tableFile) fail(err error) { f.err.CompareAndSwap(nil, &err) }

func (f *tableFile) failure() error {
	if err := f.err.Load(); err != nil {
		return *err
	}
	return nil
}

// Write implements objstorage.Writable.
func (f *tableFile) Write(p []byte) error {
	if err := f.failure(); err != nil {
		return err
	}
	before := f.written
	f.written += int64(len(p))
	_, err := f.file.Write(p)
	if whole := f.written - f.written%writeBackBytes; err == nil && whole > before {
		_, err = f.file.SyncTo(whole)
		if earlier := before - before%writeBackBytes; f.uncached && earlier > 0 { // SyncTo has waited for those bytes
			storefs.Uncache(f.file, earlier)
		}
	}
	if err != nil {
		f.fail(err)
	}
	return err
}

// Finish implements objstorage.Writable.
func (f *tableFile) Finish() error {
	err := f.file.Sync()
	if err == nil && f.uncached {
		storefs.Uncache(f.file, 0)
	}
	return cmp.Or(err, f.file.Close())
}

// Abort implements objstorage.Writable.
func (f *tableFile) Abort() { _ = f.file.Close() } // the table has failed already
