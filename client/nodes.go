package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/members"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/router/mux"
)

// nodes is the dialer: the address book and one connection per address. It is the router's Directory, answered by
// whichever node can, and opens the Mux's streams.
type nodes struct {
	seeds     []string
	dial      []grpc.DialOption
	caller    *rpc.Caller                          // holds on to the cluster
	labels    map[string]string                    // the client's own
	near      atomic.Pointer[map[base.StoreID]int] // how many labels nodes share with the client; never changed
	secure    bool                                 // the nodes know who the client is
	unreached unreached
	members   members.List
	refreshes int // calls of refreshMembers
	unfollow  func()
	// hopeless is set while the client is opened, and told when no node can be spoken to, now or later.
	hopeless atomic.Pointer[context.CancelCauseFunc]
	mu       struct {
		sync.Mutex
		closed    bool
		corrected bool // met has changed addrs since the last response
		conns     map[string]*rpc.Conn
		addrs     map[base.StoreID]string
		last      string               // the address that answered the previous look-up
		slow      map[string]time.Time // see rank: until when it comes last
	}
}

func newNodes(seeds []string, dial []grpc.DialOption, labels map[string]string, cluster base.ClusterID) (
	*nodes, error) {
	n := &nodes{
		seeds: slices.Clone(seeds), dial: append(rpc.DialOptions(), dial...), labels: maps.Clone(labels),
	}
	n.caller = rpc.NewCaller(cluster, n.met)
	n.mu.conns = make(map[string]*rpc.Conn)
	n.mu.addrs = make(map[base.StoreID]string)
	n.unfollow = members.Follow(members.Interval, n.refreshMembers)
	for _, s := range seeds {
		if _, err := n.conn(s); err != nil {
			_ = n.close() // the bad address is the error to report
			return nil, err
		}
	}
	return n, nil
}

// conn returns the connection to an address, made on first use. gRPC connects when it is needed.
func (n *nodes) conn(addr string) (*rpc.Conn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.closed {
		return nil, ErrClosed
	}
	if cc := n.mu.conns[addr]; cc != nil {
		return cc, nil
	}
	cc, err := rpc.NewClient(addr, n.dial...)
	if err != nil {
		return nil, fmt.Errorf("endpoint %q: %w: %w", addr, err, ErrInvalid)
	}
	n.mu.conns[addr] = rpc.NewConn(addr, cc)
	return n.mu.conns[addr], nil
}

// redial replaces a connection that gRPC found broken. It would fail every call with what it knows until it has tried again,
// in its own time; the Mux has its own pace, and wants to know what is true now.
func (n *nodes) redial(addr string, old *rpc.Conn) (*rpc.Conn, error) {
	n.mu.Lock()
	if n.mu.conns[addr] == old {
		delete(n.mu.conns, addr)
	}
	n.mu.Unlock()
	_ = old.Close() // at most a look-up is in flight on it, which asks the next node then
	return n.conn(addr)
}

// open is the Mux's mux.OpenFunc. If the node cannot be reached, the others are asked where it is: the router keeps to the
// route that it knows while they name this node as the leader, and would never hear of another address.
func (n *nodes) open(ctx context.Context, to base.StoreID) (mux.FrameStream, error) {
	addr := n.addr(to)
	if addr == "" { // it has joined since the last lookup
		var denial error
		if addr, denial = n.lookUpAddr(ctx, to); addr == "" {
			return nil, cmp.Or(denial, fmt.Errorf("no address known for %s", to))
		}
	}
	if !slices.Contains(n.seeds, addr) && n.unreached.trying(to, addr) && n.seedOf(to) == "" {
		n.findSeed(ctx, to)
	}
	s, err := n.openUnlessMoved(ctx, to, addr)
	if err == nil || ctx.Err() != nil {
		return s, err
	}
	next, denial := n.lookUpAddr(ctx, to)
	if next != "" && next != addr {
		return n.openAt(ctx, to, next)
	}
	return nil, cmp.Or(denial, err)
}

