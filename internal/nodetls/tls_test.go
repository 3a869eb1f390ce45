package nodetls

import (
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/intake"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/rpcserver"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const waitTimeout = 30 * time.Second

func tlsOf(t testing.TB, f pki.Files, mode Mode) *TLS {
	t.Helper()
	own, err := pki.Load(f, pki.Options{Node: mode == Accept})
	if err != nil {
		t.Fatal(err)
	}
	return New(own, mode, nil, nil)
}

// whoCalls serves operation streams on a port. Each answers who has opened it, as often as it is asked.
func whoCalls(t testing.TB, own *TLS, opts ...grpc.ServerOption) string {
	t.Helper()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	in := intake.Listen(lis, intake.Config{
		Conns: 100, Kept: 10, MessageBytes: 1 << 20, MaxMessage: rpc.MaxMessageSize, Opened: own.Mode() != Off,
		Node: func(string) bool { return false },
	})
	srv := grpc.NewServer(append(append(rpcserver.Options(), own.ServerOptions()...), opts...)...)
	rpcserver.RegisterBatch(srv, func(_ rpc.Class, s *rpc.Stream) error {
		for {
			if _, err := s.Recv(); err != nil {
				return nil
			}
			who := "plain"
			if c := CallerOf(s.Context()); c.Encrypted {
				who = c.Identity.String()
			}
			if err := s.Send(append(rpc.GetBuffer(len(who)), who...)); err != nil {
				return err
			}
		}
	})
	var wg sync.WaitGroup
	wg.Go(func() { srv.Serve(in) })
	t.Cleanup(wg.Wait)
	t.Cleanup(srv.Stop)
	return lis.Addr().String()
}

// ask opens a stream to a node, and returns who it takes the caller for.
func ask(t testing.TB, addr string, node base.StoreID, opts []grpc.DialOption) (string, error) {
	t.Helper()
	cc, err := grpc.NewClient("passthrough:///"+addr, append(rpc.DialOptions(), opts...)...)
	if err != nil {
		t.Fatal(err)
	}
	defer cc.Close()
	s, err := rpc.OpenBatch(t.Context(), rpc.NewCaller(base.ClusterID{}, nil).To(rpc.NewConn(addr, cc), node), rpc.ClassClient)
	if err != nil {
		return "", err
	}
	defer s.Close()
	return again(s)
}

func again(s *rpc.Stream) (string, error) {
	if err := s.Send(rpc.GetBuffer(0)); err != nil && !errors.Is(err, io.EOF) {
		return "", err
	}
	b, err := s.Recv()
	return string(b), err
}

// Each end with each kind of other one: who is let in, as whom, and what those are told who are not.
func TestTLSBetweenAllKindsOfEnds(t *testing.T) {
	ca, foreign := pkitest.New(t, base.ClusterID{}), pkitest.New(t, base.ClusterID{})
	node := ca.Node(1)
	require, accept := tlsOf(t, node, Require), tlsOf(t, node, Accept)
	dialNode := func(m Mode) []grpc.DialOption { return tlsOf(t, ca.Node(2), m).DialOptions() }
	client := func(f pki.Files) []grpc.DialOption {
		opts, err := rpc.ClientTLS(f.CA, f.Cert, f.Key)
		if err != nil {
			t.Fatal(err)
		}
		return opts
	}
	// Its clock is two hours ahead of that of the clients.
	var ahead time.Duration
	late, err := pki.Load(node, pki.Options{Node: true, Now: func() time.Time { return time.Now().Add(ahead) }})
	if err != nil {
		t.Fatal(err)
	}
	ahead = 2 * time.Hour
	short := ca.Issue(pki.Request{Identity: pki.Identity{Principal: "ops"}, TTL: time.Hour})
	mixed := foreign.Client("eve")
	mixed.CA = ca.File
	failures := map[string]rpc.TLSFailure{
		"plain client, node takes only TLS": rpc.PeerNeedsTLS, "plain node": rpc.PeerIsPlain, "expired": rpc.PeerRefusesUs,
		"client of another cluster": rpc.HandshakeFailed, "node of another cluster": rpc.HandshakeFailed,
	}
	for _, c := range []struct {
		name   string
		server *TLS
		client []grpc.DialOption
		meant  base.StoreID
		want   string // who the server sees, or the error
		no     bool
	}{
		{"principal", require, client(ca.Client("ops")), 0, "principal ops", false},
		{"node", require, dialNode(Require), 1, "node n2", false},
		{"without a certificate", require, client(pki.Files{CA: ca.File}), 0, "nobody", false},
		{"plain client, node takes both", accept, nil, 0, "plain", false},
		{"plain client, node takes only TLS", require, nil, 0, rpc.NeedsTLS, true},
		{"plain node", nil, client(ca.Client("ops")), 0, "the other end speaks no TLS", true},
		{"nodes on the way to TLS", accept, dialNode(Accept), 1, "node n2", false},
		{"node on the way, the other one not yet", nil, dialNode(Accept), 0, "plain", false},
		{"client of another cluster", require, client(mixed), 0, "TLS: the certificate belongs to node n1 in cluster ", true},
		{"node of another cluster", require, client(foreign.Client("ops")), 0, "TLS: ", true},
		{"another node than meant", require, client(ca.Client("ops")), 3, "is n1 of cluster " + ca.Cluster.String() + ", not n3", true},
		{"expired", New(late, Require, nil, nil), client(short), 0, rpc.RefusesUs, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			got, err := ask(t, whoCalls(t, c.server), c.meant, c.client)
			switch {
			case c.no && err == nil:
				t.Errorf("let in as %s", got)
			case c.no && (!strings.Contains(err.Error(), c.want) || status.Code(err) != codes.Unavailable):
				t.Errorf("got %s %v\nwant %s", status.Code(err), err, c.want)
			case !c.no && (err != nil || got != c.want):
				t.Errorf("got %q, %v, want %q", got, err, c.want)
			}
			if got, _ := rpc.TLSFailureIn(status.Convert(err).Message()); got != failures[c.name] {
				t.Errorf("%v counts as failure %d, want %d", err, got, failures[c.name])
			}
			if c.no && c.meant == 0 && !rpc.TLSMismatch(err) {
				t.Errorf("%v passes for an error that may go away", err)
			}
		})
	}
}

