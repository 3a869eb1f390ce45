package reclaim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/space"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/freespace"
)

// tolerance is how much garbage a pass leaves.
type tolerance struct {
	keys   float64 // dead bytes for each live byte of a region
	values float64 // fraction of the bytes in blob files that no table refers to
	bytes  uint64  // less garbage than this is not worth a compaction
	budget uint64  // see censusBudget; 0 means no limit
}

// toleranceAt returns the tolerance of automatic passes. With enough free space, a store takes at most
// (1 + 1/8) / (1 - 1/5) = 1.41 times its live bytes after a pass.
func (r *Reclaimer) toleranceAt(level space.SpaceLevel) tolerance {
	t := tolerance{keys: 1.0 / 8, values: 1.0 / 5, bytes: uint64(min(r.MemTableBytes/16, minBytes)), budget: r.budget}
	if level != space.SpaceOK {
		t.keys, t.values = 1.0/32, 1.0/32
	}
	return t
}

// pass is the state of one pass.
type pass struct {
	*Reclaimer
	tolerance  tolerance
	requested  bool
	departed   uint64 // bytes of removed replicas, which the pass frees whatever its tolerance
	repacks    bool   // heavy overwrites have ended, so the pass first repacks all stripes that are worth it
	yields     bool   // space is not pressing, so it pauses during a census if the governor says so
	shortenLog bool   // few writes are expected, so the segments of the write-ahead log are freed too

	regions   []region // still to be measured; if empty at the start, the pass lists all regions
	resumed   []region // left by earlier passes; measured too if this pass cannot finish its own regions
	postponed bool     // the pass has dropped some of its own regions in favour of resumed, so a later pass must list them again
	scanned   uint64   // entries in regions that were not compacted
	large     bool     // the store is too large to be scanned as a whole
	found     bool     // the pass has found too much garbage
}

// report changes the status if this pass was requested and no newer request is waiting.
func (p *pass) report(change func(*ReclaimStatus)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.requested && p.mu.status.Step != ReclaimWaiting {
		change(&p.mu.status)
	}
}

func (p *pass) progress(step ReclaimStep, done, total uint64) {
	p.report(func(s *ReclaimStatus) { s.Step, s.DoneBytes, s.TotalBytes = step, min(done, total), total })
}

