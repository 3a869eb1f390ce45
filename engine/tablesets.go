package engine

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/objstorage/objstorageprovider"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

// A table set holds rows that a log entry will add to a shard (docs/design/restore.md). Stage: its tables are written and synced
// in staging/, which Open empties. Keep: a synced rename moves the directory to ingest/, where it outlives the process, since
// a log may depend on it. Ingest: the tables and the applied state enter the database in one step. Drop: the directory goes. A
// crash between the last two leaves some of its files, which the applied state shows to be of no use.

const (
	tableSetDir  = "ingest"
	tableSetName = "%d-%x-%x-%d-%t" // shard, id, version, tables, whether rows expire
	// setTableBytes ends a table, counted before compression. ReadTables holds one in memory.
	setTableBytes = 16 << 20
)

var (
	// ErrNoRoom refuses tables that would leave less than the low limit of space free.
	ErrNoRoom = errors.New("the disk has no room")
	// ErrNotStaged says that the store does not have a table set, or not all of it.
	ErrNotStaged = errors.New("the tables are not staged here")
)

// TableSet names staged rows.
type TableSet struct {
	Shard   base.ShardID
	ID      uint64
	Version uint64 // of all its rows
}

// RowFunc takes a row, which is valid during the call. The key is a routing key.
type RowFunc func(key, value []byte, expiry uint64) error

type stagedSet struct {
	TableSet
	tables   int
	expiring bool
}

// tableSets is the part of an engine that keeps table sets.
type tableSets struct {
	e  *Engine
	mu struct {
		sync.Mutex
		staged  map[TableSet]stagedSet
		writing map[TableSet]bool
	}
}

func (t *tableSets) dirOf(s stagedSet) string {
	return t.e.fs.PathJoin(t.e.path(tableSetDir), fmt.Sprintf(tableSetName, uint64(s.Shard), s.ID, s.Version, s.tables, s.expiring))
}

func (t *tableSets) tablePath(dir string, i int) string {
	return t.e.fs.PathJoin(dir, fmt.Sprintf("%06d.sst", i))
}

func (t *tableSets) loadSets(e *Engine) error {
	t.e, t.mu.staged, t.mu.writing = e, make(map[TableSet]stagedSet), make(map[TableSet]bool)
	names, err := e.fs.List(e.path(tableSetDir))
	if len(names) == 0 || err != nil {
		return storefs.IgnoreMissing(err)
	}
	for _, name := range names {
		var s stagedSet
		if _, err := fmt.Sscanf(name, tableSetName, &s.Shard, &s.ID, &s.Version, &s.tables, &s.expiring); err == nil {
			t.mu.staged[s.TableSet] = s
		}
	}
	return t.syncNames() // the process may have ended right after a rename
}

func (t *tableSets) syncNames() error {
	return errors.Join(storefs.SyncDir(t.e.fs, t.e.path(tableSetDir)), storefs.SyncDir(t.e.fs, t.e.opts.Dir))
}

func (t *tableSets) stagedSet(set TableSet) (stagedSet, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	s, ok := t.mu.staged[set]
	return s, ok
}

// HasTables reports whether a set is staged, completely and durably.
func (t *tableSets) HasTables(set TableSet) bool {
	_, ok := t.stagedSet(set)
	return ok
}

// StagedTables returns the sets that are staged.
func (t *tableSets) StagedTables() []TableSet {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Keys(t.mu.staged))
}

