package node

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/node/internal/port/etcdapi"
)

// Etcd configures the port that serves etcd's v3 API. The zero value opens no port.
type Etcd struct {
	// Listen is the host:port of the port. Port 0 picks a free port, which Node.EtcdAddr returns.
	Listen string
	// Listener replaces Listen in tests. The node closes the listener.
	Listener net.Listener
	// Advertise is the host:port under which the member list names the port, for clients that reach it through a port map or a load
	// balancer. Default: Listen, with the host of the node's advertised address if Listen has none.
	Advertise string
	// Keyspace binds the port to one keyspace. Default: the host name or the credentials of a caller choose the keyspace.
	Keyspace string
	// OptionalUserCerts lets the users of a keyspace log in over TLS without a client certificate, if authentication is enabled in that
	// keyspace. It admits no other caller, and a certificate that a client does present is still verified. Default: they need one.
	OptionalUserCerts bool
}

func (c Etcd) enabled() bool { return c.Listen != "" || c.Listener != nil }

// validateEtcd checks the settings of the etcd port.
func (c Config) validateEtcd() (errs []error) {
	bad := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	e := c.Etcd
	if _, _, err := net.SplitHostPort(e.Listen); e.Listen != "" && err != nil {
		bad("etcd-listen %q is not host:port: %w", e.Listen, err)
	}
	if samePort(c.Listen, e.Listen) {
		bad("listen address %s and etcd-listen %s have the same port: choose another port for --etcd-listen", c.Listen, e.Listen)
	}
	if samePort(c.HTTP, e.Listen) {
		bad("http address %s and etcd-listen %s have the same port: choose another port for --etcd-listen", c.HTTP, e.Listen)
	}
	if e.Advertise != "" {
		host, port, _ := net.SplitHostPort(e.Advertise)
		switch err := base.CheckAddress(e.Advertise); {
		case err != nil:
			bad("etcd-advertise: %w", err)
		case unspecified(host) || strings.Trim(port, "0") == "":
			bad("no client can connect to etcd-advertise %s: give the host and the port that clients use", e.Advertise)
		case !e.enabled():
			bad("etcd-advertise is set, but the node has no port for etcd's clients: set --etcd-listen too")
		}
	}
	if e.OptionalUserCerts && !e.enabled() {
		bad("etcd-user-certs is optional, but the node has no port for etcd's clients: set --etcd-listen too")
	}
	if e.Keyspace == "" {
		return errs
	}
	if err := base.CheckKeyspaceName(e.Keyspace); err != nil {
		bad("etcd-keyspace: %w", err)
	}
	if !e.enabled() {
		bad("etcd-keyspace is set, but the node has no port for etcd's clients: set --etcd-listen too")
	}
	return errs
}

// openEtcd binds the etcd port, if there is one.
func (n *Node) openEtcd() (err error) {
	c := n.cfg.Etcd
	if !c.enabled() {
		return nil
	}
	if n.etcdLis == nil {
		if n.etcdLis, err = net.Listen("tcp", c.Listen); err != nil {
			return fmt.Errorf("listen on etcd address %s: %w", c.Listen, err)
		}
	}
	n.warnOpen(n.etcdLis)
	mostMessages := n.cfg.Settings.MessageBytes / 2
	n.etcd, err = etcdapi.New(etcdapi.Config{
		Listener: n.etcdLis, Listen: c.Listen, Port: n.etcdPort(),
		TLS: n.secure.tls, Authorizer: n.auth, Enrolled: n.enroller.Enrolled(), Serving: n.serving,
		Member: func() (etcdapi.Member, error) {
			m, err := n.needMember()
			if err != nil {
				return etcdapi.Member{}, err
			}
			return etcdapi.Member{Node: m.self, Address: n.addr, Keyspaces: m.keyspaces, Peers: etcdPeers{m}}, nil
		},
		Limits: etcdapi.Limits{
			Connections: n.files.etcd, MoreConnections: n.files.remedy, Calls: n.memory.calls,
			MessageBytes: min(n.memory.etcdMessages, mostMessages), BodyBytes: min(n.memory.etcdBodies, mostMessages),
			DecodedBytes: n.memory.etcdDecoded, UnreadBytes: n.memory.etcdUnread,
		},
		Traffic: n.traffic,
		Health:  n.etcdHealth, Livez: n.livez, Readyz: n.readyz, Logger: n.log.With("listener", "etcd"), Registerer: n.reg,
		Gatherer: n.reg,
	})
	return err
}

// etcdPort describes the etcd port for MemberList, or returns nil if there is none. If the port is bound to all interfaces and has
// no advertised address of its own, its host is that of the node's advertised address.
func (n *Node) etcdPort() *pb.EtcdPort {
	if n.etcdLis == nil {
		return nil
	}
	host, port, _ := net.SplitHostPort(n.EtcdAddr())
	if configured, _, err := net.SplitHostPort(n.cfg.Etcd.Listen); err == nil {
		host = configured // a certificate is more likely to have the name than the IP address
	}
	if unspecified(host) {
		host, _, _ = net.SplitHostPort(n.addr)
	}
	mode := n.secure.tls.Mode()
	return &pb.EtcdPort{
		Address: cmp.Or(n.cfg.Etcd.Advertise, net.JoinHostPort(host, port)), Advertised: n.cfg.Etcd.Advertise != "",
		Keyspace: n.cfg.Etcd.Keyspace, Tls: mode != nodetls.Off, Plain: mode != nodetls.Require,
	}
}

// etcdPeers implements etcdapi.Peers.
type etcdPeers struct{ m *member }

func (p etcdPeers) Addresses() map[base.StoreID]string { return p.m.addresses.All() }

// EtcdPort takes the meta leader's word for a node that shares no shard with this one, so that a member list connects no strangers.
func (p etcdPeers) EtcdPort(ctx context.Context, id base.StoreID) (*pb.EtcdPort, error) {
	m := p.m
	if reported := m.reporter.Member(id).GetEtcdPort(); len(reported) > 0 && !slices.Contains(m.store.PeerStores(), id) {
		port := new(pb.EtcdPort)
		return port, proto.Unmarshal(reported, port)
	}
	resp, err := m.peers.Internal(id).Ping(ctx, &pb.PingRequest{ClusterId: m.cluster[:]})
	return resp.GetEtcd(), err
}

// EtcdAddr returns the bound address of the etcd port, host:port, or "" if there is none.
func (n *Node) EtcdAddr() string { return boundAddr(n.etcdLis) }
