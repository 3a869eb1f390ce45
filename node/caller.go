package node

import (
	"context"
	"net"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/transport"
)

// caller is who has made a call or opened a stream, as far as the connection proves it.
type caller struct {
	principal string       // a person or program; "" if none is named
	node      base.StoreID // 0: no node
	serial    string       // of the certificate, "" if there is none
	encrypted bool
	until     time.Time // end of the token that names the principal; zero: a certificate does
	token     string    // id of that token, "" if it has none
	from      string    // host
	asker     string    // what the node that forwards the call says of who made it; it gives no rights
}

// anonymous reports whether nobody is named.
func (c caller) anonymous() bool { return c.principal == "" && c.node == 0 }

// String is the name for records, logs and refusals.
func (c caller) String() string {
	switch {
	case c.principal != "":
		return c.principal
	case c.node != 0:
		return "node " + c.node.String()
	}
	return "a caller without a name at " + c.from
}

// name is the short name for lists: that of the principal or the node, else the host.
func (c caller) name() string {
	switch {
	case c.asker != "":
		return c.asker
	case c.anonymous():
		return c.from
	}
	return c.String()
}

// callerOf returns who is at the other end of a connection.
func callerOf(ctx context.Context) caller {
	who := transport.CallerOf(ctx)
	c := caller{principal: who.Principal, node: who.Node, encrypted: who.Encrypted}
	if who.Certificate != nil {
		c.serial = pki.Serial(who.Certificate)
	}
	if p, ok := peer.FromContext(ctx); ok && p.Addr != nil {
		c.from = hostOf(p.Addr.String())
	}
	return c
}

// hostOf returns the host of an address, or all of it if it has no port.
func hostOf(addr string) string {
	if host, _, err := net.SplitHostPort(addr); err == nil {
		return host
	}
	return addr
}

// bearer returns the token of a call or stream, "" if there is none.
func bearer(ctx context.Context) string {
	return bearerIn(metadata.ValueFromIncomingContext(ctx, "authorization"))
}

// bearerIn returns the token in the values of an Authorization header.
func bearerIn(values []string) string {
	if len(values) != 1 {
		return ""
	}
	scheme, token, _ := strings.Cut(values[0], " ")
	if !strings.EqualFold(scheme, "Bearer") { // HTTP ignores its case
		return ""
	}
	return token
}

// callerKey names the principal for whom a node forwards a call. Only nodes are believed.
const callerKey = "shardd-caller-bin"

// askerKey carries the caller's short name, for records alone. It is there for nodes and strangers too.
const askerKey = "shardd-asker-bin"

// maxAsker bounds that name.
const maxAsker = 128

type requesterKey struct{}

// withRequester keeps in the context for whom a call is made: the caller, or whom a node forwards it for.
func withRequester(ctx context.Context, c caller) context.Context {
	if c.node != 0 && isHop(ctx) {
		if name := metadata.ValueFromIncomingContext(ctx, callerKey); len(name) == 1 {
			c = caller{principal: name[0], encrypted: true, from: c.from}
		}
	}
	if isHop(ctx) && (c.node != 0 || !c.encrypted) {
		if name := metadata.ValueFromIncomingContext(ctx, askerKey); len(name) == 1 && len(name[0]) <= maxAsker && printable(name[0]) {
			c.asker = name[0]
		}
	}
	return context.WithValue(ctx, requesterKey{}, c)
}

// requester returns for whom a call of AdminService is made.
func requester(ctx context.Context) caller {
	c, _ := ctx.Value(requesterKey{}).(caller)
	return c
}

func printable(s string) bool {
	return utf8.ValidString(s) && !strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) })
}
