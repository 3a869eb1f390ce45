package read

import (
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
)

// Shadowed decides when a memtable is worth flushing for the sake of reads.
//
// A memtable keeps every version of a row, and an iterator steps through all of them. If 5,000 rows of 100 bytes are overwritten
// until the memtable is full, a scan takes 30 steps for each row, and it goes on doing so after the writes have stopped. A seek past
// the old versions would cost as much as ten steps, and Pebble has none for reverse scans. A flush drops them for good.
//
// Nobody knows whether more scans will come. So pages add up the steps that a flush would have saved them, and the flush is due once
// these have cost as much as it does. Flushes for scans thus never take more time than scans have lost, and a single export causes none.
//
// Each level of tables has at most one version of a key. Only the steps beyond that are counted, so a deep store is not flushed in vain.
//
// Range tombstones in the memtable cost steps too. After each new one, the next read of any key has Pebble fragment all of them again,
// while other reads wait. That takes a step for each tombstone, and one for each pair that overlaps in part. If a log is trimmed from its
// start, all pairs overlap, and a get takes 20 ms after a thousand trims. Nearly every part of the engine reads, so each new tombstone is
// charged as if a read followed. If none does, the default sizes waste at most one flush for a hundred tombstones.
type Shadowed struct {
	// Wake is called when a flush becomes due. It must not block. Set it before the first read.
	Wake func()

	steps  atomic.Int64 // since the last flush, or since one was last due
	price  atomic.Int64 // of a flush, in steps; 0 until Follow is called
	levels atomic.Int64 // of tables, with each sublevel of L0
	due    atomic.Bool

	flushes int64 // that Pebble had made at the last Follow

	tombstones struct {
		sync.Mutex
		spans [][2]string // since the last restart; their number is at most the square root of twice the price
		steps int64       // to fragment them once
	}
}

// bytesPerStep is about how much a flush or a compaction processes in the time of one step, which is mostly a miss of the CPU's caches.
const bytesPerStep = 16

// Follow adapts to the store that m describes. flushBytes is what one more flush would process, with the compactions that it causes.
// Only one goroutine may call it, and must do so after each flush.
func (s *Shadowed) Follow(m *pebble.Metrics, flushBytes int64) {
	s.levels.Store(int64(m.ReadAmp()))
	if first := s.price.Swap(flushBytes/bytesPerStep) == 0; first || m.Flush.Count != s.flushes {
		s.flushes = m.Flush.Count
		s.restart()
		s.due.Store(false)
	}
}

func (s *Shadowed) restart() {
	s.steps.Store(0)
	s.tombstones.Lock()
	defer s.tombstones.Unlock()
	s.tombstones.spans, s.tombstones.steps = nil, 0
}

// TakeDue reports whether a flush has become due since the last call.
func (s *Shadowed) TakeDue() bool { return s.due.Swap(false) }

// note counts a page that has visited so many entries, which had so many different keys.
func (s *Shadowed) note(entries, keys int64) {
	s.charge(entries - keys*(s.levels.Load()+1))
}

// NoteTombstones counts the range tombstones of a batch that enters the memtable.
func (s *Shadowed) NoteTombstones(b *pebble.Batch) {
	for r := b.Reader(); ; {
		kind, lo, hi, ok, _ := r.Next() // Pebble has accepted the batch
		if !ok {
			return
		}
		if kind == pebble.InternalKeyKindRangeDelete {
			s.charge(s.addTombstone(string(lo), string(hi)))
		}
	}
}

// addTombstone returns the steps that it takes to fragment all tombstones.
func (s *Shadowed) addTombstone(lo, hi string) int64 {
	t := &s.tombstones
	t.Lock()
	defer t.Unlock()
	span := [2]string{lo, hi}
	for _, other := range t.spans {
		if lo < other[1] && other[0] < hi && other != span {
			t.steps++
		}
	}
	t.spans = append(t.spans, span)
	t.steps++
	return t.steps
}

// charge adds steps that a flush would have saved.
func (s *Shadowed) charge(steps int64) {
	if steps <= 0 || s.steps.Add(steps) < s.price.Load() {
		return
	}
	s.restart()
	s.due.Store(true)
	s.Wake()
}
