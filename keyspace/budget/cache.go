package budget

import "sync"

// Cache is a map that is bounded in bytes. It keeps two generations. When the young one is full, the old one is dropped, so the
// items that were used recently stay. It is safe for concurrent use.
type Cache[K comparable, V any] struct {
	limit int // of one generation

	mu         sync.Mutex
	young, old map[K]cached[V]
	bytes      int // of young
}

type cached[V any] struct {
	value V
	size  int
}

// ItemOverhead estimates the memory that an item of a cache, a response or a list of changes takes beside its key and value.
const ItemOverhead = 192

// NewCache returns a cache of so many bytes.
func NewCache[K comparable, V any](bytes int) *Cache[K, V] {
	return &Cache[K, V]{limit: bytes / 2, young: map[K]cached[V]{}}
}

// IsMinor reports whether so many items, which have so many bytes together, would take at most an eighth of the cache.
func (c *Cache[K, V]) IsMinor(items, bytes int) bool { return items*ItemOverhead+bytes <= c.limit/4 }

func (c *Cache[K, V]) Get(key K) (V, bool) {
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

func (c *Cache[K, V]) Put(key K, value V, size int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.putLocked(key, cached[V]{value, size + ItemOverhead})
}

func (c *Cache[K, V]) Delete(key K) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.bytes -= c.young[key].size
	delete(c.young, key)
	delete(c.old, key)
}

func (c *Cache[K, V]) putLocked(key K, item cached[V]) {
	if c.bytes+item.size > c.limit {
		c.old, c.young, c.bytes = c.young, make(map[K]cached[V], len(c.young)), 0
	}
	c.bytes += item.size - c.young[key].size
	c.young[key] = item
}