// openUnlessMoved opens a stream to a node at its known address. A machine without power refuses nothing, so the attempt could take
// all of ctx's time. If it is slow, the cluster is therefore asked meanwhile, and the attempt ends if the node has another address.
func (n *nodes) openUnlessMoved(ctx context.Context, to base.StoreID, addr string) (mux.FrameStream, error) {
	ctx, cancel := context.WithCancel(ctx) // a stream ends with its context
	var decided atomic.Bool
	late := time.AfterFunc(seedAfter, func() {
		next, _ := n.lookUpAddr(ctx, to) // open reports a denial
		moved := next != "" && next != addr
		if moved && !decided.Swap(true) {
			cancel()
		}
	})
	defer late.Stop()
	s, err := n.openEither(ctx, to, addr, n.seedOf(to))
	if decided.Swap(true) {
		return nil, fmt.Errorf("%s is no longer at %s", to, addr)
	}
	return s, err
}

// lookUpAddr asks the cluster for the address of a node. It returns "" if no node answers or knows it, and an error only if
// the cluster refuses the client's certificate.
func (n *nodes) lookUpAddr(ctx context.Context, of base.StoreID) (addr string, denial error) {
	ctx, cancel := context.WithTimeout(ctx, whereTimeout)
	defer cancel()
	switch _, err := n.Lookup(ctx, base.UserStart(), false); {
	case errors.Is(err, errCertificateRefused):
		return "", err
	case err != nil:
		return "", nil
	}
	return n.addr(of), nil
}

// seedOf returns an endpoint at which a node has answered, "" if there is none. It may differ from the address that the node
// names, and be the only one that leads there: a forwarded port, or a NAT.
func (n *nodes) seedOf(id base.StoreID) string {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, s := range n.seeds {
		if cc := n.mu.conns[s]; cc != nil && cc.Node() == id {
			return s
		}
	}
	return ""
}

// reachedAt returns an address at which a node is worth trying first, or "". The address that it names may be unreachable from here.
func (n *nodes) reachedAt(id base.StoreID) string {
	addr := cmp.Or(n.seedOf(id), n.addr(id))
	n.mu.Lock()
	defer n.mu.Unlock()
	cc := n.mu.conns[addr]
	if id == 0 || cc == nil || time.Now().Before(n.mu.slow[addr]) {
		return ""
	}
	if state := cc.GetState(); state == connectivity.Ready || state == connectivity.Idle && slices.Contains(n.seeds, addr) {
		return addr
	}
	return ""
}

// seedAfter is how long the address that a node names may take before an endpoint that leads to it is tried.
const seedAfter = 200 * time.Millisecond

// openEither opens a stream to a node at the address that it names or, if that fails or takes long, at seed.
func (n *nodes) openEither(ctx context.Context, to base.StoreID, addr, seed string) (mux.FrameStream, error) {
	if seed == "" || seed == addr {
		return n.openAt(ctx, to, addr)
	}
	own, cancel := context.WithCancel(ctx) // a stream ends with its context
	late := time.AfterFunc(seedAfter, cancel)
	if s, err := n.openAt(own, to, addr); err == nil && late.Stop() {
		return s, nil
	}
	cancel()
	return n.openAt(ctx, to, seed)
}

// whereTimeout bounds the request where a node is: operations for it wait meanwhile, and may have to go elsewhere.
const whereTimeout = 200 * time.Millisecond

// addr returns the last known address of a node, or "".
func (n *nodes) addr(of base.StoreID) string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.mu.addrs[of]
}

func (n *nodes) openAt(ctx context.Context, to base.StoreID, addr string) (mux.FrameStream, error) {
	cc, err := n.conn(addr)
	if err != nil {
		return nil, err
	}
	// Shutdown: another link to the same address has replaced it since.
	if st := cc.GetState(); st == connectivity.TransientFailure || st == connectivity.Shutdown {
		if cc, err = n.redial(addr, cc); err != nil {
			return nil, err
		}
	}
	s, err := rpc.OpenBatch(ctx, n.caller.To(cc, to), rpc.ClassClient)
	if status.Code(err) == codes.ResourceExhausted { // the client has all the streams that it may have there
		return nil, fmt.Errorf("%w: %w", router.ErrOverloaded, err)
	}
	if err != nil {
		return nil, fmt.Errorf("at %s: %w", addr, err)
	}
	n.unreached.reached(to)
	return s, nil
}

