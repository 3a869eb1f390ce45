package changelog

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

func liveHeap() int64 {
	var m runtime.MemStats
	runtime.GC()
	runtime.GC() // the first leaves the contents of pools
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

// The test measures the heap, because the history's own count cannot show what it has forgotten to count.
func TestTheHistoryStaysWithinItsMemory(t *testing.T) {
	const limit = 8 << 20
	for name, change := range map[string]func(n uint64) feed.Event{
		"small puts":   func(n uint64) feed.Event { return feed.Event{Kind: feed.Put, Key: userKey("%07d", n)} },
		"long deletes": func(n uint64) feed.Event { return feed.Event{Kind: feed.Delete, Key: userKey("%-70x", n*n*2654435761)} },
		"ranges": func(n uint64) feed.Event {
			return feed.Event{Kind: feed.DeleteRange, Key: userKey("%07d", n), Value: userKey("%07d", n+1)}
		},
	} {
		// each is called after each change.
		for use, c := range map[string]struct {
			each func(s *testStore, version uint64)
			most int64
		}{
			"alone": {func(*testStore, uint64) {}, limit / windowsPerLimit},
			"abandoned readers": {func(s *testStore, version uint64) {
				s.Begin(func() uint64 { return version })
				s.Renew(wire.Renewal{Reader: version, Version: version, Owner: "ada"})
			}, limit},
			"few readers and a follower": {func(s *testStore, version uint64) {
				if version == 1 {
					s.Open(wire.Span{Start: base.UserStart(), End: base.UserEnd()}, noReplicas)
				} else if version%50 == 0 {
					s.Renew(wire.Renewal{Reader: version, Version: version})
				}
			}, limit},
		} {
			t.Run(name+", "+use, func(t *testing.T) {
				withStore(t, limit/windowsPerLimit, func(s *testStore) {
					shard, before, most := allKeys(), liveHeap(), int64(0)
					for version := uint64(1); version <= 60_000; version++ {
						e := change(version)
						e.Version, e.Timestamp = version, version
						add(s.Log, shard, e)
						c.each(s, version)
						if version%20_000 != 0 {
							continue
						}
						most = max(most, liveHeap()-before)
						for old := version; old > version-20_000; old -= 200 { // the changes get indexes
							if rows := s.Rows(wire.SpanOf(e.Key), old, false, engine.Work{Keys: 1}); rows != nil {
								_ = rows.Close() // other tests check the rows
							}
						}
						most = max(most, liveHeap()-before)
					}
					t.Logf("%d bytes", most)
					if most > c.most || most < c.most/4 {
						t.Errorf("the history took %d bytes, want between a quarter of %d and all", most, c.most)
					}
				})
			})
		}
	}
}

// Apply waits for the same lock as these two. They use neither the records nor an index, so their work does not grow with the writes.
func TestRemovedAndAgeAllocateNothingAndReadNoChanges(t *testing.T) {
	withStore(t, 64<<20, func(s *testStore) {
		shard, long := allKeys(), fmt.Sprintf("%100s", "")
		for timestamp := uint64(1); timestamp <= 20_000; timestamp++ {
			add(s.Log, shard, feed.Event{Kind: feed.Delete, Key: userKey("%06d%s", timestamp, long), Version: timestamp, Timestamp: timestamp})
		}
		inFlight := []feed.Event{{Kind: feed.Delete, Key: userKey("z"), Version: 20_001, Timestamp: 20_001}}
		s.Announce(shard, inFlight)
		defer s.Append(shard, inFlight)
		time.Sleep(time.Second)
		for _, seg := range s.mu.segments {
			seg.records = nil
		}
		span := wire.Span{Start: userKey("000001%s", long), End: userKey("019990%s", long)}
		allocs := testing.AllocsPerRun(10, func() {
			if removed, age := s.Removed(span), s.Age(span, 20_000); removed != 19_990 || age != time.Second {
				t.Fatalf("removals up to %d, and the age %v", removed, age)
			}
		})
		if allocs != 0 {
			t.Errorf("%v allocations", allocs)
		}
	})
}

func TestACopyOfTheRemovalsNeverChangesAndMissesNothing(t *testing.T) {
	r, rnd := newRemovals(0), rand.New(rand.NewPCG(1, 1))
	everything := wire.Span{Start: base.UserStart(), End: base.UserEnd()}
	var copies []removals
	var all []feed.Event
	for timestamp := uint64(1); len(copies) < 200; {
		var events []feed.Event
		for range []int{1, 3, 300}[rnd.IntN(3)] {
			events = append(events, feed.Event{Kind: feed.Delete, Key: userKey("%x", rnd.Uint32()), Timestamp: timestamp})
		}
		r.add(removalsIn(events)...)
		copies, all, timestamp = append(copies, r), append(all, events...), timestamp+1
	}
	for _, e := range all {
		c := &copies[e.Timestamp-1]
		if own, last := c.highest(wire.SpanOf(e.Key)), r.highest(wire.SpanOf(e.Key)); own != e.Timestamp || last < own || c.highest(everything) != own {
			t.Fatalf("%q was removed at %d, but its copy says %d, and the last one %d", e.Key, e.Timestamp, own, last)
		}
	}
}
