package serve

import (
	"math"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/traffic"
	"github.com/shardd/shardd/shard"
)

// metrics tell of operation streams.
type metrics struct {
	frames  *prometheus.CounterVec // by direction
	ops     *prometheus.CounterVec // by class
	refused *prometheus.CounterVec // by reason
	streams prometheus.Gauge
	latency *latencies

	parallelGets prometheus.Counter
	repeats      prometheus.Counter
}

func newMetrics(reg prometheus.Registerer) *metrics {
	f := promutil.With(reg)
	return &metrics{
		frames: f.CounterVec("shardd_node_frames_total", "Frames on batched operation streams.", "direction"),
		ops:    f.CounterVec("shardd_node_operations_total", "Operations received on batched streams.", "class"),
		refused: f.CounterVec("shardd_node_refused_operations_total", "Operations that the node rejected before they reached the "+
			"store, by reason.", "reason"),
		streams: f.Gauge("shardd_node_operation_streams", "Open batched operation streams."),
		parallelGets: f.Counter("shardd_node_parallel_gets_total",
			"Gets that ran in parallel with the other operations of their stream, because many recent gets had to wait for the disk."),
		repeats: f.Counter("shardd_request_repeats_total",
			"Writes with a request id that this node answered with the result of an earlier attempt, instead of running them again."),
		latency: newLatencies(f),
	}
}

// unaryKind returns whether an RPC reads or writes keys, and false if it does neither.
func unaryKind(method string) (traffic.Kind, bool) {
	switch method {
	case pb.KVService_Get_FullMethodName, pb.KVService_MultiGet_FullMethodName, pb.KVService_Scan_FullMethodName,
		pb.KVService_Count_FullMethodName, pb.KVService_Estimate_FullMethodName, pb.KVService_Lock_FullMethodName:
		return traffic.Read, true
	case pb.KVService_Put_FullMethodName, pb.KVService_Delete_FullMethodName, pb.KVService_DeleteRange_FullMethodName,
		pb.KVService_Batch_FullMethodName, pb.KVService_Commit_FullMethodName:
		return traffic.Write, true
	}
	return 0, false
}

// meter returns the meter for the operations of a stream. It is nil for the stream of a node, which has counted them itself.
func (st *opStream) meter() *traffic.Meter {
	if st.class != rpc.ClassClient {
		return nil
	}
	return st.srv.cfg.Traffic
}

// countFrame counts the operations of a frame that were submitted. Batches over shards are timed, and count when they end.
func (st *opStream) countFrame(in *inbound, refused, fencedWrites int) {
	writes := len(in.writes) + fencedWrites
	st.meter().Count(traffic.Read, len(in.ops)-writes-refused-len(in.batches))
	st.meter().Count(traffic.Write, writes)
}

// timeBatch returns the waiter of a batch over shards, which arrived at the given time.
func (st *opStream) timeBatch(slot uint64, arrived time.Duration) doneFunc {
	return func(resp wire.Response, _ error) {
		st.meter().Observe(traffic.Write, st.clock.Boot()-arrived)
		st.Complete(slot, resp)
	}
}

// The latency of each stage is measured on samples: one write and one Get of a stream in each traceInterval. Other
// requests pay nothing. No label of the histograms grows with the data.

// traceInterval is the least time between two samples of one stream. At 500 samples a second, with some six looks at the
// clock each, they cost less than a thousandth of a core.
const traceInterval = 2 * time.Millisecond

// latencies are histograms by operation and stage.
type latencies struct {
	vec           *prometheus.HistogramVec
	writes, reads [shard.NumStages]prometheus.Observer
}

// latencyBounds go from 8 us to 8.6 s, a factor of two between quantiles that interpolation makes finer.
var latencyBounds = prometheus.ExponentialBuckets(8.192e-6, 2, 21)

func newLatencies(f promutil.Factory) *latencies {
	l := &latencies{vec: f.HistogramVec("shardd_node_latency_seconds",
		"Time that requests spent in each stage, for a sample of the requests on batched streams. The commit stage includes the "+
			"replicate and sync stages.",
		latencyBounds, "operation", "stage")}
	for s := range shard.NumStages {
		if s != shard.StageRead {
			l.writes[s] = l.vec.WithLabelValues("write", s.String())
		}
		switch s {
		case shard.StageQueue, shard.StageReplicate, shard.StageApply, shard.StageRead, shard.StageResponse, shard.StageTotal:
			l.reads[s] = l.vec.WithLabelValues("read", s.String())
		}
	}
	return l
}

