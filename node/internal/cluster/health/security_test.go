package health

import (
	"crypto/x509"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
)

func loadNode(t *testing.T, f pki.Files) *pki.Credentials {
	t.Helper()
	own, err := pki.Load(f, pki.Options{Node: true})
	if err != nil {
		t.Fatal(err)
	}
	return own
}

func TestTheCheckNamesTheCAThatExpires(t *testing.T) {
	type cert = *x509.Certificate
	now := time.Now()
	soon := now.Add(72 * time.Hour)
	for _, c := range []struct {
		name, advice string
		change       func(root, middle, node cert)
	}{
		{`the CA "root" in `, "CA file of all nodes", func(root, _, _ cert) { root.NotAfter = soon }},
		{`the intermediate CA "middle" in `, "have your PKI renew that CA", func(_, middle, _ cert) { middle.NotAfter = soon }},
		// A certificate that is renewed every day does not hide its CA until the last day.
		{`the CA "root" in `, "CA file of all nodes", func(root, _, node cert) {
			root.NotAfter, node.NotBefore, node.NotAfter = soon, now.Add(-time.Hour), now.Add(24*time.Hour)
		}},
	} {
		own := loadNode(t, pkitest.Foreign(t, c.change))
		r := Certificate(own)
		if r.OK || !strings.HasPrefix(r.Detail, c.name) || !strings.Contains(r.Detail, c.advice) || strings.Contains(r.Detail, "certs node") {
			t.Errorf("got %+v, want %q and %q", r, c.name, c.advice)
		}
		if detail, _, _ := CertificateExpiry(own, soon.Add(time.Hour)); !strings.Contains(detail, "has expired") {
			t.Errorf("after the expiry: %s", detail)
		}
	}
}

func TestFollowingTheAdviceForAnExpiringCAHelps(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	renewCA := func(r pki.Request) {
		t.Helper()
		var text []byte
		var err error
		if r.From.IsZero() {
			text = ca.Pair.CertPEM()
		}
		r.Identity.Cluster = ca.Cluster
		if ca.Pair, err = pki.NewCA(r); err == nil {
			err = os.WriteFile(ca.File, append(text, ca.Pair.CertPEM()...), 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	renewCA(pki.Request{From: time.Now().Add(72*time.Hour - pki.CATTL)})
	own := loadNode(t, ca.Node(3)) // the certificate is new, and ends with the CA
	if r := Certificate(own); r.OK || !strings.Contains(r.Detail, "`shardctl certs ca --renew`") || strings.Contains(r.Detail, "certs node") {
		t.Errorf("with the old CA: %+v", r)
	}
	renewCA(pki.Request{})
	if r := Certificate(own); r.OK || !strings.Contains(r.Detail, "`shardctl certs node 3 --renew`") {
		t.Errorf("with both CAs: %+v", r)
	}
	if r := Certificate(loadNode(t, ca.Node(3))); !r.OK {
		t.Errorf("with a certificate from the new CA: %+v", r)
	}
}
