package reclaim

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/space"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/test/testutil"
)

// newReclaimer returns a Reclaimer over a bare Pebble with blob files and plenty of free space.
func newReclaimer(t *testing.T) *Reclaimer {
	po := &pebble.Options{FS: vfs.NewMem(), FormatMajorVersion: layout.FormatMajor, MemTableSize: 4 << 20, L0CompactionThreshold: 8}
	for i := range po.TargetFileSizes {
		po.TargetFileSizes[i] = 2 << 20 << i
	}
	po.Experimental.EnableColumnarBlocks = func() bool { return true }
	po.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy {
		return pebble.ValueSeparationPolicy{
			Enabled: true, MinimumSize: 256, MaxBlobReferenceDepth: 100, RewriteMinimumAge: -time.Hour, TargetGarbageRatio: 1,
		}
	}
	dir, state, events := storefs.Dir{FS: po.FS, Path: "data"}, lifecycle.New(nil), eventlog.New(slog.New(slog.DiscardHandler))
	var db *pebble.DB
	flush := func() error { return db.Flush() }
	r := New(Config{
		Dir: dir, State: state, Events: events, Damage: damage.New(damage.Config{Dir: dir, State: state, Events: events}),
		Reclaimed: prometheus.NewCounter(prometheus.CounterOpts{}), MemTableBytes: 4 << 20, TableBytes: 2 << 20,
		Unguarded: po.FS,
		Commits:   new(sync.Mutex), Flush: flush, FlushAll: flush,
		Level: func() space.SpaceLevel { return space.SpaceOK },
		Space: &freespace.Account{
			Measure:  func() (free, low, critical uint64) { return 1 << 40, 0, 0 },
			Replaced: func() uint64 { return 0 },
			Unpin:    func() {},
		},
		UsedBytes:        func() uint64 { return 0 },
		LogBytes:         func() uint64 { return 0 },
		IngestedBytes:    func() uint64 { return 0 },
		MostBlobFiles:    func() int64 { return 0 },
		ViewsOpen:        func() bool { return false },
		ViewsMayKeep:     func() uint64 { return 0 },
		FlushesAreBehind: func() bool { return false },
		ReadersMayKeep:   func() uint64 { return 0 },
	})
	r.FlushBytes = func() int64 { return r.MemTableBytes }
	r.Rewrites.Govern(po)
	jobs := &space.Jobs{Account: r.Space, State: state, Repacks: r.Rewrites.Repacks}
	jobs.Govern(po)
	po.EventListener = &pebble.EventListener{
		BlobFileRewriteBegin: r.Rewrites.Began, BlobFileRewriteEnd: r.Rewrites.Ended, CompactionBegin: jobs.CompactionBegan,
		CompactionEnd: func(i pebble.CompactionInfo) { jobs.Ended(i.JobID, i.Err) },
	}
	db, err := pebble.Open(dir.Path, po)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = db.Close()
		events.Close()
	})
	r.DB = db
	r.Damage.Attach(db)
	state.MarkOpened()
	return r
}

func userKey(i int) []byte { return fmt.Appendf([]byte{base.SpaceUser}, "key%06d", i) }

// write gives the chosen rows below n a value of the given size that does not compress.
func write(t *testing.T, db *pebble.DB, n, size int, chosen func(int) bool) {
	t.Helper()
	noise, value := rand.NewChaCha8([32]byte{}), make([]byte, size)
	for i := range n {
		if !chosen(i) {
			continue
		}
		_, _ = noise.Read(value)
		if err := db.Set(userKey(i), value, pebble.NoSync); err != nil {
			t.Fatal(err)
		}
	}
}

func settle(t *testing.T, db *pebble.DB) {
	t.Helper()
	if err := db.Compact(t.Context(), []byte{0}, []byte{0xff}, false); err != nil {
		t.Fatal(err)
	}
}

func TestALargeStoreIsMeasuredInPartsWithTheLikeliestFirst(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	synctest.Test(t, func(t *testing.T) {
		const rows = 900
		r := newReclaimer(t)
		for third := range 3 { // a region each
			write(t, r.DB, rows, 8<<10, func(i int) bool { return i/300 == third })
			settle(t, r.DB)
		}
		// Overwrites, since Pebble may compact tombstones by itself.
		write(t, r.DB, rows, 10, func(i int) bool { return i == 1 || i == 301 })
		if err := r.DB.Flush(); err != nil {
			t.Fatal(err)
		}
		write(t, r.DB, rows, 10, func(i int) bool { return i >= 650 })
		p := &pass{Reclaimer: r, tolerance: r.toleranceAt(space.SpaceOK)}
		p.tolerance.budget = 100
		if err := p.run(t.Context()); err != nil || len(p.regions) != 1 {
			t.Fatalf("%d regions are left for the next pass: %v", len(p.regions), err)
		}
		if got := lsm.ApproxBytes(r.DB, userKey(600), userKey(rows)); got > 1<<20 {
			t.Errorf("the region with the garbage still has %d bytes", got)
		}
	})
}