// Released clients stop retrying only if they find this exact text, and released nodes send it.
func TestTheErrorForAPlainClientKeepsItsReleasedText(t *testing.T) {
	const released = "this node takes only TLS: shardctl and the Go client need the file of its CA (--tls-ca, client.WithTLS), " +
		"a node tls-cert, tls-key and tls-ca"
	if !strings.Contains(rpc.NeedsTLS, released) || !rpc.TLSMismatch(errors.New(released)) {
		t.Errorf("the text is %q, but releases use %q", rpc.NeedsTLS, released)
	}
}

func TestARenewedCertificateIsShownWithoutARestart(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	files := ca.Node(1)
	addr := whoCalls(t, tlsOf(t, files, Require))
	var serials []string
	opts, err := rpc.ClientTLS(ca.File, "", "")
	if err != nil {
		t.Fatal(err)
	}
	dial := func() *rpc.Stream {
		cc, err := grpc.NewClient("passthrough:///"+addr, append(rpc.DialOptions(), opts...)...)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { cc.Close() })
		s, err := rpc.OpenBatch(t.Context(), cc, rpc.ClassClient)
		if err != nil {
			t.Fatal(err)
		}
		serials = append(serials, pki.Serial(CallerOf(s.Context()).Certificate))
		return s
	}
	before := dial()
	next := ca.Node(1)
	for from, to := range map[string]string{next.Cert: files.Cert, next.Key: files.Key} {
		b, err := os.ReadFile(from)
		if err == nil {
			err = os.WriteFile(to, b, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	dial()
	if serials[0] == serials[1] {
		t.Error("the old certificate is shown")
	}
	if _, err := again(before); err != nil {
		t.Errorf("the connection from before: %v", err)
	}
}

// Whoever opens a connection and goes silent is closed in time, and holds nobody up meanwhile.
func TestASlowHandshakeEndsAndHoldsNobodyUp(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	beginSlowly := func(timeout time.Duration) (addr string, slow []net.Conn) {
		addr = whoCalls(t, tlsOf(t, ca.Node(1), Require), grpc.ConnectionTimeout(timeout))
		for _, first := range []string{"", "\x16", "\x16\x03\x01\x02\x00\x01", "P", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"} {
			c, err := net.Dial("tcp", addr)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { c.Close() })
			if _, err := c.Write([]byte(first)); err != nil {
				t.Fatal(err)
			}
			slow = append(slow, c)
		}
		return addr, slow
	}
	opts, err := rpc.ClientTLS(ca.File, "", "")
	if err != nil {
		t.Fatal(err)
	}
	addr, _ := beginSlowly(waitTimeout) // the timeout applies to the good handshake too
	if _, err := ask(t, addr, 0, opts); err != nil {
		t.Errorf("beside slow ones: %v", err)
	}
	_, slow := beginSlowly(300 * time.Millisecond)
	for i, c := range slow {
		if err := c.SetReadDeadline(time.Now().Add(waitTimeout)); err != nil {
			t.Fatal(err)
		}
		if _, err := io.Copy(io.Discard, c); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("connection %d stays open", i)
		}
	}
}

