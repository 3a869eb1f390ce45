// Package tokens signs and verifies JSON Web Tokens, which identify a principal that has no certificate. A token is signed with an
// Ed25519 key whose public half is in the cluster's access document. It is valid for one cluster, and always expires. Clients only
// pass tokens on, so they do not link this package.
package tokens

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/golang-jwt/jwt/v5"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
)

// leeway is how far the clocks of who makes a token and who checks it may be apart.
const leeway = 10 * time.Second

// maxToken bounds what is decoded before its signature is checked.
const maxToken = 4 << 10

// Key is the public half of a key that signs tokens.
type Key struct {
	Name   string // in an access document; a token may name its key by this, or by ID
	Public ed25519.PublicKey
}

// ID returns the name that tokens have for the key: it is made of the key itself, so that a renamed key goes on working.
func (k Key) ID() string {
	sum := sha256.Sum256(k.Public)
	return hex.EncodeToString(sum[:8])
}

// String returns the key as an access document has it.
func (k Key) String() string { return base64.StdEncoding.EncodeToString(k.Public) }

// Signer makes tokens.
type Signer struct{ key ed25519.PrivateKey }

// NewSigner makes a new key.
func NewSigner() (*Signer, error) {
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("generate a key: %w", err)
	}
	return &Signer{key: key}, nil
}

// ReadSigner reads the private key of a file.
func ReadSigner(name string) (*Signer, error) {
	key, err := pki.ReadEd25519(name)
	if err != nil {
		return nil, err
	}
	return &Signer{key: key}, nil
}

// PEM returns the private key as its file has it.
func (s *Signer) PEM() ([]byte, error) { return (&pki.Pair{Key: s.key}).KeyPEM() }

// Key returns the public half.
func (s *Signer) Key() Key { return Key{Public: s.key.Public().(ed25519.PublicKey)} }

// Token makes a token for a principal of a cluster.
func (s *Signer) Token(of pki.Identity, from time.Time, ttl time.Duration) (string, error) {
	if of.Cluster.IsZero() || of.Node != 0 {
		return "", errors.New("a token must name a principal and a cluster")
	}
	if err := pki.CheckPrincipal(of.Principal); err != nil {
		return "", err
	}
	if ttl < time.Second {
		return "", fmt.Errorf("a token cannot be valid for %s", ttl)
	}
	t := jwt.NewWithClaims(jwt.SigningMethodEdDSA, jwt.RegisteredClaims{Subject: of.Principal,
		Audience: jwt.ClaimStrings{of.Cluster.String()}, IssuedAt: jwt.NewNumericDate(from),
		ExpiresAt: jwt.NewNumericDate(from.Add(ttl)), ID: rand.Text()})
	t.Header["kid"] = s.Key().ID()
	text, err := t.SignedString(s.key)
	if err != nil {
		return "", fmt.Errorf("sign the token: %w", err)
	}
	return text, nil
}

// Token is what a verified token says.
type Token struct {
	Principal string
	Expires   time.Time
	ID        string // of this token, for an audit; may be empty
	Key       string // the name of the key that signed it
}

// Verifier checks tokens.
type Verifier struct {
	cluster base.ClusterID
	keys    map[string]Key // by what "kid" may be
}

// NewVerifier takes tokens for a cluster that one of the keys has signed.
func NewVerifier(cluster base.ClusterID, keys ...Key) *Verifier {
	v := &Verifier{cluster: cluster, keys: map[string]Key{}}
	for _, k := range keys {
		if k.Name != "" {
			v.keys[k.Name] = k
		}
	}
	for _, k := range keys { // an ID wins over an equal name
		v.keys[k.ID()] = k
	}
	return v
}

// Verify returns for whom a token is. Its error says what to do, and holds nothing of the token that is not verified.
func (v *Verifier) Verify(token string, now time.Time) (Token, error) {
	if len(token) > maxToken {
		return Token{}, fmt.Errorf("the token has %d bytes, but the limit is %d", len(token), maxToken)
	}
	var key Key
	var claims jwt.RegisteredClaims
	// The only method: with others the public key could pass for a shared secret, or no signature for a good one.
	_, err := jwt.NewParser(jwt.WithValidMethods([]string{jwt.SigningMethodEdDSA.Alg()}), jwt.WithStrictDecoding(),
		jwt.WithExpirationRequired(), jwt.WithAudience(v.cluster.String()), jwt.WithLeeway(leeway),
		jwt.WithTimeFunc(func() time.Time { return now })).
		ParseWithClaims(strings.TrimSpace(token), &claims, func(t *jwt.Token) (any, error) {
			if _, ok := t.Header["crit"]; ok {
				return nil, errCritical
			}
			id, _ := t.Header["kid"].(string)
			var ok bool
			if key, ok = v.keys[id]; !ok {
				return nil, errUnknownKey
			}
			return key.Public, nil
		})
	if err != nil {
		return Token{}, explainToken(err, claims)
	}
	if err := pki.CheckPrincipal(claims.Subject); err != nil {
		return Token{}, fmt.Errorf("subject of the token: %w", err)
	}
	return Token{Principal: claims.Subject, Expires: claims.ExpiresAt.Time, ID: claims.ID, Key: key.Name}, nil
}

var (
	errCritical   = errors.New("the token requires an unsupported extension")
	errUnknownKey = errors.New("the token is signed with a key that is not in the access document: add the entry that `shardctl " +
		"certs token-key` prints, and check that \"kid\" in the token's header is the name of that key")
)

// explainToken puts the library's errors, which may quote the token, into words of our own.
func explainToken(err error, claims jwt.RegisteredClaims) error {
	switch {
	case errors.Is(err, errCritical):
		return errCritical
	case errors.Is(err, errUnknownKey):
		return errUnknownKey
	case errors.Is(err, jwt.ErrTokenSignatureInvalid):
		return errors.New("the token's signature is invalid: the token was changed or truncated, or is not signed with EdDSA")
	case errors.Is(err, jwt.ErrTokenRequiredClaimMissing):
		return errors.New("the token must have both an expiry time and an audience")
	case errors.Is(err, jwt.ErrTokenExpired):
		return fmt.Errorf("the token expired on %s: create a new one with `shardctl certs token`",
			claims.ExpiresAt.UTC().Format("2006-01-02 15:04 UTC"))
	case errors.Is(err, jwt.ErrTokenNotValidYet):
		return errors.New("the token is not valid yet: are the clocks right?")
	case errors.Is(err, jwt.ErrTokenInvalidAudience):
		return errors.New("the token is for another cluster")
	}
	return errors.New("the token is malformed: want three parts separated by dots, as `shardctl certs token` prints it")
}
