package router

import (
	"context"
	"errors"
	"iter"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Responding probes the shards of some spans, and returns the spans without those shards that take much longer than the others. It fails
// with an *Error, or with the error of ctx.
func (r *Router) Responding(ctx context.Context, spans wire.Spans) (wire.Spans, error) {
	responding, _, err := r.probeShards(ctx, spans, wire.ProbeOp(false), silenceGrace, nil, func(*wire.Response) {})
	return responding, err
}

var errSilence = errors.New("no further shard responds")

// probeShards probes the shards of some spans, and calls found with one response at a time. It gives the others up when none has
// responded for a grace period. The awaited shards come first, and get the time for a failover.
func (r *Router) probeShards(
	ctx context.Context, spans wire.Spans, op wire.Op, grace time.Duration, awaited func(*base.Descriptor) bool, found func(*wire.Response),
) (responding, silent wire.Spans, err error) {
	var first, last []wire.Span
	for rt, err := range r.piecesOf(ctx, spans) {
		switch {
		case err != nil:
			return nil, nil, err
		case awaited != nil && awaited(rt.desc):
			first = append(first, rt.Span)
		default:
			last = append(last, rt.Span)
		}
	}
	pending := len(first)
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	silence := time.AfterFunc(math.MaxInt64, func() { end(errSilence) }) // each response sets it
	defer silence.Stop()

	var mu sync.Mutex
	var slowest time.Duration
	var probes sync.WaitGroup
	slots := make(chan struct{}, inFlight)
	probe := func(rest wire.Span, awaited bool) (start []byte) { // the shard may have been split
		req := request{clip: true, lo: rest.Start, hi: rest.End}
		op := op
		op.Key, op.Value = rest.Start, rest.End
		r.prepare(ctx, &req, op)
		r.run(ctx, &req)
		defer r.release(&req)
		mu.Lock()
		defer mu.Unlock()
		if req.err != nil {
			end(req.err)
			silent = append(silent, rest)
			return rest.End
		}
		found(&req.response)
		responding = append(responding, wire.Span{Start: rest.Start, End: req.call.op.Value})
		slowest = max(slowest, time.Since(req.start))
		if awaited && !rest.Contains(req.call.op.Value) {
			pending--
		}
		if pending > 0 {
			silence.Reset(r.failoverTimeout() + 2*slowest)
		} else {
			silence.Reset(grace + 2*slowest)
		}
		return req.call.op.Value
	}
	for i, rest := range append(first, last...) {
		slots <- struct{}{}
		probes.Go(func() {
			for rest.Contains(rest.Start) {
				rest.Start = probe(rest, i < len(first))
			}
			<-slots
		})
	}
	probes.Wait()
	if err := context.Cause(ctx); err != nil && !errors.Is(err, errSilence) {
		return nil, nil, err
	}
	return wire.Union(responding), wire.Union(silent), nil
}

// shardPiece is the part of a span that lies in one shard.
type shardPiece struct {
	wire.Span
	desc *base.Descriptor
}

// piecesOf iterates over the parts of some spans that lie in the shards that are known now.
func (r *Router) piecesOf(ctx context.Context, spans wire.Spans) iter.Seq2[shardPiece, error] {
	return func(yield func(shardPiece, error) bool) {
		for _, span := range spans {
			var part wire.Span
			for rest, _ := span.Shortened(); rest.Contains(rest.Start); rest.Start = part.End {
				rt, err := r.Locate(ctx, rest.Start)
				if err == nil {
					part, _ = rest.Within(rest.Start, rt.Desc.End)
				}
				if !yield(shardPiece{part, rt.Desc}, err) || err != nil {
					return
				}
			}
		}
	}
}

// hasShards reports whether some spans have at least n pieces.
func (r *Router) hasShards(ctx context.Context, spans wire.Spans, n int) bool {
	for range r.piecesOf(ctx, spans) {
		n--
		if n == 0 {
			return true
		}
	}
	return false
}

// nodesOf returns the nodes that are known to have replicas of some spans.
func (r *Router) nodesOf(ctx context.Context, spans wire.Spans) (nodes []base.StoreID) {
	for piece, err := range r.piecesOf(ctx, spans) {
		for i := 0; err == nil && i < len(piece.desc.Replicas); i++ {
			nodes = append(nodes, piece.desc.Replicas[i].Store)
		}
	}
	slices.Sort(nodes)
	return slices.Compact(nodes)
}
