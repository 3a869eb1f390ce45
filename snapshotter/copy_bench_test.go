package snapshotter

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/test/testutil"
)

// BenchmarkCopy copies a shard of 256 MiB between two stores on disk, over loopback TCP. The rows were written out of order. It reports
// the CPU time of both ends together. Run it with -benchtime 1x, because a second copy would find the rows in the sender's cache.
func BenchmarkCopy(b *testing.B) {
	const rows, valueBytes, batchRows = 256 << 10, 1 << 10, 1 << 10
	p := newPair(b, options{disk: true, config: func(c *Config) {
		c.ChunkBytes, c.SendBytesPerSecond = DefaultChunkBytes, 128<<20
	}})
	d := p.testShard(1, 0, 0)
	noise, value := rand.NewChaCha8([32]byte{}), make([]byte, valueBytes)
	batch := p.from.engine.NewBatch()
	for i, row := range rand.New(noise).Perm(rows) {
		_, _ = noise.Read(value)
		batch.Put(fmt.Appendf(bytes.Clone(d.Start), "%06d", row), engine.ValueHeader{Version: 1}, value)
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
	gib := float64(b.N) * rows * valueBytes / (1 << 30)
	b.ReportMetric((cpuTime(b)-before).Seconds()/gib, "cpu-s/GiB")
	tables := testutil.Result(filepath.Glob(filepath.Join(p.to.dir, "*.sst")))(b)
	b.ReportMetric(float64(len(tables)), "tables")
}

func cpuTime(b *testing.B) time.Duration {
	var u syscall.Rusage
	testutil.Must(b, syscall.Getrusage(syscall.RUSAGE_SELF, &u))
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
