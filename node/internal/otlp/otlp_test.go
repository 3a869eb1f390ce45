package otlp

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"go.uber.org/goleak"

	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testcluster"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestAReceiverThatHangsCostsOnlySpans(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		host := memnet.New(1).NewHost("test")
		lis, err := host.Listen("127.0.0.1:0") // nobody accepts
		if err != nil {
			t.Fatal(err)
		}
		defer lis.Close()
		for _, http := range []bool{false, true} {
			var log strings.Builder
			spans := prometheus.NewCounterVec(prometheus.CounterOpts{Name: "spans_total"}, []string{"result"})
			p, err := Open(Config{
				Endpoint: "http://" + lis.Addr().String(), HTTP: http, Logger: slog.New(slog.NewTextHandler(&log, nil)), Spans: spans,
				Dial: host.Dial,
			})
			if err != nil {
				t.Fatal(err)
			}
			for range 2 * maxQueued {
				_, span := p.Tracer().Start(t.Context(), "span")
				span.End()
			}
			p.Close(0)
			count := func(result string) float64 {
				var m dto.Metric
				if err := spans.WithLabelValues(result).Write(&m); err != nil {
					t.Fatal(err)
				}
				return m.Counter.GetValue()
			}
			if dropped, failed := count("dropped"), count("failed"); dropped == 0 || dropped+failed != 2*maxQueued {
				t.Errorf("http %t: of %d spans %g were dropped and %g failed", http, 2*maxQueued, dropped, failed)
			}
			if strings.Count(log.String(), "traces are not exported") != 1 {
				t.Errorf("http %t: want one warning, got:\n%s", http, log.String())
			}
		}
	})
}
