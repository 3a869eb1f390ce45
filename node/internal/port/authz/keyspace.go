package authz

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/audit"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
)

// The callers at the port for etcd's clients are the principals of the access document. A right to a keyspace is a grant that
// covers all of base.KeyspacePrefix. Clients compare the texts of etcd's errors, so only the audit log has the reason for a denial.
//
// A keyspace may also have users of its own, which package keyspace checks. This file only says who may be one (MayBeUser).

// These are the kinds of denial. The port turns each into etcd's error.
var (
	ErrNoCredentials = errors.New("the caller has no credentials")
	ErrInvalidToken  = errors.New("the token is invalid")
	ErrDenied        = errors.New("the caller lacks a right")
	ErrLoginFailed   = errors.New("the password is no token of the user")
	ErrNoDocument    = errors.New("the cluster has no access document")
)

// KeyspaceConn identifies the callers on one connection. It is safe for concurrent use.
type KeyspaceConn struct {
	a      *Authorizer
	who    caller.Identity
	latest atomic.Pointer[KeyspaceCaller] // verifying a token costs more than serving a read
}

// KeyspaceConn returns the authorizer of a connection.
func (a *Authorizer) KeyspaceConn(remote rpc.Remote, from net.Addr) *KeyspaceConn {
	who := caller.Identity{
		Principal: remote.Principal, Node: remote.Node, Pod: remote.Pod, Encrypted: remote.Encrypted, Host: caller.HostOf(from.String()),
	}
	if remote.Certificate != nil {
		who.Serial = pki.Serial(remote.Certificate)
	}
	return &KeyspaceConn{a: a, who: who}
}

// UsesTokens reports whether tokens count on the connection. They are ignored without TLS, and beside a certificate.
func (c *KeyspaceConn) UsesTokens() bool { return c.who.Encrypted && c.who.Serial == "" }

// KeyspaceCaller is a caller with its rights under one version of the access document. It never changes.
type KeyspaceCaller struct {
	authorization
	conn  *KeyspaceConn
	doc   *Document
	token string
	// member is set if the caller has only a share of its principal's limits. See CountAsUser.
	member string

	refusal error  // why the caller may do nothing, for the client; nil if it was admitted
	reason  string // the same for the audit log
}

// withoutCertificates tells how the users of a keyspace can do without certificates.
const withoutCertificates = "a password of a keyspace's user is enough only if the node has --etcd-user-certs optional"

var errNeedsCertificate = status.Error(codes.Unauthenticated, "a client certificate is needed, because the cluster has no access "+
	"document: create one with `shardctl certs client`; "+withoutCertificates)

// Identify returns the caller that has sent a token, which may be empty. It returns the same pointer for as long as the token and
// the rights stay the same.
func (c *KeyspaceConn) Identify(token string) *KeyspaceCaller {
	a, doc := c.a, c.a.doc.Load()
	if k := c.latest.Load(); k != nil && k.doc == doc && k.token == token &&
		(k.who.TokenExpiry.IsZero() || a.cfg.Clock.Wall().Before(k.who.TokenExpiry)) {
		return k
	}
	k := &KeyspaceCaller{authorization: authorization{who: c.who}, conn: c, doc: doc, token: token}
	if doc == nil {
		nameless := c.who.Serial != "" && c.who.Anonymous()
		if nameless || c.UsesTokens() && a.cfg.OptionalUserCerts { // after this error, etcd's client logs in
			return k.refuse(ErrNoCredentials, ErrNoCredentials)
		} else if c.UsesTokens() {
			return k.refuse(errNeedsCertificate, errNeedsCertificate)
		}
	} else {
		k.set = doc.Set
		if err := a.identify(&k.authorization, token, doc); err != nil {
			return k.refuse(ErrInvalidToken, err)
		}
		if err := k.check("etcd's API", rpcpolicy.Principals); err != nil && k.who.Anonymous() {
			return k.refuse(ErrNoCredentials, err)
		} else if err != nil {
			return k.refuse(ErrDenied, err)
		}
	}
	if err := a.checkMember(k.who); err != nil {
		return k.refuse(ErrDenied, err)
	}
	c.latest.Store(k)
	return k
}

