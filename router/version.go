package router

import (
	"context"
	"errors"
	"iter"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// How a Past gets its version (T12). An acknowledged write is in the logs of a quorum. So the highest timestamp of all nodes but one
// includes it, unless that node is the only voter of its shard. If more nodes are missing, or the range has fewer shards than a large
// cluster has nodes, the leaders of the shards are probed instead.

const (
	// fewNodes is the size of a cluster up to which all nodes are asked, whatever the range.
	fewNodes = 32
	// patience is how long a Past waits for nodes or shards that it may not need.
	patience = time.Second
	// silenceGrace is the least wait for the last nodes, or in Responding for a shard, after the last response of another.
	silenceGrace = 50 * time.Millisecond
	// waitPerProbe is how long a Past waits for late nodes to save one probe. Otherwise a short delay could cause thousands.
	waitPerProbe = time.Millisecond
	// exactProbes is how often an exact Past looks for an instant without locks.
	exactProbes = 3
)

func (r *Router) members() []base.StoreID {
	if d, ok := r.cfg.Directory.(MemberDirectory); ok {
		return d.Members()
	}
	return nil
}

func (r *Router) askTime(ctx context.Context, node base.StoreID, op wire.Op, done func(wire.Answer, error)) {
	op.Timeout = uint32(r.cfg.ReadTimeout.Milliseconds())
	r.cfg.Sender.Send(ctx, node, &op, done)
}

// findVersion sets the version, and returns the nodes that have the history.
func (p *Past) findVersion(ctx context.Context, spans wire.Spans, exact bool) (nodes []base.StoreID, err error) {
	if exact && len(spans) > 0 {
		if err := p.probeExactly(ctx, wire.Span{Start: spans[0].Start, End: spans[len(spans)-1].End}); err != nil {
			return nil, err
		}
		return p.r.nodesOf(ctx, spans), nil
	}
	nodes = p.r.members()
	if len(nodes) <= fewNodes || p.r.hasShards(ctx, spans, len(nodes)) {
		if p.askNodes(ctx, nodes, wire.TimestampOp(), spans) {
			return nodes, nil
		}
	}
	*p = Past{r: p.r, began: p.began}
	_, p.silent, err = p.r.probeShards(ctx, spans, patience, func(a *wire.Answer) { p.take(a) })
	return p.r.nodesOf(ctx, spans), err
}

// askNodes takes the version from the timestamps of all nodes, and reports whether enough of them have given one. The caller
// probes the spans otherwise. They may be nil.
func (p *Past) askNodes(ctx context.Context, nodes []base.StoreID, op wire.Op, spans wire.Spans) bool {
	type response struct {
		outcome
		node base.StoreID
	}
	began, responses := time.Now(), make(chan response, len(nodes))
	missing, pending := slices.Clone(nodes), 0
	skipped := slices.IndexFunc(nodes, p.r.shunned.has)
	for i, node := range nodes {
		if i != skipped || len(nodes) == 1 {
			pending++
			p.r.askTime(ctx, node, op, func(a wire.Answer, err error) { responses <- response{outcome{a, err}, node} })
		}
	}
	silence := time.NewTimer(patience)
	defer silence.Stop()
	all := wire.NodeTime{Ceiling: math.MaxUint64, Visible: math.MaxUint64}
	for pending > 0 {
		var res response
		select {
		case res = <-responses:
			pending--
		case <-ctx.Done():
			return false // the probes report it
		case <-silence.C:
			waited := time.Since(began)
			if len(missing) == 1 {
				p.r.shunned.add(missing[0])
			} else if waited < patience && p.r.hasShards(ctx, spans, int(waited/waitPerProbe)) {
				silence.Reset(silenceGrace)
				continue
			}
			pending = 0
			continue
		}
		t, ok := wire.NodeTimeOf(&res.answer)
		if res.err != nil || !ok {
			continue
		}
		if t.Trusted > all.Trusted {
			all.Trusted, p.when.issuer = t.Trusted, uint32(res.node)
		}
		p.Version, all.LastPeer = max(p.Version, t.Logged), max(all.LastPeer, t.LastPeer)
		p.noteDue(t.Wall)
		p.noteStandby(&res.answer)
		all.Ceiling, all.Visible = min(all.Ceiling, t.Ceiling), min(all.Visible, t.Visible)
		missing = slices.DeleteFunc(missing, func(n base.StoreID) bool { return n == res.node })
		if 2*len(missing) <= len(nodes) {
			silence.Reset(silenceGrace + 2*time.Since(began))
		}
	}
	switch {
	case len(missing) == len(nodes), len(missing) > 1, all.LastPeer > slices.Max(nodes):
		return false
	case len(missing) == 1:
		p.missing = missing[0]
	default:
		p.ceiling, p.visible = all.Ceiling, all.Visible
	}
	return true
}

// followTime moves a version that is behind the nodes' clocks up to their last whole second. An idle shard without a ceiling then logs at
// most one entry a second. The versions of scans are never shown, and need none of this.
func (p *Past) followTime() {
	if second := p.due - p.due%wire.StampSecond; p.Version < second {
		p.Version = second - 1
	}
}

// findEarlier tells Tracker.Confirm which writes have happened before every write that the state lacks (T23).
//
// Suppose that the state has a write W that is still in flight, and lacks a write X in another shard. X is acknowledged, and a third client
// then misses W. So X has happened before W, although its version is higher. That cannot be if reads already saw W when X was proposed.
// The first round has shown up to which version reads see all writes. So the version comes from a further round, after which every
// write that it lacks is proposed.
//
// A version far ahead of the clocks, as after an election or a jump of most clocks, only counts writes. A node that has counted fewer
// would vouch for none of the recent ones. So a round between the two raises the floors of all nodes.
func (p *Past) findEarlier(ctx context.Context, nodes []base.StoreID) {
	const precision = wire.StampSecond / 10 // by which clocks may differ and still agree
	raise := func(version uint64) (round Past) {
		round.r = p.r
		op := wire.Renewal{Reader: rand.Uint64() | 1, Version: version, End: true}.Op() // it keeps no history
		round.askNodes(ctx, nodes, op, nil)
		return round
	}
	visible := p.visible
	if visible != 0 && p.Version > p.due+precision {
		visible = raise(min(p.Version, p.ceiling)).visible // above its ceiling, a node may not trust the version, and then raises nothing
	}
	if visible == 0 {
		return
	}
	if last := raise(p.Version); last.visible != 0 {
		p.earlier = visible
		p.Version, p.when.issuer = max(p.Version, last.Version), last.when.issuer
	}
}

// take raises the version by the response to a probe.
func (p *Past) take(a *wire.Answer) wire.Probe {
	found, _ := wire.ProbeOf(a.Payload)
	p.noteDue(found.Due)
	p.noteStandby(a)
	if version := max(found.High, found.Logged); version > p.Version {
		p.Version, p.when.issuer = version, a.Node
	}
	return found
}

func (p *Past) probeExactly(ctx context.Context, span wire.Span) error {
	if p.r.hasShards(ctx, wire.Spans{span}, 2) {
		return ErrUnsettled
	}
	span, _ = span.Shortened()
	for range exactProbes {
		a, err := p.r.Do(ctx, wire.Op{Code: wire.OpScan, Key: span.Start, Value: span.End, Past: wire.PastProbe})
		switch found := p.take(&a); {
		case errors.Is(err, ErrCrossShard), p.standby:
			return ErrUnsettled
		case err != nil:
			return err
		case found.Settled == found.High:
			p.Version, p.Exact, p.earlier = found.High, true, wire.NoChange
			return nil
		}
	}
	return ErrUnsettled
}

// Responding probes the shards of some spans, and returns the spans without those shards that take much longer than the others. It fails
// with an *Error, or with the error of ctx.
func (r *Router) Responding(ctx context.Context, spans wire.Spans) (wire.Spans, error) {
	responding, _, err := r.probeShards(ctx, spans, silenceGrace, func(*wire.Answer) {})
	return responding, err
}

var errSilence = errors.New("no further shard responds")

// probeShards probes the shards of some spans, and calls found with one response at a time. It gives the others up when none has
// responded for a while.
func (r *Router) probeShards(
	ctx context.Context, spans wire.Spans, grace time.Duration, found func(*wire.Answer),
) (responding, silent wire.Spans, err error) {
	var pieces []wire.Span
	for rt, err := range r.piecesOf(ctx, spans) {
		if err != nil {
			return nil, nil, err
		}
		pieces = append(pieces, rt.Span)
	}
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	silence := time.AfterFunc(math.MaxInt64, func() { end(errSilence) }) // each response sets it
	defer silence.Stop()

	var mu sync.Mutex
	var slowest time.Duration
	var probes sync.WaitGroup
	slots := make(chan struct{}, inFlight)
	probe := func(rest wire.Span) (start []byte) { // the shard may have been split
		req := request{clip: true, lo: rest.Start, hi: rest.End}
		r.prepare(ctx, &req, wire.Op{Code: wire.OpScan, Key: rest.Start, Value: rest.End, Past: wire.PastProbe})
		r.run(ctx, &req)
		defer r.release(&req)
		mu.Lock()
		defer mu.Unlock()
		if req.err != nil {
			end(req.err)
			silent = append(silent, rest)
			return rest.End
		}
		found(&req.answer)
		responding = append(responding, wire.Span{Start: rest.Start, End: req.call.op.Value})
		slowest = max(slowest, time.Since(req.start))
		silence.Reset(grace + 2*slowest)
		return req.call.op.Value
	}
	for _, rest := range pieces {
		slots <- struct{}{}
		probes.Go(func() {
			for rest.Contains(rest.Start) {
				rest.Start = probe(rest)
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
