package engine

import (
	"cmp"
	"encoding/binary"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/test/testutil"
)

var (
	loadShrink   = flag.Int64("load.shrink", 512, "BenchmarkTerabyteLoad divides all sizes by this")
	loadGiB      = flag.Int64("load.gib", 1024, "BenchmarkTerabyteLoad stands for a store of so many GiB")
	loadRepeats  = flag.Int("load.repeats", 5, "BenchmarkTerabyteLoad loads so many times")
	loadTuning   = flag.String("load.only", "", "BenchmarkTerabyteLoad runs only this tuning: fixed or growing")
	loadFixedGiB = flag.Int64("load.fixed-gib", 256, "BenchmarkTerabyteLoad ends the load with fixed sizes at so many GiB")
	loadValue    = flag.Int("load.value", 1024, "BenchmarkTerabyteLoad writes values of so many bytes")
)

// BenchmarkTerabyteLoad loads rows in random order into a store that stands for 1 TiB on a server with 128 GiB of memory. It
// compares a fixed memtable and cache with those that grow with the store. Run it with -benchtime 1x.
//
// The store, its memtables, tables, levels and cache are divided by one factor. The store thus has as many levels, files and
// flushes, and the same blob depth, as at full size. Rows, blocks and the segments of the write-ahead log do not shrink, and
// neither does the cost of creating a file. Syncs are left out for that reason. The load waits for compactions at the backlog
// at which admission control would hold it, and two compactions may run at once.
//
// A whole load with the fixed sizes takes minutes, so by default it runs once and stands for 256 GiB. For all of it, pass
// -load.only fixed -load.repeats 1 -load.fixed-gib 1024.
func BenchmarkTerabyteLoad(b *testing.B) {
	shrink := *loadShrink
	tunings := []struct {
		name                  string
		maxMemTable, maxCache int64
		gib                   int64
		loads                 []loadResult
	}{
		{name: "fixed", maxMemTable: defaults.MemTableBytes, maxCache: defaults.CacheBytes, gib: min(*loadFixedGiB, *loadGiB)},
		{name: "growing", maxMemTable: 1 << 30, maxCache: 16 << 30, gib: *loadGiB},
	}
	for repeat := range *loadRepeats {
		for i := range tunings {
			t := &tunings[i]
			if cmp.Or(*loadTuning, t.name) != t.name || repeat > 0 && t.name == "fixed" && *loadTuning == "" {
				continue
			}
			o := Options{
				Dir: b.TempDir(), FS: storefs.Wrap(unsyncedFS{vfs.Default}), OpenFiles: 8192, ReserveBytes: -1, ProbeInterval: -1,
				MemTableBytes: defaults.MemTableBytes / shrink, MaxMemTableBytes: t.maxMemTable / shrink,
				CacheBytes: defaults.CacheBytes / shrink, MaxCacheBytes: t.maxCache / shrink,
				shrink: shrink, segmentBytes: 128 << 10, noUpkeep: true, MaxCompactions: 2,
			}
			r := runLoad(b, o, t.gib<<30/shrink)
			t.loads = append(t.loads, r)
			fmt.Printf("%-8s %4d GiB: %s\n", t.name, t.gib, r)
		}
	}
	for _, t := range tunings {
		if len(t.loads) > 0 {
			r := medianLoad(t.loads)
			fmt.Printf("%-8s %4d GiB, medians of %d: %s\n", t.name, t.gib, len(t.loads), r)
			b.ReportMetric(r.ratio(), t.name+"-last/second")
		}
	}
}

// loadResult describes one load.
type loadResult struct {
	rates                 [10]float64 // of each tenth, in MiB/s
	amplification         float64     // bytes written to tables and blob files for each byte put
	files, manifest, open float64     // at the end: the number of files, the size of a new manifest in MiB, the seconds that Open takes
}

func (r loadResult) ratio() float64 { return r.rates[9] / r.rates[1] }

func (r loadResult) String() string {
	return fmt.Sprintf("MiB/s by tenth %.0f, last/second %.2f, write amplification %.1f, %.0f files, manifest %.1f MiB, open %.2f s",
		r.rates, r.ratio(), r.amplification, r.files, r.manifest, r.open)
}

