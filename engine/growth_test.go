package engine

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/compactsched"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestTheMemTableGrowsOnlyWhereMemoryAndDiskHaveRoom(t *testing.T) {
	const mib, gib = 1 << 20, 1 << 30
	for name, c := range map[string]struct{ most, store, disk, wantMost, wantNow int64 }{
		"a new store on a large machine":    {gib, 0, 2048 * gib, gib, 32 * mib},
		"a medium store on a large machine": {gib, 16 * gib, 2048 * gib, gib, 128 * mib},
		"a large store on a large machine":  {gib, 1024 * gib, 2048 * gib, gib, gib},
		"a medium disk":                     {gib, 200 * gib, 256 * gib, 256 * mib, 256 * mib},
		"a small disk":                      {gib, 8 * gib, 16 * gib, 32 * mib, 32 * mib},
		"a disk of unknown size":            {gib, 0, 0, gib, 32 * mib},
		"a small store on a medium machine": {192 * mib, gib, 2048 * gib, 32 * mib, 32 * mib},
		"a large store on a medium machine": {192 * mib, 8 * gib, 2048 * gib, 192 * mib, 64 * mib},
	} {
		s, first := memTableSize(compactsched.MemTableSize{Least: 32 * mib, Most: c.most}, c.store, c.disk)
		if first != c.wantMost || s.For(c.store) != c.wantNow {
			t.Errorf("%s: %d MiB of at most %d, want %d of %d", name, s.For(c.store)/mib, first/mib, c.wantNow/mib, c.wantMost/mib)
		}
	}
}

func TestTheCacheAndTheMemTableGrowWithTheStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const least, most, valueBytes = 64 << 10, 8 << 20, 8 << 10
		o := testOptions(t, NewMemFS())
		o.MemTableBytes, o.MaxMemTableBytes, o.CacheBytes, o.MaxCacheBytes, o.segmentBytes = least, most, 1<<20, 1<<30, 32<<10
		e := mustOpen(t, o)
		rows := 0
		// load writes rows up to a total, and returns how many flushes that took.
		load := func(total int) (flushes int64) {
			before := e.db.Metrics().Flush.Count
			for ; rows < total/valueBytes; rows++ {
				commit(t, e, true, func(b *Batch) { b.Put(userKey(rows), ValueHeader{Version: 1}, noise(rows, valueBytes)) })
				synctest.Wait() // for checkpoints and flushes
			}
			return e.db.Metrics().Flush.Count - before
		}
		if flushes, m := load(4<<20), e.db.Metrics(); flushes < 32 || m.MemTable.Size > most/8 {
			t.Errorf("a small store made %d flushes, and has memtables of %d bytes", flushes, m.MemTable.Size)
		}
		for i := range rows {
			if _, _, ok, err := e.Get(userKey(i), nil); !ok || err != nil {
				t.Fatal(i, ok, err)
			}
		}
		if cached := e.db.Metrics().BlockCache.Size; cached < 3<<20 || cached > 5<<20 {
			t.Errorf("a store of 4 MiB caches %d bytes", cached)
		}
		load(22 << 20)
		if flushes := load(26 << 20); flushes > 26 || flushes < 8 {
			t.Errorf("a store of 24 MiB made %d flushes for 4 MiB", flushes)
		}
		for range 2 { // before and after a restart
			synctest.Wait()
			e.sizes.Follow(e.db.Metrics()) // as the next checkpoint would
			if memTable, _ := e.sizes.MemTableBytes(); memTable < 3*least || e.sizes.cacheBytes.Load() < 6<<20 {
				t.Errorf("a store of 26 MiB has a memtable of %d bytes and a cache of %d", memTable, e.sizes.cacheBytes.Load())
			}
			mustClose(t, e)
			e = mustOpen(t, o)
		}
		mustClose(t, e)
	})
}

func TestAStoreFitsInMemoryUpToTwiceTheLargestCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const cache, valueBytes = 1 << 20, 8 << 10
		o := testOptions(t, NewMemFS())
		o.MemTableBytes, o.CacheBytes, o.MaxCacheBytes, o.segmentBytes = 256<<10, cache/2, cache, 32<<10
		e := mustOpen(t, o)
		rows := 0
		for _, size := range []int{cache, 3 * cache} {
			for ; rows < size/valueBytes; rows++ {
				commit(t, e, true, func(b *Batch) { b.Put(userKey(rows), ValueHeader{Version: 1}, noise(rows, valueBytes)) })
				synctest.Wait() // for checkpoints and flushes
			}
			for range 2 { // before and after a restart
				if fits := e.sizes.fitsInMemory(); fits != (size == cache) {
					t.Errorf("a store of %d bytes fits in memory: %t", size, fits)
				}
				mustClose(t, e)
				e = mustOpen(t, o)
			}
		}
		mustClose(t, e)
	})
}

