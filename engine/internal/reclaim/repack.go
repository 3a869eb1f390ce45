package reclaim

import (
	"context"
	"errors"
	"log/slog"
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/space"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/freespace"
)

// Overwrites can fill the blob files with garbage long before a pass is due. So the Reclaimer also checks the garbage after each
// flush. If there is too much, it repacks: it compacts a range and copies its values in key order, which makes scans cheap too.
//
// A blob file is freed only when all its values have been copied, and a flush has values from everywhere. The keys are therefore
// divided into a few stripes, and flushes and compactions end their files at the edges. A repack takes the stripe where it frees the
// most for each copied byte. Under uniform writes the stripes take turns, and each has twice the mean garbage when its turn comes.
//
// Files cross the edges if they are older than these, or were written while files were not cut (stripes.go). A repack
// does not count on freeing such files. If no stripe is worth a repack, the garbage makes a pass due instead.
const (
	// repackFrom is the ratio of garbage to live values from which stripes are repacked, and usualGarbage the ratio at which the repacks
	// keep up with uniform overwrites.
	repackFrom, usualGarbage = 0.25, 0.36
	// overdueFrom is the ratio from which writes slow down for a repack, or a pass begins.
	overdueFrom = 0.6
	// mostGarbage is what usualGarbage rises to on a mostly empty disk, and the other two ratios rise with it. Repacks then copy half a
	// byte for each byte that is written, instead of 1.4 bytes.
	mostGarbage = 1.0
	// garbagePerRoom is the fraction of the free space that the usual garbage may fill when the ratios rise.
	garbagePerRoom = 0.25
	// leastGain is the least that a repack must free for each byte that it copies.
	leastGain = 1.0 / 6
	// leastScale is the size, in memtables, to which the ratios apply in a smaller store. Most blob files of a small store soon
	// become garbage as a whole.
	leastScale = 40
	// stripes is about the number of stripes. Each adds two files to a flush.
	stripes = 12
	// largestStripe is the largest fraction of a store that a repack copies. Without edges, the whole store is one stripe.
	largestStripe = 0.25
	// mostCredit is the fraction of usage.scale that may be saved up as credit. A failed attempt to repack costs as much.
	mostCredit = 0.25 / stripes
	// stripedFrom is the size of the values, in memtables, from which a store has stripes.
	stripedFrom = 4
	// stepMemTables bounds one compaction of a repack, for which other compactions may have to wait. Each step forces a flush.
	stepMemTables = 12
)

// These errors say why sortValues has not begun.
var (
	errSortLater  = errors.New("values must not be copied now")
	errUnsortable = errors.New("the range has no tables, or a damaged one")
)

// repacker is the state of the repacks.
type repacker struct {
	wake  chan struct{}
	cuts  atomic.Pointer[edges] // nil while files are not cut
	step  atomic.Pointer[edges] // the bounds of the running steps of a repack, or nil
	began atomic.Uint64         // usage.flushed at the start of the running series of repacks; 0 if there is none

	// Owned by the goroutine that calls Repack and Poll.
	edges       edges
	flushed     uint64  // usage.flushed at the last check
	saved       bool    // the file has these edges
	checked     usage   // when the edges were last checked
	overwritten bool    // between the last two checks, enough writes have replaced values that repacks will begin
	ended       uint64  // usage.flushed at the end of the last repack
	credit      float64 // bytes that may be copied; a repack may overdraw it
	left        stripe  // what an interrupted repack has still to do; Hi is nil if there is none
	freed       float64 // bytes that repacks have added to Config.Reclaimed since the last pass began
	repacked    bool    // since the last pass
}

// usage describes the blob files of a store. Live and garbage are uncompressed bytes of values.
type usage struct {
	live, garbage float64
	slack         float64 // the factor by which free space raises the ratios of garbage; at least 1
	scale         float64 // what the ratios apply to: live, or leastScale memtables, times slack
	hiding        float64 // fraction of the values above the last level that are assumed to hide older ones
	expansion     float64 // uncompressed bytes for each byte on disk
	flushed       uint64  // size of the blob files of all flushes so far
}

// usageOf estimates the garbage. An overwritten value counts as referenced until a compaction meets both entries. A store with much
// known garbage is being overwritten, so its upper levels are assumed to hide up to as much again.
func (r *Reclaimer) usageOf(m *pebble.Metrics) usage {
	b := &m.BlobFiles
	u := usage{flushed: m.Levels[0].BlobBytesFlushed, expansion: float64(max(b.ValueSize, 1)) / float64(max(b.LiveSize, 1))}
	var upper float64
	for i := range lsm.LastLevel {
		upper += float64(m.Levels[i].EstimatedReferencesSize) * u.expansion
	}
	referenced := float64(b.ReferencedValueSize)
	known := max(float64(b.ValueSize)-referenced, 0)
	hidden := min(upper, known, referenced/2)
	u.live, u.garbage, u.hiding = referenced-hidden, known+hidden, hidden/max(upper, 1)
	size := max(u.live, float64(leastScale*r.MemTableBytes))
	u.slack = max(r.affordableGarbage(u, size)/usualGarbage, 1)
	u.scale = size * u.slack
	return u
}

