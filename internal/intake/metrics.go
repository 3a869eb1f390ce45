package intake

import "github.com/prometheus/client_golang/prometheus"

type metrics struct{ refused prometheus.Counter }

func (m *metrics) init(l *Listener, reg prometheus.Registerer) {
	m.refused = prometheus.NewCounter(prometheus.CounterOpts{
		Name: "shardd_node_refused_connections_total", Help: "Connections closed because the limit on client connections was reached.",
	})
	if reg == nil {
		return
	}
	connections := func(from string, n func() int) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "shardd_node_connections", Help: "Open connections to the node, by kind of caller.",
			ConstLabels: prometheus.Labels{"from": from},
		}, func() float64 {
			l.mu.Lock()
			defer l.mu.Unlock()
			return float64(n())
		})
	}
	reg.MustRegister(m.refused,
		connections("clients", func() int { return l.mu.clients + len(l.mu.trials) }),
		connections("nodes", func() int { return l.mu.nodes }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "shardd_node_unfinished_message_bytes", Help: "Total declared size of the large messages that are still " +
				"being received.",
		}, func() float64 { return float64(l.messages.used.Load()) }),
		prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "shardd_node_refused_messages_total", Help: "Large messages refused because too many others were being received.",
		}, func() float64 { return float64(l.messages.refused.Load()) }))
}
