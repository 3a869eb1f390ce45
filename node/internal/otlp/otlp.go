// Package otlp sends the spans of a node to an OTLP receiver. Ending a span never waits for the receiver: spans wait in a
// bounded queue, and those that do not fit are dropped and counted. The package sets none of OpenTelemetry's globals.
package otlp

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"

	"github.com/shardd/shardd/internal/redact"
	"github.com/shardd/shardd/internal/tracing"
	"github.com/shardd/shardd/internal/userfile"
)

const (
	// maxQueued bounds the spans that wait or are being sent. It bounds their bytes as well, because a span has a few
	// attributes of fixed size.
	maxQueued     = 4096
	batchDelay    = time.Second
	exportTimeout = 10 * time.Second
)

// Config says where spans go, and whose they are.
type Config struct {
	Endpoint string // has passed tracing.CheckEndpoint
	HTTP     bool   // OTLP/HTTP in place of OTLP/gRPC
	Instance string // the address of the node
	Version  string
	Logger   *slog.Logger
	Spans    *prometheus.CounterVec // by result: exported, failed or dropped
	// KeepEnvironment leaves malformed OTLP variables in the environment, which belongs to the program that embeds the node.
	KeepEnvironment bool
	// Dial replaces TCP, for tests. It may be nil.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
}

// Pipeline takes spans from its Tracer to the receiver.
type Pipeline struct {
	provider *sdktrace.TracerProvider
	abort    context.CancelFunc
}

// Open starts a Pipeline. It does not wait for the receiver. Unless KeepEnvironment is set, it removes malformed OTLP variables from
// the environment.
func Open(cfg Config) (*Pipeline, error) {
	set := setVariable
	if cfg.KeepEnvironment {
		set = func(string, string) {}
	}
	headers := cleanEnvironment(cfg.Logger, cfg.HTTP, set)
	client, err := newClient(cfg)
	if err != nil {
		return nil, fmt.Errorf("export traces to %s: %s", redact.Secrets(cfg.Endpoint), withoutSecrets(err, headers))
	}
	// The environment comes last, so that OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES win.
	res, err := resource.New(context.Background(), resource.WithAttributes(
		attribute.String("service.name", "shardd"), attribute.String("service.version", cfg.Version),
		attribute.String("service.instance.id", cfg.Instance),
	), resource.WithFromEnv())
	if err != nil { // which quotes that part
		cfg.Logger.Warn("a part of OTEL_RESOURCE_ATTRIBUTES is ignored: write key=value, separated by commas")
	}
	aborted, abort := context.WithCancel(context.Background())
	q := &queue{dropped: cfg.Spans.WithLabelValues("dropped")}
	q.SpanProcessor = sdktrace.NewBatchSpanProcessor(
		&exporter{SpanExporter: client, cfg: cfg, headers: headers, queued: &q.length, aborted: aborted},
		sdktrace.WithMaxQueueSize(maxQueued), sdktrace.WithBatchTimeout(batchDelay), sdktrace.WithExportTimeout(exportTimeout))
	// The node samples before it starts a span, because the SDK allocates for spans that it does not sample.
	return &Pipeline{abort: abort, provider: sdktrace.NewTracerProvider(
		sdktrace.WithSampler(sdktrace.AlwaysSample()), sdktrace.WithResource(res), sdktrace.WithSpanProcessor(q),
	)}, nil
}

func newClient(cfg Config) (sdktrace.SpanExporter, error) {
	if !cfg.HTTP {
		opts := []otlptracegrpc.Option{otlptracegrpc.WithEndpointURL(cfg.Endpoint)}
		if cfg.Dial != nil {
			opts = append(opts, otlptracegrpc.WithDialOption(grpc.WithContextDialer(cfg.Dial)))
		}
		return otlptracegrpc.New(context.Background(), opts...)
	}
	u, err := url.Parse(cfg.Endpoint)
	if err != nil {
		return nil, err
	}
	if u.Path == "" || u.Path == "/" {
		u.Path = "/v1/traces"
	}
	opts := []otlptracehttp.Option{otlptracehttp.WithEndpointURL(u.String())}
	if cfg.Dial != nil {
		opts = append(opts, otlptracehttp.WithHTTPClient(&http.Client{Transport: &http.Transport{
			DialContext: func(ctx context.Context, _, addr string) (net.Conn, error) { return cfg.Dial(ctx, addr) },
		}}))
	}
	return otlptracehttp.New(context.Background(), opts...)
}

// Tracer returns a tracer that records every span.
func (p *Pipeline) Tracer() trace.Tracer { return p.provider.Tracer(tracing.Scope) }

// Close sends the queued spans for at most limit, gives up the rest, and joins the pipeline's goroutine.
func (p *Pipeline) Close(limit time.Duration) {
	defer p.abort()
	late := time.AfterFunc(limit, p.abort)
	defer late.Stop()
	// With a deadline Shutdown would return and leave its goroutine behind. The exporter has logged any failure.
	_ = p.provider.Shutdown(context.Background())
}

