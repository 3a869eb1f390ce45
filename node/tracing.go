package node

import (
	"cmp"
	"fmt"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/redact"
	"github.com/shardd/shardd/internal/tracing"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/node/internal/otlp"
)

// Tracing says which requests a node traces and where it sends the OpenTelemetry spans. The zero value turns tracing off.
type Tracing struct {
	// Endpoint is the URL of an OTLP receiver: http://host:port, or https://host:port for TLS.
	Endpoint string
	// Protocol is grpc or http. Default grpc.
	Protocol string
	// SampleRatio is the fraction of the requests without a trace context for which the node starts a trace. Default 0:
	// the node traces only what callers have sampled.
	SampleRatio float64
	// RateLimit bounds the requests that are traced per second, including those that callers have sampled. Default 500.
	RateLimit int
}

func (t Tracing) validate() error {
	switch {
	case t.Protocol != "" && t.Protocol != "grpc" && t.Protocol != "http":
		return fmt.Errorf("trace protocol %q: it must be grpc or http", t.Protocol)
	case !(t.SampleRatio >= 0 && t.SampleRatio <= 1):
		return fmt.Errorf("trace sample ratio %g: it must be between 0 and 1", t.SampleRatio)
	case t.RateLimit < 0:
		return fmt.Errorf("trace rate limit %d may not be negative: 0 means the default", t.RateLimit)
	case t.Endpoint == "":
		return nil
	}
	if err := tracing.CheckEndpoint(t.Endpoint); err != nil {
		return fmt.Errorf("trace endpoint %w", err)
	}
	return nil
}

// tracers create and export the spans of a node. All fields are nil while tracing is off.
type tracers struct {
	pipeline *otlp.Pipeline
	router   trace.Tracer
	requests *serve.Tracer
}

func (t *tracers) open(n *Node) (err error) {
	f := promutil.With(n.reg)
	spans := f.CounterVec("shardd_trace_spans_total",
		"Spans by result: exported, failed (the receiver rejected them, and the process log says why) or dropped (the "+
			"queue was full: lower the sample ratio or use a faster receiver).", "result")
	limited := f.Counter("shardd_trace_rate_limited_total",
		"Sampled requests that were served without spans. If it rises, lower the sample ratio or raise trace-rate-limit.")
	cfg := n.cfg.Tracing
	if cfg.Endpoint == "" {
		return nil
	}
	t.pipeline, err = otlp.Open(otlp.Config{
		Endpoint: cfg.Endpoint, HTTP: cfg.Protocol == "http", Instance: cmp.Or(n.cfg.Advertise, n.lis.Addr().String()),
		Version: n.cfg.Version, Logger: n.log, Spans: spans, Dial: n.cfg.DialTracing, KeepEnvironment: n.cfg.Embedding != nil,
	})
	if err != nil {
		return err
	}
	t.router = t.pipeline.Tracer()
	t.requests = serve.NewTracer(t.router, n.cfg.Clock, cfg.SampleRatio, cmp.Or(cfg.RateLimit, defaults.TraceRateLimit), limited)
	n.log.Info("tracing", "endpoint", redact.Secrets(cfg.Endpoint), "sample_ratio", cfg.SampleRatio)
	return nil
}

// close exports the remaining spans for at most limit.
func (t *tracers) close(limit time.Duration) {
	if t.pipeline != nil {
		t.pipeline.Close(limit)
	}
}
