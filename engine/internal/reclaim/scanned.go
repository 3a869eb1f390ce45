package reclaim

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sort"
	"sync"
	"sync/atomic"

	"github.com/shardd/shardd/engine/internal/lsm"
)

// A scan reads one block for each value that is out of key order. The Reclaimer samples the keys of scans, and sorts the values of
// a table once scans have wasted about as much as that costs. A single export therefore copies nothing.
const (
	// wastePerSort is how many times its size scans must have read out of order from a table.
	wastePerSort = 2
	// leastScattered is the fraction of values that may stay out of order.
	leastScattered = 1.0 / 8
	// samplesPerTable is the number of samples in Config.TableBytes of scanned values, and maxSamples bounds those of one tick.
	samplesPerTable, maxSamples = 4, 512
	// sampleKeyBytes is how much of a key is kept.
	sampleKeyBytes = 256
	// orderlyFiles is the number of blob files that a scan reads side by side without much waste.
	orderlyFiles = 10
)

// scans is what the Reclaimer knows of scans.
type scans struct {
	bytes atomic.Int64
	mu    struct {
		sync.Mutex
		samples [][]byte
	}
	counts map[uint64]int // samples by the ID of a table in the last level; owned by SortScanned
}

func (r *Reclaimer) bytesPerSample() int64 { return max(r.TableBytes/samplesPerTable, 1) }

// NoteScan records that a scan has read about n bytes of separated values near a key.
func (r *Reclaimer) NoteScan(key []byte, n int64) {
	s := &r.scans
	if s.bytes.Add(n)%r.bytesPerSample() >= n {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.mu.samples) < maxSamples {
		s.mu.samples = append(s.mu.samples, bytes.Clone(key[:min(len(key), sampleKeyBytes)]))
	}
}

// SortScanned sorts the values of the tables that are due, for a part of one tick. Only the goroutine that calls Poll may call it.
func (r *Reclaimer) SortScanned(ctx context.Context) {
	s, began := &r.scans, r.State.Now()
	s.mu.Lock()
	samples := s.mu.samples
	s.mu.samples = nil
	s.mu.Unlock()
	for more := len(samples) > 0; more; more = r.State.Now()-began < Tick/4 {
		inv, err := lsm.Take(r.DB)
		if err != nil {
			return
		}
		tables := lastLevelIn(inv, allData())
		s.count(tables, samples)
		samples = nil
		i := slices.IndexFunc(tables, func(t lsm.Table) bool {
			scanned, cost := float64(int64(s.counts[t.ID])*r.bytesPerSample()), wastePerSort*float64(t.Bytes+t.ValueBytes)
			return scanned > cost && scattered(&t) > max(cost/scanned, leastScattered)
		})
		// The old copies become garbage, so sorting waits for a pass when it has made too much.
		if u := r.usageOf(r.DB.Metrics()); i < 0 || u.garbage > usualGarbage*u.scale {
			return
		}
		err = r.sortValues(ctx, tables[i].Range)
		if !errors.Is(err, errSortLater) { // a table that cannot be sorted must not block the others
			delete(s.counts, tables[i].ID)
		}
		if err != nil {
			return
		}
		r.NoteWrite()
	}
}

// count adds samples to the tables, and forgets all other tables.
func (s *scans) count(tables []lsm.Table, samples [][]byte) {
	counts := make(map[uint64]int, len(s.counts))
	for i := range tables {
		if id := tables[i].ID; s.counts[id] > 0 {
			counts[id] = s.counts[id]
		}
	}
	for _, key := range samples {
		i := sort.Search(len(tables), func(i int) bool { return bytes.Compare(key, tables[i].Hi) < 0 })
		if i < len(tables) && bytes.Compare(key, tables[i].Lo) >= 0 {
			counts[tables[i].ID]++
		}
	}
	s.counts = counts
}

// scattered returns the fraction of a table's separated values that lie in files with only a few of them.
func scattered(t *lsm.Table) float64 {
	var all, few uint64
	for _, size := range t.References {
		all += size
	}
	for _, size := range t.References {
		if size < all/orderlyFiles {
			few += size
		}
	}
	return float64(few) / float64(max(all, 1))
}
