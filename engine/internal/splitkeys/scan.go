package splitkeys

import (
	"bytes"
	"context"
	"fmt"
	"sort"

	"github.com/cockroachdb/pebble/v2"
	"golang.org/x/time/rate"

	"github.com/shardd/shardd/engine/internal/lsm"
)

const (
	maxSamples     = 1024
	maxSampleBytes = 4 << 20
	// scanStep is how many bytes are scanned between two calls of the rate limiter.
	scanStep = 64 << 10
	// scanStretch is how many bytes are scanned with one iterator. An iterator pins files and memtables.
	scanStretch = 16 << 20
)

// sampler keeps a bounded number of keys at about even distances in bytes. When it is full, it drops every second key and doubles
// the distance.
type sampler struct {
	samples []sample
	bytes   int    // of the sampled keys
	gap     uint64 // the least distance between two samples
	keys    int    // how many keys were added
	total   uint64 // bytes of all keys and values
}

type sample struct {
	key   []byte
	below uint64
}

func (t *sampler) add(key []byte, size uint64) {
	if n := len(t.samples); n == 0 || t.total-t.samples[n-1].below >= t.gap {
		for n > 1 && (n == maxSamples || t.bytes+len(key) > maxSampleBytes) {
			n = t.thin()
		}
		if n == 0 || t.total-t.samples[n-1].below >= t.gap {
			t.samples = append(t.samples, sample{bytes.Clone(key), t.total})
			t.bytes += len(key)
		}
	}
	t.keys++
	t.total += size
}

// thin drops every second sample and returns how many are left.
func (t *sampler) thin() int {
	n := 0
	t.bytes = 0
	for i := 0; i < len(t.samples); i += 2 {
		t.samples[n] = t.samples[i]
		t.bytes += len(t.samples[n].key)
		n++
	}
	clear(t.samples[n:])
	t.samples = t.samples[:n]
	t.gap = max(2*t.gap, 2*t.total/maxSamples, 1)
	return n
}

// before estimates the bytes below a key.
func (t *sampler) before(key []byte) uint64 {
	i := sort.Search(len(t.samples), func(i int) bool { return bytes.Compare(t.samples[i].key, key) >= 0 })
	if i == len(t.samples) {
		return t.total
	}
	return t.samples[i].below
}

// at returns the sample that has about target bytes below it. There must be at least one sample.
func (t *sampler) at(target uint64) []byte {
	i := sort.Search(len(t.samples), func(i int) bool { return t.samples[i].below >= target })
	if i == len(t.samples) || i > 0 && distance(t.samples[i-1].below, target) < distance(t.samples[i].below, target) {
		i--
	}
	return t.samples[i].key
}

// scanKeys samples the keys of a range, and reads at most perSecond bytes per second.
func scanKeys(ctx context.Context, db *pebble.DB, lo, hi []byte, perSecond int) (*sampler, error) {
	limit := rate.NewLimiter(rate.Limit(perSecond), max(scanStep, perSecond/10))
	t := &sampler{}
	for lo != nil {
		err := lsm.Iterate(db, lo, hi, func(it *pebble.Iterator) (err error) {
			lo, err = t.scan(ctx, it, limit)
			return err
		})
		if err != nil {
			return nil, fmt.Errorf("scan keys: %w", err)
		}
	}
	return t, nil
}

// scan adds up to scanStretch bytes of keys. It returns the key at which to continue, or nil at the end of the range.
func (t *sampler) scan(ctx context.Context, it *pebble.Iterator, limit *rate.Limiter) (next []byte, err error) {
	read, step := 0, 0
	for ok := it.First(); ok; ok = it.Next() {
		if read >= scanStretch {
			return bytes.Clone(it.Key()), nil
		}
		v := it.LazyValue()
		size := len(it.Key()) + v.Len()
		cost := size
		if v.Fetcher != nil {
			cost = len(it.Key()) // the value is in a blob file and is not read
		}
		t.add(it.Key(), uint64(size))
		read += cost
		if step += cost; step >= scanStep {
			if err := limit.WaitN(ctx, min(step, limit.Burst())); err != nil {
				return nil, err
			}
			step = 0
		}
	}
	return nil, ctx.Err()
}
