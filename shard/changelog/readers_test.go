package changelog

import (
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// overwriter replaces 50 rows of 1 KiB in turn, one every 10 ms.
type overwriter struct {
	*testStore
	version uint64
}

func (o *overwriter) run(d time.Duration) {
	for range d / (10 * time.Millisecond) {
		o.version++
		o.write(feed.Put, userKey("%02d", o.version%50), o.version, 1<<10)
		time.Sleep(10 * time.Millisecond)
	}
}

func (o *overwriter) begin(id uint64) wire.Renewal {
	r := wire.Renewal{Reader: id, Version: o.Begin(func() uint64 { return o.version }), Owner: "ada"}
	o.Renew(r)
	return r
}

func allRows() wire.Span { return wire.Span{Start: base.UserStart(), End: base.UserEnd()} }

// want checks that a version is readable if cause is wire.LossUnknown, and otherwise that it is lost for that cause.
func (s *testStore) want(span wire.Span, version uint64, cause wire.Loss) {
	s.t.Helper()
	got := wire.LossUnknown
	if !s.check(span, version, false, 1000) {
		got = s.Cause(span, version, false)
	}
	if got != cause {
		s.t.Errorf("version %d has the loss %q, want %q", version, got, cause)
	}
}

const readable = wire.LossUnknown

func TestAReaderKeepsNoLaterChangesAndNothingAfterItsEnd(t *testing.T) {
	withStore(t, 256<<10, func(s *testStore) {
		o := &overwriter{testStore: s}
		o.run(time.Second)
		r := o.begin(1)
		o.run(30 * time.Second)
		s.want(allRows(), r.Version, readable)
		list := s.Readers(10)
		if len(list) != 1 || list[0].Owner != "ada" || list[0].Age != 30*time.Second || list[0].Version != r.Version {
			t.Errorf("the readers are %+v", list)
		}
		if kept := s.Usage().ReaderBytes; kept > 2*baseOverhead {
			t.Errorf("the reader keeps %d bytes of memory", kept)
		}
		pin := s.mu.bases[0].rows
		r.End = true
		s.Renew(r)
		if u := s.Usage(); u.ReaderBytes != 0 || u.Readers != 0 || !pin.Released() {
			t.Errorf("after the end there is %+v, and the pin is released: %t", u, pin.Released())
		}
	})
}

func TestAbandonedReadersDisplaceNoOpenOne(t *testing.T) {
	withStore(t, 256<<10, func(s *testStore) {
		o := &overwriter{testStore: s}
		o.run(time.Second)
		open, first := o.begin(1), uint64(0)
		for i := range uint64(3000) {
			o.run(10 * time.Millisecond)
			if r := o.begin(2 + i); i == 10 {
				first = r.Version
			}
			if i%200 == 0 {
				s.Renew(open)
			}
		}
		s.want(allRows(), open.Version, readable)
		s.want(allRows(), first, wire.LossMemory)
		s.want(allRows(), o.version-250, readable)
	})
}

// The abandoned readers fill the memory several times during each pause of the others.
func TestAbandonedReadersEndNoReaderThatPauses(t *testing.T) {
	for name, c := range map[string]struct {
		paged, abandonedPaged bool
		owner                 string
		steady                bool // its pauses grow slowly; otherwise the first is a long one
	}{
		"a scan among tokens":              {paged: true, owner: "ada"},
		"a scan among scans":               {paged: true, abandonedPaged: true, owner: "ada", steady: true},
		"a token among those of its owner": {owner: "ada", steady: true},
		"a token of another owner":         {owner: "tom"},
	} {
		t.Run(name, func(t *testing.T) {
			withStore(t, 256<<10, func(s *testStore) {
				o := &overwriter{testStore: s}
				o.run(time.Second)
				open := wire.Renewal{Reader: 1, Version: o.Begin(func() uint64 { return o.version }), Owner: c.owner, Paged: c.paged}
				s.Renew(open)
				for i := 0; c.steady && i < 15; i++ {
					o.run(time.Second)
					s.Renew(open)
				}
				first := o.version + 1
				for i := range uint64(2500) {
					o.run(10 * time.Millisecond)
					s.Renew(wire.Renewal{Reader: 2 + i, Version: o.Begin(func() uint64 { return o.version }), Owner: "ada", Paged: c.abandonedPaged})
				}
				s.want(allRows(), open.Version, readable)
				s.want(allRows(), first+10, wire.LossMemory)
			})
		})
	}
}

func TestAPinIsStillChargedAfterAnOlderOneHasEnded(t *testing.T) {
	withStore(t, 256<<10, func(s *testStore) {
		c := NewCharge(100)
		for _, step := range []struct{ total, want uint64 }{{150, 50}, {50, 50}, {20, 20}, {30, 30}} {
			if s.Charge(&c, step.total); c.Bytes != step.want {
				t.Errorf("of %d bytes, the pin is charged with %d, want %d", step.total, c.Bytes, step.want)
			}
		}
	})
}

// The version of a scan of one shard is that of the shard's last write.
func TestOverlappingReadersOfAnIdleShardKeepNoOldBase(t *testing.T) {
	withStore(t, 256<<10, func(s *testStore) {
		o, idle := &overwriter{testStore: s, version: 1}, userKey("idle")
		s.write(feed.Put, idle, 1, 1)
		s.Renew(wire.Renewal{Reader: 1, Version: 1})
		first := s.mu.bases[0].rows
		o.run(time.Second)
		o.version++
		s.write(feed.Delete, userKey("00"), o.version, 0)
		other := o.begin(100) // it needs no removals, so its base cannot serve the idle shard
		for id := uint64(1); id < 10; id++ {
			o.run(3 * time.Second)
			s.Begin(func() uint64 { return 1 })
			s.Renew(wire.Renewal{Reader: id + 1, Version: 1})
			s.Renew(wire.Renewal{Reader: id, Version: 1, End: true})
		}
		s.write(feed.Delete, idle, o.version+1, 0)
		time.Sleep(2 * Window)
		s.want(wire.SpanOf(idle), 1, readable)
		s.want(allRows(), other.Version, readable)
		if !first.Released() {
			t.Error("the rows of the first reader are still pinned")
		}
	})
}

func TestABorrowedVersionOutlastsItsFirstReader(t *testing.T) {
	withStore(t, 256<<10, func(s *testStore) {
		o := &overwriter{testStore: s}
		o.run(time.Second)
		first := o.begin(1)
		o.run(20 * time.Second)
		s.Renew(wire.Renewal{Reader: 2, Version: first.Version, Borrowed: true})
		first.End = true
		s.Renew(first)
		s.want(allRows(), first.Version, readable)
	})
}

func TestEachLossHasItsCause(t *testing.T) {
	for cause, happen := range map[wire.Loss]func(o *overwriter){
		readable:         func(o *overwriter) { time.Sleep(wire.ReaderKeeps / 2) },
		wire.LossSilence: func(o *overwriter) { time.Sleep(wire.ReaderKeeps) },
		wire.LossClosed:  func(o *overwriter) { o.End(o.Readers(1)[0].ID) },
		wire.LossDiskLow: func(o *overwriter) { o.mu.bases[0].rows.Release() },
		wire.LossMoved:   func(o *overwriter) { o.Skip(allRows(), 0, o.version, wire.LossMoved) },
		wire.LossRestart: func(o *overwriter) { o.Skip(allRows(), 0, o.version, wire.LossRestart) },
		wire.LossRestore: func(o *overwriter) { o.Skip(allRows(), 0, o.version, wire.LossRestore) },
	} {
		withStore(t, 256<<10, func(s *testStore) {
			o := &overwriter{testStore: s}
			o.run(time.Second)
			r := o.begin(1)
			o.run(5 * time.Second)
			happen(o)
			o.run(5 * time.Second)
			s.Renew(r) // it cannot bring the rows back
			o.run(5 * time.Second)
			s.want(allRows(), r.Version, cause)
		})
	}
}

// The version of an idle shard may be below the timestamps that other shards had at the start of the process.
func TestAnEarlierRestartHidesNoCause(t *testing.T) {
	withStore(t, 256<<10, func(s *testStore) {
		idle, busy := userKey("idle"), userKey("busy")
		s.commit([]feed.Event{{Kind: feed.Put, Key: idle, Version: 1}, {Kind: feed.Put, Key: busy, Version: 100}})
		s.Skip(wire.SpanOf(idle), 0, 1, wire.LossRestart)
		s.Skip(wire.SpanOf(busy), 0, 100, wire.LossRestart)
		s.Renew(wire.Renewal{Reader: 1, Version: 1})
		s.write(feed.Put, idle, 101, 1)
		time.Sleep(2 * Window)
		s.want(wire.SpanOf(idle), 1, readable)
		s.End(s.Readers(1)[0].ID)
		s.want(wire.SpanOf(idle), 1, wire.LossClosed)
		s.want(wire.SpanOf(busy), 1, wire.LossRestart)
	})
}

func TestAReaderOutlastsTheDepartureOfItsKeysAndAnIngestion(t *testing.T) {
	withStore(t, 256<<10, func(s *testStore) {
		o := &overwriter{testStore: s}
		o.run(time.Second)
		r := o.begin(1)
		o.run(time.Second)
		low, high := wire.Span{Start: base.UserStart(), End: userKey("25")}, wire.Span{Start: userKey("25"), End: base.UserEnd()}
		s.Depart(low, o.version)
		if s.Departed(allRows(), r.Version, true) || s.Departed(low, o.version+1, false) || !s.Departed(allRows(), r.Version, false) {
			t.Error("want a departure only of its own keys and versions")
		}
		s.Skip(high, o.version+1, o.version+1, wire.LossRestore)
		s.want(allRows(), r.Version, readable)
		s.Depart(high, o.version+1)
		s.commit([]feed.Event{{Kind: feed.DeleteRange, Key: low.Start, Value: high.End, Version: wire.NoChange}})
		s.arrive(low.Start, high.End, o.version+2) // the keys come back
		time.Sleep(2 * Window)
		s.want(allRows(), r.Version, readable)
	})
}

// The keys from the bound on arrive unchanged since the reader began, so their base is a later one than that of the others.
func TestAPageEndsWhereKeysHaveArrivedAtAnotherTime(t *testing.T) {
	for _, bound := range []string{"m", "m\x00", "m\xff", strings.Repeat("m", base.MaxKeySize)} {
		withStore(t, 1<<20, func(s *testStore) {
			below, first := lastKeyBelow(userKey("%s", bound)), userKey("%s", bound)
			s.write(feed.Put, below, 2, 1)
			s.Renew(wire.Renewal{Reader: 1, Version: 2})
			s.write(feed.Put, below, 3, 1)
			s.commit([]feed.Event{{Kind: feed.Put, Key: first, Version: 1}})
			s.arrive(first, base.UserEnd(), 1)
			s.write(feed.Delete, first, 4, 0)
			time.Sleep(2 * Window)
			for _, reverse := range []bool{false, true} {
				if !s.check(allRows(), 2, reverse, 9) {
					t.Errorf("with the bound %.9q and reverse %t, the version is lost", bound, reverse)
				}
			}
		})
	}
}

func TestAReclaimSparesTheBaseOfKeysThatHaveJustArrived(t *testing.T) {
	withStore(t, 1<<20, func(s *testStore) {
		key := userKey("a")
		s.Renew(wire.Renewal{Reader: 1, Version: 1})
		s.commit([]feed.Event{{Kind: feed.Put, Key: key, Version: 1}})
		s.arrive(base.UserStart(), base.UserEnd(), 1)
		s.write(feed.Put, key, 2, 1)
		s.engine.StartReclaim()
		time.Sleep(2 * Window)
		s.want(allRows(), 1, readable)
	})
}

// Only LossMoved makes a client ask the nodes that had the keys earlier.
func TestKeysThatHavePassedThroughCountAsMoved(t *testing.T) {
	withStore(t, 256<<10, func(s *testStore) {
		s.Renew(wire.Renewal{Reader: 1, Version: 1})
		s.arrive(base.UserStart(), base.UserEnd(), 2)
		s.Depart(allRows(), 2)
		s.arrive(base.UserStart(), base.UserEnd(), 2)
		s.want(allRows(), 1, wire.LossMoved)
	})
}

func BenchmarkBeginRenewAndEnd(b *testing.B) {
	l := openLog(b, 32<<20)
	for b.Loop() {
		r := wire.Renewal{Reader: 1, Version: l.Begin(func() uint64 { return 1 })}
		l.Renew(r)
		r.End = true
		l.Renew(r)
	}
}
