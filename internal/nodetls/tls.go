// Package nodetls is a node's side of TLS, on the connections that it accepts and on those that it dials. A server tells TLS from
// plain text by the first byte. TLS runs below package intake, which inspects the decrypted data.
//
// The certificate identifies the other end: handlers get the identity from CallerOf, and a dialer sends a call or stream only to the
// intended node. These checks run when a connection or stream opens, so the only cost per frame is encryption.
package nodetls

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/shardd/shardd/internal/intake"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/rpc"
)

// Mode says what an end does about others that speak no TLS.
type Mode uint8

// Modes. A cluster moves from the first to the last by way of the one between, node by node.
const (
	Off     Mode = 0 // this end speaks none itself
	Accept  Mode = 1 // TLS with those that speak it, plain with the others
	Require Mode = 2 // TLS or nothing
)

var tlsModes = []string{"off", "accept", "require"}

// String returns the word of the setting.
func (m Mode) String() string { return tlsModes[min(int(m), len(tlsModes)-1)] }

// ParseMode reads what String returns.
func ParseMode(s string) (Mode, error) {
	i := slices.Index(tlsModes, s)
	if i < 0 {
		return Off, fmt.Errorf("%q is not one of off, accept and require", s)
	}
	return Mode(i), nil
}

// TLS is one end's part in encrypted connections: what it shows, whom it trusts, and what it does where the other end
// speaks none. A nil TLS is off.
//
// Who is at the other end is known once, when a connection opens. CallerOf tells it to handlers; a dialler's calls and
// streams go to no other node than the one that they are meant for (see Caller).
type TLS struct {
	own     *pki.Credentials
	mode    Mode
	log     *slog.Logger
	logged  atomic.Pointer[time.Time] // when a refusal was last logged; a Time is immune to jumps of the wall clock
	opened  *prometheus.CounterVec
	refused *prometheus.CounterVec
	plain   atomic.Pointer[time.Time] // when a connection without TLS was last accepted
	hear    func(from net.Addr, err error)

	revocation revocation
	removals   pki.Removals
}

// New returns the part of an end with these credentials. A dialler needs neither log nor metrics: nil is none.
func New(own *pki.Credentials, mode Mode, log *slog.Logger, reg prometheus.Registerer) *TLS {
	log = cmp.Or(log, slog.New(slog.DiscardHandler))
	f := promutil.Shared(reg)
	return &TLS{
		own: own, mode: mode, log: log,
		opened: f.CounterVec("shardd_tls_accepted_connections_total",
			"Connections accepted, by whether they are encrypted: tls or plain.", "security"),
		refused: f.CounterVec("shardd_tls_refused_connections_total",
			"Connections refused because they were not encrypted or failed the "+
				"handshake, and open connections closed because their certificate was revoked.", "reason"),
	}
}

// Mode returns the mode, also of nil.
func (t *TLS) Mode() Mode {
	if t == nil {
		return Off
	}
	return t.mode
}

// OnRefused has f hear of every connection that is refused, but for those that have just gone again. It is called before the
// first one is accepted.
func (t *TLS) OnRefused(f func(from net.Addr, err error)) { t.hear = f }

// PlainSince returns how long ago a connection without TLS was last accepted; false if none was.
func (t *TLS) PlainSince() (time.Duration, bool) {
	if at := t.plain.Load(); at != nil {
		return time.Since(*at), true
	}
	return 0, false
}

// CallerOf returns who has made the call or opened the stream with this context. On a connection without TLS that is
// nobody.
func CallerOf(ctx context.Context) rpc.Remote {
	if p, ok := grpcpeer.FromContext(ctx); ok {
		return rpc.RemoteIn(p.AuthInfo)
	}
	return rpc.Remote{}
}

// opening is a connection whose first bytes were read to tell TLS from plain.
type opening struct {
	net.Conn
	first []byte

	// The TLS handshake sets these.
	offered []string          // the protocols that the client has offered
	shown   *x509.Certificate // the certificate that the client was shown
}

// Read returns the first bytes again.
func (c *opening) Read(b []byte) (int, error) {
	if len(c.first) > 0 && len(b) > 0 {
		n := copy(b, c.first)
		c.first = c.first[n:]
		return n, nil
	}
	return c.Conn.Read(b)
}

// handshakeRecord is the first byte that a client of TLS sends. Neither HTTP/2 nor HTTP/1 begins with it.
const handshakeRecord = 0x16

// Why a connection was refused, for the metric.
const (
	refusedPlain     = "plain"
	refusedHandshake = "handshake"
	refusedOpen      = "revoked"
)

// offer is what a port offers in the TLS handshake.
type offer struct {
	protocols []string // by their names in TLS
	tls12     bool     // TLS 1.2 is accepted beside TLS 1.3
	nameless  bool     // a certificate of the CA need not name anybody
}

// excuse drops the error about a client's certificate if the offer accepts such certificates.
func (o offer) excuse(err error) error {
	if o.nameless && errors.Is(err, pki.ErrNameless) {
		return nil
	}
	return err
}

// apply changes the configuration of one handshake. With TLS 1.2, it allows only cipher suites that have forward secrecy and
// authenticated encryption, as all suites of TLS 1.3 do.
func (o offer) apply(c *tls.Config) {
	c.NextProtos = o.protocols
	if !o.tls12 {
		return
	}
	c.MinVersion = tls.VersionTLS12
	c.CipherSuites = []uint16{
		tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
		tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, tls.TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
		tls.TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, tls.TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
	}
}

