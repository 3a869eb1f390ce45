package engine

import (
	"context"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/pebbleinternals"
	"github.com/shardd/shardd/engine/internal/space"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/freespace"
)

// assembleAccount creates the account of free space for background work.
func (e *Engine) assembleAccount() {
	e.account = &freespace.Account{
		Replaced: e.replacedBytes, Unpin: e.unpin, EndReaders: e.endReaders, Closing: e.state.Closing(),
		Measure: e.space.Usable, UseReserve: e.space.UseReserve,
	}
	e.jobs = &space.Jobs{
		Account: e.account, State: e.state, RetryWait: e.opts.spaceWait,
		Repacks: func(i pebble.CompactionInfo) bool { return e.reclaimer.Rewrites.Repacks(i) },
		Awaited: func() bool { return e.reclaimer.Compactions() > 0 },
		Copied:  func() { e.reclaimer.NoteWrite() },
		Inventory: func(tables map[uint64]bool) (inv *lsm.Inventory) {
			e.ifRunning(func() { inv, _ = lsm.TakeOnly(e.db, tables) }) // nil after an error
			return inv
		},
	}
	e.checkPins, e.unpinned = make(chan struct{}, 1), make(chan struct{}, 1)
}

// SpaceAccount returns the account in which background work reserves the disk space that it will take.
func (e *Engine) SpaceAccount() *freespace.Account { return e.account }

// ifRunning calls f if Pebble may be used. Pebble's own jobs need that check, because they also run during Open and Close.
func (e *Engine) ifRunning(f func()) {
	if !e.state.Opening() && !e.state.Stopped() {
		e.state.IfOpen(f)
	}
}

// replacedBytes returns the size of the files that readers keep, or that wait for their deletion.
func (e *Engine) replacedBytes() uint64 {
	kept, obsolete := e.replacedFiles()
	return kept + obsolete
}

// replacedFiles returns the two parts of replacedBytes.
func (e *Engine) replacedFiles() (kept, obsolete uint64) {
	e.ifRunning(func() {
		kept = pebbleinternals.KeptBytes(e.db) // first, so that a file that is released meanwhile is not missed
		m := e.db.Metrics()
		obsolete = m.Table.ObsoleteSize + m.BlobFiles.ObsoleteSize
	})
	return kept, obsolete
}

// unpin is freespace.Account.Unpin.
func (e *Engine) unpin() {
	e.pins.ReleaseUnheld()
	ctxutil.Poke(e.unpinned)
}

// endReaders is freespace.Account.EndReaders. An open view may keep the same files as the readers, and Pebble does not tell. Only work
// that cannot wait for the view takes that chance.
func (e *Engine) endReaders(rank freespace.Rank, n uint64) (freed bool) {
	kept, obsolete := e.replacedFiles()
	if obsolete >= n {
		return true
	}
	if kept+obsolete < n || rank < freespace.Urgent && e.views.AnyOpen() {
		return false
	}
	e.ifRunning(func() { freed = e.releasePinsDownTo(kept + obsolete - n) })
	return freed
}

// releasePinsDownTo releases the oldest pins until at most so many bytes of replaced files are kept. It returns false if that is not enough.
func (e *Engine) releasePinsDownTo(kept uint64) bool {
	defer ctxutil.Poke(e.unpinned)
	for pebbleinternals.KeptBytes(e.db) > kept {
		if !e.pins.ReleaseOldest() {
			return false
		}
	}
	return true
}

// deleteUnpinnedFiles has Pebble delete the files of lasting pins when their space is needed, until ctx ends. That takes a flush; see
// FreeKept. The job that needs the space cannot start one itself, because Pebble may stall the start until that job has ended.
func (e *Engine) deleteUnpinnedFiles(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-e.unpinned:
		}
		if _, obsolete := e.replacedFiles(); obsolete > 0 && e.pins.TakeViewClosed() {
			e.reclaimer.DeleteObsolete(e.flushes.Flush)
		}
	}
}

// releaseCostlyPins releases the pins before their files bring the disk to the low threshold, until ctx ends. Compactions can
// rewrite a small store several times while one pin lives, also without any writes. The pins that readers hold stay until
// no room is left.
func (e *Engine) releaseCostlyPins(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-e.checkPins:
		}
		kept := pebbleinternals.KeptBytes(e.db)
		if kept == 0 {
			continue
		}
		if room := e.account.Room(freespace.Deferrable); room == 0 {
			e.pins.ReleaseUnheld()
			e.releasePinsDownTo(0)
		} else if kept > room/2 {
			e.pins.ReleaseUnheld()
		}
	}
}
