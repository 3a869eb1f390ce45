package counts

import (
	"bytes"
	"slices"
	"sync"

	"github.com/shardd/shardd/keyspace/rows"
)

// At is the number of keys that a range had at a revision. The range begins with a key that existed then.
type At struct {
	Keys  rows.KeyRange
	Rev   int64
	Count int64
}

// Pages remembers the counts of the latest pages of lists, whose revision may be too old for an Index. The zero value is ready.
type Pages struct {
	mu     sync.Mutex
	recent []At
}

const maxCounts = 32

// Before returns the remembered count of a range that has the same end and revision, and begins as little earlier as possible.
func (c *Pages) Before(keys rows.KeyRange, rev int64) (best At, found bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if i := c.beforeLocked(keys, rev); i >= 0 {
		return c.recent[i], true
	}
	return At{}, false
}

func (c *Pages) beforeLocked(keys rows.KeyRange, rev int64) (best int) {
	best = -1
	for i, r := range c.recent {
		if r.Rev == rev && bytes.Equal(r.Keys.End, keys.End) && bytes.Compare(r.Keys.Key, keys.Key) <= 0 &&
			(best < 0 || bytes.Compare(r.Keys.Key, c.recent[best].Keys.Key) > 0) {
			best = i
		}
	}
	return best
}

// Remember adds the count from the last key of a page on. It replaces the count that the page has used, or else the oldest one.
// Other lists of the same range and revision keep their counts.
func (c *Pages) Remember(page rows.KeyRange, r At) {
	if len(r.Keys.End) > rows.MaxKeyBytes {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if i := c.beforeLocked(page, r.Rev); i >= 0 {
		c.recent = slices.Delete(c.recent, i, i+1)
	}
	c.recent = append(slices.Delete(c.recent, 0, max(0, len(c.recent)+1-maxCounts)), r)
}
