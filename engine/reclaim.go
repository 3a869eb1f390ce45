package engine

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/clock"
)

// Reclaiming space (S6). Pebble drops deleted and overwritten rows only when later writes push the newer entries down to them, which
// never happens on a store that is idle or full. So the reclaimer makes passes of three steps:
//
//	Keys    It measures each region (garbage.go), and compacts those with too much garbage. That drops old entries, and with
//	        them their references to values in blob files.
//	Values  It lets Pebble rewrite the blob files with the most garbage (blobfile.go).
//	Files   It waits until Pebble has deleted the old files.
//
// It keeps nothing on disk. A start is followed by a pass, and a store that nobody writes to makes no more.
const (
	// reclaimTick is how often the reclaimer looks whether a pass is due.
	reclaimTick = 5 * time.Second
	// reclaimQuiet is the time without writes after which a pass begins. reclaimEvery is the longest time between two passes
	// while writes go on, and reclaimEveryWhenLow that time while the disk is short of space.
	reclaimQuiet        = 10 * time.Second
	reclaimEvery        = 4 * time.Minute
	reclaimEveryWhenLow = 20 * time.Second
	// censusBudget is how many entries a pass scans in regions that turn out to have little garbage. The next pass goes on
	// with the other regions.
	censusBudget = 4 << 20
	// restPerEntry delays the next pass for each entry of that kind, so that frequent passes take little CPU time.
	restPerEntry = reclaimEvery / censusBudget
	// reclaimPoll is how often a pass looks at the work that Pebble does for it, and reclaimStall how long it waits while none is done.
	reclaimPoll, reclaimStall = 50 * time.Millisecond, 30 * time.Second
	// deletionStall is the time without a deletion after which Pebble is taken to have overlooked the obsolete files.
	deletionStall = 3 * time.Second
)

// tolerance is how much garbage a pass leaves.
type tolerance struct {
	keys   float64 // dead bytes for each live byte of a region
	values float64 // share of the bytes in blob files that no table refers to
	bytes  uint64  // less than this is not worth a compaction
	budget uint64  // see censusBudget; 0: none
}

// hasRoomFor reports whether background work may write so many bytes now. It leaves a quarter of the free space to the log.
func (r *reclaimer) hasRoomFor(bytes uint64) bool {
	free, _, _ := storefs.Usage(r.e.opts.FS, r.e.opts.Dir)
	return bytes <= free/4*3
}

// errViewsKeepFiles says that garbage stays, because the work would only use space up for now.
var errViewsKeepFiles = errors.New("the disk is short of space, and an open view, a backup or a snapshot keeps the old files until it ends")

// mayCopy returns why background work must not copy so many live bytes to new files now, or nil. An open view keeps all files
// of its moment, so each copy then adds to the store. That must not take the disk to a worse level.
func (r *reclaimer) mayCopy(bytes uint64) error {
	if !r.hasRoomFor(bytes) {
		return errNoRoom
	}
	free, total, _ := storefs.Usage(r.e.opts.FS, r.e.opts.Dir)
	keep, critical := r.e.space.Thresholds(total)
	if free < keep {
		keep = critical
	}
	if free-min(bytes, free) < keep && r.e.views.anyOpen() {
		return errViewsKeepFiles
	}
	return nil
}

// toleranceAt returns the tolerance of the passes that nobody has asked for. With enough space a store takes at most
// (1 + 1/8) / (1 - 1/5) = 1.41 times its live bytes after a pass.
func (r *reclaimer) toleranceAt(level SpaceLevel) tolerance {
	t := tolerance{keys: 1.0 / 8, values: 1.0 / 5, bytes: uint64(min(r.e.opts.MemTableBytes/16, reclaimBytes)), budget: r.budget}
	if level != SpaceOK {
		t.keys, t.values = 1.0/32, 1.0/32
	}
	return t
}

// requestedTolerance is that of StartReclaim.
func requestedTolerance() tolerance { return tolerance{keys: 0.01, values: 0.01} }

// ReclaimStep names a step of a pass that reclaims space.
type ReclaimStep string

// The steps, in their order.
const (
	ReclaimWaiting ReclaimStep = "waiting" // for an earlier pass to end
	ReclaimKeys    ReclaimStep = "keys"    // tables are measured and compacted
	ReclaimValues  ReclaimStep = "values"  // blob files are rewritten
	ReclaimFiles   ReclaimStep = "files"   // old files are deleted
	ReclaimDone    ReclaimStep = "done"
)

