// Package counts saves a node from reading all keys of a range in order to count them. etcd's response to a range has that count even if
// the request has a limit of one key. The package only caches: it writes no rows, runs no goroutine, and adds no work to a write.
//
// An Index divides the large ranges that were counted before into segments, and knows the number of keys in each at one revision:
//
//	request         [------------------------------------)
//	segments    [  64  )[  66  )[  63  )      [  64  )[  64  )
//	                read  add     add    read    add   read
//
// A request adds up the segments that lie inside its range, and reads the rest. What it reads between segments becomes new segments.
// A request for a later revision first applies the creations and deletions in the change rows. The index keeps the latest of those, so
// it also serves slightly earlier revisions.
//
// One request at a time builds segments. Others that would read many keys wait for it, and then read only what is still missing.
package counts

import (
	"context"
	"slices"
	"sort"
	"strings"
	"sync"

	"github.com/shardd/shardd/keyspace/rows"
)

const (
	// finestGrain is the number of keys in a new segment, until the index runs out of memory.
	finestGrain = 64
	// fewKeys is the size below which a range is not worth indexing.
	fewKeys = 512
	// overgrown is the number of grains at which a segment is divided again.
	overgrown = 16
	// itemBytes is the memory of a segment or a delta beside its keys.
	itemBytes = 64
	// fewDeltaBytes is the memory that any request may use for deltas. Only one request at a time uses more.
	fewDeltaBytes = 16 << 10
)

// afterAllKeys is the end of an open range.
var afterAllKeys = strings.Repeat("\xff", rows.MaxKeyBytes+1)

// Source is how an index reads its keyspace.
type Source struct {
	Rows rows.Tables
	// Head reads the present head from where the other reads of the context go.
	Head func(context.Context) (*rows.Head, error)
	// Each calls visit in order with the keys that a range has at the revision of the request. A limit of 0 means all.
	Each func(keys rows.KeyRange, limit int, visit func(key []byte)) error
}

func (s span) keyRange() rows.KeyRange { return rows.KeyRange{Key: []byte(s.from), End: []byte(s.to)} }

func (from Source) count(s span, limit int) (n int64, err error) {
	err = from.Each(s.keyRange(), limit, func([]byte) { n++ })
	return n, err
}

// delta is the creation (+1) or the deletion (-1) of a key.
type delta struct {
	key     string
	rev, by int64
}

// Index counts the keys of one keyspace. It is safe for concurrent use.
type Index struct {
	limit      int        // bytes; half is for the segments
	learning   turn       // held by the one request that builds new segments, which bounds their memory
	catchingUp sync.Mutex // held by the one request whose deltas exceed fewDeltaBytes

	mu         sync.Mutex
	known      segments // as of rev
	since, rev int64
	log        []delta // all after since and up to rev, in order
	logBytes   int
}

// NewIndex returns an empty index that takes at most about so many bytes.
func NewIndex(bytes int) *Index {
	return &Index{limit: bytes, learning: turn{taken: make(chan struct{}, 1)}, known: segments{grain: finestGrain}}
}

// Bytes returns the memory of the index.
func (x *Index) Bytes() int {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.known.bytes + x.logBytes
}

// Count returns the number of keys that a range with an end has at a committed revision. As after any read, the caller must check that
// the purge has not passed that revision.
func (x *Index) Count(ctx context.Context, from Source, keys rows.KeyRange, rev int64) (int64, error) {
	bound := func(b []byte) string { return string(b[:min(len(b), len(afterAllKeys))]) }
	whole := span{bound(keys.Key), bound(keys.End)}
	if keys.ToEnd() {
		whole.to = afterAllKeys
	}
	if x.helpsWith(whole) {
		if err := x.advance(ctx, from, rev); err != nil {
			return 0, err
		}
	}
	count, rest := x.plan(whole, rev)
	for _, p := range rest {
		n, err := x.read(ctx, from, p, rev)
		if err != nil {
			return 0, err
		}
		count += n
	}
	return count, nil
}

// helpsWith reports whether a span contains a segment.
func (x *Index) helpsWith(s span) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	i, j := x.known.overlapping(s)
	return slices.ContainsFunc(x.known.list[i:j], func(seg segment) bool { return s.covers(seg.span) })
}

