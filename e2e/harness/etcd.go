package harness

import (
	"strings"
	"testing"
)

// ServeEtcd gives node i an etcd port from its next start on. The port is bound to the keyspace, unless that is "".
func (c *Cluster) ServeEtcd(i int, keyspace string) {
	c.t.Helper()
	n := c.Nodes[i]
	n.Etcd = FreePorts(c.t, 1)[0]
	n.Args = append(n.Args, "--etcd-listen", n.Etcd)
	if keyspace != "" {
		n.Args = append(n.Args, "--etcd-keyspace", keyspace)
	}
}

// EtcdAddrs returns the addresses of all etcd ports, as host:port.
func (c *Cluster) EtcdAddrs() []string {
	var addrs []string
	for _, n := range c.Nodes {
		if n.Etcd != "" {
			addrs = append(addrs, n.Etcd)
		}
	}
	return addrs
}

// MustCtl runs shardctl with a long timeout and returns its output. The test fails if the command does.
func (c *Cluster) MustCtl(args ...string) string {
	c.t.Helper()
	out, stderr, code := c.Ctl(append(args, "--timeout", Patience.String())...)
	if code != 0 {
		c.t.Fatalf("shardctl %s: exit code %d\n%s%s", strings.Join(args, " "), code, out, stderr)
	}
	return strings.TrimSpace(out)
}

// StartKeyspace starts a cluster whose etcd ports all serve one new keyspace. Each node also gets the flags.
func StartKeyspace(t testing.TB, bin Binaries, nodes int, keyspace string, flags ...string) *Cluster {
	t.Helper()
	c := New(t, bin, nodes)
	for i, n := range c.Nodes {
		n.Args = append(n.Args, flags...)
		c.ServeEtcd(i, keyspace)
	}
	c.StartAll()
	c.Init(nil)
	c.MustCtl("keyspace", "create", keyspace)
	return c
}
