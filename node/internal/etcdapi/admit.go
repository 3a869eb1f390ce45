package etcdapi

import (
	"cmp"
	"context"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/node/internal/authz"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/keyspace"
	"github.com/shardd/shardd/node/internal/keyspace/users"
)

// A call is admitted by a grant of the access document, or else by a user of its keyspace. docs/design/security.md has the rules. A
// call to which the users apply carries credentials in its context, and package keyspace checks them where the request meets the head.

// enter admits a call: it identifies the caller, finds the keyspace, and checks limits and rights. req is nil for a stream. Unless
// enter fails, the caller must call done of the result.
func (s *Server) enter(ctx context.Context, m *method, req proto.Message) (c *call, err error) {
	if m.refusal != nil {
		return nil, m.refusal
	}
	c = &call{Context: ctx, conn: connOf(ctx), token: tokenOf(ctx)}
	if c.conn.auth.UsesTokens() && !users.IsToken(c.token) {
		c.caller = c.conn.auth.Identify(c.token)
	} else {
		c.caller = c.conn.auth.Identify("")
	}
	// The limits come first, because finding the keyspace may take a read.
	if c.done, err = c.caller.Count(req); err != nil {
		return nil, err
	}
	if !m.public {
		if err := s.authorize(c, m, req); err != nil {
			c.done()
			return nil, err
		}
	}
	return c, nil
}

// authorize gives a call its keyspace, if the caller has the rights or is a user there.
func (s *Server) authorize(c *call, m *method, req proto.Message) error {
	member, err := s.cfg.Member()
	if err != nil {
		return err
	}
	if !c.caller.Admitted() && !c.claimsUser() {
		return denial(c.caller.Admit(m.call))
	}
	r, err := s.routeOf(c, member)
	switch {
	case isAbsent(err) && !c.caller.Admitted(): // a stranger does not learn which keyspaces exist
		return denial(c.caller.Admit(m.call))
	case isNoKeyspace(err):
		return cmp.Or(denial(c.caller.DenyWithoutGrants(m.call)), err)
	case err != nil:
		return err
	}
	lacks := (m.needs | needsOf(req)) &^ r.rights
	granted := lacks == 0 && r.rights != 0 && (!m.admin || c.caller.Admin())
	c.setCredentials(member.Keyspaces, granted)
	if !granted {
		admitted, err := c.admitAsUser(member.Keyspaces, m, r.name)
		switch {
		case err != nil:
			return err
		case admitted:
		case !c.caller.Admitted():
			return denial(c.caller.Admit(m.call))
		case m.admin:
			return denial(c.caller.DenyAdmin(m.call, r.name))
		default:
			return denial(c.caller.Deny(m.call, r.name, lacks))
		}
	}
	r.requests.Inc()
	c.node, c.keyspaces, c.name, c.series = member.Node, member.Keyspaces, r.name, r.series
	return nil
}

// claimsUser reports whether the caller has credentials that could name a user of a keyspace.
func (c *call) claimsUser() bool {
	return (users.IsToken(c.token) || c.caller.CertificateName() != "") && c.caller.MayBeUser()
}

// noCredentials stands for all callers that have shown nothing, and that the cluster admits. It saves an allocation.
var noCredentials = &pb.KeyspaceCaller{}

// setCredentials makes the users of the keyspace apply to a call, unless a grant that holds regardless of them has admitted it. Even
// then, a caller that has logged in as a user acts as that user.
func (c *call) setCredentials(keyspaces *keyspace.Service, granted bool) {
	name, token := c.caller.CertificateName(), c.token
	if c.caller.Trusted() && !(users.IsToken(token) && c.caller.MayBeUser()) {
		token = "" // it is that of a principal, or is ignored beside a certificate
	}
	switch {
	case granted && c.caller.Trusted() && token == "":
	case granted && name == "" && token == "":
		c.credentials = noCredentials
	case token == "" || keyspaces.TokenIsCurrent(token):
		c.credentials = &pb.KeyspaceCaller{CertificateName: name, Token: token, NeedsUser: !granted}
	default:
		c.credentials = &pb.KeyspaceCaller{BadToken: true, NeedsUser: !granted}
	}
}

// admitAsUser admits a call that no grant covers. It returns neither true nor an error if the keyspace has no say, because
// authentication is not enabled there or the caller cannot be a user.
func (c *call) admitAsUser(keyspaces *keyspace.Service, m *method, name string) (admitted bool, err error) {
	if !c.claimsUser() {
		return false, nil
	}
	err = keyspaces.Admit(c, name)
	if err == users.ErrDisabled || isAbsent(err) {
		return false, nil
	}
	if keyspace.IsDenial(err) {
		c.caller.DenyUser(m.call, name, users.NameOf(c.credentials), err)
	}
	return err == nil, err
}

// record writes the outcome of an admitted call to the audit log, if the call is audited or the users of the keyspace have refused
// it. req is nil for a stream.
func (c *call) record(m *method, req proto.Message, err error) {
	switch {
	case err != nil && c.credentials != nil && !m.public && keyspace.IsDenial(err):
		c.caller.DenyUser(m.call, c.name, users.NameOf(c.credentials), err)
	case m.audited:
		c.caller.Record(m.call, c.auditedFields(req), err)
	}
}

// auditedFields returns what the audit log says about a request. That includes no key and no password.
func (c *call) auditedFields(req proto.Message) map[string]any {
	fields := map[string]any{"keyspace": c.name}
	add := func(field, name string) {
		const most = 100
		if name != "" {
			fields[field] = name[:min(len(name), most)]
		}
	}
	if c.credentials.GetToken() != "" {
		add("as", users.NameOf(c.credentials))
	}
	if r, ok := req.(*etcdpb.CompactionRequest); ok && r.Revision != 0 {
		fields["revision"] = r.Revision
	}
	if r, ok := req.(interface{ GetName() string }); ok {
		add("name", r.GetName())
	}
	if r, ok := req.(interface{ GetUser() string }); ok {
		add("name", r.GetUser())
	}
	if r, ok := req.(interface{ GetRole() string }); ok {
		add("role", r.GetRole())
	}
	return fields
}

// denial turns an error of package authz into the one that etcd returns in the same situation.
func denial(err error) error {
	switch err {
	case authz.ErrNoCredentials:
		return etcdpb.ErrUserEmpty
	case authz.ErrInvalidToken:
		return etcdpb.ErrInvalidAuthToken
	case authz.ErrDenied:
		return etcdpb.ErrPermissionDenied
	case authz.ErrLoginFailed:
		return etcdpb.ErrAuthFailed
	case authz.ErrNoDocument:
		return etcdpb.ErrAuthNotEnabled
	}
	return err
}

// endOfRights returns the error that ends an open stream. After Unavailable, a client opens the stream again, and may have a newer
// token by then.
func endOfRights(why error) error {
	if why == authz.ErrInvalidToken {
		return status.Error(codes.Unavailable, etcdpb.Text(etcdpb.ErrInvalidAuthToken))
	}
	return denial(why)
}

// tokenOf returns the token of a call. etcd's clients send it as the metadata "token", or as an Authorization header without a
// scheme.
func tokenOf(ctx context.Context) string {
	if token := header(ctx, etcdpb.TokenKey); token != "" {
		return token
	}
	token := header(ctx, etcdpb.AuthorizationKey)
	if strings.Contains(token, " ") {
		return caller.TokenIn([]string{token})
	}
	return token
}

func header(ctx context.Context, name string) string {
	if values := metadata.ValueFromIncomingContext(ctx, name); len(values) > 0 {
		return values[0]
	}
	return ""
}