func (k *KeyspaceCaller) refuse(refusal, reason error) *KeyspaceCaller {
	k.refusal, k.reason = refusal, status.Convert(reason).Message()
	if k.token == "" && k.who.Node == 0 { // it may go on as a user of a keyspace, and only another document changes the refusal
		k.conn.latest.Store(k)
	}
	return k
}

// Admitted reports whether the access document knows the caller, or the cluster needs no credentials.
func (k *KeyspaceCaller) Admitted() bool { return k.refusal == nil }

// Admin reports whether the caller may manage the users of every keyspace.
func (k *KeyspaceCaller) Admin() bool { return k.refusal == nil && k.unrestricted() }

// Trusted reports whether the caller's rights hold whatever the users of a keyspace say. That is not so in a cluster without an access
// document, where only those users can restrict a client.
func (k *KeyspaceCaller) Trusted() bool { return k.doc != nil || k.who.Node != 0 }

// MayBeUser reports whether the caller may act as a user of a keyspace. The access document need not name it, but what the document
// revokes stays revoked. Once there is a document, passwords and tokens need TLS. Over TLS, they also need a
// certificate, unless the operator has made that optional.
func (k *KeyspaceCaller) MayBeUser() bool {
	switch {
	case k.who.Node != 0 || k.token != "":
		return false
	case k.conn.UsesTokens():
		return k.conn.a.cfg.OptionalUserCerts
	case k.doc == nil:
		return true
	case !k.who.Encrypted:
		return false
	}
	return !k.doc.Set.RevokedSerial(k.who.Serial) && !k.doc.Set.Document().Revokes(k.who.Principal)
}

// IsTokenOfPrincipal reports whether a token is valid under the access document, even if the caller's certificate overrides it.
func (k *KeyspaceCaller) IsTokenOfPrincipal(token string) bool {
	if k.doc == nil {
		return false
	}
	_, err := k.doc.tokens.Verify(token, k.conn.a.cfg.Clock.Wall())
	return err == nil
}

// CertificateName returns the principal in the caller's certificate, or "".
func (k *KeyspaceCaller) CertificateName() string { return k.conn.who.Principal }

// Principal returns the principal in the caller's certificate or token, or "".
func (k *KeyspaceCaller) Principal() string { return k.who.Principal }

// Host returns the host from which the caller connects.
func (k *KeyspaceCaller) Host() string { return k.who.Host }

// DenyUser records that the users of a keyspace have refused a call. user is whom the caller has claimed to be, and may be empty.
func (k *KeyspaceCaller) DenyUser(call, keyspace, user string, why error) {
	who := "the caller"
	if user != "" {
		who = fmt.Sprintf("user %.100q", user)
	}
	k.denied(call, fmt.Sprintf("keyspace %s has refused %s: %s", keyspace, who, status.Convert(why).Message()))
}

// DenyAdmin is Deny for a call that manages the users of a keyspace.
func (k *KeyspaceCaller) DenyAdmin(call, keyspace string) error {
	k.denied(call, fmt.Sprintf("%s needs {admin: true} for this call, or the role root in keyspace %s once authentication is enabled there",
		k.who, keyspace))
	return ErrDenied
}

// Admit returns an error and records the denial of the call, unless the caller is admitted.
func (k *KeyspaceCaller) Admit(call string) error {
	if k.refusal != nil {
		k.denied(call, k.reason)
	}
	return k.refusal
}

func (k *KeyspaceCaller) denied(call, reason string) {
	e := eventOf(k.who, call)
	e.Outcome, e.Reason = audit.Denied, reason
	k.conn.a.audit.log.Add(e)
}

// Rights returns what the caller may do with a keyspace.
func (k *KeyspaceCaller) Rights(keyspace string) (may access.Verb) {
	if k.refusal != nil {
		return 0
	}
	prefix := base.KeyspacePrefix(keyspace)
	for _, verb := range []access.Verb{access.Read, access.Write, access.Watch} {
		if k.unrestricted() || k.rights.May(verb, prefix, base.PrefixEnd(prefix)) {
			may |= verb
		}
	}
	return may
}

// Deny records that the caller lacks rights to a keyspace, and returns the error for the client. If lacks is 0, any right would
// have been enough.
func (k *KeyspaceCaller) Deny(call, keyspace string, lacks access.Verb) error {
	k.denied(call, fmt.Sprintf("%s needs a grant of %s on the prefix %s to use keyspace %s (shardctl access apply)",
		k.who, cmp.Or(lacks.String(), "read, write or watch"), base.KeyspacePrefix(keyspace), keyspace))
	return ErrDenied
}

