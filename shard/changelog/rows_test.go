package changelog

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// testStore writes to an engine and a Log as a store does, and remembers every change.
type testStore struct {
	*Log
	t      *testing.T
	engine *engine.Engine
	log    []feed.Event
	times  []time.Time // of the commits in log
}

// withStore takes the limit of the window.
func withStore(t *testing.T, limit int64, f func(s *testStore)) {
	synctest.Test(t, func(t *testing.T) {
		e := testutil.Result(engine.Open(engine.Options{Dir: "store", FS: engine.NewMemFS(), Fatal: func(err error) { t.Error(err) }}))(t)
		defer e.Close()
		s := &testStore{Log: New(Config{Engine: e, Limit: windowsPerLimit * limit}), t: t, engine: e}
		defer s.Close()
		f(s)
		time.Sleep(wire.ReaderKeeps + Window + 2*tick)
		s.mu.Lock()
		defer s.mu.Unlock()
		usesMemory := s.mu.usage != (Usage{}) && s.mu.usage.Ranges == 0 // a range that is still open keeps its changes
		if usesMemory || s.mu.sharedBytes != 0 || s.mu.timer != nil || len(s.mu.inFlight)+len(s.mu.named) != 0 {
			t.Errorf("an idle store has %+v, %d announcements and the timer %v", s.mu.usage, len(s.mu.inFlight), s.mu.timer)
		}
	})
}

func (s *testStore) commit(events []feed.Event) {
	b := s.engine.NewBatch()
	defer b.Close()
	for _, e := range events {
		switch e.Kind {
		case feed.Put:
			b.Put(e.Key, engine.ValueHeader{Version: e.Version}, e.Value)
		case feed.DeleteRange:
			b.DeleteRange(e.Key, e.Value)
		default:
			b.Delete(e.Key)
		}
		s.log, s.times = append(s.log, e), append(s.times, time.Now())
	}
	if err := s.engine.Commit(b, false); err != nil {
		s.t.Fatal(err)
	}
}

// steps returns the steps of a write, between which other things may happen.
func (s *testStore) steps(d *base.Descriptor, events []feed.Event) []func() {
	return []func(){
		func() { s.Announce(d, events) },
		func() { s.commit(events) },
		func() {
			s.Append(d, events)
			if u := s.Usage(); u.WindowBytes > s.cfg.Limit/windowsPerLimit || u.WindowBytes+u.FollowedBytes+u.ReaderBytes > s.cfg.Limit {
				s.t.Fatalf("%+v with a limit of %d", u, s.cfg.Limit)
			}
		},
	}
}

// arrive is the end of a Raft snapshot.
func (l *Log) arrive(start, end []byte, timestamp uint64) {
	l.Skip(wire.Span{Start: start, End: end}, 0, timestamp, wire.LossMoved)
}

func (s *testStore) write(kind feed.Kind, key []byte, version uint64, valueBytes int) {
	for _, step := range s.steps(allKeys(), []feed.Event{{Kind: kind, Key: key, Value: make([]byte, valueBytes), Version: version, Timestamp: version}}) {
		step()
	}
}

func rowText(key []byte, version uint64, value []byte) string {
	return fmt.Sprintf("%s@%d=%x", key, version, value)
}

