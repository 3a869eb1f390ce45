package client

import (
	"context"
	"errors"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// snapshotAfter is the number of losses after which View takes a snapshot. That makes writers wait for a moment.
	snapshotAfter = 3
	// maxViewSpans is the number of spans above which it asks for one that has them all.
	maxViewSpans = 64
)

// viewer makes the runs of one View.
type viewer struct {
	scope    *Range
	fn       func(*Txn) error
	asked    wire.Spans // by all runs so far
	losses   int
	tooLarge bool
	misses   int // runs that have read outside their snapshot
}

func (v *viewer) try(ctx context.Context, _ int) (done bool, err error) {
	tx := newTxn(ctx, v.scope, false)
	if v.tooLarge || v.losses >= snapshotAfter {
		switch tx.snapshot, err = v.scope.db.snapshot(ctx, v.spans(), true); {
		case err == nil:
			defer tx.snapshot.Close()
		case !v.tooLarge && (errors.Is(err, ErrOverloaded) || errors.Is(err, errNoSnapshots)):
			v.losses = 0 // it may yet win without one
		default:
			return true, err
		}
	}
	result := tx.run(v.fn)
	switch {
	case errors.Is(tx.err, errTooLarge):
		v.tooLarge = true
	case errors.Is(tx.err, errOutsideSnapshot):
		v.misses++
	case errors.Is(tx.err, ErrSnapshotLost):
	case tx.err != nil:
		return true, tx.err
	default:
		if done, err := tx.confirm(result); done { // a run on a snapshot has nothing to confirm
			return true, err
		}
		v.losses++
	}
	if v.asked = wire.Union(append(v.asked, tx.asked...)); len(v.asked) > maxViewSpans {
		v.asked = wire.Spans{{Start: v.asked[0].Start, End: v.asked[len(v.asked)-1].End}}
	}
	return false, nil
}

// spans returns what the next snapshot is to have. A function may read other keys in each run. So after one miss it gets all
// keys with the common prefix of those that it has asked for, and after two its whole Range.
func (v *viewer) spans() wire.Spans {
	if v.misses == 0 {
		return slices.Clone(v.asked)
	}
	wide := wire.Span{Start: v.scope.from, End: v.scope.to}
	lo := v.asked[0].Start
	n := base.CommonPrefix(lo, v.asked[len(v.asked)-1].End)
	if v.misses == 1 && n > 0 {
		wide, _ = wide.Within(lo[:n], base.PrefixEnd(lo[:n]))
	}
	return wire.Spans{wide}
}

// ask notes keys that the snapshot of a later run of a View has to have.
func (tx *Txn) ask(span wire.Span) {
	if tx.writable || tx.snapshot != nil && tx.snapshot.spans.Covers(span) {
		return
	}
	if len(tx.asked) == cap(tx.asked) && len(tx.asked) > maxViewSpans { // keys that are read again take no more memory
		tx.asked = wire.Union(tx.asked)
		tx.asked = slices.Grow(tx.asked, len(tx.asked))
	}
	tx.asked = append(tx.asked, span)
}
