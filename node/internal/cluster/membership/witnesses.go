package membership

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
)

// dialTimeout is how long a round waits for unreachable witnesses. The next round asks them again.
const dialTimeout = time.Second

// CheckAtStart compares this store with the records of its witnesses. Call it before the process raises its incarnation or sends
// anything. After an error the node must exit. Nothing was changed in that case, so the next start fails in the same way.
func (r *RollbackDetector) CheckAtStart(ctx context.Context) error {
	r.askAll(ctx, r.cfg.Conns)
	if len(r.agreeingPeers()) > 0 {
		r.becomeWitnessed()
	}
	return r.refusal()
}

// Run goes on asking the witnesses that were silent at the start, and those that the node learns of later. Call it after Attach.
func (r *RollbackDetector) Run(ctx context.Context) {
	for ctxutil.SleepOrWake(ctx, clock.UntilAligned(dialTimeout), r.askNow) {
		// A round counts only if it begins after an acceptance. The network may return in the middle of an earlier round.
		accepted := len(r.agreeingPeers()) > 0
		if !accepted { // a link on which a connection takes longer than a round must still lead to a first acceptance
			for s, addr := range r.silentWitnesses() {
				r.verifySoon(cluster.NodeAddr{ID: s, Addr: addr})
			}
		}
		conns := cluster.NewConnPool(r.cfg.Conns.Options) // a connection that has failed before would fail at once during its backoff
		r.askAll(ctx, conns)
		conns.Close()
		if accepted && ctx.Err() == nil {
			r.becomeWitnessed()
		}
	}
}

// Witnessed reports whether a peer has accepted this process, and no witness within its reach has refused it.
func (r *RollbackDetector) Witnessed() bool { return r.witnessed.Load() }

func (r *RollbackDetector) becomeWitnessed() {
	if r.refusal() != nil || r.witnessed.Swap(true) {
		return
	}
	if m := r.serving.Load(); m != nil {
		for _, s := range r.agreeingPeers() {
			m.transport.Retry(s)
		}
	}
}

func (r *RollbackDetector) agreeingPeers() []base.StoreID {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Collect(maps.Keys(r.mu.verified))
}

// witnesses returns the nodes that a node asks by itself: those that it has ever exchanged Raft messages with, the replicas of the meta
// shard, and a few more. Any other node is asked before its first Raft message.
func (r *RollbackDetector) witnesses(id *engine.Ident) map[base.StoreID]string {
	others := make(map[base.StoreID]string)
	var needed []base.StoreID
	for _, p := range id.Peers {
		if !isFenced(id, p.Store) && p.Addr != "" && p.Addr != r.cfg.Addr {
			others[p.Store] = p.Addr
		}
		if p.Incarnation > 0 {
			needed = append(needed, p.Store)
		}
	}
	if id.Meta != nil {
		for _, replica := range id.Meta.Replicas {
			needed = append(needed, replica.Store)
		}
	}
	return cluster.ChooseNeighbours(id.Store, others, needed)
}

// silentWitnesses returns the witnesses that have not accepted this process.
func (r *RollbackDetector) silentWitnesses() map[base.StoreID]string {
	id, _ := r.cfg.Engine.Ident()
	silent := r.witnesses(&id)
	for _, s := range r.agreeingPeers() {
		delete(silent, s)
	}
	return silent
}

// askAll runs one round.
func (r *RollbackDetector) askAll(ctx context.Context, conns *cluster.ConnPool) {
	open := make(map[string]bool)
	for _, addr := range r.silentWitnesses() {
		open[addr] = true
	}
	if !r.Witnessed() { // an old copy has an old list of peers, which is empty if the cluster began with one node
		for _, addr := range r.join {
			open[addr] = true
		}
	}
	if len(open) == 0 {
		return
	}
	var requests sync.WaitGroup
	defer requests.Wait()
	ctx, cancel := context.WithTimeout(ctx, compareTimeout)
	defer cancel()

	type response struct {
		addr string
		err  error
	}
	responses := make(chan response, len(open))
	for addr := range open {
		requests.Go(func() { responses <- response{addr, r.askAt(ctx, conns, addr)} })
	}
	dial := time.NewTicker(dialTimeout)
	defer dial.Stop()
	for len(open) > 0 {
		select {
		case resp := <-responses:
			delete(open, resp.addr)
			if mustExit(resp.err) {
				return
			}
			if resp.err == nil {
				r.join = slices.DeleteFunc(r.join, func(addr string) bool { return addr == resp.addr })
			}
		case <-dial.C:
			maps.DeleteFunc(open, func(addr string, _ bool) bool { return !conns.Connected(addr) })
		case <-r.cfg.Killed:
			return
		}
	}
}

// askAt compares records with whichever node is at an address. It returns nil if that node has no objection.
func (r *RollbackDetector) askAt(ctx context.Context, conns *cluster.ConnPool, addr string) error {
	st, err := conns.NodeStatus(ctx, addr)
	if err != nil {
		return err
	}
	id, _ := r.cfg.Engine.Ident()
	switch found := base.StoreID(st.NodeId); {
	case st.ClusterId == "":
		return status.Errorf(codes.Unavailable, "the node at %s belongs to no cluster", addr)
	case st.ClusterId != id.Cluster.String(), isFenced(&id, found): // an operator has discarded what a removed node knows
		return nil
	case found == id.Store:
		return r.askTwin(ctx, conns, addr)
	default:
		return r.ask(ctx, conns, cluster.NodeAddr{ID: found, Addr: addr})
	}
}
