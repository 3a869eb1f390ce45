package nodetls

import (
	"crypto/x509"
	"io"
	"net"
	"slices"

	"github.com/shardd/shardd/internal/intake"
	"github.com/shardd/shardd/internal/rpc"
)

// Accepted is an open connection to a port that serves both gRPC and HTTP/1.1.
type Accepted struct {
	net.Conn
	Remote rpc.Remote
	// ServerName is the host name that the client has sent in the TLS handshake, if any.
	ServerName string
	// HTTP2 reports whether the client has begun with the preface of HTTP/2, as gRPC does.
	HTTP2 bool
	// OffersHTTP1 reports whether the client has offered HTTP/1.1 in the TLS handshake. If it has also offered h2, it has got h2,
	// and may send other requests than gRPC's.
	OffersHTTP1 bool
	// Certificate is the one that the client was shown in the TLS handshake, if any.
	Certificate *x509.Certificate
}

// needsHTTPS is the error for a gRPC client that connects to such a port without TLS.
const needsHTTPS = "this port accepts only TLS: use an https:// endpoint, and give the client the file of the cluster's CA"

// Accept opens a connection to a port that serves both gRPC and HTTP/1.1, and that is not for other nodes. It does the TLS
// handshake if the mode asks for one, and waits for the first bytes of the client. It treats probes as ListenWithProbes does. The
// caller bounds the time with a deadline on c, and closes c after an error. t may be nil.
//
// Such a port serves the clients of other systems, so it also accepts TLS 1.2, and certificates that name nobody.
func (t *TLS) Accept(c net.Conn, probes map[string]Probe) (*Accepted, error) {
	a, who := &Accepted{Conn: c}, rpc.PlainInfo
	open := func(c net.Conn) (_ net.Conn, _ intake.Other, err error) {
		if t.Mode() != Off {
			terms := offer{protocols: []string{"h2", "http/1.1"}, tls12: true, nameless: true}
			c, who, err = t.greet(c, terms, (&webListener{probes: probes}).respondToProbe, respondToPlainMixed)
			if err != nil {
				return nil, intake.Other{}, err
			}
		}
		if s, ok := c.(*rpc.Sealed); ok {
			hello := s.NetConn().(*opening)
			a.ServerName, a.OffersHTTP1, a.Certificate = s.ConnectionState().ServerName, slices.Contains(hello.offered, "http/1.1"), hello.shown
		}
		c, a.HTTP2, err = sniff(c)
		// Without TLS, intake gives all callers one budget, as it does at the port for nodes.
		return c, intake.Other{MayBeNode: !who.Encrypted, Principal: who.Principal}, err
	}
	var err error
	if l, ok := c.(intake.Layer); ok {
		err = l.Open(open)
	} else {
		a.Conn, _, err = open(c)
	}
	if err == nil && t != nil {
		a.Conn, err = t.revocation.watch(a.Conn, who)
		a.Remote = rpc.RemoteIn(who) // after watch, so that a removal either shows here or closes the connection
	}
	if err != nil {
		return nil, err
	}
	return a, nil
}

// sniff reports whether a connection begins like HTTP/2. The connection that it returns delivers all bytes again.
func sniff(c net.Conn) (_ net.Conn, http2 bool, err error) {
	const method = "PRI "
	first := make([]byte, len(method))
	n, err := io.ReadFull(c, first)
	return &opening{Conn: c, first: first[:n]}, string(first) == method, err
}

func respondToPlainMixed(c net.Conn) {
	if c, http2, err := sniff(c); http2 {
		respondToPlain(c, needsHTTPS)
	} else if err == nil {
		respondToPlainHTTP(c)
	}
}
