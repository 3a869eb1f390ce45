package health

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/verdict"
	"github.com/shardd/shardd/node/internal/cluster"
)

const (
	// othersTimeout is how long a restarted node that has caught up waits for the other nodes.
	othersTimeout = 10 * time.Second
	// A starting node reads the account after pauses that grow from minPause to maxPause. Each read walks all shards, so the pause
	// is also at least pausePerShard for each shard.
	minPause      = 50 * time.Millisecond
	maxPause      = time.Second
	pausePerShard = 5 * time.Microsecond
	// metricInterval is how often the meta leader reads the account for its metric.
	metricInterval = 30 * time.Second
	// mostSkips bounds the reads in a row that the meta leader skips. A fingerprint cannot show a fault that pauses only during a read.
	mostSkips = 20
	// unreadCheck takes the place of the cluster's checks while the account cannot be read, as it does in `shardctl health`.
	unreadCheck = "answers"
)

// Watcher reads the cluster's Account for a node: for its readiness after a start, and for the alerts while it is the meta leader.
//
// Kubernetes stops the next node as soon as this one is ready. So a node that starts is unready until the cluster can spare another
// node. It waits for its own part without a time limit, because a limit would only postpone the loss of data. It waits for the faults of
// other nodes for othersTimeout, because those must not take it out of service. A node that has been ready once does not wait again.
//
// After a full stop, Kubernetes may also start the next node only when this one is ready. So a node counts as ready for as long as it
// finds the cluster stopped. There is no quorum then that it could protect.
type Watcher struct {
	Self base.StoreID
	// Empty says that the node has just joined. It may be meant to replace a node at another address, so it has no time limit while
	// it could take the repair of a shard.
	Empty     bool
	Status    func(context.Context, *pb.ClusterStatusRequest) (*pb.ClusterStatusResponse, error)
	Reported  func() bool                // whether a meta leader has accepted a report of this process
	Stopped   func(context.Context) bool // whether too few nodes run to elect a meta leader
	LeadsMeta func() bool
	OnReady   func()
	Clock     clock.Clock
	Failed    *prometheus.GaugeVec // by check of the cluster
	// Fingerprint sums up the inputs of the checks of Status. It is empty if they are unknown.
	Fingerprint func() string

	rejoined atomic.Pointer[Result]
	stopped  atomic.Bool
}

// Rejoined is the check that keeps a node unready after its start.
func (w *Watcher) Rejoined() Result {
	if r := w.rejoined.Load(); r != nil {
		return *r
	}
	return w.UnlessStopped(Fail("the meta shard's leader has not said yet whether this node has caught up"))
}

// UnlessStopped makes readiness ignore a failure while the node waits for the rest of a stopped cluster.
func (w *Watcher) UnlessStopped(r Result) Result {
	if w.stopped.Load() && !w.Reported() {
		r.Tolerated = true
	}
	return r
}

// awaitReport returns when a meta leader has accepted a report. Until then, the account describes the previous process.
func (w *Watcher) awaitReport(ctx context.Context) {
	probeAt := w.Clock.Boot() + othersTimeout
	for !w.Reported() && ctx.Err() == nil {
		if w.Clock.Boot() >= probeAt {
			w.stopped.Store(w.Stopped(ctx))
			probeAt = w.Clock.Boot() + maxPause
		}
		ctxutil.Sleep(ctx, clock.UntilAligned(minPause))
	}
}

// AwaitRejoin returns when Rejoined passes, or ctx has ended.
func (w *Watcher) AwaitRejoin(ctx context.Context) {
	w.awaitReport(ctx)
	deadline := w.Clock.Boot() + othersTimeout
	for pause := minPause; ctx.Err() == nil; pause = min(pause*5/4, maxPause) {
		st, err := w.read(ctx)
		r, onlyOthers := w.judge(st, err)
		if !onlyOthers {
			deadline = w.Clock.Boot() + othersTimeout
		} else if w.Clock.Boot() >= deadline {
			r = Pass("ok")
		}
		w.rejoined.Store(&r)
		if r.OK {
			w.OnReady()
			return
		}
		ctxutil.Sleep(ctx, max(pause, time.Duration(st.GetShards())*pausePerShard))
	}
}

// judge returns whether the cluster can spare another node. onlyOthers means that it cannot, although this node has done its part.
func (w *Watcher) judge(st *pb.ClusterStatusResponse, err error) (r Result, onlyOthers bool) {
	if err != nil {
		return Fail("the meta shard's leader cannot say whether this node has caught up: %s", status.Convert(err).Message()), false
	}
	at := slices.IndexFunc(st.Nodes, func(n *pb.NodeInfo) bool { return base.StoreID(n.NodeId) == w.Self })
	switch {
	case at < 0 || !st.Nodes[at].Alive:
		return Fail("the meta shard's leader does not hear this node; check the network"), false
	case st.ShardsCreating > 0:
		return Fail("%s still being created", base.CountWith(st.ShardsCreating, "shard is", "shards are")), false
	case st.Nodes[at].ShardsBehind > 0:
		return Fail("this node has not caught up with %d of the shards; stop no other node. "+
			"`shardctl health` and `shardctl balance status` show the progress", st.Nodes[at].ShardsBehind), false
	}
	own := st.Nodes[at]
	mayReplace := w.Empty && takesReplicas(own) && own.GetShardsRepairable() > 0
	for _, c := range st.Findings {
		switch {
		case c.Name != verdict.NodeToSpare || c.Ok:
		case mayReplace:
			return Fail("%s. The replicas of a node that is down are replaced after down-after, or when it is removed", c.Detail), false
		default:
			return Fail("%s", c.Detail), true
		}
	}
	return Pass("ok"), false
}

func (w *Watcher) read(ctx context.Context) (*pb.ClusterStatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout)
	defer cancel()
	return w.Status(ctx, &pb.ClusterStatusRequest{ReadinessOf: uint64(w.Self)})
}

// Measure keeps Failed up to date until ctx ends. A read walks all shards, so it is skipped while a healthy cluster does not change.
func (w *Watcher) Measure(ctx context.Context) {
	var healthy string // the fingerprint during the last read, if all checks passed
	skips := 0
	for ctxutil.Sleep(ctx, clock.UntilAligned(metricInterval)) {
		if !w.LeadsMeta() {
			healthy = ""
			w.Failed.Reset()
			continue
		}
		before := w.Fingerprint()
		if before != "" && before == healthy && skips < mostSkips {
			skips++
			continue
		}
		healthy, skips = "", 0
		passed := w.updateFailed(ctx)
		if passed && w.Fingerprint() == before {
			healthy = before
		}
	}
}

// updateFailed reads the account, and reports whether all checks have passed.
func (w *Watcher) updateFailed(ctx context.Context) (passed bool) {
	st, err := w.read(ctx)
	if err != nil {
		// The earlier results are outdated, but no series at all would look like no failure.
		w.Failed.Reset()
		w.Failed.WithLabelValues(unreadCheck).Set(1)
		return false
	}
	w.Failed.DeleteLabelValues(unreadCheck)
	if !slices.ContainsFunc(st.Findings, func(c *pb.HealthCheck) bool { return c.Name == verdict.ZoneToSpare }) {
		w.Failed.DeleteLabelValues(verdict.ZoneToSpare)
	}
	passed = true
	for _, c := range verdict.OfCluster(st) {
		w.Failed.WithLabelValues(c.Name).Set(failureValue(!c.Alerts()))
		passed = passed && !c.Alerts()
	}
	return passed
}
