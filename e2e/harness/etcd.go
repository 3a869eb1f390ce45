package harness

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/base"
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
	out, stderr, code := c.Ctl(append(args, "--timeout", WaitTimeout.String())...)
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

// PrefixOfRows returns the prefix of the rows of a keyspace, which ends with a random id. The letter of a table follows it.
func PrefixOfRows(ctx context.Context, db *client.DB, keyspace string) ([]byte, error) {
	prefix := base.KeyspacePrefix(keyspace)
	for row, err := range db.Prefix(prefix).Scan(ctx, client.KeysOnly(), client.Limit(1)) {
		if err != nil {
			return nil, err
		}
		return bytes.Clone(row.Key[:len(prefix)+len("01234567/")]), nil
	}
	return nil, fmt.Errorf("keyspace %s has no rows", keyspace)
}

// SplitTables puts the current rows of a new keyspace into another shard than its head, so that the keyspace gets a log. t may be a
// subtest of the cluster's test.
func (c *Cluster) SplitTables(t testing.TB, keyspace string) {
	t.Helper()
	err := workload.Until(t.Context(), WaitTimeout, func(ctx context.Context) error {
		db, err := client.Open(ctx, c.Addrs())
		if err != nil {
			return err
		}
		defer db.Close()
		prefix, err := PrefixOfRows(ctx, db, keyspace)
		if err != nil {
			return err
		}
		job, err := c.Begin(ctx, Split(0, append(prefix, 'v')))
		if err == nil {
			_, err = c.Await(t.Context(), job, WaitTimeout)
		}
		return err
	})
	if err != nil {
		t.Fatalf("split keyspace %s: %v", keyspace, err)
	}
}
