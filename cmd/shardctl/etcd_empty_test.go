package main

import (
	"bytes"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/etcd/snapfile"
	"github.com/shardd/shardd/internal/test/etcdtest"
	"github.com/shardd/shardd/internal/test/testcluster"
)

// emptyEtcdSnapshot returns the name of a snapshot file that has no keys.
func emptyEtcdSnapshot(t *testing.T, revision int64) string {
	contents := snapfile.Contents{
		Revision: revision, Records: func(func(snapfile.Record, error) bool) {}, Leases: func() []snapfile.Lease { return nil },
	}
	layout, err := snapfile.Plan(contents)
	if err != nil {
		t.Fatal(err)
	}
	var file bytes.Buffer
	if err := snapfile.Write(&file, layout, contents); err != nil {
		t.Fatal(err)
	}
	name := filepath.Join(t.TempDir(), "empty.db")
	if err := os.WriteFile(name, file.Bytes(), 0o600); err != nil {
		t.Fatal(err)
	}
	return name
}

func TestAnImportFromEtcdThatFindsNothingSaysWhy(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		run, unused, emptied := commandsOnANode(t), emptyEtcdSnapshot(t, 1), emptyEtcdSnapshot(t, 9)
		for _, target := range [][]string{nil, {"--dry-run"}, {"--keyspace=a"}, {"--keyspace=b", "--dry-run"}} {
			in := func(code int, pattern string, args ...string) {
				t.Helper()
				run(code, pattern, append(append([]string{"import", "etcd"}, args...), target...)...)
			}
			in(0, `^warning: \S+ has no keys: nothing was ever written to it with etcd's v3 API.*v2 API.* 0 rows`, unused)
			in(cli.ExitNotFound, "begins with /app/.*nothing was ever written.*v2 API", unused, "/app/", "--prefix")
			in(cli.ExitNotFound, "begins with app/.*slash", etcdFixture, "app/", "--prefix")
		}
		run(0, `"rows": 0.*warning: \S+ has no keys at revision 9: .* deleted.*v2 API`, "import", "etcd", emptied, "-o", "json")
		run(0, "^warning: no key in .* follows the position", "import", "etcd", etcdFixture, "/other/", "--prefix", "--from=file17:2f6f746865722f62")
		// The summary already explains keys that were left out.
		run(0, "^imported 0 rows.*with a lease: 1", "import", "etcd", etcdFixture, "/app/leased", "--prefix", "--leases=skip")
	})
}

// This test runs on the real clock, because etcd is a real process.
func TestAnExportToEtcdThatFindsNothingSaysWhy(t *testing.T) {
	server := etcdtest.Start(t)
	run := commandsOnANode(t)
	run(0, "^warning: the cluster has no ordinary rows.*snapshot save.*exported 0 rows", "export", "etcd", server.URL)
	run(0, "", "put", "a", "1")
	run(0, "^warning: no row begins with /a.*exported 0 rows", "export", "etcd", server.URL, "/a", "--prefix")
	run(0, "^warning: no row follows the position", "export", "etcd", server.URL, "--from=61", "--no-snapshot")
	run(0, "^exported 1 row", "export", "etcd", server.URL)
}

// This test runs on the real clock, because etcd is a real process.
func TestAnImportLeavesOutKeysOfTheV2APIOnlyOnRequest(t *testing.T) {
	if help, _ := exec.Command("etcd", "--help").CombinedOutput(); !bytes.Contains(help, []byte("--enable-v2 ")) {
		t.Skip("NOT TESTED: no etcd with the v2 API is on PATH")
	}
	server := etcdtest.Start(t, "--enable-v2")
	run := commandsOnANode(t)
	server.Ctl("put", "/new", "1")
	run(0, "^checked 1 row", "import", "etcd", server.URL, "--dry-run")

	put, err := http.NewRequestWithContext(t.Context(), http.MethodPut, server.URL+"/v2/keys/old?value=1", nil)
	if err != nil {
		t.Fatal(err)
	}
	resp, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(put)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	for _, target := range [][]string{nil, {"--keyspace=a"}} {
		command := append([]string{"import", "etcd", server.URL}, target...)
		run(cli.ExitUsage, "has keys in its v2 store.*--skip-v2", command...)
		run(0, "imported 1 row", append(command, "--skip-v2")...)
	}
}
