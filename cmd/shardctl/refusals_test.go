package main

import (
	"crypto/sha256"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestNoImportDropsThePasswordsOfEtcdUnasked(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		m := newEtcdMove(t)
		m.source.enableUsers()
		file := m.source.snapshotAsRoot()
		for _, flags := range []string{"blue/ --prefix", "--to-prefix=old/", "blue/ --prefix --dry-run"} {
			m.run("--etcd-user=root "+flags, cli.ExitUsage, "authentication is enabled.*--skip-users")
			m.to.run("import etcd "+file+" --keyspace copy "+flags, cli.ExitUsage, "--skip-users")
			m.to.run("import etcd "+file+" "+flags, cli.ExitUsage, "--skip-users")
		}
		m.to.run("import etcd "+file, cli.ExitUsage, "--skip-users")
		m.to.run("keyspace show copy", cli.ExitNotFound, "")
		m.to.run("scan", 0, "^$")

		m.run("--etcd-user=root blue/ --prefix --skip-users", 0, "only the access document will protect.*imported 1 row")
		m.to.run("import etcd --skip-users "+file, 0, "imported 1 row")
	})
}

func TestAUserWhoCannotReadThePasswordsDoesNotDropThemUnasked(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		m := newEtcdMove(t)
		m.source.addReaderOfAllKeys("reader", "root") // the password that the runs of an etcdMove have
		m.source.enableUsers()
		m.run("--etcd-user=reader", cli.ExitDenied, "role root.*--skip-users")
		m.to.run("keyspace show copy", cli.ExitNotFound, "")
		m.run("--etcd-user=reader --skip-users --leases=permanent", 0, "imported 1 row")
	})
}

func TestTheFileOfAnEtcdMemberIsImportedOnlyOnRequest(t *testing.T) {
	snapshot, err := os.ReadFile(etcdFixture)
	if err != nil {
		t.Fatal(err)
	}
	member := testutil.WriteFile(t, filepath.Join(t.TempDir(), "db"), string(snapshot[:len(snapshot)-sha256.Size]))
	damaged := testutil.WriteFile(t, filepath.Join(t.TempDir(), "db"), strings.ReplaceAll(string(snapshot), "again", "agaim"))
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		for _, target := range []string{"", "--dry-run", "--keyspace a", "--keyspace a --dry-run"} {
			u.run("import etcd --skip-bad "+target, cli.ExitUsage, `(?s)may lack the last writes.*--skip-hash-check`, member)
			u.run("import etcd --skip-bad --skip-hash-check "+target, cli.ExitUsage, "does not match the SHA-256", damaged)
			u.run("import etcd --skip-bad --skip-hash-check "+target, 0, "8 rows", member)
		}
	})
}

func TestAnImportFromEtcdMixesWithOtherRowsOnlyOnRequest(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		command := "import etcd --skip-bad " + etcdFixture
		u.run("txn put ! below put unrelated above put /app/deleted stale", 0, "")
		u.run(command, cli.ExitConflict, `(?s)such as /app/deleted.*--overwrite`)
		u.run("get /app/back", cli.ExitNotFound, "")
		u.run("del /app/deleted", 0, "")
		u.run(command, 0, "imported 8 rows")
		u.run(command+" --overwrite", 0, "imported 8 rows")
	})
}

func TestAnExportLeavesKeyspacesOutOnlyOnRequest(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		u.create("main").put("a", "1", 0)
		u.run("put plain row", 0, "")
		file := filepath.Join(t.TempDir(), "rows")
		for _, keys := range []string{"", "_ --prefix", "_etcd/ --prefix", "_etcd/main --prefix"} {
			u.run("export "+file+" "+keys, cli.ExitUsage, `(?s)lack keyspace main.*--skip-keyspaces`)
		}
		u.run("export --skip-keyspaces "+file, 0, "exported 1 row") // no refused run has created the file
		u.run("export p --prefix", 0, "exported 1 row")
		u.run("export _etcd/other --prefix", 0, "exported 0 rows")
		u.run("export _etcd/main/ --prefix", 0, `"key":"_etcd/main/`)

		u.run("keyspace delete main --yes", 0, "")
		u.run("export", 0, "exported 1 row")
	})
}