// StageTables writes the rows that fill adds, in key order, as a set of about size bytes on disk. After an error, or without
// rows, nothing is staged. Errors: fill's, ErrNoRoom, *StagingFullError, the file system's.
func (t *tableSets) StageTables(set TableSet, size uint64, fill func(add RowFunc) error) (err error) {
	e := t.e
	if err := e.snapshots.reserve(size, uint64(e.opts.StagingBytes)); err != nil {
		return err
	}
	defer e.snapshots.release(size, "")
	if err := t.checkRoom(e.StagedBytes()); err != nil {
		return err
	}
	t.mu.Lock()
	if _, ok := t.mu.staged[set]; ok || t.mu.writing[set] {
		t.mu.Unlock()
		return fmt.Errorf("tables %x of %s are staged twice", set.ID, set.Shard)
	}
	t.mu.writing[set] = true
	t.mu.Unlock()

	w := setWriter{sets: t, set: stagedSet{TableSet: set}}
	w.dir = e.fs.PathJoin(e.path(stagingDir), fmt.Sprintf("rows-%d-%x", set.Shard, set.ID))
	if err = e.fs.MkdirAll(w.dir, 0o755); err == nil {
		err = errors.Join(fill(w.add), w.endTable())
	}
	if err == nil && w.set.tables > 0 {
		err = w.keep()
	}
	_ = e.fs.RemoveAll(w.dir) // or by the next Open
	t.mu.Lock()
	defer t.mu.Unlock()
	if delete(t.mu.writing, set); err == nil && w.set.tables > 0 {
		t.mu.staged[set] = w.set
	}
	if vfs.IsNoSpaceError(err) {
		return fmt.Errorf("%w: %w", ErrNoRoom, err)
	}
	return err
}

func (t *tableSets) checkRoom(coming uint64) error {
	if _, free, low, _ := t.e.Space(); free < low+coming {
		return fmt.Errorf("%w: %d MiB are free, %d MiB are on their way, and %d MiB must stay free", ErrNoRoom, free>>20, coming>>20, low>>20)
	}
	return nil
}

// createTable begins a table that goes straight to the disk. Its Close syncs it.
func (t *tableSets) createTable(path string) (*sstable.Writer, error) {
	f, err := t.e.fs.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, err
	}
	f = vfs.NewSyncingFile(f, vfs.SyncingFileOptions{BytesPerSync: 1 << 20}) // or a sync of the log waits for the whole table
	return sstable.NewWriter(objstorageprovider.NewFileWritable(f), tableOptions(t.e.opts.Gate.Active())), nil
}

// setWriter writes the tables of one set.
type setWriter struct {
	sets   *tableSets
	set    stagedSet
	dir    string
	table  *sstable.Writer // nil between two
	filled int
	stored []byte
}

func (w *setWriter) add(key, value []byte, expiry uint64) (err error) {
	if !layout.IsDataKey(key) {
		return fmt.Errorf("stage %x: %w", key, ErrInvalidKey)
	}
	if w.table == nil {
		if err := w.sets.checkRoom(0); err != nil {
			return err
		}
		if w.table, err = w.sets.createTable(w.sets.tablePath(w.dir, w.set.tables)); err != nil {
			return err
		}
		w.set.tables++
	}
	h := ValueHeader{Version: w.set.Version, Expiry: expiry}
	n := layout.ValueLen(h, len(value))
	w.stored = slices.Grow(w.stored[:0], n)[:n]
	layout.PutValue(w.stored, h, value)
	w.set.expiring = w.set.expiring || expiry != 0
	w.filled += len(key) + n
	if err := w.table.Set(key, w.stored); err != nil || w.filled < setTableBytes {
		return err
	}
	return w.endTable()
}

func (w *setWriter) endTable() error {
	table := w.table
	if table == nil {
		return nil
	}
	w.table, w.filled = nil, 0
	return table.Close()
}

func (w *setWriter) keep() error {
	e := w.sets.e
	if err := errors.Join(storefs.SyncDir(e.fs, w.dir), e.fs.MkdirAll(e.path(tableSetDir), 0o755)); err != nil {
		return err
	}
	if err := e.fs.Rename(w.dir, w.sets.dirOf(w.set)); err != nil {
		return err
	}
	// The old name must be gone for good, or Open could delete the tables through it.
	err := errors.Join(storefs.SyncDir(e.fs, e.path(stagingDir)), w.sets.syncNames())
	if e.state.Stopped() {
		return e.state.StopErr() // the syncs were only pretended
	}
	return err
}