// ReclaimStatus describes the last pass that StartReclaim has asked for.
type ReclaimStatus struct {
	Step                  ReclaimStep // empty if none was asked for since the engine was opened
	DoneBytes, TotalBytes uint64      // of the step
	UsedBefore            uint64      // bytes of the store when it was asked for
	Err                   error       // why a pass that is done has left garbage
}

// reclaimer is the part of an engine that gives the space of garbage back.
type reclaimer struct {
	e         *Engine
	written   atomic.Bool   // keys have changed since the last tick
	wake      chan struct{} // capacity 1
	compacted chan struct{} // capacity 1
	lines     eventlog.Limiter
	budget    uint64 // censusBudget; tests lower it

	mu struct {
		sync.Mutex
		status    ReclaimStatus
		compacted keyRangeOf // since TakeCompacted
	}

	loop struct { // belongs to run
		level             SpaceLevel
		changed           bool // something was written, or space became short, since the last pass began
		again             bool // the last pass has found garbage, and may have left some
		left              []region
		obsolete          uint64        // obsoleteBytes at the last look
		obsoleteSince     time.Duration // when that last changed
		wrote, ended, due time.Duration // when keys last changed, the last pass ended, and its rest ends
	}
}

func (r *reclaimer) init(e *Engine) {
	r.e, r.wake, r.compacted = e, make(chan struct{}, 1), make(chan struct{}, 1)
	r.budget = censusBudget
	r.written.Store(true) // an earlier run may have left garbage
}

// noteWrite is called for each batch with keys and each ingestion.
func (r *reclaimer) noteWrite() {
	if !r.written.Load() {
		r.written.Store(true)
	}
}

// StartReclaim has the store give back the space of all rows that were deleted or overwritten before the call, down to about 2 %
// of garbage. It returns at once; ReclaimStatus shows the progress.
func (r *reclaimer) StartReclaim() {
	_, used := r.e.DiskStats()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.status = ReclaimStatus{Step: ReclaimWaiting, UsedBefore: used}
	notify(r.wake)
}

// ReclaimStatus returns how far the work of the last StartReclaim is.
func (r *reclaimer) ReclaimStatus() ReclaimStatus {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.status
}

func (r *reclaimer) noteCompacted(keys keyRangeOf) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.compacted = r.mu.compacted.hull(keys)
	notify(r.compacted)
}

// Compacted returns a channel, for one reader, that has a value when TakeCompacted has a range.
func (r *reclaimer) Compacted() <-chan struct{} { return r.compacted }

// TakeCompacted returns a range that covers all garbage that was dropped since the last call, or nils. ApproxBytes has fallen there.
func (r *reclaimer) TakeCompacted() (lo, hi []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	keys := r.mu.compacted
	r.mu.compacted = keyRangeOf{}
	return keys.lo, keys.hi
}

func (r *reclaimer) run(ctx context.Context) {
	for sleep(ctx, clock.UntilAligned(reclaimTick), r.wake) {
		r.poll(ctx)
	}
}

