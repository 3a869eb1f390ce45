package pki_test

import (
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/pki/tokens"
)

func TestSecretsAreNotTakenForNames(t *testing.T) {
	s, err := tokens.NewSigner()
	if err != nil {
		t.Fatal(err)
	}
	token, err := s.Token(pki.Identity{Cluster: base.ClusterID{1}, Principal: "ada"}, time.Now(), time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	key, err := s.PEM()
	if err != nil {
		t.Fatal(err)
	}
	for _, secret := range []string{token, "Bearer " + token, "/home/ada/" + token, token[:len(token)/2], string(key), strings.ReplaceAll(string(key), "\n", `\n`)} {
		if !pki.IsSecret(secret) {
			t.Errorf("%.20q passes for a name", secret)
		}
		if got := pki.Redact("unknown " + strconv.Quote(secret) + " for x"); strings.Contains(got, "eyJ") || strings.Contains(got, "PRIVATE") ||
			!strings.HasPrefix(got, "unknown ") {
			t.Errorf("%.20q leaves %s", secret, got)
		}
		_, err := tokens.ReadSigner(secret)
		if err == nil || strings.Contains(err.Error(), "eyJ") || strings.Contains(err.Error(), "BEGIN") {
			t.Errorf("%.20q: %v", secret, err)
		}
	}
	for _, name := range []string{"", "shop.token", "/etc/shardd/token.key", "eyJ.txt", "eyJhcmNoaXZl.tar.gz", "certs/ca.crt", "a.b.c", "10.0.0.1:7400"} {
		if pki.IsSecret(name) || pki.Redact(name) != name {
			t.Errorf("%q passes for a secret", name)
		}
	}
}

func TestThePasswordOfAURLIsRedactedWithItsSlashes(t *testing.T) {
	if got := pki.Redact("open https://ID:ab/cd+ef@s3.example.com/x: refused"); got != "open https://ID:(secret)@s3.example.com/x: refused" {
		t.Error(got)
	}
}