// check reads a span in pages, and compares it with the log. It returns false if the history is lost.
func (s *testStore) check(span wire.Span, version uint64, reverse bool, keysPerPage int) bool {
	s.t.Helper()
	truth := make(map[string]string)
	for _, e := range s.log {
		switch {
		case e.Version > version || !concerns(&e, span):
		case e.Kind == feed.Put:
			truth[string(e.Key)] = rowText(e.Key, e.Version, e.Value)
		default:
			maps.DeleteFunc(truth, func(key, _ string) bool { return concerns(&e, wire.SpanOf([]byte(key))) })
		}
	}
	var got []string
	for rest, more := span, true; more && string(rest.Start) < string(rest.End); {
		rows := s.Rows(rest, version, reverse, engine.Work{Keys: keysPerPage})
		if rows == nil {
			return false
		}
		var last, at []byte
		for ; rows.Valid(); rows.Next() {
			if rows.Header().Version > version {
				s.t.Fatalf("%q has version %d, which is above %d", rows.Key(), rows.Header().Version, version)
			}
			got, last = append(got, rowText(rows.Key(), rows.Header().Version, rows.Value())), bytes.Clone(rows.Key())
		}
		at, more = rows.StoppedAt()
		before := rest
		at = bytes.Clone(at)
		switch {
		case !reverse:
			rest.Start = wire.ShortBound(wire.SpanOf(at).End)
		case bytes.Equal(at, last):
			rest.End = at
		default:
			rest.End = wire.ShortBound(wire.SpanOf(at).End)
		}
		stuck := more && bytes.Equal(before.Start, rest.Start) && bytes.Equal(before.End, rest.End)
		if stuck || rows.visited > keysPerPage {
			s.t.Fatalf("the page of %q has visited %d keys and ends at %q", before, rows.visited, at)
		}
		if rows.Close() != nil {
			return false
		}
	}
	if reverse {
		slices.Reverse(got)
	}
	var want []string
	for _, key := range slices.Sorted(maps.Keys(truth)) {
		want = append(want, truth[key])
	}
	if !slices.Equal(got, want) {
		s.t.Fatalf("%q at %d, reverse %t, %d keys per page:\n got %q\nwant %q", span, version, reverse, keysPerPage, got, want)
	}
	return true
}

// checkRemovalsAndAge compares Removed and Age with the log. exact says that nothing has been joined, skipped or left out.
func (s *testStore) checkRemovalsAndAge(span wire.Span, version uint64, exact bool) {
	s.t.Helper()
	removed, age := uint64(0), s.Age(span, version)
	for i, e := range s.log {
		if !concerns(&e, span) {
			continue
		}
		if e.Kind != feed.Put {
			removed = max(removed, e.Timestamp)
		}
		if e.Version <= version && time.Since(s.times[i]) < age {
			s.t.Fatalf("%q at %d has the age %v, but %q was changed %v ago", span, version, age, e.Key, time.Since(s.times[i]))
		}
	}
	if got := s.Removed(span); got < removed || exact && got != removed {
		s.t.Fatalf("%q has removals up to %d, want %d", span, got, removed)
	}
}

const testShardKeys = 12

// testShard makes random batches for the keys below one prefix.
type testShard struct {
	prefix    string
	timestamp uint64
	last      [testShardKeys]uint64 // the version of the last change of each key
	low       uint64                // of the batch in flight
	pending   []func()
}

func (h *testShard) key(i int) []byte { return userKey("%s%02d", h.prefix, i) }

func (h *testShard) desc(id int) *base.Descriptor {
	return &base.Descriptor{Shard: base.ShardID(id), Start: h.key(0), End: h.key(testShardKeys)}
}

func (h *testShard) batch(rnd *rand.Rand, valueBytes int) (events []feed.Event) {
	for range 1 + rnd.IntN(4) {
		h.timestamp += rnd.Uint64N(2)
		from := rnd.IntN(testShardKeys)
		to := from + 1
		e := feed.Event{Kind: feed.Put, Key: h.key(from), Timestamp: h.timestamp}
		switch rnd.IntN(10) {
		case 0:
			to += rnd.IntN(testShardKeys - from)
			e.Kind, e.Value = feed.DeleteRange, h.key(to)
		case 1, 2:
			e.Kind = feed.Delete
		default:
			e.Value = bytes.Repeat([]byte{byte(rnd.Uint32())}, rnd.IntN(valueBytes))
		}
		e.Version = max(h.timestamp-rnd.Uint64N(2)*rnd.Uint64N(20), slices.Max(h.last[from:to])) // as a prepared batch may
		for i := from; i < to; i++ {
			h.last[i] = e.Version
		}
		events = append(events, e)
	}
	h.low, _ = versionsOf(events)
	return events
}

func TestTheHistoryReturnsTheTruthOrNothing(t *testing.T) {
	for _, limit := range []int64{24 << 10, 96 << 10, 64 << 20} {
		t.Run(fmt.Sprint(limit), func(t *testing.T) {
			seeds.Each(t, 4, func(t *testing.T, seed int64) {
				withStore(t, limit, func(s *testStore) { writeAndReadAtRandom(s, rand.New(rand.NewPCG(uint64(seed), 0)), limit < 1<<20) })
			})
		})
	}
	t.Run("idle shards", func(t *testing.T) {
		seeds.Each(t, 4, func(t *testing.T, seed int64) {
			withStore(t, 1<<20, func(s *testStore) { readIdleShards(s, rand.New(rand.NewPCG(uint64(seed), 0))) })
		})
	})
}

