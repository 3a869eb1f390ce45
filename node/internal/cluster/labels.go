package cluster

import (
	"maps"
	"sync"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// labelCache holds the labels of all nodes, which clients use to find nearby replicas. The meta leader fills its cache from
// the node records, and the other nodes fill theirs from the meta leader's responses. The labels may be stale.
type labelCache struct {
	mu sync.Mutex
	of map[base.StoreID]map[string]string // the inner maps are replaced, never modified
}

func (c *labelCache) set(id base.StoreID, labels map[string]string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !maps.Equal(c.of[id], labels) {
		c.of[id] = maps.Clone(labels)
	}
}

func (c *labelCache) get(id base.StoreID) map[string]string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.of[id]
}

// all returns the labels of every node that has any.
func (c *labelCache) all() map[uint64]*pb.NodeLabels {
	c.mu.Lock()
	defer c.mu.Unlock()
	out := make(map[uint64]*pb.NodeLabels, len(c.of))
	for id, labels := range c.of {
		if len(labels) > 0 {
			out[uint64(id)] = &pb.NodeLabels{Labels: labels}
		}
	}
	return out
}
