package raftlog

import (
	"bytes"
	"errors"
	"math"
	"runtime"
	"testing"
	"weak"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
)

// store is a Pebble database in memory whose Raft entries bypass the write-ahead log.
type store struct {
	*Logs
	batches *batch.Pool
}

func newStore(t *testing.T, cacheBytes int64) store {
	db, err := pebble.Open("", &pebble.Options{FS: vfs.NewMem(), DisableWAL: true, MemTableSize: 32 << 20})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = db.Close() })
	c := prometheus.NewCounter(prometheus.CounterOpts{})
	batches := batch.NewPool(db, rowcache.New(0), lifecycle.New(nil))
	return store{NewLogs(db, wal.New(wal.Config{}), storeerr.FromPebble, cacheBytes, Metrics{c, c, c}), batches}
}

func (s store) newLog(t *testing.T, shard base.ShardID) *Log {
	l, err := s.Open(layout.ReplicaState{
		Shard: shard, Desc: &base.Descriptor{}, Truncated: layout.TruncatedState{Index: layout.InitialIndex, Term: layout.InitialTerm},
	})
	if err != nil {
		t.Fatal(err)
	}
	return l
}

func (s store) commit(t *testing.T, fill func(*batch.Batch)) {
	b := s.batches.Get()
	defer b.Close()
	fill(b)
	spill(batch.Raw(b))
	if err := errors.Join(b.Err(), s.db.Apply(batch.Raw(b).Pebble(), pebble.NoSync)); err != nil {
		t.Fatal(err)
	}
}

// spill writes the changes of the Raft logs to Pebble, as if a checkpoint followed each commit.
func spill(w *batch.Writes) {
	for _, op := range w.LogOps {
		if op.Kind == batch.OpClear {
			continue
		}
		for _, e := range op.Entries {
			k, v := w.Set(layout.LogKeyLen, layout.EntryHeaderLen+len(e.Data))
			layout.PutLogKey(k, op.Shard, e.Index)
			layout.PutEntryHeader(v, e.Type, e.Term)
			copy(v[layout.EntryHeaderLen:], e.Data)
		}
		w.DeleteEntries(op.Shard, op.From+uint64(len(op.Entries)), op.To)
	}
}

func TestTheCacheEvictsTheOldestRunsOfAllLogsAndKeepsItsBudget(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	e := newStore(t, 4*runBytes)
	const logs = 3
	var ls [logs]*Log
	for i := range ls {
		ls[i] = e.newLog(t, base.ShardID(10+i))
	}
	data := bytes.Repeat([]byte("x"), runBytes-entryOverhead) // one entry makes a run
	app := func(i int) {
		_, last := ls[i].Bounds()
		e.commit(t, func(b *batch.Batch) {
			ls[i].Append(b, []raftpb.Entry{{Term: 6, Index: last + 1, Data: data}})
		})
	}
	cached := func(i int) int {
		first, last := ls[i].Bounds()
		ents, _ := ls[i].ring.entries(first, last+1)
		return len(ents)
	}
	for range 3 {
		app(0)
	}
	app(1)
	app(2) // over the budget: the oldest run of log 0 goes
	if a, b, c := cached(0), cached(1), cached(2); a != 2 || b != 1 || c != 1 {
		t.Fatalf("cached entries %d %d %d, want 2 1 1", a, b, c)
	}
	for range 4 {
		app(2)
	}
	if a, b, c := cached(0), cached(1), cached(2); a != 0 || b != 0 || c != 4 {
		t.Fatalf("cached entries %d %d %d, want 0 0 4", a, b, c)
	}
	ents, err := ls[0].Entries(11, 14, math.MaxUint64)
	if err != nil || len(ents) != 3 || !bytes.Equal(ents[2].Data, data) {
		t.Fatal("evicted entries are not read back", err)
	}
	if cached(0) != 0 {
		t.Fatal("catching up filled the cache")
	}
	for range 5 * minRunsToDrop { // runs left behind by truncations must not pile up
		app(0)
		_, last := ls[0].Bounds()
		e.commit(t, func(b *batch.Batch) { ls[0].Truncate(b, last, 6, raftpb.ConfState{}) })
	}
	if n := len(e.cache.mu.runs) - e.cache.mu.head; n > 2*minRunsToDrop+2 {
		t.Fatalf("%d runs in the list of an almost empty cache", n)
	}
}