// readIdleShards keeps the last timestamp of an idle shard, which may be below every pin. Then the shard changes, and no read may fail.
func readIdleShards(s *testStore, rnd *rand.Rand) {
	idle, busy, moved := &testShard{prefix: "a", timestamp: 100}, &testShard{prefix: "b"}, &testShard{prefix: "c"}
	write := func(h *testShard, id int) {
		h.timestamp = max(idle.timestamp, busy.timestamp) + 30 // above what a prepared batch may subtract
		for _, step := range s.steps(h.desc(id), h.batch(rnd, 2<<10)) {
			step()
		}
	}
	pause := func() { time.Sleep([]time.Duration{0, time.Second, tick, time.Minute}[rnd.IntN(4)]) }
	span := wire.Span{Start: idle.key(0), End: idle.key(testShardKeys)}
	for round := range 20 {
		write(idle, 1)
		for range rnd.IntN(3) {
			pause()
			write(busy, 2)
		}
		pause()
		if rnd.IntN(3) == 0 { // the shard has arrived in a Raft snapshot
			s.arrive(span.Start, span.End, idle.timestamp)
		}
		version := idle.timestamp
		if rnd.IntN(3) == 0 { // as Begin does
			version = max(version, busy.timestamp)
		}
		for range 1 + rnd.IntN(30) {
			s.Keep(version, 3*time.Second)
			time.Sleep(2 * time.Second)
			for range rnd.IntN(10) {
				write(busy, 2)
			}
			if rnd.IntN(10) == 0 {
				s.arrive(moved.key(0), moved.key(testShardKeys), 1)
			}
			write(idle, 1)
			if !s.check(span, version, rnd.IntN(2) == 0, 1+rnd.IntN(30)) {
				s.t.Fatalf("round %d: version %d is lost", round, version)
			}
		}
	}
}

func TestAVersionBelowThePinIsLostOnlyWhereRowsHaveChanged(t *testing.T) {
	withStore(t, 1<<20, func(s *testStore) {
		same, replaced, removed := userKey("a"), userKey("b"), userKey("c")
		for _, key := range [][]byte{same, replaced, removed} {
			s.write(feed.Put, key, 1, 1)
		}
		s.write(feed.Put, replaced, 2, 1)
		s.write(feed.Delete, removed, 3, 0)
		time.Sleep(time.Hour)
		s.write(feed.Delete, same, 4, 0)
		var got []bool
		for _, key := range [][]byte{same, replaced, removed} {
			got = append(got, s.check(wire.SpanOf(key), 1, false, 9))
		}
		if want := []bool{true, false, false}; !slices.Equal(got, want) {
			t.Errorf("the reads are complete: %v, want %v", got, want)
		}
	})
}

