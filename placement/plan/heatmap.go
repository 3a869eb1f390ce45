package plan

import (
	"slices"
	"time"
)

// HotHistory keeps the load of the key space over time in three layers: the last half hour in columns of 15 seconds,
// the last four hours in columns of two minutes, and the last week in columns of half an hour. A column divides the
// key space into ranges of about equal weight, so busy parts have many ranges and quiet parts few. The memory limit
// bounds the number of ranges.
//
// An unknown load is never shown as zero. A mean over time leaves out the times without a known load. A sum over ranges leaves out the
// unknown ranges, and is unknown itself if the others were idle.
//
// Columns with their own bounds that are merged on demand are an idea of the key visualiser of TiDB's PD.
type HotHistory struct {
	// MaxBytes bounds the memory, keys included (8 MiB).
	MaxBytes int

	layers [len(hotLayers)]hotRing
	next   time.Duration
}

// hotLayers are the layers, the finest first. The span of a layer is a multiple of the span before it.
var hotLayers = [...]struct {
	span time.Duration
	keep int
}{{15 * time.Second, 120}, {2 * time.Minute, 120}, {30 * time.Minute, 336}}

const (
	maxHotRows = 256
	// A view of more shards than this is walked once a minute only.
	manyShards = 100_000
	hotRowSize = 16 + 12 // a string's head and three numbers
)

// hotLoad is requests, bytes and microseconds of processor per second.
type hotLoad [3]float32

// unknownLoad stands for a range without a known load.
func unknownLoad() hotLoad { return hotLoad{-1, -1, -1} }

func (l hotLoad) known() bool { return l[0] >= 0 }

// hotSum adds up the loads of ranges.
type hotSum struct {
	sum        hotLoad
	incomplete bool
}

func (s *hotSum) add(l hotLoad) {
	if l.known() {
		s.sum.add(l, 1)
	} else {
		s.incomplete = true
	}
}

func (s *hotSum) load() hotLoad {
	if s.incomplete && s.sum == (hotLoad{}) {
		return unknownLoad()
	}
	return s.sum
}

// hotColumn is the load of each range between begin and end. It has one more bound than loads.
type hotColumn struct {
	begin, end time.Duration
	bounds     []string
	loads      []hotLoad

	// These are set once the column is in a layer.
	layer  int
	number uint64 // counts the columns of the layer
	saved  bool
}

type hotRing struct {
	columns []*hotColumn  // oldest first
	rolled  time.Duration // up to where columns went into the next layer
	added   uint64        // the number of the next column
}

// Observe records the loads of a view if the next column is due. It then walks over all shards.
func (h *HotHistory) Observe(v *ClusterView, now time.Duration) {
	if now < h.next {
		return
	}
	span := hotLayers[0].span
	if v.Len() > manyShards {
		span = time.Minute
	}
	c := &hotColumn{begin: max(0, now-span), end: now, bounds: make([]string, 0, v.Len()+1), loads: make([]hotLoad, 0, v.Len())}
	for sh := range v.Shards("") {
		if sh.meta() {
			continue
		}
		if n := len(c.bounds); n == 0 {
			c.bounds = append(c.bounds, sh.Start)
		} else if c.bounds[n-1] != sh.Start {
			if sh.Start < c.bounds[n-1] {
				continue // an older range that overlaps
			}
			c.bounds, c.loads = append(c.bounds, sh.Start), append(c.loads, unknownLoad()) // a gap
		}
		l := unknownLoad()
		if load, ok := v.CurrentLoad(sh); ok {
			l = hotLoad{float32(load.Requests()), float32(load.Bytes()), float32(load.CPUMicros)}
		}
		c.bounds, c.loads = append(c.bounds, sh.End), append(c.loads, l)
	}
	if !slices.ContainsFunc(c.loads, hotLoad.known) {
		return // the next round may have the first reports
	}
	h.next = now + span
	h.add(0, c)
}