// ReadTables passes the rows of a set to visit, in key order. It fails with ErrNotStaged if the set is ingested or dropped.
func (t *tableSets) ReadTables(set TableSet, visit RowFunc) error {
	s, ok := t.stagedSet(set)
	if !ok {
		return ErrNotStaged
	}
	var table bytes.Buffer
	for i := range s.tables {
		f, err := t.e.fs.Open(t.tablePath(t.dirOf(s), i))
		if err != nil {
			return notStagedIfMissing(err)
		}
		table.Reset()
		_, err = io.Copy(&table, f)
		if err := errors.Join(err, f.Close()); err != nil {
			return err
		}
		_, err = walkTable(table.Bytes(), []byte{layout.DataStart}, []byte{layout.DataEnd}, func(key, stored []byte) error {
			h, value, err := layout.DecodeValue(stored)
			if err != nil {
				return err
			}
			return visit(key, value, h.Expiry)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func notStagedIfMissing(err error) error {
	if errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("%w: %w", ErrNotStaged, err)
	}
	return err
}

// IngestTables replaces [lo, hi) by the rows of a set, and the shard's applied state by st, in one durable step. Everything
// that was committed before becomes durable first. Nothing may be applied to the shard meanwhile. After an error nothing has
// changed, unless it wraps ErrStopped. DropTables is the caller's.
func (t *tableSets) IngestTables(set TableSet, lo, hi []byte, st *AppliedState) error {
	s, ok := t.stagedSet(set)
	if !ok {
		return ErrNotStaged
	}
	if s.expiring {
		// No earlier: the sweeper's operations would raise the shard's stamp above the version of the set.
		var entered stagedExpiries
		defer t.e.expiries.unstage(&entered)
		if err := t.enterExpiries(set, &entered); err != nil {
			return err
		}
	}
	files := make([]string, s.tables+1)
	for i := range files {
		files[i] = t.tablePath(t.dirOf(s), i)
	}
	for _, file := range files[:s.tables] { // a file that the ingestion misses may also be one that was just compacted
		if _, err := t.e.fs.Stat(file); err != nil {
			return notStagedIfMissing(err)
		}
	}
	w, err := t.createTable(files[s.tables])
	if err != nil {
		return notStagedIfMissing(err)
	}
	applied := make([]byte, layout.AppliedLen(st))
	layout.PutApplied(applied, st)
	if err := errors.Join(w.Set(layout.ShardKey(layout.SpanApplied, set.Shard), applied), w.Close()); err != nil {
		return err
	}
	return t.e.ingester.ingest(files, pebble.KeyRange{Start: bytes.Clone(lo), End: bytes.Clone(hi)})
}

func (t *tableSets) enterExpiries(set TableSet, entered *stagedExpiries) error {
	const batchBytes = 1 << 20
	var entries []Expiring
	size := 0
	err := t.ReadTables(set, func(key, _ []byte, expiry uint64) (err error) {
		if expiry != 0 {
			entries, size = append(entries, Expiring{expiry, bytes.Clone(key)}), size+layout.ExpiringFixedLen+len(key)
		}
		if size >= batchBytes {
			err = t.e.expiries.stage(entered, entries)
			entries, size = entries[:0], 0
		}
		return err
	})
	if err != nil {
		return err
	}
	return t.e.expiries.stage(entered, entries)
}

// DropTables deletes the sets that are obsolete. HasTables waits while that is decided, so it never reports a set that is
// about to go. The next Open finds what could not be deleted.
func (t *tableSets) DropTables(obsolete func(TableSet) bool) (err error) {
	var dirs []string
	t.mu.Lock()
	for set, s := range t.mu.staged {
		if obsolete(set) {
			delete(t.mu.staged, set)
			dirs = append(dirs, t.dirOf(s))
		}
	}
	t.mu.Unlock()
	for _, dir := range dirs {
		err = errors.Join(err, t.e.fs.RemoveAll(dir))
	}
	return err
}
