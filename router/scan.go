package router

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"iter"
	"math"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

// ScanOptions says what a Scan returns.
type ScanOptions struct {
	Reverse  bool // from the highest key down
	KeysOnly bool
	// Count yields tallies in place of rows; see wire.Tally and Sum. It excludes Reverse and Limit.
	Count bool
	// Restoring also reads the keys of an unfinished restore; see wire.Op.Restoring.
	Restoring bool
	Limit     int  // rows, 0: no limit
	Prefetch  bool // fetch the next page while the caller works on this one
	// Parallel is how many shards may be read at the same time, ahead of the caller; 0 or 1: one after the other.
	Parallel int
	// Budget bounds the rows that Parallel reads ahead, in bytes. Default 8 MiB. One page of the shard
	// whose turn it is may always be there.
	Budget int
	ReadMode
	// Cutoff ends a slow scan early. It may be nil, and must be nil with Prefetch or Parallel.
	Cutoff *Cutoff

	// State is for ScanOneState, and for ScanTracked if it has a version. It may be nil.
	State *State
	// After is for the caller, who narrows the range by it. The router ignores it.
	After []byte

	at      *State // whose rows are read, or nil
	samples uint32 // if above 0, the pages are those of an estimate
}

// Cutoff ends a scan, without an error, after the first page that arrives at or after a time.
type Cutoff struct {
	At time.Time
	// Pages also ends it after so many pages, if it is above 0. The scan counts it down.
	Pages int
	// Left is set if the scan ends early. It is the start of the rest of the range or, in reverse, its end.
	Left []byte
}

func (c *Cutoff) endsAfterPage() bool {
	c.Pages--
	return c.Pages == 0 || !time.Now().Before(c.At)
}

type scanOwnerKey struct{}

// WithScanOwner returns the context in which a node scans for a client. The scans use the share of the CPU that belongs to name. A
// node takes other scans of nodes for the cluster's own work, and ignores the owner that a client names.
func WithScanOwner(ctx context.Context, name string) context.Context {
	return context.WithValue(ctx, scanOwnerKey{}, wire.OwnerOf(name))
}

// ScanOwner returns the owner of the scans of a context, or 0, and whether they have low priority.
func ScanOwner(ctx context.Context) (owner uint32, low bool) {
	owner, _ = ctx.Value(scanOwnerKey{}).(uint32)
	return owner, isLowPriority(ctx)
}

// Scan iterates over the rows of [lo, hi) in order, shard by shard in pages. Each row is linearizable as of its page;
// for one state of all, see ScanOneState. Rows are never reused, but rows of one page share memory: clone what is kept for
// long. After an error, which is an *Error, the iteration ends. When it ends, by itself or because the caller has
// enough, whatever was read ahead is given up, and its goroutines are joined.
func (r *Router) Scan(ctx context.Context, lo, hi []byte, o ScanOptions) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		next, stop := r.pages(ctx, lo, hi, o)
		defer stop()
		yieldPages(page{}, next, yield)
	}
}

// yieldPages yields the rows of a page, and of those that follow it.
func yieldPages(p page, next func() (page, error), yield func(wire.Row, error) bool) {
	for {
		for row := range p.all {
			if !yield(row, nil) {
				return
			}
		}
		if p.last {
			return
		}
		var err error
		if p, err = next(); err != nil {
			yield(wire.Row{}, err)
			return
		}
	}
}

// pages returns what reads the pages of a scan in order, and what ends it.
func (r *Router) pages(ctx context.Context, lo, hi []byte, o ScanOptions) (next func() (page, error), stop func()) {
	span, ok := wire.Span{Start: lo, End: hi}.Shortened()
	if !ok {
		return func() (page, error) { return page{last: true}, nil }, func() {}
	}
	lo, hi = span.Start, span.End
	if (o.Parallel > 1 || o.Prefetch) && bytes.Compare(lo, hi) < 0 {
		w := newWide(ctx, r, lo, hi, o)
		w.start()
		return w.next, w.stop
	}
	c := newCursor(r, lo, hi, o)
	return func() (page, error) { return c.fetch(ctx) }, c.close
}

func newCursor(r *Router, lo, hi []byte, o ScanOptions) *cursor {
	c := &cursor{r: r, lo: lo, hi: hi, o: o, left: math.MaxInt, pageBytes: r.cfg.PageBytes, spin: r.spin.Add(1)}
	c.named = wire.Span{Start: lo, End: hi}.NamesKeyspace()
	c.mostAhead = int(c.pageBytes / minPage)
	if o.Limit > 0 {
		c.left = o.Limit
	}
	if o.at != nil {
		c.when = o.at.when()
	}
	return c
}

