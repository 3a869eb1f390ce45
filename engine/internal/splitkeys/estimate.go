package splitkeys

import (
	"bytes"
	"fmt"
	"math"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/read"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// A sample ends after so many rows, or so many bytes outside of blob files. Either is some tens of blocks, so that the rounding of
	// weights to whole blocks matters little.
	sampleRows, sampleBytes = 4096, 256 << 10
	// leastDensity is assumed in the doubt of a gap between deleted rows, which may still hide live ones.
	leastDensity = 0.25
	// estimateAttempts bounds how often an estimate starts again because a flush or compaction has changed its tables.
	estimateAttempts = 3
)

// Estimator estimates the sizes of live rows, for users.
//
// Splits go by disk space, which Pebble's index blocks tell for any range. Here that number is called the weight. It is a poor answer
// for a user: it is compressed, and has deleted and overwritten rows until they are compacted. But weight and size are about
// proportional over long stretches of keys. So the estimator walks short samples, and finds their density, which is the live bytes for
// each byte of weight. A gap between two samples has its weight times their mean density.
//
//	keys     |a-------------------------------------------------------------z|
//	samples  ###            ###     ### ### ###            ###
//	density  2.1            2.0     2.0  0   0              0        (the rows from about m on were deleted)
//
// The next sample goes to the middle of the gap with the most doubt. That is a large gap, or one whose ends disagree, so the samples close
// in on the edge of a deletion. A range with few rows ends up without gaps, and is exact.
//
// Memtables have no index. Their rows are walked first, and their sizes are added to the weight.
type Estimator struct {
	DB   *pebble.DB
	Rows *read.Reader
}

// Estimate returns runs that begin at lo, from at most so many samples. work bounds the walk of the memtables. If that is used up, the
// runs end with the key last, and otherwise at hi.
func (e Estimator) Estimate(lo, hi []byte, samples int, work read.Work) (runs []wire.Run, last []byte, err error) {
	for attempt := 1; ; attempt++ {
		s, tables := &survey{Estimator: e, hi: hi}, lsm.ApproxBytes(e.DB, lo, hi)
		if last, err = s.weigh(lo, work); err == nil {
			err = s.takeSamples(lo, samples)
		}
		if err != nil {
			return nil, nil, fmt.Errorf("estimate [%x, %x): %w", lo, hi, err)
		}
		if attempt == estimateAttempts || tables == lsm.ApproxBytes(e.DB, lo, hi) {
			return s.runs(4 * samples), last, nil
		}
	}
}

// survey is one attempt of an estimate.
type survey struct {
	Estimator
	hi        []byte
	unflushed sampler
	overheads map[string]uint64 // of the tables that begin with a key
	stretches []stretch         // in key order
}

// stretch is a sample, and the gap that follows it.
type stretch struct {
	start, end []byte // of the sample
	rows       []sizedKey
	bytes      uint64
	weight     uint64
	gapWeight  uint64
}

type sizedKey struct {
	key  []byte
	size uint64
}

func (s *stretch) density() float64 {
	if s.weight == 0 { // all its rows are within one block
		return float64(min(s.bytes, 1))
	}
	return float64(s.bytes) / float64(s.weight)
}

// weigh prepares weightFrom. If the memtables have too many rows, it lowers hi and returns the last key below that.
func (s *survey) weigh(lo []byte, work read.Work) (last []byte, err error) {
	it, err := s.Rows.NewUnflushed(lo, s.hi, work)
	if err != nil {
		return nil, err
	}
	for ; it.Valid(); it.Next() {
		size, _ := it.Size()
		s.unflushed.add(it.Key(), uint64(size))
	}
	if at, stopped := it.StoppedAt(); stopped {
		last, s.hi = bytes.Clone(at), lsm.KeyAfter(at)
	}
	if err := it.Close(); err != nil {
		return nil, err
	}

	// Pebble adds the filter and index of a table if the range has all of it. They belong to no key, and can outweigh rows that compress well.
	inventory, err := lsm.TakeWithin(s.DB, lsm.Range{Lo: lo, Hi: s.hi})
	if err != nil {
		return nil, err
	}
	s.overheads = make(map[string]uint64)
	for _, t := range inventory.Tables {
		if bytes.Compare(t.Lo, lo) >= 0 {
			s.overheads[string(t.Lo)] = excess(lsm.ApproxBytes(s.DB, t.Lo, s.hi), lsm.ApproxBytes(s.DB, lsm.KeyAfter(t.Lo), s.hi))
		}
	}
	return last, nil
}

func excess(a, b uint64) uint64 { return a - min(a, b) }

// weightFrom returns the weight of the keys from one on. Only differences count, because it has whole blocks at both ends.
func (s *survey) weightFrom(key []byte) uint64 {
	weight := lsm.ApproxBytes(s.DB, key, s.hi)
	for first, overhead := range s.overheads {
		if first >= string(key) {
			weight = excess(weight, overhead)
		}
	}
	return weight + s.unflushed.total - s.unflushed.before(key)
}

// gapEnd returns the end of the gap after a sample. The gap is empty if the sample ends there too.
func (s *survey) gapEnd(i int) []byte {
	if i+1 < len(s.stretches) {
		return s.stretches[i+1].start
	}
	return s.hi
}

