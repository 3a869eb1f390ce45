package node

import (
	"context"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/rpcpolicy"
	"github.com/shardd/shardd/transport"
)

// notLeaderError is the answer of a node that does not lead the shard. leader is 0 if it does not know who does.
type notLeaderError struct{ leader base.StoreID }

func (e *notLeaderError) Error() string {
	return fmt.Sprintf("it does not lead; the leader may be %s", e.leader)
}

// leaderAnswer is an answer of InternalService with which a node can say that it does not lead the shard.
type leaderAnswer interface {
	comparable
	GetNotLeader() bool
	GetLeader() uint64
}

// callLeader makes a call of InternalService at the leader of a shard, and returns which node that is. If this node
// leads, the call stays in the process, because a firewall may block the node's own address. A call that must not be
// repeated (see rpcpolicy.MayRetry) ends with Unknown once it may have arrived. Other errors are those of atLeader.
func callLeader[Req any, Resp leaderAnswer](
	ctx context.Context, m *member, id base.ShardID, req Req,
	local func(*internalService, context.Context, Req) (Resp, error),
	remote func(pb.InternalServiceClient, context.Context, Req, ...grpc.CallOption) (Resp, error),
) (resp Resp, leader base.StoreID, err error) {
	err = m.atLeader(ctx, id, func(at base.StoreID) error {
		var conn peer.Peer
		var err error
		leader = at
		if at == m.self {
			resp, err = local(&internalService{n: m.n}, ctx, req)
			err = asStatus(err)
		} else {
			c, cerr := m.peers.internal(at)
			if cerr != nil {
				return status.Error(codes.Unavailable, cerr.Error())
			}
			resp, err = remote(c, ctx, req, grpc.Peer(&conn))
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
			return &notLeaderError{base.StoreID(resp.GetLeader())}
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

// atLeader calls the leader of a shard. It tries again after *notLeaderError and Unavailable, and returns Unavailable
// when ctx ends.
func (m *member) atLeader(ctx context.Context, id base.ShardID, call func(at base.StoreID) error) error {
	d, err := m.routes.find(ctx, id)
	if err != nil {
		return err
	}
	return followLeader(ctx, d, m.routes.leaderOf(d), func() (*base.Descriptor, error) { return m.routes.findRecorded(ctx, id) }, call)
}

// followLeader first calls the node that is thought to lead, then the node that the answer names, then the replicas in
// turn. After all of them have failed, look finds out whether the shard has moved.
func followLeader(ctx context.Context, d *base.Descriptor, first base.StoreID, look func() (*base.Descriptor, error),
	call func(at base.StoreID) error) error {
	at, hinted := first, true
	for turn, failed := 0, 0; ; {
		if at == 0 {
			at, hinted = d.Replicas[turn%len(d.Replicas)].Store, false
			turn++
		}
		err := call(at)
		not, isNot := err.(*notLeaderError)
		if !isNot && status.Code(err) != codes.Unavailable {
			return err
		}
		last := fmt.Errorf("%s: %w", at, err)
		next := base.StoreID(0)
		if isNot && not.leader != at {
			next = not.leader
		}
		if next != 0 && !hinted {
			at, hinted = next, true // follow it at once
			continue
		}
		at, hinted = next, next != 0
		if failed++; failed%len(d.Replicas) == 0 {
			if newer, err := look(); err == nil && newer.Epoch.Newer(d.Epoch) {
				d = newer
			}
		}
		pause(ctx, initPoll)
		if ctx.Err() != nil {
			return status.Errorf(codes.Unavailable, "no leader of %s could be asked; last: %v", d.Shard, last)
		}
	}
}

// leaderTimeout bounds the search for a leader together with the call at it.
const leaderTimeout = 10 * time.Second

// unlessRepeatable decides what follows an Unavailable: nil if the call may be repeated, else the error to end with. who
// names the called node.
func unlessRepeatable(req any, who string, at *peer.Peer, err error) error {
	if rpcpolicy.MayRetry(req) || !mayHaveArrived(at, err) {
		return nil
	}
	return transport.WithOutcome(codes.Unknown, transport.OutcomeUnknown, fmt.Sprintf(
		"%s, may have done it: look before you repeat it: %s", who, status.Convert(err).Message()))
}

// mayHaveArrived reports whether a call that ended with Unavailable may have had its effect. That is so if gRPC gave it
// to a connection, since only then it knows the peer, and if the node did not say that it has done nothing.
func mayHaveArrived(at *peer.Peer, err error) bool {
	// Older nodes refuse a forwarded call in these words only.
	return at.Addr != nil && transport.OutcomeIn(err) != transport.NotDone &&
		!strings.Contains(status.Convert(err).Message(), "does not lead the meta shard")
}

// callMetaLeader runs a call of AdminService on the leader of the meta shard, and waits while no leader is known. A call
// that must not be repeated (see rpcpolicy.MayRetry) ends with Unknown once it may have arrived.
func callMetaLeader[Req, Resp any](
	ctx context.Context, n *Node, req Req,
	local func(context.Context, *member, Req) (Resp, error),
	remote func(pb.AdminServiceClient, context.Context, Req, ...grpc.CallOption) (Resp, error),
) (resp Resp, err error) {
	m, err := n.needMember()
	if err != nil {
		return resp, err
	}
	wait, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	t := time.NewTicker(initPoll)
	defer t.Stop()
	for {
		lead := m.meta.leader()
		if term, leads := m.meta.leads(); leads {
			m.reports.enterTerm(term)
			return local(ctx, m, req)
		}
		if caller.IsForwarded(ctx) {
			return resp, transport.WithOutcome(codes.Unavailable, transport.NotDone,
				fmt.Sprintf("%s does not lead the meta shard; the leader is %s", m.self, lead))
		}
		if addr, ok := m.addresses.Addr(lead); ok {
			cc, cerr := m.peers.to(nodeAddr{lead, addr})
			if cerr != nil {
				return resp, status.Error(codes.Unavailable, cerr.Error())
			}
			limit, at := wait, peer.Peer{}
			if !rpcpolicy.MayRetry(req) {
				limit = ctx // it is given up only with its caller
			}
			resp, err = remote(pb.NewAdminServiceClient(cc), caller.Forward(limit), req, grpc.Peer(&at))
			if status.Code(err) != codes.Unavailable {
				return resp, err
			}
			if end := unlessRepeatable(req, fmt.Sprintf("%s, which leads the meta shard", lead), &at, err); end != nil {
				return resp, end
			}
		}
		select {
		case <-t.C:
		case <-wait.Done():
			text := "the meta shard has no leader that this node knows of"
			if lead != 0 {
				text = fmt.Sprintf("%s, which leads the meta shard as far as is known here, cannot be asked", lead)
			}
			if err != nil {
				text += ": " + status.Convert(err).Message()
			}
			if aerr := m.peers.findsNobody(); aerr != nil {
				text += "; " + aerr.Error()
			}
			return resp, status.Error(codes.Unavailable, text)
		}
	}
}
