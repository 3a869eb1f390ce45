package pki_test

import (
	"bytes"
	"crypto/tls"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
)

func load(t *testing.T, f pki.Files, o pki.Options) *pki.Credentials {
	t.Helper()
	c, err := pki.Load(f, o)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// meet has a client and a server shake hands, and returns what each says: whom it sees, or why it refuses.
func meet(t *testing.T, server, client *pki.Credentials) (atServer, atClient string) {
	t.Helper()
	return shake(t, server, client.ClientConfig())
}

// careless is a client that shows its certificate to whoever answers.
func careless(t *testing.T, f pki.Files) *tls.Config {
	t.Helper()
	cert, err := tls.LoadX509KeyPair(f.Cert, f.Key)
	if err != nil {
		t.Fatal(err)
	}
	return &tls.Config{InsecureSkipVerify: true, GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		return &cert, nil
	}}
}

func shake(t *testing.T, server *pki.Credentials, client *tls.Config) (atServer, atClient string) {
	t.Helper()
	a, b := net.Pipe()
	defer a.Close()
	defer b.Close()
	deadline := time.Now().Add(20 * time.Second)
	if err := a.SetDeadline(deadline); err != nil {
		t.Fatal(err)
	}
	if err := b.SetDeadline(deadline); err != nil {
		t.Fatal(err)
	}
	seen := func(c *tls.Conn) string {
		st := c.ConnectionState()
		if st.Version != tls.VersionTLS13 {
			t.Errorf("TLS version %x", st.Version)
		}
		if len(st.PeerCertificates) == 0 {
			return "no certificate"
		}
		id, err := pki.IdentityOf(st.PeerCertificates[0])
		if err != nil {
			t.Error(err)
		}
		return id.String()
	}
	done := make(chan string, 1)
	go func() {
		c := tls.Server(a, server.ServerConfig())
		if err := c.Handshake(); err != nil {
			done <- err.Error()
			return
		}
		_, _ = c.Write([]byte("x")) // the client's read tells whether it has arrived
		done <- seen(c)
	}()
	c := tls.Client(b, client)
	// The server judges the client's certificate after the client's handshake has ended.
	if _, err := c.Read(make([]byte, 1)); err != nil {
		return <-done, err.Error()
	}
	return <-done, seen(c)
}

func TestWhoMeetsWhom(t *testing.T) {
	ca, other := pkitest.New(t, base.ClusterID{}), pkitest.New(t, base.ClusterID{})
	later := func() time.Time { return time.Now().Add(2 * time.Hour) }
	short := ca.Issue(pki.Request{Identity: pki.Identity{Principal: "shop"}, TTL: time.Hour})
	for _, c := range []struct {
		name               string
		server, client     pki.Files
		clock              func() time.Time // of the server
		atServer, atClient string
	}{
		{name: "principal", server: ca.Node(1), client: ca.Client("shop"), atServer: "principal shop", atClient: "node n1"},
		{name: "node", server: ca.Node(1), client: ca.Node(2), atServer: "node n2", atClient: "node n1"},
		{name: "without a certificate", server: ca.Node(1), client: pki.Files{CA: ca.File}, atServer: "no certificate",
			atClient: "node n1"},
		{name: "server of another CA", server: other.Node(1), client: ca.Client("shop"), atServer: "bad certificate",
			atClient: "unknown authority"},
		{name: "expired client", server: ca.Node(1), client: short, clock: later, atServer: "expired",
			atClient: "expired certificate"},
		{name: "server without a certificate", server: pki.Files{CA: ca.File}, client: ca.Client("shop"),
			atServer: "no certificate to present", atClient: "internal error"},
		{name: "server that is no node", server: ca.Client("eve"), client: ca.Client("shop"), atServer: "bad certificate",
			atClient: "incompatible key usage"},
	} {
		t.Run(c.name, func(t *testing.T) {
			server, client := load(t, c.server, pki.Options{Now: c.clock}), load(t, c.client, pki.Options{})
			atServer, atClient := meet(t, server, client)
			if !strings.Contains(atServer, c.atServer) || !strings.Contains(atClient, c.atClient) {
				t.Fatalf("server: %s\nclient: %s\nwant %q, %q", atServer, atClient, c.atServer, c.atClient)
			}
		})
	}
}

func TestClientsThatAskNobodyAreJudgedAllTheSame(t *testing.T) {
	ca, other := pkitest.New(t, base.ClusterID{}), pkitest.New(t, base.ClusterID{})
	server := load(t, ca.Node(1), pki.Options{Node: true})
	for _, c := range []struct {
		name, atServer, atClient string
		client                   pki.Files
	}{
		{"good", "principal shop", "node n1", ca.Client("shop")},
		{"of another CA", "unknown authority", "unknown certificate authority", other.Client("eve")},
		{"the CA's own", "a CA certificate, which can only sign", "bad certificate", caFiles(t, ca)},
	} {
		t.Run(c.name, func(t *testing.T) {
			atServer, atClient := shake(t, server, careless(t, c.client))
			if !strings.Contains(atServer, c.atServer) || !strings.Contains(atClient, c.atClient) {
				t.Fatalf("server: %s\nclient: %s\nwant %q, %q", atServer, atClient, c.atServer, c.atClient)
			}
		})
	}
}

