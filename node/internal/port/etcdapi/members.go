package etcdapi

import (
	"cmp"
	"context"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/users"
)

// Some clients replace their endpoints by the member list, so it must name only addresses that lead the same caller to the same
// keyspace. A node learns the etcd ports of other nodes by asking them when a client wants the list. Nothing is stored.

// Peers is the other nodes of the cluster.
type Peers interface {
	// Addresses returns the address of each node.
	Addresses() map[base.StoreID]string
	// EtcdPort asks a node for its port. It returns nil if the node has none.
	EtcdPort(context.Context, base.StoreID) (*pb.EtcdPort, error)
}

const (
	// askTimeout is how long MemberList waits for another node.
	askTimeout = time.Second
	// askInterval is how long the responses of other nodes are used without asking again.
	askInterval = time.Second
)

// memberCache remembers the etcd ports of the other nodes. A node that does not respond keeps its last known port, as a member of
// etcd stays in the list while it is down.
type memberCache struct {
	mu     sync.Mutex
	ports  map[base.StoreID]*pb.EtcdPort // replaced, never modified
	asked  time.Time
	asking chan struct{} // not nil while a call asks the nodes; closed afterwards
}

// get returns the ports of the nodes, which the caller must not modify. ctx is not that of one call, because calls share the work.
func (c *memberCache) get(ctx context.Context, m Member, nodes map[base.StoreID]string) map[base.StoreID]*pb.EtcdPort {
	c.mu.Lock()
	defer c.mu.Unlock()
	if done := c.asking; done != nil {
		c.mu.Unlock()
		<-done
		c.mu.Lock()
	} else if time.Since(c.asked) >= askInterval {
		known := c.ports
		c.asking = make(chan struct{})
		c.mu.Unlock()
		ports := askForPorts(ctx, m, nodes, known)
		c.mu.Lock()
		close(c.asking)
		c.ports, c.asked, c.asking = ports, time.Now(), nil
	}
	return c.ports
}

func askForPorts(ctx context.Context, m Member, nodes map[base.StoreID]string,
	known map[base.StoreID]*pb.EtcdPort) map[base.StoreID]*pb.EtcdPort {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	ports := map[base.StoreID]*pb.EtcdPort{}
	var mu sync.Mutex
	var wg sync.WaitGroup
	for id := range nodes {
		if id == m.Node {
			continue
		}
		wg.Go(func() {
			port, err := m.Peers.EtcdPort(ctx, id)
			if err != nil {
				port = known[id]
			}
			mu.Lock()
			defer mu.Unlock()
			ports[id] = port
		})
	}
	wg.Wait()
	return ports
}

// MemberList implements etcd's Cluster service. The id and the name of a member are those of its node. The list is not stored
// anywhere, so even a linearizable request needs no quorum.
//
// Patroni asks for the list before it authenticates. A caller without credentials therefore gets a list that holds only the
// address that it has used.
func (s *Server) MemberList(ctx context.Context, r *etcdpb.MemberListRequest) (*etcdpb.MemberListResponse, error) {
	c := callOf(ctx)
	m, err := s.cfg.Member()
	if err != nil {
		return nil, err
	}
	scheme := "http://"
	if c.conn.Remote.Encrypted {
		scheme = "https://"
	}
	member := func(id base.StoreID, address string) *etcdpb.Member {
		return &etcdpb.Member{ID: uint64(id), Name: id.String(), ClientURLs: []string{scheme + address}}
	}
	onlyCalled := &etcdpb.MemberListResponse{Header: nodeHeader(m), Members: []*etcdpb.Member{member(m.Node, authorityOf(c))}}
	if !c.caller.Admitted() && !c.claimsUser() {
		return onlyCalled, nil
	}
	if err := s.authorize(c, s.methods[etcdpb.Cluster_MemberList_FullMethodName], r); users.IsDenial(err) && !c.caller.Admitted() {
		return onlyCalled, nil
	} else if err != nil {
		return nil, err
	}
	route, err := s.routeOf(c, m)
	if err != nil {
		return nil, err
	}
	known, err := c.permittedStatus(r)
	if users.IsDenial(err) {
		return onlyCalled, nil
	} else if err != nil {
		return nil, err
	}
	resp := &etcdpb.MemberListResponse{Header: headerOf(m.Node, &known.Info)}
	resp.Header.Revision = 0 // as in etcd
	nodes := m.Peers.Addresses()
	nodes[m.Node] = m.Address
	ports := map[base.StoreID]*pb.EtcdPort{m.Node: s.cfg.Port}
	maps.Copy(ports, s.members.get(s.stopped, m, nodes))
	list := memberList{self: m.Node, nodes: nodes, ports: ports, conn: c.conn, route: route, granted: c.caller.OnlyKeyspace()}
	addresses := list.addresses()
	for _, id := range slices.Sorted(maps.Keys(addresses)) {
		listed := member(id, addresses[id])
		listed.PeerURLs = []string{scheme + nodes[id]}
		resp.Members = append(resp.Members, listed)
	}
	return resp, nil
}

