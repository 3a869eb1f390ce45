package etcdapi

import (
	"cmp"
	"context"
	"errors"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace"
	"github.com/shardd/shardd/keyspace/users"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/port/authz"
)

// A caller may be a principal, a user of the keyspace, or both. decide looks at both, and everything else follows from its decision: the
// checks of package keyspace, the caller's shares and limits, and the audit log. docs/reference/etcd-users.md has the rules.

// decision says as whom a call runs.
type decision struct {
	// credentials is nil if the users of the keyspace do not apply. Otherwise package keyspace checks them where the request meets the
	// head. Their NeedsUser is set unless a grant covers the call.
	credentials *pb.KeyspaceCaller
	user        string // whose genuine token the caller has sent, or ""
	owner       string // whose share of the keyspace's resources the call uses: that user's, or else the principal's
}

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
	// The limits of the principal or the host come first, because the decision may take a read.
	c.counted = c.caller
	c.done, err = c.counted.Count(req)
	if err != nil {
		return nil, err
	}
	if m.public {
		return c, nil
	}
	if err := s.authorize(c, m, req); err != nil {
		c.done()
		return nil, c.blameToken(err)
	}
	c.output.Memory.Owner = c.owner
	c.counted, c.done, err = c.caller.CountAsUser(c.name, c.user, req, c.done)
	return c, err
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
	if err := c.decide(member.Keyspaces, m, r, req); err != nil {
		return err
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

// decide sets the decision of a call, or records and returns its denial.
func (c *call) decide(keyspaces *keyspace.Service, m *method, r *route, req proto.Message) error {
	needs := m.needs | needsOf(req)
	lacks := needs &^ r.rights
	c.needsQuorum = m.audited || needs&^access.Read != 0
	if lacks == 0 && r.rights != 0 && (!m.admin || c.caller.Admin()) {
		var err error
		c.decision, err = c.identify(keyspaces, r.name, true)
		if err != nil {
			return err
		}
		if m.asRoot != nil && c.credentials == nil && !c.caller.Admin() { // its user may get more than its grant
			d, err := c.asUser(keyspaces, m, r.name)
			switch {
			case err == nil:
				c.decision = d
			case err != errNoUser && !users.IsDenial(err):
				return err
			}
		}
		return nil
	}
	d, err := c.asUser(keyspaces, m, r.name)
	switch {
	case err == nil:
		c.decision = d
		return nil
	case err != errNoUser:
		if users.IsDenial(err) {
			c.credentials = d.credentials
			c.caller.DenyUser(m.call, r.name, users.NameOf(d.credentials), err)
		}
		return err
	case !c.caller.Admitted():
		return denial(c.caller.Admit(m.call))
	case m.admin:
		return denial(c.caller.DenyAdmin(m.call, r.name))
	}
	return denial(c.caller.Deny(m.call, r.name, lacks))
}

// identify returns the decision for a caller with or without a grant that covers the call. A grant of the access document holds
// regardless of the users, unless the caller has logged in as one of them.
func (c *call) identify(keyspaces *keyspace.Service, name string, granted bool) (decision, error) {
	d, certified, token := decision{owner: c.caller.Principal()}, c.caller.CertificateName(), c.token
	// A client that has logged in before authentication was enabled must log in again once it needs its user.
	ofUser := users.IsToken(token) || token == authz.CertificateToken && !granted
	if c.caller.Trusted() && !(ofUser && c.caller.MayBeUser()) {
		token = "" // it is that of a principal, or is ignored beside a certificate
	}
	current := true
	if token != "" {
		var err error
		d.user, current, err = keyspaces.UseToken(c, name, token, c.needsQuorum)
		if err != nil && !isAbsent(err) { // the later checks decide who may learn that the keyspace is absent
			return d, err
		}
		d.owner = cmp.Or(d.user, d.owner)
	}
	switch {
	case granted && c.caller.Trusted() && token == "":
	case granted && certified == "" && token == "":
		d.credentials = noCredentials
	case current:
		d.credentials = &pb.KeyspaceCaller{CertificateName: certified, Token: token, NeedsUser: !granted}
	default:
		d.credentials = &pb.KeyspaceCaller{BadToken: true, NeedsUser: !granted}
	}
	return d, nil
}

// blameToken turns a denial into "invalid auth token" if the caller has sent an unknown token that its certificate has overridden,
// such as one from the etcd that it used before. Only after that error does a client log in again.
func (c *call) blameToken(err error) error {
	if c.token == "" || !users.IsDenial(err) || !c.caller.MayBeUser() {
		return err
	}
	isKnown := users.IsToken(c.token) || c.token == authz.CertificateToken || c.caller.IsTokenOfPrincipal(c.token)
	// A stranger gets the same error from every keyspace, or it would learn which ones exist.
	loginMayHelp := c.credentials != nil || !c.caller.Admitted()
	if !isKnown && loginMayHelp {
		return etcdpb.ErrInvalidAuthToken
	}
	return err
}

// errNoUser means that a keyspace has no say, because authentication is not enabled there or the caller cannot be a user.
var errNoUser = errors.New("the users of the keyspace do not apply")

// asUser returns an error unless the keyspace admits the caller without a grant.
func (c *call) asUser(keyspaces *keyspace.Service, m *method, name string) (d decision, err error) {
	if !c.claimsUser() {
		return d, errNoUser
	}
	d, err = c.identify(keyspaces, name, false)
	if err != nil {
		return d, err
	}
	ctx := users.WithCaller(c, d.credentials)
	if m.asRoot != nil {
		_, _, err = keyspaces.Users(ctx, name, m.asRoot)
	} else {
		err = keyspaces.Admit(ctx, name)
	}
	if err == users.ErrDisabled || isAbsent(err) {
		err = errNoUser
	}
	return d, err
}

var errReopenAsUser = status.Error(codes.Unavailable, "the grant that admitted the call has ended: call again as a user of the keyspace")

// whyEnded returns the error for a call whose context from whileServed has ended. A caller that has lost its grant, but is also a user,
// gets one after which etcd's client opens the stream again.
func (c *call) whyEnded(served context.Context, m *method) error {
	cause := context.Cause(served)
	if users.IsDenial(cause) {
		now := &call{Context: c.Context, caller: c.conn.auth.Identify(""), token: c.token}
		if _, err := now.asUser(c.keyspaces, m, c.name); err == nil {
			return errReopenAsUser
		}
	}
	return cause
}

// record writes the outcome of an admitted call to the audit log, if the call is audited or the users of the keyspace have refused
// it. req is nil for a stream.
func (c *call) record(m *method, req proto.Message, err error) {
	switch {
	case err != nil && !m.public && (errors.Is(err, etcdpb.ErrPermissionDenied) || c.credentials != nil && users.IsDenial(err)):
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
	add("as", c.user)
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