// part is a span that a request has to read.
type part struct {
	span
	// indexFrom is the number of keys from which the part becomes segments. It is 0 between two segments, because each such hole would
	// cost every request a scan.
	indexFrom int64
}

// plan returns the number of keys in the segments within a span, and the other parts of the span.
func (x *Index) plan(whole span, rev int64) (count int64, rest []part) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if rev < x.since || rev > x.rev {
		return 0, []part{{whole, fewKeys}}
	}
	i, j := x.known.overlapping(whole)
	gap := part{span{from: whole.from}, fewKeys}
	for _, seg := range x.known.list[i:j] {
		gap.to = seg.from
		if gap.from < gap.to {
			rest = append(rest, gap)
		}
		if whole.covers(seg.span) {
			count += seg.keys
		} else {
			rest = append(rest, part{span{max(seg.from, whole.from), min(seg.to, whole.to)}, fewKeys})
		}
		gap = part{span{from: seg.to}, 0}
	}
	for _, d := range after(x.log, rev) {
		if seg := x.known.find(d.key); seg != nil && whole.covers(seg.span) {
			count -= d.by
		}
	}
	return count, append(rest, part{span{gap.from, whole.to}, fewKeys})
}

// after returns the deltas of the revisions after rev.
func after(log []delta, rev int64) []delta {
	return log[sort.Search(len(log), func(i int) bool { return log[i].rev > rev }):]
}

// read counts the keys of a part, and adds it to the index if that is worthwhile.
func (x *Index) read(ctx context.Context, from Source, p part, rev int64) (count int64, err error) {
	if p.from >= p.to {
		return 0, nil
	}
	grain, wanted := x.wants(p.span, rev)
	if !wanted {
		return from.count(p.span, 0)
	}
	if x.learning.try() {
		defer x.learning.end()
		return x.build(ctx, from, p, rev, grain)
	}
	count, err = from.count(p.span, fewKeys) // a small range must not wait for a large one
	if err != nil || count < fewKeys {
		return count, err
	}
	if !x.learning.await(ctx) {
		return from.count(p.span, 0)
	}
	count, edges, err := x.complete(ctx, from, p.span, rev)
	x.learning.end()
	if err != nil {
		return 0, err
	}
	for _, edge := range edges {
		n, err := from.count(edge, 0)
		if err != nil {
			return 0, err
		}
		count += n
	}
	return count, nil
}

// complete plans a span again after a wait, and builds the segments that it still lacks. The caller has the turn, and must read the rest.
func (x *Index) complete(ctx context.Context, from Source, s span, rev int64) (count int64, rest []span, err error) {
	if x.helpsWith(s) {
		if err := x.advance(ctx, from, rev); err != nil {
			return 0, nil, err
		}
		if err := x.reachBack(ctx, from, rev); err != nil {
			return 0, nil, err
		}
	}
	count, parts := x.plan(s, rev)
	for _, p := range parts {
		if p.from >= p.to {
			continue
		}
		grain, wanted := x.wants(p.span, rev)
		if !wanted {
			rest = append(rest, p.span)
			continue
		}
		n, err := x.build(ctx, from, p, rev, grain)
		if err != nil {
			return 0, nil, err
		}
		count += n
	}
	return count, rest, nil
}

// build counts the keys of a part, and makes segments of them. The caller has the turn.
func (x *Index) build(ctx context.Context, from Source, p part, rev, grain int64) (count int64, err error) {
	found, last := segments{grain: grain}, segment{span: p.span}
	err = from.Each(p.keyRange(), 0, func(key []byte) {
		if last.keys >= found.grain {
			x.learning.steps.Add(1)
			last.to = string(key)
			found.insert(last)
			found.shrinkTo(x.limit / 2)
			last = segment{span: span{last.to, p.to}}
		}
		last.keys++
		count++
	})
	if err != nil || count < p.indexFrom {
		return count, err
	}
	found.insert(last)
	h, err := from.Head(ctx)
	if err != nil || h.Oldest() > rev { // the scan may have missed keys
		return count, err
	}
	if err := x.advance(ctx, from, rev); err != nil {
		return 0, err
	}
	x.learn(&found, rev)
	return count, nil
}

// wants reports whether the index could take the segments of a span at a revision, and how many keys they should have.
func (x *Index) wants(s span, rev int64) (grain int64, wanted bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	i, j := x.known.overlapping(s)
	return x.known.grain, rev >= x.since && (i == j || rev > x.rev)
}

