package tracing_test

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// provider is that of a user's program.
func provider(t *testing.T, r *receiver) trace.TracerProvider {
	exporter, err := otlptracegrpc.New(t.Context(), otlptracegrpc.WithEndpointURL(r.grpcURL),
		otlptracegrpc.WithDialOption(grpc.WithContextDialer(r.host.Dial)))
	if err != nil {
		t.Fatal(err)
	}
	p := sdktrace.NewTracerProvider(sdktrace.WithBatcher(exporter, sdktrace.WithBlocking(), sdktrace.WithBatchTimeout(50*time.Millisecond)))
	t.Cleanup(func() { p.Shutdown(context.Background()) })
	return p
}

func unary(t *testing.T, c *clienttest.Cluster, n *clienttest.Node) pb.KVServiceClient {
	cc, err := grpc.NewClient(n.Addr(), grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(c.Dial))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { cc.Close() })
	return pb.NewKVServiceClient(cc)
}

func withTraceparent(ctx context.Context, flags string) context.Context {
	sc := trace.SpanContextFromContext(ctx)
	return metadata.AppendToOutgoingContext(ctx, "traceparent", fmt.Sprintf("00-%s-%s-%s", sc.TraceID(), sc.SpanID(), flags),
		"tracestate", "vendor=secret")
}

// succeeds returns a function that takes the results of a call, and fails the test on an error.
func succeeds[T any](_ T, err error) func(*testing.T) {
	return func(t *testing.T) {
		t.Helper()
		if err != nil {
			t.Error(err)
		}
	}
}

func writeStages(nodeSpan string) []string {
	paths := []string{nodeSpan + ":ok"}
	for _, stage := range []string{"queue", "propose", "sync", "commit", "apply"} {
		paths = append(paths, nodeSpan+" > raft."+stage)
	}
	return paths
}

type recordedConn struct {
	net.Conn
	to *recording
}

func (c recordedConn) Write(b []byte) (int, error) {
	c.to.Write(b)
	return c.Conn.Write(b)
}

func TestATraceGoesThroughClientNodeAndRaft(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		r, peers := startReceiver(t), &recording{}
		c := clienttest.Start(t, clienttest.WithNodeConfig(func(i int, cfg *node.Config) {
			cfg.Tracing, cfg.DialTracing = node.Tracing{Endpoint: r.grpcURL, RateLimit: 100_000}, r.host.Dial
			if i == 0 {
				cfg.Tracing.Endpoint, cfg.Tracing.Protocol = r.httpURL, "http"
			}
			dial := cfg.Dial
			cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := dial(ctx, addr)
				return recordedConn{conn, peers}, err
			}
		}))
		p := provider(t, r)
		root := func(name string) context.Context {
			ctx, span := p.Tracer("test").Start(t.Context(), name)
			span.End()
			return ctx
		}
		rows := c.Client(t, client.WithTracerProvider(p), client.WithTimeout(time.Minute)).All()
		key, value, absent := []byte("secret key"), []byte("secret value"), []byte("secret absent")

		ctx := root("go")
		succeeds(rows.Put(ctx, key, value))(t)
		succeeds(rows.Batch(ctx, client.NewBatch().Put(key, value)))(t)
		succeeds(rows.Get(ctx, key))(t)
		succeeds(rows.MultiGet(ctx, [][]byte{key, absent}, client.AtFollower()))(t)
		for _, err := range rows.Scan(ctx) {
			if err != nil {
				t.Fatal(err)
			}
		}
		if id := trace.SpanContextFromContext(ctx).TraceID(); !peers.contains(value) || peers.contains(id[:]) {
			t.Errorf("replicated: the value %t, the trace id %t", peers.contains(value), peers.contains(id[:]))
		}
		want := slices.Concat(
			writeStages("go > shardd.put > shardd.attempt > shardd.node.put"),
			writeStages("go > shardd.batch > shardd.attempt > shardd.node.batch"),
			[]string{
				"go > shardd.put:ok",
				"go > shardd.put > shardd.attempt > shardd.node.put > raft.replicate",
				"go > shardd.get > shardd.attempt > shardd.node.get:ok",
				"go > shardd.multi-get > shardd.attempt > shardd.node.get:not-found",
				"go > shardd.scan > shardd.attempt > shardd.node.scan > engine.read",
			})

		// Concurrent writes share log entries, and each of them still has all stages.
		var writers sync.WaitGroup
		for i := range 16 {
			name := fmt.Sprint("writer ", i)
			want = append(want, writeStages(name+" > shardd.put > shardd.attempt > shardd.node.put")...)
			writers.Go(func() { succeeds(rows.Put(root(name), key, value))(t) })
		}
		writers.Wait()

		// One node leads, and the others forward.
		for _, n := range c.Nodes() {
			kv, ctx := unary(t, c, n), withTraceparent(root(n.String()), "01")
			succeeds(kv.Get(withTraceparent(root("unsampled"), "00"), &pb.GetRequest{Key: key}))(t)
			succeeds(kv.Put(ctx, &pb.PutRequest{Key: key, Value: value}))(t)
			if _, err := kv.Get(ctx, &pb.GetRequest{Key: absent}); status.Code(err) != codes.NotFound {
				t.Fatal(err)
			}
			want = append(want, writeStages(n.String()+" > shardd.v1.KVService/Put > shardd.attempt > shardd.node.put")...)
			want = append(want, n.String()+" > shardd.v1.KVService/Get > shardd.attempt > shardd.node.get:not-found")
		}

		c.LoseWrites(1)
		succeeds(rows.Put(root("lost"), key, value))(t)
		r.await(t, append(want, "lost > shardd.put:ok", "lost > shardd.put > shardd.attempt:no-answer")...)
		for _, path := range r.paths() {
			if strings.HasPrefix(path, "shardd.") || strings.HasPrefix(path, "unsampled >") {
				t.Errorf("nobody has sampled %s", path)
			}
		}
		if r.raw.contains([]byte("secret")) {
			t.Error("a span holds a key, a value or the caller's tracestate")
		}
	})
}

func TestANodeSamplesByItsSettings(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		r, key := startReceiver(t), []byte("key")
		var settings node.Tracing
		c := clienttest.Start(t, clienttest.WithNodes(1), clienttest.WithNodeConfig(func(_ int, cfg *node.Config) {
			cfg.Tracing, cfg.DialTracing = settings, r.host.Dial
		}))
		n := c.Nodes()[0]

		// With tracing off the node would refuse a trace context, and fail the Put.
		traced := c.Client(t, client.WithTracerProvider(provider(t, r))).All()
		succeeds(traced.Put(t.Context(), key, nil))(t)

		settings = node.Tracing{Endpoint: r.grpcURL, SampleRatio: 1, RateLimit: 200}
		n.Restart(t)
		plain := c.Client(t).All()
		succeeds(plain.Put(t.Context(), key, nil))(t)
		succeeds(traced.Get(t.Context(), key))(t)
		succeeds(unary(t, c, n).Get(metadata.AppendToOutgoingContext(t.Context(), "traceparent", "nonsense"), &pb.GetRequest{Key: key}))(t)
		for start := time.Now(); testutil.Sum(t, n.Metrics(), "shardd_trace_rate_limited_total") == 0; {
			if _, err := plain.MultiGet(t.Context(), slices.Repeat([][]byte{key}, 1000)); err != nil || time.Since(start) > time.Minute {
				t.Fatalf("the rate limit was not reached: %v", err)
			}
		}
		r.await(t, "shardd.node.put > raft.commit", "shardd.get > shardd.attempt > shardd.node.get:ok", "shardd.v1.KVService/Get:OK")
	})
}
