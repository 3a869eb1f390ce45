package engine

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/internal/base"
)

// The sizes of expired rows are known, unlike those of other deleted rows. So a range of which most has expired is compacted at
// once, even on a busy store, and does not wait for a pass of the reclaimer (reclaim.go). That never rewrites more than it frees.

const (
	reclaimBytes  = 1 << 20   // less is not worth a flush
	reclaimForget = time.Hour // after the last expiry in a range that was not worth it
)

// expiredRanges is the part of an engine that knows where rows have expired.
type expiredRanges struct {
	e  *Engine
	mu struct {
		sync.Mutex
		rows   uint64
		ranges map[base.ShardID]*batch.ExpiredRange
	}
}

func (c *expiredRanges) noteExpired(r batch.ExpiredRange) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.ranges == nil {
		c.mu.ranges = make(map[base.ShardID]*batch.ExpiredRange)
	}
	if c.mu.ranges[r.Shard] == nil {
		c.mu.ranges[r.Shard] = &batch.ExpiredRange{Shard: r.Shard}
	}
	c.mu.ranges[r.Shard].Add(r)
	c.mu.ranges[r.Shard].At, c.mu.rows = r.At, c.mu.rows+r.Rows
}

// ExpiredRows returns how many rows have expired since the engine was opened.
func (c *expiredRanges) ExpiredRows() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mu.rows
}

// ReclaimExpired compacts the ranges of which at least half has expired, and nothing for the time quiet. It returns the bytes of
// their expired rows.
func (c *expiredRanges) ReclaimExpired(ctx context.Context, quiet time.Duration) (freed uint64, err error) {
	for _, r := range c.quietRanges(quiet) {
		end := append(r.Last, 0)
		if 2*r.Bytes < c.e.ApproxBytes(r.First, end) {
			continue
		}
		c.mu.Lock()
		delete(c.mu.ranges, r.Shard)
		c.mu.Unlock()
		if err := errors.Join(ctx.Err(), c.e.db.Compact(ctx, r.First, end, false)); err != nil {
			return freed, err
		}
		c.e.reclaimer.noteCompacted(keyRangeOf{r.First, end})
		c.e.reclaimer.noteWrite() // the values are left to the next pass
		freed += r.Bytes
	}
	return freed, nil
}

func (c *expiredRanges) quietRanges(quiet time.Duration) (out []batch.ExpiredRange) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for shard, r := range c.mu.ranges {
		if age := c.e.state.Now() - r.At; age > reclaimForget {
			delete(c.mu.ranges, shard)
		} else if age >= quiet && r.Bytes >= reclaimBytes {
			out = append(out, batch.ExpiredRange{Shard: shard})
			out[len(out)-1].Add(*r)
		}
	}
	return out
}
