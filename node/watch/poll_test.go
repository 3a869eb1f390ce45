package watch

import (
	"bytes"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"pgregory.net/rapid"

	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/seeds"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/changelog"
)

func testBudget(limit int64, gone func(string, time.Duration) bool) *budget {
	return newBudget(limit, &Config{Gone: gone, Logger: slog.New(slog.DiscardHandler)}, prometheus.NewCounter(prometheus.CounterOpts{Name: "waits"}))
}

// chunkOf returns what a history of [b, y) makes of the events of a shard that reaches beyond it.
func chunkOf(events []feed.Event) *changelog.Chunk {
	l := changelog.New(1<<20, time.Hour)
	h := l.Open(wire.Span{Start: []byte("b"), End: []byte("y")}, func() feed.Map[uint64] { return nil })
	l.Append([]byte("a"), []byte("z"), events)
	return h.Read([]uint64{0}).Chunks[0]
}

func TestAChunkIsSharedOnlyWithReadersThatLackAllOfIt(t *testing.T) {
	all := testBudget(1<<20, nil)
	rapid.Check(seeds.Rapid(t), func(rt *rapid.T) {
		var events []feed.Event
		for i := range uint64(rapid.IntRange(1, 4).Draw(rt, "events")) {
			e := feed.Event{Kind: feed.Put, Key: []byte{rapid.ByteRange('b', 'x').Draw(rt, "key")}, Stamp: 5 + i}
			if e.Version = e.Stamp - rapid.Uint64Range(0, 4).Draw(rt, "early"); rapid.IntRange(0, 5).Draw(rt, "kind") == 5 {
				e.Kind, e.Value = feed.DeleteRange, []byte("z")
			}
			events = append(events, e)
		}
		var at feed.Map[feed.Position]
		bounds := rapid.SampledFrom([]string{"by", "by", "bm", "my", "bmy"}).Draw(rt, "bounds")
		for i := range len(bounds) - 1 {
			stamp := rapid.Uint64Range(0, 8).Draw(rt, "stamp")
			at = at.Add(bounds[i:i+1], bounds[i+1:i+2], feed.Position{Stamp: stamp, Mark: rapid.Uint64Range(0, stamp).Draw(rt, "mark")})
		}
		c, count := chunkOf(events), uint32(0)
		var want []byte
		eachNew(c, at, func(e *feed.Event) { want, count = e.Append(want), count+1 })
		p := poll{builder: builder{room: all.newRoom(t.Context())}}
		if !p.readChunk(c, &at) || !bytes.Equal(bytes.Join(p.parts, nil), want) || p.count != count || p.held != len(want) {
			rt.Fatalf("%+v, want %d events in %q", p.events, count, want)
		}
		if slices.ContainsFunc(at, func(p feed.Piece[feed.Position]) bool { return p.Value.Stamp < c.Stamp }) {
			rt.Fatalf("%v, want all at %d", at, c.Stamp)
		}
	})
	c, p := chunkOf([]feed.Event{{Kind: feed.Put, Key: []byte("k"), Version: 1, Stamp: 1}}), poll{builder: builder{room: all.newRoom(t.Context())}}
	if !p.readChunk(c, &feed.Map[feed.Position]{{Start: "b", End: "y"}}) || &p.parts[0][0] != &c.Events[0] {
		t.Error("a reader that lacks all of a chunk gets a copy")
	}
}