// queue drops spans before the batch processor would, because that does not say how many it drops.
type queue struct {
	sdktrace.SpanProcessor
	length  atomic.Int64
	dropped prometheus.Counter
}

// OnEnd implements sdktrace.SpanProcessor.
func (q *queue) OnEnd(s sdktrace.ReadOnlySpan) {
	if q.length.Add(1) > maxQueued {
		q.length.Add(-1)
		q.dropped.Inc()
		return
	}
	q.SpanProcessor.OnEnd(s)
}

// exporter counts and logs what becomes of spans. The batch processor makes one call at a time.
type exporter struct {
	sdktrace.SpanExporter
	cfg     Config
	headers []string // their values, which are secrets
	queued  *atomic.Int64
	aborted context.Context
	failing bool
}

// ExportSpans implements sdktrace.SpanExporter. It returns no error, which the SDK would print past the node's logger.
func (e *exporter) ExportSpans(ctx context.Context, spans []sdktrace.ReadOnlySpan) error {
	defer e.queued.Add(-int64(len(spans)))
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(e.aborted, cancel)
	defer stop()
	err := e.SpanExporter.ExportSpans(ctx, spans)
	switch {
	case err != nil && !e.failing:
		e.cfg.Logger.Warn("traces are not exported: check the receiver, --trace-endpoint and --trace-protocol",
			"endpoint", redact.Secrets(e.cfg.Endpoint), "err", withoutSecrets(err, e.headers))
	case err == nil && e.failing:
		e.cfg.Logger.Info("traces are exported again", "endpoint", redact.Secrets(e.cfg.Endpoint))
	}
	result := "exported"
	if e.failing = err != nil; e.failing {
		result = "failed"
	}
	e.cfg.Spans.WithLabelValues(result).Add(float64(len(spans)))
	return nil
}

// The exporters read OTEL_EXPORTER_OTLP_* themselves. What they cannot use they ignore, but they print it to standard error first,
// secrets included, and no option prevents that. So those parts are removed from the environment before an exporter sees them.

var (
	httpHeaderName = regexp.MustCompile("^[\\w!#$%&'*+.^`|~-]+$")
	grpcHeaderName = regexp.MustCompile(`^[\w.-]+$`)
)

// cleanEnvironment removes with set what the exporters cannot use, and logs where it stood. It returns the values of the headers.
func cleanEnvironment(log *slog.Logger, overHTTP bool, set func(name, value string)) (secrets []string) {
	headerName := grpcHeaderName
	if overHTTP {
		headerName = httpHeaderName
	}
	for _, prefix := range []string{"OTEL_EXPORTER_OTLP_", "OTEL_EXPORTER_OTLP_TRACES_"} {
		secrets = append(secrets, cleanHeaders(log, prefix+"HEADERS", headerName, set)...)
		if _, err := url.Parse(variable(prefix + "ENDPOINT")); err != nil {
			log.Warn(prefix + "ENDPOINT is not a URL, and is ignored")
			set(prefix+"ENDPOINT", "")
		}
		for _, name := range []string{prefix + "CERTIFICATE", prefix + "CLIENT_CERTIFICATE", prefix + "CLIENT_KEY"} {
			if variable(name) == "" {
				continue
			}
			if _, err := userfile.Read(variable(name)); err != nil { // which names the file, and that may be the key itself
				log.Warn(name + " is ignored: it must be the name of a PEM file that the node can read")
				set(name, "")
			}
		}
	}
	return secrets
}

func cleanHeaders(log *slog.Logger, name string, headerName *regexp.Regexp, set func(name, value string)) (values []string) {
	var good []string
	entries := strings.Split(variable(name), ",")
	for i, entry := range entries {
		key, escaped, found := strings.Cut(entry, "=")
		if value, err := url.PathUnescape(escaped); found && err == nil && headerName.MatchString(strings.TrimSpace(key)) {
			good, values = append(good, entry), append(values, value)
		} else if strings.TrimSpace(entry) != "" {
			log.Warn("a header in "+name+" is ignored: write name=value, with commas between headers, and %25 for % and %2C for a "+
				"comma in a value", "position", i+1)
		}
	}
	if len(good) < len(entries) && variable(name) != "" {
		set(name, strings.Join(good, ","))
	}
	return values
}

func variable(name string) string { return strings.TrimSpace(os.Getenv(name)) }

func setVariable(name, value string) {
	_ = os.Setenv(name, value) // it fails only for bytes that the environment cannot have held
}

// shortestSecret keeps words such as "Bearer" and "1" in the texts of errors.
const shortestSecret = 7

// withoutSecrets returns the text of an error without the path of the URL and the values of headers, which a receiver may repeat.
func withoutSecrets(err error, headers []string) string {
	text := err.Error()
	for _, value := range headers {
		for word := range strings.FieldsSeq(value) {
			if len(word) >= shortestSecret {
				text = strings.ReplaceAll(text, word, redact.Placeholder)
			}
		}
	}
	return redact.Secrets(text)
}
