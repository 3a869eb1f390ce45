package pki_test

import (
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/binary"
	"encoding/pem"
	"errors"
	"math/big"
	"net/url"
	"path/filepath"
	"strings"
	"testing"
	"time"
	"unicode/utf16"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
)

func writeText(t *testing.T, name, text string) string {
	return testutil.WriteFile(t, filepath.Join(t.TempDir(), name), text)
}

func asPEM(kind string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}

func utf16Text(order binary.AppendByteOrder, s string) string {
	out := order.AppendUint16(nil, 0xfeff)
	for _, u := range utf16.Encode([]rune(s)) {
		out = order.AppendUint16(out, u)
	}
	return string(out)
}

// TestFilesAsPeopleSaveThem: each form of the three files gives the same certificate.
func TestFilesAsPeopleSaveThem(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	files := ca.Node(3)
	der := func(s string) string {
		p, _ := pem.Decode([]byte(s))
		return string(p.Bytes)
	}
	for name, change := range map[string]func(string) string{
		"as made":              func(s string) string { return s },
		"byte order mark":      func(s string) string { return "\ufeff" + s },
		"CRLF":                 func(s string) string { return strings.ReplaceAll(s, "\n", "\r\n") },
		"no last line end":     strings.TrimSpace,
		"text above and below": func(s string) string { return "Certificate:\n    Data:\n        Version: 3\n" + s + "\nbye" },
		"DER":                  der,
		"UTF-16 LE":            func(s string) string { return utf16Text(binary.LittleEndian, s) },
		"UTF-16 BE":            func(s string) string { return utf16Text(binary.BigEndian, s) },
	} {
		t.Run(name, func(t *testing.T) {
			c, err := pki.Load(pki.Files{
				Cert: writeText(t, "node.crt", change(testutil.ReadFile(t, files.Cert))),
				Key:  writeText(t, "node.key", change(testutil.ReadFile(t, files.Key))),
				CA:   writeText(t, "ca.crt", change(testutil.ReadFile(t, files.CA))),
			}, pki.Options{Node: true})
			if err != nil {
				t.Fatal(err)
			}
			if id := c.Identity(); id != (pki.Identity{Cluster: ca.Cluster, Node: 3}) {
				t.Fatalf("%+v", id)
			}
		})
	}
	for _, lineEnd := range []string{"\n  ", `\n`, "\r"} {
		bad := writeText(t, "ca.crt", strings.ReplaceAll(testutil.ReadFile(t, files.CA), "\n", lineEnd))
		if _, err := pki.Load(pki.Files{CA: bad}, pki.Options{}); err == nil || !strings.Contains(err.Error(), "is indented, or has lost its line breaks") {
			t.Errorf("with %q between the lines: %v", lineEnd, err)
		}
	}
	t.Run("one file for all", func(t *testing.T) {
		one := writeText(t, "all.pem", testutil.ReadFile(t, files.Key)+testutil.ReadFile(t, files.CA)+testutil.ReadFile(t, files.Cert))
		c, err := pki.Load(pki.Files{Cert: one, Key: one, CA: files.CA}, pki.Options{Node: true})
		if err != nil || c.Identity().Node != 3 {
			t.Fatal(err)
		}
	})
}

