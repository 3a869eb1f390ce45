package main

import (
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/pki/tokens"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/node"
)

// securedSite is a cluster of one node with TLS, whose admin is ops.
type securedSite struct {
	site
	vault
	node  string
	ca    *pkitest.CA
	certs map[string]pki.Files
}

func newSecuredSite(t *testing.T) *securedSite {
	s := &securedSite{site: newSite(t), vault: vault{t: t, dir: t.TempDir()}, ca: pkitest.New(t, base.ClusterID{}), certs: map[string]pki.Files{}}
	s.node = s.startNodes(1, func(c *node.Config) {
		f := s.ca.Node(1)
		c.TLS, c.Settings.Backup.Dir = node.TLS{Cert: f.Cert, Key: f.Key, CA: f.CA}, t.TempDir()
	})[0]
	s.run("ops", 0, "", "init --splits-file "+s.file("splits", "m\nshop/5\nt\n"))
	return s
}

func (s *securedSite) cert(who string) pki.Files {
	if _, ok := s.certs[who]; !ok {
		s.certs[who] = s.ca.Client(who)
	}
	return s.certs[who]
}

func (s *securedSite) args(who, command string) []string {
	f := s.cert(who)
	return append(strings.Fields(command), "--tls-ca", f.CA, "--tls-cert", f.Cert, "--tls-key", f.Key)
}

// run runs a command as a principal, and wants an exit code and a pattern in the output.
func (s *securedSite) run(who string, code int, pattern, command string) {
	s.site.t.Helper()
	got, stdout, stderr := s.execute(s.node, s.args(who, command)...)
	if got != code || !regexp.MustCompile("(?s)"+pattern).MatchString(stdout+stderr) {
		s.site.t.Errorf("%s: %.80s: exit code %d, want %d and %q:\n%.500s", who, command, got, code, pattern, stdout+stderr)
	}
}

// document returns a file with ops as an admin, and these lines.
func (s *securedSite) document(lines string) string {
	return s.file("access.yaml", "principals:\n- {name: ops, grants: [{admin: true}]}\n"+lines)
}

func (s *securedSite) apply(lines string) {
	s.site.t.Helper()
	s.run("ops", 0, "applied", "access apply --yes "+s.document(lines))
}

func TestAPrincipalImportsWithinItsGrants(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSecuredSite(t)
		s.apply("- {name: shop, grants: [{on: {prefix: shop/}, may: [read, write]}, {on: {prefix: z/}, may: [write]}]}\n")
		longest := "z/" + strings.Repeat("k", base.MaxKeySize-2)
		own := s.file("own.csv", "key,value\nshop/1,a\nshop/9,b\n"+longest+",c\n")
		s.run("shop", cli.ExitDenied, "Without --overwrite, an import also needs the right to read", "import "+own)
		s.run("shop", 0, "imported 3 rows", "import --overwrite "+own)
		s.run("shop", 0, "imported 2 rows", "import "+s.file("more.csv", "key,value\nshop/1,a\nshop/9,b\n"))
		s.run("shop", 0, "^shop/1\ta\nshop/9\tb\n", "scan --prefix shop/")
		s.run("ops", 0, "^c\n", "get "+longest)
		s.run("shop", cli.ExitDenied, "key stock/1", "import "+s.file("other.csv", "key,value\nstock/1,a\n"))
	})
}

func TestExplainSaysWhatAWatchMeets(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSecuredSite(t)
		s.apply(`- {name: reader, grants: [{on: {prefix: shop/}, may: [read]}]}
- {name: watcher, grants: [{on: {prefix: shop/}, may: [watch]}]}
- {name: halves, grants: [{on: {from: shop/, to: shop/3}, may: [watch]}, {on: {from: shop/3}, may: [read]}]}
- {name: writer, grants: [{on: {prefix: shop/}, may: [write]}]}
`)
		s.run("ops", 0, "", "put shop/1 apples")
		for _, who := range []string{"reader", "watcher", "halves"} {
			s.run("ops", 0, "allowed.*line", "access explain "+who+" shop/ --end shop0 --may watch")
			s.run(who, 0, "apples", "watch --prefix shop/ --limit 1")
		}
		s.run("ops", 0, "DENIED", "access explain writer shop/ --end shop0 --may watch")
		s.run("writer", cli.ExitDenied, `may: \[watch\]`, "watch --prefix shop/ --limit 1")
		s.run("watcher", cli.ExitDenied, "may not read", "get shop/1")
	})
}