// affordableGarbage returns the ratio of garbage that the store has the space and the files for. The garbage itself counts as free space,
// so that the ratio does not fall as the garbage grows.
func (r *Reclaimer) affordableGarbage(u usage, size float64) float64 {
	room := r.knownRoom.Load()
	if room == 0 {
		return 0
	}
	bySpace := garbagePerRoom * (float64(room)*u.expansion + u.garbage) / size
	// Between two repacks of a stripe, the writes add up to twice the mean garbage, and each flush adds a blob file to the stripe.
	byFiles := float64(r.MostBlobDepth) * float64(r.FlushBytes()) / (2 * size)
	return min(bySpace, byFiles, mostGarbage)
}

// copiesPerWrite returns how many bytes are repacked for each flushed byte. At usualGarbage, a repack frees twice that ratio for each
// byte. The pace rises gradually, so that writes do not slow down all at once. A large deletion is left to the passes.
func (u usage) copiesPerWrite() float64 {
	urgency := min(u.garbage/u.scale, overdueFrom) / usualGarbage
	return urgency * urgency / (2 * usualGarbage * u.slack)
}

// workers returns how many steps of a repack run at once. One core limits the rate of updates on a large machine. At that limit,
// the garbage rises above the usual ratio, and more workers join before writes must slow down. They leave half of the compactions to Pebble.
func (r *Reclaimer) workers(u usage) int {
	behind := min(max((u.garbage/u.scale-usualGarbage)/(overdueFrom-usualGarbage), 0), 1)
	return max(int(math.Ceil(behind*float64(r.MaxCompactions/2))), 1)
}

// NoteFlush must be called after each flush. It does not block.
func (r *Reclaimer) NoteFlush() { ctxutil.Poke(r.repacker.wake) }

// Follow must be called with Pebble's metrics after each flush.
func (r *Reclaimer) Follow(m *pebble.Metrics) {
	u := r.usageOf(m)
	large := u.live >= float64(leastScale*r.MemTableBytes) // in a small store, one compaction frees the files whose values it copies
	r.Rewrites.setSlack(u.slack, int(r.MostBlobDepth))
	r.Rewrites.overdue.Store(large && u.garbage > overdueFrom*u.scale)
}

// Debt returns the bytes of garbage for which writes should slow down. Only what was flushed while repacks have run without a
// break counts, so garbage that cannot be repacked slows nobody.
func (r *Reclaimer) Debt(m *pebble.Metrics) uint64 {
	u, began := r.usageOf(m), r.repacker.began.Load()
	excess := u.garbage - overdueFrom*u.scale
	if began == 0 || excess <= 0 || u.flushed < began {
		return 0
	}
	return min(u.flushed-began, uint64(excess/u.expansion))
}

// Repack repacks one stripe if the recent writes call for it, and reports whether it has done so. Only the goroutine that calls Poll
// may call it.
func (r *Reclaimer) Repack(ctx context.Context) bool {
	s, m := &r.repacker, r.DB.Metrics()
	if m.Levels[0].BlobBytesFlushed != s.flushed {
		r.room() // updates knownRoom
		u := r.usageOf(m)
		s.credit = min(s.credit+u.copiesPerWrite()*float64(u.flushed-s.flushed)*u.expansion, mostCredit*u.scale)
		s.flushed = u.flushed
		r.planCuts(ctx, u, int64(m.BlobFiles.LiveCount))
		if s.credit > 0 && u.garbage >= repackFrom*u.scale {
			s.began.CompareAndSwap(0, u.flushed)
			if r.repackBest(ctx, u) {
				ctxutil.Poke(s.wake) // the next call continues or ends the series
				return true
			}
		}
	}
	s.began.Store(0)
	return false
}

// maySort reports whether values may be copied outside of a pass.
func (r *Reclaimer) maySort(ctx context.Context) bool {
	return ctx.Err() == nil && r.Level() == space.SpaceOK && r.viewRoom() > 0 && !r.Damage.HasDamagedBlobs() &&
		r.Status().Step != ReclaimWaiting
}

