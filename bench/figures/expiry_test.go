package figures

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
)

// startShards starts three nodes with the shards of workload.Splits, and with further flags.
func startShards(t *testing.T, shards int, flags ...string) *harness.Cluster {
	c := newCluster(t, 3)
	for _, n := range c.Nodes {
		n.Args = append(append(n.Args, "--pprof"), flags...)
	}
	c.StartAll()
	c.Init(workload.Splits(shards))
	return c
}

// 64 writers on one key, in three ways that take turns.
func TestFiguresOfACounter(t *testing.T) {
	begin(t)
	all, ctx := startShards(t, sized(1, 16)).DB().All(), t.Context()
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
	turns, turn := sized(1, 7), sized(50*time.Millisecond, time.Second)
	hits, lost := map[string]int64{}, map[string]int64{}
	for range turns {
		for name, write := range ways {
			var mu sync.Mutex
			var wg sync.WaitGroup
			end := time.Now().Add(turn)
			for range 64 {
				wg.Go(func() {
					for first := true; first || time.Now().Before(end); first = false {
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
		t.Logf("%-25s %6.0f a second, %.1f lost races each", name, float64(hits[name])/float64(turns)/turn.Seconds(),
			float64(lost[name])/float64(hits[name]))
		if v, err := all.Get(ctx, []byte(name)); name != "put" && string(v.Bytes) != fmt.Sprint(hits[name]) {
			t.Errorf("%s: the counter is %s after %d hits: %v", name, v.Bytes, hits[name], err)
		}
	}
}

// A million rows of 300 bytes live for 1 to 60 s. They are written at 10,000 a second, while 8 clients read them at random and put
// other keys.
func TestFiguresOfExpiry(t *testing.T) {
	beginAtOnce(t) // the nodes reclaim space 10 to 20 s after the last expiry
	const perBatch, perSecond = 50, 10_000
	rows, longestTTLMS := sized[int64](10_000, 1_000_000), sized(2000, 60_000)
	// A smoke run needs a small memtable to get values into files, and one shard with enough expired bytes for a compaction.
	c, ctx := startShards(t, sized(1, 16), sized([]string{"--memtable", "1MiB"}, nil)...), t.Context()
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
	reading, stop := context.WithCancel(ctx)
	defer readers.Wait()
	defer stop()
	var told, latest atomic.Int64
	var watching atomic.Bool
	readers.Go(func() {
		for ev, err := range all.Watch(reading) {
			switch {
			case err != nil && reading.Err() == nil:
				t.Error(err)
			case ev.Kind == client.EventMark:
				watching.Store(true)
			case ev.Expired:
				told.Add(1)
				latest.Store(max(latest.Load(), int64(time.Since(ev.Expires))))
			}
		}
	})
	c.Until("the watch has begun", func(context.Context) error {
		if !watching.Load() {
			return errors.New("it has delivered no mark")
		}
		return nil
	})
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
					ttls[i] = time.Duration(1000+rand.N(longestTTLMS-1000)) * time.Millisecond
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
	for range sized(2, 8) {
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
	await("all have expired", func() bool { return sum("shardd_expired_rows_total") >= float64(3*rows) && told.Load() == rows })
	stop()
	if t.Logf("a watcher heard of each at most %s after its end", time.Duration(latest.Load())); fullSize() && latest.Load() > int64(2*time.Second) {
		t.Error("want at most 2s")
	}
	t.Logf("%d reads, %d of rows that were gone; %.0f met a row before the sweeper", reads.Load(), foundGone.Load(), sum("shardd_expiry_read_waits_total"))
	for _, le := range []string{"0.5", "1", "2"} {
		t.Logf("sweeps within %s s of their oldest expiry: %.2f %%", le,
			100*sum(`shardd_expiry_delay_seconds_bucket{le="`+le+`"}`)/sum("shardd_expiry_delay_seconds_count"))
	}
	await("the space is back", func() bool { return sum("shardd_engine_blob_bytes")/3/(1<<20) < peak/20 })
	if fullSize() { // the rows of a smoke run are a small part of the heap
		await("the memory is back", func() bool { return float64(liveHeap(t, c.Nodes[0].HTTP)) < peakHeap/2 })
	}
}
