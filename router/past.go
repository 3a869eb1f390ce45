package router

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
)

var (
	// ErrUnsettled says that OpenPast has found no state, because the shards kept changing.
	ErrUnsettled = errors.New("the shards kept changing")
	// ErrHistoryLost says that rows of a Past have changed, and that their node no longer has the old ones.
	ErrHistoryLost = errors.New("rows have changed, and their node has failed, given up their shard or run out of room for old rows")
)

const (
	// quickRounds of probes are enough unless clocks differ. The later rounds pause, for about 100 ms in all, so that busy shards
	// with slow clocks can catch up.
	quickRounds = 3
	maxRounds   = 18
	// maxExactShards is the most shards of an exact Past. More are rarely all quiet, and a read snapshot needs no request for each.
	maxExactShards = 256
	renewEvery     = wire.RenewalKeeps / 5
)

// Past is one state of some spans, which can be read while writes go on. It is safe for concurrent use.
//
// The state has the writes with versions up to a target that had happened at one instant. A write has a higher version than all that it
// has read or replaced, and happens later, so such a state is consistent. The target is the highest timestamp of the shards.
//
// A shard that is behind the target could still give out lower versions. So it is read at its own timestamp, below which nothing
// can change. OpenPast probes these shards until a whole round finds no new write up to the target. The instant is the start of that
// round (T12). No shard makes a promise about its future versions, so there is none that an election or a restart could break.
type Past struct {
	// Version is at least the version of every row.
	Version uint64
	// Exact says that the state has all writes that had happened at its instant.
	Exact bool
	// Serializable says that the state is a prefix of a serial order of all transactions. Probes keep intents out only briefly. So after
	// slow probes, a state may have a write, and lack a transaction that has read the row before.
	Serializable bool

	r       *Router
	pieces  []pastPiece // in key order
	stop    context.CancelFunc
	renewer sync.WaitGroup
}

// pastPiece is the part of a Past that lay in one shard.
type pastPiece struct {
	wire.Span
	at     uint64
	keeper base.StoreID // has the history
	era    uint32       // at the keeper
}

func (p *pastPiece) op(mode wire.PastMode) wire.Op {
	return wire.Op{Code: wire.OpScan, Key: p.Start, Value: p.End, Past: mode, At: p.at, Era: p.era, Keeper: p.keeper}
}

// OpenPast finds a state of some spans that has every write that was acknowledged before the call. If exact is true, it accepts only
// an Exact state, and gives up soon. It fails with ErrUnsettled or an *Error, which is ErrInvalid below cluster version 6. The caller
// must Close the result.
func (r *Router) OpenPast(ctx context.Context, spans wire.Spans, exact bool) (*Past, error) {
	p := &Past{r: r}
	began := time.Now()
	rounds := maxRounds
	if exact {
		rounds = quickRounds
	}
	for round := range rounds {
		r.pause(ctx, time.Duration(round-quickRounds)*time.Millisecond)
		switch done, err := p.probe(ctx, spans, exact); {
		case errors.Is(err, ErrCrossShard), errors.Is(err, ErrUnsettled):
			p = &Past{r: r}
		case err != nil:
			return nil, err
		case done:
			p.Serializable = p.Exact || time.Since(began) < wire.ProbeBarsIntents
			life, stop := context.WithCancel(context.Background())
			p.stop = stop
			p.renewer.Go(func() { p.renew(life) })
			return p, nil
		}
	}
	return nil, ErrUnsettled
}

// silenceGrace is the least time for which Responding waits for a shard after the last response of another.
const silenceGrace = 50 * time.Millisecond

var errSilence = errors.New("no further shard responds")

