package client

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/trace"

	"github.com/shardd/shardd/internal/tracing"
)

// WithTracerProvider creates an OpenTelemetry span for each operation and each attempt. The span of an operation is a child of
// the span in its context. Nodes with tracing enabled (shardd --trace-endpoint) add their spans to sampled traces. Spans never
// contain keys or values. By default the client creates no spans, and does not use the global provider.
func WithTracerProvider(p trace.TracerProvider) Option {
	return func(o *options) {
		if o.tracer = nil; p != nil {
			o.tracer = p.Tracer(tracing.Scope)
		}
	}
}

// Hooks are called before and after each operation on keys, once per operation rather than once per attempt. They run on the
// caller's goroutine, so they must be fast and safe for concurrent use. Either hook may be nil.
type Hooks struct {
	// Start is called before the operation, with the operation's name as in OpResult. It returns ctx or a context derived from
	// ctx, which is passed to the operation and to Done.
	Start func(ctx context.Context, op string) context.Context
	// Done is called after the operation.
	Done func(ctx context.Context, r OpResult)
}

// WithHooks adds hooks, for example to log slow operations or to use another tracing or metrics library. Hooks nest: those added
// later start later and finish earlier.
func WithHooks(h Hooks) Option { return func(o *options) { o.hooks = append(o.hooks, h) } }

// OpResult describes how an operation ended.
type OpResult struct {
	// Op names the call, such as get, multi-get or update. docs/howto/trace.md lists all names.
	Op string
	// Outcome is suitable as a metric label: ok, not-found, conflict, ambiguous, closed, denied, invalid,
	// overloaded, disk-full, canceled or unavailable. It is aborted if the function of a transaction returned its own error.
	Outcome string
	// Elapsed includes all attempts. For a scan it runs until the loop ends, so it includes the time spent in the loop body.
	Elapsed time.Duration
	// Err is the error that the caller gets: nil, an *OpError, or the error of a transaction's function. The text of an *OpError
	// contains the key.
	Err error
}

// outcomeOf names an error. The order matters, because an error may match several sentinels.
func outcomeOf(err error) string {
	switch {
	case err == nil:
		return "ok"
	case errors.Is(err, ErrNotFound):
		return "not-found"
	case errors.Is(err, ErrConflict):
		return "conflict"
	case errors.Is(err, ErrAmbiguous):
		return "ambiguous"
	case errors.Is(err, ErrClosed):
		return "closed"
	case errors.Is(err, ErrDenied):
		return "denied"
	case errors.Is(err, ErrInvalid), errors.Is(err, ErrOutOfRange):
		return "invalid"
	case errors.Is(err, ErrOverloaded):
		return "overloaded"
	case errors.Is(err, ErrDiskFull):
		return "disk-full"
	case errors.Is(err, context.Canceled):
		return "canceled"
	case !errors.As(err, new(*OpError)):
		return "aborted"
	}
	return "unavailable"
}

// observer reports operations to the tracer, the histogram and the hooks. A DB without any of them has no observer.
type observer struct {
	tracer   trace.Tracer
	latency  *prometheus.HistogramVec
	attempts *prometheus.HistogramVec
	hooks    []Hooks
}

func newObserver(o *options) *observer {
	if o.tracer == nil && o.registerer == nil && len(o.hooks) == 0 {
		return nil
	}
	obs := &observer{tracer: o.tracer, hooks: o.hooks}
	if o.registerer == nil {
		return obs
	}
	obs.latency = o.histogram(prometheus.HistogramOpts{
		Name: "shardd_client_latency_seconds",
		Help: "Latency of operations as the caller sees it, including retries. If it rises, compare it with " +
			"shardd_node_latency_seconds.",
		Buckets: prometheus.ExponentialBuckets(64e-6, 2, 19), // to 17 s, beyond the default time-out
	}, "operation", "outcome")
	obs.attempts = o.histogram(prometheus.HistogramOpts{
		Name: "shardd_client_transaction_tries",
		Help: "Number of times that the function of a transaction ran. A rise means that many transactions conflict on " +
			"the same keys.",
		Buckets: []float64{1, 2, 3, 4, 6, 10},
	}, "operation")
	return obs
}

// histogram registers a histogram, or returns that of another client with the same registry.
func (o *options) histogram(opts prometheus.HistogramOpts, labels ...string) *prometheus.HistogramVec {
	h := prometheus.NewHistogramVec(opts, labels)
	var have prometheus.AlreadyRegisteredError
	if err := o.registerer.Register(h); errors.As(err, &have) {
		h, _ = have.ExistingCollector.(*prometheus.HistogramVec)
	} else if err != nil {
		o.logger.Warn("cannot register a metric", "metric", opts.Name, "err", err)
	}
	return h
}

// observation is one operation between its start and its end.
type observation struct {
	observer *observer
	op       string
	start    time.Time
	span     trace.Span
	hookCtxs []context.Context // what each Start has returned
}

// start begins an operation, and returns its context. o may be nil.
func (o *observer) start(ctx context.Context, op string) (context.Context, observation) {
	if o == nil {
		return ctx, observation{}
	}
	ob := observation{observer: o, op: op}
	if o.tracer != nil {
		ctx, ob.span = o.tracer.Start(ctx, "shardd."+op, trace.WithSpanKind(trace.SpanKindClient),
			trace.WithAttributes(attribute.String("db.system.name", "shardd"), attribute.String("db.operation.name", op)))
	}
	for _, h := range o.hooks {
		if h.Start != nil {
			ctx = h.Start(ctx, op)
		}
		ob.hookCtxs = append(ob.hookCtxs, ctx)
	}
	ob.start = time.Now()
	return ctx, ob
}

// end is deferred, and so takes the address of the operation's error.
func (ob *observation) end(err *error) {
	o := ob.observer
	if o == nil {
		return
	}
	r := OpResult{Op: ob.op, Outcome: outcomeOf(*err), Elapsed: time.Since(ob.start), Err: *err}
	if o.latency != nil {
		o.latency.WithLabelValues(r.Op, r.Outcome).Observe(r.Elapsed.Seconds())
	}
	for i, h := range slices.Backward(o.hooks) {
		if h.Done != nil {
			h.Done(ob.hookCtxs[i], r)
		}
	}
	if ob.span != nil {
		tracing.SetOutcome(ob.span, r.Outcome, r.Err != nil && !errors.Is(r.Err, ErrNotFound) && !errors.Is(r.Err, ErrConflict))
		ob.span.End()
	}
}
