package rpc

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
)

// ClientTLS returns what has a client speak TLS, in addition to DialOptions. ca is the file of the CA that has signed the
// certificates of the nodes; cert and key are the client's own, or empty.
func ClientTLS(ca, cert, key string) ([]grpc.DialOption, error) {
	own, err := pki.Load(pki.Files{CA: ca, Cert: cert, Key: key}, pki.Options{})
	if err != nil {
		return nil, fmt.Errorf("TLS: %w", err)
	}
	return []grpc.DialOption{WithHandshake("tls", func(ctx context.Context, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
		s, err := Handshake(ctx, own, raw)
		if err != nil {
			return nil, nil, err
		}
		return s, s.Who, nil
	})}, nil
}

// WithHandshake makes gRPC open each connection with handshake. protocol is the name that gRPC reports for it.
func WithHandshake(protocol string, handshake func(context.Context, net.Conn) (net.Conn, credentials.AuthInfo, error)) grpc.DialOption {
	return grpc.WithTransportCredentials(&dialler{protocol, handshake})
}

// dialler is the client's side of gRPC's credentials.
type dialler struct {
	protocol  string
	handshake func(context.Context, net.Conn) (net.Conn, credentials.AuthInfo, error)
}

// ClientHandshake implements credentials.TransportCredentials.
func (d *dialler) ClientHandshake(ctx context.Context, _ string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return d.handshake(ctx, raw)
}

// ServerHandshake implements credentials.TransportCredentials.
func (*dialler) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("credentials of a client")
}

// Info implements credentials.TransportCredentials.
func (d *dialler) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: d.protocol}
}

// Clone implements credentials.TransportCredentials.
func (d *dialler) Clone() credentials.TransportCredentials { return d }

// OverrideServerName implements credentials.TransportCredentials.
func (*dialler) OverrideServerName(string) error { return nil }

// Handshake does the handshake with a node.
func Handshake(ctx context.Context, own *pki.Credentials, raw net.Conn) (*Sealed, error) {
	cfg := own.ClientConfig()
	cfg.NextProtos = []string{"h2"}
	conn := tls.Client(raw, cfg)
	if err := conn.HandshakeContext(ctx); err != nil {
		return nil, handshakeError(err)
	}
	who, err := InfoOf(conn.ConnectionState())
	if err != nil {
		return nil, err
	}
	return &Sealed{Conn: conn, Raw: raw, Who: who}, nil
}

// Remote is who is at the other end of a connection, by its certificate. The identity is zero if it has shown none.
type Remote struct {
	pki.Identity
	Certificate *x509.Certificate // nil: none
	Encrypted   bool
}

// RemoteIn returns who is at the other end of a connection that gRPC has opened.
func RemoteIn(a credentials.AuthInfo) Remote {
	if i, ok := a.(*AuthInfo); ok {
		who := i.Remote
		who.Identity = i.Removals.Owner(who.Identity, who.Certificate)
		return who
	}
	return Remote{}
}

// AuthInfo is what gRPC keeps of a connection.
type AuthInfo struct {
	credentials.CommonAuthInfo
	Remote
	Removals *pki.Removals // nil in a client; RemoteIn applies it, because a connection can outlive a removal
}

// AuthType implements credentials.AuthInfo.
func (i *AuthInfo) AuthType() string {
	if i.Encrypted {
		return "tls"
	}
	return "plain"
}

// ValidateAuthority implements credentials.AuthorityValidator. Host names say nothing of a node.
func (i *AuthInfo) ValidateAuthority(string) error { return nil }

// PlainInfo describes every connection without TLS. It must not be changed.
var PlainInfo = &AuthInfo{CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.NoSecurity}}

// InfoOf describes a connection whose handshake is done.
func InfoOf(s tls.ConnectionState) (*AuthInfo, error) {
	i := &AuthInfo{
		CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity},
		Remote:         Remote{Encrypted: true},
	}
	if len(s.PeerCertificates) == 0 {
		return i, nil
	}
	i.Certificate = s.PeerCertificates[0]
	var err error
	i.Identity, err = pki.IdentityOf(i.Certificate)
	return i, err
}

// Sealed is a connection whose handshake is done.
type Sealed struct {
	*tls.Conn
	Raw net.Conn
	Who *AuthInfo
}

// Close ends the connection at once. The last word of TLS could wait for seconds until the other end reads, and HTTP/2 has
// its own.
func (c *Sealed) Close() error { return c.Raw.Close() }

// ErrPlain means that the other end of a connection does not use TLS.
var ErrPlain = errors.New("the other end speaks no TLS")