func TestARestoreEndsWithTheRightsOfItsCaller(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSecuredSite(t)
		const eve = "- {name: eve, grants: [{admin: true}]}\n"
		s.apply(eve)
		s.run("ops", 0, "", "put a/1 "+strings.Repeat("x", 500<<10))
		s.run("ops", 0, "", "backup create prod")
		for _, without := range []string{eve + "revoked: [{principal: eve}]\n", "- {name: eve, grants: [{on: all, may: [read, write]}]}\n"} {
			s.cert("eve")
			ended := make(chan time.Time)
			go func() {
				s.run("eve", cli.ExitDenied, "eve .*incomplete", "backup restore prod --to-prefix new/ --rate 16KiB")
				ended <- time.Now()
			}()
			time.Sleep(3 * time.Second)
			s.apply(without)
			if applied := time.Now(); (<-ended).Sub(applied) > time.Second {
				t.Errorf("the restore went on for %s", time.Since(applied))
			}
			time.Sleep(time.Minute)
			s.run("ops", cli.ExitUsage, "restore of these keys is not finished", "scan --prefix new/ --keys-only")
			s.apply(eve)
		}
		s.run("eve", 0, "restored 1 row", "backup restore prod --to-prefix new/")
		s.run("eve", cli.ExitNotFound, "has no row that begins with a/2", "backup restore prod --prefix a/2 --to-prefix none/")
	})
}

func TestEveryDenialComesAtOnceAsADenial(t *testing.T) {
	if testing.Short() {
		t.Skip("runs each command for each kind of caller")
	}
	testcluster.Run(t, func(t *testing.T) {
		s := newSecuredSite(t)
		lost, err := pki.Describe(s.cert("lost").Cert, "", time.Now())
		if err != nil {
			t.Fatal(err)
		}
		s.apply(fmt.Sprintf(`- {name: other, grants: [{on: {prefix: shop/}, may: [read, write]}]}
- {name: beside, grants: [{on: {key: a}, may: [watch]}, {on: {key: n}, may: [watch]}]}
- {name: eve, grants: [{admin: true}]}
- {name: lost, grants: [{admin: true}]}
revoked: [{principal: eve}, {serial: "0x%s"}]
`, lost[0].Serial))
		rows := s.file("rows.csv", "key,value\na,1\nn,2\n")
		byKeys := []string{
			"get a", "put a 1", "del a", "del a --prefix", "scan", "scan a z --reverse", "add a 1", "ttl a", "watch --prefix a", "export",
			"txn put a 1 put n 2", "import " + rows, "bench ycsb load --records 10",
			"scan m r --reverse", "scan m shop0 --reverse", "scan shop/ z", "scan shop/ z --reverse", "del shop --prefix",
		}
		forAdmins := []string{
			"shards list", "shards split --at b", "jobs list", "jobs watch j1", "access show", "zones show", "balance status", "watches",
			"backup create prod", "backup list prod", "backup restore prod", "nodes drain n1", "why shard s2",
		}
		forPrincipals := []string{
			"status", "health", "health --wait --timeout 30s", "nodes list", "locks", "views list", "upgrade status", "doctor", "top --once", "hot shards",
			"debug zip " + filepath.Join(s.dir, "debug.zip"),
		}
		for who, lists := range map[string][][]string{
			"other": {byKeys, forAdmins}, "beside": {byKeys},
			"eve": {byKeys, forAdmins, forPrincipals}, "stranger": {byKeys, forPrincipals}, "lost": {byKeys, forAdmins, forPrincipals},
		} {
			for _, list := range lists {
				for _, command := range list {
					began := time.Now()
					if s.run(who, cli.ExitDenied, who+"|refuses the certificate", command); time.Since(began) > time.Second {
						t.Errorf("%s: %s took %s", who, command, time.Since(began))
					}
				}
			}
		}
	})
}

func TestARestoreOutlivesItsTokenButNotTheKeyOfTheToken(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSecuredSite(t)
		signer, err := tokens.NewSigner()
		if err != nil {
			t.Fatal(err)
		}
		const eve = "- {name: eve, grants: [{admin: true}]}\n"
		s.apply(eve + fmt.Sprintf("tokenKeys: [{name: login, key: %q}]\n", signer.Key()))
		s.run("ops", 0, "", "put a/1 "+strings.Repeat("x", 500<<10))
		s.run("ops", 0, "", "backup create prod")
		restore := func(to string, want int) {
			token, err := signer.Token(pki.Identity{Cluster: s.ca.Cluster, Principal: "eve"}, time.Now(), 5*time.Second)
			if err != nil {
				t.Fatal(err)
			}
			code, _, stderr := s.execute(s.node, "backup", "restore", "prod", "--to-prefix", to, "--rate", "16KiB",
				"--tls-ca", s.ca.File, "--token-file", s.file("token", token))
			if code != want {
				t.Errorf("restore to %s: exit code %d, want %d: %s", to, code, want, stderr)
			}
		}
		restore("first/", 0)
		applied := make(chan struct{})
		time.AfterFunc(2*time.Second, func() {
			defer close(applied)
			s.apply(eve)
		})
		restore("second/", cli.ExitDenied)
		<-applied
	})
}
