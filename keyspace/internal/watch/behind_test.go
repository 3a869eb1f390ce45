package watch_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/internal/watch"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/node/testkeyspace"
	"github.com/shardd/shardd/router"
)

// stream is the client of a stream of watches. It reads a response only when the test asks for one.
type stream struct {
	watch.Client // nil: no response is large enough for a file
	f            *testkeyspace.Fixture
	ctx          context.Context
	requests     chan *etcdpb.WatchRequest
	responses    chan *etcdpb.WatchResponse
}

// openStream opens a stream that ends with the test. The client takes so many responses before the test reads them.
func openStream(f *testkeyspace.Fixture, buffer int) *stream { return openStreamIn(f.Ctx, f, buffer) }

func openStreamIn(ctx context.Context, f *testkeyspace.Fixture, buffer int) *stream {
	ctx, cancel := context.WithCancel(ctx)
	s := &stream{f: f, ctx: ctx, requests: make(chan *etcdpb.WatchRequest, 100), responses: make(chan *etcdpb.WatchResponse, buffer)}
	var served sync.WaitGroup
	served.Go(func() {
		if err := f.Service.Watch(ctx, testkeyspace.Name, s.requests, s); ctx.Err() == nil {
			f.T.Errorf("a stream has ended with %v", err)
		}
	})
	f.T.Cleanup(served.Wait)
	f.T.Cleanup(cancel)
	return s
}

func (s *stream) Send(resp *etcdpb.WatchResponse) error {
	if resp.Created && !resp.Canceled {
		return nil
	}
	select {
	case s.responses <- resp:
		return nil
	case <-s.ctx.Done():
		return s.ctx.Err()
	}
}

// watch watches the keys with a prefix.
func (s *stream) watch(prefix string, from int64) {
	s.requests <- &etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: &etcdpb.WatchCreateRequest{
		Key: []byte(prefix), RangeEnd: base.PrefixEnd([]byte(prefix)), StartRevision: from, PrevKv: true,
	}}}
}

func (s *stream) next() *etcdpb.WatchResponse {
	s.f.T.Helper()
	select {
	case resp := <-s.responses:
		return resp
	case <-s.ctx.Done():
		s.f.T.Fatal("no response has arrived")
		return nil
	}
}

// keys returns the keys of the next events. It fails the test if a response divides a revision.
func (s *stream) keys(count int) (keys []string) {
	s.f.T.Helper()
	for last := int64(0); len(keys) < count; {
		resp := s.next()
		if len(resp.Events) == 0 || resp.Events[0].Kv.ModRevision <= last {
			s.f.T.Fatalf("after revision %d, the response is %.200v", last, resp)
		}
		for _, e := range resp.Events {
			keys, last = append(keys, string(e.Kv.Key)), e.Kv.ModRevision
		}
	}
	return keys
}

func busyKey(i int) string  { return fmt.Sprintf("busy/%05d", i) }
func quietKey(i int) string { return fmt.Sprintf("quiet/%05d", i) }

func keysOf(name func(int) string, from, to int) (keys []string) {
	for i := from; i < to; i++ {
		keys = append(keys, name(i))
	}
	return keys
}

// forget makes the feed forget all changes so far. It then changes so many quiet keys, and returns their revision.
func forget(f *testkeyspace.Fixture, quiet int) int64 {
	time.Sleep(10 * time.Second)
	f.PutMany(quiet, quietKey, "")
	return f.Info().Revision
}

// The history has more than twice the size of the cache, so only the order of the search can make the watchers share it.
func TestQuietWatchersAtDifferentRevisionsShareTheHistory(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		const changes, watchers, streams = 6000, 40, 20
		long := strings.Repeat("k", 1500)
		f.PutMany(changes, func(i int) string { return busyKey(i) + long }, "")
		last := forget(f, watchers)
		before := f.RowsRead(rows.TableChanges)
		var all [streams]*stream
		for i := range all {
			all[i] = openStream(f, watchers)
		}
		for i := range watchers {
			all[i%streams].watch(quietKey(i), 2+int64(i)*last/watchers)
		}
		for i, s := range all {
			got := slices.Concat(s.keys(1), s.keys(1))
			if slices.Sort(got); !slices.Equal(got, []string{quietKey(i), quietKey(i + streams)}) {
				t.Errorf("stream %d has got %q", i, got)
			}
		}
		// Alone, the watchers would read the history twenty times.
		read := f.RowsRead(rows.TableChanges) - before
		if read < changes || read > 6*changes {
			t.Errorf("%d watchers have read %d rows of %d changes", watchers, read, changes)
		}
	})
}