func (n *nodes) ask(ctx context.Context, addr string, key []byte, reverse bool) ([]router.Route, error) {
	cc, err := n.conn(addr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, lookupAttemptTimeout)
	defer cancel()
	resp, err := sharddv1.NewRouteServiceClient(n.caller.To(cc, 0)).Lookup(ctx, &sharddv1.LookupRequest{
		Key: key, Reverse: reverse, KnownMembers: new(n.members.Digest()),
	})
	if err != nil {
		return nil, err
	}
	routes := make([]router.Route, 0, len(resp.GetRoutes()))
	for _, rt := range resp.GetRoutes() {
		d, _, err := base.DecodeDescriptor(rt.GetDescriptor_())
		if err != nil {
			return nil, err
		}
		routes = append(routes, router.Route{Desc: d, Leader: base.StoreID(rt.GetLeader())})
	}
	if len(routes) == 0 {
		return nil, fmt.Errorf("the node knows no shard for %q", shorten(bytes.TrimPrefix(key, base.UserStart())))
	}
	n.prefer(addr)
	n.learn(resp.Members)
	return routes, nil
}

// nearness is the router's Config.Near.
func (n *nodes) nearness(id base.StoreID) int {
	if near := n.near.Load(); near != nil {
		return (*near)[id]
	}
	return 0
}

func (n *nodes) close() error {
	n.unfollow()
	n.unreached.close()
	n.mu.Lock()
	conns := n.mu.conns
	n.mu.conns, n.mu.closed = nil, true
	n.mu.Unlock()
	var errs []error
	for _, cc := range conns {
		errs = append(errs, cc.Close())
	}
	return errors.Join(errs...)
}

// unreachedAfter is how long the first connection to a node may take before the user is told.
const unreachedAfter = 2 * time.Second

// unreached warns once of each node that the client needs and has never reached. That is how it looks from behind a port that
// is forwarded to one node of several. Operations go on trying, since the node may only be down.
type unreached struct {
	log *slog.Logger // nil once the client is closed

	mu     sync.Mutex
	timers map[base.StoreID]*time.Timer // a nil timer: the node was reached
}

// trying is called before a stream to a node is opened. It reports whether the node has never been reached.
func (u *unreached) trying(id base.StoreID, addr string) (never bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if t, known := u.timers[id]; known || u.log == nil {
		return t != nil
	}
	if u.timers == nil {
		u.timers = make(map[base.StoreID]*time.Timer)
	}
	u.timers[id] = time.AfterFunc(unreachedAfter, func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		if u.timers[id] != nil {
			u.log.Warn(fmt.Sprintf("cannot reach %s at %s", id, addr), "remedy",
				"if the node is up, make that address reachable, or forward a port to each node and list all the ports as endpoints")
		}
	})
	return true
}

func (u *unreached) reached(id base.StoreID) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if t := u.timers[id]; t != nil {
		t.Stop()
		u.timers[id] = nil
	}
}

// close sees to it that nothing is logged after it.
func (u *unreached) close() {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, t := range u.timers {
		if t != nil {
			t.Stop()
		}
	}
	u.log, u.timers = nil, nil
}

// findSeed asks the endpoints that have not answered yet who they are, until one is the node: it may be the only way there.
func (n *nodes) findSeed(ctx context.Context, id base.StoreID) {
	ctx, cancel := context.WithTimeout(ctx, whereTimeout)
	defer cancel()
	var asked sync.WaitGroup
	for _, seed := range n.seeds {
		if cc, err := n.conn(seed); err == nil && cc.Node() == 0 {
			asked.Go(func() {
				_, _ = n.ask(ctx, seed, base.UserStart(), false) // the connection notes who answers
				if cc.Node() == id {
					cancel()
				}
			})
		}
	}
	asked.Wait()
}

// errCertificateRefused is the denial that comes from the TLS handshake, before any request is sent.
var errCertificateRefused = fmt.Errorf("%w: the certificate is revoked, expired or signed by another CA", ErrDenied)

// refusals counts the nodes that refuse the client's certificate, during one round in which no node has served the client.
type refusals struct {
	count int
	last  string
}

// note takes the error of the node at an address.
func (r *refusals) note(addr string, err error) {
	if rpc.CertificateRefused(err) {
		r.count++
		r.last = addr + ": " + status.Convert(err).Message()
	}
}

// denial returns an error if most of so many nodes have refused. Fewer may be misconfigured while the others restart. Waiting for
// all would let one node that is down hide the denial.
func (r *refusals) denial(nodes int) error {
	if 2*r.count <= nodes {
		return nil
	}
	return fmt.Errorf("%w: %s", errCertificateRefused, r.last)
}