// Responding probes the shards of some spans, and returns the spans without those shards that take much longer than the others. It fails
// like OpenPast, or with the error of ctx.
func (r *Router) Responding(ctx context.Context, spans wire.Spans) (wire.Spans, error) {
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	silence := time.AfterFunc(math.MaxInt64, func() { end(errSilence) }) // each response sets it
	defer silence.Stop()

	var mu sync.Mutex
	var responding []wire.Span
	var slowest time.Duration
	slots := make(chan struct{}, inFlight)
	probe := func(op wire.Op) {
		defer func() { <-slots }()
		began := time.Now()
		_, err := r.Do(ctx, op)
		if err != nil && !errors.Is(err, ErrCrossShard) { // a shard that was split has responded too
			end(err)
			return
		}
		mu.Lock()
		defer mu.Unlock()
		responding = append(responding, wire.Span{Start: op.Key, End: op.Value})
		slowest = max(slowest, time.Since(began))
		silence.Reset(silenceGrace + 2*slowest)
	}
	var probes sync.WaitGroup
	asked := 0
	for _, span := range spans {
		for piece, err := range r.piecesOf(ctx, pastPiece{Span: span}) {
			if err != nil || ctx.Err() != nil {
				end(err)
				break
			}
			// A real probe also finds stuck locks. But it costs writers time, so it goes only to as many shards as an exact Past may probe.
			op := piece.op(wire.PastProbe)
			if asked >= maxExactShards {
				op = wire.Op{Code: wire.OpScan, Flags: wire.FlagKeysOnly, Key: piece.Start, Value: piece.End, Arg: wire.ScanArg(1, 0)}
			}
			asked++
			slots <- struct{}{}
			probes.Go(func() { probe(op) })
		}
	}
	probes.Wait()
	if err := context.Cause(ctx); err != nil && !errors.Is(err, errSilence) {
		return nil, err
	}
	return wire.Union(responding), nil
}

// piecesOf iterates over the parts of a piece that lie in the shards that are known now.
func (r *Router) piecesOf(ctx context.Context, whole pastPiece) iter.Seq2[pastPiece, error] {
	return func(yield func(pastPiece, error) bool) {
		part := whole
		for rest, _ := whole.Shortened(); rest.Contains(rest.Start); rest.Start = part.End {
			rt, err := r.Locate(ctx, rest.Start)
			if err == nil {
				part.Span, _ = rest.Within(rest.Start, rt.Desc.End)
			}
			if !yield(part, err) || err != nil {
				return
			}
		}
	}
}

// divide appends the results of piecesOf.
func (r *Router) divide(ctx context.Context, out []pastPiece, whole pastPiece) ([]pastPiece, error) {
	for part, err := range r.piecesOf(ctx, whole) {
		if err != nil {
			return out, err
		}
		out = append(out, part)
	}
	return out, nil
}

// probe makes one round, and reports whether the state is found. It fails with ErrUnsettled if a shard has a new leader or era.
func (p *Past) probe(ctx context.Context, spans wire.Spans, exact bool) (done bool, err error) {
	first := p.pieces == nil
	if first {
		for _, span := range spans {
			if p.pieces, err = p.r.divide(ctx, p.pieces, pastPiece{Span: span}); err != nil {
				return false, err
			}
		}
	}
	if exact && len(p.pieces) > maxExactShards {
		return false, ErrUnsettled
	}
	var asked []*pastPiece
	var ops []wire.Op
	for i := range p.pieces {
		if piece := &p.pieces[i]; first || exact || piece.at < p.Version {
			op := piece.op(wire.PastProbe)
			op.Keeper = 0 // only the leader knows
			asked = append(asked, piece)
			ops = append(ops, op)
		}
	}
	answers, errs := p.r.DoMany(ctx, ops)
	if err := cmp.Or(errs...); err != nil {
		return false, err
	}
	next := uint64(wire.NoChange)
	for i, piece := range asked {
		found, ok := wire.ProbeOf(answers[i].Payload)
		keeper := base.StoreID(answers[i].Arg)
		sameHistory := keeper == piece.keeper && found.Era == piece.era
		if !ok || (!first && !sameHistory) {
			return false, ErrUnsettled
		}
		if first || exact {
			p.Version = max(p.Version, found.High)
		}
		piece.keeper = keeper
		piece.era = found.Era
		piece.at = min(p.Version, max(piece.at, found.Settled))
		next = min(next, found.Next)
		p.Exact = len(p.pieces) == 1 && piece.at == found.High
	}
	quiet := !first && next == wire.NoChange && len(asked) == len(p.pieces)
	p.Exact = p.Exact || quiet
	if exact {
		return p.Exact, nil
	}
	behind := slices.ContainsFunc(asked, func(piece *pastPiece) bool { return piece.at < p.Version })
	return !behind || (!first && next > p.Version), nil
}

