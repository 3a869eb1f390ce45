package engine

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
)

// The sizes of expired rows are known, unlike those of other deleted rows. So a range of which most has expired is compacted at
// once, even on a busy store, and does not wait for a pass of the reclaimer (reclaim.go). That never rewrites more than it frees.

const (
	reclaimBytes  = 1 << 20   // less is not worth a flush
	reclaimForget = time.Hour // after the last expiry in a range that was not worth it
)

// expiredRange is the keys from first to last, among which rows of a shard have expired.
type expiredRange struct {
	shard       base.ShardID
	first, last []byte
	rows, bytes uint64
	at          time.Duration
}

func (r *expiredRange) add(o expiredRange) {
	if r.rows == 0 || bytes.Compare(o.first, r.first) < 0 {
		r.first = append(r.first[:0], o.first...)
	}
	if bytes.Compare(o.last, r.last) > 0 {
		r.last = append(r.last[:0], o.last...)
	}
	r.rows, r.bytes = r.rows+o.rows, r.bytes+o.bytes
}

// Expired is Unindex for a row that the batch deletes since it has expired, and counts it.
func (b *Batch) Expired(shard base.ShardID, x Expiring, valueBytes int) {
	b.Unindex(x)
	if n := len(b.expired); n == 0 || b.expired[n-1].shard != shard {
		b.expired = append(b.expired, expiredRange{shard: shard})
	}
	size := layout.ValueLen(ValueHeader{Expiry: x.Expiry}, valueBytes) + len(x.Key)
	b.expired[len(b.expired)-1].add(expiredRange{first: x.Key, last: x.Key, rows: 1, bytes: uint64(size)})
}

// expiredRanges is the part of an engine that knows where rows have expired.
type expiredRanges struct {
	e  *Engine
	mu struct {
		sync.Mutex
		rows   uint64
		ranges map[base.ShardID]*expiredRange
	}
}

func (c *expiredRanges) noteExpired(r expiredRange) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.ranges == nil {
		c.mu.ranges = make(map[base.ShardID]*expiredRange)
	}
	if c.mu.ranges[r.shard] == nil {
		c.mu.ranges[r.shard] = &expiredRange{shard: r.shard}
	}
	c.mu.ranges[r.shard].add(r)
	c.mu.ranges[r.shard].at, c.mu.rows = r.at, c.mu.rows+r.rows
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
		end := append(r.last, 0)
		if 2*r.bytes < c.e.ApproxBytes(r.first, end) {
			continue
		}
		c.mu.Lock()
		delete(c.mu.ranges, r.shard)
		c.mu.Unlock()
		if err := errors.Join(ctx.Err(), c.e.db.Compact(ctx, r.first, end, false)); err != nil {
			return freed, err
		}
		c.e.reclaimer.noteCompacted(keyRangeOf{r.first, end})
		c.e.reclaimer.noteWrite() // the values are left to the next pass
		freed += r.bytes
	}
	return freed, nil
}

func (c *expiredRanges) quietRanges(quiet time.Duration) (out []expiredRange) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for shard, r := range c.mu.ranges {
		if age := c.e.state.Now() - r.at; age > reclaimForget {
			delete(c.mu.ranges, shard)
		} else if age >= quiet && r.bytes >= reclaimBytes {
			out = append(out, expiredRange{shard: shard})
			out[len(out)-1].add(*r)
		}
	}
	return out
}
