package admin

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/grpc"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/members"
)

// A Client follows the membership. While none of its endpoints responds, another member stands in for them. That applies only to calls
// about the cluster, because a call about the responding node must not describe or change another one.

// refreshMembers serves members.Follow, and chooses the stand-in.
func (c *Client) refreshMembers(ctx context.Context) bool {
	addrs, previous := slices.Clone(c.endpoints), c.conns.standIn.Load()
	for _, m := range c.conns.members.All() {
		switch {
		case slices.Contains(c.endpoints, m.Address):
		case previous != nil && m.Address == *previous:
			addrs = slices.Insert(addrs, len(c.endpoints), m.Address)
		default:
			addrs = append(addrs, m.Address)
		}
	}
	asker := members.Asker{Conn: c.conns.conn, DialOptions: c.conns.dial, Caller: c.conns.caller}
	changes, from := asker.Ask(ctx, c.conns.members.Digest(), addrs)
	if changes == nil {
		return false
	}
	c.conns.members.Apply(changes)
	if slices.Contains(c.endpoints, from) {
		c.conns.standIn.Store(nil)
	} else {
		c.conns.standIn.Store(&from)
	}
	return true
}

// call is callEndpoints for a call about the cluster.
func call[R any](ctx context.Context, c *Client, name string, p pace,
	do func(context.Context, grpc.ClientConnInterface) (R, error)) (R, error) {
	first := c.withStandIn()
	resp, err := callEndpoints(ctx, first, name, p, do)
	knowsOthers := c.follows && len(c.conns.members.All()) > 0
	if !knowsOthers || !errors.Is(err, ErrUnreachable) {
		return resp, err
	}
	search, cancel := context.WithTimeout(ctx, findTime)
	defer cancel()
	c.refreshMembers(search)
	if next := c.withStandIn(); !slices.Contains(first.endpoints, next.endpoints[0]) {
		return callEndpoints(ctx, next, name, p, do)
	}
	return resp, err
}

// withStandIn returns a view that has the stand-in, if there is one, in front of the endpoints.
func (c *Client) withStandIn() *Client {
	view := &Client{endpoints: c.endpoints, conns: c.conns}
	if addr := c.conns.standIn.Load(); addr != nil && c.follows {
		view.endpoints = append([]string{*addr}, c.endpoints...)
	}
	return view
}

// isAboutTheEndpoint reports whether the meaning of a request depends on the node that receives it.
func isAboutTheEndpoint[Q any](req *Q) bool {
	switch req := any(req).(type) {
	case *sharddv1.InitRequest, *sharddv1.NodeStatusRequest, *sharddv1.HealthRequest, *sharddv1.SetSnapshotLimitsRequest,
		*sharddv1.ListSnapshotsRequest, *sharddv1.LivenessRequest, *sharddv1.LatencyRequest, *sharddv1.RequestHistoryRequest,
		*sharddv1.AccessUsageRequest, *sharddv1.RecoverQuorumRequest:
		return true
	case *sharddv1.ReclaimRequest:
		return req.GetNodeId() == 0
	case *sharddv1.EncryptionRequest:
		return req.GetNodeId() == 0
	case *sharddv1.DiagnoseRequest:
		return req.GetNodeId() == 0
	case *sharddv1.DebugInfoRequest:
		return req.GetNodeId() == 0
	case *sharddv1.ListLocksRequest:
		return req.GetLocal()
	}
	return false
}

// viewFor returns the Client that a request may use.
func viewFor[Q any](c *Client, req *Q) *Client {
	if isAboutTheEndpoint(req) {
		return &Client{endpoints: c.endpoints, conns: c.conns}
	}
	return c
}
