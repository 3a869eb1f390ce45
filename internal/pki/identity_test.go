package pki

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"net/url"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/base"
)

var testCluster = base.ClusterID{0xab, 15: 1}

const testURI = "shardd://ab000000000000000000000000000001"

func TestURIsNameNodesPrincipalsAndClusters(t *testing.T) {
	for uri, id := range map[string]Identity{
		"":                               {},
		"/pod/db-0":                      {Node: 1, Pod: "db-0"},
		"/pod/db-1-998":                  {Node: 999, Pod: "db-1-998"},
		"/node/3":                        {Node: 3},
		"/node/18446744073709551615":     {Node: 1<<64 - 1},
		"/principal/shop":                {Principal: "shop"},
		"/principal/ada@example.com":     {Principal: "ada@example.com"},
		"/principal/Ada%20L%C3%B6w":      {Principal: "Ada Löw"},
		"/principal/team%2Fa%3Fb%23c%25": {Principal: "team/a?b#c%"},
		"/principal/..":                  {Principal: ".."},
	} {
		id.Cluster = testCluster
		got, err := ParseURI(testURI + uri)
		if err != nil || got != id {
			t.Errorf("%s: %+v, %v", uri, got, err)
		}
		if back := id.URI().String(); back != testURI+uri {
			t.Errorf("%+v: %s, want %s", id, back, testURI+uri)
		}
	}
}

func TestURIsThatNameNobodyAreRefused(t *testing.T) {
	for uri, want := range map[string]string{
		"":                      "not a shardd:// URI",
		"https://a/node/3":      "not a shardd:// URI",
		"shardd:" + testURI[9:]: "32 hex digits",
		"shardd://short/node/3": "32 hex digits",
		"shardd://00000000000000000000000000000000/node/3": "32 hex digits",
		strings.ToUpper(testURI) + "/node/3":               "32 hex digits",
		testURI + ":80/node/3":                             "32 hex digits",
		testURI + "/":                                      "want /node/NUMBER or /principal/NAME",
		testURI + "/pod/db":                                "name of a StatefulSet's pod",
		testURI + "/pod/db-02":                             "name of a StatefulSet's pod",
		testURI + "/pod/db-999":                            "ordinal below 999",
		testURI + "/node":                                  "want /node/NUMBER or /principal/NAME",
		testURI + "/node/3/":                               "want /node/NUMBER or /principal/NAME",
		testURI + "/nodes/3":                               "want /node/NUMBER or /principal/NAME",
		testURI + "/node/0":                                "a number of at least 1",
		testURI + "/node/03":                               "a number of at least 1",
		testURI + "/node/+3":                               "a number of at least 1",
		testURI + "/node/n3":                               "a number of at least 1",
		testURI + "/node/18446744073709551616":             "a number of at least 1",
		testURI + "/node/3?x":                              "no user, query or fragment",
		testURI + "/node/3?":                               "no user, query or fragment",
		testURI + "/node/3#":                               "no user, query or fragment",
		"shardd://me@" + testURI[9:] + "/node/3":           "no user, query or fragment",
		testURI + "/principal/":                            "is empty",
		testURI + "/principal/%20a":                        "begins or ends with a space",
		testURI + "/principal/a%00":                        "cannot be printed",
		testURI + "/principal/a%E2%80%AEb":                 "cannot be printed",
		testURI + "/principal/%ff":                         "cannot be printed",
		testURI + "/principal/" + strings.Repeat("a", 65):  "65 characters",
	} {
		if id, err := ParseURI(uri); err == nil || !strings.Contains(err.Error(), want) || id != (Identity{}) {
			t.Errorf("%s: %+v, %v; want %q", uri, id, err, want)
		}
	}
}

func FuzzParseURI(f *testing.F) {
	for _, s := range []string{"", "/node/3", "/principal/a%2Fb", "/principal/..", "/node/03"} {
		f.Add(testURI + s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		id, err := ParseURI(s)
		if err != nil {
			return
		}
		if id.Cluster.IsZero() || id.Node != 0 && id.Principal != "" {
			t.Fatalf("%q: %+v", s, id)
		}
		// What a certificate is made with has to be read back as the same.
		if again, err := ParseURI(id.URI().String()); err != nil || again != id {
			t.Fatalf("%q: %+v, then %q: %+v, %v", s, id, id.URI(), again, err)
		}
	})
}

func TestCertificatesOfOtherPKIsNameAPrincipalByTheirCommonName(t *testing.T) {
	uri := func(s string) *url.URL {
		u, err := url.Parse(s)
		if err != nil {
			t.Fatal(err)
		}
		return u
	}
	for _, c := range []struct {
		name string
		cert x509.Certificate
		want Identity
		err  string
	}{
		{"common name", x509.Certificate{Subject: pkix.Name{CommonName: "shop"}}, Identity{Principal: "shop"}, ""},
		{"other URIs", x509.Certificate{Subject: pkix.Name{CommonName: "shop"}, URIs: []*url.URL{uri("spiffe://a/b")}},
			Identity{Principal: "shop"}, ""},
		{"URI first", x509.Certificate{Subject: pkix.Name{CommonName: "shop"}, URIs: []*url.URL{uri(testURI + "/node/3")}},
			Identity{Cluster: testCluster, Node: 3}, ""},
		{"CA", x509.Certificate{Subject: pkix.Name{CommonName: "Root"}, IsCA: true}, Identity{}, ""},
		{"bad URI", x509.Certificate{Subject: pkix.Name{CommonName: "shop"}, URIs: []*url.URL{uri("shardd://x/node/3")}},
			Identity{}, "32 hex digits"},
		{"two", x509.Certificate{URIs: []*url.URL{uri(testURI + "/node/3"), uri(testURI + "/node/4")}}, Identity{},
			"has 2 shardd:// URIs, want one"},
		{"nobody", x509.Certificate{}, Identity{}, "has no identity"},
		{"unprintable", x509.Certificate{Subject: pkix.Name{CommonName: "a\nb"}}, Identity{}, "cannot be printed"},
	} {
		t.Run(c.name, func(t *testing.T) {
			got, err := IdentityOf(&c.cert)
			if got != c.want || (err == nil) != (c.err == "") || err != nil && !strings.Contains(err.Error(), c.err) {
				t.Fatalf("%+v, %v; want %+v, %q", got, err, c.want, c.err)
			}
		})
	}
}