// OnlyKeyspace returns the keyspace that holds all of the caller's grants on keyspaces, or "". It looks only at the access
// document, so creating or deleting a keyspace never sends a client to another one.
func (k *KeyspaceCaller) OnlyKeyspace() string {
	name, _ := onlyKeyspace(k.rights)
	return name
}

// onlyKeyspace is OnlyKeyspace for any rights, which may be nil. It also reports whether they have any grant on keyspaces.
func onlyKeyspace(rights *access.Rights) (only string, some bool) {
	root := []byte(base.KeyspaceRoot)
	hull, some := rights.Hull(access.Keys{From: root, To: base.PrefixEnd(root)})
	name, _, found := bytes.Cut(bytes.TrimPrefix(hull.From, root), []byte("/"))
	if !some || !found || base.CheckKeyspaceName(string(name)) != nil ||
		bytes.Compare(hull.To, base.PrefixEnd(base.KeyspacePrefix(string(name)))) > 0 {
		return "", some
	}
	return string(name), true
}

// keyspaceWarnings names the principals whose callers the next document sends elsewhere, if they use a plain host name or an IP
// address. old may be nil.
func keyspaceWarnings(old, next *access.Document) (out []string) {
	if old == nil {
		return nil
	}
	const who = "callers that use a plain host name or an IP address at an etcd port without --etcd-keyspace"
	before, after := old.Compile(), next.Compile()
	for _, p := range next.Principals {
		was, hadSome := onlyKeyspace(before.Of(p.Name))
		is, hasSome := onlyKeyspace(after.Of(p.Name))
		switch {
		case was == is || !hadSome:
		case !hasSome:
			out = append(out, fmt.Sprintf("principal %s loses its only keyspace, %s: its callers at the etcd ports will be denied",
				p.Name, was))
		case is == "":
			out = append(out, fmt.Sprintf("principal %s gets a second keyspace, so its grants no longer choose %s: its %s will "+
				"fail; first give them a host name that begins with \"%[2]s.\"", p.Name, was, who))
		case was == "":
			out = append(out, fmt.Sprintf("principal %s keeps only the keyspace %s: its %s will reach %[2]s from now on",
				p.Name, is, who))
		default:
			out = append(out, fmt.Sprintf("principal %s moves from the keyspace %s to %s: its %s will read and write %[3]s without "+
				"any error", p.Name, was, is, who))
		}
	}
	return out
}

// DenyWithoutGrants is Deny for a caller whose call names no keyspace. It returns nil if the caller has a grant on any keyspace.
func (k *KeyspaceCaller) DenyWithoutGrants(call string) error {
	if _, some := onlyKeyspace(k.rights); some || k.unrestricted() {
		return nil
	}
	k.denied(call, fmt.Sprintf("%s has no grant on any keyspace: add one on the prefix %sNAME/ (shardctl access apply)",
		k.who, base.KeyspaceRoot))
	return ErrDenied
}

// Record writes the outcome of a call on a keyspace to the audit log.
func (k *KeyspaceCaller) Record(call string, request map[string]any, err error) {
	e := eventOf(k.who, call)
	e.Outcome, e.Request = audit.OK, request
	if err != nil {
		e.Outcome = status.Code(err).String()
	}
	k.conn.a.audit.log.Add(e)
}

// Count charges a call to the caller's limits until done is called. req is nil for a stream.
func (k *KeyspaceCaller) Count(req proto.Message) (done func(), err error) {
	return k.conn.a.Quotas.call(k.who, req)
}

// CountAsUser charges a user of a keyspace for a call that Count has admitted. The user gets a share of the principal's limits, or
// limits of its own if there is no principal. counted is the result of Count, which CountAsUser takes over even if it fails. The
// returned caller is for Pace.
func (k *KeyspaceCaller) CountAsUser(keyspace, user string, req proto.Message, counted func()) (_ *KeyspaceCaller, done func(), err error) {
	if user == "" || user == k.who.Principal {
		return k, counted, nil
	}
	own, name := *k, "user "+user+" of keyspace "+keyspace
	if k.who.Anonymous() {
		counted()
		own.who.Host += " (" + name + ")"
		done, err = own.Count(req)
		return &own, done, err
	}
	own.member = name
	assigned, refusal := k.conn.a.Quotas.table.Account(countedAs(k.who)).Assign(name, int64(proto.Size(req)))
	if refusal != nil {
		counted()
		return nil, nil, overLimit(refusal)
	}
	return &own, func() {
		assigned()
		counted()
	}, nil
}

