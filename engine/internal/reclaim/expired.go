package reclaim

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"sync"
	"time"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/internal/base"
)

// forgetAfter is how long a range that is not worth a compaction is remembered after its last expiry.
const forgetAfter = time.Hour

// Expired knows in which ranges rows have expired. The sizes of expired rows are known, unlike those of other deleted rows. So a
// range that has mostly expired is compacted at once, even on a busy store, without waiting for a pass. Such a compaction never
// rewrites more bytes than it frees. The zero value is ready for use.
type Expired struct {
	mu struct {
		sync.Mutex
		rows   uint64
		ranges map[base.ShardID]expiredRange
	}
}

type expiredRange struct {
	lsm.Range
	bytes uint64
	at    time.Duration // of the last expiry
}

// Note records the rows that a committed batch has expired.
func (c *Expired) Note(x batch.ExpiredRange) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.ranges == nil {
		c.mu.ranges = make(map[base.ShardID]expiredRange)
	}
	old, keys := c.mu.ranges[x.Shard], lsm.Range{Lo: bytes.Clone(x.First), Hi: lsm.KeyAfter(x.Last)}
	c.mu.ranges[x.Shard] = expiredRange{old.Hull(keys), old.bytes + x.Bytes, x.At}
	c.mu.rows += x.Rows
}

// Rows returns how many rows have expired.
func (c *Expired) Rows() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mu.rows
}

// Reclaim compacts each range in which at least half of the bytes have expired, and no row has expired for the time quiet. It
// returns the size of the expired rows in those ranges.
func (c *Expired) Reclaim(ctx context.Context, r *Reclaimer, quiet time.Duration) (freed uint64, err error) {
	now := r.State.Now()
	c.mu.Lock()
	maps.DeleteFunc(c.mu.ranges, func(_ base.ShardID, x expiredRange) bool { return now-x.at > forgetAfter })
	ranges := maps.Clone(c.mu.ranges)
	c.mu.Unlock()
	for shard, x := range ranges {
		if now-x.at < quiet || x.bytes < minBytes || 2*x.bytes < lsm.ApproxBytes(r.DB, x.Lo, x.Hi) {
			continue
		}
		c.mu.Lock()
		delete(c.mu.ranges, shard)
		c.mu.Unlock()
		if err := errors.Join(ctx.Err(), r.DB.Compact(ctx, x.Lo, x.Hi, false)); err != nil {
			return freed, err
		}
		r.noteCompacted(x.Range)
		r.NoteWrite() // the next pass reclaims the values
		freed += x.bytes
	}
	return freed, nil
}