// NeedsTLS is the error for a client that connects without TLS. Never reword it: TLSMismatch in released clients looks
// for the whole text.
const NeedsTLS = onlyTLS + ": shardctl and the Go client need the file of its CA (--tls-ca, client.WithTLS), " +
	"a node tls-cert, tls-key and tls-ca"

const onlyTLS = "this node takes only TLS"

// handshakeError says what a failed handshake means.
func handshakeError(err error) error {
	var record tls.RecordHeaderError
	if errors.As(err, &record) {
		return ErrPlain
	}
	var network net.Error
	if errors.As(err, &network) && !strings.Contains(err.Error(), remoteAlert) || errors.Is(err, io.EOF) {
		return err // the same may work the next time
	}
	return fmt.Errorf(FailedTLS+"%w", err)
}

// Read says what an alert means that comes instead of the first response: in TLS 1.3 the dialler is done before the other end
// has looked at its certificate.
func (c *Sealed) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if err != nil && strings.Contains(err.Error(), remoteAlert) {
		err = fmt.Errorf("%s: %w", RefusesUs, err)
	}
	return n, err
}

// Write says the same where the other end has closed the connection meanwhile: its alert came before that, and waits to be read.
func (c *Sealed) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	if errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET) {
		// Nothing is lost by it, and it does not wait: the connection has ended.
		if _, why := c.Read(make([]byte, 1)); why != nil && strings.Contains(why.Error(), RefusesUs) {
			err = why
		}
	}
	return n, err
}

// TLSFailure says why the two ends of a connection do not agree on TLS.
type TLSFailure int

// The failures, as the end that dials sees them.
const (
	NoTLSFailure    TLSFailure = iota
	PeerNeedsTLS               // we use no TLS
	PeerIsPlain                // the peer uses no TLS
	PeerRefusesUs              // the peer does not accept our certificate
	HandshakeFailed            // usually, we do not accept the peer's certificate
)

// TLSFailureIn finds a failure of TLS in the text of an error, and returns the part of the text that describes it. gRPC keeps only
// the text of a connection's error, so this function looks for the constants from which this file builds such errors.
func TLSFailureIn(text string) (failure TLSFailure, cause string) {
	for _, m := range []struct {
		failure TLSFailure
		mark    string
	}{{PeerNeedsTLS, onlyTLS}, {PeerIsPlain, ErrPlain.Error()}, {PeerRefusesUs, RefusesUs}, {HandshakeFailed, FailedTLS}} {
		if at := strings.Index(text, m.mark); at >= 0 {
			line, _, _ := strings.Cut(text[at:], "\n")
			return m.failure, strings.ReplaceAll(strings.TrimSuffix(line, `"`), `\"`, `"`) // gRPC has quoted it
		}
	}
	return NoTLSFailure, ""
}

// TLSMismatch reports whether a call has failed because the two ends do not agree on TLS, so that a retry is useless.
func TLSMismatch(err error) bool {
	failure, _ := TLSFailureIn(err.Error())
	return failure != NoTLSFailure
}

// CertificateRefused reports whether most of the nodes that err has a line about have refused the caller's certificate.
func CertificateRefused(err error) bool {
	lines, refused := 0, 0
	for line := range strings.Lines(err.Error()) {
		lines++
		if failure, _ := TLSFailureIn(line); failure == PeerRefusesUs {
			refused++
		}
	}
	return 2*refused > lines
}

// FailedTLS begins the error of every other handshake that both ends have spoken TLS in.
const FailedTLS = "TLS: "

// remoteAlert is in crypto/tls's error for an alert of the other end.
const remoteAlert = "remote error: tls: "

// RefusesUs begins the error of a connection whose other end does not accept our certificate.
const RefusesUs = "the other end refuses the certificate shown by this one"

// OnlyTo has a call or stream go only to a node that judge accepts, by the certificate of the connection that it would take. The
// certificate of a pod counts as that of the node want if it covers that, and otherwise names no node.
func OnlyTo(want base.StoreID, judge func(got Identity) error) grpc.CallOption {
	return grpc.PerRPCCredentials(meant{want, judge})
}

// meant rides on gRPC's credentials of a call, which alone are asked between the choice of the connection and the first byte.
type meant struct {
	want  base.StoreID
	judge func(got Identity) error
}

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (m meant) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	info, _ := credentials.RequestInfoFromContext(ctx)
	who := RemoteIn(info.AuthInfo)
	if who.Certificate == nil {
		return nil, nil
	}
	got := Identity{Cluster: who.Cluster}
	switch {
	case who.Covers(m.want):
		got.Node = m.want
	case who.Pod == "":
		got.Node = who.Node
	}
	return nil, m.judge(got)
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (meant) RequireTransportSecurity() bool { return false }
