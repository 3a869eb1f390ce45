package watch

import (
	"bytes"
	"context"
	"math"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// RowGuard keeps one watch away from the rows of keyspaces. Its errors end the watch.
type RowGuard interface {
	// Skipped returns the spans of the keyspaces that the watch leaves out. It may miss some.
	Skipped(context.Context) ([]wire.Span, error)
	// Filter returns a function for the events of one response. It reports whether the watch leaves out an event about these keys.
	Filter(context.Context) func(keys wire.Span) (hidden bool, _ error)
}

// skipKeyspaces makes the watch start at the present within keyspaces. It then neither reads their rows, nor needs their history.
func (w *watcher) skipKeyspaces(ctx context.Context, at *feed.Map[feed.Position]) error {
	if w.caller.RowGuard == nil || !w.r.span.MeetsKeyspaceRoot() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()
	spans, err := w.caller.RowGuard.Skipped(ctx)
	for _, s := range spans {
		at.Set(string(s.Start), string(s.End), feed.Position{Phase: feed.NeedsStart, Mark: math.MaxUint64})
	}
	return err
}

func namesKeyspace(events []byte) bool { return bytes.Contains(events, []byte(base.KeyspaceRoot)) }

// filterLocked passes the head of the queue through the row guard. That may read other shards, so the session does not wait for it.
func (w *watcher) filterLocked(item queued) {
	w.isFiltering = true
	item.reservation.share()
	w.session.s.running.Go(func() {
		defer item.reservation.release()
		shown, err := w.withoutKeyspaces(*item.own)
		w.r.mu.Lock()
		defer w.r.mu.Unlock()
		w.isFiltering = false
		if err != nil {
			w.leaveLocked()
			w.err = err
		} else if len(w.queue) > 0 && w.queue[0] == item { // unless the watcher has lost its queue meanwhile
			w.queue[0] = queued{batch: item.batch, reservation: item.reservation, own: shown}
		}
		w.wake()
	})
}

// withoutKeyspaces returns the response with those events that the row guard lets through. They share their memory with the others.
func (w *watcher) withoutKeyspaces(r response) (*response, error) {
	ctx, cancel := context.WithTimeout(w.session.out.stream.Context(), stallAfter)
	defer cancel()
	parts, hides := r.parts, w.caller.RowGuard.Filter(ctx)
	r.parts, r.bytes = nil, 0
	keep := func(part []byte) {
		if len(part) > 0 {
			r.parts, r.bytes = append(r.parts, part), r.bytes+len(part)
		}
	}
	for _, part := range parts {
		for rest := part; len(rest) > 0; {
			var e feed.Event
			after, err := e.Decode(rest)
			if err != nil {
				return nil, err
			}
			hidden, err := hides(keysOf(&e))
			if err != nil {
				return nil, err
			}
			if hidden {
				keep(part[:len(part)-len(rest)])
				part, r.count = after, r.count-1
			}
			rest = after
		}
		keep(part)
	}
	return &r, nil
}

func keysOf(e *feed.Event) wire.Span {
	if e.IsRange() {
		return wire.Span{Start: e.Key, End: e.Value}
	}
	return wire.SpanOf(e.Key)
}
