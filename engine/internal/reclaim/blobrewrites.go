package reclaim

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/freespace"
)

// BlobRewrites decides when Pebble copies values from one blob file to another. Pebble has two ways to do that.
//
// A rewrite copies the values that tables still refer to, and drops the garbage. Pebble picks the file with the most garbage
// until the fraction of garbage in all files is below a target. Rewrites run only while a pass allows them.
//
// A compaction copies the values of its rows when its tables refer to too many blob files, or for a repack. It must not do so
// while a blob file is damaged, because it would fail again and again. space.Jobs decides whether the values fit on the disk.
type BlobRewrites struct {
	damage  *damage.Registry
	overdue atomic.Bool // the blob files have too much garbage

	mu struct { // taken under Pebble's locks
		sync.Mutex
		target float64 // fraction of garbage at which rewrites stop
		budget int64   // bytes of files that may still be rewritten; no rewrite begins unless it is positive
		input  string  // the name of the file that is being rewritten, or empty
		err    error   // why rewrites have stopped early

		slack     float64 // see usage; 0 until it is known
		mostDepth int     // Config.MostBlobDepth

		sorted []*lsm.Range // compactions of the last level within one of these ranges are to copy their values
	}
}

func (w *BlobRewrites) setSlack(slack float64, mostDepth int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.slack, w.mu.mostDepth = slack, mostDepth
}

// sortWithin makes compactions within a range copy their values, until the caller calls end.
func (w *BlobRewrites) sortWithin(keys lsm.Range) (end func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.sorted = append(w.mu.sorted, &keys)
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.mu.sorted = slices.DeleteFunc(w.mu.sorted, func(r *lsm.Range) bool { return r == &keys })
	}
}

// Repacks reports whether a compaction is to copy its values into key order.
func (w *BlobRewrites) Repacks(i pebble.CompactionInfo) bool {
	var keys lsm.Range
	for _, level := range i.Input {
		if n := len(level.Tables); level.Level == lsm.LastLevel && n > 0 {
			keys = lsm.Range{Lo: level.Tables[0].Smallest.UserKey, Hi: level.Tables[n-1].Largest.UserKey}
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return keys.Hi != nil && slices.ContainsFunc(w.mu.sorted, func(r *lsm.Range) bool { return r.Contains(keys) })
}

// Govern makes Pebble consult w before each compaction.
func (w *BlobRewrites) Govern(po *pebble.Options) {
	usual := po.Experimental.ValueSeparationPolicy
	po.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy {
		p := usual()
		damaged := w.damage.HasDamagedBlobs()
		w.mu.Lock()
		defer w.mu.Unlock()
		// Repacks that tolerate more garbage come later, and compactions must not copy the same values just before them.
		raised := min(int(float64(p.MaxBlobReferenceDepth)*w.mu.slack), w.mu.mostDepth)
		p.MaxBlobReferenceDepth = max(p.MaxBlobReferenceDepth, raised)
		if damaged {
			p.MaxBlobReferenceDepth = math.MaxInt32
		} else if w.overdue.Load() {
			// All tables reach the limit at about the same time. Their old values stay as garbage until the last has been copied.
			p.MaxBlobReferenceDepth *= 2
		}
		if w.mu.budget > 0 && !damaged {
			p.TargetGarbageRatio = w.mu.target
		}
		return p
	}
}

// allow lets Pebble rewrite files of up to budget bytes, until the garbage is down to the target.
func (w *BlobRewrites) allow(target float64, budget uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.target, w.mu.budget, w.mu.err = target, int64(budget), nil
}

// state reports whether a rewrite runs and whether another may begin, and returns the error that has stopped them.
func (w *BlobRewrites) state() (running, allowed bool, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.mu.input != "", w.mu.budget > 0, w.mu.err
}

// Began handles Pebble's BlobFileRewriteBegin event. Pebble rewrites one file at a time.
func (w *BlobRewrites) Began(i pebble.BlobFileRewriteInfo) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.input = fmt.Sprintf("%s.blob", i.Input.DiskFileNum)
}

// Ended handles Pebble's BlobFileRewriteEnd event.
func (w *BlobRewrites) Ended(i pebble.BlobFileRewriteInfo) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.input = ""
	switch {
	case errors.Is(i.Err, pebble.ErrCancelledCompaction): // the whole file has become garbage, or MayRewrite has ended the rewrites
	case i.Err != nil, i.Output.ValueSize >= i.Input.ValueSize: // Pebble would pick the same file again at once
		w.mu.budget, w.mu.err = 0, i.Err
	default:
		w.mu.budget -= int64(i.Input.Size)
	}
}

// MayRewrite must be called before a rewrite creates its blob file. It refuses a rewrite that could not finish: Pebble
// 2.1 panics when a rewrite reads a damaged block, and a rewrite that runs out of space is wasted. The check runs this
// late because the rewrite has released Pebble's locks by then.
func (r *Reclaimer) MayRewrite() error {
	r.Rewrites.mu.Lock()
	name := r.Rewrites.mu.input
	r.Rewrites.mu.Unlock()
	if name == "" {
		return nil
	}
	err := r.checkRewrite(name)
	if errors.Is(err, errReadersKeepFiles) { // Pebble would report it as a failure
		r.Rewrites.mu.Lock()
		defer r.Rewrites.mu.Unlock()
		r.Rewrites.mu.budget, r.Rewrites.mu.err = 0, err
		return pebble.ErrCancelledCompaction
	}
	return err
}

// checkRoomToRewrite returns an error if the live values of the named blob file do not fit on the disk.
func (r *Reclaimer) checkRoomToRewrite(name string) error {
	// Pebble's jobs may still run when its Close has begun, and a new iterator then panics.
	var inv *lsm.Inventory
	var size uint64
	err := pebble.ErrCancelledCompaction
	r.State.IfOpen(func() {
		var info vfs.FileInfo
		info, err = r.Dir.Stat(r.Dir.File(name))
		if err == nil {
			size = uint64(info.Size())
		}
		wholeFileFits := err == nil && size <= r.Space.Room(freespace.Optional)
		if !wholeFileFits { // counting the live values reads all references of the store
			inv, err = lsm.Take(r.DB)
		}
	})
	if err == nil {
		err = r.checkReaders(size, size)
	}
	if err != nil || inv == nil || inv.Blob(name) == nil {
		return err
	}
	return r.checkCopy(inv.Blob(name).LiveBytes())
}

// checkRewrite returns an error if the named blob file cannot be rewritten now.
func (r *Reclaimer) checkRewrite(name string) error {
	err := r.checkRoomToRewrite(name)
	if err != nil {
		return err
	}
	err = sst.CheckFile(context.Background(), r.Dir.FS, r.Dir.File(name), nil)
	if !errors.Is(err, storeerr.ErrCorrupt) {
		return err
	}
	r.Damage.FoundFile(r.Dir.File(name), err)
	// The error is not wrapped. Pebble expects a corruption error to carry its own report.
	return fmt.Errorf("rewrite %s: %s", name, storeerr.OneLine(err.Error()))
}
