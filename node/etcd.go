package node

import (
	"fmt"
	"net"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/etcdapi"
	"github.com/shardd/shardd/node/internal/keyspace"
)

// Etcd configures the port that serves etcd's v3 API. The zero value opens no port.
type Etcd struct {
	// Listen is the host:port of the port. Port 0 picks a free port, which Node.EtcdAddr returns.
	Listen string
	// Listener replaces Listen in tests. The node closes the listener.
	Listener net.Listener
	// Keyspace binds the port to one keyspace. Default: the host name or the credentials of a caller choose the keyspace.
	Keyspace string
}

// openEtcd binds the etcd port, if there is one.
func (n *Node) openEtcd() (err error) {
	c := n.cfg.Etcd
	if n.etcdLis == nil && c.Listen != "" {
		if n.etcdLis, err = net.Listen("tcp", c.Listen); err != nil {
			return fmt.Errorf("listen on etcd address %s: %w", c.Listen, err)
		}
	}
	if n.etcdLis == nil {
		return nil
	}
	n.etcd = etcdapi.New(etcdapi.Config{
		Keyspace: c.Keyspace,
		Member: func() (base.StoreID, *keyspace.Service, error) {
			m, err := n.needMember()
			if err != nil {
				return 0, nil, err
			}
			return m.self, m.keyspaces, nil
		},
	})
	return nil
}

// EtcdAddr returns the bound address of the etcd port, host:port, or "" if there is none.
func (n *Node) EtcdAddr() string {
	if n.etcdLis == nil {
		return ""
	}
	return n.etcdLis.Addr().String()
}
