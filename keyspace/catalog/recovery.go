package catalog

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/keyspace/rows"
)

// A recovery of lost quorums may lose acknowledged writes, so a keyspace must not simply go on after one. Each recovery stores its
// id in the meta shard before it changes any other shard, and each activation copies the stored id to the head. A keyspace whose
// head has another id is Recovered.
//
// Nodes cache the stored id. Every node is told of a recovery after the id is stored and before a shard is changed, including the
// nodes that have joined meanwhile. That invalidates its cache. A recovery cannot tell a node whose record was lost with the meta
// shard and that no survivor knows, so the cache is also refreshed in the background while it is used.

// Recoveries tells a Catalog about recoveries of lost quorums.
type Recoveries interface {
	// Last reads the stored id of the last recovery, or 0 if there was none. The read is linearizable.
	Last(context.Context) (uint64, error)
	// Progress returns a number that changes whenever this node is told of a recovery. It must be quick.
	Progress() uint64
	// Recorded returns the id of the last recovery that this node has taken part in, or 0. It must be quick.
	Recorded() uint64
}

// recoveryRefresh is the age at which a cached id is refreshed in the background.
const recoveryRefresh = 10 * time.Second

// refreshTimeout bounds such a refresh. It outlasts an election.
const refreshTimeout = 5 * time.Second

// cachedRecovery is the result of one call of Recoveries.Last.
type cachedRecovery struct {
	id         uint64
	progress   uint64        // before the call
	read       time.Duration // on the boot clock
	refreshing atomic.Bool
}

// LastRecovery reads the id of the last recovery, and caches it.
func (s *Catalog) LastRecovery(ctx context.Context) (uint64, error) {
	c := &cachedRecovery{progress: s.cfg.Recoveries.Progress(), read: s.cfg.Clock.Boot()}
	var err error
	if c.id, err = s.cfg.Recoveries.Last(ctx); err == nil {
		s.recovery.Store(c)
	}
	return c.id, err
}

// NoRecoverySince reports whether the cache shows that a head was activated after the last recovery. It does not block.
func (s *Catalog) NoRecoverySince(h *rows.Head) bool {
	c := s.recovery.Load()
	if c == nil || c.id != h.Recovery || c.progress != s.cfg.Recoveries.Progress() {
		return false
	}
	if s.cfg.Clock.Boot()-c.read > recoveryRefresh && c.refreshing.CompareAndSwap(false, true) {
		s.cfg.Go(func(running context.Context) {
			defer c.refreshing.Store(false)
			ctx, cancel := context.WithTimeout(running, refreshTimeout)
			defer cancel()
			if _, err := s.LastRecovery(ctx); err != nil {
				s.cfg.Logger.Debug("cannot read the id of the last recovery; will retry", "err", err)
				ctxutil.Sleep(running, recoveryRefresh)
			}
		})
	}
	return true
}

// SuspectsRecovery reports whether this node has a sign that quorums were recovered after a head was activated. It does not block.
// A node that has not read the stored id since its start goes by its own record.
func (s *Catalog) SuspectsRecovery(h *rows.Head) bool {
	if s.recovery.Load() != nil {
		return !s.NoRecoverySince(h)
	}
	recorded := s.cfg.Recoveries.Recorded()
	return recorded != 0 && recorded != h.Recovery
}

// recoveredSince reports whether quorums were recovered after a head was activated.
func (s *Catalog) recoveredSince(ctx context.Context, h *rows.Head) (bool, error) {
	if s.NoRecoverySince(h) {
		return false, nil
	}
	id, err := s.LastRecovery(ctx)
	return err == nil && id != h.Recovery, err
}
