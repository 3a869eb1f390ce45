package node

import (
	"context"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// maxClockPeers bounds the connections that the surveys of clocks keep open. That many peers outvote two wrong clocks.
const maxClockPeers = 4

// clockPeers returns the nodes whose clocks count for this node's time. They share a shard with it, and those that are up come
// first. If they are too few to outvote it, the nodes of the meta shard count too. So a node knows the time before it gets its first
// replica.
func (m *member) clockPeers() []base.StoreID {
	var up, down []base.StoreID
	for _, id := range m.store.PeerStores() {
		if s := m.liveness.Held(id); s != nil && s.Until > m.clock.Boot() {
			up = append(up, id)
		} else {
			down = append(down, id)
		}
	}
	peers := append(up, down...)
	if len(up) > 0 { // with leases off, the node does not know who is up, and must ask all
		peers = peers[:min(len(peers), maxClockPeers)]
	}
	if len(peers) >= 2 {
		return peers
	}
	for _, r := range m.meta.Desc().Replicas {
		if r.Store != m.self && !slices.Contains(peers, r.Store) {
			peers = append(peers, r.Store)
		}
	}
	return peers
}

// readClock returns the time on the machine of another node.
func (m *member) readClock(ctx context.Context, id base.StoreID) (time.Time, error) {
	resp, err := m.peers.Internal(id).Ping(ctx, &pb.PingRequest{ClusterId: m.cluster[:]})
	return time.UnixMicro(resp.GetWallUnixMicros()), err
}
