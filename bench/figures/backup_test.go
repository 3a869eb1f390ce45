package figures

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/config"
)

// Three processes are filled by a restore, backed up under YCSB A and a ledger, and restored into three new ones. It takes
// about five times the size on disk.
//
//	SHARDD_BACKUP_SIZE    of the rows; 10GiB
//	SHARDD_BACKUP_RATES   the --rate of each backup; 64MiB,0
//	SHARDD_BACKUP_OPS     YCSB operations a second; 0, which is as many as 64 clients get
//	SHARDD_BACKUP_CHANGES rows that change between a full and an incremental backup of the restored cluster; unset: no such backups
func TestFiguresOfBackups(t *testing.T) {
	begin(t)
	size, err := config.ParseBytes(cmp.Or(os.Getenv("SHARDD_BACKUP_SIZE"), sized("1MiB", "10GiB")))
	f := backupFigures{T: t, dir: t.TempDir()}
	f.must(err)
	records := size >> 10
	f.load, err = ycsb.Workload("a")
	f.must(err)
	f.load["recordcount"] = fmt.Sprint(records)
	disk := f.diskRate(min(size, 2<<30))
	t.Logf("disk: %.0f MB/s, written in sequence and synced", disk)

	l := &workload.TransferLedger{Shards: f.generate("generated")}
	source := harness.StartWithBackups(t, harness.Built(), 3, f.dir, nil)
	f.restore(source, "generated")
	source.Do(&sharddv1.JobSpec{Kind: admin.KindScatter, Start: base.UserStart(), End: base.UserEnd()}) // the leaders

	stop := l.Start(t, source.DB(), sized(20*time.Millisecond, 100*time.Millisecond))
	idle := func() { time.Sleep(sized(100*time.Millisecond, min(max(time.Duration(size>>28), 3), 30)*time.Second)) }
	f.underLoad(source, "warming up", idle)
	alone := f.underLoad(source, "alone", idle)
	var before, after []int64
	for rate := range strings.SplitSeq(cmp.Or(os.Getenv("SHARDD_BACKUP_RATES"), sized("0", "64MiB,0")), ",") {
		f.must(os.RemoveAll(filepath.Join(f.dir, "taken")))
		during := f.underLoad(source, "during the backup", func() {
			before = l.Counts()
			moved, took := source.Backup("create", "taken", "--rate", rate)
			after = l.Counts()
			speed := float64(moved.Bytes) / 1e6 / took.Seconds()
			t.Logf("backup with --rate %s: %d MiB in %.1f s, %.0f MB/s, %.2f of the disk's", rate, moved.Bytes>>20, took.Seconds(), speed, speed/disk)
		})
		again := f.underLoad(source, "alone again", idle) // compactions make the load drift
		t.Logf("p99 with --rate %s: %.2f times that before, %.2f times that after", rate, during/alone, during/again)
		alone = again
	}
	stop()
	f.discard(source)

	target := harness.StartWithBackups(t, harness.Built(), 3, f.dir, nil)
	f.restore(target, "taken")
	l.Check(t, target.DB(), "", before, after)
	t.Logf("the ledger over %d shards equals a moment of the backup", len(l.Shards))
	found := int64(0)
	for row, err := range target.DB().All().Scan(t.Context(), client.KeysOnly(), client.Parallel(4)) {
		if f.must(err); !bytes.Contains(row.Key, []byte("/account")) && !bytes.HasPrefix(row.Key, []byte("transfers/")) {
			found++
		}
	}
	if t.Logf("%d of %d records are there", found, records); found != records {
		t.Fail()
	}
	if out, errOut, code := target.Ctl("verify", "--rate", "1GiB", "--wait"); code != 0 {
		t.Fatal(out, errOut)
	}
	t.Log("all replicas are equal")
	if changes := cmp.Or(os.Getenv("SHARDD_BACKUP_CHANGES"), sized("20", "")); changes != "" {
		f.incremental(target, changes)
	}
}

