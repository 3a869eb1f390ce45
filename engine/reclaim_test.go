package engine

import (
	"bytes"
	"errors"
	"maps"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/reclaim"
	"github.com/shardd/shardd/internal/base"
)

// upkeptOptions are those of a small store that reclaims, repairs and scrubs by itself. Its tests run in virtual time.
func upkeptOptions(t *testing.T) Options {
	o := testOptions(t, NewMemFS())
	o.noUpkeep, o.MemTableBytes, o.CacheBytes, o.RowCacheBytes, o.ReserveBytes, o.blockBytes = false, 256<<10, 1<<20, -1, -1, 2<<10
	return o
}

// reclaimNow makes a requested pass on a store without upkeep.
func reclaimNow(t *testing.T, e *Engine) error {
	e.StartReclaim()
	e.reclaimer.Poll(t.Context())
	return e.ReclaimStatus().Err
}

// storedBytes adds up the tables and blob files.
func storedBytes(t *testing.T, fs *FS) (n int) {
	t.Helper()
	synctest.Wait()
	sizes, err := fs.Files(testDir)
	if err != nil {
		t.Fatal(err)
	}
	for name, size := range sizes {
		if layout.IsTable(name) {
			n += int(size)
		}
	}
	return n
}

// rowSet is what a store should hold, by the number of the key.
type rowSet map[int][]byte

// write puts the rows from 0 to below n, in an order that spreads each blob file over all keys. A size of 0 deletes a row, and a
// negative one leaves it alone.
func (s rowSet) write(t *testing.T, e *Engine, n int, size func(i int) int) {
	t.Helper()
	order := rand.New(rand.NewPCG(1, 1)).Perm(n)
	for ; len(order) > 0; order = order[min(20, len(order)):] {
		commit(t, e, false, func(b *Batch) {
			for _, i := range order[:min(20, len(order))] {
				switch size := size(i); {
				case size == 0:
					b.Delete(userKey(i))
					delete(s, i)
				case size > 0:
					s[i] = noise(i, size)
					b.Put(userKey(i), ValueHeader{Version: 1}, s[i])
				}
			}
		})
	}
}

func (s rowSet) bytes() (n int) {
	for i, v := range s {
		n += len(userKey(i)) + layout.ValueHeaderLen + len(v)
	}
	return n
}

func (s rowSet) check(t *testing.T, e *Engine, n int) {
	t.Helper()
	for i := range n {
		if _, got, ok, err := e.Get(userKey(i), nil); err != nil || ok != (s[i] != nil) || !bytes.Equal(got, s[i]) {
			t.Fatalf("row %d has %d bytes, want %d: %v", i, len(got), len(s[i]), err)
		}
	}
}

// smallOverhead is what the files of a small store take beside its rows.
const smallOverhead = 48 << 10

func (s rowSet) checkSpace(t *testing.T, e *Engine, fs *FS) {
	t.Helper()
	limit := s.bytes()*3/2 + smallOverhead
	if got := storedBytes(t, fs); got > limit {
		t.Errorf("the files take %d bytes for %d live ones", got, s.bytes())
	}
	if got := e.ApproxBytes([]byte{layout.DataStart}, []byte{layout.DataEnd}); got > uint64(limit) {
		t.Errorf("the size is %d for %d live bytes", got, s.bytes())
	}
}

func always(size int) func(int) int { return func(int) int { return size } }

// only gives the chosen rows a size, and leaves the others alone.
func only(size int, chosen func(int) bool) func(int) int {
	return func(i int) int {
		if chosen(i) {
			return size
		}
		return -1
	}
}

func nineOfTen(size int) func(int) int { return only(size, func(i int) bool { return i%10 != 0 }) }

func settleTables(t *testing.T, e *Engine) {
	t.Helper()
	if err := errors.Join(e.checkpoints.FlushAll(), e.db.Compact(t.Context(), []byte{0}, []byte{0xff}, false)); err != nil {
		t.Fatal(err)
	}
}

