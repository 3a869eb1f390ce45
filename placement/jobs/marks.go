package jobs

import (
	"context"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
)

// Marks caches which nodes drain, and which leave the cluster, so that the response to a report needs no read of the meta
// shard.
type Marks struct {
	mu sync.Mutex
	NodeMarks
	at        time.Duration // Boot time of the marks
	forgotten uint64        // how often
}

// NodeMarks are never changed, only replaced.
type NodeMarks struct {
	Modes       map[base.StoreID]placement.DrainMode
	Commissions map[base.StoreID]placement.Commission
}

// Mode returns what is kept off a node. A node that leaves, or has left, gets nothing.
func (n *NodeMarks) Mode(id base.StoreID) placement.DrainMode {
	if n.Commissions[id] != placement.InCommission {
		return placement.DrainReplicas
	}
	return n.Modes[id]
}

// marksFresh is how old the marks in a response to a report may be.
const marksFresh = time.Second

// All returns the marks, at most marksFresh old.
func (d *Marks) All(ctx context.Context, dir *placement.Directory, now time.Duration) (NodeMarks, error) {
	d.mu.Lock()
	marks, at, forgotten := d.NodeMarks, d.at, d.forgotten
	d.mu.Unlock()
	if marks.Modes != nil && now-at < marksFresh {
		return marks, nil
	}
	marks, err := ReadMarks(ctx, dir)
	if err != nil {
		return NodeMarks{}, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.forgotten == forgotten { // else they were read before the last change
		d.NodeMarks, d.at = marks, now
	}
	return marks, nil
}

// ReadMarks reads the marks from the meta shard.
func ReadMarks(ctx context.Context, dir *placement.Directory) (out NodeMarks, err error) {
	if out.Modes, err = dir.Draining(ctx); err == nil {
		out.Commissions, err = dir.Commissions(ctx)
	}
	return out, err
}

// Forget makes the next request read the meta shard.
func (d *Marks) Forget() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.Modes = nil
	d.forgotten++
}