// Pace charges a message of a stream to the caller's rate of requests, and waits until the rate allows it. An error would end all
// watches of the stream.
func (k *KeyspaceCaller) Pace(ctx context.Context) {
	for k.who.Node == 0 && ctx.Err() == nil {
		allowed, pause := k.conn.a.Quotas.table.Account(countedAs(k.who)).RequestAs(k.member)
		if allowed {
			return
		}
		ctxutil.Sleep(ctx, pause)
	}
}

// CertificateToken is what a login returns if the certificate names the caller, whatever the client sends.
const CertificateToken = "certificate"

var errTokenNeedsTLS = status.Error(codes.FailedPrecondition, "a token is accepted only over TLS: use an https:// endpoint")

// Authenticate checks a user and a password, which must be a token of that user. It returns what the client is to send as its
// token from now on.
func (c *KeyspaceConn) Authenticate(call, user, password string) (token string, err error) {
	k := c.Identify(password)
	switch {
	case k.doc == nil:
		return "", ErrNoDocument // etcd's clients then go on without a token
	case !c.who.Encrypted:
		k.denied(call, status.Convert(errTokenNeedsTLS).Message())
		return "", errTokenNeedsTLS
	case k.refusal == ErrInvalidToken && !c.a.cfg.OptionalUserCerts:
		k.denied(call, k.reason+"; "+withoutCertificates)
	case k.refusal != nil:
		k.denied(call, k.reason)
	case !c.UsesTokens():
		return CertificateToken, nil
	case k.who.Principal != user:
		k.denied(call, fmt.Sprintf("the user name must be %s, the principal of the token", k.who))
	default:
		return password, nil
	}
	return "", ErrLoginFailed
}

// keyspaceStream is an open stream whose caller may lose its rights.
type keyspaceStream struct {
	opener         *KeyspaceCaller
	call, keyspace string
	needs          access.Verb
	asUser         bool
	end            func(error)

	mu     sync.Mutex
	ended  bool
	expiry *time.Timer // nil unless the caller has a token
}

// WhileAllowed calls end, at most once, if the caller loses one of the rights that an open stream needs, or its token expires.
// If asUser is set, a user of the keyspace has admitted the stream instead, and it lasts while the caller may be a user.
// end must not block. The caller calls stop when the stream has ended.
func (k *KeyspaceCaller) WhileAllowed(call, keyspace string, needs access.Verb, asUser bool, end func(error)) (stop func()) {
	s := &keyspaceStream{opener: k, call: call, keyspace: keyspace, needs: needs, asUser: asUser, end: end}
	open := &k.conn.a.keyspaceStreams
	open.Store(s, nil)
	s.recheck() // the document may have changed since the caller was identified
	return func() {
		open.Delete(s)
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.ended = true; s.expiry != nil {
			s.expiry.Stop()
		}
	}
}

func (a *Authorizer) recheckKeyspaceStreams() {
	for s := range a.keyspaceStreams.Range {
		s.(*keyspaceStream).recheck()
	}
}

func (s *keyspaceStream) recheck() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended {
		return
	}
	if s.expiry != nil {
		s.expiry.Stop()
	}
	k := s.opener.conn.Identify(s.opener.token)
	if s.asUser && k.MayBeUser() {
		return
	}
	err := k.Admit(s.call)
	if lacks := s.needs &^ k.Rights(s.keyspace); err == nil && lacks != 0 {
		err = k.Deny(s.call, s.keyspace, lacks)
	}
	if err != nil {
		s.ended = true
		s.end(err)
	} else if until := k.who.TokenExpiry; !until.IsZero() {
		// A token is accepted for a while after its expiry, because clocks differ.
		s.expiry = time.AfterFunc(max(until.Sub(k.conn.a.cfg.Clock.Wall()), time.Second), s.recheck)
	}
}
