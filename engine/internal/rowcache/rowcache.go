// Package rowcache caches frequently read rows, so that a Get costs a copy instead of a look-up through memtables, tables and
// blob files. It also caches that a key has no row. It never reads or writes the database itself.
//
// INVARIANT: a row that Get returns is what Pebble would return now. Each stripe of the cache has a gate. A writer calls Begin, which
// closes the gates of its rows and drops the rows, then makes its write visible, and then calls End. A reader that misses gets a
// Ticket with the gate's version before its look-up, and Put admits the row only if the gate has not been closed since. So a
// reader that has seen one change of a batch never sees an older row of that batch. All commits and ingestions follow this
// protocol. TestReadersNeverMeetARowOlderThanAnotherOfItsBatch in package engine tests this for commits.
// Whole ranges have one gate for all stripes, and their rows are dropped when they are next read (ranges.go).
//
// While the cache has free space, it admits a row at the first miss. A full cache admits a row at the second miss, so that reads
// scattered over a large store neither evict hot rows nor create garbage.
package rowcache

import (
	"hash/maphash"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/shardd/shardd/engine/internal/layout"
)

const (
	MaxCachedRow = 16 << 10 // bytes of key and value; for larger ones the copy is most of the cost
	rowOverhead  = 160      // bytes of the row itself and its places in map and clock
	maxStripes   = 256
	minStripe    = 256 << 10 // bytes of budget below which there are fewer stripes
	rowsPerSeen  = 1 << 10   // bytes of budget per remembered miss
	// maxKeptHashes is how many changed rows an emptied batch keeps room for.
	maxKeptHashes = 4 << 10
)

// Cache is a row cache. It is safe for concurrent use.
type Cache struct {
	seed    maphash.Seed
	stripes []rowStripe // a power of two of them; none: no cache
	budget  int64       // of one stripe
	ranges  rangeLog
	bytes   atomic.Int64
}

// rowStripe is a part of the cache with a gate, a budget and a clock of its own.
type rowStripe struct {
	mu           sync.Mutex
	writers      int             // changes in progress: the gate is closed while there are any
	version      uint64          // of the gate, raised whenever it is closed
	rows         map[uint64]*Row // by hash
	clock        []*Row          // all rows, in no order
	hand         int             // where the search for one to drop goes on
	bytes        int64
	seen         []uint32 // hashes of misses
	hits, misses uint64
}

// Row is a cached row. It is immutable except for pos, ranges and used, which the stripe's lock guards.
type Row struct {
	hash   uint64
	Header layout.ValueHeader
	data   []byte // key, value
	keyLen int
	pos    int    // in the clock
	ranges uint64 // the count of the rangeLog up to which no range has changed the row
	used   bool   // since the hand passed
	Absent bool   // the key has no row
}

// Value returns the user's bytes. The caller must not change them.
func (r *Row) Value() []byte { return r.data[r.keyLen:] }

func (r *Row) cost() int64 { return int64(cap(r.data)) + rowOverhead }

// Ticket is returned by a Get that misses, and lets Put check that the row has not changed since.
type Ticket struct {
	hash    uint64
	version uint64
	ranges  uint64 // see Row
	open    bool   // the gate was open
	again   bool   // an earlier miss of the key is remembered
	room    int64  // free bytes in the stripe
}

// New returns a cache that holds at most budget bytes. With a budget of zero or less it holds nothing.
func New(budget int64) *Cache {
	if budget <= 0 {
		return &Cache{}
	}
	n := int64(1)
	for n < maxStripes && budget/(2*n) >= minStripe {
		n *= 2
	}
	c := &Cache{seed: maphash.MakeSeed(), budget: budget / n, stripes: make([]rowStripe, n)}
	c.ranges.state.Store(&rangeState{})
	return c
}

// Bytes returns the size of the cached rows.
func (c *Cache) Bytes() int64 { return c.bytes.Load() }

func (c *Cache) hash(key []byte) uint64 { return maphash.Bytes(c.seed, key) }

func (c *Cache) stripe(hash uint64) *rowStripe {
	return &c.stripes[hash>>32&uint64(len(c.stripes)-1)]
}

// Get returns the cached row. On a miss it returns nil and a Ticket for Put.
func (c *Cache) Get(key []byte) (*Row, Ticket) {
	if len(c.stripes) == 0 || !layout.IsDataKey(key) {
		return nil, Ticket{}
	}
	hash := c.hash(key)
	s := c.stripe(hash)
	s.mu.Lock()
	defer s.mu.Unlock()
	ranges := c.ranges.state.Load()
	if r := s.rows[hash]; r != nil && string(r.data[:r.keyLen]) == string(key) {
		if ranges.spares(key, r.ranges) {
			r.ranges, r.used = ranges.count, true
			s.hits++
			return r, Ticket{}
		}
		c.dropLocked(s, hash)
	}
	s.misses++
	if s.writers > 0 || ranges.writers > 0 {
		return nil, Ticket{}
	}
	return nil, Ticket{
		hash: hash, version: s.version, ranges: ranges.count, open: true, again: c.seenBefore(s, hash), room: c.budget - s.bytes,
	}
}

