package engine

import (
	"bytes"
	"errors"
	"fmt"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
)

// Get reads one routing key and appends the user's bytes to buf. ok is false, and value is buf, if the key does not
// exist. A damaged block is an error wrapping ErrCorrupt, never a wrong value; damage below a row that the row cache holds
// is found by others.
func (e *Engine) Get(key, buf []byte) (h ValueHeader, value []byte, ok bool, err error) {
	return e.lookUp(key, buf, true)
}

// GetOnce is Get of a row that nobody is expected to read again soon, such as one that is about to be written: it does not
// bring the row into the row cache.
func (e *Engine) GetOnce(key, buf []byte) (h ValueHeader, value []byte, ok bool, err error) {
	return e.lookUp(key, buf, false)
}

func (e *Engine) lookUp(key, buf []byte, keep bool) (h ValueHeader, value []byte, ok bool, err error) {
	row, ticket := e.rows.Get(key)
	if row != nil {
		return row.Header, append(buf, row.Value()...), true, nil
	}
	v, closer, err := e.db.Get(key)
	if errors.Is(err, pebble.ErrNotFound) {
		return ValueHeader{}, buf, false, nil
	}
	if err != nil {
		return ValueHeader{}, buf, false, fmt.Errorf("get %x: %w", key, storeerr.FromPebble(err))
	}
	h, user, err := layout.DecodeValue(v)
	if err == nil {
		value = append(buf, user...)
	}
	if cerr := closer.Close(); cerr != nil { // Pebble returns no bytes for a value that it cannot read, and says why here
		err = e.damage.ReadError(cerr)
	}
	if err != nil {
		return ValueHeader{}, buf, false, fmt.Errorf("get %x: %w", key, err)
	}
	if keep {
		e.rows.Put(ticket, key, h, value[len(buf):])
	}
	return h, value, true, nil
}

// Iter walks over a range of routing keys, forward or in reverse. It is a view (rule W1): what is committed or excised
// after NewIter returned is not seen by it. It belongs to one goroutine at a time, and holds files and memory until
// closed.
type Iter struct {
	e       *Engine
	it      *pebble.Iterator
	opts    pebble.IterOptions
	reverse bool
	valid   bool
	decoded bool
	header  ValueHeader
	value   []byte
	err     error
	paged   bool     // made by NewPage
	work    pageWork // then
}

