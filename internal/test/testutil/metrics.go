package testutil

import (
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
)

// Series returns the series of a metric, by their label values joined with spaces. A series has the value of its counter or gauge,
// or the number of samples of its histogram. The map is empty if the metric has no series.
func Series(t testing.TB, g prometheus.Gatherer, name string) map[string]float64 {
	t.Helper()
	series := map[string]float64{}
	for _, family := range Result(g.Gather())(t) {
		if family.GetName() != name {
			continue
		}
		for _, m := range family.Metric {
			var labels []string
			for _, l := range m.Label {
				labels = append(labels, l.GetValue())
			}
			series[strings.Join(labels, " ")] = m.GetCounter().GetValue() + m.GetGauge().GetValue() + float64(m.GetHistogram().GetSampleCount())
		}
	}
	return series
}

// Sum returns the sum of all series of a metric, or 0 if it has none.
func Sum(t testing.TB, g prometheus.Gatherer, name string) float64 {
	t.Helper()
	return total(Series(t, g, name))
}

// Metric is like Sum, but ends the test if the metric has no series.
func Metric(t testing.TB, g prometheus.Gatherer, name string) float64 {
	t.Helper()
	series := Series(t, g, name)
	if len(series) == 0 {
		t.Fatalf("there is no metric %s", name)
	}
	return total(series)
}

func total(series map[string]float64) (sum float64) {
	for _, v := range series {
		sum += v
	}
	return sum
}

// Value returns the value of a counter or gauge that the test holds itself, or the sum of the samples of a histogram.
func Value(t testing.TB, metric prometheus.Metric) float64 {
	t.Helper()
	var m dto.Metric
	Must(t, metric.Write(&m))
	return m.GetCounter().GetValue() + m.GetGauge().GetValue() + m.GetHistogram().GetSampleSum()
}
