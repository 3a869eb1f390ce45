package authz

import (
	"context"
	"crypto/rand"
	"fmt"

	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/cluster"
)

// The certificate of a node stays valid after the node has left the cluster.
//
// A removed node may make only the calls that tell it so. A retired node may also make those with which its volume returns: the
// rollback check, the handshake of Raft and the report. Once it has returned, the cluster lists it again and it has all its rights.
// When a node leaves, its connections to the main port and the etcd port are closed. The streams of the HTTP port check again by themselves.
//
// The certificate of a pod serves each node in that pod, so a retirement does not limit it. After a removal, its caller appears here as
// the removed node (see pki.Removals).

func (a *Authorizer) isRemoved(who caller.Identity) bool {
	m := a.member.Load()
	return m != nil && who.Encrypted && who.Node != 0 && who.Pod == "" && m.IsRemoved(who.Node)
}

func (a *Authorizer) isRetired(who caller.Identity) bool {
	m := a.member.Load()
	return m != nil && who.Encrypted && who.Node != 0 && who.Pod == "" && m.IsRetired(who.Node)
}

// checkMember rejects the certificate of a node that is removed or retired.
func (a *Authorizer) checkMember(who caller.Identity) error {
	switch {
	case a.isRemoved(who):
		return cluster.RemovedStatus(who.Node)
	case a.isRetired(who):
		return retiredStatus(codes.PermissionDenied, who)
	}
	return nil
}

// checkMemberCalls is checkMember for an RPC, whose policy may make an exception.
func (a *Authorizer) checkMemberCalls(ctx context.Context, who caller.Identity, policy rpcpolicy.Policy) error {
	switch {
	case policy.AllowRemoved:
		return nil
	case !a.isRetired(who):
		return a.checkMember(who)
	case policy.AllowRetired:
		return nil
	case policy.Allow == rpcpolicy.Nodes || caller.IsForwarded(ctx):
		// The node may have returned a moment ago. It retries, and its own clients are not told that they lack a right.
		return retiredStatus(codes.Unavailable, who)
	}
	return retiredStatus(codes.PermissionDenied, who)
}

// retiredStatus has an outcome, because a node that gets PermissionDenied without one exits.
func retiredStatus(code codes.Code, who caller.Identity) error {
	return rpc.WithOutcome(code, rpc.NotDone, fmt.Sprintf(
		"%s is retired, because another node has replaced it: use another certificate, or start %[1]s on its volume", who.Node))
}

// limitFormer takes from the requests of a retired or removed node what it does not need to return, or to learn that it cannot.
func (a *Authorizer) limitFormer(who caller.Identity, req any) error {
	switch r := req.(type) {
	case *pb.RecallRequest:
		if a.isRetired(who) {
			r.Access = nil // this node would enforce it
		}
	case *pb.JoinRequest:
		if r.NodeId == 0 && a.isRetired(who) { // it would get a new id
			return retiredStatus(codes.PermissionDenied, who)
		}
		if a.isRemoved(who) { // the nonce of its first join would succeed again
			r.NodeId, r.Nonce = uint64(who.Node), []byte(rand.Text())
		}
	}
	return nil
}
