package pki_test

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"math/big"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
)

func TestWhatIsWrongWithACertificateIsSaid(t *testing.T) {
	ca, other := pkitest.New(t, base.ClusterID{}), pkitest.New(t, base.ClusterID{})
	node, open, swapped := ca.Node(3, "db3.example.com"), ca.Node(3), ca.Client("shop")
	if err := os.Chmod(open.Key, 0o644); err != nil {
		t.Fatal(err)
	}
	copyFile(t, swapped.Key, node.Key)
	old := ca.Issue(pki.Request{Identity: pki.Identity{Node: 3}, From: time.Now().Add(-48 * time.Hour), TTL: time.Hour})
	soon := ca.Issue(pki.Request{Identity: pki.Identity{Node: 3}, TTL: 48 * time.Hour})
	for _, c := range []struct {
		name, file, ca string
		problem, note  string // empty: none
	}{
		{"good", node.Cert, ca.File, "", ""},
		{"the CA", ca.File, "", "", ""},
		{"a key", node.Key, "", "", ""},
		{"not checked", node.Cert, "", "", "no CA file was given"},
		{"expires soon", soon.Cert, ca.File, "", "`shardctl certs node 3 --renew`"},
		{"expired", old.Cert, ca.File, "it expired on", ""},
		{"of another CA", node.Cert, other.File, "nodes and clients that trust", ""},
		{"key of another", swapped.Cert, ca.File, "the private key does not match", ""},
		{"open key beside it", open.Cert, ca.File, "every user on this machine can read the private key", ""},
		{"open key", open.Key, "", "every user on this machine can read the private key", ""},
		{"for servers only", oneEnded(t, ca).Cert, ca.File, "is missing a required value: serverAuth", "expires soon"},
	} {
		t.Run(c.name, func(t *testing.T) {
			all, err := pki.Describe(c.file, c.ca, time.Now())
			if err != nil || len(all) != 1 {
				t.Fatal(all, err)
			}
			for _, got := range []struct {
				what  string
				lines []string
				want  string
			}{{"problems", all[0].Problems, c.problem}, {"notes", all[0].Notes, c.note}} {
				if (got.want == "") != (len(got.lines) == 0) || !strings.Contains(strings.Join(got.lines, "\n"), got.want) {
					t.Errorf("%s: %q, want %q", got.what, got.lines, got.want)
				}
			}
			for _, f := range all[0].Fields {
				if f.Name == "" || f.Value == "" || f.Why == "" {
					t.Errorf("field without a text: %+v", f)
				}
			}
		})
	}
}

// Hazard: `shardctl certs show` passes a certificate that a node or a handshake refuses, or the other way round.
func TestDescribeAndLoadAgree(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	newKey := func(curve elliptic.Curve) *ecdsa.PrivateKey {
		k, err := ecdsa.GenerateKey(curve, rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		return k
	}
	const day = 24 * time.Hour
	newCA := func(name string, parent *pki.Pair, lifetime time.Duration, uses ...x509.ExtKeyUsage) *pki.Pair {
		p := &pki.Pair{Key: newKey(elliptic.P256()), Cert: &x509.Certificate{
			SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name}, IsCA: true, BasicConstraintsValid: true,
			NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(lifetime), ExtKeyUsage: uses,
		}}
		parent = cmp.Or(parent, p)
		der, err := x509.CreateCertificate(rand.Reader, p.Cert, parent.Cert, p.Key.Public(), parent.Key)
		if err == nil {
			p.Cert, err = x509.ParseCertificate(der)
		}
		if err != nil {
			t.Fatal(err)
		}
		return p
	}
	// below returns the files of a node whose certificate an intermediate CA has signed, with that CA first in the file.
	below := func(lifetime time.Duration, uses ...x509.ExtKeyUsage) pki.Files {
		root := newCA("root", nil, 2000*day)
		middle := newCA("middle", root, lifetime, uses...)
		f := ca.Node(3)
		f.CA = writeText(t, "root.crt", string(root.CertPEM()))
		var der []byte
		certs, err := pki.ReadCerts(f.Cert)
		if err == nil {
			der, err = x509.CreateCertificate(rand.Reader, certs[0], middle.Cert, certs[0].PublicKey, middle.Key)
		}
		if err == nil {
			err = os.WriteFile(f.Cert, append(middle.CertPEM(), asPEM("CERTIFICATE", der)...), 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
		return f
	}
	for name, c := range map[string]struct {
		files         pki.Files
		problem, note string
	}{
		"intermediate first":            {files: below(1000 * day)},
		"intermediate ends first":       {files: below(100 * day), note: "when a CA in its chain expires"},
		"intermediate for clients only": {files: below(1000*day, x509.ExtKeyUsageClientAuth), problem: "incompatible key usage"},
		"P-224": {
			files: ca.Issue(pki.Request{Identity: pki.Identity{Node: 3}, Key: newKey(elliptic.P224())}), problem: "TLS 1.3 cannot use",
		},
	} {
		all, err := pki.Describe(c.files.Cert, c.files.CA, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		var problems, notes string
		for _, d := range all {
			problems, notes = problems+strings.Join(d.Problems, ""), notes+strings.Join(d.Notes, "")
		}
		if (problems == "") != (c.problem == "") || !strings.Contains(problems, c.problem) || !strings.Contains(notes, c.note) {
			t.Errorf("%s: problems %q, notes %q", name, problems, notes)
		}
		if _, err := pki.Load(c.files, pki.Options{Node: true}); (err == nil) != (c.problem == "") {
			t.Errorf("%s: a node loads it with %v", name, err)
		}
	}
}
