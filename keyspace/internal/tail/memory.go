package tail

import (
	"sync"

	"github.com/shardd/shardd/internal/base"
)

// Effect says whether a write adds to a keyspace, and so which limits apply to it.
type Effect int

const (
	// Growth stores a version of a key, or a new lease.
	Growth Effect = iota
	// Relief is any other write, such as a deletion, the end of a lease or a change of the users.
	Relief
	// Effects is the number of effects.
	Effects
)

// Memory bounds the tails of all sequencers of a node. It is safe for concurrent use.
//
// A tail shrinks only while all its shards take writes. So any number of tails may be stuck, and each must leave memory to the others. A
// stuck keyspace must also go on ending leases and removing users, although that takes memory too. Memory therefore has two pools:
//
//	main    takes all writes
//	spare   takes the relief that does not fit in main, and is the first to be given back
//
// Growth thus never uses up the memory for relief, and the relief of a stuck keyspace never stops the growth of another.
//
// INVARIANT(reserved): a write joins a group only after its memory is reserved. Only the tail that a new sequencer inherits can exceed
// the pools, and no other is inherited until they have room again.
type Memory struct {
	mu          sync.Mutex
	main, spare pool
}

// NewMemory returns a Memory whose main pool has so many bytes. The spare pool has a quarter as many, but at least enough to
// take the largest batch while it is empty.
func NewMemory(bytes int64) *Memory {
	return &Memory{main: pool{limit: bytes}, spare: pool{limit: max(bytes/4, base.MaxBatchSize*4/3)}}
}

// Limit returns the size of both pools.
func (m *Memory) Limit() int64 { return m.main.limit + m.spare.limit }

// Used returns the memory of all tails, with the writes in flight.
func (m *Memory) Used() int64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.main.used + m.spare.used
}

type pool struct{ limit, used int64 }

// share returns the size at which a tail that has own bytes of the pool is full: half of what the others leave.
func (p *pool) share(own int64) int64 { return (p.limit - p.used + own) / 2 }

// fits reports whether such a tail may take more bytes. Its last write may exceed its share, or small writes would starve a large one.
// But no write takes all that is free.
func (p *pool) fits(own, bytes int64) bool {
	return own < p.share(own) && bytes <= (p.limit-p.used)*3/4
}

// Account is the part of a Memory that one tail has. It is safe for concurrent use. A nil Account is that of a keyspace without a log,
// whose writes need no memory.
type Account struct {
	memory      *Memory
	main, spare int64 // guarded by memory.mu
}

// inherit opens an account for a tail that is committed already. That may come from a node with more memory, so it need not fit.
func (m *Memory) inherit(bytes int64) (*Account, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if bytes > 0 && m.main.used+m.spare.used >= m.Limit() {
		return nil, errNoRoom
	}
	a := &Account{memory: m}
	a.settleLocked(bytes)
	return a, nil
}

// Fits reports whether Reserve would succeed now.
func (a *Account) Fits(e Effect, bytes int64) bool { return a.take(e, bytes, 0) }

// Reserve takes memory for a write until the next call of Settle, or returns false.
func (a *Account) Reserve(e Effect, bytes int64) bool { return a.take(e, bytes, bytes) }

func (a *Account) take(e Effect, needed, taken int64) bool {
	if a == nil || needed == 0 {
		return true
	}
	m := a.memory
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.main.fits(a.main, needed):
		a.setLocked(a.main+taken, a.spare)
	case e == Relief && m.spare.fits(a.spare, needed):
		a.setLocked(a.main, a.spare+taken)
	default:
		return false
	}
	return true
}

// Settle replaces the reservations by the size that the tail has with all proposed writes.
func (a *Account) Settle(bytes int64) {
	a.memory.mu.Lock()
	defer a.memory.mu.Unlock()
	a.settleLocked(bytes)
}

func (a *Account) settleLocked(bytes int64) {
	main := min(bytes, max(a.main, a.memory.main.share(a.main)))
	a.setLocked(main, bytes-main)
}

func (a *Account) setLocked(main, spare int64) {
	a.memory.main.used += main - a.main
	a.memory.spare.used += spare - a.spare
	a.main, a.spare = main, spare
}

// share returns the size at which the tail takes no more growth.
func (a *Account) share() int64 {
	a.memory.mu.Lock()
	defer a.memory.mu.Unlock()
	return a.memory.main.share(a.main)
}