// poll makes a pass if one is due.
func (r *reclaimer) poll(ctx context.Context) {
	l, now := &r.loop, r.e.state.Now()
	level, _, _, _ := r.e.Space()
	if r.written.Swap(false) {
		l.changed, l.wrote = true, now
	}
	l.changed = l.changed || level > l.level
	l.level = level
	r.deleteReleasedFiles()
	p := &reclaimPass{reclaimer: r, tolerance: r.toleranceAt(level), requested: r.takeRequest()}
	quiet := now-l.wrote >= reclaimQuiet
	switch {
	case p.requested:
		p.tolerance = requestedTolerance()
	case !l.changed && !l.again && len(l.left) == 0:
		return
	case level != SpaceOK && now >= min(l.due, l.ended+reclaimEveryWhenLow):
	case l.changed && quiet && now >= l.due:
	case now-l.ended < reclaimEvery:
		return
	}
	if !l.changed && !p.requested {
		p.regions = l.left
	} else {
		p.resumed = l.left
	}
	p.shortenLog = p.requested || quiet || level != SpaceOK

	_, before := r.e.DiskStats()
	compactions := r.e.db.Metrics().Compact.Count
	err := p.run(ctx)
	// Garbage that no compaction has touched, as in a table of the local space with nothing above it, would stay the next time too.
	l.again = err != nil || p.found && r.e.db.Metrics().Compact.Count != compactions
	l.changed, l.left = p.postponed, p.regions
	l.ended = r.e.state.Now()
	l.due = l.ended + time.Duration(p.scanned)*restPerEntry
	if p.large {
		l.due = l.ended + reclaimEvery // each of its passes flushes
	}
	if errors.Is(err, errNoRoom) || errors.Is(err, errViewsKeepFiles) || errors.Is(err, ErrCorrupt) {
		l.due = max(l.due, l.ended+reclaimEveryWhenLow)
	}
	p.report(func(s *ReclaimStatus) { s.Step, s.DoneBytes, s.TotalBytes, s.Err = ReclaimDone, 0, 0, err })
	if ctx.Err() != nil {
		return
	}
	if _, after := r.e.DiskStats(); p.found && after < before {
		r.e.metrics.reclaimedBytes.Add(float64(before - after))
		r.e.events.Log(slog.LevelInfo, "reclaimed the space of deleted and overwritten rows", slog.Uint64("bytes", before-after),
			slog.Duration("took", l.ended-now))
	}
	if err != nil {
		r.lines.Log(r.e.events, slog.LevelWarn, "the space of some deleted and overwritten rows cannot be reclaimed now", err)
	}
}

// obsoleteBytes returns the size of the files that no reader needs any more.
func (r *reclaimer) obsoleteBytes() uint64 {
	m := r.e.db.Metrics()
	return m.Table.ObsoleteSize + m.BlobFiles.ObsoleteSize
}

// deleteReleasedFiles has Pebble delete the files that a view has kept. Pebble does not look for them when the view is closed,
// but only after its next flush or compaction, which an idle store never makes.
func (r *reclaimer) deleteReleasedFiles() {
	l, now := &r.loop, r.e.state.Now()
	if obsolete := r.obsoleteBytes(); obsolete != l.obsolete {
		l.obsolete, l.obsoleteSince = obsolete, now
	}
	if l.obsolete == 0 || now-l.obsoleteSince < deletionStall {
		return
	}
	l.obsoleteSince = now
	if r.e.checkpoints.FlushesAreBehind() || !r.hasRoomFor(r.e.db.Metrics().WAL.Size) {
		return
	}
	if err := r.e.flushes.Flush(); err != nil && !r.e.state.IsClosing() {
		r.lines.Log(r.e.events, slog.LevelWarn, "files that a view has kept cannot be deleted now", err)
	}
}

func (r *reclaimer) takeRequest() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.mu.status.Step != ReclaimWaiting {
		return false
	}
	r.mu.status.Step = ReclaimKeys
	return true
}

// reclaimPass is one pass of the reclaimer.
type reclaimPass struct {
	*reclaimer
	tolerance  tolerance
	requested  bool
	shortenLog bool // few writes are expected, so the segments of the write-ahead log are given back too

	regions   []region // that are still to be measured; empty at the start: all
	resumed   []region // that earlier passes have left; they are measured too if this pass cannot finish its own
	postponed bool     // it has left some of its own regions for those, so a later pass has to list them again
	scanned   uint64   // entries in regions that were left as they are
	large     bool     // the store is too large to be scanned as a whole
	found     bool     // too much garbage
}

// report changes the status, unless nobody has asked for this pass or a newer request waits.
func (p *reclaimPass) report(change func(*ReclaimStatus)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.requested && p.mu.status.Step != ReclaimWaiting {
		change(&p.mu.status)
	}
}

func (p *reclaimPass) progress(step ReclaimStep, done, total uint64) {
	p.report(func(s *ReclaimStatus) { s.Step, s.DoneBytes, s.TotalBytes = step, min(done, total), total })
}