// learn adds adjacent segments that were counted at a revision, unless they overlap known ones.
func (x *Index) learn(found *segments, rev int64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if rev < x.since || rev > x.rev {
		return
	}
	found.apply(after(x.log, rev))
	x.known.insert(found.list...)
	x.known.grain = max(x.known.grain, found.grain)
	x.known.shrinkTo(x.limit / 2)
}

// advance brings the index to at least a revision. It empties the index if the changes are gone, or cost more than counting again.
// If there are many changes and another request is catching up, it leaves the index behind, so the caller reads its whole range.
func (x *Index) advance(ctx context.Context, from Source, to int64) error {
	x.mu.Lock()
	start, keys := x.rev, x.known.keys
	x.mu.Unlock()
	if to <= start {
		return nil
	}
	var locked, busy bool
	deltas, complete, err := x.readDeltas(ctx, from, start, to, keys, func(size int) bool {
		if size > fewDeltaBytes && !locked {
			locked = x.catchingUp.TryLock()
			busy = !locked
		}
		return !busy && size <= x.limit/4
	})
	if locked {
		defer x.catchingUp.Unlock()
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	switch {
	case err != nil || busy || to <= x.rev:
		return err
	case complete:
		x.appendLocked(after(deltas, x.rev))
		x.rev = to
	case x.rev == start: // otherwise another request has done better
		x.known, x.log, x.logBytes, x.since, x.rev = segments{grain: finestGrain}, nil, 0, to, to
	}
	return nil
}

// reachBack lets the index serve a revision shortly before its first one. Of requests that begin together, the one that builds the
// index need not have the earliest revision.
func (x *Index) reachBack(ctx context.Context, from Source, to int64) error {
	x.mu.Lock()
	since := x.since
	x.mu.Unlock()
	if to >= since {
		return nil
	}
	if h, err := from.Head(ctx); err != nil || h.Revision < since { // beyond its head, a replica may have only part of a revision
		return err
	}
	deltas, complete, err := x.readDeltas(ctx, from, to, since, fewKeys, func(size int) bool { return size <= fewDeltaBytes })
	x.mu.Lock()
	defer x.mu.Unlock()
	if complete && x.since == since {
		deltas = append(deltas, after(x.log, since)...)
		x.log = nil
		x.logBytes = 0
		x.since = to
		x.logLocked(deltas)
	}
	return err
}

func (x *Index) appendLocked(deltas []delta) {
	if x.known.apply(deltas) {
		x.known.dropOvergrown()
	}
	x.logLocked(deltas)
}

// logLocked keeps deltas that the segments already have, and forgets the oldest ones.
func (x *Index) logLocked(deltas []delta) {
	for _, d := range deltas {
		x.log, x.logBytes = append(x.log, d), x.logBytes+len(d.key)+itemBytes
	}
	for x.logBytes > x.limit/4 {
		x.since, x.logBytes = x.log[0].rev, x.logBytes-len(x.log[0].key)-itemBytes
		x.log = x.log[1:]
	}
}

// readDeltas reads at most so many changes, from the revision after start up to end. It gives up if reserve refuses their bytes.
func (x *Index) readDeltas(ctx context.Context, from Source, start, end, most int64, reserve func(size int) bool) (
	deltas []delta, complete bool, err error) {
	if end-start > most {
		return nil, false, nil
	}
	last, size := rows.Position{Rev: start}, 0
	for c, err := range from.Rows.ScanChanges(ctx, rows.Position{Rev: start + 1}, end, 0) {
		if rows.IsDamage(err) { // the keys can still be counted
			return nil, false, nil
		} else if err != nil {
			return nil, false, err
		}
		fits := reserve(size)
		if most == 0 || !fits || c.At != last.Next() && c.At != (rows.Position{Rev: last.Rev + 1}) {
			return nil, false, nil
		}
		last, most = c.At, most-1
		if by := rows.Flag(c.Live()) - rows.Flag(c.PrevAt.Rev != 0); by != 0 {
			deltas, size = append(deltas, delta{string(c.Key), c.At.Rev, by}), size+len(c.Key)+itemBytes
		}
	}
	h, err := from.Head(ctx) // the purge could have taken just the end of a revision
	return deltas, err == nil && last.Rev == end && h.Compacted <= start, err
}
