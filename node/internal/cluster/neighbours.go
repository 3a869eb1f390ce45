package cluster

import (
	"maps"
	"slices"

	"github.com/shardd/shardd/internal/base"
)

// A node has at least fewestNeighbours, so all nodes of a small cluster check each other. At least fewestOnRing of them follow it in
// the order of the ids, so that every node is somebody's neighbour, even if it has no replicas.
const fewestNeighbours, fewestOnRing = 8, 2

// Neighbours returns the nodes that this node probes: those with which it shares a shard, and a few more. The caller owns the map.
func (ps *Peers) Neighbours() map[base.StoreID]string {
	return ChooseNeighbours(ps.Self.Store, ps.Others(), ps.Sharing())
}

// ChooseNeighbours returns the needed nodes among others, and some that follow self on the ring of ids.
func ChooseNeighbours(self base.StoreID, others map[base.StoreID]string, needed []base.StoreID) map[base.StoreID]string {
	chosen := make(map[base.StoreID]string)
	for _, id := range needed {
		if addr, ok := others[id]; ok {
			chosen[id] = addr
		}
	}
	ring := slices.Sorted(maps.Keys(others))
	first, _ := slices.BinarySearch(ring, self)
	for i := range ring {
		if i >= fewestOnRing && len(chosen) >= fewestNeighbours {
			break
		}
		id := ring[(first+i)%len(ring)]
		chosen[id] = others[id]
	}
	return chosen
}
