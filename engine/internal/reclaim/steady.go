package reclaim

import (
	"bytes"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/lsm"
)

// Overwrites make garbage in blob files all the time, so it is dropped all the time, and not by passes. After each compaction, the
// Reclaimer compares the garbage with the values that tables refer to, and takes up to three measures:
//
//	Sort     A compaction into the last level copies its values in key order, if its tables have about their share of the garbage.
//	         That is part of the work that writes cause, so it keeps their pace, and it makes scans cheap too.
//	Rewrite  Pebble rewrites the blob files with the most garbage whenever it has no compaction to run.
//	Debt     What is flushed counts as a debt of compactions, so admission control slows writes until rewrites find time.
//
// Sorting frees a blob file only after all ranges with values in it are sorted. So the keys are divided into a few stripes, and
// no file crosses the edge of one. The stripes come to be sorted in turn, and the store needs spare space for only one of them.
const (
	// These are the ratios of garbage to referenced values from which each measure applies.
	sortFrom, rewriteFrom, debtFrom = 0.15, 0.35, 0.5
	// sortShare is the part of the mean ratio from which a table is sorted. It is below 1, because the compaction uncovers more.
	sortShare = 0.7
	// A store may have as much garbage as one of leastScale memtables, because most blob files of a small store soon become garbage
	// as a whole. It has stripes from smallStore memtables on.
	leastScale, smallStore = 40, 8
	// stripes is about the number of stripes. Each adds two files to a flush.
	stripes = 12
	// planShare is the inverse of the share of time that may go into listing the files. A large store has millions of references.
	planShare = 20
	// quickPlan is the time up to which that does not count.
	quickPlan = 5 * time.Millisecond
)

// steady is the state of the continuous work.
type steady struct {
	edges atomic.Pointer[[][]byte] // the first keys of all stripes but the first, ascending; nil while files are not cut
	debt  atomic.Uint64

	mu struct { // never taken under Pebble's locks
		sync.Mutex
		edges    [][]byte // kept while files are not cut; never changed in place
		nextPlan time.Duration
		flushed  uint64 // flushedBytes at the last call of Steer
	}
}

// flushedBytes returns the size of all flushes so far.
func flushedBytes(m *pebble.Metrics) uint64 {
	return m.Levels[0].TableBytesFlushed + m.Levels[0].BlobBytesFlushed
}

// Steer decides what the next compactions do about garbage. Call it after each compaction, without Pebble's locks.
func (r *Reclaimer) Steer() {
	if r.State.Opening() || r.State.Stopped() {
		return
	}
	r.State.IfOpen(r.steer)
}

func (r *Reclaimer) steer() {
	s := &r.steady
	if !s.mu.TryLock() { // another compaction has just ended too
		return
	}
	defer s.mu.Unlock()
	m, now := r.DB.Metrics(), r.State.Now()
	b := &m.BlobFiles
	live, garbage := float64(b.ReferencedValueSize), float64(b.ValueSize-min(b.ReferencedValueSize, b.ValueSize))
	scale := max(live, float64(leastScale*r.MemTableBytes))

	// Copies need space before they free any. Where that is short, passes take over, which check each step.
	room := r.room()
	rewriting := r.Rewrites.setSteady(garbage > rewriteFrom*scale && room > 0, rewriteFrom*scale/(rewriteFrom*scale+live))

	// Only new writes add to the debt, or a large deletion would slow all writes until its space is back.
	var debt uint64
	if excess := garbage - debtFrom*scale; rewriting && excess > 0 {
		debt = min(s.debt.Load()+flushedBytes(m)-s.mu.flushed, uint64(excess))
	}
	s.debt.Store(debt)
	s.mu.flushed = flushedBytes(m)

	large, mostFiles := live > float64(smallStore*r.MemTableBytes), r.MostBlobFiles()
	if garbage < sortFrom/2*scale { // a store that only grows would keep all those files
		mostFiles /= 4
	}
	striped := large && int64(b.LiveCount) < mostFiles
	sorting := large && garbage > sortFrom*scale && !r.ViewsOpen()
	if !striped {
		s.edges.Store(nil)
	}
	if !sorting {
		r.Rewrites.setPlan(nil, room)
	}
	if !striped && !sorting || now < s.mu.nextPlan {
		return
	}
	inv, err := lsm.Take(r.DB)
	if err != nil {
		return // the next compaction brings another attempt
	}
	last := lastLevelWithBlobs(inv)
	if striped {
		s.mu.edges = adjustEdges(s.mu.edges, last)
		s.edges.Store(new(s.mu.edges))
	}
	if sorting {
		r.Rewrites.setPlan(surplusOf(last), room)
	}
	s.mu.nextPlan = now + planShare*(r.State.Now()-now-quickPlan)
}

