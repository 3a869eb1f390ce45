package tail

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

const (
	// stallTimeout is how long a read waits for a shard at first. The timeout doubles whenever a stalled shard responds again, so reads get
	// through however slow the cluster is. It begins again after stallMemory.
	stallTimeout = 250 * time.Millisecond
	stallMemory  = time.Minute
)

// ErrStalled means that a read needs a shard that has not responded lately.
var ErrStalled = fmt.Errorf("a shard of the keyspace does not respond: %w", router.ErrUnavailable)

// Stalls keeps a sequencer from waiting for a shard without a quorum, because all writes would wait with it. A read that takes too long
// marks its shard as stalled. Further reads of that shard fail at once, until a probe in the background gets a response. Stalls is safe
// for concurrent use. With a nil Stalls, reads wait as usual.
type Stalls struct {
	// Go runs a probe on a goroutine of its own, and Ended is called once a probe has got a response.
	Go    func(probe func(context.Context))
	Ended func()

	mu      sync.Mutex
	spans   []*wire.Span
	timeout time.Duration
	raised  time.Time // when the timeout was last doubled
}

// Has reports whether the shard of a routing key is stalled.
func (s *Stalls) Has(key []byte) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.hasLocked(key)
}

func (s *Stalls) hasLocked(key []byte) bool {
	return slices.ContainsFunc(s.spans, func(span *wire.Span) bool { return span.Contains(key) })
}

func (s *Stalls) currentTimeout() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Since(s.raised) > stallMemory {
		return stallTimeout
	}
	return s.timeout
}

// CheckAll returns nil if the leaders of all shards of a keyspace respond.
func (s *Stalls) CheckAll(ctx context.Context, r rows.Tables) error {
	_, err := s.get(ctx, r.From(nil), rows.AtLeader, r.ProbeKeys(ctx))
	return err
}

func (s *Stalls) get(ctx context.Context, r rows.Tables, mode router.ReadMode, keys [][]byte) ([]wire.Row, error) {
	if s == nil {
		return r.Get(ctx, mode, keys...)
	}
	if slices.ContainsFunc(keys, s.Has) {
		return nil, ErrStalled
	}
	short, cancel := context.WithCancel(ctx)
	defer cancel()
	defer time.AfterFunc(s.currentTimeout(), cancel).Stop()
	found, err := r.Get(short, mode, keys...)
	return found, s.note(ctx, r, err)
}

// scan scans a span of one shard. The timeout applies to each page.
func (s *Stalls) scan(ctx context.Context, r rows.Tables, span wire.Span, o router.ScanOptions) iter.Seq2[wire.Row, error] {
	if s == nil {
		return r.Router.Scan(ctx, span.Start, span.End, o)
	}
	if s.Has(span.Start) {
		return failedScan(ErrStalled)
	}
	return func(yield func(wire.Row, error) bool) {
		short, cancel := context.WithCancel(ctx)
		defer cancel()
		timeout := s.currentTimeout()
		timer := time.AfterFunc(timeout, cancel)
		defer timer.Stop()
		for row, err := range r.Router.Scan(short, span.Start, span.End, o) {
			timer.Stop()
			if !yield(row, s.note(ctx, r, err)) {
				return
			}
			timer.Reset(timeout)
		}
	}
}

// note marks a shard as stalled if the timeout has ended a read of it, and returns the error for that read.
func (s *Stalls) note(ctx context.Context, r rows.Tables, err error) error {
	failed, ok := errors.AsType[*router.Error](err)
	if !ok || !errors.Is(err, context.Canceled) || ctx.Err() != nil {
		return err
	}
	route, err := r.Router.Locate(ctx, failed.Key)
	if err != nil {
		return err
	}
	timeout := s.currentTimeout()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.hasLocked(failed.Key) {
		return ErrStalled
	}
	span := &wire.Span{Start: route.Desc.Start, End: route.Desc.End}
	s.spans = append(s.spans, span)
	s.Go(func(ctx context.Context) {
		for {
			if _, err := r.Get(ctx, rows.AtLeader, failed.Key); err == nil || !ctxutil.Sleep(ctx, stallTimeout) {
				break
			}
		}
		s.mu.Lock()
		s.spans = slices.DeleteFunc(s.spans, func(other *wire.Span) bool { return other == span })
		s.timeout = min(2*timeout, stallMemory)
		s.raised = time.Now()
		s.mu.Unlock()
		s.Ended()
	})
	return ErrStalled
}
