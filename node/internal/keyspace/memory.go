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

func (c *cache[K, V]) putLocked(key K, item cached[V]) {
	if c.bytes+item.size > c.limit {
		c.old, c.young, c.bytes = c.young, make(map[K]cached[V], len(c.young)), 0
	}
	c.bytes += item.size - c.young[key].size
	c.young[key] = item
}

// budget bounds the memory of the requests and responses that are in flight on a node. A keyspace may hold three times as much as
// it leaves free, so a busy keyspace cannot starve the others.
type budget struct {
	limit int64
	used  atomic.Int64
}

// Reservation is the memory that one request holds. The zero value holds nothing. It is not safe for concurrent use.
type Reservation struct {
	keyspace *Keyspace
	bytes    int64
}

// take adds to the reservation, or fails at once.
func (r *Reservation) take(k *Keyspace, bytes int) error {
	b, n := &k.service.memory, int64(bytes)
	r.keyspace, r.bytes = k, r.bytes+n
	if held, used := k.held.Add(n), b.used.Add(n); held <= 3*(b.limit-used) {
		return nil
	}
	if r.bytes > b.limit*3/4 {
		return status.Errorf(codes.ResourceExhausted, "the request needs more than %d MiB of memory at this node: read or delete the "+
			"keys in smaller parts, or give the node more memory", b.limit*3/4>>20)
	}
	return errTooManyRequests
}

// Release frees the memory.
func (r *Reservation) Release() {
	if r.bytes > 0 {
		r.keyspace.held.Add(-r.bytes)
		r.keyspace.service.memory.used.Add(-r.bytes)
	}
	*r = Reservation{}
}