// Two clusters of three processes have the same rows of 1 KiB, in 16 and in 8,192 shards. Each job runs on both, in alternating
// repeats, but the slow ones run only once. To choose jobs, name their subtests in -run.
func TestFiguresOfJobsOnManyShards(t *testing.T) {
	begin(t)
	rows := sized(200, 40_000)
	clusters := []*jobCluster{newJobCluster(t, sized(2, 16), rows), newJobCluster(t, sized(70, 8192), rows)}
	for _, job := range []struct {
		name string
		run  func(c *jobCluster, repeat int)
	}{
		{"backup", func(c *jobCluster, repeat int) { c.backUp(fmt.Sprint("full", repeat)) }},
		{"incremental", func(c *jobCluster, _ int) {
			c.write(rows / 20)
			c.backUp("base", "--incremental")
		}},
		{"snapshot", func(c *jobCluster, _ int) {
			s, err := c.db.Snapshot(c.Context())
			c.must(err)
			c.must(s.Close())
		}},
		{"export", func(c *jobCluster, _ int) { c.ctl("export") }},
		{"watch", func(c *jobCluster, _ int) {
			for event, err := range c.db.All().Watch(c.Context()) {
				c.must(err)
				if event.Kind == client.EventMark {
					break
				}
			}
		}},
		{"health", func(c *jobCluster, _ int) { c.ctl("health") }},
		{"verify", func(c *jobCluster, _ int) { c.ctl("verify", "--wait") }},
		{"restore", func(c *jobCluster, repeat int) {
			c.ctl("backup", "restore", "base", "--to-prefix", fmt.Sprint("restored", repeat))
		}},
		{"delete", func(c *jobCluster, _ int) { c.must(c.db.Prefix([]byte("k")).DeleteAll(c.Context())) }},
		{"drain", func(c *jobCluster, _ int) { c.ctl("nodes", "drain", "n1", "--wait") }},
	} {
		t.Run(job.name, func(t *testing.T) {
			var seconds [2][]float64
			repeats := sized(1, 5)
			if slices.Contains([]string{"watch", "verify", "drain"}, job.name) {
				repeats = 1
			}
			for repeat := range repeats {
				if slices.Contains([]string{"backup", "incremental", "snapshot"}, job.name) {
					time.Sleep(sized(0, 2*time.Second)) // or the job would wait for the cool-down of the previous write pause
				}
				for i, c := range clusters {
					c.T = t
					began := time.Now()
					job.run(c, repeat)
					seconds[i] = append(seconds[i], time.Since(began).Seconds())
				}
			}
			few, many := median(seconds[0]), median(seconds[1])
			t.Logf("%.3f s on %d shards, %.3f s on %d: %.1f times, of %.2f", few, clusters[0].shards, many, clusters[1].shards, many/few, seconds)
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
	c.cluster = harness.StartWithBackups(t, harness.Built(), 3, c.dir, splits)
	c.db = c.cluster.DB(client.WithTimeout(harness.Patience))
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

// incremental updates random records between two backups.
func (f backupFigures) incremental(c *harness.Cluster, changes string) {
	full, took := c.Backup("create", "again", "--rate", "0")
	f.Logf("backup without load: %d MiB in %.1f s, %.0f MB/s", full.Bytes>>20, took.Seconds(), float64(full.Bytes)/1e6/took.Seconds())
	p := f.load.Clone()
	maps.Copy(p, ycsb.Properties{"operationcount": changes, "threadcount": "16", "readproportion": "0", "updateproportion": "1",
		"requestdistribution": "uniform"})
	db, err := ycsb.NewClient(c.DB(), p)
	f.must(err)
	_, err = ycsb.Run(f.Context(), ycsb.Config{DB: db, Name: "a", Properties: p})
	f.must(err)
	moved, took := c.Backup("create", "again", "--rate", "0", "--incremental")
	f.Logf("incremental backup after %s updates: read %d KiB and wrote %d KiB in %.1f s", changes, moved.ReadBytes>>10, moved.WrittenBytes>>10,
		took.Seconds())
}

type backupFigures struct {
	*testing.T
	dir  string
	load ycsb.Properties
}

func (f backupFigures) must(err error) {
	if err != nil {
		f.Helper()
		f.Fatal(err)
	}
}

// diskRate returns MB/s.
func (f backupFigures) diskRate(size int64) float64 {
	file, err := os.Create(filepath.Join(f.dir, "probe"))
	f.must(err)
	defer func() { f.must(errors.Join(file.Close(), os.Remove(file.Name()))) }()
	block := make([]byte, 1<<20)
	rand.Read(block)
	began := time.Now()
	for range size >> 20 {
		_, err := file.Write(block)
		f.must(err)
	}
	f.must(file.Sync())
	return float64(size) / 1e6 / time.Since(began).Seconds()
}

// insertsOnly takes what a load of one thread inserts.
type insertsOnly struct {
	ycsb.DB
	take func(key, record []byte)
}

func (db insertsOnly) Insert(_ context.Context, key, record []byte) error {
	db.take(key, record)
	return nil
}

// generate writes a backup with the keys of the load, and returns one of each shard. The values repeat after 4 MiB, which no
// compression here can see.
func (f backupFigures) generate(url string) (firsts [][]byte) {
	var keys, values [][]byte
	collect := func(changed ycsb.Properties, take func(key, record []byte)) {
		p := f.load.Clone()
		maps.Copy(p, changed)
		_, err := ycsb.Load(f.Context(), ycsb.Config{DB: insertsOnly{take: take}, Properties: p})
		f.must(err)
	}
	collect(ycsb.Properties{"fieldcount": "1", "fieldlength": "1"}, func(key, _ []byte) { keys = append(keys, bytes.Clone(key)) })
	collect(ycsb.Properties{"recordcount": "4096"}, func(_, record []byte) { values = append(values, bytes.Clone(record)) })
	slices.SortFunc(keys, bytes.Compare)

	storage, err := backup.Open(url, backup.Access{Dir: f.dir})
	f.must(err)
	defer storage.Close()
	m := &backup.Manifest{ID: backup.NewID(time.Now()), Moment: time.Now()}
	w, perShard := backup.Writer{Storage: storage, ID: m.ID}, min(len(keys)/sized(2, 8), 160<<10)
	var span backup.Span
	for at := 0; at < len(keys); at += perShard {
		if span = (backup.Span{Start: span.End}); at+perShard < len(keys) {
			span.End = keys[at+perShard]
		}
		files, err := w.Write(f.Context(), span, func(_ backup.Span, visit func(backup.Row) error) (err error) {
			for i := at; i < min(at+perShard, len(keys)) && err == nil; i++ {
				err = visit(backup.Row{Key: keys[i], Value: values[i%len(values)], Version: 1})
			}
			return err
		}, nil)
		f.must(err)
		m.Shards, firsts = append(m.Shards, backup.Shard{Span: span, Files: files}), append(firsts, keys[at])
	}
	f.must(backup.WriteManifest(f.Context(), storage, m))
	f.Logf("generated %d records in %d shards", m.Rows, len(m.Shards))
	return firsts
}

// restore uses a backup up. The clock stops when the command ends: by then all replicas have the rows on disk.
func (f backupFigures) restore(c *harness.Cluster, url string) {
	f.Cleanup(func() { f.discard(c) })
	moved, took := c.Backup("restore", url)
	f.Logf("restore of the %s backup: %d MiB in %.1f s, %.0f MB/s", url, moved.Bytes>>20, took.Seconds(), float64(moved.Bytes)/1e6/took.Seconds())
	f.must(os.RemoveAll(filepath.Join(f.dir, url)))
	c.WaitHealthy()
}

// discard ends a cluster and deletes its data, but not its logs.
func (f backupFigures) discard(c *harness.Cluster) {
	for i, n := range c.Nodes {
		c.Kill(i)
		f.must(os.RemoveAll(n.Dir))
	}
}

// underLoad runs YCSB A for as long as work takes, and returns its p99.
func (f backupFigures) underLoad(c *harness.Cluster, what string, work func()) float64 {
	p := f.load.Clone()
	p["threadcount"], p["target"] = "64", cmp.Or(os.Getenv("SHARDD_BACKUP_OPS"), sized("200", "0"))
	p.Bound(0, time.Hour)
	db, err := ycsb.NewClient(c.DB(), p)
	f.must(err)
	ctx, cancel := context.WithCancel(f.Context())
	defer cancel()
	var report *ycsb.Report
	var wg sync.WaitGroup
	wg.Go(func() { report, err = ycsb.Run(ctx, ycsb.Config{DB: db, Name: "a", Properties: p}) })
	work()
	cancel()
	if wg.Wait(); report == nil {
		f.Fatal(err)
	}
	total := report.Total
	f.Logf("YCSB A %s: %.0f a second, p50 %.1f ms, p99 %.1f ms; failed or cut off at the end: %v", what, total.OpsPerSec,
		total.Latency.P50/1000, total.Latency.P99/1000, total.Errors)
	return total.Latency.P99
}
