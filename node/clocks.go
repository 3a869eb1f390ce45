package node

import (
	"context"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// clockPeers returns the nodes whose clocks count for this node's time: those that share a shard with it. If they are too few to
// outvote it, the nodes of the meta shard count too. So a node knows the time before it gets its first replica.
func (m *member) clockPeers() []base.StoreID {
	peers := m.store.PeerStores()
	if len(peers) >= 2 {
		return peers
	}
	peers = slices.Clone(peers)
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
