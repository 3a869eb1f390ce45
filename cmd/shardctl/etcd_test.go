package main

import (
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/etcdtest"
	"github.com/shardd/shardd/internal/test/testcluster"
)

const etcdFixture = "../../internal/etcd/testdata/3.4.16.db"

// commandsOnANode starts a cluster. What it returns runs shardctl, and wants an exit code and a pattern in the output.
func commandsOnANode(t *testing.T) func(code int, pattern string, args ...string) string {
	s := newSite(t)
	node := s.startNodes(1)[0]
	run := func(code int, pattern string, args ...string) string {
		t.Helper()
		got, stdout, stderr := s.execute(node, append(args, "--timeout=2m")...)
		if got != code || !regexp.MustCompile("(?s)"+pattern).MatchString(stdout+stderr) {
			t.Fatalf("%.80q: exit code %d, want %d and %q:\n%s%s", args, got, code, pattern, stdout, stderr)
		}
		return stdout
	}
	run(0, "", "init")
	return run
}

func TestImportOfAnEtcdSnapshot(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		run := commandsOnANode(t)
		in := func(code int, pattern string, args ...string) {
			t.Helper()
			run(code, pattern, append([]string{"import", "etcd", etcdFixture}, args...)...)
		}
		in(cli.ExitUsage, `key "/long/k+": the key has 4097 bytes.*nothing was written`)
		in(cli.ExitUsage, `"bad": 1.*"key": "/long/k.*"hash_checked": true.*"revision": 17`, "--dry-run", "-o", "json")
		in(cli.ExitUsage, "the key is empty", "/other/a", "--prefix", "--to-prefix=")
		in(0, "checked 1 row", "/long/", "--prefix", "--to-prefix=", "--dry-run")
		in(cli.ExitNotFound, "no key in .* begins with app/", "app/", "--prefix")
		run(0, "exported 0 rows", "export")

		in(0, "imported 8 rows", "--skip-bad")
		run(0, "^again\n$", "get", "/app/back")
		run(cli.ExitNotFound, "", "get", "/app/deleted")
		run(0, `expires in (1h|5\dm)`, "ttl", "/app/leased")
		in(0, "imported 5 rows.*with a lease: 1", "/app/", "--prefix", "--leases=skip", "--overwrite")
		in(0, "imported 3 rows", "/app/", "--prefix", "--to-prefix=b/", "--leases=permanent", fmt.Sprintf("--from=file17:%x", "/app/changed"))
		run(0, "does not expire", "ttl", "b/leased")

		in(cli.ExitUsage, "is not a position in", fmt.Sprintf("--from=17:%x", "/app/changed"))
		run(cli.ExitUsage, "shardctl import etcd FILE", "import", etcdFixture)
		run(cli.ExitUsage, "no default", "import", "etcd")
		run(cli.ExitUsage, "want http://", "import", "etcd", refusing(t))
		run(cli.ExitUnreachable, "Is etcd running", "export", "etcd", "http://"+refusing(t), "--dry-run")
	})
}

// This test runs on the real clock, because etcd is a real process.
func TestRowsGoToEtcdAndComeBack(t *testing.T) {
	server := etcdtest.Start(t, "--max-request-bytes=5000")
	run := commandsOnANode(t)
	run(0, "", "import", "etcd", etcdFixture, "/app/", "--prefix", "--to-prefix=a/")
	run(0, "", "put", "a/d", strings.Repeat("x", 6000))
	out := []string{"export", "etcd", server.URL, "a/", "--prefix", "--to-prefix=/out/"}
	run(0, "checked 7 rows", append(out, "--dry-run")...)
	run(0, `"one_moment": true`, append(out, "--dry-run", "-o", "json")...)
	run(0, "checked 0 rows", "import", "etcd", server.URL, "--dry-run")
	position := fmt.Sprintf("%x", "a/compacted")
	run(cli.ExitFailed, `refuses key "/out/d".*--from `+position+`\.`, out...)
	run(0, "", "put", "a/d", "small")
	run(cli.ExitUsage, "later state.*--no-snapshot", append(out, "--from", position)...)
	run(0, `"one_moment": false.*"rows": 4`, append(out, "--no-snapshot", "--from", position, "-o", "json")...)
	if got := server.Ctl("get", "/out/", "--prefix", "--print-value-only"); got != "again\n2\nnew\nsmall\n\nhere\n\x00\xff\n" {
		t.Errorf("etcd has %q", got)
	}

	run(0, "imported 7 rows.*rows that expire: 1", "import", "etcd", server.URL, "/out/", "--prefix", "--to-prefix=b/")
	run(0, `expires in (1h|5\dm)`, "ttl", "b/leased")
	run(0, "^00ff\n$", "get", "--hex", "622fff")
	server.Ctl("compact", "3")
	position = fmt.Sprintf("%x", "/out/d")
	run(cli.ExitFailed, "compacted.*--from latest:"+position, "import", "etcd", server.URL, "--from=2:"+position)
	run(0, "imported 3 rows", "import", "etcd", server.URL, "--from=latest:"+position)
}

func TestExportAndImportKeepExpiries(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		run, v := commandsOnANode(t), &vault{t: t, dir: t.TempDir()}
		run(0, "", "put", "a", "1", "--ttl=1h")
		run(0, "", "put", "b", "2")
		want := run(0, `a,1,,,2\S+Z\nb,2,,,\n`, "export", "--format=csv")
		for _, name := range []string{"rows.jsonl", "rows.csv"} {
			name = filepath.Join(v.dir, name)
			run(0, "", "export", name)
			run(0, "imported 2 rows", "import", name)
			run(cli.ExitConflict, "kept 1 row", "import", name, "--no-expiry")
			run(0, "", "import", name, "--no-expiry", "--overwrite")
			run(0, "does not expire", "ttl", "a")
			run(cli.ExitConflict, "kept 1 row", "import", name)
			run(0, "", "put", "a", "1", "--ttl=2h")
			run(cli.ExitConflict, "kept 1 row", "import", name)
			run(0, "rows that expire: 1", "import", name, "--overwrite")
			run(0, regexp.QuoteMeta(want), "export", "--format=csv")
		}
		run(0, "imported 0 rows.*expired already: 1", "import", v.file("old.csv", "key;value;Shardd Expires\nc;3;1999-01-01 00:00:00Z\n"))
		run(0, "imported 1 row", "import", v.file("foreign", `{"key":"c","value":"3","expires":"1999-01-01T00:00:00Z"}`))
		run(cli.ExitUsage, "line 2: shardd_expires is", "import", v.file("bad.csv", "key,value,shardd_expires\nc,3,1/2/2030\n"))
	})
}
