package rpc

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// MisdirectedError says that somebody else than the one who was meant answers at an address. Unless Late is set, what was
// asked was not done.
type MisdirectedError struct {
	Addr string
	Want Identity // who was meant
	Got  Identity // who answers
	// Late says that only the answer told it: a node of an older version has taken the call.
	Late bool
}

// Error names both.
func (e *MisdirectedError) Error() string {
	s := fmt.Sprintf("the node at %s is %s, not %s", e.Addr, e.Got, e.Want)
	if e.Late {
		s += "; the request may have been executed"
	}
	return s
}

// Is implements errors.Is: a node of another cluster, or of none, matches ErrOtherCluster.
func (e *MisdirectedError) Is(target error) bool {
	return target == ErrOtherCluster && !e.Want.Cluster.IsZero() && e.Got.Cluster != e.Want.Cluster
}

// GRPCStatus has the error count as one of a node that cannot serve, so that others are asked.
func (e *MisdirectedError) GRPCStatus() *status.Status {
	if e.Late {
		return outcomeStatus(codes.Unknown, OutcomeUnknown, e.Error())
	}
	return outcomeStatus(codes.Unavailable, NotDone, e.Error())
}

// Conn is a connection to an address, with what is known of who answers there.
type Conn struct {
	*grpc.ClientConn
	addr  string
	named atomic.Bool // the node there said by itself who it is, when it was last asked
	node  atomic.Uint64
	old   struct {
		sync.Mutex
		local string // the TCP connection, by its own end, on which a node of an older version was asked who it is
		who   Identity
	}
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

// Caller is the end that dials: it names its cluster on what it asks, and takes no answer of another one.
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
func (c *Caller) judge(addr string, want, got Identity, late bool) error {
	if want.Cluster.IsZero() && !got.Cluster.IsZero() {
		c.cluster.CompareAndSwap(nil, &got.Cluster)
		want.Cluster = c.Cluster() // another answer may have been faster
	}
	if Matches(want, got) {
		return nil
	}
	e := &MisdirectedError{Addr: addr, Want: want, Got: got, Late: late}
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

const (
	adminPrefix  = "/shardd.v1.AdminService/"
	statusMethod = adminPrefix + "NodeStatus"
)

// Invoke implements grpc.ClientConnInterface.
func (n *namedConn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	if method == statusMethod { // it asks who is there
		return n.cc.Invoke(ctx, method, req, resp, opts...)
	}
	admin := strings.HasPrefix(method, adminPrefix)
	want := Identity{Cluster: n.caller.Cluster(), Node: n.node}
	// A node of an older version does not look at the names, and what it was told to do is done when its answer comes: it
	// is asked first. Other services than this one only read, or have the cluster in their requests.
	if !want.Cluster.IsZero() && !n.cc.named.Load() && admin {
		if err := n.askFirst(ctx, want); err != nil {
			return err
		}
	}
	var header metadata.MD
	var from grpcpeer.Peer
	err := n.cc.Invoke(want.outgoing(ctx), method, req, resp,
		append(opts[:len(opts):len(opts)], n.only(want), grpc.Header(&header), grpc.Peer(&from))...)
	if got, ok := saidIn(header); ok {
		n.cc.named.Store(true)
		n.cc.node.Store(uint64(got.Node))
		if jerr := n.caller.judge(n.cc.addr, want, got, false); jerr != nil {
			return jerr
		}
		return err
	}
	if err != nil {
		return err
	}
	n.cc.named.Store(false)
	got, err := n.cc.whoIs(ctx, &from)
	switch {
	case err == nil:
		return n.judgeOld(want, got, admin)
	case admin: // it was asked before, and what was called for is done
		return nil
	}
	return err
}

// only has a call or stream go to no other node than the one that is meant, as far as certificates tell.
func (n *namedConn) only(want Identity) grpc.CallOption {
	return OnlyTo(want.Node, func(got Identity) error { return n.caller.judge(n.cc.addr, want, got, false) })
}

// askFirst asks who answers, before a call that a node of an older version would take from anybody.
func (n *namedConn) askFirst(ctx context.Context, want Identity) error {
	st, from, named, err := n.cc.ask(want.outgoing(ctx))
	if err != nil || named {
		return nil // the call itself says what is wrong, or is refused
	}
	n.cc.remember(from, identityOf(st))
	return n.judgeOld(want, identityOf(st), false)
}

// judgeOld is judge for a node that had to be asked; zero if it does not know the question.
func (n *namedConn) judgeOld(want, got Identity, late bool) error {
	if got == (Identity{}) {
		return nil // not a node of ours that we could know more of
	}
	return n.caller.judge(n.cc.addr, want, got, late)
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
	if cerr := s.check(err == nil); cerr != nil {
		return cerr
	}
	return err
}

func (s *namedStream) check(alive bool) error {
	header, err := s.Header()
	if err != nil {
		return nil // RecvMsg has said why there is none
	}
	cc := s.to.cc
	if got, ok := saidIn(header); ok {
		cc.named.Store(true)
		cc.node.Store(uint64(got.Node))
		return s.to.caller.judge(cc.addr, s.want, got, false)
	}
	if !alive {
		return nil
	}
	cc.named.Store(false)
	from, _ := grpcpeer.FromContext(s.Context())
	got, err := cc.whoIs(s.Context(), from)
	if err != nil {
		return err
	}
	return s.to.judgeOld(s.want, got, false)
}

// askTimeout bounds the question to a node of an older version who it is.
const askTimeout = time.Second

// ask has the node tell who it is. named: it does so on every call.
func (c *Conn) ask(ctx context.Context) (st *pb.NodeStatusResponse, from *grpcpeer.Peer, named bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	var header metadata.MD
	from = new(grpcpeer.Peer)
	st, err = pb.NewAdminServiceClient(c).NodeStatus(ctx, &pb.NodeStatusRequest{},
		grpc.Header(&header), grpc.Peer(from))
	_, named = saidIn(header)
	return st, from, named, err
}

// whoIs returns who answers at the other end of a TCP connection, where the node does not say so by itself: gRPC may have
// dialled again meanwhile, and then the answer may be somebody else's.
func (c *Conn) whoIs(ctx context.Context, at *grpcpeer.Peer) (Identity, error) {
	local := localEnd(at)
	c.old.Lock()
	known, who := c.old.local, c.old.who
	c.old.Unlock()
	if local != "" && known == local {
		return who, nil
	}
	st, from, _, err := c.ask(ctx)
	switch {
	case status.Code(err) == codes.Unimplemented:
		return Identity{}, nil
	case err != nil:
		return Identity{}, fmt.Errorf("identify the node at %s: %w", c.addr, err)
	case localEnd(from) != local:
		return Identity{}, status.Errorf(codes.Unavailable, "the connection to %s changed while its identity was being checked", c.addr)
	}
	c.remember(from, identityOf(st))
	return identityOf(st), nil
}

// remember keeps who was found at the other end of a TCP connection. A node of no cluster may come to belong to one.
func (c *Conn) remember(from *grpcpeer.Peer, who Identity) {
	if who.Cluster.IsZero() {
		return
	}
	c.old.Lock()
	defer c.old.Unlock()
	c.old.local, c.old.who = localEnd(from), who
}

// localEnd tells the TCP connections to an address apart; "" where a dialler of the user's own does not.
func localEnd(p *grpcpeer.Peer) string {
	if p == nil || p.LocalAddr == nil {
		return ""
	}
	return p.LocalAddr.String()
}

func identityOf(st *pb.NodeStatusResponse) Identity {
	cluster, _ := base.ParseClusterID(st.GetClusterId())
	return Identity{Cluster: cluster, Node: base.StoreID(st.GetNodeId()), Incarnation: st.GetIncarnation()}
}
