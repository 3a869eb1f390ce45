// Package shardops carries out single operations on shards: membership changes, leader transfers, splits, merges and
// replica verification. It also removes local replicas that are no longer members of their shard.
//
//	Client     sends an operation from any node to the shard's leader or to its replicas
//	Server     serves those RPCs of InternalService from the local store
//	Merger     runs the steps of a merge, and finds out the outcome of an interrupted merge
//	Checksums  computes the checksums of local replicas for a verification
//	Orphans    removes replicas that missed their own removal
//
// The file of each operation holds both its client side and its server side. The package never decides whether an
// operation should happen: package control and the operator do.
//
// Errors are gRPC statuses. FailedPrecondition means that the operation was rejected and that a retry will not help.
// Aborted means that it was rejected but that a retry may succeed. After Unknown or Unavailable the operation may or may not
// have taken effect, so the caller must read the shard's state before it retries.
package shardops

import (
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
)

// Server serves the RPCs of InternalService that act on a local replica. It never calls another node. If an RPC needs the
// shard's leader and this node does not lead, the response sets NotLeader. The caller has already checked the cluster id.
type Server struct {
	self      base.StoreID
	store     *shard.Store
	engine    *engine.Engine
	snapshots func() []*pb.SnapshotProgress
	keyScans  *semaphore.Weighted
	awaited   awaitedSet // since the last round of Orphans
}

// NewServer returns the Server of a store. snapshots lists the Raft snapshots that the node is sending or receiving.
func NewServer(self base.StoreID, store *shard.Store, eng *engine.Engine, snapshots func() []*pb.SnapshotProgress) *Server {
	return &Server{self: self, store: store, engine: eng, snapshots: snapshots, keyScans: semaphore.NewWeighted(maxKeyScans)}
}

// Client sends operations to any shard of the cluster. It keeps no state and is safe for concurrent use.
type Client struct {
	Peers     *cluster.Peers
	Routes    *cluster.Routes
	Local     *Server // serves the RPCs whose target is this node
	Checksums *Checksums
}

func (c *Client) clusterID() []byte { return c.Peers.Self.Cluster[:] }

// callNode sends an RPC to one node. If that node is this node, callNode calls local instead.
func callNode[Req, Resp any](
	ctx context.Context, peers *cluster.Peers, at base.StoreID, req Req,
	local func(context.Context, Req) (Resp, error),
	remote func(pb.InternalServiceClient, context.Context, Req, ...grpc.CallOption) (Resp, error),
) (Resp, error) {
	if at == peers.Self.Store {
		return local(ctx, req)
	}
	return remote(peers.Internal(at), ctx, req)
}

// storeStatus converts an error of the store to a gRPC status or a *cluster.NotLeaderError.
func storeStatus(err error) error {
	boundary, isBoundary := errors.AsType[*shard.BoundaryError](err)
	change, isChange := errors.AsType[*shard.ChangeError](err)
	switch {
	case isBoundary && boundary.Retry, isChange && change.Retry:
		return status.Error(codes.Aborted, err.Error())
	case isBoundary, isChange:
		return status.Error(codes.FailedPrecondition, err.Error())
	case errors.Is(err, shard.ErrAmbiguousBoundary), errors.Is(err, shard.ErrAmbiguousChange):
		return status.Error(codes.Unknown, err.Error())
	}
	return cluster.LeadStatus(err)
}

// redirect splits the error of a handler. If it says that this node does not lead the shard, the RPC succeeds, and its response names
// the leader, which is 0 if it is unknown. Any other error fails the RPC, so that its response does not count.
func redirect(err error) (leader uint64, _ error) {
	if not, ok := errors.AsType[*cluster.NotLeaderError](err); ok {
		return uint64(not.Leader), nil
	}
	return 0, err
}

// decodeDescriptor decodes a descriptor that the node at has sent.
func decodeDescriptor(at base.StoreID, b []byte) (*base.Descriptor, error) {
	if len(b) == 0 {
		return nil, fmt.Errorf("the replica on %s is uninitialised", at)
	}
	d, _, err := base.DecodeDescriptor(b)
	if err != nil {
		return nil, status.Errorf(codes.DataLoss, "decode the shard descriptor from %s: %v", at, err)
	}
	return d, nil
}