func TestAWatcherWithLowPriorityReadsTheHistoryWithThatPriority(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		const changes = 3000
		f.PutMany(changes, busyKey, "")
		forget(f, 1)
		s := openStreamIn(router.WithLowPriority(f.Ctx), f, 1)
		s.watch(quietKey(0), 2)
		if got := s.keys(1); !slices.Equal(got, []string{quietKey(0)}) {
			t.Errorf("the stream has got %q", got)
		}
		if low := f.RowsReadWithLowPriority(); low < changes {
			t.Errorf("only %d rows of %d changes were read with low priority", low, changes)
		}
	})
}

func TestBusyWatchersShareChangesAndValues(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		const keys, watchers = 1500, 10
		f.PutMany(keys, busyKey, "old")
		from := f.Info().Revision + 1
		f.PutMany(keys, busyKey, "new")
		for i := range 40 { // displaces the cached versions
			f.Put(fmt.Sprint("large/", i), string(make([]byte, 128<<10)), 0)
		}
		forget(f, 1)
		changes, versions := f.RowsRead(rows.TableChanges), f.RowsRead(rows.TableVersions)
		var all [watchers]*stream
		for i := range all {
			all[i] = openStream(f, keys)
			all[i].watch("busy/", from+int64(i))
		}
		for i, s := range all {
			if got := s.keys(keys - 100*i); !slices.Equal(got, keysOf(busyKey, 100*i, keys)) {
				t.Errorf("watcher %d has got %d keys, from %s to %s", i, len(got), got[0], got[len(got)-1])
			}
		}
		changes, versions = f.RowsRead(rows.TableChanges)-changes, f.RowsRead(rows.TableVersions)-versions
		// A scan for the 2*keys versions passes each row twice: for the values, and for the previous values.
		if changes < keys || changes > 2*keys || versions < 2*keys || versions > 6*keys {
			t.Errorf("%d watchers of %d changes have read %d change rows and %d versions", watchers, keys, changes, versions)
		}
	})
}

func TestAClientThatDoesNotReadHoldsUpNoOtherWatcher(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		const changes = 3500
		long := strings.Repeat("k", 1500) // so that the pages leave the cache before the slow client is back
		name := func(i int) string { return busyKey(i) + long }
		f.PutMany(changes, name, "")
		forget(f, 1)
		slow, fast := openStream(f, 0), openStream(f, 0)
		slow.watch("busy/", 2)
		synctest.Wait()
		fast.watch("busy/", 2)
		for _, s := range []*stream{fast, slow} {
			if got := s.keys(changes); !slices.Equal(got, keysOf(name, 0, changes)) {
				t.Errorf("a watcher has got %d keys, or not in order", len(got))
			}
		}
	})
}

func TestARevisionOfSeveralPagesArrivesInOneResponse(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		const keys = 3000
		f.PutMany(keys, busyKey, "")
		deleted := f.Delete("busy/", "busy0")
		forget(f, 1)
		// The first page of the revision has no event for the second watcher, and the last page has none for the third.
		for prefix, want := range map[string][]string{
			"busy/": keysOf(busyKey, 0, keys), "busy/02": keysOf(busyKey, 2000, keys), "busy/01": keysOf(busyKey, 1000, 2000),
		} {
			s := openStream(f, 0)
			s.watch(prefix, deleted)
			if got := s.keys(1); !slices.Equal(got, want) {
				t.Errorf("the first response for %s has %d keys, want %d", prefix, len(got), len(want))
			}
		}
	})
}

func TestProgressIsNotReportedBeforeAWatcherThatIsBehindHasItsEvents(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		f.PutMany(5000, busyKey, "")
		last := forget(f, 1)
		s := openStream(f, 0)
		s.watch("quiet/", 2)
		s.requests <- &etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_ProgressRequest{}}
		s.keys(1)
		if resp := s.next(); len(resp.Events) > 0 || resp.Header.Revision != last {
			t.Errorf("the response to the progress request is %v, want revision %d", resp, last)
		}
	})
}

func TestACompactionCancelsAWatcherWhosePagesAreCached(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		const changes = 3000
		f.PutMany(changes, busyKey, string(make([]byte, 500)))
		last := forget(f, 1)
		slow, fast := openStream(f, 0), openStream(f, 0)
		slow.watch("busy/", 2)
		synctest.Wait()
		fast.watch("busy/", 2)
		fast.keys(changes)
		_, err := f.Service.Compact(f.Ctx, testkeyspace.Name, &etcdpb.CompactionRequest{Revision: last, Physical: true})
		f.Must(err)
		slow.keys(1)
		if resp := slow.next(); !resp.Canceled || resp.CompactRevision != last {
			t.Errorf("after a compaction, the watcher has got %.200v", resp)
		}
	})
}
