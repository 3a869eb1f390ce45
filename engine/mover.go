package engine

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
)

// mover gets rows out of particular files. Pebble has no call for that, and never compacts a table of the last level unless
// something lies above it. So the mover writes rows again, with the bytes that they have, and then compacts their range.
//
// No reader can tell. Therefore these writes need no record in the write-ahead log, and views, caches and trackers are not told.
//
// INVARIANT(move): no commit and no ingestion comes between the read of a row and its write (S5).
type mover struct {
	e       *Engine
	ingests sync.RWMutex // held shared over an ingestion, and exclusively over a move; taken before wal.commits
}

const (
	// moveRows and moveBytes bound one move, during which commits wait.
	moveRows, moveBytes = 256, 256 << 10
	// movePause lies between two moves, so that they do not fill the memtables.
	movePause = 10 * time.Millisecond
	// compactTimeout bounds the wait for one compaction. Pebble runs those first that keep up with writes.
	compactTimeout = 5 * time.Minute
)

// errBusy says that Pebble has had no time for the work.
var errBusy = errors.New("compactions are busy with new writes")

// move writes the rows of some keys again. It leaves out those that are gone or cannot be read.
func (m *mover) move(ctx context.Context, keys [][]byte) error {
	for !m.ingests.TryLock() { // an ingestion may take long, and the next one must not wait behind this call
		if !sleep(ctx, movePause, nil) {
			return ctx.Err()
		}
	}
	defer m.ingests.Unlock()
	e := m.e
	e.wal.Commits.Lock()
	defer e.wal.Commits.Unlock()
	if e.state.Stopped() {
		return e.state.StopErr()
	}
	b := e.db.NewBatch()
	defer b.Close()
	for _, key := range keys {
		value, ok, err := layout.GetRecord(e.db, key)
		if ok && err == nil { // a damaged value comes as an empty one with an error
			err = b.Set(key, value, nil)
		}
		if err = e.damage.readError(err); err != nil && !errors.Is(err, ErrCorrupt) {
			return err
		}
	}
	return e.db.Apply(b, pebble.NoSync)
}

// eachRowIn reads the rows that have their values in some blob files. It calls f with the key, which f may keep, and with the
// size of the value or the damage that the read has met.
func (m *mover) eachRowIn(inv *inventory, blobs []listedBlob, f func(key []byte, size int, damage error) error) error {
	var failure error
	for _, r := range rangesReferringTo(inv, blobs) {
		it, err := m.e.db.NewIter(&pebble.IterOptions{LowerBound: r.lo, UpperBound: r.hi})
		if err != nil {
			return storeerr.FromPebble(err)
		}
		for ok := it.First(); ok && err == nil && !m.e.state.IsClosing(); ok = it.Next() {
			from := it.LazyValue().Fetcher
			if from == nil || !slices.ContainsFunc(blobs, func(b listedBlob) bool { return b.id == uint64(from.BlobFileID) }) {
				continue
			}
			// Not through the iterator, which would end at the first damaged value.
			value, _, why := layout.GetRecord(m.e.db, it.Key())
			if err = m.e.damage.readError(why); err == nil || errors.Is(err, ErrCorrupt) {
				err = f(bytes.Clone(it.Key()), len(value), err)
			}
		}
		if err = errors.Join(err, storeerr.FromPebble(it.Close())); err != nil && !errors.Is(err, ErrCorrupt) {
			return err
		}
		failure = errors.Join(failure, err) // a damaged table does not keep the other ranges from being read
	}
	return failure
}

func rangesReferringTo(inv *inventory, blobs []listedBlob) (ranges []keyRangeOf) {
	for i := range inv.tables {
		if t := &inv.tables[i]; t.refersToAny(blobs) {
			ranges = append(ranges, t.keyRangeOf)
		}
	}
	return disjoint(ranges)
}

// evacuate moves the readable rows out of some blob files, and calls lost for the others. Pebble deletes a file once no row is
// left in it.
func (m *mover) evacuate(ctx context.Context, inv *inventory, blobs []listedBlob, lost func(key []byte)) error {
	var keys [][]byte
	size, moved, stuck := 0, false, false
	err := m.eachRowIn(inv, blobs, func(key []byte, valueBytes int, damage error) error {
		if damage != nil {
			stuck = true
			lost(key)
			return nil
		}
		keys, size, moved = append(keys, key), size+valueBytes, true
		if len(keys) < moveRows && size < moveBytes {
			return nil
		}
		err := m.move(ctx, keys)
		if keys, size = keys[:0], 0; err == nil && !sleep(ctx, movePause, nil) {
			err = ctx.Err()
		}
		return err
	})
	if err == nil && len(keys) > 0 {
		err = m.move(ctx, keys)
	}
	if err != nil || stuck && !moved {
		return err
	}
	for _, r := range rangesReferringTo(inv, blobs) {
		if err := m.rewrite(ctx, r, func(t *listedTable) bool { return !stuck && t.refersToAny(blobs) }); err != nil {
			return err
		}
	}
	return nil
}

// rewrite compacts a range. Tables of data that this leaves as they were are rewritten too, if force says so.
func (m *mover) rewrite(ctx context.Context, r keyRangeOf, force func(*listedTable) bool) error {
	before, err := takeInventory(m.e.db)
	if err != nil {
		return err
	}
	if err := m.compact(ctx, r); err != nil {
		return err
	}
	after, err := takeInventory(m.e.db)
	if err != nil {
		return err
	}
	var forced keyRangeOf
	for i := range after.tables {
		t := &after.tables[i]
		if !t.lastLevel || !layout.IsDataKey(t.lo) || !t.overlaps(r) ||
			!slices.ContainsFunc(before.tables, func(old listedTable) bool { return old.id == t.id }) || !force(t) {
			continue
		}
		if err := m.moveFirstRow(ctx, t.keyRangeOf); err != nil {
			return err
		}
		forced = forced.hull(t.keyRangeOf)
	}
	if forced.hi == nil {
		return nil
	}
	return m.compact(ctx, forced)
}

func (m *mover) moveFirstRow(ctx context.Context, r keyRangeOf) error {
	it, err := m.e.db.NewIter(&pebble.IterOptions{LowerBound: r.lo, UpperBound: r.hi})
	if err != nil {
		return storeerr.FromPebble(err)
	}
	var keys [][]byte
	if it.First() {
		keys = append(keys, bytes.Clone(it.Key()))
	}
	if err := it.Close(); err != nil || keys == nil {
		return storeerr.FromPebble(err)
	}
	return m.move(ctx, keys)
}

// compact merges all levels of a range, the memtable included.
func (m *mover) compact(ctx context.Context, r keyRangeOf) error {
	if level, _, _, _ := m.e.Space(); level != SpaceOK {
		m.e.blobRewrites.carried.Add(1)
		defer m.e.blobRewrites.carried.Add(-1)
	}
	ctx, cancel := context.WithTimeoutCause(ctx, compactTimeout, errBusy)
	defer cancel()
	err := m.e.db.Compact(ctx, r.lo, r.hi, false)
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return fmt.Errorf("compact: %w", storeerr.FromPebble(err))
}
