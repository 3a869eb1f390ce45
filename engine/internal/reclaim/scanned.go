package reclaim

import (
	"bytes"
	"context"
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
	// roomPerSort is how many times larger than a table the free space must be, because its neighbours may be compacted with it.
	roomPerSort = 16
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
func (r *Reclaimer) SortScanned(ctx context.Context) error {
	s, began := &r.scans, r.State.Now()
	s.mu.Lock()
	samples := s.mu.samples
	s.mu.samples = nil
	s.mu.Unlock()
	for more := len(samples) > 0; more; more = r.State.Now()-began < Tick/(1+pausePerWork) {
		inv, err := lsm.Take(r.DB)
		if err != nil {
			return err
		}
		tables := lastLevelWithBlobs(inv)
		s.count(tables, samples)
		samples = nil
		i := slices.IndexFunc(tables, func(t lsm.Table) bool {
			scanned, cost := float64(int64(s.counts[t.ID])*r.bytesPerSample()), wastePerSort*float64(t.Bytes+t.ValueBytes)
			return scanned > cost && t.Scattered() > max(cost/scanned, leastScattered) && r.Damage.TableIn(inv, t.Range) == ""
		})
		if i < 0 || r.Damage.HasDamagedBlobs() || r.room() < roomPerSort*(tables[i].Bytes+tables[i].ValueBytes) {
			break
		}
		delete(s.counts, tables[i].ID)
		if err := r.sortValues(ctx, tables[i].Range); err != nil {
			return err
		}
	}
	return nil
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

// sortValues compacts a range, and copies its values in key order.
func (r *Reclaimer) sortValues(ctx context.Context, keys lsm.Range) error {
	r.Rewrites.setWanted(keys)
	defer r.Rewrites.setWanted(lsm.Range{})
	defer r.NoteWrite() // the old copies are garbage now
	defer r.noteCompacted(keys)
	return r.rewrite(ctx, keys, func(*lsm.Table) bool { return true })
}

func lastLevelWithBlobs(inv *lsm.Inventory) []lsm.Table {
	return slices.DeleteFunc(slices.Clone(inv.Tables), func(t lsm.Table) bool { return !t.LastLevel || !t.HasBlobs })
}
