package membership

import (
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard/liveness"
	"github.com/shardd/shardd/transport"
)

// LivenessConfig holds the dependencies of [Liveness].
type LivenessConfig struct {
	Self        cluster.Self
	Engine      *engine.Engine
	Promise     time.Duration // how long support for a peer's leases lasts; 0 turns leases off
	ClockMargin float64
	DiskHealthy func() bool

	Clock      clock.Clock
	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Liveness connects the store liveness protocol of package shard/liveness to this node's peers, disk and transport. In that
// protocol, nodes promise to support each other's leases and record when they last heard from each other.
type Liveness struct {
	*liveness.Monitor
	cfg       LivenessConfig
	wake      chan struct{}
	store     peerLister
	transport *transport.Transport
	// unreached holds the peers with at least probeFailures failed probes. Reachability replaces the map after each round of probes.
	unreached atomic.Pointer[map[base.StoreID]missed]
}

// NewLiveness syncs the length of the promise to disk before any promise is made. The promises of earlier incarnations are kept
// even if leases are now off (V7).
func NewLiveness(cfg LivenessConfig) (*Liveness, error) {
	recorded, err := cfg.Engine.RaisePromise(cfg.Promise)
	if err != nil {
		return nil, fmt.Errorf("raise lease promise: %w", err)
	}
	l := &Liveness{cfg: cfg, wake: make(chan struct{}, 1)}
	l.Monitor = liveness.New(liveness.Config{
		Store: cfg.Self.Store, Incarnation: cfg.Self.Incarnation, Promise: cfg.Promise, Recorded: recorded, Margin: cfg.ClockMargin,
		// Where support lapses repeatedly, a promise may grow to four times its length, up to five seconds.
		MaxPromise: max(cfg.Promise, min(4*cfg.Promise, 5*time.Second)),
		Healthy:    cfg.DiskHealthy, Unreached: l.cannotReach,
		Send:  func(to base.StoreID, payload []byte) { l.transport.SendLiveness(to, payload) },
		Clock: cfg.Clock, Logger: cfg.Logger, Registerer: cfg.Registerer,
	})
	return l, nil
}

// Attach sets the store and the transport, which are created after the Monitor. Call it before any of the three runs.
func (l *Liveness) Attach(store peerLister, t *transport.Transport) {
	l.store, l.transport = store, t
}

// cannotReach implements liveness.Config.Unreached.
func (l *Liveness) cannotReach(s base.StoreID, incarnation uint64) bool {
	u := l.unreached.Load()
	return u != nil && (*u)[s].blames(incarnation)
}

// TrackPeers tells the Monitor once a second which nodes share a shard with this node, until ctx ends.
func (l *Liveness) TrackPeers(ctx context.Context) {
	const debounce = 100 * time.Millisecond // many shards elect their leaders at the same time
	t := time.NewTimer(0)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
		case <-l.wake:
			ctxutil.Sleep(ctx, debounce)
		}
		l.SetPeers(l.store.PeerStores())
		t.Reset(clock.UntilAligned(time.Second))
		if err := l.KeepRecord(l.cfg.Engine); err != nil {
			l.cfg.Logger.Warn("cannot record the length of this store's lease promises", "err", err)
		}
	}
}

// LeaderChanged makes TrackPeers update the peers soon, because a new leader needs a promise. It never blocks.
func (l *Liveness) LeaderChanged() { ctxutil.Poke(l.wake) }
