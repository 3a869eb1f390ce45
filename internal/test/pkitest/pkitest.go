// Package pkitest creates certificates for tests: a CA in a temporary directory, and certificates signed by it.
package pkitest

import (
	"crypto/rand"
	"crypto/x509"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
)

// CA signs for one test.
type CA struct {
	Cluster base.ClusterID
	File    string // its certificate
	Pair    *pki.Pair
	t       testing.TB
	n       int
}

// New makes the CA of a cluster; a zero one stands for a new id.
func New(t testing.TB, cluster base.ClusterID) *CA {
	t.Helper()
	pair, err := pki.NewCA(pki.Request{Identity: pki.Identity{Cluster: cluster}})
	if err != nil {
		t.Fatal(err)
	}
	id, err := pki.IdentityOf(pair.Cert)
	if err != nil {
		t.Fatal(err)
	}
	ca := &CA{Cluster: id.Cluster, File: filepath.Join(t.TempDir(), "ca.crt"), Pair: pair, t: t}
	write(t, ca.File, pair.CertPEM())
	return ca
}

// Node returns the files of a node, with the names by which browsers and curl reach it.
func (ca *CA) Node(id base.StoreID, hosts ...string) pki.Files {
	ca.t.Helper()
	return ca.Issue(pki.Request{Identity: pki.Identity{Node: id}, Hosts: hosts})
}

// Client returns the files of a principal.
func (ca *CA) Client(name string) pki.Files {
	ca.t.Helper()
	return ca.Issue(pki.Request{Identity: pki.Identity{Principal: name}})
}

// Issue returns the files of any certificate, each time new ones.
func (ca *CA) Issue(r pki.Request) pki.Files {
	ca.t.Helper()
	pair, err := ca.Pair.Issue(r)
	if err != nil {
		ca.t.Fatal(err)
	}
	return ca.files(pair)
}

// Nameless returns the files of a client certificate that has neither a URI nor a common name.
func (ca *CA) Nameless() pki.Files {
	ca.t.Helper()
	pair, err := ca.Pair.Issue(pki.Request{Identity: pki.Identity{Principal: "nameless"}})
	if err != nil {
		ca.t.Fatal(err)
	}
	c := pair.Cert
	c.RawSubject, c.Subject.CommonName, c.URIs = nil, "", nil
	c.Raw, err = x509.CreateCertificate(rand.Reader, c, ca.Pair.Cert, c.PublicKey, ca.Pair.Key)
	if err != nil {
		ca.t.Fatal(err)
	}
	return ca.files(pair)
}

func (ca *CA) files(pair *pki.Pair) pki.Files {
	ca.t.Helper()
	key, err := pair.KeyPEM()
	if err != nil {
		ca.t.Fatal(err)
	}
	ca.n++
	stem := filepath.Join(filepath.Dir(ca.File), strconv.Itoa(ca.n))
	f := pki.Files{Cert: stem + ".crt", Key: stem + ".key", CA: ca.File}
	write(ca.t, f.Cert, pair.CertPEM())
	write(ca.t, f.Key, key)
	return f
}

func write(t testing.TB, name string, text []byte) {
	t.Helper()
	if err := os.WriteFile(name, text, 0o600); err != nil {
		t.Fatal(err)
	}
}
