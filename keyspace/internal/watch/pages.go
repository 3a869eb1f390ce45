package watch

import (
	"bytes"
	"context"
	"slices"
	"sync"

	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

const (
	// pageChanges and pageBytes bound a page.
	pageChanges, pageBytes = 1024, 384 << 10
	// pageOverhead is what a page counts in the cache beside its changes. It also bounds the number of pages, which are searched
	// one by one.
	pageOverhead = 8 << 10
)

// page holds consecutive change rows, without their values. It may begin and end inside a revision. It never changes, and it stays true
// after a compaction.
type page struct {
	keyspace uint64
	changes  []*rows.Change // in order; not empty
	byKey    []*rows.Change // the same, sorted by key
	end      rows.Position  // of the change that follows them
	bytes    int
}

func (p *page) start() rows.Position { return p.changes[0].At }

func (p *page) covers(at rows.Position) bool {
	return p.start().Compare(at) <= 0 && at.Compare(p.end) < 0
}

// from returns the changes from a position on.
func (p *page) from(at rows.Position) []*rows.Change {
	i, _ := slices.BinarySearchFunc(p.changes, at, comparePosition)
	return p.changes[i:]
}

// hasEventsFor reports whether a watcher wants one of the changes from its position on.
func (p *page) hasEventsFor(w *watcher) bool {
	i, _ := slices.BinarySearchFunc(p.byKey, w.keys.Key, func(c *rows.Change, key []byte) int { return bytes.Compare(c.Key, key) })
	for _, c := range p.byKey[i:] {
		if !w.keys.Contains(c.Key) {
			break
		}
		if c.At.Compare(w.position()) >= 0 && w.wants(c) {
			return true
		}
	}
	return false
}

// readPage reads a page from the rows. It begins at the position of a change, and goes at most to the end of the revision to.
func (f *Feed) readPage(ctx context.Context, from rows.Position, to int64) (*page, error) {
	changes, end, err := readPageRows(ctx, f.cfg.Rows, from, to)
	if err = f.checkNotPurged(ctx, from.Rev, err); err != nil {
		return nil, err
	}
	p := &page{keyspace: f.cfg.Serial, changes: changes, byKey: slices.Clone(changes), end: end, bytes: pageOverhead}
	slices.SortFunc(p.byKey, func(a, b *rows.Change) int { return bytes.Compare(a.Key, b.Key) })
	for _, c := range changes {
		p.bytes += sizeInMemory(c)
	}
	return p, nil
}

// readPageRows returns the changes of a page, and its end. The caller must then call checkNotPurged.
func readPageRows(ctx context.Context, r rows.Tables, from rows.Position, to int64) (changes []*rows.Change, end rows.Position, err error) {
	size, next := 0, from
	for c, err := range r.ScanChanges(ctx, from, to, pageChanges+1) {
		if err != nil {
			return nil, end, err
		}
		if c.At != next && (len(changes) == 0 || c.At != rows.Position{Rev: next.Rev + 1}) {
			return nil, end, errChangesMissing(next.Rev)
		}
		// The next page begins at the last row of this scan. The scan queue thus sees one long scan, which yields to gets.
		if len(changes) == pageChanges || size >= pageBytes {
			return changes, c.At, nil
		}
		changes, size, next = append(changes, c), size+sizeInMemory(c), c.At.Next()
	}
	if len(changes) == 0 || next.Rev != to {
		return nil, end, errChangesMissing(next.Rev)
	}
	return changes, rows.Position{Rev: to + 1}, nil
}

func errChangesMissing(rev int64) error {
	return rows.Damage("the changes of revision %d or the next are missing", rev)
}

// pageAt returns a page that covers the position of a change. If it has to read one, that page goes at most to the revision to. A
// feed reads one page at a time, so that those who need the same page read it once. Readers with low priority are exempt, because
// the others would have to wait for them.
func (f *Feed) pageAt(ctx context.Context, at rows.Position, to int64) (*page, error) {
	if p, _ := f.cfg.Pages.find(f.cfg.Serial, at); p != nil {
		return p, nil
	}
	if _, low := router.ScanOwner(ctx); !low {
		if err := f.reading.Acquire(ctx, 1); err != nil {
			return nil, err
		}
		defer f.reading.Release(1)
	}
	p, later := f.cfg.Pages.find(f.cfg.Serial, at)
	if p != nil {
		return p, nil
	}
	if later != nil {
		to = min(to, max(later.start().Rev-1, at.Rev))
	}
	p, err := f.readPage(ctx, at, to)
	if err == nil {
		f.cfg.Pages.add(p)
	}
	return p, err
}

// Pages caches the change rows that watchers have lately read, for all keyspaces of a node. It is safe for concurrent use.
type Pages struct {
	limit int

	mu    sync.Mutex
	pages []*page // the one that was used last comes last
	bytes int
}

// NewPages returns a cache of so many bytes.
func NewPages(bytes int) *Pages { return &Pages{limit: bytes} }

// find returns a page of a keyspace that covers a position. If there is none, later is the first page behind that position, or nil.
func (c *Pages) find(keyspace uint64, at rows.Position) (found, later *page) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i, p := range slices.Backward(c.pages) {
		switch {
		case p.keyspace != keyspace:
		case p.covers(at):
			c.pages = append(slices.Delete(c.pages, i, i+1), p)
			return p, nil
		case at.Compare(p.start()) < 0 && (later == nil || p.start().Compare(later.start()) < 0):
			later = p
		}
	}
	return nil, later
}

func (c *Pages) add(p *page) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.pages, c.bytes = append(c.pages, p), c.bytes+p.bytes
	n := 0
	for ; c.bytes > c.limit; n++ {
		c.bytes -= c.pages[n].bytes
	}
	c.pages = slices.Delete(c.pages, 0, n)
}
