// Package caller identifies who made a call, and carries that identity along when a node forwards the call to another node.
// It never decides what a caller may do: package authz does that.
package caller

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
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/internal/pki"
)

// Identity is who made a call or opened a stream, as far as the connection or a token proves it.
type Identity struct {
	Principal   string       // a user or program; "" if none is named
	Node        base.StoreID // 0 if the caller is not a node
	Pod         string       // set if the certificate names a pod; Node is then only the first of its ids
	Serial      string       // of the certificate; "" if there is none
	Encrypted   bool
	TokenExpiry time.Time // zero unless a token names the principal
	TokenID     string    // "" if there is no token, or the token has no ID
	Host        string
	origin      string // the original caller, according to the node that forwarded the call; it grants no rights
}

// Anonymous reports whether the caller is neither a principal nor a node.
func (c Identity) Anonymous() bool { return c.Principal == "" && c.Node == 0 }

// String returns the name for records, logs and error messages.
func (c Identity) String() string {
	switch {
	case c.Principal != "":
		return c.Principal
	case c.Pod != "":
		return "pod " + c.Pod
	case c.Node != 0:
		return "node " + c.Node.String()
	}
	return "a caller without a name at " + c.Host
}

// Name returns the short name for lists: the principal or the node, or else the host.
func (c Identity) Name() string {
	switch {
	case c.origin != "":
		return c.origin
	case c.Anonymous():
		return c.Host
	}
	return c.String()
}

// Of returns who is at the other end of the connection of a call. It does not look at tokens.
func Of(ctx context.Context) Identity {
	who := nodetls.CallerOf(ctx)
	c := Identity{Principal: who.Principal, Node: who.Node, Pod: who.Pod, Encrypted: who.Encrypted}
	if who.Certificate != nil {
		c.Serial = pki.Serial(who.Certificate)
	}
	if p, ok := peer.FromContext(ctx); ok && p.Addr != nil {
		c.Host = HostOf(p.Addr.String())
	}
	return c
}

// HostOf returns the host of an address, or the whole address if it has no port.
func HostOf(addr string) string {
	if host, _, err := net.SplitHostPort(addr); err == nil {
		return host
	}
	return addr
}

// Token returns the bearer token of a call or stream, or "" if there is none.
func Token(ctx context.Context) string {
	return TokenIn(metadata.ValueFromIncomingContext(ctx, "authorization"))
}

// TokenIn returns the bearer token in the values of an Authorization header.
func TokenIn(values []string) string {
	if len(values) != 1 {
		return ""
	}
	scheme, token, _ := strings.Cut(values[0], " ")
	if !strings.EqualFold(scheme, "Bearer") { // HTTP ignores its case
		return ""
	}
	return token
}

// Keys of the gRPC metadata of a forwarded call.
const (
	forwardedKey = "shardd-hop"
	// principalKey names the principal for whom the call is made. It is trusted only if a node sends it.
	principalKey = "shardd-caller-bin"
	// originKey carries the short name of any original caller. It is used only for records.
	originKey = "shardd-asker-bin"
)

// maxOrigin bounds the length of the value of originKey.
const maxOrigin = 128

// Forward returns the context for passing a call on to another node, on behalf of Requester(ctx).
func Forward(ctx context.Context) context.Context {
	ctx = metadata.AppendToOutgoingContext(ctx, forwardedKey, "1")
	who := Requester(ctx)
	if who.Principal != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, principalKey, who.Principal)
	}
	if name := who.Name(); name != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, originKey, name)
	}
	return ctx
}

// IsForwarded reports whether another node forwarded the call. Such a call must not be forwarded again.
func IsForwarded(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, forwardedKey)) > 0
}

type requesterKey struct{}

// WithRequester records in the context for whom a call is made. That is c, unless c is a node that forwards the call for
// another caller.
func WithRequester(ctx context.Context, c Identity) context.Context {
	if c.Node != 0 && IsForwarded(ctx) {
		if name := metadata.ValueFromIncomingContext(ctx, principalKey); len(name) == 1 {
			c = Identity{Principal: name[0], Encrypted: true, Host: c.Host}
		}
	}
	if IsForwarded(ctx) && (c.Node != 0 || !c.Encrypted) {
		if name := metadata.ValueFromIncomingContext(ctx, originKey); len(name) == 1 && len(name[0]) <= maxOrigin &&
			printable(name[0]) {
			c.origin = name[0]
		}
	}
	return context.WithValue(ctx, requesterKey{}, c)
}

// Requester returns the identity that WithRequester recorded, or the zero Identity.
func Requester(ctx context.Context) Identity {
	c, _ := ctx.Value(requesterKey{}).(Identity)
	return c
}

func printable(s string) bool {
	return utf8.ValidString(s) && !strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) })
}