// followed is a traced request whose response waits to be sent.
type followed struct {
	trace *shard.Trace
	write bool
	read  time.Duration // the look-up
}

// follow traces the first write and the first Get of a frame, if it is time for that again. The reader calls it.
func (st *opStream) follow(in *inbound, now time.Duration) {
	if now < st.nextTrace {
		return
	}
	st.nextTrace = now + traceInterval
	st.mu.Lock()
	defer st.mu.Unlock()
	if len(in.writes) > 0 {
		w := &in.writes[0]
		w.Trace = &shard.Trace{Arrived: now}
		st.mu.slots[w.Req].trace = w.Trace
	}
	for i := range in.reads {
		if r := &in.reads[i]; r.End == nil && !r.IndexOnly {
			r.Trace = &shard.Trace{Arrived: now}
			st.mu.slots[r.Req].trace = r.Trace
			break
		}
	}
}

// getSample holds the times of a Get that was answered at once. ended is 0 if the frame has no sample.
type getSample struct{ arrived, began, ended time.Duration }

// recordGet records a sampled Get once the responses of its frame have left.
func (st *opStream) recordGet(s getSample) {
	now, of := st.clock.Boot(), &st.srv.metrics.latency.reads
	of[shard.StageQueue].Observe((s.began - s.arrived).Seconds())
	of[shard.StageRead].Observe((s.ended - s.began).Seconds())
	of[shard.StageResponse].Observe((now - s.ended).Seconds())
	of[shard.StageTotal].Observe((now - s.arrived).Seconds())
	st.meter().Sample(traffic.Read, now-s.arrived)
}

// left records the followed requests whose responses have just been sent.
func (l *latencies) left(all []followed, now time.Duration, meter *traffic.Meter) {
	for i := range all {
		f := &all[i]
		of, kind := &l.reads, traffic.Read
		if f.write {
			of, kind = &l.writes, traffic.Write
		}
		observe := func(s shard.Stage, d time.Duration) {
			if of[s] != nil {
				of[s].Observe(d.Seconds())
			}
		}
		if applied := f.trace.Stages(observe); applied != 0 { // refused ones would make it look faster than it is
			if !f.write {
				observe(shard.StageRead, f.read)
			}
			observe(shard.StageResponse, max(now-applied-f.read, 0))
			observe(shard.StageTotal, now-f.trace.Arrived)
			meter.Sample(kind, now-f.trace.Arrived)
		}
	}
}

// Latency returns the histograms of all stages that have samples.
func (s *Server) Latency() *pb.LatencyResponse {
	out := &pb.LatencyResponse{Bounds: latencyBounds}
	l := s.metrics.latency
	for _, op := range []struct {
		name string
		of   *[shard.NumStages]prometheus.Observer
	}{{"write", &l.writes}, {"read", &l.reads}} {
		for stage, o := range op.of {
			var d dto.Metric
			if h, ok := o.(prometheus.Metric); !ok || h.Write(&d) != nil || d.GetHistogram().GetSampleCount() == 0 {
				continue
			}
			out.Stages = append(out.Stages, stageLatency(op.name, shard.Stage(stage), d.GetHistogram()))
		}
	}
	return out
}

func stageLatency(op string, stage shard.Stage, h *dto.Histogram) *pb.StageLatency {
	out := &pb.StageLatency{Operation: op, Stage: stage.String(), Count: h.GetSampleCount(), Seconds: h.GetSampleSum()}
	below := uint64(0)
	for _, b := range h.GetBucket() { // cumulative; the one to infinity is left out by some versions
		if math.IsInf(b.GetUpperBound(), 1) {
			break
		}
		out.Buckets = append(out.Buckets, b.GetCumulativeCount()-below)
		below = b.GetCumulativeCount()
	}
	out.Buckets = append(out.Buckets, h.GetSampleCount()-below)
	return out
}
