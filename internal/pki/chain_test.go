package pki_test

import (
	"crypto/x509"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
)

// described returns the problems and the notes of all certificates in a file.
func described(t *testing.T, f pki.Files) (problems, notes string) {
	t.Helper()
	all, err := pki.Describe(f.Cert, f.CA, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range all {
		problems, notes = problems+strings.Join(d.Problems, "\n"), notes+strings.Join(d.Notes, "\n")
	}
	return problems, notes
}

func TestARefusalNamesTheCertificateAtFault(t *testing.T) {
	type cert = *x509.Certificate
	past, future := time.Now().Add(-time.Hour), time.Now().Add(time.Hour)
	appendTo := func(file, text string) {
		if err := os.WriteFile(file, []byte(testutil.ReadFile(t, file)+text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	good := func() pki.Files { return pkitest.Foreign(t, func(_, _, _ cert) {}) }

	oldRoot := pkitest.Foreign(t, func(root, _, _ cert) { root.NotAfter = past })
	appendTo(oldRoot.CA, testutil.ReadFile(t, pkitest.New(t, base.ClusterID{}).File))
	alone := good()
	first, _, _ := strings.Cut(testutil.ReadFile(t, alone.Cert), "-----\n-----")
	alone.Cert = writeText(t, "alone.crt", first+"-----\n")
	unneeded := good()
	appendTo(unneeded.Cert, testutil.ReadFile(t, pkitest.Foreign(t, func(root, _, _ cert) { root.NotAfter = past }).CA))

	const middle = `the intermediate CA "middle" `
	for _, c := range []struct {
		want  string // "": the chain is accepted
		files pki.Files
	}{
		{"", good()},
		{"", unneeded},
		{middle + "has an incompatible key usage: it allows serverAuth", pkitest.Foreign(t, func(_, middle, _ cert) {
			middle.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}
		})},
		{`the CA "root" has an incompatible key usage`, pkitest.Foreign(t, func(root, _, _ cert) {
			root.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
		})},
		{middle + "expired on", pkitest.Foreign(t, func(_, middle, _ cert) { middle.NotAfter = past })},
		{middle + "expired on", pkitest.Foreign(t, func(_, middle, node cert) { middle.NotAfter, node.NotAfter = past, past })},
		{middle + "expired on", pkitest.Foreign(t, func(_, middle, node cert) { middle.NotAfter, node.IsCA = past, true })},
		{middle + "is valid only from", pkitest.Foreign(t, func(_, middle, _ cert) { middle.NotBefore = future })},
		{middle + "has name constraints", pkitest.Foreign(t, func(_, middle, node cert) {
			middle.PermittedDNSDomains, node.DNSNames = []string{"example.org"}, []string{"db.example.com"}
		})},
		{`the CA "root" allows 0 intermediate CAs`, pkitest.Foreign(t, func(root, _, _ cert) { root.MaxPathLenZero = true })},
		{`the CA "root" expired on`, oldRoot},
		{`"node" is signed by "CN=middle"`, alone},
	} {
		_, err := pki.Load(c.files, pki.Options{Node: true})
		problems, _ := described(t, c.files)
		if (err == nil) != (c.want == "") || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("a node says %v, want %q", err, c.want)
		}
		if (problems == "") != (c.want == "") || !strings.Contains(problems, c.want) {
			t.Errorf("the problems are %q, want %q", problems, c.want)
		}
	}
}

func TestACertificateThatEndsWithItsCAIsNotRenewedFirst(t *testing.T) {
	soon := time.Now().Add(48 * time.Hour)
	_, notes := described(t, pkitest.Foreign(t, func(root, _, node *x509.Certificate) { root.NotAfter, node.NotAfter = soon, soon }))
	if !strings.Contains(notes, `the CA "root" in `) || strings.Contains(notes, "certs node") {
		t.Errorf("the notes are %q", notes)
	}
}
