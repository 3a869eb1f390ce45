package console

import (
	"context"
	"sync"
	"time"
)

// cacheBytes bounds the snapshots that are kept for other viewers.
const cacheBytes = 32 << 20

// cachedView is a view at one moment. It does not change once it is shared.
type cachedView struct {
	body    []byte     // JSON, also of an error
	shards  *shardPage // only in the view of the shards, whose events are differences
	err     error
	expires time.Time
}

// size estimates the memory of a snapshot. A page of shards holds its rows a second time.
func (s *cachedView) size() int { return 2*len(s.body) + 1024 }

type cacheKey struct {
	scope string
	query query
}

type cacheEntry struct {
	done chan struct{}
	view *cachedView // set before done is closed; nil: its reader has left or was denied
}

// cache lets all viewers of a scope share one read of each view, so that more viewers cost the cluster nothing more.
type cache struct {
	mu      sync.Mutex
	entries map[cacheKey]*cacheEntry
	bytes   int
}

// get returns a fresh snapshot. It calls read unless another viewer has done so or is doing so. It fails only with ctx.
func (c *cache) get(ctx context.Context, key cacheKey, read func() *cachedView) (*cachedView, error) {
	for ctx.Err() == nil {
		e, first := c.entry(key)
		if first {
			s := read()
			c.publish(key, e, s, ctx.Err() == nil && !denied(s.err))
			return s, ctx.Err()
		}
		select {
		case <-e.done:
			if e.view != nil {
				return e.view, nil
			}
		case <-ctx.Done():
		}
	}
	return nil, ctx.Err()
}

func (c *cache) entry(key cacheKey) (e *cacheEntry, first bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if e := c.entries[key]; e != nil && (e.view == nil || time.Now().Before(e.view.expires)) {
		return e, false
	}
	if c.entries == nil {
		c.entries = map[cacheKey]*cacheEntry{}
	}
	e = &cacheEntry{done: make(chan struct{})}
	c.entries[key] = e
	return e, true
}

func (c *cache) publish(key cacheKey, e *cacheEntry, s *cachedView, share bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	defer close(e.done)
	if share {
		e.view = s
	}
	if !share || c.bytes+s.size() > cacheBytes {
		delete(c.entries, key)
		return
	}
	c.bytes += s.size()
	time.AfterFunc(time.Until(s.expires), func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.bytes -= s.size()
		if c.entries[key] == e {
			delete(c.entries, key)
		}
	})
}
