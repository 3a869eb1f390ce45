package reclaim

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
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

	// These are by the ID of a table in the last level, and owned by SortScanned.
	counts map[uint64]int    // its samples
	due    map[uint64][]byte // one of its keys, if it is worth sorting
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
	if len(samples) == 0 {
		return
	}
	r.countScans(samples)
	for more := true; more && len(s.due) > 0; more = r.State.Now()-began < Tick/4 {
		// The old copies become garbage, so sorting waits for a pass when it has made too much.
		if u := r.usageOf(r.DB.Metrics()); u.garbage > usualGarbage*u.scale {
			return
		}
		id := slices.Min(slices.Collect(maps.Keys(s.due)))
		var err error
		if t := r.tableAt(s.due[id]); t != nil && t.ID == id { // otherwise a compaction has replaced it
			if err = r.sortValues(ctx, t.Range); err == nil {
				r.NoteWrite()
			}
		}
		if !errors.Is(err, errSortLater) { // a table that cannot be sorted must not block the others
			s.forget(id)
		}
		if err != nil {
			return
		}
	}
}

// countScans adds samples to their tables, and notes those that are due.
func (r *Reclaimer) countScans(samples [][]byte) {
	s := &r.scans
	if s.counts == nil {
		s.counts, s.due = make(map[uint64]int), make(map[uint64][]byte)
	}
	r.forgetReplacedTables()
	for _, key := range samples {
		t := r.tableAt(key)
		if t == nil {
			continue
		}
		s.counts[t.ID]++
		scanned, cost := float64(int64(s.counts[t.ID])*r.bytesPerSample()), wastePerSort*float64(t.Bytes+t.ValueBytes)
		if scanned > cost && scattered(t) > max(cost/scanned, leastScattered) {
			s.due[t.ID] = key
		}
	}
}

// forgetReplacedTables bounds the counts. It lists the tables only once half of the counts are stale, so each pays for a table or two.
func (r *Reclaimer) forgetReplacedTables() {
	s := &r.scans
	if len(s.counts) <= 2*int(r.DB.Metrics().Levels[lsm.LastLevel].TablesCount) {
		return
	}
	inv, err := lsm.TakeLevel(r.DB, lsm.LastLevel, allData())
	if err != nil {
		return
	}
	current := make(map[uint64]bool, len(inv.Tables))
	for i := range inv.Tables {
		current[inv.Tables[i].ID] = true
	}
	for id := range s.counts {
		if !current[id] {
			s.forget(id)
		}
	}
}

func (s *scans) forget(table uint64) {
	delete(s.counts, table)
	delete(s.due, table)
}

// tableAt returns the table of the last level whose range has a key, or nil.
func (r *Reclaimer) tableAt(key []byte) *lsm.Table {
	inv, err := lsm.TakeLevel(r.DB, lsm.LastLevel, lsm.Range{Lo: key, Hi: lsm.KeyAfter(key)})
	if err != nil || len(inv.Tables) == 0 {
		return nil
	}
	return &inv.Tables[0]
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