// add appends a column to a layer. When the layer holds enough columns for one of the next layer, add merges them into
// it.
func (h *HotHistory) add(layer int, c *hotColumn) {
	c = c.fit(h.share())
	r := &h.layers[layer]
	hasNext := layer+1 < len(hotLayers)
	if len(r.columns) == 0 {
		r.rolled = c.begin
	} else if hasNext && c.begin-r.columns[len(r.columns)-1].end >= hotLayers[layer+1].span {
		h.roll(layer) // a merged column must not claim the time in which nothing was recorded
		r.rolled = c.begin
	}
	c.layer, c.number = layer, r.added
	r.columns, r.added = append(r.columns, c), r.added+1
	if hasNext && c.end-r.rolled >= hotLayers[layer+1].span {
		h.roll(layer)
	}
	if n := len(r.columns) - hotLayers[layer].keep; n > 0 {
		r.columns = slices.Delete(r.columns, 0, n)
	}
}

// roll merges the columns of a layer that the next layer lacks, and adds the result to that.
func (h *HotHistory) roll(layer int) {
	r := &h.layers[layer]
	in := slices.DeleteFunc(slices.Clone(r.columns), func(c *hotColumn) bool { return c.end <= r.rolled })
	if len(in) > 0 {
		r.rolled = in[len(in)-1].end
		h.add(layer+1, merge(in))
	}
}

// share returns how much memory one column may use.
func (h *HotHistory) share() int {
	n := 0
	for _, l := range hotLayers {
		n += l.keep
	}
	limit := h.MaxBytes
	setDefault(&limit, 8<<20)
	return limit / n
}

// bytes returns how much memory the history uses.
func (h *HotHistory) bytes() int {
	n := 0
	for i := range h.layers {
		for _, c := range h.layers[i].columns {
			n += c.bytes()
		}
	}
	return n
}

func (c *hotColumn) bytes() int {
	n := len(c.bounds) * hotRowSize
	for _, b := range c.bounds {
		n += len(b)
	}
	return n
}

// fit joins neighbouring ranges until the column takes at most the given number of bytes.
func (c *hotColumn) fit(bytes int) *hotColumn {
	for rows := maxHotRows; ; rows /= 2 {
		if o := c.coarsen(rows); o.bytes() <= bytes || rows <= 1 {
			return o
		}
	}
}

// coarsen joins neighbouring ranges until at most rows are left, all of about equal weight. Half of the weight of a
// range is its load, by the measure in which it is largest; the other half is the number of ranges joined in it.
func (c *hotColumn) coarsen(rows int) *hotColumn {
	if len(c.loads) <= rows {
		return c
	}
	var total, sum hotSum
	for _, l := range c.loads {
		total.add(l)
	}
	out := &hotColumn{begin: c.begin, end: c.end, bounds: []string{c.bounds[0]}}
	at := 0.0
	for i, l := range c.loads {
		sum.add(l)
		w := 1 / float64(len(c.loads))
		most := 0.0
		for m := range l {
			if total.sum[m] > 0 {
				most = max(most, float64(l[m]/total.sum[m]))
			}
		}
		at += w + most
		left := rows - len(out.loads)
		if last := i == len(c.loads)-1; last || left > 1 && at >= 2.0/float64(rows) {
			out.bounds, out.loads = append(out.bounds, c.bounds[i+1]), append(out.loads, sum.load())
			sum, at = hotSum{}, 0
		}
	}
	return out
}

func (l *hotLoad) add(o hotLoad, share float32) {
	for i := range l {
		l[i] += o[i] * share
	}
}

// divided leaves an unknown load unknown, because that stays negative.
func (l hotLoad) divided(by float32) hotLoad { return hotLoad{l[0] / by, l[1] / by, l[2] / by} }