// renew keeps the history until ctx ends. It ignores failures, which show when a read needs the history.
func (p *Past) renew(ctx context.Context) {
	pauses := ctxutil.Backoff{First: wire.FirstRenewal, Most: renewEvery}
	for ctxutil.Sleep(ctx, pauses.Next()) {
		round, cancel := context.WithTimeout(ctx, renewEvery)
		var parts []pastPiece
		for _, piece := range p.pieces {
			parts, _ = p.r.divide(round, parts, piece)
		}
		ops := make([]wire.Op, len(parts))
		for i := range parts {
			ops[i] = parts[i].op(wire.PastRenew)
		}
		p.r.DoMany(round, ops)
		cancel()
	}
}

// Close stops the renewals. The nodes drop the history some seconds later.
func (p *Past) Close() {
	p.stop()
	p.renewer.Wait()
}

// from returns the pieces that end above a key.
func (p *Past) from(key []byte) []pastPiece {
	return p.pieces[sort.Search(len(p.pieces), func(i int) bool { return bytes.Compare(p.pieces[i].End, key) > 0 }):]
}

// Get reads keys of the spans, as DoMany does. It fails with ErrHistoryLost or an *Error.
func (p *Past) Get(ctx context.Context, keys [][]byte) ([]wire.Answer, error) {
	ops := make([]wire.Op, len(keys))
	for i, key := range keys {
		pieces := p.from(key)
		if len(pieces) == 0 || !pieces[0].Contains(key) {
			return nil, &Error{Op: wire.OpGet, Key: key, Kind: ErrInvalid, Reason: fmt.Errorf("%q is outside the reader's range", key)}
		}
		ops[i] = wire.Op{Code: wire.OpGet, Key: key, Past: wire.PastRead, At: pieces[0].at, Era: pieces[0].era, Keeper: pieces[0].keeper}
	}
	answers, errs := p.r.DoMany(ctx, ops)
	if slices.ContainsFunc(answers, func(a wire.Answer) bool { return a.Code == wire.ConditionFailed }) {
		return nil, ErrHistoryLost
	}
	return answers, cmp.Or(errs...)
}

// Scan iterates over the rows of a span within those of the Past. Of the options it heeds Reverse, KeysOnly and Limit. It fails like Get.
func (p *Past) Scan(ctx context.Context, span wire.Span, o ScanOptions) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		span, _ := span.Shortened()
		pieces := p.from(span.Start)
		pieces = pieces[:sort.Search(len(pieces), func(i int) bool { return bytes.Compare(pieces[i].Start, span.End) >= 0 })]
		inOrder := slices.All(pieces)
		if o.Reverse {
			inOrder = slices.Backward(pieces)
		}
		c := newCursor(p.r, span.Start, span.End, ScanOptions{Reverse: o.Reverse, KeysOnly: o.KeysOnly, Limit: o.Limit})
		for i := range inOrder {
			c.past = &pieces[i]
			part, _ := span.Within(c.past.Start, c.past.End)
			c.lo, c.hi = part.Start, part.End
			for c.left > 0 && bytes.Compare(c.lo, c.hi) < 0 {
				page, err := c.fetch(ctx)
				if err != nil {
					yield(wire.Row{}, err)
					return
				}
				for row := range page.all {
					if !yield(row, nil) {
						return
					}
				}
			}
		}
	}
}
