package keyspace

import (
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// cache is a map that is bounded in bytes. It keeps two generations. When the young one is full, the old one is dropped, so the
// items that were used recently stay. It is safe for concurrent use.
type cache[K comparable, V any] struct {
	limit int // of one generation

	mu         sync.Mutex
	young, old map[K]cached[V]
	bytes      int // of young
}

type cached[V any] struct {
	value V
	size  int
}

// itemOverhead estimates the memory that an item of a cache, a response or a list of changes takes beside its key and value.
const itemOverhead = 192

func newCache[K comparable, V any](bytes int) *cache[K, V] {
	return &cache[K, V]{limit: bytes / 2, young: map[K]cached[V]{}}
}

func (c *cache[K, V]) get(key K) (V, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	item, ok := c.young[key]
	if !ok {
		if item, ok = c.old[key]; ok {
			c.putLocked(key, item)
		}
	}
	return item.value, ok
}

func (c *cache[K, V]) put(key K, value V, size int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.putLocked(key, cached[V]{value, size + itemOverhead})
}

func (c *cache[K, V]) delete(key K) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.bytes -= c.young[key].size
	delete(c.young, key)
	delete(c.old, key)
}

func (c *cache[K, V]) putLocked(key K, item cached[V]) {
	if c.bytes+item.size > c.limit {
		c.old, c.young, c.bytes = c.young, make(map[K]cached[V], len(c.young)), 0
	}
	c.bytes += item.size - c.young[key].size
	c.young[key] = item
}

// pool names one of the node's budgets. Watches have their own, so that a client that does not read its events cannot stop writes.
type pool uint8

const (
	requestPool pool = iota
	watchPool
	pools
)

// watchAllowance is the size of a watch response that needs no reservation. A stream has one response at a time, and gRPC
// buffers as much for it anyway. A watcher that keeps up therefore does not depend on what other watchers hold.
const watchAllowance = 64 << 10

// budget bounds the memory of the requests and responses that are in flight on a node. A keyspace may hold three times as much as
// it leaves free, so a busy keyspace cannot starve the others.
type budget struct {
	limit int64 // of each pool
	used  [pools]atomic.Int64

	shortages atomic.Uint64 // the requests that found no room because other keyspaces held most of it
}

// Reservation is the memory that one request holds. The zero value holds nothing. It is not safe for concurrent use.
type Reservation struct {
	keyspace *Keyspace
	bytes    int64
	pool     pool
}

// charged returns how much of a reservation of that size counts against the budget.
func (r *Reservation) charged(bytes int64) int64 {
	if r.pool == watchPool && bytes <= watchAllowance {
		return 0
	}
	return bytes
}

// resize sets the size of the reservation, and reports whether the keyspace is within its share.
func (r *Reservation) resize(bytes int64) bool {
	delta := r.charged(bytes) - r.charged(r.bytes)
	if r.bytes = bytes; delta == 0 {
		return true
	}
	b := &r.keyspace.service.memory
	return r.keyspace.held[r.pool].Add(delta) <= 3*(b.limit-b.used[r.pool].Add(delta))
}

// take adds to the reservation. If there is no room, it fails at once and leaves the reservation as it was.
func (r *Reservation) take(k *Keyspace, bytes int) error {
	r.keyspace = k
	before, most := r.bytes, k.service.memory.limit*3/4
	if before+int64(bytes) > most {
		return status.Errorf(codes.ResourceExhausted, "the request needs more than %d MiB of memory at this node: read or delete the "+
			"keys in smaller parts, or give the node more memory", most>>20)
	}
	if !r.resize(before + int64(bytes)) {
		r.resize(before)
		if b := &k.service.memory; 2*k.held[r.pool].Load() < b.used[r.pool].Load() {
			b.shortages.Add(1)
		}
		k.shortages.Add(1)
		return errTooManyRequests
	}
	return nil
}

// Release frees the memory.
func (r *Reservation) Release() { r.resize(0) }

// Retain changes a reservation to the size of a response that waits for its client. It cannot fail, because the request has been
// executed. If the response exceeds the budget, later requests are refused instead.
func (s *Service) Retain(name string, r *Reservation, bytes int) {
	if r.keyspace == nil {
		r.keyspace = s.lookUp(name)
	}
	if r.keyspace != nil {
		r.resize(int64(bytes))
	}
}

// Shortages counts the requests that were refused for lack of memory, and that the memory of a keyspace could have served. A busy
// keyspace that merely exceeds its own share does not raise the count of the others.
func (s *Service) Shortages(name string) uint64 {
	count := s.memory.shortages.Load()
	if k := s.lookUp(name); k != nil {
		count += k.shortages.Load()
	}
	return count
}
