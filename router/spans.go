package router

import (
	"context"
	"errors"

	"go.opentelemetry.io/otel/trace"

	"github.com/shardd/shardd/internal/tracing"
	"github.com/shardd/shardd/internal/wire"
)

// maxTracedOfMany is how many operations of one DoMany get spans. A trace of thousands of keys would fill every queue on
// its way.
const maxTracedOfMany = 16

// traces reports whether the work for ctx gets spans. The Router never starts a trace of its own.
func (r *Router) traces(ctx context.Context) bool {
	return r.cfg.Tracer != nil && trace.SpanFromContext(ctx).IsRecording()
}

// startSpan starts the span of the attempt that is about to be sent, and gives its context to the operation.
func (r *Router) startSpan(ctx context.Context, req *request) {
	if req.untraced || !r.traces(ctx) {
		return
	}
	op := &req.call.op
	_, req.span = r.cfg.Tracer.Start(ctx, "shardd.attempt", trace.WithSpanKind(trace.SpanKindClient), trace.WithAttributes(
		tracing.Attempt.Int(req.attempts), tracing.Shard.Int64(int64(op.Shard)), tracing.Node.Int64(int64(req.store))))
	if sc := req.span.SpanContext(); sc.IsSampled() {
		op.Trace = &wire.TraceContext{TraceID: sc.TraceID(), SpanID: sc.SpanID()}
	}
}

// endSpan ends the span of an attempt that has its outcome.
func (req *request) endSpan() {
	switch code := req.out.response.Code; {
	case req.out.err == nil:
		tracing.SetOutcome(req.span, code.String(), tracing.Failed(code))
	case errors.Is(req.out.err, ErrNotSent):
		tracing.SetOutcome(req.span, "not-sent", true)
	default:
		tracing.SetOutcome(req.span, "no-answer", true)
	}
	req.span.End()
	req.span, req.call.op.Trace = nil, nil
}

// lookup asks the Directory, within a span if the operation is traced.
func (r *Router) lookup(ctx context.Context, key []byte, reverse bool) ([]Route, error) {
	if !r.traces(ctx) {
		return r.cfg.Directory.Lookup(ctx, key, reverse)
	}
	ctx, span := r.cfg.Tracer.Start(ctx, "shardd.lookup")
	defer span.End()
	routes, err := r.cfg.Directory.Lookup(ctx, key, reverse)
	if err != nil {
		tracing.SetOutcome(span, "failed", true)
	}
	return routes, err
}
