package nodetls

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	grpcpeer "google.golang.org/grpc/peer"

	"github.com/shardd/shardd/internal/rpc"
)

// Listen returns l for an HTTP server, whose connections then speak what the mode allows. With ConnContext as the server's,
// CallerOf works in its handlers.
func (t *TLS) Listen(l net.Listener) net.Listener { return t.ListenWithProbes(l, nil) }

// Probe returns the status code and the text that answer a health probe.
type Probe func(*http.Request) (code int, text string)

// ListenWithProbes is Listen, but it answers a GET or HEAD of the paths in probes without TLS too. A kubelet or a load balancer
// then needs no change when TLS is turned on. Such a connection ends after its one request, never reaches the HTTP server,
// and does not count as a client without TLS. A request with credentials is no probe: its sender should learn that they
// were not encrypted.
func (t *TLS) ListenWithProbes(l net.Listener, probes map[string]Probe) net.Listener {
	if t.Mode() == Off {
		return l
	}
	return &webListener{Listener: l, t: t, probes: probes}
}

// ConnContext is for http.Server.
func (t *TLS) ConnContext(ctx context.Context, c net.Conn) context.Context {
	if w, ok := c.(*webConn); ok {
		return grpcpeer.NewContext(ctx, &grpcpeer.Peer{Addr: c.RemoteAddr(), AuthInfo: w.who})
	}
	return ctx
}

type webListener struct {
	net.Listener
	t      *TLS
	probes map[string]Probe
}

// Accept does no handshake: one that is slow must not hold up the next connection.
func (l *webListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &webConn{Conn: c, l: l, who: new(rpc.AuthInfo)}, nil
}

// webConn opens with its first Read, which the server bounds in time.
type webConn struct {
	net.Conn
	l      *webListener
	inner  net.Conn // nil: not open yet
	who    *rpc.AuthInfo
	failed error
}

// Read implements net.Conn.
func (c *webConn) Read(b []byte) (int, error) {
	if c.inner == nil && c.failed == nil {
		inner, who, err := c.l.t.greet(c.Conn, offer{protocols: []string{"http/1.1"}}, c.l.respondToProbe, respondToPlainHTTP)
		if err != nil {
			c.failed = err
		} else {
			c.inner, *c.who = inner, *who
		}
	}
	if c.failed != nil {
		return 0, c.failed
	}
	return c.inner.Read(b)
}

// Write implements net.Conn.
func (c *webConn) Write(b []byte) (int, error) {
	if c.inner == nil {
		return 0, errors.New("the connection is not open")
	}
	return c.inner.Write(b)
}

// maxPlainRequest bounds what is read of a request that the HTTP server does not get, in bytes.
const maxPlainRequest = 8 << 10

// respondToProbe answers the first request of a plain connection if it is a probe. Otherwise it leaves the request to be read again.
func (l *webListener) respondToProbe(c *opening) bool {
	var seen bytes.Buffer
	r, err := http.ReadRequest(bufio.NewReader(io.TeeReader(io.LimitReader(c, maxPlainRequest), &seen)))
	if err != nil || l.probes[r.URL.Path] == nil || r.Method != http.MethodGet && r.Method != http.MethodHead ||
		r.Header.Get("Authorization") != "" {
		c.first = seen.Bytes()
		return false
	}
	code, text := l.probes[r.URL.Path](r)
	writeLastResponse(c, r, code, text)
	return true
}

// respondToPlainHTTP tells a browser that the address begins with https.
func respondToPlainHTTP(c net.Conn) {
	if _, err := c.Read(make([]byte, maxPlainRequest)); err != nil { // answered before it has sent all, it might not read the response
		return
	}
	writeLastResponse(c, nil, http.StatusBadRequest, "This address takes only HTTPS.\n")
	linger(c)
}

// writeLastResponse answers a request, which may be nil, and announces the end of the connection.
func writeLastResponse(c net.Conn, r *http.Request, code int, text string) {
	resp := http.Response{
		Request: r, StatusCode: code, ProtoMajor: 1, ProtoMinor: 1, Close: true,
		Header: http.Header{"Content-Type": {"text/plain; charset=utf-8"}},
		Body:   io.NopCloser(strings.NewReader(text)), ContentLength: int64(len(text)),
	}
	var out bytes.Buffer
	if resp.Write(&out) == nil && c.SetWriteDeadline(time.Now().Add(rpc.DialTimeout)) == nil {
		_, _ = c.Write(out.Bytes()) // the connection ends in any case
	}
}
