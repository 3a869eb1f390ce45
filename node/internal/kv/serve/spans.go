package serve

import (
	"context"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/tracing"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

// Tracer samples requests and makes their OpenTelemetry spans. The store only notes times in a shard.Trace. The spans are
// made from those after the response has left, so no worker of the store runs the SDK.
type Tracer struct {
	tracer  trace.Tracer
	clock   clock.Clock
	ratio   float64
	limit   *rate.Limiter
	limited prometheus.Counter
}

// NewTracer returns a Tracer for the requests that callers have sampled, and for the fraction ratio of those without a
// trace context. It traces at most perSecond requests in a second, and counts the others in limited.
func NewTracer(t trace.Tracer, c clock.Clock, ratio float64, perSecond int, limited prometheus.Counter) *Tracer {
	return &Tracer{tracer: t, clock: c, ratio: ratio, limit: rate.NewLimiter(rate.Limit(perSecond), perSecond), limited: limited}
}

// sample decides about a request without a trace context.
func (t *Tracer) sample() bool { return t.ratio > 0 && rand.Float64() < t.ratio }

// admit reports whether a sampled request is within the rate limit.
func (t *Tracer) admit() bool {
	ok := t.limit.Allow()
	if !ok {
		t.limited.Inc()
	}
	return ok
}

// unary serves a call, within a span if it is a sampled call of the KV service.
func (t *Tracer) unary(ctx context.Context, req any, method string, next grpc.UnaryHandler) (any, error) {
	if !strings.HasPrefix(method, "/shardd.v1.KVService/") {
		return next(ctx, req)
	}
	// tracestate is left out: it is the caller's text, and kilobytes of it would be queued with every span.
	if v := metadata.ValueFromIncomingContext(ctx, "traceparent"); len(v) > 0 {
		ctx = propagation.TraceContext{}.Extract(ctx, propagation.MapCarrier{"traceparent": v[0]})
	}
	parent := trace.SpanContextFromContext(ctx)
	if sampled := parent.IsSampled() || !parent.IsValid() && t.sample(); !sampled || !t.admit() {
		return next(ctx, req)
	}
	ctx, span := t.tracer.Start(ctx, method[1:], trace.WithSpanKind(trace.SpanKindServer),
		trace.WithAttributes(attribute.String("rpc.system.name", "grpc"), attribute.String("rpc.method", method[1:])))
	defer span.End()
	resp, err := next(ctx, req)
	code := status.Code(err)
	tracing.SetOutcome(span, code.String(), code != codes.OK && code != codes.NotFound && code != codes.FailedPrecondition)
	return resp, err
}

// tracedOp is what the spans of one operation are made from.
type tracedOp struct {
	parent  *wire.TraceContext // nil: the trace starts here
	code    wire.OpCode
	shard   base.ShardID
	node    base.StoreID
	start   time.Time
	arrived time.Duration // start, on the boot clock
	stages  *shard.Trace  // nil if the operation did not wait for the store

	ended   time.Duration
	outcome string
	failed  bool
}

func (t *Tracer) begin(op *wire.Op, node base.StoreID) *tracedOp {
	return &tracedOp{parent: op.Trace, code: op.Code, shard: op.Shard, node: node, start: t.clock.Wall(), arrived: t.clock.Boot()}
}

func (o *tracedOp) responded(c wire.Code, now time.Duration) {
	o.ended, o.outcome, o.failed = now, c.String(), tracing.Failed(c)
}

// record makes the spans of an operation that has ended.
func (t *Tracer) record(o *tracedOp) {
	// The time of a pass is when it began, which may be before the operation arrived.
	at := func(boot time.Duration) trace.SpanEventOption {
		return trace.WithTimestamp(o.start.Add(max(min(boot, o.ended)-o.arrived, 0)))
	}
	ctx := context.Background()
	if o.parent != nil {
		ctx = trace.ContextWithRemoteSpanContext(ctx, trace.NewSpanContext(trace.SpanContextConfig{
			TraceID: o.parent.TraceID, SpanID: o.parent.SpanID, TraceFlags: trace.FlagsSampled,
		}))
	}
	ctx, span := t.tracer.Start(ctx, "shardd.node."+o.code.String(), at(o.arrived), trace.WithSpanKind(trace.SpanKindServer),
		trace.WithAttributes(tracing.Shard.Int64(int64(o.shard)), tracing.Node.Int64(int64(o.node))))
	child := func(name string, from, to time.Duration) {
		_, s := t.tracer.Start(ctx, name, at(from))
		s.End(at(to))
	}
	if o.stages != nil {
		applied := o.stages.Intervals(func(s shard.Stage, from, to time.Duration) { child("raft."+s.String(), from, to) })
		if applied != 0 && o.code.IsRead() {
			child("engine.read", applied, o.ended)
		}
	}
	tracing.SetOutcome(span, o.outcome, o.failed)
	span.End(at(o.ended))
}

// traceLocal traces an operation that the node's router sends to the node's own store.
func (l *Sender) traceLocal(op *wire.Op, done func(wire.Response, error)) (*shard.Trace, func(wire.Response, error)) {
	o := l.Tracer.begin(op, l.self)
	o.stages = &shard.Trace{Arrived: o.arrived}
	return o.stages, func(resp wire.Response, err error) {
		o.responded(resp.Code, l.clock.Boot())
		// A worker of the store calls this. The goroutine never blocks, and is not joined: a refusal may come after Wait.
		go l.Tracer.record(o)
		done(resp, err)
	}
}

// streamSpans traces the sampled operations of one stream. It finds their outcomes in the frames of responses, so the many
// ways in which a stream answers need not know about tracing.
type streamSpans struct {
	tracer *Tracer
	st     *opStream
	fresh  bool // the reader's: the present frame has a sampled operation

	mu struct { // taken after opStream.mu
		sync.Mutex
		open map[uint64]*tracedOp // by request id
	}
}

func newStreamSpans(t *Tracer, st *opStream) *streamSpans {
	s := &streamSpans{tracer: t, st: st}
	s.mu.open = make(map[uint64]*tracedOp)
	return s
}

// arrive takes the trace contexts out of a parsed frame, and samples its operations. A malformed context is ignored.
func (s *streamSpans) arrive(in *inbound) {
	s.fresh = false
	var parent *wire.TraceContext
	kept := in.ops[:0]
	for _, p := range in.ops {
		if p.op.Code == wire.OpTraceContext {
			parent = wire.DecodeTraceContext(&p.op)
			continue
		}
		p.op.Trace, parent = parent, nil
		kept = append(kept, p)
		// What another node sends without a context is its own work, or a request that it has not sampled.
		sampled := p.op.Trace != nil || s.st.class == rpc.ClassClient && p.refused == "" && s.tracer.sample()
		if sampled && s.tracer.admit() {
			s.fresh = true
			s.mu.Lock()
			s.mu.open[p.op.Req] = s.tracer.begin(&p.op, s.st.m.Node)
			s.mu.Unlock()
		}
	}
	clear(in.ops[len(kept):])
	in.ops = kept
}

// follow has the store time the stages of the sampled operations that it is about to get.
func (s *streamSpans) follow(in *inbound) {
	if !s.fresh {
		return
	}
	s.st.mu.Lock()
	defer s.st.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	stages := func(slot uint64, t *shard.Trace) *shard.Trace {
		if o := s.mu.open[s.st.mu.slots[slot].op.Req]; o != nil {
			if t == nil { // else the latency metrics follow the operation too
				t = &shard.Trace{Arrived: o.arrived}
			}
			o.stages = t
		}
		return t
	}
	for i := range in.writes {
		w := &in.writes[i]
		w.Trace = stages(w.Req, w.Trace)
	}
	for i := range in.reads {
		r := &in.reads[i]
		r.Trace = stages(r.Req, r.Trace)
	}
}

// endedBy returns the sampled operations that a frame of responses ends.
func (s *streamSpans) endedBy(frame []byte) (ended []*tracedOp) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(frame) > 0 && len(s.mu.open) > 0 {
		var resp wire.Response
		var err error
		if frame, err = wire.DecodeResponse(frame, &resp); err != nil {
			break // the node encodes no such response
		}
		if o := s.mu.open[resp.Req]; o != nil {
			delete(s.mu.open, resp.Req)
			o.responded(resp.Code, s.tracer.clock.Boot())
			ended = append(ended, o)
		}
	}
	return ended
}

func (s *streamSpans) record(ended []*tracedOp) {
	for _, o := range ended {
		s.tracer.record(o)
	}
}

// close records how far the operations have come that the stream leaves without a response.
func (s *streamSpans) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, o := range s.mu.open {
		o.ended, o.outcome, o.failed = s.tracer.clock.Boot(), "no-answer", true
		s.tracer.record(o)
	}
	clear(s.mu.open)
}
