package figures

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
)

// mostBackupRatio is how many times as long as on few shards a backup of the same rows may take on many.
const mostBackupRatio = 3

// Two clusters of three nodes have the same rows of 1 KiB, in 16 and in 8,192 shards. Each job runs on both, in five alternating
// repeats unless it is slow or changes the cluster. To choose jobs, name their subtests in -run.
func TestFiguresOfJobsOnManyShards(t *testing.T) {
	begin(t)
	rows := sized(200, 40_000)
	clusters := []*jobCluster{newJobCluster(t, sized(2, 16), rows), newJobCluster(t, sized(70, 8192), rows)}
	for _, job := range []struct {
		name         string
		once, pauses bool // pauses: the job pauses writes, so the next one would wait for the cool-down
		run          func(c *jobCluster, repeat int)
	}{
		{name: "backup", pauses: true, run: func(c *jobCluster, repeat int) { c.backUp(fmt.Sprint("full", repeat)) }},
		{name: "incremental", pauses: true, run: func(c *jobCluster, _ int) {
			c.write(rows / 20)
			c.backUp("base", "--incremental")
		}},
		{name: "snapshot", pauses: true, run: func(c *jobCluster, _ int) {
			s, err := c.db.Snapshot(c.Context())
			c.must(err)
			c.must(s.Close())
		}},
		{name: "export", run: func(c *jobCluster, _ int) { c.ctl("export") }},
		{name: "health", run: func(c *jobCluster, _ int) { c.ctl("health") }},
		{name: "watch", once: true, run: func(c *jobCluster, _ int) {
			for event, err := range c.db.All().Watch(c.Context()) {
				c.must(err)
				if event.Kind == client.EventMark {
					break
				}
			}
		}},
		{name: "verify", once: true, run: func(c *jobCluster, _ int) { c.ctl("verify", "--wait") }},
		{name: "restore", once: true, run: func(c *jobCluster, _ int) { c.ctl("backup", "restore", "base", "--to-prefix", "restored") }},
		{name: "delete", once: true, run: func(c *jobCluster, _ int) { c.must(c.db.Prefix([]byte("k")).DeleteAll(c.Context())) }},
		{name: "drain", once: true, run: func(c *jobCluster, _ int) { c.ctl("nodes", "drain", "n1", "--wait") }},
	} {
		t.Run(job.name, func(t *testing.T) {
			var seconds [2][]float64
			var ratios []float64
			repeats := sized(1, 5)
			if job.once {
				repeats = 1
			}
			for repeat := range repeats {
				if job.pauses {
					time.Sleep(sized(0, 2*time.Second))
				}
				for i, c := range clusters {
					c.T = t
					began := time.Now()
					job.run(c, repeat)
					seconds[i] = append(seconds[i], time.Since(began).Seconds())
				}
				ratios = append(ratios, seconds[1][repeat]/seconds[0][repeat])
			}
			t.Logf("%.3f s on %d shards, %.3f s on %d: %.1f times, of %.1f", median(seconds[0]), clusters[0].shards, median(seconds[1]),
				clusters[1].shards, median(ratios), ratios)
			if fullSize() && job.name == "backup" && median(ratios) > mostBackupRatio {
				t.Errorf("a backup takes %.1f times as long on many shards, want at most %d", median(ratios), mostBackupRatio)
			}
		})
	}
}

// jobCluster is one side of TestFiguresOfJobsOnManyShards. It has a full backup at the URL "base".
type jobCluster struct {
	backupFigures
	cluster      *harness.Cluster
	db           *client.DB
	shards, rows int
}

func jobKey(row int) []byte { return fmt.Appendf(nil, "k%06d", row) }

func newJobCluster(t *testing.T, shards, rows int) *jobCluster {
	c := &jobCluster{backupFigures: backupFigures{T: t, dir: t.TempDir()}, shards: shards, rows: rows}
	var splits [][]byte
	for i := 1; i < shards; i++ {
		splits = append(splits, jobKey(i*rows/shards))
	}
	c.cluster = harness.StartWithBackups(t, binaries(), 3, c.dir, splits)
	c.db = c.cluster.DB(client.WithTimeout(harness.WaitTimeout))
	c.write(1)
	c.backUp("base")
	objects, err := filepath.Glob(filepath.Join(c.dir, "base", "*", "data", "*"))
	c.must(err)
	t.Logf("a full backup of %d shards has %d files of rows and sums", shards, len(objects))
	return c
}

// write gives one row in every step a random value.
func (c *jobCluster) write(step int) {
	var writers errgroup.Group
	writers.SetLimit(256)
	for row := 0; row < c.rows; row += step {
		writers.Go(func() error {
			value := make([]byte, 1<<10)
			rand.Read(value)
			_, err := c.db.All().Put(c.Context(), jobKey(row), value)
			return err
		})
	}
	c.must(writers.Wait())
}

func (c *jobCluster) ctl(args ...string) string {
	c.Helper()
	out, errOut, code := c.cluster.Ctl(args...)
	if code != 0 {
		c.Fatalf("%q: exit code %d\n%.1000s%s", args, code, out, errOut)
	}
	return out
}

func (c *jobCluster) backUp(args ...string) {
	var moved harness.BackupMoved
	c.must(json.Unmarshal([]byte(c.ctl(append([]string{"backup", "create", "-o", "json"}, args...)...)), &moved))
	if moved.Rows != int64(c.rows) {
		c.Fatalf("the backup of %d shards has %d of %d rows", c.shards, moved.Rows, c.rows)
	}
}
