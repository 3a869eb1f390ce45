// Package tableset stores the rows that a restore will add to a shard (docs/design/backup.md). A table set is a directory of
// tables that waits for the Raft entry that ingests it. The package does not decide when a set is ingested or obsolete.
//
//	Stage   The tables are written and synced in staging/, which Open empties.
//	Keep    A synced rename moves the directory to ingest/. There it outlives the process, because a Raft log may depend on it.
//	Ingest  The tables and the shard's applied state enter the database in one step.
//	Drop    The directory is deleted.
//
// A crash between Ingest and Drop leaves some files of the set. The applied state shows that they are obsolete.
package tableset

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/freespace"
)

const (
	// DirName is the directory of the sets, inside the data directory.
	DirName      = "ingest"
	tableSetName = "%d-%x-%x-%d-%t" // shard, ID, version, number of tables, whether rows expire
	// checkedBytes is how many bytes of rows are written between two checks of the free space.
	checkedBytes = 16 << 20
)

// Errors of Stage, and of Read and Ingest.
var (
	ErrNoRoom    = errors.New("the disk has no room")
	ErrNotStaged = errors.New("the tables are not staged on this node")
)

// TableSet identifies the staged rows of a restore for one shard.
type TableSet struct {
	Shard   base.ShardID
	ID      uint64
	Version uint64 // of all its rows
}

// RowFunc receives a row, which is valid only during the call. The key is a routing key.
type RowFunc func(key, value []byte, expiry uint64) error

type stagedSet struct {
	TableSet
	tables   int
	expiring bool
}

// Store holds the table sets of a data directory. Fill in the exported fields and call Load. It is safe for concurrent use.
type Store struct {
	Dir      storefs.Dir
	State    *lifecycle.State
	Tables   func() ingest.TableOptions
	Quota    *ingest.Quota
	Ingester *ingest.Ingester
	Expiries ingest.Expiries
	Space    *freespace.Account

	mu struct {
		sync.Mutex
		staged  map[TableSet]stagedSet
		writing map[TableSet]bool
	}
}

// Load finds the sets that earlier process runs have staged.
func (t *Store) Load() error {
	t.mu.staged, t.mu.writing = make(map[TableSet]stagedSet), make(map[TableSet]bool)
	names, err := t.Dir.List(t.Dir.File(DirName))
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

func (t *Store) dirOf(s stagedSet) string {
	return t.Dir.PathJoin(t.Dir.File(DirName),
		fmt.Sprintf(tableSetName, uint64(s.Shard), s.ID, s.Version, s.tables, s.expiring))
}

func (t *Store) tablePath(dir string, i int) string {
	return t.Dir.PathJoin(dir, ingest.TableName(i))
}

func (t *Store) syncNames() error {
	return errors.Join(storefs.SyncDir(t.Dir.FS, t.Dir.File(DirName)), storefs.SyncDir(t.Dir.FS, t.Dir.Path))
}

func (t *Store) lookup(set TableSet) (stagedSet, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	s, ok := t.mu.staged[set]
	return s, ok
}

// Has reports whether a set is staged, completely and durably.
func (t *Store) Has(set TableSet) bool {
	_, ok := t.lookup(set)
	return ok
}

// List returns the staged sets.
func (t *Store) List() []TableSet {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Keys(t.mu.staged))
}

// Stage writes the rows that fill adds as a set. size is the expected size on disk. After an error, or without rows, nothing is
// staged.
func (t *Store) Stage(set TableSet, size uint64, fill func(add RowFunc) error) error {
	if err := t.Quota.Reserve(size); err != nil {
		return err
	}
	defer t.Quota.Release(size)
	reservation := t.Space.Open()
	defer reservation.Release()
	if err := reservation.Reserve(freespace.Deferrable, size); err != nil {
		return noRoom(err)
	}
	t.mu.Lock()
	if _, ok := t.mu.staged[set]; ok || t.mu.writing[set] {
		t.mu.Unlock()
		return fmt.Errorf("tables %x of %s are already staged, or being staged", set.ID, set.Shard)
	}
	t.mu.writing[set] = true
	t.mu.Unlock()

	dir := t.Dir.PathJoin(t.Dir.File(ingest.StagingDir), fmt.Sprintf("rows-%d-%x", set.Shard, set.ID))
	s, err := t.write(dir, set, reservation, fill)
	if err == nil && s.tables > 0 {
		err = t.keep(dir, s)
	}
	_ = t.Dir.RemoveAll(dir) // if this fails, the next Open removes it
	t.mu.Lock()
	defer t.mu.Unlock()
	if delete(t.mu.writing, set); err == nil && s.tables > 0 {
		t.mu.staged[set] = s
	}
	return noRoom(err)
}

// noRoom wraps ErrNoRoom around an error that a lack of disk space has caused.
func noRoom(err error) error {
	if s, ok := errors.AsType[*freespace.Shortage](err); ok {
		return fmt.Errorf("%w: %d MiB are free, transfers in progress need %d MiB, and %d MiB must stay free (disk-low)",
			ErrNoRoom, s.Free>>20, (s.Need+s.Others)>>20, s.MinFree>>20)
	}
	if storeerr.IsNoSpace(err) {
		return fmt.Errorf("%w: %w", ErrNoRoom, err)
	}
	return err
}

func (t *Store) newWriter(dir string) *ingest.Writer {
	return &ingest.Writer{Dir: storefs.Dir{FS: t.Dir.FS, Path: dir}, Options: t.Tables(), Uncached: true}
}