// seenBefore reports whether a miss of the key is remembered, and remembers this one.
func (c *Cache) seenBefore(s *rowStripe, hash uint64) bool {
	if s.seen == nil {
		s.seen = make([]uint32, max(c.budget/rowsPerSeen, 1))
	}
	at, tag := &s.seen[hash>>40%uint64(len(s.seen))], uint32(hash)|1
	if *at == tag {
		return true
	}
	*at = tag
	return false
}

// Put offers a row that was read from Pebble after t was taken. It copies key and value.
func (c *Cache) Put(t Ticket, key []byte, h layout.ValueHeader, value []byte) {
	c.put(t, key, h, value, false)
}

// PutAbsent is Put for a key that Pebble has not found.
func (c *Cache) PutAbsent(t Ticket, key []byte) { c.put(t, key, layout.ValueHeader{}, nil, true) }

func (c *Cache) put(t Ticket, key []byte, h layout.ValueHeader, value []byte, absent bool) {
	size := len(key) + len(value)
	if !t.open || size > MaxCachedRow || !t.again && t.room < int64(size)+rowOverhead {
		return
	}
	data := append(append(slices.Grow([]byte(nil), size), key...), value...) // its capacity is what it takes
	r := &Row{hash: t.hash, Header: h, data: data, keyLen: len(key), ranges: t.ranges, Absent: absent}
	s := c.stripe(t.hash)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.version != t.version || r.cost() > c.budget {
		return // it may have been looked up before a change became visible
	}
	c.dropLocked(s, t.hash)
	for s.bytes+r.cost() > c.budget {
		c.evictLocked(s)
	}
	if s.rows == nil {
		s.rows = make(map[uint64]*Row)
	}
	r.pos = len(s.clock)
	s.rows[t.hash], s.clock = r, append(s.clock, r)
	s.bytes += r.cost()
	c.bytes.Add(r.cost())
}

// evictLocked drops a row that was not read since the hand last passed it. The stripe is not empty.
func (c *Cache) evictLocked(s *rowStripe) {
	for {
		if s.hand >= len(s.clock) {
			s.hand = 0
		}
		r := s.clock[s.hand]
		if !r.used {
			c.dropLocked(s, r.hash)
			return
		}
		r.used = false
		s.hand++
	}
}

func (c *Cache) dropLocked(s *rowStripe, hash uint64) {
	r := s.rows[hash]
	if r == nil {
		return
	}
	delete(s.rows, hash)
	last := len(s.clock) - 1
	s.clock[r.pos] = s.clock[last]
	s.clock[r.pos].pos = r.pos
	s.clock[last] = nil
	s.clock = s.clock[:last]
	s.bytes -= r.cost()
	c.bytes.Add(-r.cost())
}

// Changes is the set of rows that a batch or an ingestion changes.
type Changes struct {
	hashes []uint64
	ranges [][2]string // [lo, hi) of keys
}

// NoteKey adds one row to ch.
func (c *Cache) NoteKey(ch *Changes, key []byte) {
	if len(c.stripes) > 0 {
		ch.hashes = append(ch.hashes, c.hash(key))
	}
}

// NoteRange adds the rows in [lo, hi) to ch.
func (c *Cache) NoteRange(ch *Changes, lo, hi []byte) {
	if len(c.stripes) > 0 {
		ch.ranges = append(ch.ranges, [2]string{string(lo), string(hi)})
	}
}

// Reset empties the set and keeps its memory unless it is large.
func (ch *Changes) Reset() {
	if ch.hashes = ch.hashes[:0]; cap(ch.hashes) > maxKeptHashes {
		ch.hashes = nil
	}
	ch.ranges = nil
}

// Begin closes the gates of the rows in ch and drops those rows. If the outcome of the write is unknown, never call End.
func (c *Cache) Begin(ch *Changes) {
	for _, hash := range ch.hashes {
		s := c.stripe(hash)
		s.mu.Lock()
		s.writers++
		s.version++
		c.dropLocked(s, hash)
		s.mu.Unlock()
	}
	if len(ch.ranges) > 0 {
		c.ranges.begin(ch.ranges)
	}
}

// End opens the gates that Begin has closed: the change is visible.
func (c *Cache) End(ch *Changes) {
	for _, hash := range ch.hashes {
		s := c.stripe(hash)
		s.mu.Lock()
		s.writers--
		s.mu.Unlock()
	}
	if len(ch.ranges) > 0 {
		c.ranges.end()
	}
}

// Counts returns the numbers of hits and misses so far.
func (c *Cache) Counts() (hits, misses uint64) {
	for i := range c.stripes {
		s := &c.stripes[i]
		s.mu.Lock()
		hits += s.hits
		misses += s.misses
		s.mu.Unlock()
	}
	return hits, misses
}