// viewRoom returns how many more bytes of files may be replaced for the open views to keep. A store that sends Raft snapshots or takes a
// backup has views for hours, so repacks cannot wait for them to close. But a view keeps the old files, and a repack then takes space
// instead of freeing it. So the kept files may reach only half of the space above the margin, and half of the limit that ends a view.
func (r *Reclaimer) viewRoom() uint64 {
	if !r.ViewsOpen() {
		return math.MaxUint64
	}
	most := min(r.Space.Room(freespace.Optional), r.ViewsMayKeep()) / 2
	return most - min(most, r.Space.Replaced())
}

// repackBest finishes an interrupted repack or else repacks the stripe that gains most, and reports whether it has done so.
func (r *Reclaimer) repackBest(ctx context.Context, u usage) bool {
	s := &r.repacker
	if !r.maySort(ctx) {
		return false
	}
	if s.left.Hi == nil {
		s.left = r.bestStripe(u)
	}
	if s.left.Hi == nil || !r.repackLeft(ctx, u) {
		s.credit = min(s.credit, -mostCredit*u.scale) // listing all tables is too costly to repeat after each flush
		return false
	}
	freed := max(s.left.own-s.left.live, 0) / u.expansion
	r.Reclaimed.Add(freed)
	s.freed += freed
	s.left, s.repacked, s.ended = stripe{}, true, r.usageOf(r.DB.Metrics()).flushed
	return true
}

// bestStripe returns the stripe that gains most, with its steps. Hi is nil if no stripe is worth a repack and fits on the disk.
func (r *Reclaimer) bestStripe(u usage) (best stripe) {
	inv, err := lsm.Take(r.DB)
	if err != nil {
		return best
	}
	mostCopied := min(largestStripe*u.scale/u.slack, float64(r.room()+r.Space.Replaced())/2*u.expansion)
	mostReplaced := float64(r.viewRoom()) * u.expansion
	for _, c := range r.repacker.edges.survey(inv, u.hiding) {
		if c.live <= mostCopied && c.own <= mostReplaced && c.gain() >= max(leastGain, best.gain()) {
			best = c
		}
	}
	if best.Hi != nil {
		best.divide(lastLevelIn(inv, best.Range), uint64(stepMemTables*r.FlushBytes()))
	}
	return best
}

// repackLeft sorts the remaining steps of repacker.left, and reports whether it has done all. Each step is charged to the credit.
func (r *Reclaimer) repackLeft(ctx context.Context, u usage) bool {
	s := &r.repacker
	s.credit = max(s.credit, 0)
	for len(s.left.steps) > 0 {
		if s.left.own/u.expansion > float64(r.viewRoom()) { // the last step replaces all blob files of the stripe at once
			return false
		}
		// Neighbouring steps share tables of the upper levels, and would wait for each other. So each worker takes another part of the stripe.
		steps := s.left.steps
		round := make([]lsm.Range, min(r.workers(u), len(steps)))
		indexOf := func(worker int) int { return worker * len(steps) / len(round) }
		for i := range round {
			round[i] = steps[indexOf(i)].Range
		}
		errs := r.sortSteps(ctx, round)
		for i, err := range slices.Backward(errs) {
			switch at := indexOf(i); {
			case err == nil:
				s.credit -= s.left.steps[at].live
				s.left.steps = slices.Delete(s.left.steps, at, at+1)
			case !errors.Is(err, errSortLater) && !errors.Is(err, errBusy):
				s.left = stripe{}
				return false
			}
		}
		if errors.Join(errs...) != nil {
			return false
		}
	}
	return true
}

// sortSteps calls sortValues concurrently for ascending, disjoint ranges. Meanwhile, new files end at their bounds. A table that crossed
// them on its way down would make a step copy the values of its neighbours too.
func (r *Reclaimer) sortSteps(ctx context.Context, ranges []lsm.Range) []error {
	var bounds edges
	for _, keys := range ranges {
		bounds = append(bounds, keys.Lo, keys.Hi)
	}
	r.repacker.step.Store(&bounds)
	defer r.repacker.step.Store(nil)
	errs := make([]error, len(ranges))
	var workers sync.WaitGroup
	for i, keys := range ranges {
		workers.Go(func() { errs[i] = r.sortValues(ctx, keys) })
	}
	workers.Wait()
	return errs
}

// sortStep is sortSteps for one range.
func (r *Reclaimer) sortStep(ctx context.Context, keys lsm.Range) error {
	return r.sortSteps(ctx, []lsm.Range{keys})[0]
}

