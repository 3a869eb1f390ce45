package changelog

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

func userKey(format string, args ...any) []byte {
	return base.UserKey(fmt.Appendf(nil, format, args...))
}

func allKeys() *base.Descriptor {
	return &base.Descriptor{Shard: 7, Start: base.UserStart(), End: base.UserEnd()}
}

func openLog(t testing.TB, limit int64) *Log {
	e, err := engine.Open(engine.Options{Dir: "store", FS: engine.NewMemFS(), Fatal: func(err error) { t.Error(err) }})
	if err != nil {
		t.Fatal(err)
	}
	r := New(Config{Engine: e, Limit: windowsPerLimit * limit})
	t.Cleanup(func() {
		r.Close()
		if err := e.Close(); err != nil {
			t.Error(err)
		}
	})
	return r
}

// add records a batch without committing it.
func add(r *Log, shard *base.Descriptor, events ...feed.Event) {
	r.Announce(shard, events)
	r.Append(shard, events)
}

func TestEveryRemovalIsEitherKeptOrCounted(t *testing.T) {
	const limit = 256 << 10
	r, shard, rnd := openLog(t, limit), allKeys(), rand.New(rand.NewPCG(1, 1))
	var all []feed.Event
	for timestamp := uint64(1); timestamp <= 40_000; timestamp++ {
		all = append(all, feed.Event{Kind: feed.Delete, Key: userKey("queue/%06d", rnd.IntN(1e6)), Version: timestamp, Timestamp: timestamp})
		add(r, shard, all[len(all)-1])
		if r.Usage().WindowBytes > limit || len(r.mu.removed.older) > r.mu.removed.pieces {
			t.Fatalf("%d bytes and %d spans", r.Usage().WindowBytes, len(r.mu.removed.older))
		}
	}
	for i := 0; i < len(all); i += 199 {
		e, p := all[i], r.Past(wire.SpanOf(all[i].Key))
		kept := false
		for c := range p.Chunks(e.Timestamp - 1) {
			kept = kept || c.firstTimestamp == e.Timestamp
		}
		if p.Close(); !kept && p.Removed < e.Timestamp {
			t.Fatalf("%q was removed at %d, but its past says %d", e.Key, e.Timestamp, p.Removed)
		}
	}
	p := r.Past(wire.Span{Start: userKey("config/"), End: userKey("config0")})
	if p.Close(); p.Removed != 0 {
		t.Errorf("removals under another prefix count up to %d", p.Removed)
	}
}

func TestAPastBeginsAfterASkipAndCountsRemovalsThatItsRowsMayShow(t *testing.T) {
	r, shard, a, b := openLog(t, 1<<20), allKeys(), userKey("a"), userKey("b")
	want := func(key []byte, removed uint64, changes uint32) {
		t.Helper()
		p, count := r.Past(wire.SpanOf(key)), uint32(0)
		defer p.Close()
		for c := range p.Chunks(0) {
			count += c.Count
		}
		if p.Removed != removed || count != changes {
			t.Errorf("%q has %d changes and removals up to %d, want %d and %d", key, count, p.Removed, changes, removed)
		}
	}
	add(r, shard, feed.Event{Kind: feed.Put, Key: a, Timestamp: 2}, feed.Event{Kind: feed.Put, Key: b, Timestamp: 3})
	r.arrive(a, b, 4)
	want(a, 4, 0)
	want(b, 0, 1)
	add(r, shard, feed.Event{Kind: feed.Delete, Key: a, Timestamp: 5})
	want(a, 4, 1)
	deletion := []feed.Event{{Kind: feed.Delete, Key: a, Timestamp: 7}}
	r.Announce(shard, deletion)
	r.arrive(userKey("a\x00"), b, 6)
	r.mu.bases[1].rows.Release()
	r.Past(wire.SpanOf(b)).Close() // pins the rows
	r.Append(shard, deletion)
	want(a, 7, 1)
}

func TestAPastCountsARemovalThatIsCommittedButNotYetAppended(t *testing.T) {
	r, shard, key := openLog(t, 1<<20), allKeys(), userKey("a")
	add(r, shard, feed.Event{Kind: feed.Put, Key: key, Timestamp: 2})
	deletion := []feed.Event{{Kind: feed.Delete, Key: key, Timestamp: 3}}
	r.Announce(shard, deletion)
	p := r.Past(wire.SpanOf(key))
	p.Rows.Release() // as the engine may do; the next past has neither the put nor its row
	if p.Close(); p.Removed != 0 {
		t.Errorf("rows that were pinned before the deletion count removals up to %d", p.Removed)
	}
	p = r.Past(wire.SpanOf(key))
	if p.Close(); p.Removed != 3 {
		t.Errorf("rows that were pinned after the deletion count removals up to %d, want 3", p.Removed)
	}
	if r.Append(shard, deletion); len(r.mu.inFlight) != 0 {
		t.Error("the deletion is still in flight after Append")
	}
}

func TestChangesOfKeyspacesAreLeftOutAndTheirRowsHaveNoPast(t *testing.T) {
	r, shard, row, other := openLog(t, 1<<20), allKeys(), userKey("_etcd/prod/row"), userKey("a")
	hasPast := func(span wire.Span) bool {
		p := r.Past(span)
		if p != nil {
			p.Close()
		}
		return p != nil
	}
	everything := wire.Span{Start: shard.Start, End: shard.End}
	for _, events := range [][]feed.Event{
		{{Kind: feed.Put, Key: row}, {Kind: feed.Put, Key: other}},
		{{Kind: feed.DeleteRange, Key: row, Value: other}},
	} {
		add(r, shard, events...)
		if !hasPast(everything) {
			t.Errorf("changes that reach beyond the keyspaces were left out: %v", events)
		}
	}
	before := len(r.newestLocked().records)
	add(r, shard, feed.Event{Kind: feed.Put, Key: row}, feed.Event{Kind: feed.DeleteRange, Key: row, Value: keyspaceRows.End})
	if len(r.newestLocked().records) != before {
		t.Error("changes of a keyspace were taken")
	}
	if hasPast(wire.SpanOf(row)) || hasPast(everything) {
		t.Error("a span has a past although its changes were left out")
	}
	if !hasPast(wire.SpanOf(other)) {
		t.Error("a key outside the keyspaces has no past")
	}
}
