package figures

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
)

const (
	watchedPrefixes  = 100
	watchedValueSize = 64
)

// watchSetting returns the number in SHARDD_WATCH_name.
func watchSetting(t *testing.T, name string, otherwise int) int {
	n, err := strconv.Atoi(cmp.Or(os.Getenv("SHARDD_WATCH_"+name), strconv.Itoa(otherwise)))
	if err != nil || n <= 0 {
		t.Fatalf("SHARDD_WATCH_%s: want a number above 0", name)
	}
	return n
}

// watchedCluster starts three processes with ten shards, over keys that begin with two digits.
func watchedCluster(t *testing.T) *harness.Cluster {
	c := newCluster(t, 3)
	for _, n := range c.Nodes {
		n.Args = append(n.Args, "--pprof")
	}
	c.StartAll()
	var splits [][]byte
	for i := 1; i < 10; i++ {
		splits = append(splits, fmt.Append(nil, i))
	}
	c.Init(splits)
	c.WaitHealthy()
	return c
}

// Writers offer SHARDD_WATCH_RATE changes a second for SHARDD_WATCH_SECONDS, in batches of 200. Each of 100 watchers has a
// hundredth of the keys, or all of them. The delay is from the call of the write to the watcher. SHARDD_WATCH_PROFILES names a
// folder for CPU profiles of the watchers' node; -cpuprofile gives that of the clients.
func TestFiguresOfWatches(t *testing.T) {
	begin(t)
	watchers := sized(4, watchedPrefixes)
	t.Run("unwatched", func(t *testing.T) { measureWatches(t, 0, 0) })
	t.Run("disjoint", func(t *testing.T) { measureWatches(t, watchers, 1) })
	t.Run("fan-out", func(t *testing.T) { measureWatches(t, watchers, int64(watchers)) })
}

// measureWatches has each change go to copies of the watchers.
func measureWatches(t *testing.T, watchers int, copies int64) {
	const batch = 200
	const backlog = 50_000 // changes; writers then wait, so that the rate is one that the watchers can keep up
	c := watchedCluster(t)
	rate, seconds := watchSetting(t, "RATE", sized(2000, 110_000)), watchSetting(t, "SECONDS", sized(1, 20))
	db, all, origin := c.DB(), c.DB(client.WithTimeout(harness.Patience)).All(), time.Now()
	ctx, cancel := context.WithCancel(t.Context())
	var watching, writing sync.WaitGroup
	defer watching.Wait()
	defer writing.Wait()
	defer cancel()
	var ready, offered, written, delivered atomic.Int64
	var mu sync.Mutex
	var delays []time.Duration
	for i := range watchers {
		r := db.All()
		if copies == 1 {
			r = db.Prefix(fmt.Appendf(nil, "%02d", i))
		}
		watching.Go(func() {
			puts, marked := 0, sync.OnceFunc(func() { ready.Add(1) })
			for ev, err := range r.Watch(ctx) {
				switch {
				case err != nil && ctx.Err() == nil:
					t.Errorf("watcher %d: %v", i, err)
					cancel()
				case ev.Kind == client.EventMark:
					marked()
				case ev.Kind == client.EventPut:
					if puts++; puts%batch == 0 {
						mu.Lock()
						delays = append(delays, time.Since(origin)-time.Duration(binary.BigEndian.Uint64(ev.Value)))
						mu.Unlock()
						delivered.Add(batch)
					}
				}
			}
		})
	}
	await := func(what string, n *atomic.Int64, want int64) {
		c.Until(what, func(context.Context) error {
			if n.Load() != want && !t.Failed() {
				return fmt.Errorf("%d of %d", n.Load(), want)
			}
			return nil
		})
	}
	await("all watchers have a mark", &ready, int64(watchers))
	began := time.Now()
	for range sized(1, 16) {
		writing.Go(func() {
			value := make([]byte, watchedValueSize)
			for first := true; first || time.Since(began).Seconds() < float64(seconds) && ctx.Err() == nil; first = false {
				time.Sleep(time.Until(began.Add(time.Duration(offered.Add(batch)) * time.Second / time.Duration(rate))))
				for written.Load()*copies-delivered.Load() > backlog*copies && ctx.Err() == nil {
					time.Sleep(time.Millisecond)
				}
				binary.BigEndian.PutUint64(value, uint64(time.Since(origin)))
				b, prefix, from := client.NewBatch(), rand.N(sized(4, watchedPrefixes)), rand.N(10_000)
				for i := range batch {
					b.Put(fmt.Appendf(nil, "%02d/%08d", prefix, from+i), value)
				}
				if _, err := all.Batch(t.Context(), b); err != nil {
					t.Error(err)
					return
				}
				written.Add(batch)
			}
		})
	}
	for _, n := range c.Nodes {
		if dir := os.Getenv("SHARDD_WATCH_PROFILES"); dir != "" && harness.Scrape(t, n.HTTP)["shardd_watch_open"] > 0 {
			profile := harness.Get(t, fmt.Sprintf("http://%s/debug/pprof/profile?seconds=%d", n.HTTP, max(seconds/4, 1)))
			if err := os.WriteFile(filepath.Join(dir, filepath.Base(t.Name())+".pprof"), []byte(profile), 0o600); err != nil {
				t.Error(err)
			}
		}
	}
	writing.Wait()
	t.Logf("%.0f changes written a second, of %d offered", float64(written.Load())/time.Since(began).Seconds(), rate)
	if await("all changes are delivered", &delivered, written.Load()*copies); watchers > 0 && !t.Failed() {
		t.Logf("%.0f events delivered a second; delay p50 %s, p99 %s", float64(delivered.Load())/time.Since(began).Seconds(),
			workload.Quantile(delays, 0.5).Round(time.Millisecond), workload.Quantile(delays, 0.99).Round(time.Millisecond))
	}
}