// run does all that it can, and returns the first error of each step.
func (p *reclaimPass) run(ctx context.Context) error {
	var err error
	if p.requested { // it moves Raft entries to the tables, so it comes before those are measured
		err = p.flush()
	}
	err = errors.Join(err, p.compactRegions(ctx))
	if len(p.regions) > 0 && len(p.resumed) > 0 && !errors.Is(err, errBusy) {
		// While writes go on, the same regions may come first in every pass, and the others would never be measured.
		p.regions, p.postponed = p.resumed, true
		p.tolerance.budget += p.scanned
		err = errors.Join(err, p.compactRegions(ctx))
	}
	err = errors.Join(err, p.rewriteValues(ctx))
	if ctx.Err() != nil || !p.found && !p.requested {
		return err
	}
	if p.shortenLog && !p.requested {
		err = errors.Join(err, p.flush())
	}
	p.awaitDeletions(ctx)
	return err
}

// flush writes the memtables to tables, if they fit on the disk.
func (p *reclaimPass) flush() error {
	e := p.e
	unflushed := e.db.Metrics().WAL.Size
	if _, logged := e.wal.Usage(); p.shortenLog && e.hasRoomFor(unflushed+logged) {
		return e.checkpoints.FlushAll()
	}
	if !e.hasRoomFor(unflushed) {
		return errNoRoom
	}
	return e.flushes.Flush()
}

// plan lists the regions. A store that is too large to be scanned as a whole leaves out those without a sign of garbage.
func (p *reclaimPass) plan() error {
	list := func() (entries float64, err error) {
		inv, err := takeInventory(p.e.db)
		if err == nil {
			p.regions = regionsOf(inv, uint64(p.e.opts.tableBytes()))
		}
		for i := range p.regions {
			entries += p.regions[i].entries
		}
		return entries, err
	}
	entries, err := list()
	if err != nil || p.tolerance.budget == 0 || entries <= float64(p.tolerance.budget) {
		return err
	}
	p.large = true
	if err := p.flush(); err != nil { // only tables give such signs
		return err
	}
	_, err = list()
	p.regions = slices.DeleteFunc(p.regions, func(r region) bool { return r.suspected() == 0 })
	return err
}

func (p *reclaimPass) compactRegions(ctx context.Context) (failure error) {
	if len(p.regions) == 0 {
		failure = p.plan()
	}
	var done, total float64
	for i := range p.regions {
		total += p.regions[i].bytes
	}
	for len(p.regions) > 0 && ctx.Err() == nil && (p.tolerance.budget == 0 || p.scanned < p.tolerance.budget) {
		p.progress(ReclaimKeys, uint64(done), uint64(total))
		r := p.regions[0]
		p.regions, done = p.regions[1:], done+r.bytes
		err := p.compactRegion(ctx, r.keyRangeOf)
		if failure = cmp.Or(failure, err); errors.Is(err, errBusy) {
			break
		}
	}
	return cmp.Or(failure, ctx.Err())
}

// compactRegion compacts a range if it has too much garbage.
func (p *reclaimPass) compactRegion(ctx context.Context, r keyRangeOf) error {
	e := p.e
	inv, err := takeInventory(e.db)
	if err != nil {
		return err
	}
	c, err := takeCensus(ctx, e.db, inv, r)
	p.scanned += c.entries
	if err != nil {
		return err
	}
	wastes := func(t listedTable) bool { return t.overlaps(r) && layout.IsDataKey(t.lo) && t.wastes(p.tolerance.keys) }
	if !p.tooMuch(c) && !slices.ContainsFunc(inv.tables, wastes) {
		return nil
	}
	if name := e.damage.damagedTableIn(inv, r); name != "" {
		return storeerr.Damage(errors.New("file " + name + " cannot be compacted until a restart has rewritten it"))
	}
	if err := p.mayCompact(ctx, inv, r, c); err != nil {
		return err
	}
	p.found, p.scanned = true, p.scanned-c.entries
	err = e.mover.rewrite(ctx, r, func(t *listedTable) bool {
		if wastes(*t) {
			return true
		}
		own, err := takeCensus(ctx, e.db, inv, t.keyRangeOf) // it may hold entries that a view needed when it was written
		return err == nil && p.tooMuch(own)
	})
	p.noteCompacted(r)
	return err
}

// mayCompact returns why the disk cannot take a compaction of a range now, or nil. c is the census of the range.
func (p *reclaimPass) mayCompact(ctx context.Context, inv *inventory, r keyRangeOf, c census) (err error) {
	inputs, bottom := inputsOf(inv, r)
	unflushed := p.e.db.Metrics().WAL.Size
	if p.mayCopy(roomToCompact(inputs, bottom, math.MaxUint64)+unflushed) == nil {
		return nil
	}
	if !r.contains(bottom) { // the room may still do for what is live
		if c, err = takeCensus(ctx, p.e.db, inv, bottom); err != nil {
			return err
		}
		p.scanned += c.entries
	}
	need := roomToCompact(inputs, bottom, c.inline) + unflushed
	if p.mayCopy(need) != nil {
		p.awaitDeletions(ctx)
	}
	return p.mayCopy(need)
}

