package programs

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/testutil"
)

// tenant is a control plane as Kamaji makes it. Its user, its role, its certificate and its prefix all have its name.
type tenant struct {
	*apiServer
	name    string
	own     pki.Files // the API server's certificate
	etcdctl tool      // with that certificate
}

func tenantPrefix(name string) string { return "/" + name + "/" }

func (x tenant) secretKey() string { return tenantPrefix(x.name) + "secrets/shop/owner" }

// Kamaji itself needs a Kubernetes cluster that runs containers, so etcdctl makes its calls.
func TestThreeAPIServersShareAKeyspaceAsTenantsOfKamaji(t *testing.T) {
	need(t, "kube-apiserver", "kubectl", "etcdctl")
	c := startSecureCluster(t, slices.Repeat([]string{"shared"}, nodes)...)
	endpoints := urls("https", c.EtcdAddrs())
	enableAuth(secureEtcdctl(t, endpoints, c.ca.Client("admin")))
	// Neither Kamaji nor a tenant is in the access document. They are only users of the keyspace.
	root := secureEtcdctl(t, endpoints, c.issueByCommonName("root"))

	// One name begins with another, so a range that ends too late would reach the neighbour.
	var tenants []tenant
	for _, name := range []string{"blue", "blue2", "green"} {
		addTenant(root, name)
		own := c.issueByCommonName(name)
		s := startAPIServer(t, c.Cluster, name, endpoints, own, "--etcd-prefix", "/"+name, "--etcd-compaction-interval", "0")
		tenants = append(tenants, tenant{s, name, own, secureEtcdctl(t, endpoints, own)})
	}
	for _, x := range tenants {
		x.awaitReady()
		x.apply(manifest("Namespace", "shop", 0))
	}

	c.SplitKeyspace(c.db, "shared", 4)
	churn := c.StartChurn(c.db, "shared", calm)
	round := 0
	churn.During(func() {
		round++
		for _, x := range tenants {
			x.writeSecret(round)
		}
		for i, x := range tenants {
			x.checkSecret(round)
			x.etcdctl.refuse("permission denied", "get", tenants[(i+1)%len(tenants)].secretKey())
		}
	})
	finish(t, c.Cluster, churn, "shared")
	for _, x := range tenants {
		x.checkCaches()
		for _, endpoint := range endpoints {
			x.checkConfined(secureEtcdctl(t, []string{endpoint}, x.own), tenants)
		}
	}
	secureEtcdctl(t, endpoints, c.issueByCommonName("stranger")).refuse("permission denied", "get", tenants[0].secretKey())

	gone := tenants[0]
	gone.Kill()
	removeTenant(root, gone.name)
	gone.etcdctl.refuse("permission denied", "put", gone.secretKey(), "back")
	root.expect("", "get", tenantPrefix(gone.name), "--prefix", "--keys-only")
	for _, x := range tenants[1:] {
		x.checkSecret(round)
		x.writeSecret(round + 1)
		x.checkSecret(round + 1)
		x.checkCaches()
	}
}

// enableAuth makes the calls with which Kamaji's Helm chart prepares a new etcd. In a keyspace, they need an admin.
func enableAuth(admin tool) {
	admin.t.Helper()
	admin.run("member", "list")
	admin.run("user", "add", "root", "--no-password")
	admin.run("role", "add", "root")
	admin.run("user", "grant-role", "root", "root")
	admin.run("auth", "enable")
}

// addTenant makes the calls of Kamaji's etcd driver, which creates a user or a role only after the error that it is missing.
func addTenant(root tool, name string) {
	root.t.Helper()
	if status := root.run("auth", "status"); !strings.Contains(status, "Authentication Status: true") {
		root.t.Fatalf("etcdctl auth status printed %q", status)
	}
	root.refuse("etcdserver: user name not found", "user", "get", name)
	root.run("user", "add", name, "--no-password")
	root.refuse("etcdserver: role name not found", "role", "get", name)
	root.run("role", "add", name)
	root.run("role", "grant-permission", name, "readwrite", tenantPrefix(name), "--prefix")
	root.run("user", "grant-role", name, name)
	root.expect(fmt.Sprintf("User: %s\nRoles: %[1]s", name), "user", "get", name)
}

func removeTenant(root tool, name string) {
	root.t.Helper()
	root.run("role", "delete", name)
	root.run("del", tenantPrefix(name), "--prefix")
	root.run("user", "delete", name)
}

// issueByCommonName returns a certificate like those that Kamaji signs with the key of the datastore's CA. It has an RSA key, and
// only its common name says whose it is.
func (c *secureCluster) issueByCommonName(name string) pki.Files {
	t := c.t
	t.Helper()
	key := testutil.Result(rsa.GenerateKey(rand.Reader, 2048))(t)
	der := testutil.Result(x509.CreateCertificate(rand.Reader, &x509.Certificate{
		Subject:   pkix.Name{CommonName: name, Organization: []string{"system:masters"}},
		NotBefore: c.ca.Pair.Cert.NotBefore, NotAfter: time.Now().Add(24 * time.Hour),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}, c.ca.Pair.Cert, key.Public(), c.ca.Pair.Key))(t)
	pair := pki.Pair{Cert: testutil.Result(x509.ParseCertificate(der))(t), Key: key}
	stem := filepath.Join(c.Dir, name)
	return pki.Files{
		CA:   c.ca.File,
		Cert: testutil.WriteFile(t, stem+".crt", string(pair.CertPEM())),
		Key:  testutil.WriteFile(t, stem+".key", string(testutil.Result(pair.KeyPEM())(t))),
	}
}

// writeSecret gives the same Secret another value in each tenant.
func (x tenant) writeSecret(round int) {
	x.t.Helper()
	x.apply(fmt.Sprintf(`{"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "owner", "annotations": {"n": "%s-%d"}}}`, x.name, round))
}

// checkSecret lists the Secrets of all namespaces, which the API server does from its watch cache.
func (x tenant) checkSecret(round int) {
	x.t.Helper()
	x.kubectl.expect(fmt.Sprintf("%s-%d", x.name, round), "get", "secrets", "--all-namespaces", "-o", "jsonpath={.items[*].metadata.annotations.n}")
}

// checkConfined requires that ctl reaches the tenant's own keys, and no others.
func (x tenant) checkConfined(ctl tool, all []tenant) {
	x.t.Helper()
	const denied = "permission denied"
	ctl.expect(x.secretKey(), "get", x.secretKey(), "--keys-only")
	for _, other := range all {
		if other.name == x.name {
			continue
		}
		key := other.secretKey()
		ctl.refuse(denied, "get", key)
		ctl.refuse(denied, "get", key, "--consistency", "s")
		ctl.refuse(denied, "get", tenantPrefix(other.name), "--prefix", "--count-only", "-w", "fields")
		ctl.refuse(denied, "watch", key, "--rev", "1")
		ctl.refuse(denied, "put", key, "taken")
		ctl.refuse(denied, "del", key)
		ctl.refuse(denied, "user", "grant-role", x.name, other.name)
		if out, err := ctl.settle(fmt.Sprintf("version(%q) > \"0\"\n\n\n\n", key), "txn"); err == nil || !strings.Contains(err.Error(), denied) {
			x.t.Fatalf("a comparison of %s by %s printed %q and returned %v", key, x.name, out, err)
		}
	}
	ctl.refuse(denied, "get", "/", "--prefix")
	ctl.refuse(denied, "get", tenantPrefix(x.name), "--from-key")
	ctl.refuse(denied, "snapshot", "save", filepath.Join(x.t.TempDir(), "all.db"))
}