func TestTheCacheKeepsItsBudgetWhenTwoWorkersEvictOutOfOrder(t *testing.T) {
	c := &entryCache{budget: 4 * runBytes}
	r := &ring{cache: c}
	appendRuns := func(from, to uint64) {
		for index := from; index <= to; index++ {
			r.append([]raftpb.Entry{{Index: index, Data: make([]byte, runBytes)}})
		}
	}
	appendRuns(1, 3)
	first, _ := c.popOldest()
	second, _ := c.popOldest()
	r.evict(second.start)
	r.evict(first.start)
	appendRuns(4, 20)
	if n, stale := c.bytes.Load(), c.stale.Load(); n > c.budget || stale != 0 {
		t.Errorf("%d bytes in a cache of %d, and %d stale runs", n, c.budget, stale)
	}
}

func TestTheCacheKeepsTheNewestEntriesOfManySlowLogs(t *testing.T) {
	e := newStore(t, 256<<10)
	var logs []*Log
	for shard := range base.ShardID(50) {
		logs = append(logs, e.newLog(t, shard+1))
	}
	for index := uint64(layout.InitialIndex + 1); index < 40; index++ {
		e.commit(t, func(b *batch.Batch) {
			for _, l := range logs {
				l.Append(b, []raftpb.Entry{{Index: index, Term: 6, Data: make([]byte, 1000)}})
			}
		})
		for _, l := range logs {
			if _, ok := l.ring.term(index); !ok {
				t.Fatalf("entry %d of %s was evicted at once", index, l.shard)
			}
		}
	}
}

func TestTheDataOfAnUncachedEntryIsFreed(t *testing.T) {
	e := newStore(t, 8<<20)
	l := e.newLog(t, 7)
	const first = layout.InitialIndex + 1
	data := make([]byte, 1<<10)
	dropped := weak.Make(&data[0])
	e.commit(t, func(b *batch.Batch) {
		l.Append(b, []raftpb.Entry{{Term: 6, Index: first, Data: data}, {Term: 6, Index: first + 1}})
	})
	data = nil
	l.UncacheTo(first)
	runtime.GC()
	if dropped.Value() != nil {
		t.Error("the cache still refers to the data")
	}
	if _, ok := l.ring.term(first + 1); !ok {
		t.Error("the next entry is no longer cached")
	}
}

func TestALongLogKnowsItsSizeInBoundedMemory(t *testing.T) {
	e := newStore(t, 1<<20)
	l := e.newLog(t, 7)
	data := make([]byte, 2000)
	var want []uint64 // the size of each entry
	grow := func(from, term uint64, n, size int) {
		var ents []raftpb.Entry
		first, _ := l.Bounds()
		want = want[:from-first]
		for i := range uint64(n) {
			ents = append(ents, raftpb.Entry{Term: term, Index: from + i, Data: data[:size]})
			want = append(want, uint64(layout.EntryHeaderLen+size))
		}
		e.commit(t, func(b *batch.Batch) { l.Append(b, ents) })
	}
	check := func(tolerance uint64) {
		t.Helper()
		var sum uint64
		for _, size := range want {
			sum += size
		}
		if got := l.Bytes(); max(got, sum)-min(got, sum) > tolerance {
			t.Fatalf("%d entries have %d bytes, want %d", len(want), got, sum)
		}
		if n := cap(l.worker.sizes); n > mostSpans {
			t.Fatalf("%d entries take %d spans", len(want), n)
		}
	}
	for range 10 {
		for _, size := range []int{0, 2000, 30} {
			_, last := l.Bounds()
			grow(last+1, 6, 100_000/(size+50), size)
			check(0)
		}
	}
	tolerance := 2 * 4 * l.Bytes() / mostSpans // a cut at each end
	_, last := l.Bounds()
	grow(last-5000, 7, 1, 10)
	check(tolerance)
	for len(want) > 0 {
		first, _ := l.Bounds()
		n := min(len(want), 777)
		e.commit(t, func(b *batch.Batch) { l.Truncate(b, first+uint64(n)-1, 6, raftpb.ConfState{}) })
		want = want[n:]
		check(tolerance)
	}
	check(0)
}