// gap returns the estimate for the gap after a sample. ok is false if there is none.
func (s *survey) gap(i int) (_ wire.Run, ok bool) {
	at := &s.stretches[i]
	left, right := at.density(), 0.0 // anything may follow the last sample
	mean := left
	if i+1 < len(s.stretches) {
		right = s.stretches[i+1].density()
		mean = (left + right) / 2
	}
	weight, doubt := float64(at.gapWeight), max(left, right, leastDensity)+math.Abs(left-right)
	return wire.Run{Start: at.end, Bytes: uint64(weight * mean), Doubt: uint64(weight * doubt)}, bytes.Compare(at.end, s.gapEnd(i)) < 0
}

func (s *survey) takeSamples(lo []byte, samples int) error {
	first, err := s.sample(lo, s.hi)
	if err != nil {
		return err
	}
	s.stretches = append(s.stretches, first)
	for len(s.stretches) < samples {
		worst, most := -1, uint64(0)
		for i := range s.stretches {
			if gap, ok := s.gap(i); ok && (worst < 0 || gap.Doubt > most) {
				worst, most = i, gap.Doubt
			}
		}
		if worst < 0 {
			break
		}
		start, err := s.middleOfGap(worst)
		if err != nil {
			return err
		}
		next, err := s.sample(start, s.gapEnd(worst))
		if err != nil {
			return err
		}
		before := &s.stretches[worst]
		before.gapWeight = excess(before.gapWeight, next.weight+next.gapWeight)
		s.stretches = slices.Insert(s.stretches, worst+1, next)
	}
	return nil
}

// sample walks the first rows of [start, limit).
func (s *survey) sample(start, limit []byte) (stretch, error) {
	it, err := s.Rows.NewSample(start, limit, false, read.Work{Keys: 2 * sampleRows})
	if err != nil {
		return stretch{}, err
	}
	out := stretch{start: start, end: limit}
	for cost := 0; it.Valid(); it.Next() {
		if len(out.rows) == sampleRows || cost >= sampleBytes {
			out.end = bytes.Clone(it.Key())
			break
		}
		size, passed := it.Size()
		out.rows = append(out.rows, sizedKey{bytes.Clone(it.Key()), uint64(size)})
		out.bytes += uint64(size)
		cost += passed
	}
	if at, stopped := it.StoppedAt(); stopped {
		out.end = slices.MinFunc([][]byte{wire.ShortBound(lsm.KeyAfter(at)), limit}, bytes.Compare)
	}
	atEnd := s.weightFrom(out.end)
	out.weight, out.gapWeight = excess(s.weightFrom(start), atEnd), excess(atEnd, s.weightFrom(limit))
	return out, it.Close()
}

// middleOfGap returns the key at which the next sample of a gap begins. If a range deletion covers the middle, that is the last key
// before it, so that the sample crosses it.
func (s *survey) middleOfGap(i int) ([]byte, error) {
	at := &s.stretches[i]
	low, high := at.end, s.gapEnd(i)
	if at.gapWeight <= 2*at.weight {
		return low, nil // two samples will close the gap
	}
	target, tolerance := s.weightFrom(high)+(at.gapWeight+at.weight)/2, at.gapWeight/8
	for range bisectSteps {
		key, err := s.keyBetween(low, high)
		if key == nil {
			return low, err
		}
		switch weight := s.weightFrom(key); {
		case distance(weight, target) <= tolerance:
			return key, nil
		case weight > target:
			low = key
		default:
			high = key
		}
	}
	return low, nil
}

// keyBetween returns a key about half-way between two others, or nil. It may be that of a deleted row, because a seek for a live
// one could take seconds.
func (s *survey) keyBetween(low, high []byte) ([]byte, error) {
	mid, ok := midpoint(low, high)
	if !ok {
		return nil, nil
	}
	key, err := s.firstKey(mid, high, false)
	if key == nil && err == nil {
		return s.firstKey(lsm.KeyAfter(low), mid, true)
	}
	return key, err
}

func (s *survey) firstKey(lo, hi []byte, reverse bool) (key []byte, err error) {
	it, err := s.Rows.NewSample(lo, hi, reverse, read.Work{Keys: 1})
	if err != nil {
		return nil, err
	}
	if it.Valid() {
		key = bytes.Clone(it.Key())
	} else if at, stopped := it.StoppedAt(); stopped {
		key = bytes.Clone(at)
	}
	if err := it.Close(); err != nil {
		return nil, err
	}
	return key, nil
}

// runs returns the samples and gaps. It cuts the samples, so that a run of several rows has at most the total divided by parts.
func (s *survey) runs(parts int) (runs []wire.Run) {
	var total uint64
	for i := range s.stretches {
		gap, _ := s.gap(i)
		total += s.stretches[i].bytes + gap.Bytes
	}
	for i, at := range s.stretches {
		run := wire.Run{Start: at.start}
		for _, row := range at.rows {
			if run.Bytes > 0 && run.Bytes+row.size > total/uint64(parts) {
				runs, run = append(runs, run), wire.Run{Start: row.key}
			}
			if run.Bytes > 0 {
				run.Doubt = run.Bytes + row.size // it could be cut again
			}
			run.Bytes += row.size
		}
		runs = append(runs, run)
		if gap, ok := s.gap(i); ok {
			runs = append(runs, gap)
		}
	}
	return runs
}