func TestKeysOfOtherToolsAreRead(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	rsaKey, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	files := ca.Node(3)
	ec, err := x509.MarshalECPrivateKey(key(t, files).(*ecdsa.PrivateKey))
	if err != nil {
		t.Fatal(err)
	}
	for name, f := range map[string]pki.Files{
		"EC, with its parameters above": {Cert: files.Cert, Key: writeText(t, "a.key",
			asPEM("EC PARAMETERS", []byte{6, 8, 42, 134, 72, 206, 61, 3, 1, 7})+asPEM("EC PRIVATE KEY", ec))},
		"RSA": func() pki.Files {
			f := ca.Issue(pki.Request{Identity: pki.Identity{Node: 3}, Key: rsaKey})
			f.Key = writeText(t, "a.key", asPEM("RSA PRIVATE KEY", x509.MarshalPKCS1PrivateKey(rsaKey)))
			return f
		}(),
	} {
		f.CA = ca.File
		if _, err := pki.Load(f, pki.Options{Node: true}); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func key(t *testing.T, f pki.Files) any {
	t.Helper()
	p, _ := pem.Decode([]byte(testutil.ReadFile(t, f.Key)))
	k, err := x509.ParsePKCS8PrivateKey(p.Bytes)
	if err != nil {
		t.Fatal(err)
	}
	return k
}

func TestWrongFilesAreRefusedWithTheRemedy(t *testing.T) {
	ca, other := pkitest.New(t, base.ClusterID{}), pkitest.New(t, base.ClusterID{})
	files, client := ca.Node(3), ca.Client("shop")
	crt, keyText := testutil.ReadFile(t, files.Cert), testutil.ReadFile(t, files.Key)
	file := func(text string) string { return writeText(t, "file", text) }
	old := ca.Issue(pki.Request{Identity: pki.Identity{Node: 3}, From: time.Now().Add(-48 * time.Hour), TTL: time.Hour})
	early := ca.Issue(pki.Request{Identity: pki.Identity{Node: 3}, From: time.Now().Add(48 * time.Hour)})
	oldCA, err := pki.NewCA(pki.Request{From: time.Now().Add(-48 * time.Hour), TTL: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	oneEnd := oneEnded(t, ca)
	for _, c := range []struct {
		name  string
		files pki.Files // empty ones are those of the node
		want  string    // parts, separated by |
	}{
		{"no such file", pki.Files{Cert: "nowhere.crt"}, "nowhere.crt: no such file|`shardctl certs` makes"},
		{"a folder", pki.Files{CA: t.TempDir()}, "is a directory"},
		{"empty", pki.Files{Key: file(" \n")}, "is empty"},
		{"cut short", pki.Files{Cert: file(crt[:len(crt)/2])}, "certificate is truncated"},
		{"second CA cut short", pki.Files{CA: file(testutil.ReadFile(t, ca.File) + testutil.ReadFile(t, other.File)[:200])}, "truncated"},
		{"key cut short", pki.Files{Key: file(keyText[:len(keyText)/2])}, "private key is truncated"},
		{"damaged DER", pki.Files{Cert: file(asPEM("CERTIFICATE", []byte("x")))}, "certificate 1 cannot be read"},
		{"damaged key", pki.Files{Key: file(asPEM("PRIVATE KEY", []byte("secret")))}, "private key cannot be read"},
		{"swapped", pki.Files{Cert: files.Key, Key: files.Cert}, "holds a private key, no certificate|swapped"},
		{"key is a certificate", pki.Files{Key: files.Cert}, "holds a certificate, no private key|swapped"},
		{"key of another", pki.Files{Key: client.Key}, client.Key + ": the private key does not match|" + files.Cert},
		{"locked key", pki.Files{Key: file(asPEM("ENCRYPTED PRIVATE KEY", []byte("x")))}, "passphrase|openssl pkey -in"},
		{"locked key of old", pki.Files{Key: file("-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n" +
			"DEK-Info: AES-128-CBC,00\n\nAAAA\n-----END RSA PRIVATE KEY-----\n")}, "passphrase|openssl pkey -in"},
		{"SSH key", pki.Files{Key: file(asPEM("OPENSSH PRIVATE KEY", []byte("x")))}, "a key for SSH"},
		{"request", pki.Files{Cert: file(asPEM("CERTIFICATE REQUEST", []byte("x")))}, "a certificate signing request"},
		{"PKCS 7", pki.Files{CA: file(asPEM("PKCS7", []byte("x")))}, "PKCS #7|openssl pkcs7"},
		{"PKCS 12", pki.Files{Key: file("\x30\x12\x02\x01\x03\x30\x0d\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x01\xa0\x00")},
			"PKCS #12|openssl pkcs12"},
		{"OpenSSL's own form", pki.Files{Cert: file(asPEM("TRUSTED CERTIFICATE", []byte("x")))}, "openssl x509 -in"},
		{"other text", pki.Files{CA: file("<html>")}, "holds no certificate|want PEM"},
		{"CA file that is no CA", pki.Files{CA: client.Cert}, "the certificate of principal shop, which is not a CA|ca.crt"},
		{"expired CA", pki.Files{CA: file(string(oldCA.CertPEM()))}, "the CA expired on|--renew"},
		{"another CA", pki.Files{CA: other.File}, "no node will accept it|" + other.File},
		{"a client's", client, "is the certificate of principal shop, not of a node|`shardctl certs node`"},
		{"the CA's own", caFiles(t, ca), "CA of cluster|not of a node"},
		{"expired", old, "node n3 expired on|`shardctl certs node 3 --renew`"},
		{"not valid yet", early, "valid only from|clock"},
		{"for one end only", oneEnd, "both server and client|serverAuth and clientAuth"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := c.files
			for _, d := range []struct {
				to   *string
				from string
			}{{&f.Cert, files.Cert}, {&f.Key, files.Key}, {&f.CA, files.CA}} {
				if *d.to == "" {
					*d.to = d.from
				}
			}
			_, err := pki.Load(f, pki.Options{Node: true})
			var fe *pki.FileError
			if !errors.As(err, &fe) || fe.File == "" || fe.Cause == "" || fe.Remedy == "" {
				t.Fatalf("%#v", err)
			}
			for part := range strings.SplitSeq(c.want, "|") {
				if !strings.Contains(err.Error(), part) {
					t.Errorf("%v\nwant %q", err, part)
				}
			}
			for line := range strings.Lines(keyText + "secret") {
				if !strings.HasPrefix(line, "-----") && strings.Contains(err.Error(), strings.TrimSpace(line)) {
					t.Errorf("the error shows a secret: %v", err)
				}
			}
		})
	}
	for want, f := range map[string]pki.Files{
		"no CA file":            {Cert: files.Cert, Key: files.Key},
		"only one of the two":   {Cert: files.Cert, CA: files.CA},
		"no certificate is giv": {CA: files.CA},
	} {
		if _, err := pki.Load(f, pki.Options{Node: true}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %q", err, want)
		}
	}
}

// oneEnded returns a node's certificate as another PKI may make it: for servers only.
func oneEnded(t *testing.T, ca *pkitest.CA) pki.Files {
	t.Helper()
	f := ca.Node(3)
	k := key(t, f).(*ecdsa.PrivateKey)
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "a"},
		URIs: []*url.URL{pki.Identity{Cluster: ca.Cluster, Node: 3}.URI()}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}}, ca.Pair.Cert, k.Public(), ca.Pair.Key)
	if err != nil {
		t.Fatal(err)
	}
	f.Cert = writeText(t, "one.crt", asPEM("CERTIFICATE", der))
	return f
}
