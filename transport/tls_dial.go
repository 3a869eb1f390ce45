package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/shardd/shardd/internal/intake"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/userfile"
)

// DialOptions returns what a connection to a node needs in addition to DialOptions of the package, behind them.
func (t *TLS) DialOptions() []grpc.DialOption { return t.DialOptionsVia(nil) }

// DialOptionsVia is DialOptions for connections that dial makes. A nil dial means TCP.
func (t *TLS) DialOptionsVia(dial func(ctx context.Context, addr string) (net.Conn, error)) (opts []grpc.DialOption) {
	if t.Mode() != TLSOff {
		opts = append(opts, grpc.WithTransportCredentials(dialler{t}))
	}
	switch {
	case t.Mode() == TLSAccept:
		if dial == nil {
			dial = dialTCP
		}
		either := func(ctx context.Context, addr string) (net.Conn, error) { return t.dialEither(ctx, dial, addr) }
		opts = append(opts, grpc.WithContextDialer(either))
	case dial != nil:
		opts = append(opts, grpc.WithContextDialer(dial))
	}
	return opts
}

func dialTCP(ctx context.Context, addr string) (net.Conn, error) {
	d := net.Dialer{KeepAlive: -1} // gRPC has pings of its own
	return d.DialContext(ctx, "tcp", addr)
}

// dialler is the client's side of gRPC's credentials.
type dialler struct{ t *TLS }

// ClientHandshake implements credentials.TransportCredentials.
func (d dialler) ClientHandshake(ctx context.Context, _ string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	s, open := raw.(*sealed) // by dialEither
	if !open && d.t.mode == TLSAccept {
		return raw, plainInfo, nil
	}
	if !open {
		var err error
		if s, err = d.t.meet(ctx, raw); err != nil {
			return nil, nil, err
		}
	}
	c, err := d.t.revocation.watch(s, s.who)
	if err != nil {
		return nil, nil, err
	}
	return c, s.who, nil
}

// ServerHandshake implements credentials.TransportCredentials.
func (dialler) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("credentials of a client")
}

// Info implements credentials.TransportCredentials.
func (d dialler) Info() credentials.ProtocolInfo {
	if d.t.mode == TLSAccept {
		return credentials.ProtocolInfo{SecurityProtocol: "either"}
	}
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

// Clone implements credentials.TransportCredentials.
func (d dialler) Clone() credentials.TransportCredentials { return d }

// OverrideServerName implements credentials.TransportCredentials.
func (dialler) OverrideServerName(string) error { return nil }

// meet does the handshake with a node.
func (t *TLS) meet(ctx context.Context, raw net.Conn) (*sealed, error) {
	cfg := t.own.ClientConfig()
	cfg.NextProtos = []string{"h2"}
	conn := tls.Client(raw, cfg)
	if err := conn.HandshakeContext(ctx); err != nil {
		return nil, handshakeError(err)
	}
	who, err := infoOf(conn.ConnectionState())
	if err != nil {
		return nil, err
	}
	return &sealed{Conn: conn, raw: raw, who: who}, nil
}

// dialEither dials a node that may speak TLS or not. One that does not says so with its first bytes, before it has read
// anything, so finding out takes no longer than one more connection.
func (t *TLS) dialEither(ctx context.Context, dial func(context.Context, string) (net.Conn, error), addr string) (net.Conn, error) {
	raw, err := dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	intake.SetUserTimeout(raw, UserTimeout) // gRPC sets it only on connections that it knows
	s, err := t.meet(ctx, raw)
	if err == nil {
		return s, nil
	}
	raw.Close() // it has nothing to lose
	if !errors.Is(err, errPlain) {
		return nil, err
	}
	return dial(ctx, addr)
}

// handshakeError says what a failed handshake means.
func handshakeError(err error) error {
	var record tls.RecordHeaderError
	if errors.As(err, &record) {
		return errPlain
	}
	var network net.Error
	if errors.As(err, &network) && !strings.Contains(err.Error(), remoteAlert) || errors.Is(err, io.EOF) {
		return err // the same may work the next time
	}
	return fmt.Errorf(failedTLS+"%w", err)
}

// Read says what an alert means that comes instead of the first answer: in TLS 1.3 the dialler is done before the other end
// has looked at its certificate.
func (c *sealed) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if err != nil && strings.Contains(err.Error(), remoteAlert) {
		err = fmt.Errorf("%s: %w", refusesUs, err)
	}
	return n, err
}

