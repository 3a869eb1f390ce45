package figures

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
)

// sixteenShards starts three nodes. Shards begin at "01" to "15".
func sixteenShards(t *testing.T) *harness.Cluster {
	if os.Getenv("SHARDD_E2E") != "figures" {
		t.Skip("measures; runs with SHARDD_E2E=figures")
	}
	c := harness.New(t, harness.Built(), 3)
	for _, n := range c.Nodes {
		n.Args = append(n.Args, "--pprof")
	}
	c.StartAll()
	var splits [][]byte
	for i := 1; i < 16; i++ {
		splits = append(splits, fmt.Appendf(nil, "%02d", i))
	}
	c.Init(splits)
	c.WaitHealthy()
	return c
}

// 64 writers on one key, in three ways that take turns.
func TestFiguresOfACounter(t *testing.T) {
	all, ctx := sixteenShards(t).DB().All(), t.Context()
	ways := map[string]func(key []byte) error{
		"put": func(key []byte) error { _, err := all.Put(ctx, key, []byte("1")); return err },
		"add": func(key []byte) error { _, err := all.Add(ctx, key, 1); return err },
		"get and compare-and-swap": func(key []byte) error {
			v, _ := all.Get(ctx, key)
			n, _ := strconv.Atoi(string(v.Bytes))
			_, err := all.CompareAndSwap(ctx, key, v.Version, fmt.Append(nil, n+1))
			return err
		},
	}
	const turns = 7
	hits, lost := map[string]int64{}, map[string]int64{}
	for range turns {
		for name, write := range ways {
			var mu sync.Mutex
			var wg sync.WaitGroup
			end := time.Now().Add(time.Second)
			for range 64 {
				wg.Go(func() {
					for time.Now().Before(end) {
						err := write([]byte(name))
						mu.Lock()
						if err == nil {
							hits[name]++
						} else if lost[name]++; !errors.Is(err, client.ErrConflict) {
							t.Error(err)
						}
						mu.Unlock()
					}
				})
			}
			wg.Wait()
		}
	}
	for name := range ways {
		t.Logf("%-25s %6d a second, %.1f lost races each", name, hits[name]/turns, float64(lost[name])/float64(hits[name]))
		if v, err := all.Get(ctx, []byte(name)); name != "put" && string(v.Bytes) != fmt.Sprint(hits[name]) {
			t.Errorf("%s: the counter is %s after %d hits: %v", name, v.Bytes, hits[name], err)
		}
	}
}

// A million rows of 300 bytes live for 1 to 60 s. They are written at 10,000 a second, while 8 clients read them at random and put
// other keys.
func TestFiguresOfExpiry(t *testing.T) {
	const rows, perBatch, perSecond = 1_000_000, 50, 10_000
	c, ctx := sixteenShards(t), t.Context()
	all := c.DB().All()
	sum := func(metric string) (n float64) {
		for _, node := range c.Nodes {
			n += harness.Scrape(t, node.HTTP)[metric]
		}
		return n
	}
	report := func(when string) (values, heap float64) {
		heap, rss := memory(t, c.Nodes[0])
		values = sum("shardd_engine_blob_bytes") / 3 / (1 << 20)
		t.Logf("%s, a node: values on disk %.0f MiB, all files %.0f MiB, heap %.0f, resident %.0f, caches and memtables %.0f MiB", when, values,
			sum("shardd_engine_disk_used_bytes")/3/(1<<20), heap/(1<<20), rss/(1<<20),
			(sum("shardd_engine_block_cache_bytes")+sum("shardd_engine_memtable_bytes"))/3/(1<<20))
		return values, heap
	}
	keyOf := func(i int64) []byte { return fmt.Appendf(nil, "%02d/%08x", i/perBatch%16, uint32(i)*2654435761) }
	lives := make([]atomic.Pointer[workload.Lifetime], rows)
	var next, reads, foundGone atomic.Int64
	var writers, readers sync.WaitGroup
	report("at the start")
	start := time.Now()
	for range 32 {
		writers.Go(func() {
			random, value := rand.NewChaCha8([32]byte{byte(rand.Int()), byte(rand.Int())}), make([]byte, 300)
			for end := next.Add(perBatch); end <= rows && !t.Failed(); end = next.Add(perBatch) {
				<-time.After(time.Until(start.Add(time.Duration(end) * time.Second / perSecond)))
				b, ttls, began := client.NewBatch(), map[int64]time.Duration{}, time.Now()
				for i := end - perBatch; i < end; i++ {
					_, _ = random.Read(value)
					ttls[i] = time.Duration(1000+rand.N(59_000)) * time.Millisecond
					b.PutWith(keyOf(i), value, client.TTL(ttls[i]))
				}
				if _, err := all.Batch(ctx, b); err != nil {
					t.Error(err)
				}
				for i, ttl := range ttls {
					lives[i].Store(new(workload.LifetimeOf(began, ttl)))
				}
			}
		})
	}
	reading, stop := context.WithCancel(ctx)
	defer readers.Wait()
	defer stop()
	for range 8 {
		readers.Go(func() {
			for tick := time.Tick(10 * time.Millisecond); reading.Err() == nil && !t.Failed(); <-tick {
				i := rand.N(min(next.Load()+1, rows))
				if lives[i].Load() == nil {
					continue
				}
				gone, err := lives[i].Load().Get(ctx, all, keyOf(i), []client.ReadOption{client.AtFollower()}[:i%2]...)
				if reads.Add(1); gone {
					foundGone.Add(1)
					lives[i].Store(&workload.Lifetime{Latest: time.Now()})
				}
				if _, putErr := all.Put(ctx, fmt.Appendf(nil, "%02d-%d", i%16, i%1000), nil); err != nil || putErr != nil {
					t.Error(err, putErr)
				}
			}
		})
	}
	var told, latest atomic.Int64
	readers.Go(func() {
		for ev, err := range all.Watch(reading) {
			if err != nil && reading.Err() == nil {
				t.Error(err)
			} else if ev.Expired {
				told.Add(1)
				latest.Store(max(latest.Load(), int64(time.Since(ev.Expires))))
			}
		}
	})
	writers.Wait()
	peak, peakHeap := report(fmt.Sprintf("written in %.0f s", time.Since(start).Seconds()))
	await := func(what string, done func() bool) {
		for deadline := time.Now().Add(3 * time.Minute); !done(); <-time.After(time.Second) {
			if time.Now().After(deadline) {
				report("at the end")
				t.Fatalf("waited in vain until %s", what)
			}
		}
		report(fmt.Sprintf("%s after %.0f s", what, time.Since(start).Seconds()))
	}
	await("all have expired", func() bool { return sum("shardd_expired_rows_total") >= 3*rows && told.Load() == rows })
	stop()
	if t.Logf("a watcher heard of each at most %s after its end", time.Duration(latest.Load())); latest.Load() > int64(2*time.Second) {
		t.Error("want at most 2s")
	}
	t.Logf("%d reads, %d of rows that were gone; %.0f met a row before the sweeper", reads.Load(), foundGone.Load(), sum("shardd_expiry_read_waits_total"))
	for _, le := range []string{"0.5", "1", "2"} {
		t.Logf("sweeps within %s s of their oldest expiry: %.2f %%", le,
			100*sum(`shardd_expiry_delay_seconds_bucket{le="`+le+`"}`)/sum("shardd_expiry_delay_seconds_count"))
	}
	await("the space is back", func() bool { return sum("shardd_engine_blob_bytes")/3/(1<<20) < peak/20 })
	await("the memory is back", func() bool { return float64(liveHeap(t, c.Nodes[0].HTTP)) < peakHeap/2 })
}
