// Package promutil creates and registers Prometheus metrics in one call. It never uses the global registry.
package promutil

import (
	"errors"

	"github.com/prometheus/client_golang/prometheus"
)

// Factory creates metrics. The function registers each new collector, and returns the collector to use.
type Factory func(prometheus.Collector) prometheus.Collector

// With returns a Factory that registers with reg, unless reg is nil. It panics if a metric is registered twice.
func With(reg prometheus.Registerer) Factory {
	return func(c prometheus.Collector) prometheus.Collector {
		if reg != nil {
			reg.MustRegister(c)
		}
		return c
	}
}

// Shared is like With, but reuses a metric that is already registered, so that several instances of a component can share
// a registry. If the registration fails for another reason, the metric works but is not exported.
func Shared(reg prometheus.Registerer) Factory {
	return func(c prometheus.Collector) prometheus.Collector {
		var have prometheus.AlreadyRegisteredError
		if reg != nil && errors.As(reg.Register(c), &have) {
			return have.ExistingCollector
		}
		return c
	}
}

// Group collects metrics that are registered and unregistered together.
type Group []prometheus.Collector

// Add appends c and returns it, so it can serve as a Factory.
func (g *Group) Add(c prometheus.Collector) prometheus.Collector {
	*g = append(*g, c)
	return c
}

// Register registers all metrics or none. It does nothing if reg is nil.
func (g Group) Register(reg prometheus.Registerer) error {
	for i := 0; reg != nil && i < len(g); i++ {
		if err := reg.Register(g[i]); err != nil {
			g[:i].Unregister(reg)
			return err
		}
	}
	return nil
}

// Unregister undoes a Register that has succeeded.
func (g Group) Unregister(reg prometheus.Registerer) {
	for i := 0; reg != nil && i < len(g); i++ {
		reg.Unregister(g[i])
	}
}

func add[C prometheus.Collector](f Factory, c C) C {
	if existing, ok := f(c).(C); ok {
		return existing
	}
	return c
}

// Counter returns a counter without labels.
func (f Factory) Counter(name, help string) prometheus.Counter {
	return add(f, prometheus.NewCounter(prometheus.CounterOpts{Name: name, Help: help}))
}

// CounterVec returns a counter with labels.
func (f Factory) CounterVec(name, help string, labels ...string) *prometheus.CounterVec {
	return add(f, prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels))
}

// CounterFunc adds a counter that calls value at every scrape.
func (f Factory) CounterFunc(name, help string, value func() float64) {
	f(prometheus.NewCounterFunc(prometheus.CounterOpts{Name: name, Help: help}, value))
}

// Gauge returns a gauge without labels.
func (f Factory) Gauge(name, help string) prometheus.Gauge {
	return add(f, prometheus.NewGauge(prometheus.GaugeOpts{Name: name, Help: help}))
}

// GaugeVec returns a gauge with labels.
func (f Factory) GaugeVec(name, help string, labels ...string) *prometheus.GaugeVec {
	return add(f, prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: name, Help: help}, labels))
}

// GaugeFunc adds a gauge that calls value at every scrape.
func (f Factory) GaugeFunc(name, help string, value func() float64) {
	f(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, value))
}

// Histogram returns a histogram without labels.
func (f Factory) Histogram(name, help string, buckets []float64) prometheus.Histogram {
	return add(f, prometheus.NewHistogram(prometheus.HistogramOpts{Name: name, Help: help, Buckets: buckets}))
}

// HistogramVec returns a histogram with labels.
func (f Factory) HistogramVec(name, help string, buckets []float64, labels ...string) *prometheus.HistogramVec {
	return add(f, prometheus.NewHistogramVec(prometheus.HistogramOpts{Name: name, Help: help, Buckets: buckets}, labels))
}
