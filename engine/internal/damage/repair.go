package damage

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sort"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Repair of damaged blob files. One blob file may hold rows of all shards of the store, and a damaged block costs only a few
// of those rows.
//
//	Locate    Run reads the rows of the file, and reports a range for each shard that has lost some. The layer above stops
//	          those replicas and has them replaced.
//	Evacuate  RunRepair moves the readable rows to new files.
//	Drop      Once the lost rows are deleted or overwritten, a compaction drops the last references and Pebble deletes the file.
//
// After a crash the file is still listed in DAMAGED, and the salvage at the next start rewrites the rest of it.
const (
	// The pause between two attempts doubles from the minimum to the maximum.
	minRepairPause, maxRepairPause = 2 * time.Second, time.Minute
	// loggedLostKeys is how many keys of lost rows are written to the process log.
	loggedLostKeys = 20
)

// An Evacuator moves the readable rows out of blob files, and calls lost with the key of every other row.
type Evacuator func(ctx context.Context, inv *lsm.Inventory, blobs []lsm.Blob, lost func(key []byte)) error

// RunRepair empties damaged blob files and forgets the damaged files that are no longer in use, until ctx ends.
func (d *Registry) RunRepair(ctx context.Context, evacuate Evacuator) {
	var lines eventlog.Limiter
	attempt := func() (filesLeft bool) {
		var err error
		for _, name := range d.damagedBlobs() {
			err = errors.Join(err, d.repair(ctx, name, evacuate))
		}
		d.locating.Lock()
		_, pruneErr := d.pruneLocked()
		d.locating.Unlock()
		if err = errors.Join(err, pruneErr); err != nil && ctx.Err() == nil {
			lines.Log(d.Events, slog.LevelWarn, "a damaged file cannot be repaired now", err)
		}
		return len(d.CorruptFiles()) > 0 || d.HasDamagedBlobs()
	}
	for ctxutil.Await(ctx, d.located) {
		pauses := ctxutil.Backoff{First: minRepairPause, Most: maxRepairPause}
		for ctx.Err() == nil && attempt() {
			ctxutil.SleepOrWake(ctx, pauses.Next(), d.located)
		}
	}
}

func (d *Registry) repair(ctx context.Context, name string, evacuate Evacuator) error {
	inv, err := lsm.Take(d.db)
	if err != nil || inv.Blob(name) == nil {
		return err
	}
	// More rows may be lost than were reported at first: the damage may have grown, or the block cache may have hidden it.
	lost := newLostRows(d.db)
	err = evacuate(ctx, inv, []lsm.Blob{*inv.Blob(name)}, lost.add)
	for _, keys := range lost.ranges {
		d.noteLost(d.Dir.File(name), keys)
	}
	if err != nil {
		return fmt.Errorf("file %s: %w", name, err)
	}
	return nil
}

// noteLost queues lost rows of a blob file for OnCorrupt. It does nothing if the rows have been reported, or the file has not.
func (d *Registry) noteLost(path string, keys lsm.Range) {
	files := slices.DeleteFunc(d.CorruptFiles(), func(f CorruptFile) bool { return f.Path != path })
	if len(files) > 0 && !slices.ContainsFunc(files, func(f CorruptFile) bool { return f.keys().Contains(keys) }) {
		d.note(CorruptFile{Path: path, Lo: keys.Lo, Hi: keys.Hi})
	}
}

// EachRowIn reads the rows that have their values in the given blob files. It calls f with the key, which f may keep, and with
// either the size of the value or the damage that the read has met.
func (d *Registry) EachRowIn(inv *lsm.Inventory, blobs []lsm.Blob, f func(key []byte, size int, damaged error) error) error {
	var failure error
	ids := lsm.IDsOf(blobs)
	for _, r := range inv.RangesReferringTo(blobs) {
		err := lsm.Iterate(d.db, r.Lo, r.Hi, func(it *pebble.Iterator) (err error) {
			for ok := it.First(); ok && err == nil && !d.State.IsClosing(); ok = it.Next() {
				from := it.LazyValue().Fetcher
				if from == nil || !ids[uint64(from.BlobFileID)] {
					continue
				}
				// The value is not read through the iterator, which would end at the first damaged value.
				value, _, why := layout.GetRecord(d.db, it.Key())
				if err = d.ReadError(why); err == nil || errors.Is(err, storeerr.ErrCorrupt) {
					err = f(bytes.Clone(it.Key()), len(value), err)
				}
			}
			return err
		})
		if err != nil && !errors.Is(err, storeerr.ErrCorrupt) {
			return err
		}
		failure = errors.Join(failure, err) // a damaged table does not keep the other ranges from being read
	}
	return failure
}

// lostRowsOf returns the rows of a blob file that cannot be read. If it also returns an error, more rows may be lost.
func (d *Registry) lostRowsOf(inv *lsm.Inventory, file *lsm.Blob) ([]lsm.Range, error) {
	lost := newLostRows(d.db)
	err := d.EachRowIn(inv, []lsm.Blob{*file}, func(key []byte, _ int, damaged error) error {
		if damaged != nil {
			lost.add(key)
		}
		return nil
	})
	if lost.count > 0 {
		d.Events.Log(slog.LevelError, "rows in a damaged file cannot be read", slog.String("file", file.File),
			slog.Int("rows", lost.count), slog.String("first_keys", fmt.Sprintf("%q", lost.first)))
	}
	return lost.ranges, err
}

// lostRows collects ascending keys into one range for each shard.
type lostRows struct {
	bounds [][]byte // of the shards, ascending
	ranges []lsm.Range
	shard  int // the index in bounds of the last key
	count  int
	first  [][]byte // user keys
}

func newLostRows(db *pebble.DB) *lostRows {
	l := &lostRows{}
	// An unreadable descriptor only makes a range wider, so no key is missed.
	_ = replicas.ScanSpan(db, layout.SpanDesc, func(shard base.ShardID, v []byte) error {
		logStart, logEnd := layout.ShardSpan(layout.SpanRaft, shard) // the entries of a long log are in blob files too
		l.bounds = append(l.bounds, logStart, logEnd)
		if d, err := layout.DecodeDescriptor(shard, v); err == nil {
			l.bounds = append(l.bounds, bytes.Clone(d.Start), bytes.Clone(d.End))
		}
		return nil
	})
	slices.SortFunc(l.bounds, bytes.Compare)
	return l
}

func (l *lostRows) add(key []byte) {
	if l.count++; l.count <= loggedLostKeys {
		l.first = append(l.first, key[1:])
	}
	end := append(bytes.Clone(key), 0)
	shard := sort.Search(len(l.bounds), func(i int) bool { return bytes.Compare(l.bounds[i], key) > 0 })
	if n := len(l.ranges); n > 0 && shard == l.shard {
		l.ranges[n-1].Hi = end
		return
	}
	l.ranges, l.shard = append(l.ranges, lsm.Range{Lo: key, Hi: end}), shard
}