// write writes the tables of a set into dir.
func (t *Store) write(dir string, set TableSet, reservation *freespace.Reservation, fill func(add RowFunc) error) (stagedSet, error) {
	s, w := stagedSet{TableSet: set}, t.newWriter(dir)
	if err := t.Dir.MkdirAll(dir, 0o755); err != nil {
		return s, err
	}
	var stored []byte
	var charged uint64        // the bytes that have been deducted from the reservation
	unchecked := checkedBytes // of rows
	err := fill(func(key, value []byte, expiresAt uint64) error {
		if !layout.IsDataKey(key) {
			return fmt.Errorf("stage %x: %w", key, storeerr.ErrInvalidKey)
		}
		if unchecked >= checkedBytes {
			written := max(w.Bytes(), charged) // an estimate, which may fall
			reservation.Wrote(written - charged)
			charged, unchecked = written, 0
			if err := checkSpace(reservation); err != nil {
				return err
			}
		}
		unchecked += len(key) + len(value)
		h := layout.ValueHeader{Version: set.Version, Expiry: expiresAt}
		n := layout.ValueLen(h, len(value))
		stored = slices.Grow(stored[:0], n)[:n]
		layout.PutValue(stored, h, value)
		s.expiring = s.expiring || expiresAt != 0
		return w.Set(key, stored)
	})
	if err != nil {
		w.Abort()
		return s, err
	}
	s.tables = w.Tables
	return s, w.EndTable()
}

// checkSpace returns an error if the rest of a set does not fit on the disk.
func checkSpace(reservation *freespace.Reservation) error {
	if _, err := reservation.MayWrite(reservation.Left()); err == nil && reservation.Left() > 0 {
		return nil
	}
	return reservation.Reserve(freespace.Deferrable, reservation.Left()) // the set is larger than expected, or the disk has filled up
}

// keep moves a set from dir to its durable place.
func (t *Store) keep(dir string, s stagedSet) error {
	if err := errors.Join(storefs.SyncDir(t.Dir.FS, dir), t.Dir.MkdirAll(t.Dir.File(DirName), 0o755)); err != nil {
		return err
	}
	if err := t.Dir.Rename(dir, t.dirOf(s)); err != nil {
		return err
	}
	// The removal of the old name must be durable, or Open could delete the tables through it.
	err := errors.Join(storefs.SyncDir(t.Dir.FS, t.Dir.File(ingest.StagingDir)), t.syncNames())
	if t.State.Stopped() {
		return t.State.StopErr() // a stopped store only pretends to sync
	}
	return err
}

// Read passes the rows of a set to visit, in key order.
func (t *Store) Read(set TableSet, visit RowFunc) error {
	s, ok := t.lookup(set)
	if !ok {
		return ErrNotStaged
	}
	return t.walker(s)(func(key, stored []byte) error {
		h, value, err := layout.DecodeValue(stored)
		if err != nil {
			return err
		}
		return visit(key, value, h.Expiry)
	})
}

// walker returns a function that passes the stored rows of a set to visit.
func (t *Store) walker(s stagedSet) func(visit func(key, stored []byte) error) error {
	return func(visit func(key, stored []byte) error) error {
		for i := range s.tables {
			err := sst.WalkFile(t.Dir.FS, t.tablePath(t.dirOf(s), i), []byte{layout.DataStart}, []byte{layout.DataEnd}, visit)
			if err != nil {
				return notStagedIfMissing(err)
			}
		}
		return nil
	}
}

func notStagedIfMissing(err error) error {
	if errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("%w: %w", ErrNotStaged, err)
	}
	return err
}

// Ingest replaces [lo, hi) by the rows of a set, and the shard's applied state by st, in one durable step.
func (t *Store) Ingest(set TableSet, lo, hi []byte, st *layout.AppliedState) error {
	s, ok := t.lookup(set)
	if !ok {
		return ErrNotStaged
	}
	if s.expiring {
		// If the rows were indexed earlier, the sweeper's operations would raise the shard's timestamp above the set's version.
		var entered ingest.StagedKeys
		defer t.Expiries.Unstage(&entered)
		if err := t.Expiries.Index(&entered, t.walker(s)); err != nil {
			return err
		}
	}
	files := make([]string, s.tables+1)
	for i := range files {
		files[i] = t.tablePath(t.dirOf(s), i)
	}
	for _, file := range files[:s.tables] { // check here: a missing file in Ingest could also be a compacted table
		if _, err := t.Dir.Stat(file); err != nil {
			return notStagedIfMissing(err)
		}
	}
	w := t.newWriter(t.dirOf(s))
	w.Tables = s.tables
	applied := make([]byte, layout.AppliedLen(st))
	layout.PutApplied(applied, st)
	if err := errors.Join(w.Set(layout.ShardKey(layout.SpanApplied, set.Shard), applied), w.EndTable()); err != nil {
		return notStagedIfMissing(err)
	}
	return t.Ingester.Ingest(files, pebble.KeyRange{Start: bytes.Clone(lo), End: bytes.Clone(hi)})
}

// Drop deletes the sets for which obsolete returns true. Has waits meanwhile, so it never reports a set that is about to be deleted.
func (t *Store) Drop(obsolete func(TableSet) bool) (err error) {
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
		err = errors.Join(err, t.Dir.RemoveAll(dir))
	}
	return err
}
