package e2e

import (
	"context"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
)

// A cluster that speaks plain moves to TLS by two rolling restarts, with its clients in between, and its certificates are
// renewed while it runs. No operation fails.
func TestAClusterMovesToTLSUnderLoad(t *testing.T) {
	parallel(t)
	const shards = 6
	c := harness.New(t, binaries(t), 3)
	c.StartAll()
	c.Init(workload.Splits(shards))
	var cluster base.ClusterID
	c.Until("cluster id", func(ctx context.Context) error {
		st, err := c.Admin.ClusterStatus(ctx)
		cluster, _ = base.ParseClusterID(st.GetClusterId())
		return err
	})
	ca := pkitest.New(t, cluster)
	l := newRegisters(t, c.DB(client.WithTimeout(20*time.Second)), shards, 3)
	files := make([]pki.Files, len(c.Nodes))
	restart := func(what string, i int, more ...string) {
		t.Helper()
		if code, err := c.Nodes[i].Proc.Stop(harness.WaitTimeout); err != nil || code != 0 {
			t.Fatalf("%s: node %d ended with %d, %v", what, i, code, err)
		}
		f := files[i]
		c.Nodes[i].Args = append([]string{"--tls-cert", f.Cert, "--tls-key", f.Key, "--tls-ca", f.CA}, more...)
		c.Start(i)
		c.WaitHealthy()
		l.WaitWrites(what)
	}
	stop := l.Run(1)
	l.WaitWrites("without TLS")
	for i := range c.Nodes {
		files[i] = ca.Node(base.StoreID(c.ID(i)))
		restart("with a node that takes both", i, "--tls-mode", "accept")
	}
	stop()
	l.Judge(1)

	ops := ca.Client("ops")
	flags := []string{"--tls-ca", ops.CA, "--tls-cert", ops.Cert, "--tls-key", ops.Key}
	secure, err := admin.Open(c.Addrs(), admin.WithTLS(ops.CA, ops.Cert, ops.Key))
	if err != nil {
		t.Fatal(err)
	}
	_ = c.Admin.Close()
	c.Admin = secure
	l.DBs = []*client.DB{c.DB(client.WithTimeout(20*time.Second), client.WithTLS(ops.CA, ops.Cert, ops.Key))}
	stop = l.Run(2)
	l.WaitWrites("of a client with TLS")
	c.Until("access document", func(ctx context.Context) error {
		_, err := secure.ApplyAccess(ctx, "principals: [{name: ops, grants: [{admin: true}]}]", 0)
		return err
	})
	for i := range c.Nodes {
		restart("with a node that takes only TLS", i)
	}
	for i, f := range files { // nobody restarts for this
		next := ca.Node(base.StoreID(c.ID(i)))
		for from, to := range map[string]string{next.Cert: f.Cert, next.Key: f.Key} {
			if err := os.Rename(from, to); err != nil {
				t.Fatal(err)
			}
		}
	}
	l.WaitWrites("with renewed certificates")
	stop()
	t.Logf("%d operations", l.Judge(2))
	if failed := l.Counts().Errors; len(failed) > 0 {
		t.Errorf("operations have failed: %v", failed)
	}
	c.Verify()

	if out, errOut, code := c.Ctl(append([]string{"status"}, flags...)...); code != 0 || !strings.Contains(out, "require on all nodes") {
		t.Errorf("status: %d\n%s%s", code, out, errOut)
	}
	if _, errOut, code := c.Ctl("status"); code != 7 || !strings.Contains(errOut, "the node takes only TLS connections") {
		t.Errorf("status without TLS: %d\n%s", code, errOut)
	}
	began := time.Now()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	if db, err := client.Open(ctx, c.Addrs()); err == nil {
		_ = db.Close()
		t.Error("a client without TLS is let in")
	} else if !strings.Contains(err.Error(), "client.WithTLS") || time.Since(began) > harness.WaitTimeout/2 {
		t.Errorf("a client without TLS is told after %s: %v", time.Since(began), err)
	}
}