func TestAnExportTellsAPrincipalThatItWouldLackKeyspaces(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSecuredSite(t)
		s.apply("- {name: reader, grants: [{on: all, may: [read]}]}\n")
		s.run("ops", 0, "", "put a 1")
		s.run("reader", 0, "exported 1 row", "export")
		s.run("ops", 0, "", "keyspace create main")
		s.run("reader", cli.ExitUsage, "would lack the cluster's keyspaces.*--skip-keyspaces", "export")
		s.run("reader", 0, "exported 1 row", "export --skip-keyspaces")
	})
}

func TestAnExportToEtcdMakesACopyOrIsRefused(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		m := newEtcdMove(t)
		network := networkOf(m.to.site.Dial)
		network.DialEtcd = m.dial
		d := desk{t: t, network: network, endpoints: m.to.endpoints}
		command := "export etcd " + m.url
		m.to.run("put a 1", 0, "")
		m.to.create("main")
		m.source.put("deleted in Shardd", "stale", 0)
		for _, flags := range []string{"", " --dry-run"} {
			d.want(cli.ExitConflict, "etcd already has 1 key.*--overwrite", command+flags)
			d.want(cli.ExitUsage, "lack keyspace main.*--skip-keyspaces", command+flags+" --overwrite")
		}
		d.want(0, "exported 1 row", command+" a --prefix")
		d.want(0, "exported 1 row", command+" --overwrite --skip-keyspaces")
	})
}

func TestAScriptDestroysAKeyspaceOnlyOnRequest(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		u.create("main").put("a", "1", 0)
		want, _ := u.client("main").state()
		for _, command := range []string{
			"del _etcd/main/ --prefix", "del _etcd/main/0 --prefix", "del _etcd/-/ --prefix", "txn del-prefix _etcd/main/",
			"txn del-range _etcd/main/0 _etcd/main/g", "txn del-prefix _etcd/-/main --dry-run",
		} {
			u.run(command, cli.ExitUsage, `(?s)would destroy the (keyspace main|catalog).*--yes`)
		}
		for _, wider := range []string{"del _etcd/main --prefix", "del _etcd/ --prefix", "txn del-range _etcd/main/ _etcd/z"} {
			u.run(wider, 0, "")
		}
		got, _ := u.client("main").state()
		requireSame(t, "the keyspace", got, want)

		u.run("del _etcd/main/ --prefix --yes", 0, "gone")
		u.run("scan _etcd/main/ --prefix", 0, "^$")
	})
}

func TestATransactionDeletesEveryKeyOnlyOnRequest(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		for _, step := range [][]string{{"del-prefix", ""}, {"del-range", "", ""}} {
			u.run("txn --hex put 00 01 put ffff 02", 0, "committed")
			u.run("txn --dry-run", cli.ExitUsage, "the delete is unbounded: pass --yes", step...)
			u.run("txn", cli.ExitUsage, "the delete is unbounded: pass --yes", step...)
			u.run("txn --yes", 0, "committed", step...)
			u.run("txn --hex if-absent 00 if-absent ffff", 0, "all conditions hold")
		}
	})
}

func TestInitLeavesNoEndpointOut(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		addrs := s.startNodes(3)
		d := s.deskAt(addrs...)
		d.want(cli.ExitUsage, "shardctl init "+strings.Join(addrs, " "), "init")
		s.deskAt(addrs[0], s.refusing()).want(cli.ExitUsage, "there are 2 endpoints", "init")
		d.want(0, "made", "init", strings.Join(addrs, ","))
		d.want(0, "existed before", "init")
		s.deskAt(s.refusing(), addrs[1]).want(0, "existed before", "init")
	})
}