func TestABusyLargeStoreReachesEveryRegion(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	synctest.Test(t, func(t *testing.T) {
		const rows = 600
		r := newReclaimer(t)
		for half := range 2 { // a region each
			write(t, r.DB, rows, 8<<10, func(i int) bool { return i/300 == half })
			settle(t, r.DB)
		}
		for i := range 2000 { // new rows make the first region the most suspected, though it has no garbage
			if err := r.DB.Set(append(userKey(i%100), byte(i/100)), make([]byte, layout.ValueHeaderLen), nil); err != nil {
				t.Fatal(err)
			}
		}
		if err := r.DB.Flush(); err != nil {
			t.Fatal(err)
		}
		write(t, r.DB, rows, 10, func(i int) bool { return i >= 400 && i < 500 })
		r.budget = 100
		for range 3 {
			time.Sleep(MaxInterval)
			r.NoteWrite()
			r.Poll(t.Context())
		}
		if got := lsm.ApproxBytes(r.DB, userKey(300), userKey(rows)); got > 250*8<<10 {
			t.Errorf("the region with the garbage still has %d bytes", got)
		}
	})
}

func TestACensusAmongManyTablesOpensOnlyItsOwnAndFindsTheGarbage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const tables, rows, size = 2 * fewTables, 8, 1000
		r := newReclaimer(t)
		keysOf := func(table int) lsm.Range {
			return lsm.Range{Lo: userKey(table * rows), Hi: userKey((table + 1) * rows)}
		}
		for table := range tables {
			write(t, r.DB, tables*rows, size, func(i int) bool { return i/rows == table })
			testutil.Must(t, r.DB.Compact(t.Context(), keysOf(table).Lo, userKey((table+1)*rows-1), false))
		}
		if n := r.DB.Metrics().Total().TablesCount; n <= fewTables {
			t.Fatalf("the store has only %d tables", n)
		}
		synctest.Wait() // for the statistics of the tables
		write(t, r.DB, tables*rows, size, func(i int) bool { return i/rows == 101 && i%2 == 0 })
		testutil.Must(t, r.DB.DeleteRange(keysOf(102).Lo, keysOf(102).Hi, nil))

		p := &pass{Reclaimer: r}
		for table, deadRows := range map[int]uint64{100: 0, 101: rows / 2, 102: rows} {
			before := r.DB.Metrics().FileCache
			c := testutil.Result(p.takeCensus(t.Context(), keysOf(table)))(t)
			if c.dead < deadRows*size || c.dead > deadRows*size*11/10 {
				t.Errorf("table %d has %d dead bytes, want %d rows", table, c.dead, deadRows)
			}
			if after := r.DB.Metrics().FileCache; after.Hits+after.Misses > before.Hits+before.Misses+10 {
				t.Errorf("the uses of files rose from %+v to %+v", before, after)
			}
		}
	})
}

func TestTheRoomForACompactionCountsAllTablesThatItRewrites(t *testing.T) {
	table := func(level int, lo, hi string, size uint64) lsm.Table {
		return lsm.Table{Range: lsm.Range{Lo: []byte(lo), Hi: []byte(hi)}, Level: level, LastLevel: level == 6, Bytes: size}
	}
	last := []lsm.Table{table(6, "a", "b", 100), table(6, "b", "c", 100), table(6, "c", "d", 100), table(6, "d", "e", 100)}
	for name, c := range map[string]struct {
		above []lsm.Table
		want  uint64
	}{
		"a narrow table":            {[]lsm.Table{table(0, "a", "aa", 1)}, 101},
		"a wide table":              {[]lsm.Table{table(0, "a", "dd", 1)}, 401},
		"a table at the end":        {[]lsm.Table{table(5, "b", "bb", 1)}, 201},
		"a chain of tables in L0":   {[]lsm.Table{table(0, "bb", "cc", 1), table(0, "a", "bc", 1)}, 302},
		"a wide table over a level": {[]lsm.Table{table(0, "a", "dd", 1), table(5, "a", "aa", 10), table(5, "c", "dd", 10)}, 121},
	} {
		inputs, bottom, _ := inputsAmong(func(level int, keys lsm.Range) (*lsm.Inventory, error) {
			others := func(t lsm.Table) bool { return t.Level != level || level > 0 && !t.Overlaps(keys) }
			return &lsm.Inventory{Tables: slices.DeleteFunc(slices.Concat(c.above, last), others)}, nil
		}, last[0].Range)
		if got := spaceToCompact(inputs, bottom, 1000); got != c.want {
			t.Errorf("%s: %d bytes, want %d", name, got, c.want)
		}
	}
}

