package snapshotter

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/test/testutil"
)

// BenchmarkCopy copies a shard of 1 GiB between two stores on disk, over loopback TCP. The rows were written out of order. It reports
// the CPU time of both ends together, and that of uniform gets at the receiver as a share of that at the sender. Run it with
// -benchtime 1x, because a second copy would find the rows in the sender's cache.
func BenchmarkCopy(b *testing.B) {
	for _, valueBytes := range []int{1 << 10, 64 << 10} {
		b.Run(fmt.Sprint("value=", valueBytes), func(b *testing.B) { benchmarkCopy(b, valueBytes) })
	}
}

func benchmarkCopy(b *testing.B, valueBytes int) {
	rows, batchRows := 1<<30/valueBytes, 1<<20/valueBytes
	p := newPair(b, options{disk: true, config: func(c *Config) {
		c.ChunkBytes, c.SendBytesPerSecond = DefaultChunkBytes, 128<<20
	}})
	d := p.testShard(1, 0, 0)
	key := func(row int) []byte { return fmt.Appendf(bytes.Clone(d.Start), "%07d", row) }
	noise, value := rand.NewChaCha8([32]byte{}), make([]byte, valueBytes)
	batch := p.from.engine.NewBatch()
	for i, row := range rand.New(noise).Perm(rows) {
		_, _ = noise.Read(value)
		batch.Put(key(row), engine.ValueHeader{Version: 1}, value)
		if (i+1)%batchRows == 0 {
			testutil.Must(b, p.from.engine.Commit(batch, false))
			batch.Reset()
		}
	}
	batch.Close()
	time.Sleep(time.Second) // for the last flush

	before := cpuTime(b)
	for b.Loop() {
		p.mustSend(d)
	}
	b.ReportMetric((cpuTime(b)-before).Seconds()/float64(b.N), "cpu-s/GiB")
	tables := testutil.Result(filepath.Glob(filepath.Join(p.to.dir, "*.sst")))(b)
	b.ReportMetric(float64(len(tables)), "tables")

	costOfGets := func(e *engine.Engine) float64 {
		before, pick := cpuTime(b), rand.New(noise)
		for range min(rows/4, 20_000) {
			if _, _, ok, err := e.Get(key(pick.IntN(rows)), value[:0]); !ok {
				b.Fatalf("a row is missing: %v", err)
			}
		}
		return float64(cpuTime(b) - before)
	}
	ratios := make([]float64, 7)
	for i := range ratios {
		ratios[i] = costOfGets(p.to.engine) / costOfGets(p.from.engine)
	}
	slices.Sort(ratios)
	b.ReportMetric(ratios[len(ratios)/2], "get-cpu-moved/written")
}

func cpuTime(b *testing.B) time.Duration {
	var u syscall.Rusage
	testutil.Must(b, syscall.Getrusage(syscall.RUSAGE_SELF, &u))
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
