package etcdapi

import (
	"cmp"
	"context"
	"encoding/binary"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A client that offers both h2 and HTTP/1.1 in the TLS handshake gets h2, as it does from etcd. It may be curl, a gRPC client, or a
// proxy that sends both JSON and gRPC over one connection. The HTTP server therefore serves its connection, and passes each gRPC
// request to Server.mixed.

// serveMixed lets the HTTP server serve such connections.
func (s *Server) serveMixed(web *http.Server) {
	web.Protocols = new(http.Protocols)
	web.Protocols.SetHTTP1(true)
	web.Protocols.SetUnencryptedHTTP2(true) // the HTTP server never sees the TLS of a connection
	web.HTTP2 = &http.HTTP2Config{
		MaxConcurrentStreams: int(s.cfg.Limits.Calls), MaxReceiveBufferPerStream: streamWindow, MaxReceiveBufferPerConnection: mixedWindow,
		MaxReadFrameSize: 16 << 10, WriteByteTimeout: transferTimeout,
	}
	others := web.Handler
	web.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case !strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc"):
			others.ServeHTTP(w, r)
		case r.ProtoMajor != 2:
			writeError(w, r, errNeedsHTTP2)
		case len(r.Header["Origin"]) > 0: // browsers offer both protocols too
			writeError(w, r, errFromBrowser)
		default:
			s.serveMixedCall(w, r)
		}
	})
}

// mixedWindow is how much may arrive on such a connection before the handlers read it.
const mixedWindow = 2 << 20

var errNeedsHTTP2 = status.Error(codes.InvalidArgument, "gRPC needs HTTP/2: let the client or the proxy use h2, or send JSON to /v3/")

func (s *Server) serveMixedCall(w http.ResponseWriter, r *http.Request) {
	if why := connOf(r.Context()).refusal; why != nil {
		m := cmp.Or(s.methods[r.URL.Path], s.unknown)
		refusal := status.Convert(m.clientError(r.Context(), status.Error(codes.ResourceExhausted, why.Error())))
		h := w.Header()
		h.Set("Content-Type", "application/grpc")
		h.Set("Grpc-Status", strconv.Itoa(int(refusal.Code())))
		h.Set("Grpc-Message", url.PathEscape(refusal.Message()))
		h.Set("Connection", "close")
		return
	}
	_ = s.awaitStart(r.Context()) // if the node still does not serve, the call fails with the reason
	c := newMixedCall(connOf(r.Context()), r.Body)
	r = r.WithContext(context.WithValue(r.Context(), mixedCallKey{}, c))
	r.Body = c
	s.mixed.ServeHTTP(w, r)
}

// messagesAhead is how many messages of a call gRPC may read before the handler takes one. gRPC reads twice for a unary call, to see
// that the request ends.
const messagesAhead = 2

// mixedCall is the body of a gRPC call at the HTTP server. gRPC would read all of that body into memory as fast as it arrives, so
// mixedCall provides the backpressure.
type mixedCall struct {
	conn   *conn
	body   io.ReadCloser
	turns  chan struct{} // has an element for each message that may be read
	closed chan struct{}
	once   sync.Once

	prefix [5]byte // of the current message: a flag and the length
	have   int     // the bytes of prefix that were read
	left   int64   // the bytes of the current message that were not read
}

func newMixedCall(on *conn, body io.ReadCloser) *mixedCall {
	c := &mixedCall{conn: on, body: body, turns: make(chan struct{}, messagesAhead), closed: make(chan struct{})}
	for range messagesAhead {
		c.turns <- struct{}{}
	}
	return c
}

type mixedCallKey struct{}

// mixedCallOf returns nil unless the HTTP server has received the call.
func mixedCallOf(ctx context.Context) *mixedCall {
	c, _ := ctx.Value(mixedCallKey{}).(*mixedCall)
	return c
}

// taken notes that the handler has received a message. c may be nil.
func (c *mixedCall) taken() {
	if c == nil {
		return
	}
	select {
	case c.turns <- struct{}{}:
	default:
	}
}

// Read implements io.Reader.
func (c *mixedCall) Read(p []byte) (int, error) {
	switch {
	case c.left > maxMessageBytes: // gRPC refuses the message when it reads the prefix
		<-c.closed
		return 0, http.ErrBodyReadAfterClose
	case c.left > 0:
		n, err := c.body.Read(p[:min(int64(len(p)), c.left)])
		c.left -= int64(n)
		return n, err
	case c.have == 0:
		select {
		case <-c.turns:
		case <-c.closed:
			return 0, http.ErrBodyReadAfterClose
		}
	}
	n, err := c.body.Read(p[:min(len(p), len(c.prefix)-c.have)])
	c.have += copy(c.prefix[c.have:], p[:n])
	if c.have == len(c.prefix) {
		c.have, c.left = 0, int64(binary.BigEndian.Uint32(c.prefix[1:]))
	}
	return n, err
}

// Close implements io.Closer.
func (c *mixedCall) Close() error {
	c.once.Do(func() { close(c.closed) })
	return c.body.Close()
}