func TestTheMemTableBeginsToGrowWithoutARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const least, most, valueBytes = 64 << 10, 384 << 10, 8 << 10
		o := testOptions(t, NewMemFS())
		o.MemTableBytes, o.MaxMemTableBytes, o.segmentBytes = least, most, 32<<10
		e := mustOpen(t, o)
		rows := 0
		// load writes rows up to a total, and returns the bytes per flush and the largest memtable that Pebble has allocated.
		load := func(total int) (perFlush int, largest uint64) {
			from, flushes := rows, e.db.Metrics().Flush.Count
			for ; rows < total/valueBytes; rows++ {
				commit(t, e, true, func(b *Batch) { b.Put(userKey(rows), ValueHeader{Version: 1}, noise(rows, valueBytes)) })
				if rows%2 == 0 { // the other commits run beside checkpoints and flushes
					synctest.Wait()
					m := e.db.Metrics().MemTable
					largest = max(largest, m.Size/uint64(m.Count))
				}
			}
			return (rows - from) * valueBytes / int(e.db.Metrics().Flush.Count-flushes), largest
		}
		if perFlush, largest := load(7 << 20); perFlush < least/2 || largest != least {
			t.Errorf("a small store flushes %d bytes from memtables of %d", perFlush, largest)
		}
		load(15 << 20)
		if perFlush, largest := load(17 << 20); perFlush < 3*least/2 || largest > most {
			t.Errorf("a large store flushes %d bytes from memtables of %d", perFlush, largest)
		}
		mustClose(t, e)
	})
}

// follower writes to shard 7 as a follower does: it appends entries, applies them, and truncates them a second and a half later.
type follower struct {
	t       testing.TB
	e       *Engine
	log     *Log
	data    []byte
	written int // bytes of entries
	applied []appliedAt
}

type appliedAt struct {
	index uint64
	at    time.Time
}

func newFollower(t testing.TB, e *Engine, entryBytes int) *follower {
	return &follower{t: t, e: e, log: mustLog(t, e, newReplica(t, e, 7)), data: noise(1, entryBytes)}
}

// write appends and applies n entries.
func (f *follower) write(n int) {
	_, last := f.log.Bounds()
	ents := make([]raftpb.Entry, n)
	for i := range ents {
		last++
		ents[i] = raftpb.Entry{Index: last, Term: 6, Data: f.data}
	}
	commit(f.t, f.e, true, func(b *Batch) { f.log.Append(b, ents) })
	f.written, f.applied = f.written+n*len(f.data), append(f.applied, appliedAt{last, time.Now()})
	commit(f.t, f.e, false, func(b *Batch) {
		for i := range ents {
			b.PutFrom(7, &ents[i], userKey(int(ents[i].Index*7919%1_000_000)), ValueHeader{Version: 1}, ents[i].Data)
		}
		b.SetApplied(7, &AppliedState{Index: last, Term: 6})
		if young := slices.IndexFunc(f.applied, func(a appliedAt) bool { return time.Since(a.at) < 1500*time.Millisecond }); young > 0 {
			f.log.Truncate(b, f.applied[young-1].index, 6, goldenConf)
			f.applied = f.applied[young:]
		}
	})
}

func TestTheLogKeepsEntriesUntilAFastFollowerTruncatesThemAndThenBecomesShort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := testOptions(t, NewMemFS())
		o.MemTableBytes, o.segmentBytes, o.mostKept = 64<<10, 32<<10, wal.MostKeptSegments
		e := mustOpen(t, o)
		defer mustClose(t, e)
		f, longest := newFollower(t, e, 4<<10), 0
		for range 200 { // about 13 segments a second
			f.write(4)
			time.Sleep(40 * time.Millisecond)
			longest = max(longest, e.WALStatus().Segments)
		}
		if spilled := testutil.Value(t, e.metrics.wal.SpilledBytes); spilled > 0 || longest <= wal.MaxSegments || longest > 64 {
			t.Errorf("%g of %d bytes were spilled from a log of up to %d segments", spilled, f.written, longest)
		}
		time.Sleep(time.Minute)
		if s := e.WALStatus(); s.Segments > wal.ForcedSegments || s.MaxSegments != wal.MaxSegments || s.Full > 0 {
			t.Errorf("the log of an idle store: %+v", s)
		}
	})
}