// A mirror of SHARDD_WATCH_ROWS rows is made while a client changes them, and is then compared with a scan.
func TestFiguresOfAMirror(t *testing.T) {
	begin(t)
	const batch = 2000
	c := watchedCluster(t)
	rows, all := watchSetting(t, "ROWS", sized(4000, 10_000_000)), c.DB(client.WithTimeout(harness.Patience)).All()
	key := func(i int) []byte { return fmt.Appendf(nil, "%02d/%08d", i*100/rows, i) }
	var writing sync.WaitGroup
	var next atomic.Int64
	for w := range 4 {
		writing.Go(func() {
			random, value := rand.NewChaCha8([32]byte{byte(w)}), make([]byte, watchedValueSize)
			for end := int(next.Add(batch)); end-batch < rows && !t.Failed(); end = int(next.Add(batch)) {
				b := client.NewBatch()
				for i := end - batch; i < min(end, rows); i++ {
					_, _ = random.Read(value)
					b.Put(key(i), value)
				}
				if _, err := all.Batch(t.Context(), b); err != nil {
					t.Error(err)
				}
			}
		})
	}
	writing.Wait()
	var mirrored atomic.Bool
	changed := map[int]uint64{}
	writing.Go(func() {
		for !mirrored.Load() && !t.Failed() {
			i := rand.N(rows)
			var err error
			if changed[i], err = all.Put(t.Context(), key(i), []byte("changed")); err != nil {
				t.Error(err)
			}
		}
	})
	began := time.Now()
	m, err := all.Mirror(t.Context())
	took := time.Since(began)
	mirrored.Store(true)
	if writing.Wait(); err != nil {
		t.Fatal(err)
	}
	defer m.Close()
	for i, version := range changed {
		if err := m.Wait(t.Context(), key(i), version); err != nil {
			t.Fatal(err)
		}
	}
	var mem runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&mem)
	t.Logf("%d rows of %d bytes mirrored in %s (%.0f a second) while %d were changed; %d bytes of memory a row", rows,
		len(key(0))+watchedValueSize, took.Round(time.Millisecond), float64(rows)/took.Seconds(), len(changed), mem.HeapAlloc/uint64(rows))
	for row, err := range all.Scan(t.Context(), client.Prefetch()) {
		if v, _ := m.Get(row.Key); err != nil || v.Version != row.Version || string(v.Bytes) != string(row.Value) || m.Len() != rows {
			t.Fatalf("the mirror has %d rows and %+v for %+v: %v", m.Len(), v, row, err)
		}
	}
}
