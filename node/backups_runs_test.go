package node

import (
	"fmt"
	"maps"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client"
)

// objects returns how many objects with rows, sums or diffs a backup has written.
func (c *backupCluster) objects(id string) (n int) {
	for _, pattern := range []string{"*.*", "?/*/*.rows", "?/*/*.sums", "?/*/*.diff"} {
		names, err := filepath.Glob(filepath.Join(c.dir, id, "data", pattern))
		c.check(err)
		n += len(names)
	}
	return n
}

// With five nodes, no node has all shards of a run.
func TestABackupOfManySmallShardsWritesFewFiles(t *testing.T) {
	if testing.Short() {
		t.Skip("runs 96 shards on five nodes, which is slow under the race detector; not with -short")
	}
	inVirtualTime(t, func(t *testing.T) {
		const shards, runs = 96, 32
		c := startBackupClusterOf(t, 5, shards)
		for i := range shards {
			key := func(name string) []byte { return fmt.Appendf(nil, "k%03d-%s", i, name) }
			c.apply(new(client.Batch).Put(key("a"), key("1")).Put(key("b"), key("2")).PutWith(key("c"), key("3"), client.TTL(time.Hour)))
		}
		for shard := 30; shard < 33; shard++ { // each shard of one run takes more than a page
			c.put(shard, "0", strings.Repeat("x", 520<<10))
			c.put(shard, "1", strings.Repeat("y", 520<<10))
		}
		backUp := func(what string) *pb.BackupJob {
			t.Helper()
			caughtUp(t, c.procs)
			j, rows := c.read(c.create(&pb.BackupSpec{Incremental: true}))
			if want := c.scan(""); !maps.Equal(rows, want) || j.Progress.Rows != uint64(len(want)) || j.Progress.ShardsDone != j.Progress.Shards {
				t.Fatalf("%s: %v has %d rows, and the cluster has %d", what, j, len(rows), len(want))
			}
			return j
		}
		if n := c.objects(backUp("the full backup").Id); n != 2*runs {
			t.Errorf("the full backup of %d shards has %d objects, want %d", shards, n, 2*runs)
		}
		if j := backUp("no change"); j.Progress.ShardsUnchanged != shards || j.Progress.ReadBytes != 0 || c.objects(j.Id) != 0 {
			t.Errorf("without a change, %v has %d objects", j, c.objects(j.Id))
		}
		for i := range 3 { // whichever node writes the run, it has some of them and lacks others
			c.put(6+i, "a", "changed")
		}
		if j := backUp("changes in one run"); j.Progress.ShardsUnchanged != shards-3 || c.objects(j.Id) != 1 {
			t.Errorf("after changes in one run, %v has %d objects", j, c.objects(j.Id))
		}
		splitByJob(c.procs[0], "k001-b")
		c.put(1, "d", "after the split")
		if j := backUp("a split"); c.objects(j.Id) != 1 {
			t.Errorf("a split has moved the bounds of the runs: %v has %d objects", j, c.objects(j.Id))
		}

		s, err := backup.Open(".", backup.Access{Dir: c.dir})
		c.check(err)
		defer s.Close()
		m, err := backup.ReadManifest(t.Context(), s, "")
		c.check(err)
		for f, err := range m.Files(t.Context(), s, backup.Span{}) {
			c.check(err)
			c.check(backup.ReadFile(t.Context(), s, f, func(r backup.Row) error {
				if (r.Expiry != 0) != strings.HasSuffix(string(r.Key), "-c") {
					t.Errorf("%s has the expiry %d", r.Key, r.Expiry)
				}
				return nil
			}))
		}
	})
}