// merge returns the mean of columns, weighted by their time, with the bounds of all of them.
func merge(in []*hotColumn) *hotColumn {
	var bounds []string
	for _, c := range in {
		bounds = append(bounds, c.bounds...)
	}
	slices.Sort(bounds)
	bounds = slices.Compact(bounds)
	out := &hotColumn{begin: in[0].begin, end: in[len(in)-1].end, bounds: bounds, loads: make([]hotLoad, max(0, len(bounds)-1))}
	var whole time.Duration
	for _, c := range in {
		whole += c.end - c.begin
	}
	known := make([]float32, len(out.loads)) // the share of the time
	for _, c := range in {
		share := 1 / float32(len(in))
		if whole > 0 {
			share = float32(float64(c.end-c.begin) / float64(whole))
		}
		c.spread(bounds, func(row int, l hotLoad) {
			if l.known() {
				out.loads[row].add(l, share)
				known[row] += share
			}
		})
	}
	for row, sum := range out.loads {
		out.loads[row] = unknownLoad()
		if known[row] > 0 {
			out.loads[row] = sum.divided(known[row])
		}
	}
	return out
}

// spread adds the loads of the column to rows with other bounds. A range that covers several rows is divided evenly,
// because nobody knows how the load lies inside it.
func (c *hotColumn) spread(bounds []string, to func(row int, l hotLoad)) {
	last := len(bounds) - 2
	for i, l := range c.loads {
		lo, _ := slices.BinarySearch(bounds, c.bounds[i])
		if lo > 0 && (lo > last || bounds[lo] != c.bounds[i]) {
			lo--
		}
		hi, _ := slices.BinarySearch(bounds, c.bounds[i+1])
		hi = min(hi, last+1)
		if hi <= lo {
			continue
		}
		part := l.divided(float32(hi - lo))
		for r := lo; r < hi; r++ {
			to(r, part)
		}
	}
}

// HotMap is a part of the history as a grid.
type HotMap struct {
	// Bounds are rows+1 routing keys. Times are the ends of the columns on the boot clock, the oldest first.
	Bounds []string
	Times  []time.Duration
	// Cells holds one value per second for each column, row by row. -1 means that nothing is known.
	Cells []float64
}

// Map returns the load of the last part of the history, back long, as a grid of the given number of columns and at
// most the given number of rows. by is requests, bytes or cpu.
func (h *HotHistory) Map(now, back time.Duration, columns, rows int, by string) *HotMap {
	columns, rows = max(1, columns), max(1, rows)
	which := max(0, slices.Index([]string{"requests", "bytes", "cpu"}, by))
	m := &HotMap{}
	slots := make([]*hotColumn, columns)
	var known []*hotColumn
	for i := range slots {
		begin, end := now-back+back*time.Duration(i)/time.Duration(columns), now-back+back*time.Duration(i+1)/time.Duration(columns)
		m.Times = append(m.Times, end)
		if slots[i] = h.slot(begin, end); slots[i] != nil {
			known = append(known, slots[i])
		}
	}
	if len(known) == 0 {
		return m
	}
	m.Bounds = merge(known).coarsen(rows).bounds
	n := len(m.Bounds) - 1
	m.Cells = make([]float64, n*columns)
	for i, c := range slots {
		sums := make([]hotSum, n)
		if c != nil {
			c.spread(m.Bounds, func(row int, l hotLoad) { sums[row].add(l) })
		}
		for r, sum := range sums {
			if c == nil || m.Bounds[r] < c.bounds[0] || m.Bounds[r+1] > c.bounds[len(c.loads)] {
				sum.add(unknownLoad())
			}
			m.Cells[r*columns+i] = float64(sum.load()[which])
		}
	}
	return m
}

// slot returns the load between two times from the finest layer that knows it, or nil.
func (h *HotHistory) slot(begin, end time.Duration) *hotColumn {
	for i := range h.layers {
		cs := h.layers[i].columns
		if len(cs) == 0 || cs[0].begin > begin && i+1 < len(h.layers) && len(h.layers[i+1].columns) > 0 &&
			h.layers[i+1].columns[0].begin < cs[0].begin {
			continue // a coarser layer reaches back further
		}
		var in []*hotColumn
		for _, c := range cs {
			if c.end > begin && c.begin < end {
				in = append(in, c)
			}
		}
		if len(in) > 0 {
			return merge(in)
		}
	}
	return nil
}
