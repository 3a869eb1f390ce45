package cluster

import (
	"maps"
	"slices"

	"github.com/shardd/shardd/internal/base"
)

// fewestNeighbours lets all nodes of a small cluster check each other.
const fewestNeighbours = 8

// Neighbours returns the nodes with which this node shares a shard, and a few more. The caller owns the map.
func (ps *Peers) Neighbours() map[base.StoreID]string {
	return ChooseNeighbours(ps.Self.Store, ps.Others(), ps.Sharing())
}

// Watched returns the nodes whose links the checks of this node probe: its neighbours, and those to which requests fail. A
// neighbour that is down shows nothing about this node's network, so others stand in for it. The caller owns the map.
func (ps *Peers) Watched() map[base.StoreID]string {
	others, sharing := ps.Others(), ps.Sharing()
	watched := ChooseNeighbours(ps.Self.Store, others, sharing)
	maps.DeleteFunc(others, func(id base.StoreID, _ string) bool { return ps.IsDown(id) })
	maps.Copy(watched, ChooseNeighbours(ps.Self.Store, others, sharing))
	for _, p := range ps.failing() {
		watched[p.ID] = p.Addr
	}
	return watched
}

// ChooseNeighbours returns the needed nodes among others, and some that are spread over the ring of ids. They include the next
// node on that ring, so that every node is somebody's neighbour, even if it has no replicas.
func ChooseNeighbours(self base.StoreID, others map[base.StoreID]string, needed []base.StoreID) map[base.StoreID]string {
	chosen := make(map[base.StoreID]string)
	for _, id := range needed {
		if addr, ok := others[id]; ok {
			chosen[id] = addr
		}
	}
	ring := slices.Sorted(maps.Keys(others))
	first, _ := slices.BinarySearch(ring, self)
	for i := 0; i < len(ring); i += max(len(ring)/fewestNeighbours, 1) {
		if i > 0 && len(chosen) >= fewestNeighbours {
			break
		}
		id := ring[(first+i)%len(ring)]
		chosen[id] = others[id]
	}
	return chosen
}
