// Package read reads rows: single gets through the row cache, iterators, pages with a bound on their work, and views that pin the
// state of shards. It returns the stored bytes or an error, never a wrong value. It never writes, and does not check whether this
// store may serve the read.
package read

import (
	"bytes"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/late"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/engine/internal/scanskip"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// Reader reads the current state of one database. It is safe for concurrent use.
type Reader struct {
	// Late holds the records that Pebble lacks. It may be nil. Set it before the first read.
	Late *late.Records

	// Scanned is called for one in ScanSample of the values that a page reads. It may be nil. Set it before the first read.
	Scanned func(key []byte, valueBytes int)

	// Shadowed hears how many overwritten versions each page has stepped over. It may be nil. Set it before the first read.
	Shadowed *Shadowed

	Heads *scanskip.Heads // the commit path reports deletions to it

	db         *pebble.DB
	rows       *rowcache.Cache
	gaps       *scanskip.Gaps
	state      *lifecycle.State
	valueError func(error) error
	iters      sync.Pool // of closed *Iter
}

// ScanSample is the number of values that a page reads for each call of Reader.Scanned.
const ScanSample = 8

// NewReader returns a Reader. All writers to db must report to rows and gaps. valueError converts, and may report, the error from
// reading a value.
func NewReader(db *pebble.DB, rows *rowcache.Cache, gaps *scanskip.Gaps, state *lifecycle.State, valueError func(error) error) *Reader {
	r := &Reader{db: db, rows: rows, gaps: gaps, state: state, valueError: valueError}
	r.Heads = scanskip.NewHeads(gaps, state, r.scanHead)
	r.iters.New = func() any { return &Iter{r: r} }
	return r
}

// Get reads one row and appends its value to buf. If keep is true, it offers the row, or its absence, to the row cache.
func (r *Reader) Get(key, buf []byte, keep bool) (h layout.ValueHeader, value []byte, ok bool, err error) {
	row, ticket := r.rows.Get(key)
	if row != nil {
		return row.Header, append(buf, row.Value()...), !row.Absent, nil
	}
	v, closer, err := r.db.Get(key)
	if errors.Is(err, pebble.ErrNotFound) {
		if keep {
			r.rows.PutAbsent(ticket, key)
		}
		return layout.ValueHeader{}, buf, false, nil
	}
	if err != nil {
		return layout.ValueHeader{}, buf, false, fmt.Errorf("get %x: %w", key, storeerr.FromPebble(err))
	}
	h, user, err := layout.DecodeValue(v)
	if err == nil {
		value = append(buf, user...)
	}
	if cerr := closer.Close(); cerr != nil { // Pebble returns no bytes for a value that it cannot read, and says why here
		err = r.valueError(cerr)
	}
	if err != nil {
		return layout.ValueHeader{}, buf, false, fmt.Errorf("get %x: %w", key, err)
	}
	if keep {
		r.rows.Put(ticket, key, h, value[len(buf):])
	}
	return h, value, true, nil
}

// Iter iterates over a range of rows, forward or in reverse. It does not see what is committed or excised after its creation
// (rule W1). It belongs to one goroutine at a time, and holds files and memory until it is closed.
type Iter struct {
	r       *Reader
	it      *pebble.Iterator
	opts    pebble.IterOptions
	reverse bool
	valid   bool
	decoded bool
	values  int // read so far
	header  layout.ValueHeader
	value   []byte
	err     error
	paged   bool     // made by NewPage
	work    pageWork // used if paged
}

// NewIter opens an iterator over [lo, hi), placed at its first key, or at its last with reverse. The bounds are copied.
func (r *Reader) NewIter(lo, hi []byte, reverse bool) (*Iter, error) {
	if len(lo) == 0 || len(hi) == 0 {
		return nil, fmt.Errorf("iterator over [%x, %x): bounds must not be empty: %w", lo, hi, storeerr.ErrInvalidKey)
	}
	i := r.iters.Get().(*Iter)
	i.opts = pebble.IterOptions{LowerBound: lo, UpperBound: hi}
	it, err := r.db.NewIter(&i.opts)
	i.opts = pebble.IterOptions{}
	if err != nil {
		r.iters.Put(i)
		return nil, fmt.Errorf("iterator over [%x, %x): %w", lo, hi, storeerr.FromPebble(err))
	}
	i.it, i.reverse, i.err = it, reverse, nil
	if reverse {
		i.set(it.Last())
	} else {
		i.set(it.First())
	}
	return i, nil
}

func (i *Iter) set(valid bool) { i.valid, i.decoded, i.value = valid, false, nil }

// Valid reports whether the iterator is at a key. When it turns false, Err tells the end from a failure.
func (i *Iter) Valid() bool { return i.valid && i.err == nil }

// Next moves to the next key, which is the one below with reverse, and reports whether there is one.
func (i *Iter) Next() bool {
	if !i.Valid() {
		return false
	}
	switch {
	case i.paged && i.reverse:
		i.at(i.it.PrevWithLimit(i.work.limit[:]))
	case i.paged:
		i.at(i.it.NextWithLimit(i.work.limit[:]))
	case i.reverse:
		i.set(i.it.Prev())
	default:
		i.set(i.it.Next())
	}
	return i.valid
}

// Key returns the routing key, valid until the next move.
func (i *Iter) Key() []byte { return i.it.Key() }

// Header returns the value's header; zero, with Err set, if the value cannot be read.
func (i *Iter) Header() layout.ValueHeader {
	i.decode()
	return i.header
}

// Value returns the user's bytes, valid until the next move; nil, with Err set, if they cannot be read. Values are
// fetched only when asked for: a scan of keys reads none.
func (i *Iter) Value() []byte {
	i.decode()
	return i.value
}

func (i *Iter) decode() {
	if i.decoded || !i.Valid() {
		return
	}
	i.decoded = true
	v, err := i.it.ValueAndErr()
	i.values++
	if i.paged && i.values%ScanSample == 0 && i.r.Scanned != nil {
		i.r.Scanned(i.it.Key(), len(v))
	}
	if err == nil {
		i.header, i.value, err = layout.DecodeValue(v)
	}
	if err != nil {
		i.header, i.value = layout.ValueHeader{}, nil
		i.err = fmt.Errorf("value of %x: %w", i.it.Key(), i.r.valueError(err))
	}
}

// Err returns the first failure, wrapping ErrCorrupt for damage.
func (i *Iter) Err() error {
	if i.err != nil {
		return i.err
	}
	if err := i.it.Error(); err != nil {
		return fmt.Errorf("iterate: %w", storeerr.FromPebble(err))
	}
	return nil
}

// Close releases the iterator and returns Err. It must not be used afterwards.
func (i *Iter) Close() error {
	err := i.Err()
	if i.work.current && i.r.Shadowed != nil {
		i.r.Shadowed.note(int64(i.it.Stats().InternalStats.PointCount), i.work.keys)
	}
	if cerr := i.it.Close(); err == nil && cerr != nil {
		err = fmt.Errorf("iterate: %w", storeerr.FromPebble(cerr))
	}
	r := i.r
	*i = Iter{r: r, work: pageWork{entry: i.work.entry, at: i.work.at[:0], last: i.work.last[:0]}}
	r.iters.Put(i)
	return err
}

// Work bounds what an iterator may do before it stops by itself, whether or not it has found a live key. A walk over deleted keys
// can take seconds.
type Work struct {
	Keys int           // entries that are looked at, live and deleted
	Time time.Duration // approximate; 0 means no limit
}

const (
	// pageLook is how many entries are visited between two readings of the clock.
	pageLook = 256
	// GapKeys is how many deleted entries in a row are worth being remembered as a gap.
	GapKeys = 256
)

// NewPage is NewIter with a bound on its work. When it has stopped for that, Valid is false, Err nil, and StoppedAt says where.
func (r *Reader) NewPage(lo, hi []byte, reverse bool, w Work) (*Iter, error) {
	if len(lo) == 0 || len(hi) == 0 {
		return nil, fmt.Errorf("page of [%x, %x): bounds must not be empty: %w", lo, hi, storeerr.ErrInvalidKey)
	}
	if !reverse {
		r.Heads.Visit(lo, hi)
		return r.openHead(lo, hi, w)
	}
	i := r.iters.Get().(*Iter)
	i.reverse, i.err, i.paged = true, nil, true
	if err := i.openPage(lo, hi); err != nil {
		r.iters.Put(i)
		return nil, err
	}
	i.allow(w)
	i.at(i.it.SeekLTWithLimit(hi, i.work.limit[:]))
	return i, nil
}

// openHead opens a page at the first live key from lo on.
func (r *Reader) openHead(lo, hi []byte, w Work) (*Iter, error) {
	i := r.iters.Get().(*Iter)
	i.reverse, i.err, i.paged = false, nil, true
	if err := i.openPage(lo, hi); err != nil {
		r.iters.Put(i)
		return nil, err
	}
	i.allow(Work{Keys: min(GapKeys, w.Keys)})
	i.seekPage(lo, hi)
	if !i.work.stopped {
		i.allow(w)
		return i, nil
	}
	// The range begins with many deleted keys. Scan it again under a watch, so that the next scan can skip them.
	if err := i.it.Close(); err != nil {
		return nil, fmt.Errorf("page of [%x, %x): %w", lo, hi, storeerr.FromPebble(err))
	}
	watch := r.gaps.Watch(lo)
	if err := i.openPage(lo, hi); err != nil {
		if watch != nil {
			r.gaps.Learn(watch, nil)
		}
		return nil, err
	}
	i.allow(w)
	i.seekPage(lo, hi)
	if watch != nil {
		to := hi
		switch {
		case i.Err() != nil:
			to = nil
		case i.valid:
			to = i.it.Key()
		case i.work.stopped:
			to = i.work.at
		}
		r.gaps.Learn(watch, to)
	}
	return i, nil
}

// pageWork bounds the work of an Iter. Pebble skips deleted keys internally and cannot be interrupted. But it calls SkipPoint for
// each entry, and compares each key with the limit of the call in progress. So when the work is used up, SkipPoint moves that
// limit in front of all keys.
type pageWork struct {
	entry   func([]byte) bool // the method value of seen, allocated once
	limit   [1]byte
	stop    byte
	left    int
	look    int // entries until the next look at the clock
	until   time.Duration
	stopped bool
	at      []byte // the entry at which it stopped
	last    []byte // in reverse: the key of the previous entry
	keys    int64  // different keys met, live and deleted
	began   int64  // keys, when the work was allowed
	current bool   // it reads the present memtable, and not that of a pin or a view
	known   uint64 // gaps.learned, before the view was opened
}

func (i *Iter) openPage(lo, hi []byte) error {
	if i.work.entry == nil {
		i.work.entry = i.seen
	}
	i.opts.LowerBound, i.opts.UpperBound, i.opts.SkipPoint = lo, hi, i.work.entry
	i.work.known = i.r.gaps.Learned()
	it, err := i.r.db.NewIter(&i.opts)
	i.opts = pebble.IterOptions{}
	if err != nil {
		return fmt.Errorf("page of [%x, %x): %w", lo, hi, storeerr.FromPebble(err))
	}
	i.it, i.work.current, i.work.keys = it, true, 0
	return nil
}

// allow gives the iterator new work.
func (i *Iter) allow(w Work) {
	p := &i.work
	p.left, p.look, p.until, p.stopped = w.Keys, pageLook, 0, false
	p.began, p.last = p.keys, p.last[:0]
	if w.Time > 0 {
		p.until = i.r.state.Now() + w.Time
	}
	p.limit[0], p.stop = 0xff, 0 // above all keys, below all keys
	if i.reverse {
		p.limit[0], p.stop = 0, 0xff
	}
}

// seen is called for the newest entry of each key that the iterator meets, and in reverse also for the older ones. It skips none.
func (i *Iter) seen(key []byte) bool {
	p := &i.work
	p.left--
	p.look--
	if !i.reverse {
		p.keys++
	} else if !bytes.Equal(p.last, key) {
		p.keys++
		p.last = append(p.last[:0], key...)
	}
	if p.left > 0 && p.look > 0 || p.stopped {
		return false
	}
	// The older entries of a key come first, and one that is cut off from the newer ones is looked at again: a page has to
	// come further than its first key.
	if i.reverse && p.keys == p.began+1 {
		return false
	}
	p.look = pageLook
	if p.left <= 0 || p.until > 0 && i.r.state.Now() >= p.until {
		p.stopped, p.limit[0] = true, p.stop
		p.at = append(p.at[:0], key...)
	}
	return false
}

// seekPage goes to the first key, over a gap if there is one.
func (i *Iter) seekPage(lo, hi []byte) {
	from := i.r.gaps.Skip(lo, i.work.known)
	if bytes.Compare(from, hi) >= 0 {
		i.set(false)
		return
	}
	i.at(i.it.SeekGEWithLimit(from, i.work.limit[:]))
}

// Resume continues a page that has stopped early, in the same state of the database and with a new bound.
func (i *Iter) Resume(w Work) {
	i.allow(w)
	if i.reverse {
		i.at(i.it.PrevWithLimit(i.work.limit[:]))
	} else {
		i.at(i.it.NextWithLimit(i.work.limit[:]))
	}
}

func (i *Iter) at(s pebble.IterValidityState) { i.set(s == pebble.IterValid) }

// StoppedAt reports whether a page stopped because its work was used up, and at which key. Going forward, all keys up to and including
// that key were visited. In reverse, all keys above it were visited, and the key itself if it was returned. The key is valid
// until Close.
func (i *Iter) StoppedAt() (key []byte, ok bool) {
	return i.work.at, i.work.stopped && !i.valid && i.Err() == nil
}

// scanHead walks towards the first live key of [lo, hi) for scanskip.Heads, and reports whether it stopped early.
func (r *Reader) scanHead(lo, hi []byte) (stopped bool) {
	it, err := r.openHead(lo, hi, Work{Keys: 64 << 10, Time: 20 * time.Millisecond})
	if err != nil {
		return false
	}
	_, stopped = it.StoppedAt()
	return it.Close() == nil && stopped
}

// NewTimestampedPage is a forward NewPage that also reads the AppliedState.Timestamp of the shard, from the same state (rule W2).
func (r *Reader) NewTimestampedPage(shard base.ShardID, lo, hi []byte, w Work) (_ *Iter, timestamp uint64, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("page of %s: %w", shard, storeerr.FromPebble(err))
		}
	}()
	var state *pebble.Iterator
	err = r.Late.Pinned(shard, func() (err error) {
		state, err = r.db.NewIter(&pebble.IterOptions{LowerBound: layout.ShardKey(layout.SpanApplied, shard),
			UpperBound: layout.ShardKey(layout.SpanApplied, shard+1)})
		return err
	})
	if err != nil {
		return nil, 0, err
	}
	defer state.Close()
	if !state.First() {
		return nil, 0, errors.Join(state.Error(), ErrViewLost)
	}
	st, err := layout.DecodeApplied(state.Value())
	if err != nil {
		return nil, 0, err
	}
	i := r.iters.Get().(*Iter)
	it, err := state.Clone(pebble.CloneOptions{IterOptions: &pebble.IterOptions{LowerBound: lo, UpperBound: hi, SkipPoint: i.seen}})
	if err != nil {
		return nil, 0, err
	}
	i.it, i.reverse, i.err, i.paged, i.work.current = it, false, nil, true, true
	i.allow(w)
	i.at(it.SeekGEWithLimit(lo, i.work.limit[:]))
	return i, st.Timestamp, nil
}