// cursor is a scan between two pages: what remains is [lo, hi) and left rows.
type cursor struct {
	r          *Router
	lo, hi     []byte
	o          ScanOptions
	left       int
	pageBytes  uint32
	spin       uint32 // so that one replica serves page after page, where any may
	timestamps bool   // its pages have them
	tracked    bool   // its pages keep their expired rows, which the condition on a page counts
	opens      bool   // it asks for a wire.Opening
	named      bool   // the whole range of the scan names a keyspace
	when       when

	mostAhead     int        // shards
	shardsPerPage int        // expected, or 0 within a shard
	ahead         []*request // in the order of the scan; see scanahead.go
}

type page struct {
	rows []byte // encoded
	n    int    // their number
	last bool   // nothing follows
	at   []byte // the bound of what is left

	firstExpiry uint64    // of its rows, or 0
	tallies     bool      // its rows are tallies
	asked       wire.Span // of the shard
	opening     wire.Opening
	timestamps  wire.Timestamps
	lag         wire.Lag
	flags       uint8
	node        uint32
	guard       Read // see fetchTracked
}

// all iterates over the rows.
func (p *page) all(yield func(wire.Row) bool) {
	var row wire.Row
	for b := p.rows; len(b) > 0; {
		b, _ = wire.DecodeRow(b, &row) // fetch has walked it
		if !yield(row) {
			return
		}
	}
}

// fetch reads the next page and moves the cursor behind it. A shard that was split since the last page is found by its
// new descriptors: the cursor is a key, not a place in a shard.
func (c *cursor) fetch(ctx context.Context) (p page, err error) {
	switch {
	case c.o.at == nil:
		p, err = c.fetchPage(ctx)
	case c.o.Follower:
		p, err = c.fetchAtFollower(ctx)
	default:
		p, err = c.fetchAhead(ctx)
	}
	if cutoff := c.o.Cutoff; err == nil && cutoff != nil && !p.last && cutoff.endsAfterPage() {
		cutoff.Left, p.last = p.at, true
	}
	return p, err
}

// fetchPage is fetch with one request, and without the cutoff.
func (c *cursor) fetchPage(ctx context.Context) (page, error) {
	req := request{clip: true, lo: c.lo, hi: c.hi}
	c.ask(ctx, &req, c.pageBytes)
	c.r.run(ctx, &req)
	defer c.r.release(&req)
	if req.err != nil {
		return page{}, explainOldNode(&req)
	}
	return c.take(&req)
}

// ask prepares the request for the first page of its range.
func (c *cursor) ask(ctx context.Context, req *request, pageBytes uint32) {
	op := wire.Op{Code: wire.OpScan, Key: req.lo, Value: req.hi, Named: c.named}
	op.Arg = wire.ScanArg(uint32(min(c.left, math.MaxUint32)), pageBytes)
	if c.left == math.MaxInt {
		op.Arg = wire.ScanArg(0, pageBytes)
	}
	if c.o.Reverse {
		op.Flags |= wire.FlagReverse
	}
	if c.o.KeysOnly {
		op.Flags |= wire.FlagKeysOnly
	}
	if c.o.Count {
		op.Summary, op.Due = wire.OpCount, c.when.due
	} else if c.o.samples > 0 {
		op.Summary, op.Arg = wire.OpEstimate, wire.ScanArg(c.o.samples, 0)
	}
	op.Restoring, op.Opens = c.o.Restoring, c.opens
	if c.timestamps {
		op.Flags |= wire.FlagTimestamps
	}
	c.when.set(&op)
	c.o.ReadMode.Set(&op)
	req.asked.spin = c.spin
	c.r.prepare(ctx, req, op)
}

