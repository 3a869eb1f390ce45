package plan

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/shardd/shardd/internal/base"
)

// relieveFullStores moves replicas off stores that are short of space. A store with room can take each shard only once, so the
// full ones must share it: the one that holds the most data gives the next replica. Free space would be a poor guide, because it
// returns only some time after a move.
func (r *round) relieveFullStores(eligible []*projectedStore) {
	var full []*projectedStore
	for i := range r.stores {
		if a := &r.stores[i]; a.alive && !a.leaving() && a.shortOfSpace() {
			full = append(full, a)
		}
	}
	for len(full) > 0 && !r.atLimit() {
		from := slices.MaxFunc(full, func(a, b *projectedStore) int {
			return cmp.Or(cmp.Compare(a.scaledBytes(), b.scaledBytes()), cmp.Compare(a.last(), b.last()))
		})
		if from.out >= r.cfg.StoreSnapshots || !r.relieve(from, eligible) {
			full = slices.DeleteFunc(full, func(a *projectedStore) bool { return a == from })
		}
	}
}

// relieve moves the largest replica that it can off a full store, and reports whether there was one. An empty replica frees no
// space, so it moves only if its shard needs a leader with room.
func (r *round) relieve(from *projectedStore, eligible []*projectedStore) bool {
	s := &search{r: r, state: &schedulerState{cursor: r.p.rounds}, left: r.cfg.ScanPerRound}
	byRoom := slices.Clone(eligible)
	slices.SortFunc(byRoom, func(a, b *projectedStore) int {
		return cmp.Or(cmp.Compare(a.DiskFree, b.DiskFree), cmp.Compare(b.replicas, a.replicas), cmp.Compare(a.ID, b.ID))
	})
	var pick *Shard
	var to *projectedStore
	s.eachShard(from, func(sh *Shard) bool {
		p := sh.ListedOn(from.ID)
		if p == nil || !r.movable(sh) || (pick != nil && sh.Size <= pick.Size) {
			return true
		}
		if sh.Size == 0 && r.v.hasRoomForPuts(sh) {
			return true
		}
		if a := r.findTarget(s, sh, p, byRoom, func(a *projectedStore) bool { return a != from }); a != nil {
			pick, to = sh, a
		}
		return true
	})
	if pick == nil {
		return false
	}
	roomy := func(a *projectedStore, _ int) bool { return a.DiskFree >= to.DiskFree-to.DiskFree/10 }
	if a, _ := r.partnerFor(pick, pick.ListedOn(from.ID), r.gain(pick, from, to), roomy); a != nil {
		to = a
	}
	r.move(pick, from, to, fmt.Sprintf("%s is short of disk space: %s free", from.ID, formatBytes(from.DiskFree)))
	return true
}

// hasRoomForPuts reports whether a shard has a voter that would accept puts as its leader.
func (v *ClusterView) hasRoomForPuts(sh *Shard) bool {
	return v.writable(sh) && slices.ContainsFunc(sh.Listed(), func(p Peer) bool {
		return p.Role == base.RoleVoter && v.stores[p.Store].Disk == DiskOK
	})
}