// NewIter opens an iterator over [lo, hi), placed at its first key, or at its last with reverse. The bounds are copied.
func (e *Engine) NewIter(lo, hi []byte, reverse bool) (*Iter, error) {
	if len(lo) == 0 || len(hi) == 0 {
		return nil, fmt.Errorf("iterator over [%x, %x): bounds must not be empty: %w", lo, hi, ErrInvalidKey)
	}
	i := e.iters.Get().(*Iter)
	i.opts = pebble.IterOptions{LowerBound: lo, UpperBound: hi}
	it, err := e.db.NewIter(&i.opts)
	i.opts = pebble.IterOptions{}
	if err != nil {
		e.iters.Put(i)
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
func (i *Iter) Header() ValueHeader {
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
	if err == nil {
		i.header, i.value, err = layout.DecodeValue(v)
	}
	if err != nil {
		i.header, i.value = ValueHeader{}, nil
		i.err = fmt.Errorf("value of %x: %w", i.it.Key(), i.e.damage.ReadError(err))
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
	if cerr := i.it.Close(); err == nil && cerr != nil {
		err = fmt.Errorf("iterate: %w", storeerr.FromPebble(cerr))
	}
	e := i.e
	*i = Iter{e: e, work: pageWork{entry: i.work.entry, at: i.work.at[:0], first: i.work.first[:0]}}
	e.iters.Put(i)
	return err
}

// Work bounds what an iterator may do before it stops by itself, whether it has met a live key or not: a walk over deleted
// ones can take seconds.
type Work struct {
	Keys int           // entries that are looked at, live and deleted
	Time time.Duration // about; 0: no limit
}

const (
	// pageLook is how many entries lie between two looks at the clock.
	pageLook = 256
	// gapKeys is how many deleted entries in a row are worth being remembered as a gap.
	gapKeys = 256
)

// NewPage is NewIter with a bound on its work. When it has stopped for that, Valid is false, Err nil, and Cut says where.
func (e *Engine) NewPage(lo, hi []byte, reverse bool, w Work) (*Iter, error) {
	if len(lo) == 0 || len(hi) == 0 {
		return nil, fmt.Errorf("page of [%x, %x): bounds must not be empty: %w", lo, hi, ErrInvalidKey)
	}
	if !reverse {
		e.heads.Visit(lo, hi)
		return e.openHead(lo, hi, w)
	}
	i := e.iters.Get().(*Iter)
	i.reverse, i.err, i.paged = true, nil, true
	if err := i.openPage(lo, hi); err != nil {
		e.iters.Put(i)
		return nil, err
	}
	i.allow(w)
	i.at(i.it.SeekLTWithLimit(hi, i.work.limit[:]))
	return i, nil
}

// openHead opens a page at the first live key from lo on.
func (e *Engine) openHead(lo, hi []byte, w Work) (*Iter, error) {
	i := e.iters.Get().(*Iter)
	i.reverse, i.err, i.paged = false, nil, true
	if err := i.openPage(lo, hi); err != nil {
		e.iters.Put(i)
		return nil, err
	}
	i.allow(Work{Keys: min(gapKeys, w.Keys)})
	i.seekPage(lo, hi)
	if !i.work.stopped {
		i.allow(w)
		return i, nil
	}
	// Many deleted keys in a row, and perhaps many more: find out in a way that spares the next scan the walk.
	if err := i.it.Close(); err != nil {
		return nil, fmt.Errorf("page of [%x, %x): %w", lo, hi, storeerr.FromPebble(err))
	}
	watch := e.gaps.Watch(lo)
	if err := i.openPage(lo, hi); err != nil {
		if watch != nil {
			e.gaps.Learn(watch, nil)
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
		e.gaps.Learn(watch, to)
	}
	return i, nil
}

// pageWork is the part of an Iter that bounds its work. Pebble walks over deleted keys by itself and cannot be
// interrupted, but it calls SkipPoint for each entry and compares each key with the limit of the call under way. So
// SkipPoint moves that limit in front of all keys when the work is done.
type pageWork struct {
	entry   func([]byte) bool // is seen, made once
	limit   [1]byte
	stop    byte
	left    int
	look    int // entries until the next look at the clock
	until   time.Duration
	stopped bool
	at      []byte // the entry at which it stopped
	first   []byte // in reverse: the key that it began with
	known   uint64 // gaps.learned, before the view was opened
}

func (i *Iter) openPage(lo, hi []byte) error {
	if i.work.entry == nil {
		i.work.entry = i.seen
	}
	i.opts = pebble.IterOptions{LowerBound: lo, UpperBound: hi, SkipPoint: i.work.entry}
	i.work.known = i.e.gaps.Learned()
	it, err := i.e.db.NewIter(&i.opts)
	i.opts = pebble.IterOptions{}
	if err != nil {
		return fmt.Errorf("page of [%x, %x): %w", lo, hi, storeerr.FromPebble(err))
	}
	i.it = it
	return nil
}

// allow gives the iterator new work.
func (i *Iter) allow(w Work) {
	p := &i.work
	p.left, p.look, p.until, p.stopped, p.first = w.Keys, pageLook, 0, false, p.first[:0]
	if w.Time > 0 {
		p.until = i.e.state.Now() + w.Time
	}
	p.limit[0], p.stop = 0xff, 0 // above all keys, below all keys
	if i.reverse {
		p.limit[0], p.stop = 0, 0xff
	}
}

// seen is called for every entry that the iterator meets. It skips none.
func (i *Iter) seen(key []byte) bool {
	p := &i.work
	p.left--
	p.look--
	if p.left > 0 && p.look > 0 && (!i.reverse || len(p.first) > 0) || p.stopped {
		return false
	}
	if i.reverse {
		// The older entries of a key come first, and one that is cut off from the newer ones is looked at again: a page has to
		// come further than that.
		if len(p.first) == 0 {
			p.first = append(p.first, key...)
		}
		if bytes.Equal(p.first, key) {
			return false
		}
	}
	p.look = pageLook
	if p.left <= 0 || p.until > 0 && i.e.state.Now() >= p.until {
		p.stopped, p.limit[0] = true, p.stop
		p.at = append(p.at[:0], key...)
	}
	return false
}

// seekPage goes to the first key, over a gap if there is one.
func (i *Iter) seekPage(lo, hi []byte) {
	from := i.e.gaps.Skip(lo, i.work.known)
	if bytes.Compare(from, hi) >= 0 {
		i.set(false)
		return
	}
	i.at(i.it.SeekGEWithLimit(from, i.work.limit[:]))
}

// Resume goes on from where a page was cut, in the same view, with new work.
func (i *Iter) Resume(w Work) {
	i.allow(w)
	if i.reverse {
		i.at(i.it.PrevWithLimit(i.work.limit[:]))
	} else {
		i.at(i.it.NextWithLimit(i.work.limit[:]))
	}
}

func (i *Iter) at(s pebble.IterValidityState) { i.set(s == pebble.IterValid) }

// Cut reports whether a page has ended because its work was done, and at which key: forward, all up to and with that key
// were looked at; in reverse, all above it, and it itself if it was returned. The key is valid until Close.
func (i *Iter) Cut() (key []byte, ok bool) {
	return i.work.at, i.work.stopped && !i.valid && i.Err() == nil
}

// scanHead walks towards the first live key of [lo, hi) for scanskip.Heads, and reports whether it stopped early.
func (e *Engine) scanHead(lo, hi []byte) (cut bool) {
	it, err := e.openHead(lo, hi, Work{Keys: 64 << 10, Time: 20 * time.Millisecond})
	if err != nil {
		return false
	}
	_, cut = it.Cut()
	return it.Close() == nil && cut
}
