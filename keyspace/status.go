package keyspace

import (
	"context"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/rows"
)

// NodeStatus is what one node knows about a keyspace.
type NodeStatus struct {
	// Info is zero if the node knows nothing, not even whether the keyspace exists.
	catalog.Info
	// Leader is the node that orders the writes, or 0 if none is known.
	Leader base.StoreID
}

// Known reports whether the status describes the keyspace.
func (n *NodeStatus) Known() bool { return n.State == rows.Active }

// NodeStatus is Status if a quorum responds within a second, and LocalStatus otherwise. It tries the quorum first, because a replica
// cannot tell that it is partitioned.
func (s *Service) NodeStatus(ctx context.Context, name string) (NodeStatus, error) {
	info, responded, err := s.quickStatus(ctx, name)
	if !responded {
		s.openFromReplicas(ctx, name)
		return s.LocalStatus(ctx, name), nil
	}
	return NodeStatus{Info: info, Leader: info.Sequencer}, err
}

// LocalStatus describes a keyspace without waiting for another node. It takes the head from the local replica, or else from the
// last read of this node. It opens no keyspace: while there is a quorum, only that quorum can tell whether a keyspace may be served.
func (s *Service) LocalStatus(ctx context.Context, name string) NodeStatus {
	k := s.lookUp(name)
	if k == nil {
		return NodeStatus{}
	}
	k.mu.Lock()
	h := k.mu.lastHead
	k.mu.Unlock()
	if replica := s.cfg.Replica(k.rows.HeadKey()); replica != nil {
		if applied, err := k.head(rows.WithReplica(ctx, replica)); err == nil && applied.RowVersion > h.RowVersion {
			h = *applied
		}
	}
	return NodeStatus{Info: catalog.NewInfo(name, k.rows, &h), Leader: k.localLeader()}
}