// SingleLookups is how many rows are read one by one before an iterator is worth its cost.
const SingleLookups = 3

// Lookups is like Engine.GetOnce for many rows that are close to each other: it keeps tables and blob files open between calls.
// It may miss what is committed after its first Get. It belongs to one goroutine.
type Lookups struct {
	r     *Reader
	it    *pebble.Iterator
	calls int
}

// NewLookups returns Lookups, which the caller has to Close.
func (r *Reader) NewLookups() Lookups { return Lookups{r: r} }

// Get is Engine.GetOnce.
func (l *Lookups) Get(key, buf []byte) (h layout.ValueHeader, value []byte, ok bool, err error) {
	if l.calls++; l.calls <= SingleLookups || !layout.IsDataKey(key) {
		return l.r.Get(key, buf, false)
	}
	if l.it == nil {
		l.it, err = l.r.db.NewIter(&pebble.IterOptions{LowerBound: []byte{layout.DataStart}, UpperBound: []byte{layout.DataEnd},
			UseL6Filters: true})
	}
	if err == nil {
		if h, value, ok, err = l.seek(key); err == nil {
			return h, append(buf, value...), ok, nil
		}
		l.Close() // an iterator may keep its error, and the next row may be whole
	}
	return layout.ValueHeader{}, buf, false, fmt.Errorf("get %x: %w", key, l.r.valueError(err))
}

func (l *Lookups) seek(key []byte) (h layout.ValueHeader, value []byte, ok bool, err error) {
	if !l.it.SeekPrefixGE(key) { // all of a key is its prefix
		return h, nil, false, l.it.Error()
	}
	if value, err = l.it.ValueAndErr(); err == nil {
		h, value, err = layout.DecodeValue(value)
	}
	return h, value, err == nil, err
}

// Close releases the files.
func (l *Lookups) Close() {
	if l.it != nil {
		_ = l.it.Close() // Get has returned its errors
		l.it = nil
	}
}

// WorkLeft returns how many more entries a page may visit.
func WorkLeft(i *Iter) int { return i.work.left }
