package shard

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/wire"
)

// BenchmarkSplitBehindAnInstall splits a shard while a snapshot of a few rows is being installed, on a real disk and beside
// writes of 1 KiB. It reports the medians of the split, of the installation, and of a split with nothing beside it but the
// writes. When installations and splits shared a goroutine, the split took about 80 ms instead of 6 to 18 ms.
func BenchmarkSplitBehindAnInstall(b *testing.B) {
	eng, err := engine.Open(engine.Options{Dir: b.TempDir() + "/data", Fatal: func(err error) { b.Errorf("fatal: %v", err) }})
	if err != nil {
		b.Fatal(err)
	}
	s, err := New(Config{Store: 2, Incarnation: 1, Engine: eng, Sender: nobody{}, Clock: clock.Process()})
	if err != nil {
		b.Fatal(err)
	}
	run := runAlone(b, s, eng)
	defer run.stop(b)
	for id, bounds := range map[base.ShardID][2]string{7: {"a", "b"}, 8: {"c", "d"}} {
		if err := s.Create(desc(id, bounds[0], bounds[1], 2), nil, true); err != nil {
			b.Fatal(err)
		}
	}
	var done atomic.Bool
	var written atomic.Int64
	var writers sync.WaitGroup
	defer writers.Wait()
	defer done.Store(true)
	for w := range 64 {
		writers.Go(func() {
			for i := 0; !done.Load(); i++ {
				run.do(op(wire.OpPut, 7, fmt.Sprintf("a%02d %07d", w, i%100_000), string(make([]byte, 1024))))
				written.Add(1)
			}
		})
	}
	next := base.ShardID(100)
	split := func() time.Duration {
		next++
		d, _ := s.Descriptor(8)
		key := base.UserKey(fmt.Appendf(nil, "c%06d", 900_000-int(next)))
		began := time.Now()
		for {
			_, _, err := s.Split(b.Context(), 8, d.Epoch, []SplitSide{{ID: next, Start: key}})
			if err == nil {
				return time.Since(began)
			}
			var refused *BoundaryError
			var elsewhere *NotLeaderError
			if !errors.As(err, &elsewhere) && (!errors.As(err, &refused) || !refused.Retry) {
				b.Fatal(err)
			}
		}
	}
	src, err := engine.Open(engine.Options{Dir: "data", FS: engine.NewMemFS()})
	if err != nil {
		b.Fatal(err)
	}
	defer src.Close()
	split()
	var alone, beside, installs []time.Duration
	began := time.Now()
	b.ResetTimer()
	for n := range b.N {
		for at := written.Load(); written.Load() < at+20_000; { // the memtable fills
			time.Sleep(time.Millisecond)
		}
		alone = append(alone, split())
		start := fmt.Sprintf("x%08d", n)
		d := desc(base.ShardID(10_000+n), start, start+"~", 1, 2)
		m, st := staged(b, src, eng, d, []engine.KV{{Key: d.Start, Value: []byte("value")}})
		ended := make(chan time.Duration, 1)
		asked := time.Now()
		op := s.installs.installSnapshot(m, st, func(err error) {
			if err != nil {
				b.Error(err)
			}
			ended <- time.Since(asked)
		})
		for begun := false; !begun; {
			s.replicas.RLock()
			begun = op.working || op.finished
			s.replicas.RUnlock()
		}
		beside = append(beside, split())
		installs = append(installs, <-ended)
	}
	b.StopTimer()
	median := func(all []time.Duration) float64 {
		slices.Sort(all)
		return float64(all[len(all)/2].Microseconds()) / 1e3
	}
	b.ReportMetric(median(alone), "ms-split-alone")
	b.ReportMetric(median(beside), "ms-split-beside")
	b.ReportMetric(float64(beside[len(beside)-1].Microseconds())/1e3, "ms-split-beside-max")
	b.ReportMetric(median(installs), "ms-install")
	b.ReportMetric(float64(written.Load())/time.Since(began).Seconds(), "writes/s")
	b.ReportMetric(0, "ns/op")
}

// staged creates a shard of stores 1 and 2 on src, and stages it on dst for replica 2.
func staged(
	tb testing.TB, src, dst *engine.Engine, d *base.Descriptor, rows []engine.KV,
) (*engine.SnapshotMeta, *engine.Staging) {
	tb.Helper()
	w := src.NewBatch()
	defer w.Close()
	w.CreateReplica(d, 1, 1, rows)
	if err := src.Commit(w, true); err != nil {
		tb.Fatal(err)
	}
	v, err := src.OpenShardView(d.Shard)
	if err != nil {
		tb.Fatal(err)
	}
	m := &engine.SnapshotMeta{
		Shard: d.Shard, From: 1, To: 2, FromStore: 1, ToStore: 2, RaftTerm: engine.InitialTerm, Desc: v.Desc(),
		Applied: v.Applied(),
	}
	st, err := stageView(v, m, dst, uint64(d.Shard))
	if err := errors.Join(err, v.Close()); err != nil {
		tb.Fatal(err)
	}
	return m, st
}