// writeAndReadAtRandom has skips, released pins and a keyspace only if it is hostile. Otherwise no kept version may be lost.
func writeAndReadAtRandom(s *testStore, rnd *rand.Rand, hostile bool) {
	shards := []*testShard{{prefix: "a"}, {prefix: "b"}, {prefix: "c"}}
	if hostile {
		shards[0].prefix = base.KeyspaceRoot
	}
	var readers [4]uint64
	outcomes := map[bool]int{}
	for step := range uint64(4000) {
		id := rnd.IntN(len(shards))
		h := shards[id]
		h.timestamp = max(h.timestamp, 100+step/2+uint64(id)*15) // the clocks differ
		switch luck := rnd.IntN(200); {
		case len(h.pending) > 0:
			h.pending[0]()
			h.pending = h.pending[1:]
		case hostile && luck == 0:
			s.commit(h.batch(rnd, 20))
			s.arrive(h.key(0), h.key(testShardKeys), h.timestamp)
		case hostile && luck == 1:
			if p := s.Past(wire.SpanOf(h.key(0))); p != nil {
				p.Rows.Release()
				p.Close()
			}
		case hostile && luck == 2:
			h.pending = s.steps(h.desc(id), h.batch(rnd, 20<<10))
		default:
			h.pending = s.steps(h.desc(id), h.batch(rnd, 100))
		}
		time.Sleep(time.Duration(rnd.IntN(20)) * time.Millisecond)

		version := &readers[rnd.IntN(len(readers))]
		if *version == 0 || version != &readers[0] && rnd.IntN(20) == 0 {
			*version = max(shards[0].timestamp, shards[1].timestamp, shards[2].timestamp)
			if rnd.IntN(2) == 0 {
				s.Begin(func() uint64 { return *version })
			}
		}
		switch {
		case hostile && step/700%2 == 1:
			s.Renew(wire.Renewal{Reader: 1, Version: *version, End: true})
		case version == &readers[1]:
			s.Renew(wire.Renewal{Reader: 1, Version: *version, Borrowed: true})
		default:
			s.Keep(*version, 3*time.Second)
		}
		if step%500 == 100 { // the window then shares the events of this range
			defer s.Open(wire.Span{Start: h.key(rnd.IntN(6)), End: h.key(6 + rnd.IntN(6))}, noReplicas).Close()
		}
		if step%3 != 0 {
			continue
		}
		span := wire.Span{Start: h.key(rnd.IntN(testShardKeys)), End: shards[id+rnd.IntN(len(shards)-id)].key(rnd.IntN(testShardKeys + 1))}
		if string(span.Start) >= string(span.End) {
			span = wire.SpanOf(span.Start)
		}
		settled, uncommitted := true, false
		for _, other := range shards {
			if overlap(span, wire.Span{Start: other.key(0), End: other.key(testShardKeys)}) && len(other.pending) > 0 {
				settled = settled && other.low > *version
				uncommitted = uncommitted || len(other.pending) == 2
			}
		}
		s.checkRemovalsAndAge(span, *version, !hostile && !uncommitted)
		if settled {
			outcomes[s.check(span, *version, rnd.IntN(2) == 0, 1+rnd.IntN(30))]++
			s.check(span, *version-rnd.Uint64N(1+*version/(1+rnd.Uint64N(8))), rnd.IntN(2) == 0, 1+rnd.IntN(30)) // nobody has kept it
		}
	}
	for _, h := range shards {
		for _, step := range h.pending {
			step()
		}
	}
	if outcomes[true] < 100 || hostile != (outcomes[false] > 0) {
		s.t.Errorf("the reads were complete %v times", outcomes)
	}
}

func TestAKeptVersionOutlastsManyWritesAndShortReaders(t *testing.T) {
	const limit, valueBytes, writes = 256 << 10, 1 << 10, 20 * 256
	withStore(t, limit, func(s *testStore) {
		const kept = 100
		everything := wire.Span{Start: base.UserStart(), End: base.UserEnd()}
		for version := uint64(1); version <= writes; version++ {
			s.write(feed.Put, userKey("%02d", version%50), version, valueBytes)
			s.Keep(version, 3*time.Second)
			if version >= kept && version%80 == kept%80 {
				s.Keep(kept, 10*time.Second)
				if !s.check(everything, kept, false, 1000) || !s.check(everything, version-5, true, 1000) {
					t.Fatalf("a version is lost after %d writes", version)
				}
			}
			time.Sleep(2 * time.Minute / writes)
		}
		if s.Usage().ReaderBytes == 0 || s.check(everything, writes/2, false, 1000) {
			t.Errorf("%d bytes are held, want some, but none for the versions in between", s.Usage().ReaderBytes)
		}
		p := s.Past(everything)
		for c := range p.Chunks(0) {
			if c.firstTimestamp < writes/2 {
				t.Errorf("the past of a watch begins at %d, before the gap", c.firstTimestamp)
			}
		}
		p.Close()
	})
}

func TestASkipLosesOnlyItsSpanAndAnOversizedBatchOnlyItsVersions(t *testing.T) {
	withStore(t, 64<<10, func(s *testStore) {
		a, b := wire.SpanOf(userKey("a")), wire.SpanOf(userKey("b"))
		s.write(feed.Put, a.Start, 1, 1)
		s.write(feed.Put, a.Start, 3, 40<<10)
		s.arrive(b.Start, b.End, 4)
		got := []bool{s.check(a, 2, false, 9), s.check(a, 3, false, 9), s.check(b, 2, false, 9), s.check(b, 4, false, 9)}
		if want := []bool{true, false, false, true}; !slices.Equal(got, want) {
			t.Errorf("the reads are complete: %v, want %v", got, want)
		}
	})
}

