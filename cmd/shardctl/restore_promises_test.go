package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/node"
)

func TestARestoreReplacesOrKeepsAKeyspaceOnlyOnRequest(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		a := u.create("a")
		a.put("key", "1", 0)
		want, _ := a.state()
		u.run("put plain row", 0, "")
		u.run("backup create all", 0, "")
		old := a.put("key", "2", 0)
		u.run("del plain", 0, "")

		u.run("backup restore all", cli.ExitConflict, "(?s)keyspace a exists.*--replace-keyspaces.*--keep-keyspaces")
		u.run("backup restore all --keep-keyspaces --replace-keyspaces", cli.ExitUsage, "cannot be combined")
		u.run("backup restore all --keep-keyspaces", 0, "(?s)restored 1 row.*keyspace a is left as it is")
		u.run("backup restore all --keyspace typo --dry-run", cli.ExitNotFound, "has no keyspace typo")
		u.run("backup restore all --keyspace a --replace-keyspaces --dry-run", 0, "keyspace a would be replaced at revision 3")
		u.run("backup restore all --keyspace a --replace-keyspaces", 0, `keyspace a was replaced at revision 3\nkeyspace a is active at revision \d{1,14}\n`)
		got, _ := a.state()
		requireSame(t, "the replaced keyspace", got, want)
		a.requireCompacted(old)
	})
}

func TestNoCommandPromisesWhatANodeWithoutTheBackupsCannotDo(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		u := newBackupUser(t, func(cfg *node.Config) { cfg.Settings.Backup.Dir = dir })
		u.run("put a 1", 0, "")
		u.run("backup create prod", 0, "")
		const dryRun = "backup restore prod --to-prefix z/ --dry-run"
		u.run(dryRun, 0, "would restore")
		u.run("backup restore prod ab --prefix --dry-run", cli.ExitNotFound, "has no row")

		files, _ := filepath.Glob(filepath.Join(dir, "prod", "*", "data", "*.rows"))
		if err := os.Rename(files[0], files[0]+".away"); err != nil {
			t.Fatal(err)
		}
		u.run(dryRun, cli.ExitFailed, "is missing")
		if err := os.Rename(files[0]+".away", files[0]); err != nil {
			t.Fatal(err)
		}

		third, empty := u.site.Machines()[2], t.TempDir()
		if err := third.Stop(); err != nil {
			t.Fatal(err)
		}
		u.site.start(third, func(cfg *node.Config) { cfg.Settings.Backup.Dir = empty })
		u.run("health --wait --timeout 60s", 0, "")
		u.endpoints = u.site.Machines()[0].Addr()
		const notShared = "n3: .* is not shared"
		u.run(dryRun, cli.ExitUsage, notShared)
		u.run("backup restore prod --to-prefix z/", cli.ExitFailed, notShared)
		u.run("backup verify prod", 0, "(?s)is intact.*warning: .*"+notShared)
		u.run("backup create prod --wait=false", cli.ExitUsage, notShared)
		u.run("backup schedule set nightly prod --cron @daily", cli.ExitUsage, notShared)
	})
}

func TestAnUnfinishedRestoreIsShownUntilItIsAbandoned(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		u := newBackupUser(t, func(cfg *node.Config) { cfg.Settings.Backup.Dir = dir })
		u.run("put a", 0, "", strings.Repeat("x", 100_000))
		u.run("backup create prod", 0, "")
		if code, _, errOut := u.site.execute(u.endpoints, strings.Fields("backup restore prod --to-prefix z/ --rate 1KiB --timeout 10s")...); code == 0 ||
			!strings.Contains(errOut, "backup abandon") {
			t.Fatalf("the restore has ended with %d: %s", code, errOut)
		}
		time.Sleep(5 * time.Second) // the node learns that the command has ended
		u.run("get z/a", cli.ExitUsage, "restore of these keys is not finished")
		u.run("backup status", 0, "(?s)stopped; clients cannot use.*to finish it.*shardctl backup abandon")
		u.run("health", cli.ExitUnhealthy, "(?s)restore of backup .* has stopped.*backup abandon")
		u.run("backup abandon", cli.ExitUsage, "--yes")
		u.run("backup abandon 0badc0de --yes", cli.ExitNotFound, "no unfinished restore")
		u.run("backup abandon --yes", 0, "deleted its rows")
		u.run("get z/a", cli.ExitNotFound, "")
		u.run("health --wait", 0, "")
	})
}
