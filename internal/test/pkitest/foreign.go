package pkitest

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"net/url"
	"path/filepath"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
)

// Foreign returns the files of node n3 from another PKI. The CA "root" has signed the CA "middle", which has signed the node's
// certificate. Each is valid from a year ago until in a year, unless change alters its template.
func Foreign(t testing.TB, change func(root, middle, node *x509.Certificate)) pki.Files {
	t.Helper()
	const year = 365 * 24 * time.Hour
	now := time.Now()
	template := func(name string, isCA bool) *x509.Certificate {
		return &x509.Certificate{
			Subject: pkix.Name{CommonName: name}, IsCA: isCA, BasicConstraintsValid: true, NotBefore: now.Add(-year), NotAfter: now.Add(year),
		}
	}
	root, middle, node := template("root", true), template("middle", true), template("node", false)
	node.URIs = []*url.URL{pki.Identity{Cluster: base.ClusterID{1}, Node: 3}.URI()}
	change(root, middle, node)

	var pairs []*pki.Pair
	for _, c := range []*x509.Certificate{root, middle, node} {
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		signer := &pki.Pair{Cert: c, Key: key}
		if len(pairs) > 0 {
			signer = pairs[len(pairs)-1]
		}
		der, err := x509.CreateCertificate(rand.Reader, c, signer.Cert, key.Public(), signer.Key)
		if err == nil {
			c, err = x509.ParseCertificate(der)
		}
		if err != nil {
			t.Fatal(err)
		}
		pairs = append(pairs, &pki.Pair{Cert: c, Key: key})
	}
	key, err := pairs[2].KeyPEM()
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	f := pki.Files{Cert: filepath.Join(dir, "node.crt"), Key: filepath.Join(dir, "node.key"), CA: filepath.Join(dir, "root.crt")}
	write(t, f.CA, pairs[0].CertPEM())
	write(t, f.Cert, append(pairs[2].CertPEM(), pairs[1].CertPEM()...))
	write(t, f.Key, key)
	return f
}