func TestARewriteOfValuesThatBeginsDuringCloseIsCancelled(t *testing.T) {
	r := New(Config{State: lifecycle.New(nil)}) // without a database, which must not be used
	r.State.MarkClosed()
	if err := r.checkRewrite("000007.blob"); !errors.Is(err, pebble.ErrCancelledCompaction) {
		t.Errorf("the check ends with %v", err)
	}
}

func TestAPassBeginsEarlyWhenWritesUseUpTheFreeSpace(t *testing.T) {
	r := newReclaimer(t)
	for _, step := range []struct {
		free uint64
		pass bool
	}{{1100, false}, {900, false}, {800, true}, {700, false}, {600, true}} {
		r.Space.Measure = func() (free, low, critical uint64) { return step.free << 20, 100 << 20, 25 << 20 }
		r.NoteWrite()
		r.Poll(t.Context())
		if passed := !r.loop.changed; passed != step.pass {
			t.Errorf("with %d MiB free, a pass has run: %t", step.free, passed)
		}
	}
}

func TestTheSpaceForACopyIsKnownAfterTheFilesHaveChanged(t *testing.T) {
	r := newReclaimer(t)
	write(t, r.DB, 10, 4<<10, func(int) bool { return true })
	settle(t, r.DB)
	inv, err := lsm.Take(r.DB)
	if err != nil {
		t.Fatal(err)
	}
	write(t, r.DB, 1, 1, func(int) bool { return true })
	settle(t, r.DB)
	if n := inv.Blobs[0].LiveBytes(); n < 40<<10 {
		t.Errorf("a copy of 40 KiB needs %d bytes", n)
	}
}

func TestAPassBesideAViewLeavesTheMarginToWrites(t *testing.T) {
	const low, copied = 128 << 20, 1 << 20
	r := newReclaimer(t)
	write(t, r.DB, 10, 4<<10, func(int) bool { return true })
	settle(t, r.DB)
	inv, err := lsm.Take(r.DB)
	if err != nil {
		t.Fatal(err)
	}
	for _, tc := range []struct {
		free uint64
		view bool
		want error
	}{
		{freespace.Margin(low), false, nil},
		{freespace.Margin(low), true, errViewsKeepFiles},
		{freespace.Margin(low) + copied, true, nil},
		{low, true, nil}, // writes are rejected already, and newer files are not pinned
	} {
		r.ViewsOpen = func() bool { return tc.view }
		r.Space.Measure = func() (_, _, critical uint64) { return tc.free, low, low / 4 }
		if err := r.checkCopy(copied); !errors.Is(err, tc.want) {
			t.Errorf("%+v: a compaction: %v", tc, err)
		}
		if err := r.checkRoomToRewrite(inv.Blobs[0].File); !errors.Is(err, tc.want) {
			t.Errorf("%+v: a rewrite: %v", tc, err)
		}
	}
	r.Space.Measure = func() (_, _, critical uint64) { return freespace.Margin(low), low, low / 4 }
	if err := r.Evacuate(t.Context(), inv, inv.Blobs, nil); err != nil {
		t.Errorf("the repair of a file has to wait for the view: %v", err)
	}
}

func TestAPassRanksHigherWhileSpaceIsPressing(t *testing.T) {
	for level, want := range map[space.SpaceLevel]governor.Kind{space.SpaceOK: governor.Reclaim, space.SpaceLow: governor.Flush} {
		r := newReclaimer(t)
		var during governor.Kind
		r.Level = func() space.SpaceLevel { return level }
		r.FlushAll = func() error { during, _ = r.Work(); return nil }
		r.Request()
		r.Poll(t.Context())
		if after, yields := r.Work(); during != want || after != governor.Flush || !yields {
			t.Errorf("at the level %s, compactions count as %s during a pass, and as %s after it", level, during, after)
		}
	}
}

