package main

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/pki/tokens"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// newSiteIn is newSecuredSite with nodes in a zone, a directory for backups and an audit log. It returns the nodes' addresses.
func newSiteIn(t *testing.T, nodes int, zone, backups string) (*securedSite, []string) {
	s := &securedSite{site: newSite(t), vault: vault{t: t, dir: t.TempDir()}, ca: pkitest.New(t, base.ClusterID{}), certs: map[string]pki.Files{}}
	var id base.StoreID
	addrs := s.startNodes(nodes, func(c *node.Config) {
		id++
		f := s.ca.Node(id)
		c.TLS, c.Settings.Backup.Dir = node.TLS{Cert: f.Cert, Key: f.Key, CA: f.CA}, backups
		c.Labels, c.Audit.Log = map[string]string{"zone": zone}, filepath.Join(s.dir, id.String()+".log")
	})
	s.node = addrs[0]
	s.run("ops", 0, "", "init "+strings.Join(addrs, ","))
	s.run("ops", 0, "", "health --wait --timeout 2m")
	return s, addrs
}

func TestARestoreAppliesTheConfigurationOfItsBackup(t *testing.T) {
	dir := t.TempDir()
	const restore = "backup restore all --with-configuration"
	const shop = "- {name: shop, grants: [{on: {prefix: shop/}, may: [read, write]}]} # the web shop\n"
	testcluster.Run(t, func(t *testing.T) {
		s, _ := newSiteIn(t, 1, "east", dir)
		s.apply(shop + "- {name: eve, grants: [{admin: true}]}\n")
		s.run("ops", 0, "", "zones apply --yes "+s.file("rules.yaml",
			"rules:\n- {name: shop, prefix: shop/, replicas: 1, constraints: {required: [zone=east]}}\n"))
		s.run("ops", 0, "", "balance limits --set down-after=17m")
		s.run("shop", 0, "", "put shop/1 tea")
		s.run("ops", 0, "", "backup create all")
		s.run("ops", 0, "", "backup create shop shop/ --prefix")
		s.run("ops", 0, `"has_configuration": true`, "backup list all -o json")
		for _, command := range []string{"backup create all", "backup list all", "backup restore all --dry-run --to-prefix shop/x", restore} {
			s.run("shop", cli.ExitDenied, "for admins", command)
		}
		manifests, _ := filepath.Glob(dir + "/shop/*/manifest.json")
		if text, err := os.ReadFile(manifests[0]); err != nil || strings.Contains(string(text), "principals") {
			t.Errorf("the backup of a prefix has the access document: %v", err)
		}
	})

	t.Run("refused before any change", func(t *testing.T) {
		testcluster.Run(t, func(t *testing.T) {
			s, _ := newSiteIn(t, 1, "west", dir)
			for _, flags := range []string{"", " --dry-run"} {
				s.run("ops", cli.ExitConflict, "placement rules.*zone=east.*by hand", restore+flags)
			}
			s.run("ops", cli.ExitConflict, "has no configuration", "backup restore shop --with-configuration")
			s.run("ops", cli.ExitUsage, "whole cluster", restore+" --to-prefix old/")
			s.run("ops", cli.ExitNotFound, "", "get shop/1")
			if _, out, _ := s.execute(s.node, s.args("ops", "balance limits")...); strings.Contains(out, "17m") {
				t.Errorf("the settings were applied:\n%s", out)
			}

			// The way by hand.
			var dry struct {
				Configuration struct {
					Access string `json:"access_document"`
				}
			}
			_, out, _ := s.execute(s.node, s.args("ops", "backup restore all --dry-run -o json")...)
			if err := json.Unmarshal([]byte(out), &dry); err != nil || !strings.Contains(dry.Configuration.Access, shop) {
				t.Fatalf("%v: %s", err, out)
			}
			s.run("ops", 0, "restored 1 row", "backup restore all")
			s.run("shop", cli.ExitDenied, "", "get shop/1")
			s.run("ops", 0, "applied", "access apply --yes "+s.file("saved.yaml", dry.Configuration.Access))
			s.run("shop", 0, "tea", "get shop/1")
		})
	})

	t.Run("applied", func(t *testing.T) {
		testcluster.Run(t, func(t *testing.T) {
			s, addrs := newSiteIn(t, 3, "east", dir)
			signer, err := tokens.NewSigner()
			if err != nil {
				t.Fatal(err)
			}
			token, err := signer.Token(pki.Identity{Cluster: s.ca.Cluster, Principal: "ops"}, time.Now(), time.Hour)
			if err != nil {
				t.Fatal(err)
			}
			s.apply("- {name: new, grants: [{admin: true}]}\nrevoked: [{principal: eve}]\n" +
				fmt.Sprintf("tokenKeys: [{name: login, key: %q}]\n", signer.Key()))
			s.run("new", cli.ExitConflict, `lock you out.*"ops"`, restore)
			code, _, stderr := s.execute(s.node, append(strings.Fields(restore), "--tls-ca", s.ca.File, "--token-file", s.file("token", token))...)
			if code != cli.ExitConflict || !strings.Contains(stderr, "lock you out") {
				t.Errorf("with a token whose key the backup lacks: exit code %d: %s", code, stderr)
			}
			s.run("ops", cli.ExitConflict, "undo the revocation of eve", restore)

			s.apply("")
			const changes = `cluster settings: down-after=17m.*placement rules: .*access document: .*\+ shop may read, write`
			for _, s.node = range addrs { // at least two of them forward to the leader of the meta shard
				s.run("ops", 0, "would restore.*"+changes, restore+" --dry-run")
			}
			s.run("shop", cli.ExitDenied, "", "get shop/1")
			s.run("ops", 0, "restored 1 row.*"+changes, restore)
			s.run("shop", 0, "tea", "get shop/1")
			s.run("ops", 0, "# the web shop", "access show")
			s.run("ops", 0, "east", "zones show")
			s.run("ops", 0, "17m", "balance limits")
			s.run("ops", 0, "", "del shop/1")
			s.run("ops", 0, "restored 1 row.*has the configuration of the backup", restore) // as when it is resumed
			testutil.Poll{Limit: time.Minute, Every: pollInterval}.Until(t, "the change of the access document in the audit log", func() bool {
				text, _ := os.ReadFile(filepath.Join(s.dir, "n3.log"))
				return strings.Contains(string(text), `"access document: + shop may read, write"`)
			})
		})
	})
}
