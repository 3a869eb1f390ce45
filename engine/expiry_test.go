package engine

import (
	"errors"
	"math"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// pruned prunes the index, and returns how many entries it has then.
func pruned(t *testing.T, e *Engine) int {
	t.Helper()
	all, err := e.Expiring(Expiring{}, math.MaxUint64, math.MaxInt)
	if err == nil {
		_, _, err = e.PruneExpiring(all, 1<<30)
	}
	if err == nil {
		all, err = e.Expiring(Expiring{}, math.MaxUint64, math.MaxInt)
	}
	if err != nil {
		t.Fatal(err)
	}
	return len(all)
}

func putExpiring(t *testing.T, e *Engine, rows, size int) {
	rng, _ := seeded(t)
	commit(t, e, true, func(b *Batch) {
		b.CreateReplica(ranged(7, "a", "c"), 1, 1, nil)
		for i := range rows {
			value := make([]byte, size)
			for i := range value {
				value[i] = byte(rng.Int())
			}
			b.Put(dataKey("a", i), ValueHeader{Version: 1, Expiry: uint64(1 + i)}, value)
		}
	})
}

func TestASnapshotBringsItsExpiries(t *testing.T) {
	src := newEngine(t)
	putExpiring(t, src, 50, 100)
	v := mustView(t, src, 7)
	defer closeView(t, v)
	for _, batch := range []bool{false, true} {
		fs := NewMemFS()
		dst := mustOpen(t, installedBy(testOptions(t, fs), batch))
		staging := mustStage(t, dst, metaOf(v), allChunks(t, v, sized(1500)))
		// The first install fails at its last step, when the expiries are in the index already.
		dst.snapshots.Commit = func(*Batch, bool) error { return errors.ErrUnsupported }
		dst.ingester.Prepare = func([]wire.Span, []base.ShardID) error { return errors.ErrUnsupported }
		if _, err := dst.Install(installOf(staging)); !errors.Is(err, errors.ErrUnsupported) || pruned(t, dst) != 50 {
			t.Errorf("entries were pruned before their rows had come: %v", err)
		}
		dst.snapshots.Commit, dst.ingester.Prepare = dst.Commit, dst.checkpoints.PrepareIngestion
		if err := staging.Remove(); err != nil || pruned(t, dst) != 0 {
			t.Errorf("a snapshot that came to nothing has left entries: %v", err)
		}
		staging = mustStage(t, dst, metaOf(v), allChunks(t, v, sized(1500)))
		mustInstall(t, dst, installOf(staging))
		crashed := mustOpen(t, testOptions(t, fs.CrashClone(0, 1)))
		if n := pruned(t, crashed); n != 50 || dst.TakeEarliestExpiry() != 1 {
			t.Errorf("as a batch %t: %d entries", batch, n)
		}
		mustClose(t, crashed)
		mustClose(t, dst)
	}
}

func TestADamagedIndexOfExpiriesIsMadeAgain(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	const rows = 20_000
	fs := NewMemFS()
	o := testOptions(t, fs)
	e := mustOpen(t, o)
	if err := e.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	putExpiring(t, e, rows, 1)
	mustClose(t, e)
	name := localTables(t, o)[0]
	table := readFile(t, fs, name)
	table[len(table)/3] ^= 0x10
	writeFile(t, fs, name, table)
	e = mustOpen(t, o)
	if lost, err := e.Salvage(); err != nil || lost != 0 || pruned(t, e) == rows {
		t.Fatalf("%d replicas lost: %v", lost, err)
	}
	mustClose(t, e)
	e = mustOpen(t, o)
	defer mustClose(t, e)
	if err := e.RepairExpiries(t.Context()); err != nil || pruned(t, e) != rows {
		t.Fatalf("%d entries: %v", pruned(t, e), err)
	}
}

func TestARangeIsCompactedOnceMostOfItHasExpired(t *testing.T) {
	const rows, size = 400, 12 << 10
	e := newEngine(t)
	putExpiring(t, e, rows, size)
	if err := e.checkpoints.FlushAll(); err != nil {
		t.Fatal(err)
	}
	for _, quarter := range []bool{true, false} {
		commit(t, e, false, func(b *Batch) {
			for i := range rows {
				if (i%4 == 0) == quarter {
					b.Expired(7, Expiring{Expiry: uint64(1 + i), Key: dataKey("a", i)}, size)
					b.Delete(dataKey("a", i))
				}
			}
		})
		if freed, err := e.ReclaimExpired(t.Context(), 0); err != nil || (freed == 0) != quarter {
			t.Fatalf("a quarter %t: freed %d bytes: %v", quarter, freed, err)
		}
	}
	if left := e.ApproxBytes(dataKey("a", 0), dataKey("b", 0)); left > size || e.ExpiredRows() != rows {
		t.Errorf("%d bytes are left of %d rows", left, e.ExpiredRows())
	}
}

func TestPruningStopsAtItsBytesOfValues(t *testing.T) {
	e := newEngine(t)
	putExpiring(t, e, 10, 1000)
	all, _ := e.Expiring(Expiring{}, math.MaxUint64, math.MaxInt)
	if kept, rest, err := e.PruneExpiring(all, 2500); len(kept) != 3 || len(rest) != 7 || err != nil {
		t.Errorf("%d kept, %d left: %v", len(kept), len(rest), err)
	}
}

// TestASweepReadsNoLiveRows counts the blocks that finding and checking the due rows takes, beside few and many other rows.
func TestASweepReadsNoLiveRows(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	blocks := func(live int) int64 {
		e := mustOpen(t, testOptions(t, NewMemFS()))
		defer mustClose(t, e)
		commit(t, e, true, func(b *Batch) {
			for i := range live {
				h := ValueHeader{Version: 1, Expiry: uint64(i % 2 * (1000 + i))} // none, or not due
				if i%(live/10) == 0 {
					h.Expiry = 1
				}
				b.Put(userKey(i), h, noise(i, 1000))
			}
		})
		if err := e.db.Compact(t.Context(), []byte{0}, []byte{0xff}, false); err != nil {
			t.Fatal(err)
		}
		loads := func() int64 { c := e.db.Metrics().BlockCache; return c.Hits + c.Misses }
		before := loads()
		due, err := e.Expiring(Expiring{}, 2, math.MaxInt)
		if err == nil {
			due, _, err = e.PruneExpiring(due, math.MaxInt)
		}
		if len(due) != 10 || err != nil {
			t.Fatalf("%d rows are due: %v", len(due), err)
		}
		return loads() - before
	}
	// A scan of 10,000 rows would take over a thousand.
	if few, many := blocks(1000), blocks(10_000); few == 0 || many > few+100 {
		t.Errorf("%d blocks beside 1,000 rows, %d beside 10,000", few, many)
	}
}