func medianLoad(loads []loadResult) (m loadResult) {
	median := func(field func(*loadResult) *float64) {
		var all []float64
		for i := range loads {
			all = append(all, *field(&loads[i]))
		}
		slices.Sort(all)
		*field(&m) = all[len(all)/2]
	}
	for i := range m.rates {
		median(func(r *loadResult) *float64 { return &r.rates[i] })
	}
	median(func(r *loadResult) *float64 { return &r.amplification })
	median(func(r *loadResult) *float64 { return &r.files })
	median(func(r *loadResult) *float64 { return &r.manifest })
	median(func(r *loadResult) *float64 { return &r.open })
	return m
}

// runLoad puts so many bytes into a new store, and removes the store.
func runLoad(b *testing.B, o Options, total int64) (r loadResult) {
	defer os.RemoveAll(o.Dir)
	e := mustOpen(b, o)
	rng, values := rand.New(rand.NewPCG(1, 2)), noise(1, 8<<20)
	const keyBytes, batchBytes = 17, 8 << 10
	batch, key := e.NewBatch(), make([]byte, 0, keyBytes)
	var put, checked int64
	for tenth := range r.rates {
		start, before := time.Now(), put
		for put < total*int64(tenth+1)/10 {
			for batch.Len() < batchBytes {
				key = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(append(key[:0], base.SpaceUser), rng.Uint64()), rng.Uint64())
				batch.Put(key, ValueHeader{Version: 1}, values[rng.IntN(len(values)-*loadValue):][:*loadValue])
				put += int64(keyBytes + *loadValue)
			}
			if err := e.Commit(batch, false); err != nil {
				b.Fatal(err)
			}
			batch.Reset()
			if flushBytes, _ := e.sizes.MemTableBytes(); put-checked >= flushBytes {
				checked = put
				awaitCompactions(e)
			}
		}
		r.rates[tenth] = float64(put-before) / (1 << 20) / time.Since(start).Seconds()
	}
	batch.Close()
	m := e.db.Metrics()
	var written uint64
	for i := range m.Levels {
		l := &m.Levels[i]
		written += l.TableBytesFlushed + l.TableBytesCompacted + l.BlobBytesCompacted // the last includes the blob files of flushes
	}
	r.amplification, r.files = float64(written)/float64(put), float64(m.Total().TablesCount)+float64(m.BlobFiles.LiveCount)
	mustClose(b, e)

	start := time.Now()
	e = mustOpen(b, o)
	r.open = time.Since(start).Seconds()
	mustClose(b, e)
	desc, err := pebble.Peek(o.Dir, vfs.Default)
	if err != nil {
		b.Fatal(err)
	}
	info, err := os.Stat(desc.ManifestFilename)
	if err != nil {
		b.Fatal(err)
	}
	r.manifest = float64(info.Size()) / (1 << 20)
	return r
}

// awaitCompactions returns when the backlog is within the target of admission control.
func awaitCompactions(e *Engine) {
	for l, ok := e.Backlog(); ok && (l.Sublevels > 30 || l.DebtBytes > l.DebtLimit); l, ok = e.Backlog() {
		time.Sleep(time.Millisecond)
	}
}

// BenchmarkFastFollower appends and applies entries of 4 KiB at full speed for six seconds, and truncates them after a second and a
// half as a follower does. It compares a write-ahead log of fixed length with one that follows the load. Run it with -benchtime 1x.
// With a fixed length, 87 % of the entries are spilled, which doubles the CPU time of a write.
func BenchmarkFastFollower(b *testing.B) {
	for _, v := range []struct {
		name     string
		mostKept int
	}{{"fixed", 6}, {"following", wal.MostKeptSegments}} {
		b.Run(v.name, func(b *testing.B) {
			e := mustOpen(b, Options{Dir: b.TempDir(), ReserveBytes: -1, noUpkeep: true, mostKept: v.mostKept})
			defer mustClose(b, e)
			f := newFollower(b, e, 4<<10)
			start, cpu := time.Now(), processorTime(b)
			for time.Since(start) < 6*time.Second {
				f.write(256)
			}
			mib := float64(f.written) / (1 << 20)
			b.ReportMetric(mib/time.Since(start).Seconds(), "MiB/s")
			b.ReportMetric((processorTime(b)-cpu).Seconds()*1000/mib, "cpu-ms/MiB")
			b.ReportMetric(testutil.Value(b, e.metrics.wal.SpilledBytes)/float64(f.written), "spilled/written")
		})
	}
}
