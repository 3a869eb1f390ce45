package reclaim

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/governor"
)

// Pebble has no call that gets rows out of a particular file, and it never compacts a table of the last level unless something lies
// above the table. So the Reclaimer moves rows: it writes them again with the same bytes, and then compacts their range.
//
// A move is invisible to readers. It therefore needs no record in the write-ahead log, and views, caches and trackers are not told.
//
// INVARIANT(move): no commit and no ingestion comes between the read of a row and its write (S5).
// TestMovingRowsChangesNoRow in package engine tests this.
const (
	// moveRows and moveBytes bound one move, during which commits wait.
	moveRows, moveBytes = 256, 256 << 10
	// movePause is the pause between two moves. It keeps them from filling the memtables.
	movePause = 10 * time.Millisecond
	// compactTimeout bounds the wait for one compaction. Pebble gives priority to the compactions that keep up with writes.
	compactTimeout = 5 * time.Minute
)

// BeginIngest must be called before an ingestion. No row is moved until the caller calls end.
func (r *Reclaimer) BeginIngest() (end func()) {
	r.ingests.RLock()
	return func() {
		r.NoteWrite()
		r.ingests.RUnlock()
	}
}

// Move writes the rows of the given keys again. It skips rows that are deleted or cannot be read.
func (r *Reclaimer) Move(ctx context.Context, keys [][]byte) error {
	return r.writeUnlogged(ctx, func(b *pebble.Batch) error {
		for _, key := range keys {
			value, ok, err := layout.GetRecord(r.DB, key)
			if ok && err == nil { // a damaged value is returned empty, with an error
				err = b.Set(key, value, nil)
			}
			if err = r.Damage.ReadError(err); err != nil && !errors.Is(err, storeerr.ErrCorrupt) {
				return err
			}
		}
		return nil
	})
}

// writeUnlogged applies a batch that changes no row. Nothing is committed or ingested while fill runs.
func (r *Reclaimer) writeUnlogged(ctx context.Context, fill func(*pebble.Batch) error) error {
	for !r.ingests.TryLock() { // Lock would make new ingestions queue behind a slow ingestion
		if !ctxutil.Sleep(ctx, movePause) {
			return ctx.Err()
		}
	}
	defer r.ingests.Unlock()
	r.Commits.Lock()
	defer r.Commits.Unlock()
	if r.State.Stopped() {
		return r.State.StopErr()
	}
	b := r.DB.NewBatch()
	defer b.Close()
	if err := fill(b); err != nil {
		return err
	}
	return r.DB.Apply(b, pebble.NoSync)
}

// Evacuate moves the readable rows out of blob files, and calls lost for the other rows. Pebble deletes a file once no row is
// left in it. Evacuate fails at once if the disk has too little space for the copies.
func (r *Reclaimer) Evacuate(ctx context.Context, inv *lsm.Inventory, blobs []lsm.Blob, lost func(key []byte)) error {
	var need uint64
	for i := range blobs {
		need += blobs[i].LiveBytes()
	}
	if err := r.checkCopyOfRank(freespace.Deferrable, need); err != nil {
		return err
	}
	reservation := r.Space.Open() // the copies go through flushes, which may take nearly all space
	defer reservation.Release()
	if reservation.Reserve(freespace.Compaction, need) != nil {
		return ErrNoSpace
	}
	var keys [][]byte
	size, moved, stuck := 0, false, false
	err := r.Damage.EachRowIn(inv, blobs, func(key []byte, valueBytes int, damaged error) error {
		if damaged != nil {
			stuck = true
			lost(key)
			return nil
		}
		keys, size, moved = append(keys, key), size+valueBytes, true
		if len(keys) < moveRows && size < moveBytes {
			return nil
		}
		if _, err := reservation.MayWrite(uint64(size)); err != nil {
			return ErrNoSpace
		}
		reservation.Wrote(uint64(size))
		err := r.Move(ctx, keys)
		if keys, size = keys[:0], 0; err == nil && !ctxutil.Sleep(ctx, movePause) {
			err = ctx.Err()
		}
		return err
	})
	if err == nil && len(keys) > 0 {
		err = r.Move(ctx, keys)
	}
	if err != nil || stuck && !moved {
		return err
	}
	reservation.Release()
	ids := lsm.IDsOf(blobs)
	for _, span := range inv.RangesReferringTo(blobs) {
		if err := r.rewrite(ctx, span, func(t *lsm.Table) bool { return !stuck && t.RefersToAny(ids) }); err != nil {
			return err
		}
	}
	return nil
}

// rewrite compacts a range. If the compaction leaves a table of data untouched and force returns true, it rewrites that table too.
func (r *Reclaimer) rewrite(ctx context.Context, keys lsm.Range, force func(*lsm.Table) bool) error {
	before, err := lsm.TakeWithin(r.DB, keys)
	if err != nil {
		return err
	}
	if err := r.Compact(ctx, keys); err != nil {
		return err
	}
	after, err := lsm.TakeWithin(r.DB, keys)
	if err != nil {
		return err
	}
	old := make(map[uint64]bool, len(before.Tables))
	for i := range before.Tables {
		old[before.Tables[i].ID] = true
	}
	var forced lsm.Range
	for i := range after.Tables {
		t := &after.Tables[i]
		if !t.LastLevel || !layout.IsDataKey(t.Lo) || !old[t.ID] || !force(t) {
			continue
		}
		first, err := lsm.FirstKey(r.DB, t.Lo, t.Hi)
		if err == nil && first != nil {
			err = r.Move(ctx, [][]byte{first})
		}
		if err != nil {
			return err
		}
		forced = forced.Hull(t.Range)
	}
	if forced.Hi == nil {
		return nil
	}
	return r.Compact(ctx, forced)
}

// Compactions returns how many calls of Compact are in progress.
func (r *Reclaimer) Compactions() int { return int(r.awaited.Load()) }

// Work returns as what kind of work a compaction yields now. ok is false if it must not yield, because a call of Compact has
// already waited so long that it might time out.
func (r *Reclaimer) Work() (kind governor.Kind, ok bool) {
	ok = r.hurried.Load() == 0
	if r.deferrable.Load() > 0 {
		return governor.Reclaim, ok
	}
	return governor.Flush, ok
}

// Compact merges all levels of a range, including the memtable.
func (r *Reclaimer) Compact(ctx context.Context, keys lsm.Range) error {
	r.awaited.Add(1)
	defer r.awaited.Add(-1)
	hurry := time.AfterFunc(compactTimeout/2, func() { r.hurried.Add(1) })
	defer func() {
		if !hurry.Stop() {
			r.hurried.Add(-1)
		}
	}()
	ctx, cancel := context.WithTimeoutCause(ctx, compactTimeout, errBusy)
	defer cancel()
	err := r.DB.Compact(ctx, keys.Lo, keys.Hi, false)
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	} else if storeerr.IsNoSpace(err) {
		err = ErrNoSpace
	}
	return fmt.Errorf("compact: %w", storeerr.FromPebble(err))
}
