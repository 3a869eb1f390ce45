package cluster

import (
	"context"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
)

// NotLeaderError says that a node does not lead a shard. Leader is 0 if that node knows no leader.
type NotLeaderError struct{ Leader base.StoreID }

func (e *NotLeaderError) Error() string {
	return fmt.Sprintf("not the leader; the leader may be %s", e.Leader)
}

// leaderResponse is a response of InternalService in which a node can say that it does not lead the shard.
type leaderResponse interface {
	comparable
	GetNotLeader() bool
	GetLeader() uint64
}

// CallLeader sends an RPC of InternalService to the leader of a shard, and also returns that leader. If this node is the leader,
// it calls local, because a firewall may block the node's own address. An RPC that is not idempotent (see rpcpolicy.MayRetry)
// fails with Unknown once it may have arrived. The other errors are those of [Routes.AtLeader].
func CallLeader[Req any, Resp leaderResponse](
	ctx context.Context, rt *Routes, id base.ShardID, req Req,
	local func(context.Context, Req) (Resp, error),
	remote func(pb.InternalServiceClient, context.Context, Req, ...grpc.CallOption) (Resp, error),
) (resp Resp, leader base.StoreID, err error) {
	err = rt.AtLeader(ctx, id, func(at base.StoreID) error {
		var conn peer.Peer
		var err error
		leader = at
		if at == rt.Self.Store {
			if err = rt.cfg.Peers.CheckServing(); err == nil {
				resp, err = local(ctx, req)
			}
			err = asStatus(err)
		} else {
			resp, err = remote(rt.cfg.Peers.Internal(at), ctx, req, grpc.Peer(&conn))
		}
		switch {
		case status.Code(err) == codes.Unavailable:
			if end := unlessRepeatable(req, fmt.Sprintf("%s, which leads %s", at, id), &conn, err); end != nil {
				return end
			}
			return err
		case err != nil:
			return err
		case resp.GetNotLeader():
			return &NotLeaderError{base.StoreID(resp.GetLeader())}
		}
		return nil
	})
	return resp, leader, err
}

// asStatus turns an error of a handler into the status that a gRPC server would send.
func asStatus(err error) error {
	if _, ok := status.FromError(err); ok {
		return err
	}
	return status.FromContextError(err).Err()
}

// AtLeader runs call with the presumed leader of a shard. It retries with other nodes while call returns a *NotLeaderError or
// Unavailable. It returns Unavailable when ctx ends.
func (rt *Routes) AtLeader(ctx context.Context, id base.ShardID, call func(at base.StoreID) error) error {
	d, err := rt.Find(ctx, id)
	if err != nil {
		return err
	}
	reload := func() (*base.Descriptor, error) { return rt.findRecorded(ctx, id) }
	return followLeader(ctx, d, rt.LeaderOf(d), reload, call)
}

// followLeader calls the presumed leader, then the node that the response names, then each replica in turn. After all replicas
// have failed, it calls reload to find out whether the shard has moved.
func followLeader(ctx context.Context, d *base.Descriptor, first base.StoreID, reload func() (*base.Descriptor, error),
	call func(at base.StoreID) error) error {
	at, hinted := first, true
	for turn, failed := 0, 0; ; {
		if at == 0 {
			at, hinted = d.Replicas[turn%len(d.Replicas)].Store, false
			turn++
		}
		err := call(at)
		not, isNot := err.(*NotLeaderError)
		if !isNot && status.Code(err) != codes.Unavailable {
			return err
		}
		last := fmt.Errorf("%s: %w", at, err)
		next := base.StoreID(0)
		if isNot && not.Leader != at {
			next = not.Leader
		}
		if next != 0 && !hinted {
			at, hinted = next, true // follow it at once
			continue
		}
		at, hinted = next, next != 0
		if failed++; failed%len(d.Replicas) == 0 {
			if newer, err := reload(); err == nil && newer.Epoch.Newer(d.Epoch) {
				d = newer
			}
		}
		if !ctxutil.Sleep(ctx, PollInterval) {
			return status.Errorf(codes.Unavailable, "no leader of %s could be asked; last error: %v", d.Shard, last)
		}
	}
}

// unlessRepeatable returns nil if an RPC that failed with Unavailable may be retried, and otherwise the error for the caller.
// who describes the node that was called.
func unlessRepeatable(req any, who string, at *peer.Peer, err error) error {
	if rpcpolicy.MayRetry(req) || !mayHaveArrived(at, err) {
		return nil
	}
	return rpc.WithOutcome(codes.Unknown, rpc.OutcomeUnknown, fmt.Sprintf(
		"%s, may have executed the request, so check before you retry it: %s", who, status.Convert(err).Message()))
}

// mayHaveArrived reports whether an RPC that failed with Unavailable may have taken effect. That is the case if gRPC has
// handed the RPC to a connection, which sets the peer, and the receiver has not said that it did nothing.
func mayHaveArrived(at *peer.Peer, err error) bool {
	return at.Addr != nil && rpc.OutcomeIn(err) != rpc.NotDone
}

// CallMetaLeader runs an RPC of AdminService on the meta leader: it calls local if this node leads, and otherwise forwards the
// RPC. It waits up to CallTimeout for a leader. An RPC that is not idempotent (see rpcpolicy.MayRetry) fails with Unknown once
// it may have arrived.
func CallMetaLeader[Req, Resp any](
	ctx context.Context, meta *Meta, req Req,
	local func(context.Context, Req) (Resp, error),
	remote func(pb.AdminServiceClient, context.Context, Req, ...grpc.CallOption) (Resp, error),
) (resp Resp, err error) {
	ps := meta.cfg.Peers
	if err := ps.CheckServing(); err != nil {
		return resp, err
	}
	wait, cancel := context.WithTimeout(ctx, CallTimeout)
	defer cancel()
	for {
		lead := meta.Leader()
		if term, leads := meta.Leads(); leads {
			meta.cfg.EnterTerm(term)
			return local(ctx, req)
		}
		if caller.IsForwarded(ctx) {
			return resp, rpc.WithOutcome(codes.Unavailable, rpc.NotDone,
				fmt.Sprintf("%s does not lead the meta shard; the leader is %s", meta.self, lead))
		}
		if addr, ok := ps.Book.Addr(lead); ok {
			limit, at := wait, peer.Peer{}
			if !rpcpolicy.MayRetry(req) {
				limit = ctx // a timeout of our own would leave the outcome unknown
			}
			resp, err = remote(pb.NewAdminServiceClient(ps.To(NodeAddr{lead, addr})), caller.Forward(limit), req, grpc.Peer(&at))
			if status.Code(err) == codes.DeadlineExceeded && limit.Err() != nil {
				return resp, status.Errorf(codes.DeadlineExceeded, "%s got no response in time from %s, its last known leader of the meta shard",
					meta.self, lead)
			}
			if status.Code(err) != codes.Unavailable {
				return resp, err
			}
			if end := unlessRepeatable(req, fmt.Sprintf("%s, which leads the meta shard", lead), &at, err); end != nil {
				return resp, end
			}
		}
		if !ctxutil.Sleep(wait, PollInterval) {
			text := fmt.Sprintf("%s knows no leader of the meta shard", meta.self)
			if lead != 0 {
				text = fmt.Sprintf("%s cannot reach %s, its last known leader of the meta shard", meta.self, lead)
			}
			if err != nil {
				text += ": " + status.Convert(err).Message()
			}
			if aerr := ps.Isolated(); aerr != nil {
				text += "; " + aerr.Error()
			}
			return resp, status.Error(codes.Unavailable, text)
		}
	}
}
