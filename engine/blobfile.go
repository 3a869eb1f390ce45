package engine

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/storeerr"
)

// blobRewrites decides when Pebble copies values from one blob file to another. Pebble has two ways to do that.
//
// A rewrite copies the values that tables still refer to, and drops the garbage. Pebble picks the file with the most
// garbage, until the share of garbage in all files is below a target. Rewrites run only while the reclaimer allows them.
//
// A compaction copies the values of its rows when its tables refer to too many files (blobdepth.go). It does not while a blob
// file is damaged, because it would fail there again and again. Nor does it when the disk may lack the room.
type blobRewrites struct {
	e       *Engine
	carried atomic.Int64 // compactions of the reclaimer that must not copy values

	mu struct { // taken under Pebble's locks
		sync.Mutex
		target float64 // share of garbage at which rewrites stop
		budget int64   // bytes of files that may still be rewritten; no rewrite begins without any
		input  string  // the name of the file that is being rewritten, or empty
		err    error   // why rewrites have stopped early
	}
}

// errNoRoom says that garbage stays, because what is live beside it cannot be copied.
var errNoRoom = errors.New("the disk lacks the room to copy live rows: free some space, or delete more rows")

// govern has Pebble ask for the policy before each compaction.
func (w *blobRewrites) govern(po *pebble.Options) {
	usual := po.Experimental.ValueSeparationPolicy
	po.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy {
		p := usual()
		damaged := w.e.damage.hasDamagedValues()
		if damaged || w.carried.Load() > 0 {
			p.MaxBlobReferenceDepth = math.MaxInt32
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.mu.budget > 0 && !damaged {
			p.TargetGarbageRatio = w.mu.target
		}
		return p
	}
}

// allow lets Pebble rewrite files of up to budget bytes, until the garbage is down to the target.
func (w *blobRewrites) allow(target float64, budget uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.target, w.mu.budget, w.mu.err = target, int64(budget), nil
}

// state reports whether a rewrite runs and whether another may begin, and returns the error that has stopped them.
func (w *blobRewrites) state() (running, allowed bool, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.mu.input != "", w.mu.budget > 0, w.mu.err
}

// began and ended follow Pebble's events. It rewrites one file at a time.
func (w *blobRewrites) began(i pebble.BlobFileRewriteInfo) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.input = fmt.Sprintf("%s.blob", i.Input.DiskFileNum)
}

func (w *blobRewrites) ended(i pebble.BlobFileRewriteInfo) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.input = ""
	switch {
	case errors.Is(i.Err, pebble.ErrCancelledCompaction): // the file has become garbage altogether
	case i.Err != nil, i.Output.ValueSize >= i.Input.ValueSize: // Pebble would pick the same file again at once
		w.mu.budget, w.mu.err = 0, i.Err
	default:
		w.mu.budget -= int64(i.Input.Size)
	}
}

// mayCreate is asked before a blob file is created. It refuses the output of a rewrite that could not be finished: Pebble 2.1
// panics when a rewrite reads a damaged block, and a blob file that meets a full disk stops the store. The check runs here
// because the rewrite has let go of Pebble's locks by now.
func (w *blobRewrites) mayCreate() error {
	w.mu.Lock()
	name := w.mu.input
	w.mu.Unlock()
	if name == "" || !underPebble("(*DB).runBlobFileRewriteLocked") {
		return nil
	}
	return w.checkInput(name)
}

// checkInput returns why a blob file cannot be rewritten now, or nil.
func (w *blobRewrites) checkInput(name string) error {
	inv, err := w.inventoryUnlessClosed()
	if err != nil {
		return err
	}
	if b := inv.blob(name); b != nil {
		if err := w.e.mayCopy(b.liveBytes()); err != nil {
			return err
		}
	}
	err = checkStored(context.Background(), w.e.fs, w.e.path(name), nil)
	if !errors.Is(err, ErrCorrupt) {
		return err
	}
	w.e.damage.found(w.e.path(name), nil, err.Error())
	return fmt.Errorf("rewrite %s: %s", name, storeerr.OneLine(err.Error())) // no mark of Pebble's: it would look for its report
}

// inventoryUnlessClosed is takeInventory for Pebble's own jobs. They outlast the start of Pebble's Close, after which a new
// iterator panics.
func (w *blobRewrites) inventoryUnlessClosed() (inv *inventory, err error) {
	if !w.e.state.IfOpen(func() { inv, err = takeInventory(w.e.db) }) {
		return nil, pebble.ErrCancelledCompaction
	}
	return inv, err
}
