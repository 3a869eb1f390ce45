package tokens

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
)

var testCluster = base.ClusterID{0xc1, 0x05}

func signer(t *testing.T) *Signer {
	t.Helper()
	s, err := NewSigner()
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestATokenStandsForItsPrincipalUntilItEnds(t *testing.T) {
	s, now := signer(t), time.Unix(1_800_000_000, 0)
	key := Key{Name: "k1", Public: s.Key().Public}
	text, err := s.Token(pki.Identity{Cluster: testCluster, Principal: "shop"}, now, time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	v := NewVerifier(testCluster, signer(t).Key(), key)
	for _, in := range []string{text, text + "\n", " " + text + "\r\n"} { // as files have it
		got, err := v.Verify(in, now)
		if err != nil || got.Principal != "shop" || got.Key != "k1" || got.ID == "" || !got.Expires.Equal(now.Add(time.Hour)) {
			t.Fatalf("%+v, %v", got, err)
		}
	}
	for at, ok := range map[time.Duration]bool{-time.Minute: true, time.Hour + 9*time.Second: true, time.Hour + 11*time.Second: false} {
		if _, err := v.Verify(text, now.Add(at)); (err == nil) != ok {
			t.Errorf("%s after it was made: %v", at, err)
		}
	}
}

func TestATokenMayNameItsKeyAsTheDocumentDoes(t *testing.T) {
	s, other, now := signer(t), signer(t), time.Unix(1_800_000_000, 0)
	v := NewVerifier(testCluster, Key{"k1", s.Key().Public}, Key{s.Key().ID(), other.Key().Public}, Key{"k2", other.Key().Public})
	for kid, want := range map[string]string{"k1": "", s.Key().ID(): "", "k2": "signature", "k3": `"kid"`, "": `"kid"`} {
		j := jwt.NewWithClaims(jwt.SigningMethodEdDSA, jwt.RegisteredClaims{Subject: "shop", Audience: jwt.ClaimStrings{testCluster.String()},
			ExpiresAt: jwt.NewNumericDate(now.Add(time.Hour))})
		j.Header["kid"] = kid
		text, err := j.SignedString(s.key)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := v.Verify(text, now); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("kid %q: %v", kid, err)
		}
	}
}

func TestTokensThatProveNothingAreRefused(t *testing.T) {
	s, now := signer(t), time.Unix(1_800_000_000, 0)
	good := jwt.RegisteredClaims{Subject: "shop", Audience: jwt.ClaimStrings{testCluster.String()},
		ExpiresAt: jwt.NewNumericDate(now.Add(time.Hour))}
	token := func(m jwt.SigningMethod, key any, claims jwt.Claims, header map[string]any) string {
		t.Helper()
		j := jwt.NewWithClaims(m, claims)
		j.Header["kid"] = s.Key().ID()
		for k, v := range header {
			j.Header[k] = v
		}
		text, err := j.SignedString(key)
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	with := func(change func(*jwt.RegisteredClaims)) string {
		c := good
		change(&c)
		return token(jwt.SigningMethodEdDSA, s.key, c, nil)
	}
	valid := with(func(*jwt.RegisteredClaims) {})
	parts := strings.Split(valid, ".")
	other := strings.Split(with(func(c *jwt.RegisteredClaims) { c.Subject = "admin" }), ".")
	v := NewVerifier(testCluster, s.Key())
	if _, err := v.Verify(valid, now); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct{ name, token, want string }{
		{"empty", "", "token is malformed"},
		{"a password", "hunter2", "token is malformed"},
		{"cut short", valid[:len(valid)-10], "token's signature is invalid"},
		{"without a signature", parts[0] + "." + parts[1] + ".", "token's signature is invalid"},
		{"other claims", parts[0] + "." + other[1] + "." + parts[2], "token's signature is invalid"},
		{"unsigned", token(jwt.SigningMethodNone, jwt.UnsafeAllowNoneSignatureType, good, nil), "token's signature is invalid"},
		{"the public key as a shared secret", token(jwt.SigningMethodHS256, []byte(s.Key().Public), good, nil),
			"token's signature is invalid"},
		{"key of another", token(jwt.SigningMethodEdDSA, signer(t).key, good, nil), "token's signature is invalid"},
		{"unknown key", token(jwt.SigningMethodEdDSA, s.key, good, map[string]any{"kid": "x"}), "not in the access document"},
		{"no key's name", token(jwt.SigningMethodEdDSA, s.key, good, map[string]any{"kid": 7}), "not in the access document"},
		{"unknown extension", token(jwt.SigningMethodEdDSA, s.key, good, map[string]any{"crit": []string{"b64"}}), "extension"},
		{"without an end", with(func(c *jwt.RegisteredClaims) { c.ExpiresAt = nil }), "both an expiry time and an audience"},
		{"without an audience", with(func(c *jwt.RegisteredClaims) { c.Audience = nil }), "both an expiry time and an audience"},
		{"another cluster", with(func(c *jwt.RegisteredClaims) { c.Audience = jwt.ClaimStrings{base.ClusterID{1}.String()} }), "another cluster"},
		{"ended", with(func(c *jwt.RegisteredClaims) { c.ExpiresAt = jwt.NewNumericDate(now.Add(-time.Minute)) }), "expired on"},
		{"begins later", with(func(c *jwt.RegisteredClaims) { c.NotBefore = jwt.NewNumericDate(now.Add(time.Minute)) }), "not valid yet"},
		{"nobody", with(func(c *jwt.RegisteredClaims) { c.Subject = "" }), "name is empty"},
		{"too long", strings.Repeat("a", maxToken+1), "the limit is 4096"},
	} {
		t.Run(c.name, func(t *testing.T) {
			got, err := v.Verify(c.token, now)
			if err == nil || !strings.Contains(err.Error(), c.want) || got != (Token{}) {
				t.Fatalf("%+v, %v; want %q", got, err, c.want)
			}
			for part := range strings.SplitSeq(c.token, ".") {
				if part != "" && strings.Contains(err.Error(), part) {
					t.Errorf("the error quotes the token: %v", err)
				}
			}
		})
	}
}

func TestTokensAreMadeForPrincipalsOnly(t *testing.T) {
	s, now := signer(t), time.Now()
	for _, c := range []struct {
		id  pki.Identity
		ttl time.Duration
	}{
		{pki.Identity{Principal: "shop"}, time.Hour},
		{pki.Identity{Cluster: testCluster}, time.Hour},
		{pki.Identity{Cluster: testCluster, Node: 1}, time.Hour},
		{pki.Identity{Cluster: testCluster, Principal: "a\n"}, time.Hour},
		{pki.Identity{Cluster: testCluster, Principal: "shop"}, 0},
	} {
		if text, err := s.Token(c.id, now, c.ttl); err == nil || text != "" {
			t.Errorf("%+v for %s: %v", c.id, c.ttl, err)
		}
	}
}

func TestKeysOfTokensAreReadBack(t *testing.T) {
	s := signer(t)
	text, err := s.PEM()
	if err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(t.TempDir(), "token.key")
	if err := os.WriteFile(file, text, 0o600); err != nil {
		t.Fatal(err)
	}
	if again, err := ReadSigner(file); err != nil || !again.key.Equal(s.key) {
		t.Fatal(err)
	}
	ca, err := pki.NewCA(pki.Request{})
	if err != nil {
		t.Fatal(err)
	}
	if text, err = ca.KeyPEM(); err == nil {
		err = os.WriteFile(file, text, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	if _, err := ReadSigner(file); err == nil || !strings.Contains(err.Error(), "ECDSA P-256, but tokens need Ed25519") {
		t.Error(err)
	}
}