// newOverwritten returns a Reclaimer without edges whose garbage is 3/4 of the live values. A repack would take three steps.
func newOverwritten(t *testing.T) *Reclaimer {
	r := newReclaimer(t)
	r.MemTableBytes = 1 << 10
	for third := range 3 {
		write(t, r.DB, 60, 4<<10, func(i int) bool { return i/20 == third })
		settle(t, r.DB)
		write(t, r.DB, 60, 4<<10, func(i int) bool { return i/20 == third && i%4 > 0 })
		settle(t, r.DB)
	}
	return r
}

func (r *Reclaimer) copiedBytes() float64 {
	return float64(r.DB.Metrics().Levels[lsm.LastLevel].BlobBytesCompacted)
}

func TestALargeStoreWithoutStripesIsLeftToPasses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newOverwritten(t)
		r.Repack(t.Context())
		if r.copiedBytes() > 0 || r.repacker.credit >= 0 {
			t.Fatalf("%.0f bytes were repacked, and the credit is %.0f", r.copiedBytes(), r.repacker.credit)
		}
		r.Poll(t.Context())
		if u := r.usageOf(r.DB.Metrics()); u.garbage > usualGarbage*u.live {
			t.Errorf("no pass has removed the garbage: %+v", u)
		}
	})
}

func TestARepackResumesWhereAViewHasInterruptedIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newOverwritten(t)
		u := r.usageOf(r.DB.Metrics())
		u.scale *= stripes
		check := func(wantDone bool, wantCopied, wantCharged float64) {
			t.Helper()
			done := r.repackBest(t.Context(), u)
			copied, charged := r.copiedBytes()/u.live, -r.repacker.credit/u.live
			if done != wantDone || math.Abs(copied-wantCopied) > 0.1 || math.Abs(charged-wantCharged) > 0.1 {
				t.Fatalf("done: %t; %.2f of the values were copied in all, and %.2f charged now", done, copied, charged)
			}
		}
		r.ViewsOpen = func() bool { return r.copiedBytes() > 0 }
		check(false, 1.0/3, 1.0/3)
		r.ViewsOpen = func() bool { return false }
		check(true, 1, 2.0/3)
	})
}

func TestOnlyWritesThatOutrunTheRepacksAreADebt(t *testing.T) {
	const gb = 1_000_000_000
	r := newReclaimer(t)
	for name, c := range map[string]struct{ garbage, began, want uint64 }{
		"no sweep runs":  {9 * gb, 0, 0},
		"little garbage": {5 * gb, gb, 0},
		"few writes":     {9 * gb, 19 * gb, gb},
		"many writes":    {9 * gb, gb, 3 * gb},
	} {
		var m pebble.Metrics
		m.Levels[0].BlobBytesFlushed, m.BlobFiles.ReferencedValueSize = 20*gb, 10*gb
		m.BlobFiles.ValueSize, m.BlobFiles.LiveSize = 10*gb+c.garbage, 10*gb+c.garbage
		r.repacker.began.Store(c.began)
		if got := r.Debt(&m); got != c.want {
			t.Errorf("%s: the debt is %d, want %d", name, got, c.want)
		}
	}
}

// repackWhole repacks a store without edges, as if it were one stripe of a larger store.
func (r *Reclaimer) repackWhole(ctx context.Context) bool {
	u := r.usageOf(r.DB.Metrics())
	u.scale *= stripes
	return r.repackBest(ctx, u)
}

func TestARepackFreesTheGarbageOfValuesThatAreInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReclaimer(t)
		write(t, r.DB, 60, 4<<10, func(int) bool { return true })
		settle(t, r.DB)
		write(t, r.DB, 60, 10, func(i int) bool { return i%2 == 0 }) // adds no blob file
		settle(t, r.DB)
		done := r.repackWhole(t.Context())
		if u := r.usageOf(r.DB.Metrics()); !done || u.garbage > 0 {
			t.Errorf("done: %t, with %+v", done, u)
		}
	})
}

// newInterrupted is newOverwritten after the first step of a repack.
func newInterrupted(t *testing.T) *Reclaimer {
	r := newOverwritten(t)
	r.ViewsOpen = func() bool { return r.copiedBytes() > 0 }
	r.repackWhole(t.Context())
	r.ViewsOpen = func() bool { return false }
	return r
}

func TestARepackDoesNotResumeAfterAPassHasDoneItsWork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newInterrupted(t)
		r.Request()
		r.Poll(t.Context())
		if r.repackWhole(t.Context()) {
			t.Error("a store without garbage was repacked")
		}
	})
}

