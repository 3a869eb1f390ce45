package read

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/storeerr"
)

// Pin keeps the rows of a store readable as they were at one instant. It is an iterator that is never positioned, so unlike a
// View it costs no flush, has no effect on compactions, and needs no care around an excise. It keeps the memtables and files of
// that instant, so few should live for long. The engine may release it at any time. It is safe for concurrent use.
type Pin struct {
	pins     *Pins
	it       *pebble.Iterator // guarded by pins.mu
	released atomic.Bool
	wanted   atomic.Pointer[time.Time] // see Hold
}

// Pins holds the pins of a store. The zero value is ready for use.
type Pins struct {
	mu     sync.Mutex
	reader *Reader
	held   []*Pin // the oldest first
	closed bool
}

// Pin pins the rows that r reads now. If that is impossible, it returns a Pin that is already released.
func (s *Pins) Pin(r *Reader) *Pin {
	p := &Pin{pins: s}
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.closed {
		p.it, _ = r.db.NewIter(nil)
	}
	if p.it == nil {
		p.released.Store(true)
		return p
	}
	s.reader, s.held = r, append(s.held, p)
	return p
}

// ReleaseAll releases all pins, so that Pebble can delete the files that only they keep.
func (s *Pins) ReleaseAll() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.held) > 0 {
		s.held[0].releaseLocked()
	}
}

// ReleaseOldest releases the oldest pin that nobody holds, or else the one whose hold ends first. It returns false if there is none.
func (s *Pins) ReleaseOldest() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.held) == 0 {
		return false
	}
	now := time.Now()
	left := func(p *Pin) time.Duration {
		if until := p.wanted.Load(); until != nil {
			return max(until.Sub(now), 0)
		}
		return 0
	}
	slices.MinFunc(s.held, func(a, b *Pin) int { return cmp.Compare(left(a), left(b)) }).releaseLocked()
	return true
}

// Close releases all pins, and prevents new ones.
func (s *Pins) Close() {
	s.mu.Lock()
	s.closed = true
	s.mu.Unlock()
	s.ReleaseAll()
}

// Released reports whether the rows can no longer be read.
func (p *Pin) Released() bool { return p.released.Load() }

// Hold says that a reader needs the pin until a time. If the pins keep too many memtables, the engine releases others first.
func (p *Pin) Hold(until time.Time) { p.wanted.Store(&until) }

// Release ends the pin. A second call does nothing. Open pages are not affected.
func (p *Pin) Release() {
	p.pins.mu.Lock()
	defer p.pins.mu.Unlock()
	p.releaseLocked()
}

func (p *Pin) releaseLocked() {
	if p.released.Swap(true) {
		return
	}
	p.pins.held = slices.DeleteFunc(p.pins.held, func(other *Pin) bool { return other == p })
	if !p.pins.reader.state.PebbleDead() { // its locks may be held for ever
		_ = p.it.Close() // it has read nothing, so it has no error
	}
	p.it = nil
}

// NewPage is a forward Reader.NewPage over the pinned rows. It fails with ErrViewClosed once the pin is released.
func (p *Pin) NewPage(lo, hi []byte, w Work) (*Iter, error) {
	i, err := p.clone(lo, hi)
	if err != nil {
		return nil, fmt.Errorf("pinned page of [%x, %x): %w", lo, hi, err)
	}
	i.allow(w)
	i.at(i.it.SeekGEWithLimit(lo, i.work.limit[:]))
	return i, nil
}

// NewReversePage is NewPage from the last key down.
func (p *Pin) NewReversePage(lo, hi []byte, w Work) (*Iter, error) {
	i, err := p.clone(lo, hi)
	if err != nil {
		return nil, fmt.Errorf("pinned page of [%x, %x): %w", lo, hi, err)
	}
	i.reverse = true
	i.allow(w)
	i.at(i.it.SeekLTWithLimit(hi, i.work.limit[:]))
	return i, nil
}

func (p *Pin) clone(lo, hi []byte) (*Iter, error) {
	p.pins.mu.Lock()
	defer p.pins.mu.Unlock()
	if p.Released() {
		return nil, ErrViewClosed
	}
	i := p.pins.reader.iters.Get().(*Iter)
	it, err := p.it.Clone(pebble.CloneOptions{IterOptions: &pebble.IterOptions{LowerBound: lo, UpperBound: hi, SkipPoint: i.seen}})
	if err != nil {
		return nil, storeerr.FromPebble(err)
	}
	i.it, i.reverse, i.err, i.paged = it, false, nil, true
	return i, nil
}
