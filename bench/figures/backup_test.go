package figures

import (
	"bytes"
	"context"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/base"
)

// Three nodes get 1 GiB of records from a restore. They are backed up beside a steady load and a ledger of transfers, and the
// last backup is restored into three new nodes.
func TestFiguresOfBackups(t *testing.T) {
	begin(t)
	records := sized(1<<10, 1<<20)
	f, load := backupFigures{T: t, dir: t.TempDir()}, newSteadyLoad(t, records)
	l := &workload.TransferLedger{Shards: f.generate("generated", load.properties)}
	source := harness.StartWithBackups(t, binaries(), 3, f.dir, nil)
	f.restore(source, "generated")
	source.Do(&sharddv1.JobSpec{Kind: admin.KindScatter, Start: base.UserStart(), End: base.UserEnd()}) // the leaders

	db := source.DB()
	stop := l.Start(t, db, sized(20*time.Millisecond, 100*time.Millisecond))
	load.alone(db, "warming up")
	var before, after []int64
	rates := sized([]string{"0"}, []string{"0", "64MiB"})
	if publishing() { // only the default
		rates = rates[:1]
	}
	speeds, alone, beside := make([][]float64, len(rates)), make([][]float64, len(rates)), make([][]float64, len(rates))
	for range sized(1, 3) {
		for i, rate := range rates {
			f.must(os.RemoveAll(filepath.Join(f.dir, "taken")))
			alone[i] = append(alone[i], load.alone(db, "alone"))
			beside[i] = append(beside[i], load.during(db, "during the backup", func() {
				before = l.Counts()
				moved, took := source.Backup("create", "taken", "--rate", rate)
				after = l.Counts()
				speeds[i] = append(speeds[i], float64(moved.Bytes)/mib/took.Seconds())
			}))
		}
	}
	for i, rate := range rates {
		t.Logf("backup with --rate %s: %.0f MiB/s, of %.0f; p99 %.1f ms, and %.1f ms without a backup", rate, median(speeds[i]), speeds[i],
			median(beside[i]), median(alone[i]))
	}
	stop()
	f.discard(source)

	target := harness.StartWithBackups(t, binaries(), 3, f.dir, nil)
	restoreRate := f.restore(target, "taken")
	l.Check(t, target.DB(), "", before, after)
	t.Logf("the ledger over %d shards equals a moment of the backup", len(l.Shards))
	found := 0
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
	harness.PutResult(t, resultsPath(t, "backups"),
		copyRates{Idle: restoreRate, Loaded: median(speeds[0]), P99Before: median(alone[0]), P99During: median(beside[0])})
}

type backupFigures struct {
	*testing.T
	dir string
}

func (f backupFigures) must(err error) {
	if err != nil {
		f.Helper()
		f.Fatal(err)
	}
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
func (f backupFigures) generate(url string, load ycsb.Properties) (firsts [][]byte) {
	var keys, values [][]byte
	collect := func(changed ycsb.Properties, take func(key, record []byte)) {
		p := load.Clone()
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
func (f backupFigures) restore(c *harness.Cluster, url string) (mibPerSecond float64) {
	f.Cleanup(func() { f.discard(c) })
	moved, took := c.Backup("restore", url)
	mibPerSecond = float64(moved.Bytes) / mib / took.Seconds()
	f.Logf("restore of the %s backup: %d MiB in %.1f s, %.0f MiB/s", url, moved.Bytes>>20, took.Seconds(), mibPerSecond)
	f.must(os.RemoveAll(filepath.Join(f.dir, url)))
	c.WaitHealthy()
	return mibPerSecond
}

// discard ends a cluster and deletes its data, but not its logs.
func (f backupFigures) discard(c *harness.Cluster) {
	for i, n := range c.Nodes {
		c.Kill(i)
		f.must(os.RemoveAll(n.Dir))
	}
}