func TestARepackThatOutlivesAllBlobFilesCountsAFiniteGain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newInterrupted(t)
		write(t, r.DB, 60, 10, func(int) bool { return true })
		settle(t, r.DB)
		r.repackWhole(t.Context())
		if got := testutil.Value(t, r.Reclaimed); got > 1<<20 {
			t.Errorf("%g bytes were reclaimed", got)
		}
	})
}

func TestTheRepacksOfAPassAreCountedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newOverwritten(t)
		r.MemTableBytes, r.repacker.repacked = 1<<20, true
		r.UsedBytes = func() uint64 { return r.DB.Metrics().BlobFiles.LiveSize }
		before := r.UsedBytes()
		r.Poll(t.Context())
		time.Sleep(quietTime)
		r.Poll(t.Context())
		got, want := testutil.Value(t, r.Reclaimed), float64(before-r.UsedBytes())
		if r.copiedBytes() == 0 || math.Abs(got-want) > want/10 {
			t.Errorf("%.0f bytes were repacked, %.0f freed and %.0f counted", r.copiedBytes(), want, got)
		}
	})
}

func TestAPassGetsItsTurnRightAfterARepack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newInterrupted(t)
		time.Sleep(MaxInterval)
		r.repacker.credit = 0
		r.NoteFlush()
		ctx, cancel := context.WithTimeout(t.Context(), Tick/5)
		defer cancel()
		r.Run(ctx)
		if r.repacker.ended == 0 || r.loop.ended == 0 {
			t.Errorf("before the first tick, a repack has run: %t, and a pass: %t", r.repacker.ended > 0, r.loop.ended > 0)
		}
	})
}

func TestWritesDoNotWaitForARequestedPass(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newOverwritten(t)
		r.repacker.began.Store(1)
		before := r.Debt(r.DB.Metrics())
		during := before
		r.Space.Unpin = func() { during = r.Debt(r.DB.Metrics()) }
		r.Request()
		r.Poll(t.Context())
		if before == 0 || during > 0 {
			t.Errorf("the debt is %d before the pass, and %d during it", before, during)
		}
	})
}

func TestATableKeepsItsScansWhileAViewPreventsSorting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const files = 2 * orderlyFiles
		r := newReclaimer(t)
		for file := range files {
			write(t, r.DB, 3*files, 1<<10, func(i int) bool { return i%files == file })
			settle(t, r.DB)
		}
		for _, step := range []struct {
			row  int
			view bool
		}{{1, true}, {1000, false}} { // the second scan misses the table
			r.ViewsOpen = func() bool { return step.view }
			r.NoteScan(userKey(step.row), r.bytesPerSample())
			r.SortScanned(t.Context())
			if sorted := r.copiedBytes() > 0; sorted == step.view {
				t.Errorf("%+v: sorted: %t", step, sorted)
			}
		}
	})
}

func TestTheScansOfReplacedTablesAreForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newReclaimer(t)
		for range 8 {
			write(t, r.DB, 10, 1<<10, func(int) bool { return true })
			settle(t, r.DB)
			r.NoteScan(userKey(1), r.bytesPerSample())
			r.SortScanned(t.Context())
			if n := len(r.scans.counts); n < 1 || n > 3 {
				t.Fatalf("a store with one table has counts of %d", n)
			}
		}
	})
}

func TestTheToleratedGarbageFollowsTheFreeSpaceAndTheLimitOfFiles(t *testing.T) {
	const gib = 1 << 30
	r := newReclaimer(t)
	r.FlushBytes, r.MostBlobDepth = func() int64 { return gib }, 4096
	for _, c := range []struct {
		live, garbage, free uint64 // in GiB
		want                float64
	}{
		{100, 0, 900, 1}, {100, 0, 200, 0.5}, {100, 50, 150, 0.5}, {100, 30, 20, usualGarbage}, {4096, 0, 1 << 20, 0.5},
	} {
		var m pebble.Metrics
		m.BlobFiles.ReferencedValueSize = c.live * gib
		m.BlobFiles.ValueSize, m.BlobFiles.LiveSize = (c.live+c.garbage)*gib, (c.live+c.garbage)*gib
		r.knownRoom.Store(c.free * gib)
		if got := usualGarbage * r.usageOf(&m).slack; math.Abs(got-c.want) > 0.001 {
			t.Errorf("%+v: the usual ratio of garbage is %.2f", c, got)
		}
	}
}