func TestHTTPSpeaksTheSameTLS(t *testing.T) {
	ca := pkitest.New(t, base.ClusterID{})
	files := ca.Node(1, "127.0.0.1")
	ops, err := pki.Load(ca.Client("ops"), pki.Options{})
	if err != nil {
		t.Fatal(err)
	}
	for _, mode := range []Mode{Accept, Require} {
		own := tlsOf(t, files, mode)
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		srv := &http.Server{ConnContext: own.ConnContext, ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(
			func(w http.ResponseWriter, r *http.Request) {
				io.WriteString(w, CallerOf(r.Context()).Identity.String())
			})}
		var wg sync.WaitGroup
		wg.Go(func() { srv.Serve(own.Listen(lis)) })
		get := func(scheme string) string {
			tr := &http.Transport{TLSClientConfig: ops.ClientConfig(), ForceAttemptHTTP2: true}
			defer tr.CloseIdleConnections()
			resp, err := (&http.Client{Transport: tr, Timeout: waitTimeout}).Get(scheme + "://" + lis.Addr().String())
			if err != nil {
				return err.Error()
			}
			defer resp.Body.Close()
			b, err := io.ReadAll(resp.Body)
			if err != nil {
				return err.Error()
			}
			return string(b)
		}
		if got := get("https"); got != "principal ops" {
			t.Errorf("%s: https: %s", mode, got)
		}
		want := "nobody"
		if mode == Require {
			want = "This address takes only HTTPS.\n"
		}
		if got := get("http"); got != want {
			t.Errorf("%s: http: %q, want %q", mode, got, want)
		}
		srv.Close()
		wg.Wait()
	}
}

func TestAPlainServerSetsNothingUpForAProbe(t *testing.T) {
	lis := testutil.Result(net.Listen("tcp", "127.0.0.1:0"))(t)
	var plain *TLS
	srv := grpc.NewServer(plain.ServerOptions()...)
	go srv.Serve(lis)
	defer srv.Stop()
	c := testutil.Result(net.Dial("tcp", lis.Addr().String()))(t)
	defer c.Close()
	testutil.Must(t, c.(*net.TCPConn).CloseWrite())
	if got, err := io.ReadAll(c); len(got) > 0 || err != nil {
		t.Errorf("a connection without a byte got %q, %v", got, err)
	}
}
