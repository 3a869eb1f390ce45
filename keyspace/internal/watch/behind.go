package watch

import (
	"context"

	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// A watcher is behind if the feed has forgotten its next revision. Such watchers share the reading of the change rows:
//
//	Suspend  The stream puts the watcher into the feed's queue, and goes on with its other watchers.
//	Search   One goroutine takes a page of change rows, and looks in it for all suspended watchers whose position it covers. Those without
//	         events in the page move to its end, and stay suspended. The others return to their streams.
//	Deliver  The stream builds one response from the cached pages. If the watcher is still behind, the stream suspends it again.
//
// The search never waits for a stream, and a watcher holds no page while it waits for its client. A slow client thus only falls behind
// the others. If its page has left the cache by the time it is ready, its stream reads that page again.
//
// Every second page is for the watcher that is furthest behind, which collects all others on its way. However long the history is, and
// wherever the watchers begin, the search thus takes at most twice the pages that this watcher needs. The pages in between are for the
// watcher that has waited longest, so that one that is only a little behind does not wait for the whole history.

// position returns the first change that the watcher may want and has not got.
func (w *watcher) position() rows.Position {
	if w.searched.Rev == w.next {
		return w.searched
	}
	return rows.Position{Rev: w.next}
}

// suspendLocked suspends a watcher that is due if it needs the search, and reports whether it has done so. A stream with low priority
// reads the pages itself, because the search has normal priority.
func (f *Feed) suspendLocked(w *watcher) bool {
	if w.next >= f.first || w.returned {
		w.returned = false
		return false
	}
	if _, low := router.ScanOwner(w.stream.ctx); low {
		return false
	}
	w.suspended = f.suspended.PushBack(w)
	if !f.searching {
		f.searching = f.cfg.Go(f.search)
	}
	return true
}

func (f *Feed) unsuspendLocked(w *watcher) {
	if w.suspended != nil {
		f.suspended.Remove(w.suspended)
		w.suspended = nil
	}
}

// search serves the suspended watchers until there are none.
func (f *Feed) search() {
	for furthest := true; ; furthest = !furthest {
		at, to, ok := f.nextSearch(furthest)
		if !ok {
			return
		}
		p, _ := f.pageAt(f.cfg.Scans, at, to) // after an error, the streams try for themselves, and tell their clients
		f.searchPage(at, p)
	}
}

// nextSearch returns the position of the suspended watcher that is furthest behind or has waited longest, and the feed's revision.
func (f *Feed) nextSearch(furthest bool) (at rows.Position, to int64, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.searching = f.suspended.Len() > 0
	if !f.searching {
		return at, 0, false
	}
	at = f.suspended.Front().Value.(*watcher).position()
	for e := f.suspended.Front(); furthest && e != nil; e = e.Next() {
		if own := e.Value.(*watcher).position(); own.Compare(at) < 0 {
			at = own
		}
	}
	return at, f.revision, true
}

// searchPage moves the suspended watchers through the page that covers a position. p is nil if that page could not be read.
func (f *Feed) searchPage(at rows.Position, p *page) {
	f.mu.Lock()
	defer f.mu.Unlock()
	next := f.suspended.Front()
	for range f.suspended.Len() {
		w := next.Value.(*watcher)
		next = next.Next()
		switch {
		case p == nil && w.position() == at:
			f.returnLocked(w)
		case p == nil || !p.covers(w.position()):
		case p.hasEventsFor(w):
			f.returnLocked(w)
		default:
			w.next, w.searched = p.end.Rev, p.end
			f.suspended.MoveToBack(w.suspended)
			if w.next >= f.first {
				f.returnLocked(w)
			}
		}
	}
}

// returnLocked hands a suspended watcher back to its stream.
func (f *Feed) returnLocked(w *watcher) {
	f.unsuspendLocked(w)
	w.returned = true
	w.stream.due = append(w.stream.due, w)
	ctxutil.Poke(w.stream.wake)
}

// readChanges is firstRevisions for the change rows from a watcher's position up to the revision to. It reads the values too.
func (f *Feed) readChanges(ctx context.Context, w *watcher, to int64, memory *budget.Reservation) (
	changes []*rows.Change, through int64, err error) {
	through, err = f.scanChanges(ctx, w, to, func(c *rows.Change) error {
		changes = append(changes, c)
		return memory.Take(f.cfg.Memory, sizeInMemory(c)+int(c.Size))
	})
	if err == nil {
		err = f.cfg.Versions.LoadShared(ctx, entriesOf(changes))
	}
	// Pages stay true, so the purge can only make a read fail. A compaction must still cancel a watcher that is behind it, but the
	// creation has just checked that for the first response.
	if err != nil || w.next != w.start {
		err = f.checkNotPurged(ctx, w.next, err)
	}
	if err != nil {
		return nil, 0, err
	}
	return changes, through, nil
}

// scanChanges visits copies of the changes that readChanges returns, without their values. After the first page, it leaves the pages
// that are not cached to the search, unless they continue a revision. The caller must then call checkNotPurged.
func (f *Feed) scanChanges(ctx context.Context, w *watcher, to int64, visit func(*rows.Change) error) (through int64, err error) {
	size := 0
	for at := w.position(); at.Rev <= to; {
		p, _ := f.cfg.Pages.find(f.cfg.Serial, at)
		if p == nil && size > 0 && at.Step == 0 {
			return at.Rev - 1, nil
		}
		if p == nil {
			p, err = f.pageAt(ctx, at, to)
			if err != nil {
				return 0, err
			}
		}
		for _, c := range p.from(at) {
			if c.At.Step == 0 && (size >= readBytes || c.At.Rev > to) {
				return c.At.Rev - 1, nil
			}
			size += 16 // changes that are not wanted count a little, so that the watcher does not hold up its stream
			if !w.wants(c) {
				continue
			}
			size += sizeInMemory(c) + int(c.Size) + int(c.PrevSize)
			if err := visit(new(*c)); err != nil {
				return 0, err
			}
		}
		at = p.end
	}
	return to, nil
}

func entriesOf(changes []*rows.Change) []*rows.Entry {
	entries := make([]*rows.Entry, len(changes))
	for i, c := range changes {
		entries[i] = &c.Entry
	}
	return entries
}

// errCompacted means that the changes of a revision can no longer be read.
type errCompacted struct{ compacted int64 }

func (errCompacted) Error() string { return etcdpb.Text(etcdpb.ErrCompacted) }

// checkNotPurged returns errCompacted if the purge may have deleted rows during a read of the changes from a revision on. Otherwise it
// returns the error of that read.
func (f *Feed) checkNotPurged(ctx context.Context, from int64, readErr error) error {
	if readErr != nil && !rows.IsDamage(readErr) {
		return readErr
	}
	h, err := f.cfg.Head(ctx)
	switch {
	case err != nil:
		return err
	case from < h.Compacted:
		return errCompacted{h.Compacted}
	}
	return readErr
}
