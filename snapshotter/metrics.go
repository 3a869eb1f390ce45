package snapshotter

import (
	"errors"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/promutil"
)

// How a snapshot ended.
type result uint8

const (
	resultInstalled result = iota
	resultDeclined
	resultCancelled
	resultFailed
	numResults
)

// metrics are those of one service. They name no shard and no store.
type metrics struct {
	send, receive side
	declines      *prometheus.CounterVec
	takenBack     prometheus.Counter
	damaged       prometheus.Counter
	collectors    promutil.Group
}

// side is one direction.
type side struct {
	bytes     prometheus.Counter
	resumes   prometheus.Counter
	throttle  prometheus.Counter
	results   [numResults]prometheus.Counter
	phases    [numPhases]prometheus.Observer
	verifying prometheus.Observer
}

func newMetrics() *metrics {
	m := &metrics{}
	f := promutil.Factory(m.collectors.Add)
	ended := f.CounterVec("shardd_snapshotter_ended_total", "Raft snapshots that ended, by side and result.", "side", "result")
	resumes := f.CounterVec("shardd_snapshotter_resumes_total", "Raft snapshot streams that broke and were resumed.", "side")
	throttled := f.CounterVec("shardd_snapshotter_throttled_seconds_total",
		"Time that Raft snapshot streams waited for the rate limit.", "side")
	phases := f.HistogramVec("shardd_snapshotter_phase_seconds",
		"Time that a Raft snapshot spent in each phase. The verify and stream phases overlap.",
		prometheus.ExponentialBuckets(0.001, 4, 11), "side", "phase") // 1 ms to 17 min
	sent := f.Counter("shardd_snapshotter_sent_bytes_total", "Bytes of Raft snapshot chunks sent, including retransmissions.")
	received := f.Counter("shardd_snapshotter_received_bytes_total",
		"Bytes of Raft snapshot chunks received, including retransmissions.")
	m.declines = f.CounterVec("shardd_snapshotter_declined_total", "Raft snapshots that this store declined, by reason.", "reason")
	m.damaged = f.Counter("shardd_snapshotter_damaged_chunks_total", "Raft snapshot chunks that arrived with a wrong checksum.")
	m.takenBack = f.Counter("shardd_snapshotter_taken_back_total",
		"Raft snapshots that this leader sent because a nearer follower could not. The log says why.")

	fill := func(d *side, name string, bytes prometheus.Counter, words [numResults]string) {
		d.bytes, d.resumes, d.throttle = bytes, resumes.WithLabelValues(name), throttled.WithLabelValues(name)
		for r, word := range words {
			d.results[r] = ended.WithLabelValues(name, word)
		}
		for p, word := range [numPhases]string{"wait", "reserve", "stream", "finish", "install"} {
			d.phases[p] = phases.WithLabelValues(name, word)
		}
		d.verifying = phases.WithLabelValues(name, "verify")
	}
	fill(&m.send, "send", sent, [numResults]string{"sent", "declined", "cancelled", "failed"})
	fill(&m.receive, "receive", received, [numResults]string{"received", "declined", "cancelled", "failed"})
	return m
}

// gauges adds what is asked for when somebody looks, and registers everything.
func (m *metrics) gauges(s *Service, reg prometheus.Registerer) error {
	gauge := func(name, help, side string, f func() float64) {
		m.collectors.Add(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Namespace: "shardd", Subsystem: "snapshotter", Name: name, Help: help,
			ConstLabels: prometheus.Labels{"side": side}}, f))
	}
	const active, waiting = "Raft snapshots that are being sent or received.", "Raft snapshots that are waiting for a slot."
	const memory, limit = "Memory used by Raft snapshot chunks.", "Current rate limit for Raft snapshots, in bytes per second."
	gauge("active", active, "send", func() float64 { n, _ := s.queue.state(); return float64(n) })
	gauge("waiting", waiting, "send", func() float64 { _, n := s.queue.state(); return float64(n) })
	gauge("active", active, "receive", func() float64 { n, _, _ := s.admission.state(); return float64(n) })
	gauge("waiting", waiting, "receive", func() float64 { _, _, n := s.admission.state(); return float64(n) })
	gauge("memory_bytes", memory, "send", func() float64 { return float64(s.sendMemory.Used()) })
	gauge("memory_bytes", memory, "receive", func() float64 { return float64(s.receiveMemory.Used()) })
	gauge("limit_bytes", limit, "send", func() float64 { return float64(s.send.currentLimit()) })
	gauge("limit_bytes", limit, "receive", func() float64 { return float64(s.receive.currentLimit()) })
	gauge("reserved_bytes", "Total declared size of the Raft snapshots that are being received.", "receive",
		func() float64 { _, n, _ := s.admission.state(); return float64(n) })
	if err := m.collectors.Register(reg); err != nil {
		return errors.Join(errors.New("metrics: use another registerer for a second service"), err)
	}
	return nil
}

func (m *metrics) declined(code string) { m.declines.WithLabelValues(code).Inc() }

func (d *side) throttled(t time.Duration) { d.throttle.Add(t.Seconds()) }

// ended counts a snapshot that ended. Phases that it never reached are not observed.
func (d *side) ended(r result, spent [numPhases]time.Duration, verifying time.Duration) {
	d.results[r].Inc()
	for p, t := range spent {
		if t > 0 {
			d.phases[p].Observe(t.Seconds())
		}
	}
	if verifying > 0 {
		d.verifying.Observe(verifying.Seconds())
	}
}

// resultOf classifies the error with which a snapshot ended, and returns the level at which to log it. D is the type of the
// errors that decline a snapshot on this side.
func resultOf[D error](err error) (result, slog.Level) {
	switch _, declined := errors.AsType[D](err); {
	case err == nil:
		return resultInstalled, slog.LevelInfo
	case declined:
		return resultDeclined, slog.LevelInfo
	case errors.Is(err, ErrStopped), errors.Is(err, ErrReplaced):
		return resultCancelled, slog.LevelInfo
	}
	return resultFailed, slog.LevelWarn
}