func TestEventsWithoutRoomAreNotBuilt(t *testing.T) {
	const size = 100 << 10
	all := testBudget(size, nil)
	if !all.newRoom(t.Context()).fit(size) {
		t.Fatal("no room in an empty budget")
	}
	large := feed.Event{Kind: feed.Put, Key: []byte("k"), Value: make([]byte, size), Version: 2, Stamp: 2}
	c := chunkOf([]feed.Event{{Kind: feed.Put, Key: []byte("k"), Version: 1, Stamp: 1}, large})
	for stamp := range uint64(2) { // it would be shared, and copied
		p, at := poll{builder: builder{room: all.newRoom(t.Context())}}, feed.Map[feed.Position]{{Start: "b", End: "y"}}
		at[0].Value.Stamp = stamp
		if p.readChunk(c, &at) || p.addRow(&large) || len(p.parts) > 0 || p.need < size || at[0].Value.Stamp != stamp {
			t.Errorf("from %d: %d parts, needs %d bytes, is at %v", stamp, len(p.parts), p.need, at)
		}
		if !p.addRow(&feed.Event{Kind: feed.Row, Key: []byte("small")}) {
			t.Error("a small response finds no room")
		}
	}
}

func TestUnreadResponsesMakeWayForThoseThatWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit = 64 << 10
		var closedOnes sync.Map // the budget looks from a timer's goroutine
		closed := func(from string) bool {
			_, ok := closedOnes.Load(from)
			return ok
		}
		all := testBudget(limit, func(from string, still time.Duration) bool {
			if still == 0 {
				closedOnes.Store(from, true)
			}
			return closed(from)
		})
		lend := func(to string) (gone func()) {
			r := all.newRoom(t.Context())
			defer r.release()
			if r.to = to; !r.wait(t.Context(), 2*limit, stallAfter) { // more than there is: it has to be alone
				return nil
			}
			return r.lend()
		}
		goneFirst := lend("crashes")
		closedOnes.Store("crashes", true)
		goneSecond := lend("reads nothing")
		if goneSecond == nil {
			t.Fatal("a closed connection keeps its room")
		}
		if goneFirst(); lend("waits") != nil || closed("reads nothing") {
			t.Fatal("a reader has lost its room before its time")
		}
		time.Sleep(sendTimeout)
		goneLast := lend("waits")
		if goneLast == nil || !closed("reads nothing") {
			t.Fatal("a reader keeps its room for ever")
		}
		goneSecond()
		if goneLast(); all.used.Load() != 0 || len(all.mu.lent) != 0 || !all.free.TryAcquire(limit) {
			t.Errorf("%d bytes and %d rooms are left", all.used.Load(), len(all.mu.lent))
		}
	})
}

func TestTheWaitForEarlierResponsesIsNotHeldAgainstAReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		closed := false
		all := testBudget(64<<10, func(_ string, still time.Duration) bool {
			closed = closed || still == 0
			return closed
		})
		r := all.newRoom(t.Context())
		defer r.release()
		r.wait(t.Context(), 64<<10, stallAfter)
		defer r.lend()()
		time.Sleep(sendTimeout * 2 / 3)
		r.sent()
		time.Sleep(sendTimeout * 2 / 3)
		if all.dropUnread(); closed {
			t.Error("a reader that reads has lost its connection")
		}
	})
}

func TestTheReadersOfOnePrincipalLeaveMemoryForOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const quarter = 64 << 10
		all := testBudget(4*quarter, func(string, time.Duration) bool { return false })
		roomOf := func(principal string) *room {
			r := all.newRoom(t.Context())
			r.share = all.shareOf(principal)
			return r
		}
		stuck, second, other, granted := roomOf("slow"), roomOf("slow"), roomOf("shop"), make(chan bool)
		if !stuck.fit(3*quarter) || second.fit(quarter) {
			t.Fatal("a principal's share is not three quarters")
		}
		go func() { granted <- second.wait(t.Context(), 2*quarter, stallAfter) }()
		synctest.Wait()
		if !other.fit(quarter) || roomOf("shop").fit(quarter) {
			t.Error("another principal does not get exactly the rest")
		}
		if stuck.release(); !<-granted {
			t.Error("a share does not come back")
		}
		second.release()
		if other.release(); all.used.Load() != 0 || !all.shareOf("shop").TryAcquire(3*quarter) {
			t.Error("room is lost")
		}
	})
}
