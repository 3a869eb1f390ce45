package etcdapi

import (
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
	etcdpb "github.com/shardd/shardd/internal/etcd/api/etcdserverpb"
)

// Some clients replace their endpoints by the member list, so it must name only addresses that lead the same caller to the same
// keyspace. A node learns the etcd ports of other nodes by asking them when a client wants the list. Nothing is stored, and nodes
// of earlier releases simply report no port.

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
	if !c.caller.Admitted() {
		return &etcdpb.MemberListResponse{
			Header: &etcdpb.ResponseHeader{MemberId: uint64(m.Node)}, Members: []*etcdpb.Member{member(m.Node, authorityOf(c))},
		}, nil
	}
	if err := s.authorize(c, s.methods[etcdpb.Cluster_MemberList_FullMethodName], r); err != nil {
		return nil, err
	}
	route, err := s.routeOf(c, m)
	if err != nil {
		return nil, err
	}
	known, err := m.Keyspaces.NodeStatus(ctx, c.name)
	if err != nil {
		return nil, err
	}
	resp := &etcdpb.MemberListResponse{Header: headerOf(m.Node, &known.Info)}
	resp.Header.Revision = 0 // as in etcd
	nodes := m.Peers.Addresses()
	nodes[m.Node] = m.Address
	ports := s.members.get(s.stopped, m, nodes)
	for _, id := range slices.Sorted(maps.Keys(nodes)) {
		var address string
		if id == m.Node {
			address = s.ownAddress(c, route)
		} else if port := ports[id]; port != nil && reachable(c.conn, port, nodes[id]) {
			address = s.addressAt(port, c, route)
		}
		if address != "" {
			listed := member(id, address)
			listed.PeerURLs = []string{scheme + nodes[id]}
			resp.Members = append(resp.Members, listed)
		}
	}
	return resp, nil
}

// ownAddress returns an address of this port that leads to the route's keyspace.
func (s *Server) ownAddress(c *call, r *route) string {
	if address := s.addressAt(s.cfg.Port, c, r); address != "" {
		return address
	}
	_, port, err := net.SplitHostPort(r.authority)
	if err != nil {
		return hostOf(r.authority, c.conn)
	}
	return net.JoinHostPort(hostOf(r.authority, c.conn), port)
}

// addressAt returns the address of a port that leads to the route's keyspace, or "" if none is known.
func (s *Server) addressAt(port *pb.EtcdPort, c *call, r *route) string {
	switch {
	case port.Keyspace == r.name:
		return port.Address
	case port.Keyspace != "":
		return ""
	case r.chosen == byHost && hostOf(r.authority, c.conn) == r.name+"."+hostIn(s.cfg.Port.Address) && !isIP(hostIn(port.Address)):
		// The caller has put the keyspace before the name of this node, so the names of other nodes will work that way too.
		return r.name + "." + port.Address
	case r.chosen != byHost && c.caller.OnlyKeyspace() == r.name:
		return port.Address
	}
	return ""
}

// reachable reports whether a client can use the port of another node as it uses its connection to this one.
func reachable(c *conn, port *pb.EtcdPort, nodeAddress string) bool {
	if c.Remote.Encrypted && !port.Tls || !c.Remote.Encrypted && !port.Plain {
		return false
	}
	// A loopback address on another machine would lead the client to its own machine.
	return !isLoopback(hostIn(port.Address)) || isLoopback(hostIn(nodeAddress))
}

func hostIn(address string) string {
	host, _, _ := net.SplitHostPort(address) // nodes have checked their addresses
	return strings.ToLower(host)
}

func isLoopback(host string) bool {
	ip, _ := netip.ParseAddr(host) // a name is not loopback
	return host == "localhost" || ip.IsLoopback()
}
