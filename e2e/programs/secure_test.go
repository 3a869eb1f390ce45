package programs

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
)

// secureCluster is a cluster with mutual TLS and a directory for backups. The test acts as the principal "admin".
type secureCluster struct {
	*harness.Cluster
	t  *testing.T
	ca *pkitest.CA
	db *client.DB
}

// startSecureCluster starts one node for each of the names, with an etcd port that is bound to that keyspace. Equal names must be
// adjacent.
func startSecureCluster(t *testing.T, keyspaces ...string) *secureCluster {
	t.Helper()
	return startSecureClusterWith(t, nil, keyspaces...)
}

// startSecureClusterWith also gives each node some flags.
func startSecureClusterWith(t *testing.T, flags []string, keyspaces ...string) *secureCluster {
	t.Helper()
	c := &secureCluster{Cluster: harness.New(t, harness.Built(), len(keyspaces)), t: t, ca: pkitest.New(t, base.ClusterID{})}
	tlsFlags := func(f pki.Files) []string {
		return []string{"--tls-ca", f.CA, "--tls-cert", f.Cert, "--tls-key", f.Key}
	}
	backups := filepath.Join(c.Dir, "backups")
	testutil.Must(t, os.Mkdir(backups, 0o755))
	for i, n := range c.Nodes {
		n.Args = slices.Concat(smallNode, flags, tlsFlags(c.ca.Node(base.StoreID(i+1), "127.0.0.1")), []string{"--backup-dir", backups})
		c.ServeEtcd(i, keyspaces[i])
	}
	operator := c.ca.Client("admin")
	secure, err := admin.Open(c.Addrs(), admin.WithTLS(operator.CA, operator.Cert, operator.Key))
	testutil.Must(t, err)
	testutil.Must(t, c.Admin.Close())
	c.Admin, c.CtlFlags = secure, tlsFlags(operator)
	c.StartAll()
	c.Init(nil)
	for _, name := range slices.Compact(keyspaces) {
		c.MustCtl("keyspace", "create", name)
	}
	c.db = c.DB(client.WithTLS(operator.CA, operator.Cert, operator.Key))
	return c
}

// applyAccess applies an access document, and waits until every etcd port serves the reader.
func (c *secureCluster) applyAccess(document string, reader pki.Files) {
	c.t.Helper()
	c.MustCtl("access", "apply", writeFile(c.t, filepath.Join(c.Dir, "access.yaml"), document), "--yes")
	for _, endpoint := range urls("https", c.EtcdAddrs()) {
		c.Until("every node knows the grants", func(context.Context) error {
			_, err := secureEtcdctl(c.t, []string{endpoint}, reader).try("", "get", "/")
			return err
		})
	}
}

func secureEtcdctl(t *testing.T, endpoints []string, f pki.Files) tool {
	return newEtcdctl(t, endpoints, "--cacert", f.CA, "--cert", f.Cert, "--key", f.Key)
}