func TestAReaderOfAllKeysWorksBesideABusyKeyspace(t *testing.T) {
	withStore(t, 1<<20, func(s *testStore) {
		everything, row := wire.Span{Start: base.UserStart(), End: base.UserEnd()}, userKey("_etcd/prod/row")
		s.write(feed.Put, userKey("a"), 1, 1)
		s.write(feed.Put, row, 2, 1)
		s.write(feed.Put, row, 3, 1)
		inFlight := s.steps(allKeys(), []feed.Event{{Kind: feed.Put, Key: row, Version: 4, Timestamp: 4}})
		inFlight[0]()
		s.Keep(4, time.Second)
		inFlight[1]()
		inFlight[2]()
		s.write(feed.Delete, row, 5, 0)
		if !s.check(everything, 4, false, 9) || s.check(everything, 2, false, 9) || s.Age(everything, 0) != 0 {
			t.Error("want the rows at the kept version, and neither rows nor an age where changes were left out")
		}
	})
}

func TestAgeGrowsUnlessALowVersionIsCommitted(t *testing.T) {
	withStore(t, 1<<20, func(s *testStore) {
		key := userKey("a")
		s.write(feed.Put, key, 1, 1)
		time.Sleep(time.Minute)
		s.write(feed.Put, key, 2, 1)
		time.Sleep(time.Second)
		if old, young := s.Age(wire.SpanOf(key), 1), s.Age(wire.SpanOf(key), 2); old != time.Minute+time.Second || young != time.Second {
			t.Errorf("the ages are %v and %v", old, young)
		}
	})
}

func TestAReaderIsEndedWhenItKeepsTooManyFiles(t *testing.T) {
	for limit, want := range map[uint64]bool{1: false, 1 << 30: true} {
		withStore(t, 1<<20, func(s *testStore) {
			s.cfg.DiskLimit = limit
			key := userKey("a")
			flush := func() {
				if err := s.engine.FreeKept(); err != nil {
					t.Fatal(err)
				}
				time.Sleep(time.Second)
			}
			s.write(feed.Put, key, 1, 1)
			flush()
			time.Sleep(tick)
			s.Keep(1, time.Minute)
			time.Sleep(tick)
			for version := range uint64(50) {
				s.write(feed.Put, key, 2+version, 1)
				flush()
			}
			if got := s.check(wire.SpanOf(key), 1, false, 9); got != want {
				t.Errorf("with a limit of %d bytes, the version is kept: %t", limit, got)
			}
			if cause := s.Cause(wire.SpanOf(key), 1, false); !want && cause != wire.LossDiskLimit {
				t.Errorf("the cause is %s", cause)
			}
		})
	}
}

func BenchmarkRecordAPut(b *testing.B) {
	r, shard := openLog(b, 64<<20), allKeys()
	events := []feed.Event{{Kind: feed.Put, Key: userKey("key"), Value: make([]byte, 100)}}
	for b.Loop() {
		add(r, shard, events...)
	}
}

func BenchmarkRecordADelete(b *testing.B) {
	r, shard, rnd := openLog(b, 64<<20), allKeys(), rand.New(rand.NewPCG(1, 1))
	events := []feed.Event{{Kind: feed.Delete}}
	for b.Loop() {
		events[0].Timestamp++
		events[0].Key = userKey("row/%08d", rnd.IntN(1e8))
		add(r, shard, events...)
	}
}

func BenchmarkRemovedInAQueue(b *testing.B) {
	r, shard := openLog(b, 64<<20), allKeys()
	for timestamp := range uint64(30_000) {
		add(r, shard, feed.Event{Kind: feed.Delete, Key: userKey("queue/%06d", timestamp), Version: timestamp, Timestamp: timestamp})
	}
	span := wire.Span{Start: userKey("queue/001"), End: userKey("queue/029")}
	for b.Loop() {
		r.Removed(span)
	}
}

// Keep is Renew for a time, and without a name.
func (l *Log) Keep(version uint64, d time.Duration) {
	l.mu.Lock()
	defer l.unlock()
	if l.mu.closed {
		return
	}
	until := l.now() + d
	l.mu.keptUntil = max(l.mu.keptUntil, until)
	l.prepareForReaderLocked()
	if b := l.attachLocked(version, func(*baseRows) bool { return true }); b != nil {
		b.until = max(b.until, until)
	}
}
