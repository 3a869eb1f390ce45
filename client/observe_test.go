package client_test

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/tracing"
)

func TestHooksAndMetricsSeeEachOperationOnce(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		type started struct{}
		var hooked []string
		n, reg := startFake(t, "m"), prometheus.NewRegistry()
		openFake(t, n, client.WithRegisterer(reg)) // two clients share the registry
		db := openFake(t, n, client.WithRegisterer(reg), client.WithHooks(client.Hooks{}), client.WithHooks(client.Hooks{
			Start: func(ctx context.Context, op string) context.Context { return context.WithValue(ctx, started{}, op) },
			Done: func(ctx context.Context, r client.OpResult) {
				if ctx.Value(started{}) != r.Op || (r.Err == nil) != (r.Outcome == "ok") || r.Err == nil && r.Elapsed <= 0 {
					t.Errorf("started %v, done %+v", ctx.Value(started{}), r)
				}
				hooked = append(hooked, r.Op+" "+r.Outcome)
			},
		}))
		ctx, r, a, z := t.Context(), db.All(), []byte("a"), []byte("z")
		canceled, cancel := context.WithCancel(ctx)
		cancel()
		r.Put(ctx, a, nil)
		r.Put(ctx, nil, nil)
		r.Get(ctx, z)
		r.MultiGet(ctx, [][]byte{a, z})
		r.CompareAndSwap(ctx, a, 0, nil)
		r.Batch(ctx, client.NewBatch().Delete(a).Delete(z))
		for range r.Scan(ctx) {
			break
		}
		for range r.Scan(canceled) {
		}
		r.DeleteAll(ctx)
		db.Close()
		r.Delete(ctx, a)
		want := []string{
			"put ok", "put invalid", "get not-found", "multi-get ok", "compare-and-swap conflict", "batch ok", "scan ok",
			"scan canceled", "delete-all ok", "delete closed",
		}
		if !slices.Equal(hooked, want) {
			t.Errorf("the hooks saw %q", hooked)
		}

		families, err := reg.Gather()
		if err != nil {
			t.Fatal(err)
		}
		var counted []string
		for _, f := range families {
			for _, m := range f.Metric {
				if f.GetName() == "shardd_client_latency_seconds" && m.Histogram.GetSampleCount() == 1 {
					counted = append(counted, fmt.Sprint(m.Label[0].GetValue(), " ", m.Label[1].GetValue()))
				}
			}
		}
		if slices.Sort(want); !slices.Equal(counted, want) {
			t.Errorf("the histogram has %q", counted)
		}
	})
}

func TestALargeMultiGetMakesFewSpans(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		spans := tracetest.NewSpanRecorder()
		db := openFake(t, startFake(t), client.WithTracerProvider(sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))))
		if _, err := db.All().MultiGet(t.Context(), slices.Repeat([][]byte{[]byte("a")}, 2000)); err != nil {
			t.Fatal(err)
		}
		first := 0
		for _, s := range spans.Ended() {
			if slices.Contains(s.Attributes(), tracing.Attempt.Int(1)) {
				first++
			}
		}
		if first != 16 {
			t.Errorf("%d keys were traced, want 16", first)
		}
	})
}
