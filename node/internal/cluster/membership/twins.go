package membership

import (
	"context"
	"fmt"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
)

// Twins are two processes that run as one node, as after a machine was cloned. Usually a peer hears both, and refuses the second. A
// cluster of one node has no peer, so twins that meet also compare their own write counters, and one of them exits. A twin that its
// peers have accepted leaves the decision to them.

const (
	// listenTimeout bounds the time for which a peer listens for a twin.
	listenTimeout = 5 * time.Second
	// pingsOfLiveProcess is how many pings prove that a process runs. A slow link delivers pings after their process has ended, so the
	// last one must have been sent at least pingMargin after the listening began.
	pingsOfLiveProcess = 2
	pingMargin         = 500 * time.Millisecond
)

// otherProcessRuns reports whether another process than the asking one runs as the same node, and was there first.
func (r *RollbackDetector) otherProcessRuns(ctx context.Context, req *pb.RecallRequest) bool {
	m := r.serving.Load()
	if m == nil {
		return false
	}
	s := base.StoreID(req.NodeId)
	first, process := m.transport.Pings(s)
	if process == 0 { // nodes that share no shard send no pings
		return servesAtLastAddress(ctx, m.peers, req)
	}
	for began := time.Now(); process != req.Process && time.Since(began) < listenTimeout; {
		if !ctxutil.SleepOrWake(ctx, 20*time.Millisecond, r.cfg.Draining) || ctxutil.IsClosed(r.cfg.Draining) {
			return false
		}
		sent := time.Since(began) - m.transport.PingAge(s)
		now, same := m.transport.Pings(s)
		if same != process {
			return false
		}
		if now >= first+pingsOfLiveProcess && sent >= pingMargin {
			return true
		}
	}
	return false
}

// servesAtLastAddress reports whether a node asks from a new address, while an earlier process still serves at its last one.
func servesAtLastAddress(ctx context.Context, peers *cluster.Peers, req *pb.RecallRequest) bool {
	addr, ok := peers.Book.Addr(base.StoreID(req.NodeId))
	if !ok || addr == req.Address {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, cluster.ProbeTimeout)
	defer cancel()
	st, err := peers.Conns.NodeStatus(ctx, addr)
	if err != nil || st.ClusterId != peers.Self.Cluster.String() || st.NodeId != req.NodeId {
		return false
	}
	isAsker := st.Address == req.Address // both addresses lead to one process
	isEarlier := !req.Serving || st.Incarnation < req.Own.GetIncarnation()
	return !isAsker && isEarlier && st.Waiting == ""
}

// askTwin asks the process at an address, which has the ids of this node. It may be this process under another name.
func (r *RollbackDetector) askTwin(ctx context.Context, conns *cluster.ConnPool, addr string) error {
	cc, err := conns.To(addr)
	if err != nil {
		return err
	}
	id, _ := r.cfg.Engine.Ident()
	resp, err := pb.NewInternalServiceClient(cc).Recall(ctx, &pb.RecallRequest{
		ClusterId: id.Cluster[:], NodeId: uint64(id.Store), Address: r.cfg.Addr, AskedNodeId: uint64(id.Store),
		Own: ownProgress(&id), Serving: r.serving.Load() != nil, Process: r.nonce,
	})
	if resp.GetRunning() && !r.Witnessed() {
		return r.exitAsTwin(id.Store, addr)
	}
	return err
}

// meetTwin is the other side of askTwin. If nothing tells the twins apart, the asking one exits, because it was told to join this one.
func (r *RollbackDetector) meetTwin(id *engine.Ident, req *pb.RecallRequest) *pb.RecallResponse {
	resp := &pb.RecallResponse{Own: ownProgress(id), Serving: r.serving.Load() != nil}
	switch {
	case req.Process == r.nonce, r.refusal() != nil: // twins that ask each other must not both exit
	case !r.Witnessed() && survives(twin{req.Own, req.Serving}, twin{resp.Own, resp.Serving}):
		_ = r.exitAsTwin(id.Store, req.Address) // the response lets the twin go on
	default:
		resp.Running = true
		r.rollbacks.WithLabelValues("refused").Inc()
		r.cfg.Logger.Warn("a process was started on a copy of this node's data", "addr", req.Address)
	}
	return resp
}

func (r *RollbackDetector) exitAsTwin(self base.StoreID, addr string) error {
	return r.exit(fmt.Errorf("another process runs as %s at %s, so one of the two directories is a copy, and this process exits. %s",
		self, addr, r.twinAdvice()))
}

func (r *RollbackDetector) twinAdvice() string {
	const remedy = "To add a node, start on an empty directory with --join"
	if r.serving.Load() == nil {
		return "Nothing here was changed. " + remedy
	}
	return "This directory has already served, so save its rows with `shardd debug salvage` before you delete it. " + remedy
}

// twin is the state of one of two processes with the same id.
type twin struct {
	*pb.Memory
	serving bool
}

// survives reports whether the history of a is more complete than that of b.
//
// The two histories begin with the same process runs. A twin that has only a part of the last common run was copied during that run.
// If both have all of it, the directory was copied at rest, and a twin that has not run since has nothing that the other lacks.
func survives(a, b twin) bool {
	endA, wentOnA := a.afterCommonRun(b)
	endB, wentOnB := b.afterCommonRun(a)
	if endA != endB {
		return endA > endB
	}
	return wentOnA && !wentOnB
}

// afterCommonRun returns the write counter of t at the end of the last process run that it shares with other, and whether t has run since.
func (t twin) afterCommonRun(other twin) (end uint64, wentOn bool) {
	end, wentOn = t.GetTally(), t.serving
	for _, run := range slices.Backward(t.GetLives()) {
		if slices.ContainsFunc(other.GetLives(), func(l *pb.Life) bool { return l.Id == run.Id }) {
			return end, wentOn
		}
		end, wentOn = run.From, true
	}
	return 0, wentOn
}