// surplusOf returns, by ID, how many more bytes of garbage each table has than its share.
func surplusOf(tables []lsm.Table) map[uint64]plannedTable {
	garbage := make([]float64, len(tables))
	var sum float64
	for i := range tables {
		garbage[i] = tables[i].Garbage()
		sum += garbage[i]
	}
	mean := sortShare * sum / float64(max(valueBytesOf(tables), 1))
	plan := make(map[uint64]plannedTable, len(tables))
	for i := range tables {
		t := &tables[i]
		plan[t.ID] = plannedTable{surplus: garbage[i] - mean*float64(t.ValueBytes), bytes: t.Bytes + t.ValueBytes}
	}
	return plan
}

func valueBytesOf(tables []lsm.Table) (sum uint64) {
	for i := range tables {
		sum += tables[i].ValueBytes
	}
	return sum
}

// adjustEdges halves the stripes that have become too large, and joins neighbours that have become small. The other edges stay,
// because all older files cross a new edge. tables is one level.
func adjustEdges(old [][]byte, tables []lsm.Table) (edges [][]byte) {
	share := valueBytesOf(tables) / stripes
	var before uint64 // the size of the last stripe so far
	var divide func(own []lsm.Table)
	divide = func(own []lsm.Table) {
		size := valueBytesOf(own)
		if size <= share*3/2 || len(own) < 2 {
			before += size
			return
		}
		mid := 1
		for left := own[0].ValueBytes; mid < len(own)-1 && left+own[mid].ValueBytes/2 < size/2; mid++ {
			left += own[mid].ValueBytes
		}
		divide(own[:mid])
		edges, before = append(edges, own[mid].Lo), 0
		divide(own[mid:])
	}
	for i := range len(old) + 1 {
		n := sort.Search(len(tables), func(j int) bool { return stripeOf(old, tables[j].Lo) > i })
		if i > 0 && before+valueBytesOf(tables[:n]) > share*3/4 {
			edges, before = append(edges, old[i-1]), 0
		}
		divide(tables[:n])
		tables = tables[n:]
	}
	return edges
}

func stripeOf(edges [][]byte, key []byte) int {
	return sort.Search(len(edges), func(i int) bool { return bytes.Compare(key, edges[i]) < 0 })
}

// CutAtStripes makes flushes and compactions end their files at the edges of the stripes.
func (r *Reclaimer) CutAtStripes(po *pebble.Options) {
	usual := po.Experimental.SpanPolicyFunc
	po.Experimental.SpanPolicyFunc = func(start []byte) (pebble.SpanPolicy, []byte, error) {
		policy, end, err := usual(start)
		if edges := r.steady.edges.Load(); edges != nil && end == nil {
			if i := stripeOf(*edges, start); i < len(*edges) {
				end = (*edges)[i]
			}
		}
		return policy, end, err
	}
}

// Debt returns the bytes of garbage for which writes should slow down.
func (r *Reclaimer) Debt() uint64 { return r.steady.debt.Load() }