// greet opens an accepted connection on the terms of an offer. Who speaks plain and may not is given a
// response by tell. Before that, probe may serve a plain connection itself, which ends it; nil serves none.
func (t *TLS) greet(c net.Conn, o offer, probe func(*opening) bool, tell func(net.Conn)) (net.Conn, *rpc.AuthInfo, error) {
	first := make([]byte, 1)
	if _, err := io.ReadFull(c, first); err != nil {
		return nil, nil, err // often somebody who only looked whether the port is open
	}
	in := &opening{Conn: c, first: first}
	if first[0] != handshakeRecord {
		if probe != nil && probe(in) {
			return nil, nil, io.EOF
		}
		if t.mode == Require {
			t.refuse(refusedPlain, c, rpc.ErrPlain)
			tell(in)
			return nil, nil, rpc.ErrPlain
		}
		t.plain.Store(new(time.Now()))
		t.opened.WithLabelValues("plain").Inc()
		return in, rpc.PlainInfo, nil
	}
	cfg := t.own.ServerConfig()
	present := cfg.GetConfigForClient
	cfg.GetConfigForClient = func(h *tls.ClientHelloInfo) (*tls.Config, error) {
		now, err := present(h)
		if err != nil {
			return nil, err
		}
		o.apply(now)
		in.offered, in.shown = h.SupportedProtos, now.Certificates[0].Leaf
		verify := now.VerifyConnection
		now.VerifyConnection = func(cs tls.ConnectionState) error {
			if err := o.excuse(verify(cs)); err != nil || len(cs.PeerCertificates) == 0 {
				return err
			}
			return t.revocation.check(cs.PeerCertificates[0])
		}
		return now, nil
	}
	conn := tls.Server(in, cfg)
	err := conn.Handshake()
	var who *rpc.AuthInfo
	if err == nil {
		who, err = rpc.InfoOf(conn.ConnectionState())
		err = o.excuse(err)
	}
	if err != nil {
		t.refuse(refusedHandshake, c, err)
		linger(c)
		return nil, nil, err
	}
	t.opened.WithLabelValues("tls").Inc()
	who.Removals = &t.removals
	return &rpc.Sealed{Conn: conn, Raw: c, Who: who}, who, nil
}

// linger waits for the other end to close a connection that it was refused. A dialler of TLS 1.3 has sent its first request by
// then. Closed with that unread, the connection would be reset, and the reason lost on the way.
func linger(c net.Conn) {
	const most = 64 << 10
	if c.SetReadDeadline(time.Now().Add(time.Second)) == nil {
		_, _ = io.CopyN(io.Discard, c, most) // either end of it will do
	}
}

// logEvery is the least time between two lines about refused connections.
const logEvery = 10 * time.Second

// refuse counts a refused connection, and says so once in a while: the other end may have no more than an alert's number.
// Whoever has just gone again needs no line.
func (t *TLS) refuse(reason string, c net.Conn, err error) {
	t.refused.WithLabelValues(reason).Inc()
	if t.hear != nil && !errors.Is(err, io.EOF) {
		t.hear(c.RemoteAddr(), err)
	}
	last := t.logged.Load()
	if errors.Is(err, io.EOF) || last != nil && time.Since(*last) < logEvery || !t.logged.CompareAndSwap(last, new(time.Now())) {
		return
	}
	t.log.Warn("connection refused", "from", c.RemoteAddr().String(), "err", err)
}

// ServerOptions returns what a server needs in addition to ServerOptions of the package.
func (t *TLS) ServerOptions() []grpc.ServerOption {
	if t.Mode() == Off {
		return []grpc.ServerOption{grpc.Creds(plainAcceptor{insecure.NewCredentials()})}
	}
	return []grpc.ServerOption{grpc.Creds(acceptor{t})}
}

// plainAcceptor waits for the client's first bytes, as a TLS handshake does. gRPC then allocates no buffers for the probes of other
// nodes, which only connect and close. Those buffers would be much of an idle node's garbage.
type plainAcceptor struct {
	credentials.TransportCredentials
}

// ServerHandshake implements credentials.TransportCredentials.
func (plainAcceptor) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c, _, err := sniff(raw)
	return c, nil, err
}

// acceptor is the server's side of gRPC's credentials. The server bounds the time of the handshake.
type acceptor struct{ t *TLS }

// ServerHandshake implements credentials.TransportCredentials.
func (a acceptor) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	var who *rpc.AuthInfo
	open := func(c net.Conn) (in net.Conn, other intake.Other, err error) {
		if in, who, err = a.t.greet(c, offer{protocols: []string{"h2"}}, nil, func(c net.Conn) { respondToPlain(c, rpc.NeedsTLS) }); err == nil {
			other = intake.Other{MayBeNode: !who.Encrypted || who.Node != 0, Principal: who.Principal}
		}
		return in, other, err
	}
	if l, ok := raw.(intake.Layer); ok { // it counts what TLS carries, not what carries TLS
		if err := l.Open(open); err != nil {
			return nil, nil, err
		}
		c, err := a.t.revocation.watch(raw, who)
		return c, who, err
	}
	c, _, err := open(raw)
	if err != nil {
		return nil, nil, err
	}
	c, err = a.t.revocation.watch(c, who)
	return c, who, err
}

// ClientHandshake implements credentials.TransportCredentials.
func (acceptor) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("credentials of a server")
}

// Info implements credentials.TransportCredentials.
func (acceptor) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

// Clone implements credentials.TransportCredentials.
func (a acceptor) Clone() credentials.TransportCredentials { return a }

// OverrideServerName implements credentials.TransportCredentials.
func (acceptor) OverrideServerName(string) error { return nil }
