package users

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"strings"
	"time"

	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// A token is tokenPrefix and then, in base64:
//
//	HMAC-SHA256 | u64 expiry in Unix seconds | user name
//
// Nodes need not store tokens. The HMAC also covers the keyspace and the version of the user's password, so a token is worthless in a copy
// of the keyspace, and after the password has changed or the user was deleted. It says nothing about permissions.

const (
	// TokenTTL is how long a token is valid after the login, and at a node after its last use there.
	TokenTTL = time.Hour

	// tokenPrefix tells these tokens from those of principals, which are JWTs.
	tokenPrefix   = "user."
	tokenKeyBytes = 32
	expiryBytes   = 8
	// maxTokenBytes leaves room for base64.
	maxTokenBytes = 2 * maxNameBytes
)

// ErrDisabled denies a caller that only a user could admit, because authentication is not enabled. A client cannot tell it from
// other denials.
var ErrDisabled = status.Convert(etcdpb.ErrPermissionDenied).Err()

// Scope identifies a keyspace from one activation to the next.
type Scope struct {
	Name  string
	Birth uint64
}

// token is a token whose HMAC has not been verified.
type token struct {
	mac    []byte
	expiry int64
	user   []byte
}

// IsToken reports whether a text is meant to be the token of a keyspace's user.
func IsToken(text string) bool { return strings.HasPrefix(text, tokenPrefix) }

func parseToken(text string) (t token, ok bool) {
	if !IsToken(text) || len(text) > maxTokenBytes {
		return token{}, false
	}
	b, err := base64.RawURLEncoding.DecodeString(text[len(tokenPrefix):])
	if err != nil || len(b) < sha256.Size+expiryBytes {
		return token{}, false
	}
	return token{b[:sha256.Size], int64(binary.BigEndian.Uint64(b[sha256.Size:])), b[sha256.Size+expiryBytes:]}, true
}

// IsCurrent reports whether a text has the form of a token and has not expired. Table.Identify verifies the rest.
func IsCurrent(text string, now time.Time) bool {
	t, ok := parseToken(text)
	return ok && now.Unix() < t.expiry
}

// NameOf returns the user that a caller claims to be, or "".
func NameOf(c *pb.KeyspaceCaller) string {
	if t, ok := parseToken(c.GetToken()); ok || c.GetBadToken() {
		return string(t.user)
	}
	return c.GetCertificateName()
}

func (t *Table) mac(in Scope, u *User, expiry int64) []byte {
	var buf [128]byte
	b := buf[:0]
	for _, n := range []uint64{in.Birth, u.stored.PasswordVersion, uint64(expiry), uint64(len(in.Name))} {
		b = binary.BigEndian.AppendUint64(b, n)
	}
	h := hmac.New(sha256.New, t.stored.TokenKey)
	h.Write(append(append(b, in.Name...), u.stored.Name...))
	return h.Sum(nil)
}

// NewToken returns a token for a user of the table.
func (t *Table) NewToken(in Scope, u *User, now time.Time) string {
	expiry := now.Add(TokenTTL).Unix()
	b := binary.BigEndian.AppendUint64(t.mac(in, u, expiry), uint64(expiry))
	return tokenPrefix + base64.RawURLEncoding.EncodeToString(append(b, u.stored.Name...))
}

// WhileDisabled returns the error for a caller of a keyspace in which authentication is not enabled, or nil. The caller may be nil.
func WhileDisabled(c *pb.KeyspaceCaller) error {
	if c.GetNeedsUser() {
		return ErrDisabled
	}
	return nil
}

// Identify returns the user that a caller is. As in etcd, a token takes precedence over a certificate. The user is nil if
// authentication is not enabled and the caller needs none.
func (t *Table) Identify(in Scope, c *pb.KeyspaceCaller) (*User, error) {
	if !t.stored.Enabled {
		return nil, WhileDisabled(c)
	}
	return t.userOf(in, c)
}

// Permit returns an error unless a caller may make a request. Whoever could disable authentication may enable it again.
func (t *Table) Permit(in Scope, c *pb.KeyspaceCaller, req Request) error {
	u, err := t.Identify(in, c)
	if _, enables := req.(*etcdpb.AuthEnableRequest); enables && err == ErrDisabled && t.stored.WasEnabled {
		u, err = t.userOf(in, c)
	}
	if err != nil {
		return err
	}
	return u.Check(req)
}

func (t *Table) userOf(in Scope, c *pb.KeyspaceCaller) (*User, error) {
	switch {
	case c.BadToken:
		return nil, etcdpb.ErrInvalidAuthToken
	case c.Token != "":
		parsed, _ := parseToken(c.Token) // no user has the empty name
		u := t.users[string(parsed.user)]
		if u == nil || !hmac.Equal(parsed.mac, t.mac(in, u, parsed.expiry)) {
			return nil, etcdpb.ErrInvalidAuthToken
		}
		return u, nil
	case c.CertificateName == "":
		return nil, etcdpb.ErrUserEmpty
	}
	u := t.users[c.CertificateName]
	if u == nil {
		return nil, etcdpb.ErrPermissionDenied
	}
	return u, nil
}
