package ingest

import (
	"fmt"
	"sync"

	"github.com/cockroachdb/pebble/v2/objstorage/objstorageprovider"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/clusterversion"
)

// StagingDir is the directory, inside the data directory, of tables that are not ingested yet. Open empties it.
const StagingDir = "staging"

// StagingFullError reports that staging more bytes would exceed Options.StagingBytes.
type StagingFullError struct {
	Want, Used, Limit uint64 // in bytes; Used includes the announced sizes of all transfers in progress
}

// Error names the sizes and the remedy.
func (e *StagingFullError) Error() string {
	return fmt.Sprintf("cannot stage %d more bytes, because %d of %d are in use: wait, or raise the store's limit of staging bytes",
		e.Want, e.Used, e.Limit)
}

// Quota bounds the bytes in StagingDir. It is safe for concurrent use.
type Quota struct {
	Limit uint64
	mu    sync.Mutex
	used  uint64
}

// Reserve takes n bytes of the quota, or fails with a *StagingFullError.
func (q *Quota) Reserve(n uint64) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	if n > q.Limit || q.used > q.Limit-n {
		return &StagingFullError{Want: n, Used: q.used, Limit: q.Limit}
	}
	q.used += n
	return nil
}

// Release gives n reserved bytes back.
func (q *Quota) Release(n uint64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.used -= n
}

// Used returns the reserved bytes.
func (q *Quota) Used() uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.used
}

// Expiries adds staged rows to the expiry index, which must have them before they are ingested.
type Expiries struct {
	// Stage adds entries durably and extends the StagedKeys over them. Keys must ascend over all calls.
	Stage func(*StagedKeys, []layout.Expiring) error
	// Unstage allows the index to drop those entries again if their rows do not exist.
	Unstage func(*StagedKeys)
}

// StagedKeys is the range of keys, from First to Last, whose rows are in tables that have not been ingested yet.
type StagedKeys struct{ First, Last []byte }

// TableName returns the name of the i-th table that a Writer writes.
func TableName(i int) string { return fmt.Sprintf("%06d.sst", i) }

// Writer writes rows in ascending key order to a sequence of synced tables in one directory.
type Writer struct {
	Dir        storefs.Dir
	Version    clusterversion.Version // all nodes of a cluster at this version can read the tables
	TableBytes int                    // a table ends after this many bytes of keys and values
	Tables     int                    // the number of the next table
	Files      []string               // the paths of the tables so far

	table  *sstable.Writer // nil between two tables
	filled int
}

// InTable reports whether a table has been begun and not ended.
func (w *Writer) InTable() bool { return w.table != nil }

// Set adds a row.
func (w *Writer) Set(key, value []byte) error {
	if w.table == nil {
		path := w.Dir.File(TableName(w.Tables))
		f, err := w.Dir.Create(path, vfs.WriteCategoryUnspecified)
		if err != nil {
			return err
		}
		// Sync while writing, or a sync of the write-ahead log would wait for the whole table.
		f = vfs.NewSyncingFile(f, vfs.SyncingFileOptions{BytesPerSync: 1 << 20})
		w.table = sstable.NewWriter(objstorageprovider.NewFileWritable(f), sst.WriterOptions(w.Version))
		w.Tables, w.Files = w.Tables+1, append(w.Files, path)
	}
	w.filled += len(key) + len(value)
	if err := w.table.Set(key, value); err != nil || w.filled < w.TableBytes {
		return err
	}
	return w.EndTable()
}

// EndTable finishes and syncs the current table, if there is one. It must be called after the last Set, also after an error.
func (w *Writer) EndTable() error {
	table := w.table
	if table == nil {
		return nil
	}
	w.table, w.filled = nil, 0
	return table.Close()
}
