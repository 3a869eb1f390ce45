package jobs

import (
	"context"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
)

// DrainCache caches which nodes drain, and which leave the cluster, so that the response to a report needs no read of the meta
// shard.
type DrainCache struct {
	mu sync.Mutex
	NodeDrains
	at        time.Duration // Boot time of the drains
	forgotten uint64        // how often
}

// NodeDrains are never changed, only replaced.
type NodeDrains struct {
	Modes       map[base.StoreID]placement.DrainMode
	Commissions map[base.StoreID]placement.Commission
}

// Mode returns what is kept off a node. A node that leaves, or has left, gets nothing.
func (n *NodeDrains) Mode(id base.StoreID) placement.DrainMode {
	if n.Commissions[id] != placement.InCommission {
		return placement.DrainReplicas
	}
	return n.Modes[id]
}

// drainsFresh is how old the drains in a response to a report may be.
const drainsFresh = time.Second

// All returns the drains, at most drainsFresh old.
func (d *DrainCache) All(ctx context.Context, dir *placement.Directory, now time.Duration) (NodeDrains, error) {
	d.mu.Lock()
	drains, at, forgotten := d.NodeDrains, d.at, d.forgotten
	d.mu.Unlock()
	if drains.Modes != nil && now-at < drainsFresh {
		return drains, nil
	}
	drains, err := ReadDrains(ctx, dir)
	if err != nil {
		return NodeDrains{}, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.forgotten == forgotten { // else they were read before the last change
		d.NodeDrains, d.at = drains, now
	}
	return drains, nil
}

// ReadDrains reads the drains from the meta shard.
func ReadDrains(ctx context.Context, dir *placement.Directory) (out NodeDrains, err error) {
	if out.Modes, err = dir.Draining(ctx); err == nil {
		out.Commissions, err = dir.Commissions(ctx)
	}
	return out, err
}

// Forget makes the next request read the meta shard.
func (d *DrainCache) Forget() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.Modes = nil
	d.forgotten++
}