// sortValues compacts a range and copies its values in key order. It returns errSortLater if that is not safe now.
func (r *Reclaimer) sortValues(ctx context.Context, keys lsm.Range) error {
	if !r.maySort(ctx) {
		return errSortLater
	}
	inv, err := lsm.TakeWithin(r.DB, keys)
	if err != nil {
		return err
	}
	// Pebble includes the end of a range, and would compact the table that begins there too.
	var asked lsm.Range
	for i := range inv.Tables {
		if t := &inv.Tables[i]; keys.Contains(t.Range) || t.LastLevel {
			asked = asked.Hull(t.Range)
		}
	}
	if asked.Hi == nil {
		return errUnsortable
	}
	bottom, err := r.checkSort(asked)
	if err != nil {
		return err
	}
	r.deferrable.Add(1)
	defer r.deferrable.Add(-1)
	defer r.Rewrites.sortWithin(bottom.Hull(keys))()
	err = r.rewrite(ctx, asked, func(t *lsm.Table) bool { return t.HasBlobs || r.isSmallTable(t) || r.isSmallIngested(t) })
	r.noteCompacted(asked)
	if err != nil && ctx.Err() == nil {
		r.lines.Log(r.Events, slog.LevelWarn, "cannot copy values into key order", err)
	}
	return err
}

// checkSort returns the keys that a compaction of a range rewrites in the last level, or an error if it must not copy them.
func (r *Reclaimer) checkSort(keys lsm.Range) (bottom lsm.Range, err error) {
	inputs, bottom, err := inputsOf(r.DB, keys)
	if err != nil {
		return bottom, err
	}
	inv, err := lsm.TakeWithin(r.DB, bottom)
	if err != nil {
		return bottom, err
	}
	if r.Damage.TableIn(inv, bottom) != "" {
		return bottom, errUnsortable
	}
	size := sizeOf(inputs)
	fits := size <= r.viewRoom() && r.checkReaders(size, size) == nil
	if !fits || r.Space.Check(freespace.Deferrable, 2*size) != nil { // half is left to new writes
		return bottom, errSortLater
	}
	return bottom, nil
}

// stripe has what a repack would copy and delete, in uncompressed bytes of values.
type stripe struct {
	lsm.Range
	live float64
	own  float64 // the blob files to which no other stripe refers
	rest float64 // the tables themselves, which a repack copies too

	steps []step // still to be sorted, in key order
}

// step is the part of a stripe that one compaction sorts.
type step struct {
	lsm.Range
	live float64
}

// divide plans steps of at most stepBytes, or of one table. tables are those of the stripe in the last level.
func (s *stripe) divide(tables []lsm.Table, stepBytes uint64) {
	livePerByte := s.live / float64(max(sizeOf(tables), 1))
	rest, size := step{s.Range, s.live}, uint64(0)
	for i := range tables {
		next := sizeOf(tables[i : i+1])
		if size > 0 && size+next > stepBytes {
			done := step{lsm.Range{Lo: rest.Lo, Hi: tables[i].Lo}, livePerByte * float64(size)}
			s.steps = append(s.steps, done)
			rest.Lo, rest.live, size = done.Hi, rest.live-done.live, 0
		}
		size += next
	}
	s.steps = append(s.steps, rest)
}

func (s stripe) gain() float64 { return (s.own - s.live) / max(s.live+s.rest, 1) }

// survey measures all stripes. See usage for hiding.
func (e edges) survey(inv *lsm.Inventory, hiding float64) []stripe {
	all := make([]stripe, len(e)+1)
	for i := range all {
		all[i].Range = e.keysOf(i)
	}
	owners := make(map[uint64]*stripe, len(inv.Blobs)) // nil for a file that may cross an edge
	for i := range inv.Tables {
		t := &inv.Tables[i]
		if !layout.IsDataKey(t.Lo) {
			continue
		}
		s, weight := &all[e.stripeOf(t.Lo)], 1-hiding
		if t.LastLevel {
			weight = 1
		}
		s.rest += float64(t.Bytes)
		inside := s.Contains(t.Range)
		for id, size := range t.References {
			s.live += weight * float64(size)
			if owner, seen := owners[id]; inside && (!seen || owner == s) {
				owners[id] = s
			} else {
				owners[id] = nil
			}
		}
	}
	for _, b := range inv.Blobs {
		if s := owners[b.ID]; s != nil {
			s.own += float64(b.Values)
		}
	}
	return all
}

func allData() lsm.Range { return lsm.Range{Lo: []byte{layout.DataStart}, Hi: []byte{layout.DataEnd}} }

func lastLevelIn(inv *lsm.Inventory, keys lsm.Range) []lsm.Table {
	return slices.DeleteFunc(slices.Clone(inv.Tables), func(t lsm.Table) bool { return !t.LastLevel || !t.Overlaps(keys) })
}

// sizeOf returns the disk space of tables and their values.
func sizeOf(tables []lsm.Table) (sum uint64) {
	for i := range tables {
		sum += tables[i].Bytes + tables[i].ValueBytes
	}
	return sum
}
