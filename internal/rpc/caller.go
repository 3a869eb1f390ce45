package rpc

import (
	"cmp"
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
)

// MisdirectedError says that somebody else than the one who was meant answers at an address. What was asked was not done.
type MisdirectedError struct {
	Addr string
	Want Identity // who was meant
	Got  Identity // who answers
}

// Error names both.
func (e *MisdirectedError) Error() string {
	return fmt.Sprintf("the node at %s is %s, not %s", e.Addr, e.Got, e.Want)
}

// Is implements errors.Is: a node of another cluster, or of none, matches ErrOtherCluster.
func (e *MisdirectedError) Is(target error) bool {
	return target == ErrOtherCluster && !e.Want.Cluster.IsZero() && e.Got.Cluster != e.Want.Cluster
}

// GRPCStatus has the error count as one of a node that cannot serve, so that others are asked.
func (e *MisdirectedError) GRPCStatus() *status.Status {
	return outcomeStatus(codes.Unavailable, NotDone, e.Error(), nil)
}

// Conn is a connection to an address, with what is known of who answers there.
type Conn struct {
	*grpc.ClientConn
	addr        string
	node        atomic.Uint64
	redialUntil atomic.Pointer[time.Time] // see Redial
}

// NewConn wraps a connection to addr.
func NewConn(addr string, cc *grpc.ClientConn) *Conn { return &Conn{ClientConn: cc, addr: addr} }

// Node returns which node has answered last at the address, 0 if none has said who it is.
func (c *Conn) Node() base.StoreID { return base.StoreID(c.node.Load()) }

// redialWait is how long after Redial calls wait for the connection.
const redialWait = 500 * time.Millisecond

// Redial tells a failed connection that its node is known to be back. Until its next dial, up to a second away, gRPC would
// fail every call with the error of the last one. Now it dials at once, and calls wait a moment for that.
func (c *Conn) Redial() {
	if c.GetState() != connectivity.TransientFailure {
		return
	}
	c.redialUntil.Store(new(time.Now().Add(redialWait)))
	c.ResetConnectBackoff()
}

// Invoke implements grpc.ClientConnInterface.
func (c *Conn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	c.awaitRedial(ctx)
	return c.ClientConn.Invoke(ctx, method, req, resp, opts...)
}

// NewStream implements grpc.ClientConnInterface.
func (c *Conn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (
	grpc.ClientStream, error) {
	c.awaitRedial(ctx)
	return c.ClientConn.NewStream(ctx, desc, method, opts...)
}

// awaitRedial leaves a call half of its time: if the dial fails, the call has to end as "not sent", not by its deadline.
func (c *Conn) awaitRedial(ctx context.Context) {
	until := c.redialUntil.Load()
	if until == nil {
		return
	}
	wait := time.Until(*until)
	if deadline, ok := ctx.Deadline(); ok {
		wait = min(wait, time.Until(deadline)/2)
	}
	if wait > 0 {
		ctx, cancel := context.WithTimeout(ctx, wait)
		defer cancel()
		c.WaitForStateChange(ctx, connectivity.TransientFailure)
	}
}

// Caller is the end that dials: it names its cluster on what it asks, and takes no response of another one.
type Caller struct {
	cluster atomic.Pointer[base.ClusterID] // nil until one has answered
	met     func(*MisdirectedError)
}

// NewCaller returns a Caller for a cluster; a zero one stands for that of the first node which answers. met, if not nil, is
// told whenever somebody else answers.
func NewCaller(cluster base.ClusterID, met func(*MisdirectedError)) *Caller {
	c := &Caller{met: met}
	if !cluster.IsZero() {
		c.cluster.Store(&cluster)
	}
	return c
}

// Cluster returns the cluster that the caller holds on to, zero if none has answered yet.
func (c *Caller) Cluster() base.ClusterID {
	if id := c.cluster.Load(); id != nil {
		return *id
	}
	return base.ClusterID{}
}

// To returns cc for calls and streams that are meant for a node of the caller's cluster; 0 is any node.
func (c *Caller) To(cc *Conn, node base.StoreID) grpc.ClientConnInterface {
	return &namedConn{caller: c, cc: cc, node: node}
}

// judge compares who answers with who is meant. The first cluster that answers is the caller's from then on.
func (c *Caller) judge(addr string, want, got Identity) error {
	if want.Cluster.IsZero() && !got.Cluster.IsZero() {
		c.cluster.CompareAndSwap(nil, &got.Cluster)
		want.Cluster = c.Cluster() // another response may have been faster
	}
	return c.compare(addr, want, got)
}

// compare returns a MisdirectedError unless got is who is meant.
func (c *Caller) compare(addr string, want, got Identity) error {
	if Matches(want, got) {
		return nil
	}
	e := &MisdirectedError{Addr: addr, Want: want, Got: got}
	if c.met != nil {
		c.met(e)
	}
	return e
}

// namedConn puts on everything that is asked for whom it is meant.
type namedConn struct {
	caller *Caller
	cc     *Conn
	node   base.StoreID
}

// Target returns the address.
func (n *namedConn) Target() string { return n.cc.addr }

const statusMethod = "/shardd.v1.AdminService/NodeStatus"

// Invoke implements grpc.ClientConnInterface.
func (n *namedConn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	if method == statusMethod { // it asks who is there
		return n.cc.Invoke(ctx, method, req, resp, opts...)
	}
	want := Identity{Cluster: n.caller.Cluster(), Node: n.node}
	var header metadata.MD
	err := n.cc.Invoke(want.outgoing(ctx), method, req, resp, append(opts[:len(opts):len(opts)], n.only(want), grpc.Header(&header))...)
	return cmp.Or(n.check(want, header), err)
}

// check judges who has sent a header. A call that has reached no node has none.
func (n *namedConn) check(want Identity, header metadata.MD) error {
	got, ok := saidIn(header)
	if !ok {
		return nil
	}
	n.cc.node.Store(uint64(got.Node))
	return n.caller.judge(n.cc.addr, want, got)
}

// only has a call or stream go to no other node than the one that is meant, as far as certificates tell. A certificate does
// not choose the caller's cluster: an empty node has one too, and would then refuse an Init that names the cluster.
func (n *namedConn) only(want Identity) grpc.CallOption {
	return OnlyTo(want.Node, func(got Identity) error {
		return n.caller.compare(n.cc.addr, Identity{Cluster: cmp.Or(n.caller.Cluster(), got.Cluster), Node: want.Node}, got)
	})
}

// NewStream implements grpc.ClientConnInterface. The stream checks who answers with the first message that it receives.
func (n *namedConn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (
	grpc.ClientStream, error) {
	want := Identity{Cluster: n.caller.Cluster(), Node: n.node}
	s, err := n.cc.NewStream(want.outgoing(ctx), desc, method, append(opts[:len(opts):len(opts)], n.only(want))...)
	if err != nil {
		return nil, err
	}
	return &namedStream{ClientStream: s, to: n, want: want}, nil
}

type namedStream struct {
	grpc.ClientStream
	to      *namedConn
	want    Identity
	checked bool // owned by the receiver
}

// RecvMsg implements grpc.ClientStream.
func (s *namedStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if s.checked {
		return err
	}
	s.checked = true
	header, _ := s.Header() // if there is none, err says why
	return cmp.Or(s.to.check(s.want, header), err)
}
