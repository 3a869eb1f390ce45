package client

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

const (
	// snapshotAfter is the number of losses after which a narrow viewer takes a snapshot.
	snapshotAfter = 3
	// maxViewSpans is the number of spans above which it asks for one that has them all.
	maxViewSpans = 64
	// wholeRange is the number of misses from which spans returns the whole Range.
	wholeRange = 2
)

// viewer makes the runs of one View.
type viewer struct {
	scope  *Range
	fn     func(*Txn) error
	losses int

	// A narrow viewer has not got a shared state. It reads the present, and takes snapshots of its own after many losses.
	narrow   bool
	asked    wire.Spans // by all runs so far
	tooLarge bool
	misses   int // runs that have read outside their snapshot
}

func (v *viewer) try(ctx context.Context, losses int) (done bool, err error) {
	tx := newTxn(ctx, v.scope, false)
	tx.retried = true
	tx.tracker.Frugal = losses == 0
	if losses > 0 {
		release, err := v.fixState(tx, true)
		if err != nil {
			return true, err
		}
		defer release()
	}
	result := tx.run(v.fn)
	switch {
	case errors.Is(tx.err, errTooLarge):
		v.tooLarge = true
	case tx.err == nil:
		if done, err := tx.finishReading(result); done {
			return true, err
		}
	case !endsOnlyTheRun(tx.err):
		return true, tx.err
	}
	v.noteLoss(tx)
	return false, nil
}

// shareState returns a state of the keys that earlier runs have asked for, and of as many others as they suggest. whole asks for all keys
// of the Range, so that the run cannot miss any. It does not wait for a shard that the runs have not needed.
func (v *viewer) shareState(ctx context.Context, p purpose, whole bool) (_ *state, release func(), _ error) {
	spans := v.spans()
	if whole {
		spans = wire.Spans{v.scope.span()}
	}
	guesses := whole || v.misses > 0
	if !guesses || v.misses > wholeRange || len(v.asked) == 0 {
		return v.scope.shareState(ctx, spans, p, false)
	}
	if s, release, err := v.scope.shareState(ctx, spans, p, true); err == nil {
		lacks := func(asked wire.Span) bool {
			return !s.spans.Meets(wire.Spans{asked}) || (v.misses > 0 && !s.spans.Covers(asked)) // a scan may end early
		}
		if !slices.ContainsFunc(v.asked, lacks) {
			return s, release, nil
		}
		release()
	}
	return v.scope.shareState(ctx, slices.Clone(v.asked), p, false)
}

// endsOnlyTheRun reports whether another run may succeed after the error of a read.
func endsOnlyTheRun(err error) bool {
	return errors.Is(err, router.ErrOutdated) || errors.Is(err, errOutsideSnapshot) || errors.Is(err, ErrSnapshotLost)
}

// fixState gives a run an exact state, or leaves it to read the present. Unless it fails, the caller must call release.
func (v *viewer) fixState(tx *Txn, whole bool) (release func(), err error) {
	if !v.narrow {
		deadline, _ := tx.ctx.Deadline()
		ctx, cancel := context.WithTimeout(tx.ctx, time.Until(deadline)*2/3) // the rest is for the narrow way
		defer cancel()
		if tx.state, release, err = v.shareState(ctx, forView, whole); err == nil {
			return release, nil
		}
		v.narrow = true
	}
	if v.tooLarge || v.losses >= snapshotAfter {
		switch snapshot, err := v.scope.db.snapshot(tx.ctx, v.spans(), true); {
		case err == nil:
			tx.state = &state{spans: snapshot.spans, snapshot: snapshot}
			return tx.state.close, nil
		case !v.tooLarge && (errors.Is(err, ErrOverloaded) || errors.Is(err, errNoSnapshots)):
			v.losses = 0 // it may yet win without one
		default:
			return nil, err
		}
	}
	return func() {}, nil
}

// noteLoss learns from a run that is discarded.
func (v *viewer) noteLoss(tx *Txn) {
	v.losses++
	if errors.Is(tx.err, errOutsideSnapshot) {
		v.misses++
	}
	if errors.Is(tx.err, router.ErrHistoryLost) { // the next run would probably lose it too, so it gets a snapshot
		v.narrow, v.losses = true, snapshotAfter
	}
	v.narrow = v.narrow || tx.tracker.Unproven
	v.asked = wire.Union(append(v.asked, tx.asked...))
	if len(v.asked) > maxViewSpans {
		v.asked = hull(v.asked)
	}
}

func hull(spans wire.Spans) wire.Spans {
	return wire.Spans{{Start: spans[0].Start, End: spans[len(spans)-1].End}}
}

// spans returns what the next snapshot is to have. A function may read other keys in each run. So after one miss it gets all
// keys with the common prefix of those that it has asked for, and after two its whole Range.
func (v *viewer) spans() wire.Spans {
	if len(v.asked) == 0 { // only IfValue or Touch has read
		return wire.Spans{v.scope.span()}
	}
	if v.misses == 0 {
		return slices.Clone(v.asked)
	}
	wide := wire.Span{Start: v.scope.from, End: v.scope.to}
	lo := v.asked[0].Start
	n := base.CommonPrefix(lo, v.asked[len(v.asked)-1].End)
	if v.misses < wholeRange && n > 0 {
		wide, _ = wide.Within(lo[:n], base.PrefixEnd(lo[:n]))
	}
	return wire.Spans{wide}
}

// ask notes keys that the state of a later run has to have.
func (tx *Txn) ask(span wire.Span) {
	if len(tx.asked) == cap(tx.asked) && len(tx.asked) > maxViewSpans { // keys that are read again take no more memory
		tx.asked = wire.Union(tx.asked)
		if len(tx.asked) > wire.MaxCheckedRows {
			tx.asked = hull(tx.asked)
		}
		tx.asked = slices.Grow(tx.asked, len(tx.asked))
	}
	tx.asked = append(tx.asked, span)
}