func TestSpaceReturnsByItself(t *testing.T) {
	const rows = 1000
	fewLarge := func(large, others int) func(int) int {
		return func(i int) int {
			if i%100 == 1 {
				return large
			}
			return others
		}
	}
	dropHead := func(s rowSet) lsm.Range {
		for i := range rows * 9 / 10 {
			delete(s, i)
		}
		return lsm.Range{Lo: userKey(0), Hi: userKey(rows * 9 / 10)}
	}
	for name, c := range map[string]struct {
		fill    func(int) int
		change  func(*testing.T, *Engine, rowSet)
		restart bool
		busy    bool
		low     bool
	}{
		"deletes":                    {fill: always(1000)},
		"deletes of small rows":      {fill: always(200)},
		"deletes before a restart":   {fill: always(1000), restart: true},
		"deletes while writes go on": {fill: always(1000), busy: true},
		"deletes on a full disk":     {fill: always(1000), busy: true, low: true},
		"small overwrites":           {fill: always(1000), change: func(t *testing.T, e *Engine, s rowSet) { s.write(t, e, rows, nineOfTen(10)) }},
		"a few large rows among many": {
			fill: fewLarge(60<<10, 20), change: func(t *testing.T, e *Engine, s rowSet) { s.write(t, e, rows, fewLarge(0, -1)) },
		},
		"a deleted range": {fill: always(1000), change: func(t *testing.T, e *Engine, s rowSet) {
			r := dropHead(s)
			commit(t, e, false, func(b *Batch) { b.DeleteRange(r.Lo, r.Hi) })
		}},
		"an excised range": {fill: always(1000), change: func(t *testing.T, e *Engine, s rowSet) {
			r := dropHead(s)
			if err := e.ingester.Ingest(nil, pebble.KeyRange{Start: r.Lo, End: r.Hi}); err != nil {
				t.Fatal(err)
			}
		}},
	} {
		t.Run(name, func(t *testing.T) {
			if testing.Short() && !c.low {
				t.Skip("slow; not with -short")
			}
			synctest.Test(t, func(t *testing.T) {
				o, s, within := upkeptOptions(t), rowSet{}, 10*time.Minute
				e := mustOpen(t, o)
				defer func() { mustClose(t, e) }()
				s.write(t, e, rows, c.fill)
				settleTables(t, e)
				if c.low {
					o.FS.SetFree(1 << 20)
					within = time.Minute
				}
				time.Sleep(time.Minute)
				if c.change == nil {
					s.write(t, e, rows, nineOfTen(0))
				} else {
					c.change(t, e, s)
				}
				if c.restart {
					mustClose(t, e)
					e = mustOpen(t, o)
				}
				for end := time.Now().Add(within); time.Now().Before(end); time.Sleep(reclaim.Tick) {
					if c.busy {
						commit(t, e, false, func(b *Batch) { b.Delete(userKey(rows)) })
					}
				}
				s.checkSpace(t, e, o.FS)
				s.check(t, e, rows)
				// Tombstones that have reached a table may be compacted by Pebble first. On a full disk the pass comes before that.
				if lo, hi := e.TakeCompacted(); c.low && (hi == nil || bytes.Compare(lo, userKey(rows)) > 0) {
					t.Errorf("the compacted range is [%q, %q)", lo, hi)
				}
			})
		})
	}
}

// The flush under an open view writes the old and the new value of a row into one table, where no scan sees the old one.
func TestSpaceReturnsThatAViewHasKept(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rows = 300
		o, s := upkeptOptions(t), rowSet{}
		o.MemTableBytes = 1 << 20
		e := mustOpen(t, o)
		defer mustClose(t, e)
		commit(t, e, false, func(b *Batch) { b.CreateReplica(testDesc(1, "a", "z"), 1, 1, nil) })
		settleTables(t, e)
		s.write(t, e, rows, always(1000))
		v, err := e.OpenShardView(1)
		if err != nil {
			t.Fatal(err)
		}
		s.write(t, e, rows, nineOfTen(10))
		if err := errors.Join(e.flushes.Flush(), v.Close()); err != nil || storedBytes(t, o.FS) < rows*1000 {
			t.Fatalf("the view has kept %d bytes: %v", storedBytes(t, o.FS), err)
		}
		time.Sleep(10 * time.Minute)
		s.checkSpace(t, e, o.FS)
		s.check(t, e, rows)
	})
}

func TestAStoreWithoutGarbageIsLeftAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := upkeptOptions(t)
		o.ScrubInterval = -1
		e := mustOpen(t, o)
		defer mustClose(t, e)
		rowSet{}.write(t, e, 500, always(1000))
		synctest.Wait()
		before := e.db.Metrics()
		time.Sleep(time.Minute)
		measured := e.db.Metrics()
		time.Sleep(time.Hour)
		after := e.db.Metrics()
		if after.Compact.Count != before.Compact.Count || after.Flush.Count != before.Flush.Count {
			t.Errorf("%d compactions and %d flushes", after.Compact.Count-before.Compact.Count, after.Flush.Count-before.Flush.Count)
		}
		if was, now := measured.BlockCache, after.BlockCache; now.Hits+now.Misses != was.Hits+was.Misses {
			t.Error("an idle store was scanned again")
		}
	})
}

func TestAReclaimWritesNothingThatTheDiskHasNoRoomFor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o, s := upkeptOptions(t), rowSet{}
		o.noUpkeep, o.MemTableBytes = true, 2<<20
		e := mustOpen(t, o)
		defer mustClose(t, e)
		s.write(t, e, 500, always(1000))
		settleTables(t, e) // or one flush may take both the rows and their tombstones
		s.write(t, e, 500, nineOfTen(0))
		if err := e.checkpoints.FlushAll(); err != nil {
			t.Fatal(err)
		}
		before := storedBytes(t, o.FS)
		for _, free := range []uint64{100, 8 << 10} { // too little for the keys, then for the values
			o.FS.SetFree(free)
			if err := reclaimNow(t, e); !errors.Is(err, reclaim.ErrNoSpace) || storedBytes(t, o.FS) < before/2 {
				t.Fatalf("with %d bytes free %d of %d are left: %v", free, storedBytes(t, o.FS), before, err)
			}
		}
		o.FS.SetFree(100 << 10)
		if err := reclaimNow(t, e); err != nil || e.ReclaimStatus().Step != ReclaimDone {
			t.Fatalf("%+v", e.ReclaimStatus())
		}
		s.checkSpace(t, e, o.FS)
	})
}

// A row that is moved must not come back over a newer write, a deletion or an ingestion, nor after a crash.
func TestMovingRowsChangesNoRow(t *testing.T) {
	const rows, rounds = 40, 150
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.RowCacheBytes, o.MemTableBytes = -1, 256<<10
	e := mustOpen(t, o)
	var keys [][]byte
	for i := range rows {
		keys = append(keys, userKey(i))
	}
	s, turn := rowSet{}, make(chan struct{})
	var mover sync.WaitGroup
	mover.Go(func() {
		for range turn {
			for range 5 {
				if err := e.reclaimer.Move(t.Context(), keys); err != nil {
					t.Error(err)
				}
			}
		}
	})
	for round := 1; round <= rounds && !t.Failed(); round++ {
		select {
		case turn <- struct{}{}:
		default:
		}
		if round%50 == 25 {
			if err := e.ingester.Ingest(nil, pebble.KeyRange{Start: userKey(0), End: userKey(rows)}); err != nil {
				t.Fatal(err)
			}
			clear(s)
		} else {
			s.write(t, e, rows, func(i int) int { return (i + round) % 7 * 50 })
		}
		s.check(t, e, rows)
	}
	close(turn)
	mover.Wait()
	commit(t, e, true, func(b *Batch) { b.Delete(userKey(rows)) })
	o.FS = fs.CrashClone(0, 1)
	mustClose(t, e)
	e = mustOpen(t, o)
	defer mustClose(t, e)
	s.check(t, e, rows)
}

