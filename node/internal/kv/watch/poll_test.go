package watch

import (
	"bytes"
	"log/slog"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"pgregory.net/rapid"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/changelog"
)

// testReservations returns a function that creates reservations in one new pool.
func testReservations(t *testing.T, limit int64, gone func(string, time.Duration) bool) func() *reservation {
	s := &Service{cfg: Config{Gone: gone, Logger: slog.New(slog.DiscardHandler)}, memoryWaits: prometheus.NewCounter(prometheus.CounterOpts{})}
	pool := newPool(limit)
	return func() *reservation { return s.newReservation(pool, "", "") }
}

// chunkOf returns what a history of [b, y) makes of the events of a shard that reaches beyond it.
func chunkOf(events []feed.Event) *changelog.Chunk {
	l := changelog.New(changelog.Config{Limit: 1 << 20})
	h := l.Open(wire.Span{Start: []byte("b"), End: []byte("y")}, func() feed.Map[uint64] { return nil })
	l.Append(&base.Descriptor{Start: []byte("a"), End: []byte("z")}, events)
	return h.Read([]uint64{0}).Chunks[0]
}

func TestAChunkIsSharedOnlyWithReadersThatLackAllOfIt(t *testing.T) {
	newReservation := testReservations(t, 1<<20, nil)
	rapid.Check(seeds.Rapid(t), func(rt *rapid.T) {
		var events []feed.Event
		for i := range uint64(rapid.IntRange(1, 4).Draw(rt, "events")) {
			e := feed.Event{Kind: feed.Put, Key: []byte{rapid.ByteRange('b', 'x').Draw(rt, "key")}, Timestamp: 5 + i}
			if e.Version = e.Timestamp - rapid.Uint64Range(0, 4).Draw(rt, "early"); rapid.IntRange(0, 5).Draw(rt, "kind") == 5 {
				e.Kind, e.Value = feed.DeleteRange, []byte("z")
			}
			events = append(events, e)
		}
		var at feed.Map[feed.Position]
		bounds := rapid.SampledFrom([]string{"by", "by", "bm", "my", "bmy"}).Draw(rt, "bounds")
		for i := range len(bounds) - 1 {
			timestamp := rapid.Uint64Range(0, 8).Draw(rt, "stamp")
			at = at.Add(bounds[i:i+1], bounds[i+1:i+2], feed.Position{Timestamp: timestamp, Mark: rapid.Uint64Range(0, timestamp).Draw(rt, "mark")})
		}
		c, count := chunkOf(events), uint32(0)
		var want []byte
		eachNew(c, at, func(e *feed.Event) { want, count = e.Append(want), count+1 })
		p := poll{builder: builder{reservation: newReservation()}}
		if !p.readChunk(c, &at) || !bytes.Equal(bytes.Join(p.parts, nil), want) || p.count != count || p.held != len(want) {
			rt.Fatalf("%+v, want %d events in %q", p.events, count, want)
		}
		if slices.ContainsFunc(at, func(p feed.Piece[feed.Position]) bool { return p.Value.Timestamp < c.Timestamp }) {
			rt.Fatalf("%v, want all at %d", at, c.Timestamp)
		}
	})
	c, p := chunkOf([]feed.Event{{Kind: feed.Put, Key: []byte("k"), Version: 1, Timestamp: 1}}), poll{builder: builder{reservation: newReservation()}}
	if !p.readChunk(c, &feed.Map[feed.Position]{{Start: "b", End: "y"}}) || &p.parts[0][0] != &c.Events[0] {
		t.Error("a reader that lacks all of a chunk gets a copy")
	}
}

func TestEventsWithoutAReservationAreNotBuilt(t *testing.T) {
	const size = 100 << 10
	newReservation := testReservations(t, size, nil)
	if !newReservation().fit(size) {
		t.Fatal("no memory in an empty budget")
	}
	large := feed.Event{Kind: feed.Put, Key: []byte("k"), Value: make([]byte, size), Version: 2, Timestamp: 2}
	c := chunkOf([]feed.Event{{Kind: feed.Put, Key: []byte("k"), Version: 1, Timestamp: 1}, large})
	for timestamp := range uint64(2) { // it would be shared, and copied
		p, at := poll{builder: builder{reservation: newReservation()}}, feed.Map[feed.Position]{{Start: "b", End: "y"}}
		at[0].Value.Timestamp = timestamp
		if p.readChunk(c, &at) || p.addRow(&large) || len(p.parts) > 0 || p.need < size || at[0].Value.Timestamp != timestamp {
			t.Errorf("from %d: %d parts, needs %d bytes, is at %v", timestamp, len(p.parts), p.need, at)
		}
		if !p.addRow(&feed.Event{Kind: feed.Row, Key: []byte("small")}) {
			t.Error("a small response finds no memory")
		}
	}
}

// The wait of a message for earlier messages is not held against the reader.
func TestUnreadResponsesMakeWayForThoseThatWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit = 64 << 10
		newReservation := testReservations(t, limit, func(_ string, still time.Duration) bool { return still == 0 })
		unread, next := newReservation(), newReservation()
		unread.wait(t.Context(), 2*limit, stallAfter) // more than there is: it has to be alone
		loan := lend("", unread)
		time.Sleep(sendTimeout * 2 / 3)
		loan.sent()
		unread.release()
		began := time.Now()
		if !next.wait(t.Context(), limit, 2*sendTimeout) || time.Since(began) != sendTimeout {
			t.Fatalf("the next response has %d bytes after %s", next.size(), time.Since(began))
		}
		loan.end()
		next.release()
		if next.pool.Used() != 0 {
			t.Errorf("%d bytes are left", next.pool.Used())
		}
	})
}

func TestAWatcherThatIsAheadOfItsTailerGetsOnlyWhatItLacks(t *testing.T) {
	put := func(b []byte, key string, timestamp uint64) []byte {
		return (&feed.Event{Kind: feed.Put, Key: []byte(key), Version: timestamp, Timestamp: timestamp}).Append(b)
	}
	at := func(timestamp uint64) feed.Position {
		return feed.Position{Phase: feed.Following, Timestamp: timestamp, Mark: timestamp}
	}
	shared := response{progress: feed.Map[feed.Position]{}.Add("a", "z", at(6)), mark: new(uint64(6))}
	shared.parts = [][]byte{put(put(nil, "b", 4), "b", 5), put(nil, "n", 6)}
	own := shared.after(feed.Map[feed.Position]{}.Add("a", "m", at(4)).Add("m", "z", at(9)))
	if want := put(nil, "b", 5); len(own.parts) != 1 || !bytes.Equal(own.parts[0], want) || own.count != 1 || own.bytes != len(want) {
		t.Errorf("the events are %+v, want %q", own.events, want)
	}
	if want := (feed.Map[feed.Position]{}).Add("a", "m", at(6)).Add("m", "z", at(9)); !slices.Equal(own.progress, want) || *own.mark != 6 {
		t.Errorf("the progress is %v with the mark %d, want %v", own.progress, *own.mark, want)
	}
}
