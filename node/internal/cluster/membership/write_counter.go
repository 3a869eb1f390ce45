package membership

import (
	"context"
	"math"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
)

// counterInterval is how often a store checks whether it has accepted log entries or votes. A copy of the directory that lacks
// only the writes since the last check is not detected. A busy store syncs one extra record per interval, and an idle store none.
const counterInterval = time.Second

// RunCounter raises the write counter of this store while the store accepts log entries or votes, and records the counters of
// the peers. Call it after Attach.
func (r *RollbackDetector) RunCounter(ctx context.Context) {
	counted := uint64(math.MaxUint64) // the first check always counts, so every accepted incarnation leaves a trace
	// The last round runs after ctx has ended: Raft messages still go out, so the final count must reach the peers.
	for live := true; live; {
		live = ctxutil.Sleep(ctx, clock.UntilAligned(counterInterval))
		counted = r.raiseCounter(counted)
		r.recordPeerCounters()
	}
}

// raiseCounter raises the write counter if shard.Store.Promises has changed from counted, and returns the value that is now
// counted. It does nothing until half of the store's peers have accepted it. The record lists only the latest process runs, so a copy
// that restarts alone could otherwise displace the run that gives it away.
func (r *RollbackDetector) raiseCounter(counted uint64) uint64 {
	m := r.serving.Load()
	now := m.store.Promises()
	if now == counted || !r.acceptedByHalf(m.store.PeerStores()) {
		return counted
	}
	id, _ := r.cfg.Engine.Ident()
	t, err := r.cfg.Engine.RaiseTally(runID(&id, m.transport.Process()))
	if err != nil {
		m.peers.Logger.Warn("cannot raise the write counter of this store", "err", err)
		return counted
	}
	r.counters.WithLabelValues(m.peers.Self.Store.String()).Set(float64(t.Count))
	if old := r.counter.Swap(&t); old == nil || old.Count != t.Count {
		m.transport.TellTally()
	}
	return now
}

// acceptedByHalf also holds for a store without peers. Its counter tells it from a copy (see survives).
func (r *RollbackDetector) acceptedByHalf(peers []base.StoreID) bool {
	accepted := 0
	for _, s := range peers {
		if r.isVerified(s) {
			accepted++
		}
	}
	return 2*accepted >= len(peers)
}

// Counter returns the write counter and the id of this process run, for the transport's pings. Both are 0 until this process has
// raised the counter.
func (r *RollbackDetector) Counter() (count, run uint64) {
	t := r.counter.Load()
	if t == nil || len(t.Incarnations) == 0 {
		return 0, 0
	}
	return t.Count, t.Incarnations[len(t.Incarnations)-1].ID
}

// NotePeerCounter keeps the write counter from a ping of a peer.
func (r *RollbackDetector) NotePeerCounter(s base.StoreID, count, run uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if count > r.mu.counters[s].Count {
		r.counters.WithLabelValues(s.String()).Set(float64(count))
		r.mu.counters[s] = engine.Tally{Store: s, Count: count, Incarnations: []engine.Incarnation{{ID: run}}}
	}
}

// recordPeerCounters writes the counters that have arrived since the last call to disk.
func (r *RollbackDetector) recordPeerCounters() {
	id, _ := r.cfg.Engine.Ident()
	var news []engine.Tally
	r.mu.Lock()
	for s, t := range r.mu.counters {
		if t.Count > id.TallyOf(s).Count {
			news = append(news, t)
		}
	}
	r.mu.Unlock()
	for _, t := range news {
		if err := r.cfg.Engine.RecordTally(t); err != nil {
			r.cfg.Logger.Warn("cannot record the write counter of a peer", "peer", t.Store.String(), "err", err)
		}
	}
}