// Write says the same where the other end has closed the connection meanwhile: its alert came before that, and waits to be read.
func (c *sealed) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	if errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET) {
		// Nothing is lost by it, and it does not wait: the connection has ended.
		if _, why := c.Read(make([]byte, 1)); why != nil && strings.Contains(why.Error(), refusesUs) {
			err = why
		}
	}
	return n, err
}

// TLSMismatch reports whether a call has failed because the two ends cannot come to terms about TLS, so that trying again is
// useless: one of them speaks none, or does not accept the other's certificate. gRPC keeps only the text of such errors.
func TLSMismatch(err error) bool {
	text := err.Error()
	return strings.Contains(text, needsTLS) || strings.Contains(text, refusesUs) || strings.Contains(text, errPlain.Error()) ||
		strings.Contains(text, failedTLS)
}

// CertificateRefused reports whether most of the nodes that err has a line about have refused the caller's certificate.
func CertificateRefused(err error) bool {
	lines, refused := 0, 0
	for line := range strings.Lines(err.Error()) {
		if lines++; strings.Contains(line, refusesUs) {
			refused++
		}
	}
	return 2*refused > lines
}

// failedTLS begins the error of every other handshake that both ends have spoken TLS in.
const failedTLS = "TLS: "

// remoteAlert is in crypto/tls's error for an alert of the other end.
const remoteAlert = "remote error: tls: "

const refusesUs = "the other end refuses the certificate shown by this one"

// meant has a call or stream go only to whom it is meant for, by the certificate of the connection that it would take. It
// rides on gRPC's credentials of a call, which alone are asked between the choice of the connection and the first byte.
type meant struct {
	judge func(got Identity) error
}

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (m meant) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	info, _ := credentials.RequestInfoFromContext(ctx)
	who := remoteIn(info.AuthInfo)
	if who.Certificate == nil {
		return nil, nil
	}
	return nil, m.judge(Identity{Cluster: who.Cluster, Node: who.Node})
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (meant) RequireTransportSecurity() bool { return false }

// ClientTLS returns what has a client speak TLS, in addition to DialOptions. ca is the file of the CA that has signed the
// certificates of the nodes; cert and key are the client's own, or empty.
func ClientTLS(ca, cert, key string) ([]grpc.DialOption, error) {
	own, err := pki.Load(pki.Files{CA: ca, Cert: cert, Key: key}, pki.Options{})
	if err != nil {
		return nil, fmt.Errorf("TLS: %w", err)
	}
	return NewTLS(own, TLSRequire, nil, nil).DialOptions(), nil
}

// Token returns the option by which a client shows a token with every call and stream, over TLS only.
func Token(token string) grpc.DialOption {
	return grpc.WithPerRPCCredentials(bearer(func() (string, error) { return cleanToken(token, "the token") }))
}

// TokenFile is Token for a token in a file, which is read each time: tokens live for hours, and are renewed in place.
func TokenFile(name string) grpc.DialOption {
	return grpc.WithPerRPCCredentials(bearer(func() (string, error) {
		if err := pki.CheckFileName(name); err != nil {
			return "", err
		}
		b, err := userfile.ReadText(name)
		if err != nil {
			return "", fmt.Errorf("token: %w", err)
		}
		return cleanToken(string(b), "the token in "+name)
	}))
}

// bearer is credentials.PerRPCCredentials.
type bearer func() (string, error)

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	t, err := b()
	if err != nil {
		return nil, err
	}
	return map[string]string{"authorization": "Bearer " + t}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (bearer) RequireTransportSecurity() bool { return true }

// cleanToken takes off what editors and copying add. Its errors never have the token in them.
func cleanToken(t, what string) (string, error) {
	t = strings.TrimSpace(strings.TrimPrefix(t, "\ufeff"))
	if rest, ok := strings.CutPrefix(t, "Bearer "); ok {
		t = strings.TrimSpace(rest)
	}
	switch {
	case t == "":
		return "", fmt.Errorf("%s is empty: create a token with `shardctl certs token`", what)
	case strings.ContainsFunc(t, func(r rune) bool { return r <= ' ' || r > '~' }):
		return "", fmt.Errorf("%s contains spaces or other characters that are not valid in a token: it must contain one token "+
			"and nothing else", what)
	}
	return t, nil
}
