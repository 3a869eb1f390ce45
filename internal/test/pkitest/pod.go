package pkitest

import (
	"crypto/rand"
	"crypto/x509"
	"net/url"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
)

// NewForAnyCluster is New for a CA whose certificate names no cluster, like those of cert-manager.
func NewForAnyCluster(t testing.TB) *CA {
	t.Helper()
	ca := New(t, base.ClusterID{})
	c := ca.Pair.Cert
	c.URIs = nil
	var err error
	if c.Raw, err = x509.CreateCertificate(rand.Reader, c, c, c.PublicKey, ca.Pair.Key); err != nil {
		t.Fatal(err)
	}
	write(t, ca.File, ca.Pair.CertPEM())
	return ca
}

// Requested returns the files of a certificate in the shape of those that cert-manager's CA issuer gives to its csi-driver. It has no
// subject, and is valid from this second on.
func (ca *CA) Requested(uri string, uses []x509.ExtKeyUsage, hosts ...string) (pki.Files, error) {
	pair, err := ca.Pair.Issue(pki.Request{Identity: pki.Identity{Cluster: ca.Cluster, Principal: "only for its key and serial number"}})
	if err != nil {
		return pki.Files{}, err
	}
	name, err := url.ParseRequestURI(uri)
	if err != nil {
		return pki.Files{}, err
	}
	pair.Cert.Raw, err = x509.CreateCertificate(rand.Reader, &x509.Certificate{
		SerialNumber: pair.Cert.SerialNumber, NotBefore: time.Now(), NotAfter: time.Now().Add(90 * 24 * time.Hour), BasicConstraintsValid: true,
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: uses, URIs: []*url.URL{name}, DNSNames: hosts,
	}, ca.Pair.Cert, pair.Key.Public(), ca.Pair.Key)
	if err != nil {
		return pki.Files{}, err
	}
	return ca.files(pair), nil
}

// Pod returns the files of a StatefulSet's pod.
func (ca *CA) Pod(name string) pki.Files {
	ca.t.Helper()
	f, err := ca.Requested("shardd://"+ca.Cluster.String()+"/pod/"+name, []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth})
	if err != nil {
		ca.t.Fatal(err)
	}
	return f
}
