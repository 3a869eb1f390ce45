package shard

import (
	"slices"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/leadrank"
)

// flawsOf returns the reasons why a store should not lead, as far as this store knows.
func (s *Store) flawsOf(id base.StoreID) (flaws leadrank.Flaws) {
	isSelf := id == s.cfg.Store
	switch {
	case s.cfg.Flaws != nil:
		flaws = s.cfg.Flaws(id)
	case !isSelf && s.cfg.MayLead != nil && !s.cfg.MayLead(id):
		flaws = leadrank.Unhealthy // the reason is unknown
	}
	disk := s.space.LevelOf(id)
	return flaws | leadrank.Node{
		Drained: isSelf && flaws == 0 && s.paused.Load(), LowDisk: disk == engine.SpaceLow, FullDisk: disk == engine.SpaceCritical,
	}.Flaws()
}

// LeaderRank ranks a store as the leader of a shard. It leaves out the preferences of placement rules, which a store does not know.
func (s *Store) LeaderRank(d *base.Descriptor, id base.StoreID) leadrank.Rank {
	return leadrank.Of(s.flawsOf(id), 0, s.space.HasRoom(d))
}

// leadsBetter reports whether another store would be a better leader of a shard than this one.
func (s *Store) leadsBetter(d *base.Descriptor, id base.StoreID) bool {
	return leadrank.CompareNodes(s, d, id, s.cfg.Store) < 0
}

// hasBetterVoter reports whether a live voter on another store would be a better leader than the given store. fit may be nil, or
// limits the stores that count.
func (s *Store) hasBetterVoter(d *base.Descriptor, than base.StoreID, fit func(base.StoreID) bool) bool {
	rank := s.LeaderRank(d, than)
	return slices.ContainsFunc(d.Replicas, func(rep base.ReplicaDesc) bool {
		stays := rep.Role == base.RoleVoter || rep.Role == base.RoleIncoming
		counts := stays && rep.Store != s.cfg.Store && (fit == nil || fit(rep.Store))
		return counts && s.LeaderRank(d, rep.Store).Better(rank) && s.responds(rep.Store)
	})
}
