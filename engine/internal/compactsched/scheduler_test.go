package compactsched

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"
)

// countingDB is a database as a scheduler of compactions sees it.
type countingDB struct {
	allowed, waiting, started, asked atomic.Int64
}

func (d *countingDB) GetAllowedWithoutPermission() int {
	d.asked.Add(1)
	return int(d.allowed.Load())
}

func (d *countingDB) GetWaitingCompaction() (bool, pebble.WaitingCompaction) {
	d.asked.Add(1)
	return d.waiting.Load() > 0, pebble.WaitingCompaction{}
}

func (d *countingDB) Schedule(pebble.CompactionGrantHandle) bool {
	d.waiting.Add(-1)
	d.started.Add(1)
	return true
}

// full returns a scheduler that has granted what it may, and refused one compaction more, which waits.
func full(t *testing.T) (*Scheduler, *countingDB, pebble.CompactionGrantHandle) {
	t.Helper()
	s, db := NewScheduler(), &countingDB{}
	s.Register(1, db)
	db.allowed.Store(1)
	ok, h := s.TrySchedule()
	if !ok {
		t.Fatal("the first one is refused")
	}
	if ok, _ := s.TrySchedule(); ok {
		t.Fatal("two run, one is allowed")
	}
	db.waiting.Store(1)
	return s, db, h
}

func TestACompactionThatWaitsIsStartedWhenAnotherEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db, h := full(t)
		h.Started()
		h.Done()
		if n := db.started.Load(); n != 1 {
			t.Fatalf("%d started", n)
		}
	})
}

func TestACompactionThatWaitsIsStartedWhenMoreMayRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db, _ := full(t)
		time.Sleep(10 * grantEvery)
		if n := db.started.Load(); n != 0 {
			t.Fatalf("%d started, over the limit", n)
		}
		db.allowed.Store(2) // without a word
		synctest.Sleep(grantEvery)
		if n := db.started.Load(); n != 1 {
			t.Fatalf("%d started", n)
		}
	})
}

func TestAFlushThatLetsMoreCompactionsRunHasThemStartedAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, db, _ := full(t)
		db.allowed.Store(2)
		s.UpdateGetAllowedWithoutPermission()
		synctest.Sleep(time.Nanosecond)
		if n := db.started.Load(); n != 1 {
			t.Fatalf("%d started", n)
		}
	})
}

func TestNothingLooksForCompactionsWhileNoneWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, db, h := full(t)
		h.Done()
		h.Done() // the one that has waited
		asked := db.asked.Load()
		if asked == 0 || db.started.Load() != 1 {
			t.Fatalf("%d started after %d looks", db.started.Load(), asked)
		}
		synctest.Sleep(time.Hour)
		if n := db.asked.Load() - asked; n != 0 {
			t.Fatalf("%d looks in an hour", n)
		}
		// Another one that has to wait gets its turn all the same.
		if ok, _ := s.TrySchedule(); !ok {
			t.Fatal("none runs, and one is refused")
		}
		if ok, _ := s.TrySchedule(); ok {
			t.Fatal("two run, one is allowed")
		}
		db.waiting.Store(1)
		db.allowed.Store(2)
		synctest.Sleep(grantEvery)
		if n := db.started.Load(); n != 2 {
			t.Fatalf("%d started", n)
		}
	})
}

func TestNoCompactionIsStartedOnceTheDatabaseCloses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, db, h := full(t)
		s.Unregister()
		asked := db.asked.Load()
		h.Done()
		synctest.Sleep(time.Hour)
		if ok, _ := s.TrySchedule(); ok || db.asked.Load() != asked || db.started.Load() != 0 {
			t.Fatalf("scheduled %t, %d looks, %d started", ok, db.asked.Load()-asked, db.started.Load())
		}
	})
}

func TestTheDepthOfValuesEndsWhereAScanWouldThrash(t *testing.T) {
	d := NewBlobDepth(32<<20, 1000, 256<<20)
	if got := d.limit(); got != 500 {
		t.Errorf("%d for an unknown size", got)
	}
	for live, want := range map[int64]int{0: 100, 1 << 30: 100, 4 << 30: 256, 1 << 40: 500} {
		if d.live.Store(live); d.limit() != want {
			t.Errorf("%d for %d bytes, want %d", d.limit(), live, want)
		}
	}
	if d = NewBlobDepth(32<<20, 8192, 32<<20); d.limit() != 256 {
		t.Errorf("%d with a small cache", d.limit())
	}
}

func TestALoadOfATerabyteStaysBelowTheDepthLimitIfTheMemTableGrows(t *testing.T) {
	d := NewBlobDepth(32<<20, 1<<16, 16<<30)
	d.MemTable.Most = 1 << 30
	depth := 0
	for store := int64(0); store < 1<<40; store += d.MemTable.For(store) {
		depth++
		if d.live.Store(store); depth > d.limit() {
			t.Fatalf("%d flushes load %d GiB, but the limit is %d", depth, store>>30, d.limit())
		}
	}
	if depth > 1500 || d.limit() > 2*depth+10 {
		t.Errorf("%d flushes, and a limit of %d", depth, d.limit())
	}
}