// take returns the page of a response, and moves the cursor behind it.
func (c *cursor) take(req *request) (page, error) {
	if req.response.Code == wire.ConditionFailed {
		return page{}, historyLost(&req.response)
	}
	lo, hi := req.call.op.Key, req.call.op.Value // what the shard was asked for
	if c.o.at != nil {
		if err := c.r.check(c.o.at, lo, hi, req.response.Lag, req.response.Flags); err != nil {
			return page{}, err
		}
	}
	timestamps, opening := req.response.CutTrailer(&req.call.op)
	found, next := req.response.Page()
	p, lastKey, err := walk(found, c.left)
	switch {
	case err != nil:
	case p.n > 0 && (bytes.Compare(lastKey, lo) < 0 || bytes.Compare(lastKey, hi) >= 0):
		err = fmt.Errorf("row %.64q outside [%.64q, %.64q)", lastKey, lo, hi)
	case len(next) > 0 && (bytes.Compare(next, lo) < 0 || bytes.Compare(next, hi) >= 0):
		err = fmt.Errorf("it ended at %.64q, outside [%.64q, %.64q)", next, lo, hi)
	case p.n == 0 && len(next) == 0 && req.response.Flags&wire.FlagMore != 0:
		err = fmt.Errorf("an empty page claims that more rows follow")
	}
	if err != nil {
		req.fail(ErrUnavailable, fmt.Errorf("%s sent a bad page: %w", req.store, err))
		return page{}, req.err
	}
	more := req.response.Flags&wire.FlagMore != 0
	if len(p.rows) < len(found) { // a request that was sent ahead had a higher limit
		more, next = true, nil
	}
	p.asked, p.opening, p.timestamps, p.tallies = wire.Span{Start: lo, End: hi}, opening, timestamps, c.o.Count
	shown := p
	c.when.dropExpired(&shown, c.o.Expiry)
	c.left -= shown.n
	if !c.tracked {
		p = shown
	}
	c.shardsPerPage = 0
	if !more {
		c.expectAfter(&p)
	}
	switch {
	case c.o.Reverse && more && len(next) > 0 && !bytes.Equal(next, lastKey):
		c.hi = successor(next)
	case c.o.Reverse && more:
		c.hi = bytes.Clone(lastKey) // the caller may change its rows
	case c.o.Reverse:
		c.hi = lo
	case more && len(next) > 0:
		c.lo = successor(next)
	case more:
		c.lo = successor(lastKey)
	default:
		c.lo = hi
	}
	p.last, p.at = c.left <= 0 || bytes.Compare(c.lo, c.hi) >= 0, c.lo
	p.lag, p.node, p.flags = req.response.Lag, req.response.Node, req.response.Flags
	if c.o.Reverse {
		p.at = c.hi
	}
	return p, nil
}

// walk checks encoded rows, and returns a page with at most most of them, and its last key.
func walk(payload []byte, most int) (p page, lastKey []byte, err error) {
	var row wire.Row
	b := payload
	for ; len(b) > 0 && p.n < most; p.n++ {
		if b, err = wire.DecodeRow(b, &row); err != nil {
			return page{}, nil, err
		}
		if row.Expiry != 0 {
			p.firstExpiry = min(cmp.Or(p.firstExpiry, row.Expiry), row.Expiry)
		}
	}
	p.rows = payload[:len(payload)-len(b)]
	return p, row.Key, nil
}

// successor returns the smallest routing key above k that the limits allow.
func successor(k []byte) []byte { return wire.ShortBound(wire.SpanOf(k).End) }

// Shards returns the shards that overlap [lo, hi) in key order, as the Directory knows them.
func (r *Router) Shards(ctx context.Context, lo, hi []byte) ([]Route, error) {
	var out []Route
	if span, ok := (wire.Span{Start: lo, End: hi}).Shortened(); ok {
		lo, hi = span.Start, span.End
	} else { // no key lies between the bounds, and no shard begins there
		lo, hi = lo[:len(lo)-1], span.End
	}
	req := request{clip: true, lo: lo, hi: hi}
	r.prepare(ctx, &req, wire.Op{Code: wire.OpScan, Key: lo, Value: hi})
	defer r.release(&req)
	ctx, cancel := context.WithDeadline(ctx, req.deadline)
	defer cancel()
	for at := lo; !req.over && bytes.Compare(at, hi) < 0; {
		lookCtx, stop := context.WithTimeout(ctx, r.cfg.LookupTimeout)
		routes, err := r.cfg.Directory.Lookup(lookCtx, at, false)
		stop()
		before := len(out)
		for _, rt := range routes {
			r.cache.insert(rt.Desc, rt.Leader, 0)
			if rt.Desc.Contains(at) && bytes.Compare(at, hi) < 0 {
				out, at = append(out, rt), rt.Desc.End
			}
		}
		if len(out) > before {
			continue
		}
		if err == nil {
			err = fmt.Errorf("the directory knows no shard for %.64q", shownKey(at))
		}
		req.attempts++
		req.out = outcome{err: fmt.Errorf("look up shards: %w: %w", err, ErrNotSent)}
		r.handleOutcome(ctx, &req)
		if !req.over {
			r.pause(ctx, req.delay)
		}
	}
	return out, req.err
}