// caFiles returns the files of the CA as if it were somebody.
func caFiles(t *testing.T, ca *pkitest.CA) pki.Files {
	t.Helper()
	key, err := ca.Pair.KeyPEM()
	if err != nil {
		t.Fatal(err)
	}
	return pki.Files{Cert: ca.File, Key: writeText(t, "ca.key", string(key)), CA: ca.File}
}

func TestACAThatServesSeveralClustersKeepsThemApart(t *testing.T) {
	one, two := pkitest.New(t, base.ClusterID{1}), pkitest.New(t, base.ClusterID{2})
	// Both are trusted, as where one file of CAs goes to all machines.
	both := append(one.Pair.CertPEM(), two.Pair.CertPEM()...)
	for _, f := range []string{one.File, two.File} {
		if err := os.WriteFile(f, both, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	server := load(t, one.Node(1), pki.Options{Node: true})
	if at, _ := shake(t, server, careless(t, two.Client("shop"))); !strings.Contains(at, "belongs to principal shop in cluster 02") {
		t.Errorf("a client of another cluster: %s", at)
	}
	if _, at := meet(t, server, load(t, two.Node(1), pki.Options{})); !strings.Contains(at, "belongs to node n1 in cluster 01") {
		t.Errorf("a node of another cluster: %s", at)
	}
	if at, _ := meet(t, server, load(t, one.Client("shop"), pki.Options{})); at != "principal shop" {
		t.Errorf("a client of the same cluster: %s", at)
	}
}

// copyFile puts what is in one file into another, in place.
func copyFile(t *testing.T, to, from string) {
	t.Helper()
	b, err := os.ReadFile(from)
	if err == nil {
		err = os.WriteFile(to, b, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
}

func TestNewFilesAreTakenWithoutARestart(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	var log bytes.Buffer
	files := ca.Issue(pki.Request{Identity: pki.Identity{Node: 1}, TTL: time.Hour})
	server := load(t, files, pki.Options{Node: true, Log: slog.New(slog.NewTextHandler(&log, nil))})
	client := load(t, ca.Client("shop"), pki.Options{})
	first := server.Expires()
	serves := func() {
		t.Helper()
		if _, at := meet(t, server, client); at != "node n1" {
			t.Fatalf("the client sees %s", at)
		}
	}
	serves()
	if log.Len() > 0 {
		t.Errorf("logged without a change: %s", log.String())
	}

	// Half of a renewal: the new certificate with the old key.
	next := ca.Node(1)
	copyFile(t, files.Cert, next.Cert)
	for range 3 {
		serves()
	}
	if err := server.Look(); err == nil || !strings.Contains(err.Error(), "does not match") || !server.Expires().Equal(first) {
		t.Errorf("half a renewal: %v, until %s", err, server.Expires())
	}
	if n := strings.Count(log.String(), "\n"); n != 1 || !strings.Contains(log.String(), "does not match") {
		t.Errorf("want one line in the log, got %d:\n%s", n, log.String())
	}

	copyFile(t, files.Key, next.Key)
	serves()
	if err := server.Look(); err != nil || !server.Expires().After(first) {
		t.Errorf("after the renewal: %v, until %s", err, server.Expires())
	}

	// Files that are gone for a moment, and back as they were.
	if err := os.Rename(files.CA, files.CA+".away"); err != nil {
		t.Fatal(err)
	}
	serves()
	if err := server.Look(); err == nil {
		t.Error("nobody misses the CA's file")
	}
	if err := os.Rename(files.CA+".away", files.CA); err != nil {
		t.Fatal(err)
	}
	if err := server.Look(); err != nil {
		t.Error(err)
	}
}

// A process whose certificate begins to name another node would speak for a node that runs elsewhere.
func TestTheCertificateOfAnotherIsNotTakenWithoutARestart(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	files, other := ca.Node(1), ca.Node(2)
	c := load(t, files, pki.Options{Node: true})
	copyFile(t, files.Cert, other.Cert)
	copyFile(t, files.Key, other.Key)
	if err := c.Look(); err == nil || !strings.Contains(err.Error(), "of node n2, but this process runs as node n1") || c.Identity().Node != 1 {
		t.Errorf("%v; it is %s", err, c.Identity())
	}
}

func TestACertificateIsTakenOnceItIsValid(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	now := time.Now()
	files := ca.Node(1)
	c := load(t, files, pki.Options{Node: true, Now: func() time.Time { return now }})
	first := c.Expires()
	next := ca.Issue(pki.Request{Identity: pki.Identity{Node: 1}, From: now.Add(24 * time.Hour)})
	copyFile(t, files.Cert, next.Cert)
	copyFile(t, files.Key, next.Key)
	if err := c.Look(); err == nil || !strings.Contains(err.Error(), "valid only from") || !c.Expires().Equal(first) {
		t.Fatalf("%v, until %s", err, c.Expires())
	}
	now = now.Add(24 * time.Hour)
	if err := c.Look(); err != nil || !c.Expires().After(first) {
		t.Fatalf("a day later: %v, until %s", err, c.Expires())
	}
}
