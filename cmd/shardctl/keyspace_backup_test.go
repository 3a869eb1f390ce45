package main

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testcluster"
)

func TestOneKeyspaceIsRestoredUnderAnyName(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		a := u.create("a")
		a.grant(1, 20)
		a.put("leased", "", 1)
		old := a.put("a", "1", 0)
		u.create("ab").put("other", "", 0)
		want, _ := a.state()
		u.run("backup create all", 0, "")
		u.run("backup create one --keyspace a", 0, "")
		u.run("backup create one --keyspace typo", cli.ExitNotFound, "does not exist")
		u.run("backup create one --keyspace a --start b", cli.ExitUsage, "not both")
		a.put("a", "2", 0)

		u.run("backup restore all --keyspace a", cli.ExitConflict, "--to-keyspace")
		u.run("backup restore all --to-keyspace b", cli.ExitUsage, "needs --keyspace")
		u.run("backup restore all --keyspace typo", cli.ExitNotFound, "has no keyspace typo")
		u.run("backup restore all --keyspace a --to-keyspace b", 0, `\nkeyspace b is active at revision \d+\n$`)
		u.run("backup restore one --keyspace a --to-keyspace c -o json", 0, `"name": "c",\s+"active": true`)
		u.run("backup restore all _etcd/a/ --prefix --to-prefix _etcd/d/", 0, "keyspace d is active")
		u.run("keyspace delete --yes a", 0, "")
		u.run("backup restore one", 0, "keyspace a is active")
		names := []string{"a", "b", "c", "d"}
		for _, name := range names {
			got, _ := u.client(name).state()
			requireSame(t, "keyspace "+name, got, want)
			u.client(name).requireCompacted(old)
		}
		time.Sleep(25 * time.Second)
		for _, name := range names {
			if got, _ := u.client(name).state(); len(got) != 1 {
				t.Errorf("after the end of its lease, keyspace %s has %q", name, got)
			}
		}
	})
}

func TestABackupThatIsRestoredTwiceRepeatsNoRevision(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		c := u.create("a")
		last := c.put("a", "1", 0)
		// The second backup has a revision close to the clock, so the clock alone does not keep its restores apart.
		for _, url := range []string{"first", "second"} {
			u.run("backup create --keyspace a "+url, 0, "")
			for range 2 {
				time.Sleep(time.Second)
				u.run("keyspace delete --yes a", 0, "")
				u.run("backup restore --keyspace a "+url, 0, "is active")
				next := c.put("a", "2", 0)
				if next <= last+1000 {
					t.Fatalf("the %s backup continues at revision %d, too close to %d", url, next, last)
				}
				last = next
			}
		}
	})
}

func TestARestoreOfTheClusterActivatesItsKeyspaces(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newKeyspaceUser(t, 1)
		u.create("empty")
		u.create("a").put("a", "1", 0)
		want, _ := u.client("a").state()
		u.run("put plain row", 0, "")
		u.run("backup create all", 0, "")
		rows := filepath.Join(t.TempDir(), "rows.json")
		if err := os.WriteFile(rows, []byte(u.run("export --skip-keyspaces", 0, "")+u.run("export _etcd/a/ --prefix", 0, "")), 0o600); err != nil {
			t.Fatal(err)
		}

		// A plain import would mix old rows into the keyspace.
		u.client("a").put("a", "2", 0)
		newer, _ := u.client("a").state()
		u.run("import", 0, `(?s)imported 1 row.*left out, rows of keyspaces`, rows)
		got, _ := u.client("a").state()
		requireSame(t, "the keyspace after an import of its old rows", got, newer)

		for _, line := range []string{"keyspace delete --yes a", "keyspace delete --yes empty", "del plain"} {
			u.run(line, 0, "")
		}
		u.run("backup restore all", 0, `keyspace a is active.*\nkeyspace empty is active`)
		got, _ = u.client("a").state()
		requireSame(t, "the restored keyspace", got, want)
	})
}

func TestABackupDuringALargeDeletionIsWhole(t *testing.T) {
	t.Run("decided", func(t *testing.T) { backUpDuringALargeDeletion(t, 0) })
	t.Run("staged", func(t *testing.T) { backUpDuringALargeDeletion(t, 8*time.Millisecond) })
}

func backUpDuringALargeDeletion(t *testing.T, delay time.Duration) {
	testcluster.Run(t, func(t *testing.T) {
		const keys = 400 // their deletion takes several batches
		u := newKeyspaceUser(t, 3)
		c := u.create("a")
		c.putLongKeys(keys, "")
		for _, from := range u.site.Machines() {
			for _, to := range u.site.Machines() {
				u.site.Net.ChangeLink(from.Host, to.Host, func(l *memnet.Link) { l.Latency = time.Millisecond })
			}
		}
		// The backup takes its snapshot a few round trips after the job has begun, which is usually between two of those batches.
		u.run("backup create b --keyspace a --wait=false", 0, "")
		time.Sleep(delay)
		c.delete("\x00", "\x00")
		u.until("backup", func() bool { return len(u.list("b")) == 1 })
		u.site.Net.Heal()
		u.run("backup restore b --keyspace a --to-keyspace b", 0, "is active")
		u.run("keyspace check b", 0, "")
		if got, _ := u.client("b").state(); len(got) != 0 && len(got) != keys {
			t.Errorf("the backup has %d of the %d keys", len(got), keys)
		}
	})
}