func TestAnOpenViewDelaysTheSpaceAndDoesNotFillTheDisk(t *testing.T) {
	const rows, critical = 500, 1 << 20
	for name, free := range map[string]uint64{"enough space": 64 << 20, "low space": critical + 4<<10} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				o, s := upkeptOptions(t), rowSet{}
				o.LowSpaceBytes, o.CriticalSpaceBytes = 4*critical, critical
				e := mustOpen(t, o)
				defer mustClose(t, e)
				commit(t, e, false, func(b *Batch) { b.CreateReplica(testDesc(1, "a", "z"), 1, 1, nil) })
				s.write(t, e, rows, always(1000))
				settleTables(t, e)
				v, err := e.OpenShardView(1)
				if err != nil {
					t.Fatal(err)
				}
				s.write(t, e, rows, only(10, func(i int) bool { return i%2 == 0 }))
				if err := e.checkpoints.FlushAll(); err != nil {
					t.Error(err)
				}
				before := storedBytes(t, o.FS)
				o.FS.SetFree(free)
				time.Sleep(10 * time.Minute)
				if grown := storedBytes(t, o.FS) - before; grown > int(free-critical) {
					t.Errorf("the store has grown by %d bytes, which makes the disk critical", grown)
				}
				if err := v.Close(); err != nil {
					t.Fatal(err)
				}
				time.Sleep(time.Minute)
				s.checkSpace(t, e, o.FS)
				s.check(t, e, rows)
			})
		})
	}
}

func TestPassesEndWhereGarbageCannotBeDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := upkeptOptions(t)
		o.MemTableBytes, o.ScrubInterval = 1<<20, -1
		e := mustOpen(t, o)
		defer mustClose(t, e)
		commit(t, e, false, func(b *Batch) { b.CreateReplica(testDesc(1, "a", "z"), 1, 1, nil) })
		settleTables(t, e)
		// The view has the flush keep both values of a local key, in a table that is then only moved down.
		key := []byte{layout.SpaceLocal, 0xf0}
		rowSet{}.write(t, e, 1, always(10))
		err := e.db.Set(key, noise(1, 100<<10), pebble.NoSync)
		v, verr := e.OpenShardView(1)
		if err := errors.Join(err, verr); err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(e.db.Set(key, nil, pebble.NoSync), e.flushes.Flush(), v.Close()); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Minute)
		before := e.FlushEpoch()
		time.Sleep(time.Hour)
		if after := e.FlushEpoch(); after != before {
			t.Errorf("an idle store has made %d flushes", after.Now-before.Now)
		}
	})
}

func TestSpaceReturnsWhenASixthOfTheReplicasHasLeft(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const shards, shardRows, valueBytes = 24, 40, 2000
		o, s := upkeptOptions(t), rowSet{}
		o.MemTableBytes = 1 << 20 // too large for stripes, so each blob file has values of all shards
		e := mustOpen(t, o)
		defer mustClose(t, e)
		s.write(t, e, shards*shardRows, always(valueBytes))
		settleTables(t, e)
		time.Sleep(time.Minute)
		before, live := storedBytes(t, o.FS), s.bytes()
		// The estimates of such small shards are so rough that the first one may already count as a large part. So each removal comes
		// before the previous ones count as stopped.
		for shard, gap := 1, 8*time.Second; shard < shards; shard, gap = shard+6, gap*7/4 {
			if n := e.db.Metrics().Compact.BlobFileRewriteCount; n > 0 {
				t.Errorf("%d blob files were rewritten while replicas were still leaving", n)
			}
			d := testDesc(base.ShardID(shard), "a", "b")
			d.Start, d.End = userKey(shard*shardRows), userKey((shard+1)*shardRows)
			commit(t, e, true, func(b *Batch) {
				b.RemoveReplica(Removal{Shard: d.Shard, IDs: IDRecord{NextReplicaID: 4}, Desc: d})
			})
			maps.DeleteFunc(s, func(row int, _ []byte) bool { return row/shardRows == shard })
			time.Sleep(gap)
		}
		time.Sleep(5 * time.Minute)
		if freed, left := before-storedBytes(t, o.FS), live-s.bytes(); freed < left*8/10 {
			t.Errorf("%d bytes have left, and %d were freed", left, freed)
		}
		s.check(t, e, shards*shardRows)
	})
}
