package late

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/seeds"
)

func newRecords(t *testing.T, maxBytes int) *Records {
	db, err := pebble.Open("", &pebble.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := db.Close(); err != nil {
			t.Error(err)
		}
	})
	return New(db, lifecycle.New(nil), maxBytes, prometheus.NewCounter(prometheus.CounterOpts{Name: "keys"}))
}

func (l *List) addSession(shard base.ShardID, id uint64, value []byte) (key []byte) {
	k, v := l.Add(layout.SessionKeyLen, len(value))
	layout.PutSessionKey(k, shard, id)
	copy(v, value)
	return k
}

func TestTheNewestValueIsAlwaysFoundAndMemoryIsBounded(t *testing.T) {
	const maxBytes = 64 << 10
	rng := rand.New(rand.NewPCG(uint64(seeds.One(t)), 1))
	r, want := newRecords(t, maxBytes), make(map[string][]byte)
	check := func(key []byte) {
		t.Helper()
		_, got, ok := r.Session(ShardOf(key), layout.U64At(key, layout.ShardKeyLen))
		var err error
		if !ok {
			got, ok, err = layout.GetRecord(r.db, key)
		}
		if !ok || err != nil || !bytes.Equal(got, want[string(key)]) {
			t.Fatalf("%x: found %t, %v, %x; want %x", key, ok, err, got, want[string(key)])
		}
	}
	for n := range 3000 {
		var l List
		for range 1 + rng.IntN(4) {
			shard := base.ShardID(1 + rng.IntN(2)*rng.IntN(2*drainShards)) // shard 1 gets half of the records
			value := bytes.Repeat([]byte{byte(n)}, 100*rng.IntN(4))
			want[string(l.addSession(shard, rng.Uint64N(100), value))] = value
		}
		if err := r.Commit(l, func() error { return nil }); err != nil {
			t.Fatal(err)
		}
		if r.Bytes() > maxBytes || len(r.mu.byShard[1]) > maxListBytes {
			t.Fatalf("%d bytes in all, %d of one shard", r.Bytes(), len(r.mu.byShard[1]))
		}
		for key := range l.All() {
			check(key)
		}
	}
	if err := r.DrainAll(); err != nil || r.Bytes() != 0 || len(r.mu.byShard) != 0 {
		t.Fatalf("after a drain: %v, %d bytes, %d shards", err, r.Bytes(), len(r.mu.byShard))
	}
	for key := range want {
		check([]byte(key))
	}
}

// Rule W2.
func TestNothingIsPinnedBetweenTheRowsOfABatchAndItsRecords(t *testing.T) {
	r := newRecords(t, 1<<20)
	var l List
	l.addSession(7, 1, nil)
	err := r.Commit(l, func() error {
		if r.commits.TryLock() {
			r.commits.Unlock()
			t.Error("a view could be opened during a commit")
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	err = r.Pinned(7, func() error {
		if r.commits.TryRLock() {
			r.commits.RUnlock()
			t.Error("a batch could be committed while a view is being opened")
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}