func TestALogOfSmallSegmentsHasRoomForTheSpareEntriesAndThenBecomesShort(t *testing.T) {
	if o := (Options{MemTableBytes: 8 << 20}).withDefaults(); o.spareBytes < defaults.LogSpareBytes {
		t.Errorf("a small node keeps %d bytes", o.spareBytes)
	}
	synctest.Test(t, func(t *testing.T) {
		o := testOptions(t, NewMemFS())
		o.MemTableBytes, o.segmentBytes, o.spareBytes, o.mostKept = 64<<10, 32<<10, 768<<10, wal.MostKeptSegments
		e := mustOpen(t, o)
		defer mustClose(t, e)
		l, data := mustLog(t, e, newReplica(t, e, 7)), noise(1, 8<<10)
		for i := range 4 * 48 { // a segment a second, and an entry outlives 12 segments
			_, last := l.Bounds()
			commit(t, e, true, func(b *Batch) { l.Append(b, []raftpb.Entry{{Index: last + 1, Term: 6, Data: data}}) })
			if i%48 == 47 {
				commit(t, e, false, func(b *Batch) { l.Truncate(b, last, 6, goldenConf) })
			}
			time.Sleep(250 * time.Millisecond)
		}
		if spilled := testutil.Value(t, e.metrics.wal.SpilledBytes); spilled > 0 {
			t.Errorf("%g bytes were spilled", spilled)
		}
		time.Sleep(time.Minute)
		if s := e.WALStatus(); s.Segments > wal.ForcedSegments || s.MaxSegments != wal.MaxSegments {
			t.Errorf("the log of an idle store: %+v", s)
		}
	})
}

func TestTheLogKeepsTheEntriesOfManyRaftLogsUntilTheyAreTruncatedAndThenBecomesShort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const shards, truncateEvery = 48, 8
		o := testOptions(t, NewMemFS())
		o.MemTableBytes, o.segmentBytes, o.mostKept = 64<<10, 32<<10, wal.MostKeptSegments
		e := mustOpen(t, o)
		defer mustClose(t, e)
		var logs []*Log
		for shard := range base.ShardID(shards) {
			logs = append(logs, mustLog(t, e, newReplica(t, e, 7+shard)))
		}
		data := noise(1, 1<<10)
		for round := range 5 * truncateEvery { // each log gets an entry a second, so an entry outlives 12 segments
			for _, l := range logs {
				_, last := l.Bounds()
				commit(t, e, true, func(b *Batch) { l.Append(b, []raftpb.Entry{{Index: last + 1, Term: 6, Data: data}}) })
				if round%truncateEvery == truncateEvery-1 {
					commit(t, e, false, func(b *Batch) { l.Truncate(b, last, 6, goldenConf) })
				}
			}
			time.Sleep(time.Second)
		}
		if spilled := testutil.Value(t, e.metrics.wal.SpilledBytes); spilled > 0 {
			t.Errorf("%g bytes were spilled", spilled)
		}
		time.Sleep(time.Minute)
		if s := e.WALStatus(); s.Segments > wal.ForcedSegments || s.MaxSegments != wal.MaxSegments {
			t.Errorf("the log of an idle store: %+v", s)
		}
	})
}

// Rules D1 to D3, while the log grows and shrinks, and while the engine and not Pebble decides when to flush.
func TestACrashWhileTheLogChangesItsLengthLeavesAPrefixOfTheCommits(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	synctest.Test(t, func(t *testing.T) {
		const seed = 1
		fs := NewMemFS()
		o := smallWAL(testOptions(t, fs))
		o.MaxMemTableBytes, o.mostKept = 16*o.MemTableBytes, 40
		m := newWALModel(t, rand.New(rand.NewPCG(seed, 1)), mustOpen(t, o))
		var mu sync.Mutex
		clones, durable := []*FS{}, []int{0} // durable[i] was read before clones[i] was made
		stop := crashesAtEveryStep(fs, seed, 20, func(clone *FS) {
			mu.Lock()
			defer mu.Unlock()
			m.mu.Lock()
			defer m.mu.Unlock()
			clones, durable = append(clones, clone), append(durable, m.durable)
		})
		mostSegments := 0
		for range 3 {
			for range 150 {
				m.step()
				synctest.Wait()
				mostSegments = max(mostSegments, m.e.WALStatus().MaxSegments)
			}
			time.Sleep(time.Minute)
		}
		stop()
		mustClose(t, m.e)
		if mostSegments <= wal.MaxSegments || len(clones) < 20 {
			t.Fatalf("too little happened: a limit of %d segments, %d crashes", mostSegments, len(clones))
		}
		for i, clone := range clones {
			o.FS = clone
			e := mustOpen(t, o)
			m.check(e, durable[i], fmt.Sprintf("crash %d", i))
			mustClose(t, e)
		}
	})
}