// run carries out all steps even if some fail, and returns the first error of each step.
func (p *pass) run(ctx context.Context) error {
	if p.yields {
		p.deferrable.Add(1)
		defer p.deferrable.Add(-1)
	}
	var err error
	if p.requested { // the flush moves Raft entries into tables, so it comes before the tables are measured
		err = p.flush()
	}
	for n := 0; p.repacks && n <= len(p.repacker.edges) && p.repackBest(ctx, p.usageOf(p.DB.Metrics())); n++ {
		p.found = true
	}
	err = errors.Join(err, p.compactRegions(ctx))
	if len(p.regions) > 0 && len(p.resumed) > 0 && !errors.Is(err, errBusy) {
		// While writes go on, the same regions may come first in every pass, and the others would never be measured.
		p.regions, p.postponed = p.resumed, true
		p.tolerance.budget += p.scanned
		err = errors.Join(err, p.compactRegions(ctx))
	}
	p.tolerateLessAfterDepartures()
	rewriteErr := p.rewriteValues(ctx)
	merged := p.mergeFiles(ctx, !p.requested) // after the rewrites, which make files small
	if merged && p.requested && rewriteErr == nil {
		rewriteErr = p.rewriteValues(ctx)
	}
	err = errors.Join(err, rewriteErr)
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
func (p *pass) flush() error {
	unflushed := p.DB.Metrics().WAL.Size
	if all := unflushed + p.LogBytes(); p.shortenLog && p.checkReaders(all, 0) == nil && p.Space.Check(freespace.Compaction, all) == nil {
		return p.FlushAll()
	}
	if !p.mayFlush() {
		return ErrNoSpace
	}
	return p.Flush()
}

// plan lists the regions. If the store is too large to be scanned as a whole, it leaves out the regions without a sign of garbage.
func (p *pass) plan() error {
	list := func() (entries float64, err error) {
		inv, err := lsm.Take(p.DB)
		if err == nil {
			p.regions = regionsOf(inv, uint64(p.TableBytes), nil)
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
	if err := p.flush(); err != nil { // the estimates come only from tables
		return err
	}
	_, err = list()
	p.regions = slices.DeleteFunc(p.regions, func(r region) bool { return r.suspected() == 0 })
	return err
}

func (p *pass) compactRegions(ctx context.Context) (failure error) {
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
		err := p.compactRegion(ctx, r.Range)
		if failure = cmp.Or(failure, err); errors.Is(err, errBusy) {
			break
		}
		if !p.requested { // a pass can take minutes
			p.Repack(ctx)
		}
	}
	return cmp.Or(failure, ctx.Err())
}

// compactRegion compacts a range if it has too much garbage.
func (p *pass) compactRegion(ctx context.Context, r lsm.Range) error {
	inv, err := lsm.TakeWithin(p.DB, r)
	if err != nil {
		return err
	}
	c, err := p.takeCensus(ctx, r)
	p.scanned += c.entries
	if err != nil {
		return err
	}
	wastes := func(t lsm.Table) bool { return layout.IsDataKey(t.Lo) && wastesFile(&t, p.tolerance.keys) }
	if !p.tooMuch(c) && !slices.ContainsFunc(inv.Tables, wastes) {
		return nil
	}
	if name := p.Damage.TableIn(inv, r); name != "" {
		return storeerr.Damage(fmt.Errorf("file %s cannot be compacted until a restart has rewritten it", name))
	}
	if err := p.checkCompact(ctx, r, c); err != nil {
		return err
	}
	p.found, p.scanned = true, p.scanned-c.entries
	err = p.rewrite(ctx, r, func(t *lsm.Table) bool {
		if wastes(*t) {
			return true
		}
		own, err := p.takeCensus(ctx, t.Range) // the table may hold old entries that a view once needed
		return err == nil && p.tooMuch(own)
	})
	p.noteCompacted(r)
	return err
}

// checkCompact returns an error if the disk has too little space for a compaction of r. c is the census of r.
func (p *pass) checkCompact(ctx context.Context, r lsm.Range, c census) error {
	inputs, bottom, err := inputsOf(p.DB, r)
	if err != nil {
		return err
	}
	unflushed := p.DB.Metrics().WAL.Size
	most := spaceToCompact(inputs, bottom, math.MaxUint64) + unflushed // which the compaction reserves
	if err := p.checkReaders(most, sizeOf(inputs)); err != nil {
		return err
	}
	if p.checkCopy(most) == nil {
		return nil
	}
	if !r.Contains(bottom) { // the free space may still be enough for the live rows
		if c, err = p.takeCensus(ctx, bottom); err != nil {
			return err
		}
		p.scanned += c.entries
	}
	need := spaceToCompact(inputs, bottom, c.inline) + unflushed
	if p.checkCopy(need) != nil {
		p.awaitDeletions(ctx)
	}
	return p.checkCopy(need)
}

func (p *pass) tooMuch(c census) bool {
	tolerated := p.tolerance.keys
	if p.departed > 0 && c.deletesRange { // a removed replica may be a small part of its region
		tolerated = min(tolerated, leftAfterDepartures)
	}
	return c.dead > p.tolerance.bytes && float64(c.dead) > tolerated*float64(c.live)
}

// excessValues returns how many bytes of garbage must be dropped from the blob files, and the size of all blob files.
func (p *pass) excessValues() (excess, fileBytes uint64) {
	b := p.DB.Metrics().BlobFiles
	allowed := uint64(float64(b.ReferencedValueSize) / (1 - p.tolerance.values))
	return b.ValueSize - min(allowed, b.ValueSize), b.LiveSize
}

func (p *pass) rewriteValues(ctx context.Context) error {
	total, fileBytes := p.excessValues()
	if total <= p.tolerance.bytes || ctx.Err() != nil {
		return nil
	}
	p.progress(ReclaimValues, 0, total)
	if p.Damage.HasDamagedBlobs() {
		err := p.evacuateValues(ctx)
		if excess, _ := p.excessValues(); err == nil && excess > 1 && p.requested {
			return errDamagedValues
		}
		return err
	}
	p.found = true
	p.repacker.left = stripe{} // the rewrites take its garbage
	// The budget ends the step on a store that makes garbage as fast as it is dropped.
	p.Rewrites.allow(p.tolerance.values, fileBytes)
	defer p.Rewrites.allow(0, 0)
	if err := p.flush(); err != nil { // Pebble looks for work at the end of a flush
		return err
	}
	for last, active := total, p.State.Now(); ; {
		if p.departed > 0 && !p.requested && p.Repack(ctx) { // rewriting all files of a large store takes hours
			active = p.State.Now()
		}
		running, allowed, err := p.Rewrites.state()
		excess, _ := p.excessValues()
		p.progress(ReclaimValues, total-min(excess, total), total)
		switch {
		case running || excess < last:
			active = p.State.Now()
		case excess <= 1 || !allowed: // Pebble may round the other way
			return err
		case p.Damage.HasDamagedBlobs(): // Pebble begins no more rewrites
			return errDamagedValues
		case p.State.Now()-active > stallTimeout:
			return errBusy
		}
		if last = excess; !ctxutil.Sleep(ctx, pollInterval) {
			return ctx.Err()
		}
	}
}

// evacuateValues replaces Pebble's rewrites while a blob file is damaged, because Pebble would pick that file again and again.
// The damage is permanent if the only replica of a shard has lost rows.
func (p *pass) evacuateValues(ctx context.Context) error {
	inv, err := lsm.Take(p.DB)
	if err != nil {
		return err
	}
	blobs := slices.DeleteFunc(slices.Clone(inv.Blobs), func(b lsm.Blob) bool {
		return p.Damage.IsDamagedBlob(b.File) || b.LiveShare() >= 1-p.tolerance.values
	})
	if len(blobs) == 0 {
		return nil
	}
	slices.SortFunc(blobs, func(a, b lsm.Blob) int { return cmp.Compare(a.LiveShare(), b.LiveShare()) })
	n := 0
	for need := uint64(0); n < len(blobs); n++ {
		need += blobs[n].LiveBytes()
		if err = p.checkReaders(need, need); err != nil {
			break
		}
		if err = p.checkCopy(need); err != nil {
			break
		}
	}
	if n == 0 {
		return err
	}
	p.found = true
	return p.Evacuate(ctx, inv, blobs[:n], func([]byte) {}) // a failed read registers the file for repair
}

// awaitReaders gives short readers the time to finish, and frees their files. It returns false if ctx has ended.
func (p *pass) awaitReaders(ctx context.Context) bool {
	for end := p.State.Now() + stallTimeout; p.ReadersMayKeep() != 0 && p.State.Now() < end; {
		if !ctxutil.Sleep(ctx, pollInterval) {
			return false
		}
	}
	p.Space.Unpin()
	p.awaitDeletions(ctx)
	return ctx.Err() == nil
}

// awaitDeletions waits until the obsolete files are deleted. Pebble paces the deletions.
func (p *pass) awaitDeletions(ctx context.Context) {
	total := p.obsoleteBytes()
	for left, end := total, p.State.Now()+stallTimeout; left > 0 && p.State.Now() < end; left = p.obsoleteBytes() {
		p.deleteReleasedFiles()
		if len(p.regions) == 0 {
			p.progress(ReclaimFiles, total-min(left, total), total)
		}
		if !ctxutil.Sleep(ctx, pollInterval) {
			return
		}
	}
}
