package tail

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

const (
	// batchBytes is the size at which a batch takes no more rows. A commit may wait for it, because all shards of a store share one log.
	batchBytes = rows.FullBatchBytes
	// concurrentShards bounds the shards that a round writes at once.
	concurrentShards = 16
	// batchTimeout bounds a batch in the first attempt of a round. It outlasts an election, and doubles in the next two attempts.
	batchTimeout = 3 * time.Second
)

// part is a range of keys without the prefix, and the writes that it still lacks.
type part struct {
	start, end string
	writes     run
}

func allKeys() []part { return []part{{end: rows.IndexedEnd}} }

func (p part) overlaps(other part) bool { return p.start < other.end && other.start < p.end }

// round brings the shards up to one offset of the log, in one or more attempts.
type round struct {
	rows    rows.Tables
	buffers *sync.Pool // of *[]byte
	// The shards of the surveyed parts get an empty batch if they have no writes, in order to fence them and to learn their timestamps.
	surveyed []part
	attempts int

	mu           sync.Mutex
	left         []part
	timestamps   feed.Map[uint64]
	fencingToken uint64 // that the next attempt needs
	refusal      error  // why a shard has refused new data
	err          error  // why a part is left
}

func newRound(r rows.Tables, t *Tail, buffers *sync.Pool) *round {
	return &round{
		rows: r, buffers: buffers, left: []part{{"", rows.IndexedEnd, t.sorted()}}, timestamps: slices.Clone(t.checkpoint.Timestamps), fencingToken: t.checkpoint.FencingToken,
	}
}

// attempt sends what is left. The stored checkpoint must have the round's fencing token. survey is the context for empty batches.
func (r *round) attempt(ctx, survey context.Context) {
	parts, fencingToken := r.left, r.fencingToken
	r.left, r.err = nil, nil
	var calls errgroup.Group
	calls.SetLimit(concurrentShards)
	for _, p := range parts {
		for p.start < p.end && (r.surveyed != nil || len(p.writes) > 0) {
			if r.surveyed == nil {
				p.start = string(p.writes[0].key)
			}
			route, err := r.rows.Router.Locate(ctx, r.rows.FullKey(p.start))
			if err != nil {
				r.leave(p, err, fencingToken)
				break
			}
			_, end := r.rows.ShortSpan(wire.Span{End: route.Desc.End})
			n, _ := p.writes.search([]byte(end))
			own := part{p.start, min(end, p.end), p.writes[:n]}
			calls.Go(func() error {
				if n > 0 {
					r.writeShard(ctx, route.Desc, own, fencingToken)
				} else if slices.ContainsFunc(r.surveyed, own.overlaps) {
					r.writeShard(survey, route.Desc, own, fencingToken)
				}
				return nil
			})
			p = part{own.end, p.end, p.writes[n:]}
		}
	}
	_ = calls.Wait() // the calls report to r
	r.attempts++
}

// leave keeps a part for the next attempt, which needs at least the given fencing token.
func (r *round) leave(p part, why error, fencingToken uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.left = append(r.left, p)
	r.fencingToken = max(r.fencingToken, fencingToken)
	if r.err == nil || errors.Is(r.err, errAgain) {
		r.err = why
	}
}

// errAgain means that the next attempt is likely to succeed.
var errAgain = errors.New("a shard has another range or a higher fence")

// writeShard writes the part of one shard, and notes the timestamp of its last batch.
func (r *round) writeShard(ctx context.Context, shard *base.Descriptor, p part, fencingToken uint64) {
	buf := r.buffers.Get().(*[]byte)
	defer r.buffers.Put(buf)
	key := r.rows.FullKey("")
	start, end := r.rows.ShortSpan(wire.Span{Start: shard.Start, End: shard.End})
	for first := true; first || len(p.writes) > 0; first = false {
		steps, n := (*buf)[:0], 0
		for ; n < len(p.writes) && len(steps) < batchBytes; n++ {
			key = append(key[:len(r.rows.Prefix)], p.writes[n].key...)
			step := wire.Sub{Code: wire.OpPut, Key: key, Value: p.writes[n].value}
			if step.Value == nil {
				step.Code = wire.OpDelete
			}
			steps = step.Append(steps)
		}
		*buf = steps
		resp, err := r.send(ctx, wire.Op{Code: wire.OpFenced, Key: r.rows.FullKey(p.start), Value: steps, Arg: fencingToken})
		switch {
		case errors.Is(err, router.ErrAmbiguous): // the repeat must fence this copy out, or it could arrive after later writes
			r.leave(p, err, fencingToken+1)
			return
		case errors.Is(err, router.ErrCrossShard), err == nil && resp.Version != shard.Epoch.Version:
			r.leave(p, errAgain, fencingToken)
			return
		case err != nil:
			r.leave(p, err, fencingToken)
			return
		case resp.Code == wire.ConditionFailed:
			r.leave(p, errAgain, resp.Arg)
			return
		}
		r.mu.Lock()
		r.timestamps.Update(start, end, func(old uint64) uint64 { return max(old, resp.Arg) })
		r.mu.Unlock()
		p.writes = p.writes[n:]
	}
}

// send writes one batch. Its rows are committed already, so a shard has to take them even if it is too large, or its disk is full.
func (r *round) send(ctx context.Context, op wire.Op) (wire.Response, error) {
	for {
		r.mu.Lock()
		if r.refusal != nil {
			op.Flags = wire.FlagOwed
		}
		r.mu.Unlock()
		call, cancel := context.WithTimeout(ctx, batchTimeout<<min(r.attempts, 2))
		resp, err := r.rows.Router.Do(call, op)
		cancel()
		if !rows.RefusesGrowth(err) || op.Flags != 0 {
			return resp, err
		}
		r.mu.Lock()
		r.refusal = err
		r.mu.Unlock()
	}
}

// lacksWrites reports whether a shard lacks writes, and not just an empty batch.
func (r *round) lacksWrites() bool {
	return slices.ContainsFunc(r.left, func(p part) bool { return len(p.writes) > 0 })
}