// memberList holds what decides the member list of one caller.
type memberList struct {
	self  base.StoreID
	nodes map[base.StoreID]string       // the address of each node, including this one
	ports map[base.StoreID]*pb.EtcdPort // nil for a node that has no port, or has never responded

	conn    *conn
	route   *route
	granted string // the only keyspace that the caller has a grant for, or ""
}

// addresses returns an address for each node at which the caller would reach the same keyspace.
func (l *memberList) addresses() map[base.StoreID]string {
	named, byName := l.namedNode()
	addresses := map[base.StoreID]string{}
	for id := range l.nodes {
		if !l.usable(id) {
			continue
		}
		switch port := l.ports[id]; {
		case port.Keyspace != "":
			addresses[id] = port.Address
		case byName && !isIP(hostIn(port.Address)):
			addresses[id] = l.route.name + "." + port.Address
		case l.route.chosen != byHost && l.granted == l.route.name:
			addresses[id] = port.Address
		case id == named:
			addresses[id] = l.calledAddress()
		}
	}
	return addresses
}

// usable reports whether a node has a port that the caller can use, and that is not bound to another keyspace.
func (l *memberList) usable(id base.StoreID) bool {
	port := l.ports[id]
	return id == l.self || port != nil && (port.Keyspace == "" || port.Keyspace == l.route.name) && reachable(l.conn, port, l.nodes[id])
}

// namedNode returns the node that the called address belongs to. That need not be this node, because a client or a proxy may use
// one name for all its endpoints. byName reports whether the caller has put the keyspace before the host of a port. The
// hosts of the other ports will then work in that way too.
func (l *memberList) namedNode() (named base.StoreID, byName bool) {
	host, ok := strings.CutPrefix(strings.TrimSuffix(hostOf(l.route.authority, l.conn), "."), l.route.name+".")
	if !ok {
		return l.self, false
	}
	for _, id := range slices.Sorted(maps.Keys(l.nodes)) {
		portHost := hostIn(l.nodes[id]) // the best guess for a node that has never responded
		if port := l.ports[id]; port != nil {
			portHost = hostIn(port.Address)
		}
		byName = byName || portHost == host
		hasName := portHost == host || hostIn(l.nodes[id]) == host
		if hasName && l.usable(id) && (named == 0 || id == l.self) { // several nodes may share a host
			named = id
		}
	}
	return cmp.Or(named, l.self), byName
}

// calledAddress returns the address that the caller has used, with the host name that has chosen the keyspace.
func (l *memberList) calledAddress() string {
	host := hostOf(l.route.authority, l.conn)
	if _, port, err := net.SplitHostPort(l.route.authority); err == nil {
		return net.JoinHostPort(host, port)
	}
	return host
}

// reachable reports whether a client can use the port of another node as it uses its connection to this one.
func reachable(c *conn, port *pb.EtcdPort, nodeAddress string) bool {
	if c.Remote.Encrypted && !port.Tls || !c.Remote.Encrypted && !port.Plain {
		return false
	}
	// A loopback address on another machine would lead the client to its own machine, unless a port map is there.
	return port.Advertised || !isLoopback(hostIn(port.Address)) || isLoopback(hostIn(nodeAddress))
}

func hostIn(address string) string {
	host, _, _ := net.SplitHostPort(address) // nodes have checked their addresses
	return strings.ToLower(host)
}

func isLoopback(host string) bool {
	ip, _ := netip.ParseAddr(host) // a name is not loopback
	return host == "localhost" || ip.IsLoopback()
}