func (p *reclaimPass) tooMuch(c census) bool {
	return c.dead > p.tolerance.bytes && float64(c.dead) > p.tolerance.keys*float64(c.live)
}

// excessValues returns how many bytes of garbage the blob files have to lose, and the size of those files.
func (p *reclaimPass) excessValues() (excess, fileBytes uint64) {
	b := p.e.db.Metrics().BlobFiles
	allowed := uint64(float64(b.ReferencedValueSize) / (1 - p.tolerance.values))
	return b.ValueSize - min(allowed, b.ValueSize), b.LiveSize
}

// errDamagedValues says why garbage is left in blob files.
var errDamagedValues = errors.New("a file of values is damaged, and keeps its space until it is repaired")

func (p *reclaimPass) rewriteValues(ctx context.Context) error {
	e := p.e
	total, fileBytes := p.excessValues()
	if total <= p.tolerance.bytes || ctx.Err() != nil {
		return nil
	}
	p.progress(ReclaimValues, 0, total)
	if e.damage.hasDamagedValues() {
		err := p.evacuateValues(ctx)
		if excess, _ := p.excessValues(); err == nil && excess > 1 && p.requested {
			return errDamagedValues
		}
		return err
	}
	p.found = true
	// The budget ends the step on a store that makes garbage as fast as it is dropped.
	e.blobRewrites.allow(p.tolerance.values, fileBytes)
	defer e.blobRewrites.allow(0, 0)
	if err := p.flush(); err != nil { // Pebble looks for work at the end of a flush
		return err
	}
	for last, active := total, e.state.Now(); ; {
		running, allowed, err := e.blobRewrites.state()
		excess, _ := p.excessValues()
		p.progress(ReclaimValues, total-min(excess, total), total)
		switch {
		case running || excess < last:
			active = e.state.Now()
		case excess <= 1 || !allowed: // Pebble may round the other way
			return err
		case e.damage.hasDamagedValues(): // Pebble begins no more rewrites
			return errDamagedValues
		case e.state.Now()-active > reclaimStall:
			return errBusy
		}
		if last = excess; !sleep(ctx, reclaimPoll, nil) {
			return ctx.Err()
		}
	}
}

// evacuateValues takes the place of Pebble's rewrites while a blob file is damaged, since Pebble would pick that file again and
// again. The damage lasts if the only replica of a shard has lost rows.
func (p *reclaimPass) evacuateValues(ctx context.Context) error {
	e := p.e
	inv, err := takeInventory(e.db)
	if err != nil {
		return err
	}
	blobs := slices.DeleteFunc(slices.Clone(inv.blobs), func(b listedBlob) bool {
		return e.damage.isDamagedBlob(b.file) || b.liveShare() >= 1-p.tolerance.values
	})
	if len(blobs) == 0 {
		return nil
	}
	slices.SortFunc(blobs, func(a, b listedBlob) int { return cmp.Compare(a.liveShare(), b.liveShare()) })
	n := 0
	for need := uint64(0); n < len(blobs); n++ {
		need += blobs[n].liveBytes()
		if err = p.mayCopy(need); err != nil {
			break
		}
	}
	if n == 0 {
		return err
	}
	p.found = true
	return e.mover.evacuate(ctx, inv, blobs[:n], func([]byte) {}) // the repairer hears of a file in which a read fails
}

// awaitDeletions waits for the files that no reader needs any more. Pebble paces their deletion.
func (p *reclaimPass) awaitDeletions(ctx context.Context) {
	total := p.obsoleteBytes()
	for left, end := total, p.e.state.Now()+reclaimStall; left > 0 && p.e.state.Now() < end; left = p.obsoleteBytes() {
		p.deleteReleasedFiles()
		if len(p.regions) == 0 {
			p.progress(ReclaimFiles, total-min(left, total), total)
		}
		if !sleep(ctx, reclaimPoll, nil) {
			return
		}
	}
}
