package read

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/storeerr"
)

// Pin keeps the rows of a store readable as they were at one instant. The engine may release it at any time. It is safe for
// concurrent use.
//
// A plain pin is an iterator that is never positioned. It has no effect on flushes and compactions, but it keeps the memtables of its
// instant, so few should live for long. A lasting pin is a view of the users' keys. The next flush writes the rows that it shows, and
// from then on it keeps only files.
type Pin struct {
	pins *Pins
	it   *pebble.Iterator // of a plain pin; guarded by pins.mu
	view *ShardView       // of a lasting pin; guarded by pins.mu

	released, keptMemTables atomic.Bool
	allowance               atomic.Uint64 // see Hold
}

// Pins holds the pins of a store. The zero value is ready for use.
type Pins struct {
	mu     sync.Mutex
	reader *Reader
	open   []*Pin // the oldest first
	closed bool

	viewClosed atomic.Bool
}

// Pin pins the current rows. If that is impossible, it returns a Pin that is already released. During an excise, the pin is plain
// even if a lasting one is asked for.
func (s *Pins) Pin(views *Views, lasting bool) *Pin {
	p := &Pin{pins: s}
	s.mu.Lock()
	defer s.mu.Unlock()
	if usable := !s.closed && !views.r.state.PebbleDead(); usable && lasting {
		p.view = views.openForPin()
	}
	if !s.closed && p.view == nil {
		p.it, _ = views.r.db.NewIter(nil)
	}
	if p.it == nil && p.view == nil {
		p.released.Store(true)
		return p
	}
	s.reader, s.open = views.r, append(s.open, p)
	return p
}

// ReleaseAll releases all pins, so that Pebble can delete the files that only they keep.
func (s *Pins) ReleaseAll() { s.release(func(*Pin) bool { return true }) }

// ReleaseUnheld is ReleaseAll without the pins that readers hold.
func (s *Pins) ReleaseUnheld() { s.release(func(p *Pin) bool { return !p.isHeld() }) }

// ReleaseOldest releases the oldest pin. It returns false if there is none.
func (s *Pins) ReleaseOldest() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.open) == 0 {
		return false
	}
	s.open[0].releaseLocked()
	return true
}

// TakeViewClosed reports whether a lasting pin was released since the last call. Pebble deletes its files only after the next flush or
// compaction.
func (s *Pins) TakeViewClosed() bool { return s.viewClosed.Swap(false) }

// Allowance returns the least allowance of the pins that readers hold, or 0 if they hold none.
func (s *Pins) Allowance() (least uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range s.open {
		if n := p.allowance.Load(); n != 0 && (least == 0 || n < least) {
			least = n
		}
	}
	return least
}

func (s *Pins) release(chosen func(*Pin) bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range slices.Clone(s.open) {
		if chosen(p) {
			p.releaseLocked()
		}
	}
}

// ReleaseMemTables releases the oldest plain pin that nobody holds, or else the oldest plain one. It returns false if there is none.
func (s *Pins) ReleaseMemTables() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := slices.IndexFunc(s.open, func(p *Pin) bool { return p.it != nil && !p.isHeld() })
	if i < 0 {
		i = slices.IndexFunc(s.open, func(p *Pin) bool { return p.it != nil })
	}
	if i >= 0 {
		s.open[i].keptMemTables.Store(true)
		s.open[i].releaseLocked()
	}
	return i >= 0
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

// KeptMemTables reports whether the engine has released the pin to free memory. Its other reason is disk space.
func (p *Pin) KeptMemTables() bool { return p.keptMemTables.Load() }

// Hold says that readers need the pin, and that its owner will end them once it keeps allowance bytes of replaced files. 0 says that no
// reader needs it. The engine releases a held pin only if it is out of disk space or memory.
func (p *Pin) Hold(allowance uint64) { p.allowance.Store(allowance) }

func (p *Pin) isHeld() bool { return p.allowance.Load() != 0 }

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
	p.pins.open = slices.DeleteFunc(p.pins.open, func(other *Pin) bool { return other == p })
	switch {
	case p.pins.reader.state.PebbleDead(): // its locks may be held for ever
	case p.view != nil:
		_ = p.view.Close() // Pebble returns no error
		p.pins.viewClosed.Store(true)
	default:
		_ = p.it.Close() // it has read nothing, so it has no error
	}
	p.it, p.view = nil, nil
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
	bounds := &pebble.IterOptions{LowerBound: lo, UpperBound: hi, SkipPoint: i.seen}
	var it *pebble.Iterator
	var err error
	if p.view != nil {
		it, err = p.view.es.NewIter(bounds)
	} else {
		it, err = p.it.Clone(pebble.CloneOptions{IterOptions: bounds})
	}
	if err != nil {
		return nil, storeerr.FromPebble(err)
	}
	i.it, i.reverse, i.err, i.paged = it, false, nil, true
	return i, nil
}
