package transport

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/promutil"
)

// Why a message was dropped before it left this store.
const (
	dropFull     = "queue-full"
	dropDown     = "peer-down"
	dropBroken   = "link-broken"
	dropRefused  = "not-sendable"
	dropStopped  = "stopped"
	dropInbound  = "inbound-type"
	dropInternal = "own-store"
	dropReplaced = "replaced" // liveness only: by a later word to the same store
)

// metrics are those of one transport; lanes resolve their labels once.
type metrics struct {
	lanes      [numLanes]laneMetrics
	drops      *prometheus.CounterVec
	refusals   *prometheus.CounterVec
	malformed  prometheus.Counter
	compressIn prometheus.Counter
	compressed prometheus.Counter
	unreach    prometheus.Counter

	livenessDrops *prometheus.CounterVec
}

type laneMetrics struct {
	bytesOut, bytesIn     prometheus.Counter
	framesOut, framesIn   prometheus.Counter
	msgsOut, msgsIn       prometheus.Counter
	queue                 prometheus.Gauge
	connects, disconnects prometheus.Counter
	failures              prometheus.Counter
	links                 prometheus.Gauge
}

func newMetrics(reg prometheus.Registerer) *metrics {
	f := promutil.Shared(reg)
	sentBytes := f.CounterVec("shardd_transport_sent_bytes_total", "Bytes of frames sent to peers.", "lane")
	recvBytes := f.CounterVec("shardd_transport_received_bytes_total", "Bytes of frames received from peers.", "lane")
	sentFrames := f.CounterVec("shardd_transport_sent_frames_total", "Frames sent to peers.", "lane")
	recvFrames := f.CounterVec("shardd_transport_received_frames_total", "Frames received from peers.", "lane")
	sentMsgs := f.CounterVec("shardd_transport_sent_messages_total", "Raft messages sent.", "lane")
	recvMsgs := f.CounterVec("shardd_transport_received_messages_total", "Raft messages received.", "lane")
	queue := f.GaugeVec("shardd_transport_queue_bytes", "Bytes waiting in the queues of all peers.", "lane")
	links := f.GaugeVec("shardd_transport_links", "Outbound links that are up.", "lane")
	connects := f.CounterVec("shardd_transport_connects_total", "Outbound links that came up.", "lane")
	lost := f.CounterVec("shardd_transport_disconnects_total", "Outbound links that broke.", "lane")
	failed := f.CounterVec("shardd_transport_connect_failures_total", "Attempts to connect that failed or were refused.", "lane")
	m := &metrics{
		drops:    f.CounterVec("shardd_transport_dropped_messages_total", "Raft messages dropped, by reason.", "lane", "reason"),
		refusals: f.CounterVec("shardd_transport_handshake_refusals_total", "Refused handshakes, by side and reason.", "side", "reason"),
		malformed: f.Counter("shardd_transport_malformed_frames_total",
			"Inbound streams closed because they carried malformed data."),
		compressIn: f.Counter("shardd_transport_compress_input_bytes_total",
			"Size of the compressed frame bodies before compression, in bytes."),
		compressed: f.Counter("shardd_transport_compress_output_bytes_total",
			"Size of the compressed frame bodies after compression, in bytes."),
		unreach: f.Counter("shardd_transport_unreachable_reports_total",
			"Times that a Raft group was told that a follower is unreachable because an append message was lost."),

		livenessDrops: f.CounterVec("shardd_transport_dropped_liveness_total", "Liveness messages dropped, by reason.", "reason"),
	}
	for k := range m.lanes {
		name := laneKind(k).String()
		m.lanes[k] = laneMetrics{
			bytesOut: sentBytes.WithLabelValues(name), bytesIn: recvBytes.WithLabelValues(name),
			framesOut: sentFrames.WithLabelValues(name), framesIn: recvFrames.WithLabelValues(name),
			msgsOut: sentMsgs.WithLabelValues(name), msgsIn: recvMsgs.WithLabelValues(name),
			queue: queue.WithLabelValues(name), links: links.WithLabelValues(name),
			connects: connects.WithLabelValues(name), disconnects: lost.WithLabelValues(name),
			failures: failed.WithLabelValues(name),
		}
	}
	return m
}
