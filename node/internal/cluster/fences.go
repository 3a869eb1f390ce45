package cluster

import (
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/transport"
)

// Fences permanently excludes the nodes that were removed from the cluster or declared lost in a recovery. Such a node could
// otherwise return with votes and acknowledged writes that the other nodes have discarded.
//
// Every node syncs a fence to its disk before it confirms the fence. Fences arrive in the meta leader's responses to
// reports, and directly from the coordinator of a recovery. A fenced node is rejected when it connects, reports or sends a
// Raft snapshot, and it then exits with code 12.
type Fences struct {
	Peers *Peers
	// OnChange is called after a change is on disk. It closes the connections of the nodes that are now fenced.
	OnChange func(engine.FenceChange)
}

// Change syncs a change of the fences to disk and then enforces it.
func (f *Fences) Change(c engine.FenceChange) error {
	if err := f.Peers.Book.eng.ChangeFences(c); err != nil {
		return err
	}
	f.Peers.Book.loadFences()
	f.OnChange(c)
	return nil
}

// Learn fences the nodes that the meta leader lists as removed.
func (f *Fences) Learn(removed ...engine.Fence) {
	add := slices.DeleteFunc(removed, func(r engine.Fence) bool { return r.Store == f.Peers.Self.Store || f.Peers.Book.hasFence(r) })
	if len(add) == 0 {
		return
	}
	if err := f.Change(engine.FenceChange{Add: add}); err != nil {
		f.Peers.Logger.Warn("cannot fence removed nodes; will retry", "err", err)
	}
}

// Rejected is called by the transport when a peer rejects this node permanently.
//
// If the peer has seen a newer incarnation of this node, the node exits. One peer is enough proof, because a peer records
// only the incarnations that this store has announced. If the peer belongs to another cluster, the node keeps running:
// addresses are reused, and its own peers may return at other addresses.
func (ps *Peers) Rejected(err error) {
	var refused *transport.RefusedError
	switch {
	case errors.Is(err, transport.ErrFenced):
		ps.Exit(engine.ExitOtherStore, err)
	case errors.As(err, &refused) && errors.Is(err, transport.ErrOtherCluster):
		ps.Logger.Warn("a node of another cluster is at a peer's address", "peer", refused.Peer.String(), "addr", refused.Addr)
	}
}

// RemovedStatus is the response to an RPC from a removed node. It is the only PermissionDenied status without an outcome.
func RemovedStatus(id base.StoreID) error {
	return status.Errorf(codes.PermissionDenied, "%s: %v (exit code %d)", id, transport.ErrRemoved, engine.ExitOtherStore)
}

// ExitIfRemoved stops this node if err is a RemovedStatus. One response is enough, because only an operator removes nodes.
func (f *Fences) ExitIfRemoved(err error) {
	if status.Code(err) == codes.PermissionDenied && rpc.OutcomeIn(err) == "" {
		f.Peers.Exit(engine.ExitOtherStore, errors.New(status.Convert(err).Message()))
	}
}

// CheckRemoved asks the neighbours whether this node still belongs to the cluster, and retries silent peers after each
// interval. A starting node has to ask, because it may share no shard with the nodes that know of its removal.
//
// A node with a replica of the meta shard asks all nodes. Otherwise many nodes that a recovery has given up could return together, and
// go on as the old cluster. Once they have lost their meta leader, their search for one meets the survivors.
func (f *Fences) CheckRemoved(ctx context.Context, interval time.Duration, hasMeta bool) {
	const attempts = 10
	self, pending := f.Peers.Self, f.Peers.Neighbours()
	if hasMeta {
		pending = f.Peers.Others()
	}
	for range attempts {
		for id, addr := range pending {
			ask, cancel := context.WithTimeout(ctx, ProbeTimeout)
			_, err := f.Peers.InternalAt(NodeAddr{id, addr}).Inventory(ask, &pb.InventoryRequest{
				ClusterId: self.Cluster[:], AfterShardId: math.MaxUint64, AskingNode: uint64(self.Store),
			})
			cancel()
			f.ExitIfRemoved(err)
			if err == nil {
				delete(pending, id)
			}
		}
		if len(pending) == 0 || !ctxutil.Sleep(ctx, interval) {
			return
		}
	}
}
