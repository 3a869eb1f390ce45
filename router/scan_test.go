package router

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/wire"
)

func collect(t *testing.T, r *Router, lo, hi []byte, o ScanOptions) (out []string) {
	t.Helper()
	for row, err := range r.Scan(context.Background(), lo, hi, o) {
		if err != nil {
			t.Fatalf("scan %+v of [%q, %q): %v", o, lo, hi, err)
		}
		if o.KeysOnly != (len(row.Value) == 0) {
			t.Fatalf("keys only %v, value %q", o.KeysOnly, row.Value)
		}
		out = append(out, string(row.Key))
	}
	return out
}

func TestScanAgreesWithAModelWhileShardsSplitAndMergeBetweenPages(t *testing.T) {
	defer goleak.VerifyNone(t)
	seed := uint64(seeds.One(t))
	rnd := rand.New(rand.NewPCG(seed, 0))
	for round := range 300 {
		const keys = 80
		w := newWorld(keys, 20, 40, 60)
		w.maxRows = 1 + rnd.IntN(12)
		if round%2 == 0 {
			w.early = func() bool { return rnd.IntN(3) == 0 }
		}
		w.perSend = func(*wire.Op) {
			switch rnd.IntN(8) {
			case 0:
				w.splitLocked(key(rnd.IntN(keys)))
			case 1:
				w.mergeLocked(key(rnd.IntN(keys)))
			case 2:
				w.leader[w.shards[rnd.IntN(len(w.shards))].Shard] = base.StoreID(1 + rnd.IntN(3))
			}
		}
		r := New(Config{Directory: w, Sender: w, BackoffMin: time.Microsecond, BackoffMax: 10 * time.Microsecond})
		a, b := rnd.IntN(keys), rnd.IntN(keys)
		lo, hi := key(min(a, b)), key(max(a, b)+1)
		if rnd.IntN(4) == 0 {
			lo, hi = base.UserStart(), base.UserEnd()
		}
		o := ScanOptions{
			Reverse: rnd.IntN(2) == 0, KeysOnly: rnd.IntN(2) == 0, Prefetch: rnd.IntN(2) == 0, Limit: rnd.IntN(30),
			Parallel: rnd.IntN(6), Budget: rnd.IntN(3) * 100,
		}
		want := w.modelLocked(lo, hi, o.Reverse)
		if o.Limit > 0 && len(want) > o.Limit {
			want = want[:o.Limit]
		}
		got := collect(t, r, lo, hi, o)
		if len(got) != len(want) {
			t.Fatalf("seed %d round %d %+v [%q, %q): %d rows, want %d", seed, round, o, lo, hi, len(got), len(want))
		}
		for i := range got {
			if got[i] != want[i] {
				t.Fatalf("seed %d round %d %+v: row %d is %q, want %q", seed, round, o, i, got[i], want[i])
			}
		}
	}
}

func TestScanThatIsBrokenOffJoinsItsPrefetch(t *testing.T) {
	defer goleak.VerifyNone(t)
	w := newWorld(50, 10, 20)
	w.maxRows = 3
	r := New(Config{Directory: w, Sender: w})
	n := 0
	for _, err := range r.Scan(context.Background(), base.UserStart(), base.UserEnd(), ScanOptions{Prefetch: true}) {
		if err != nil {
			t.Fatal(err)
		}
		if n++; n == 4 {
			break
		}
	}
}

func TestPrefetchStaysOnePageAheadAcrossShards(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rows = 30
		w := newWorld(rows, 10, 20)
		w.maxRows = 1
		r := New(Config{Directory: w, Sender: w})
		for range r.Scan(t.Context(), base.UserStart(), base.UserEnd(), ScanOptions{}) { // finds the leaders
		}
		before, taken := w.sent, 0
		for _, err := range r.Scan(t.Context(), base.UserStart(), base.UserEnd(), ScanOptions{Prefetch: true, Budget: 1}) {
			taken++
			synctest.Wait()
			if sent := w.sent - before; err != nil || sent != min(taken+1, rows) {
				t.Fatalf("%d requests at page %d: %v", sent, taken, err)
			}
		}
		if taken != rows {
			t.Errorf("%d rows, want %d", taken, rows)
		}
	})
}

func TestScanResumesBehindAKeyOfTheLargestSize(t *testing.T) {
	w := newWorld(0)
	long := base.UserKey(bytes.Repeat([]byte{'x'}, base.MaxKeySize))
	full := base.UserKey(bytes.Repeat([]byte{0xff}, base.MaxKeySize))
	w.rows[string(long)], w.rows["\x02y"], w.rows[string(full)] = "1", "2", "3"
	w.maxRows = 1
	w.perSend = func(op *wire.Op) {
		if err := op.Validate(); err != nil {
			t.Error(err)
		}
	}
	r := New(Config{Directory: w, Sender: w})
	got := collect(t, r, base.UserStart(), base.UserEnd(), ScanOptions{})
	if len(got) != 3 || got[0] != string(long) || got[1] != "\x02y" || got[2] != string(full) {
		t.Fatalf("%d rows", len(got))
	}
}

func TestScanRefusesPagesThatMakeNoSense(t *testing.T) {
	row := wire.Row{Key: key(99), Value: []byte("v")}
	for name, resp := range map[string]wire.Response{
		"row outside":      {Payload: row.Append(nil)},
		"more of nothing":  {Flags: wire.FlagMore},
		"cut row":          {Payload: row.Append(nil)[:10]},
		"row and trailing": {Payload: append(row.Append(nil), 1)},
	} {
		s := &script{responses: []any{resp}}
		r := New(Config{Directory: newWorld(0), Sender: s})
		var err error
		for _, err = range r.Scan(context.Background(), key(1), key(5), ScanOptions{}) {
		}
		if !errors.Is(err, ErrUnavailable) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestDeleteRangeCoversAllShards(t *testing.T) {
	w := newWorld(80, 20, 40, 60)
	r := New(Config{Directory: w, Sender: w})
	if n, err := r.DeleteRange(context.Background(), key(10), key(45)); err != nil || n != 3 {
		t.Fatalf("%d shards, %v", n, err)
	}
	if got := w.modelLocked(base.UserStart(), base.UserEnd(), false); len(got) != 45 || got[10] != string(key(45)) {
		t.Fatalf("%d rows left", len(got))
	}
	if _, err := r.DeleteRange(context.Background(), key(10), key(10)); !errors.Is(err, ErrInvalid) {
		t.Fatalf("empty range: %v", err)
	}
}

func TestShardsListsWhatOverlapsInOrder(t *testing.T) {
	w := newWorld(0, 20, 40, 60, 70)
	r := New(Config{Directory: w, Sender: w})
	got, err := r.Shards(context.Background(), key(25), key(61))
	if err != nil || len(got) != 3 {
		t.Fatalf("%d shards, %v", len(got), err)
	}
	for i, rt := range got {
		if rt.Desc != w.shards[i+1] {
			t.Errorf("shard %d is %s", i, rt.Desc)
		}
	}
}

func TestDoManyMixesShardsAndOutcomes(t *testing.T) {
	w := newWorld(3000, 500, 1000, 2000)
	r := New(Config{Directory: w, Sender: w})
	ops := make([]wire.Op, 0, 3002)
	for i := range 3001 {
		ops = append(ops, wire.Op{Code: wire.OpGet, Key: key(i)})
	}
	ops = append(ops, wire.Op{Code: wire.OpGet})
	responses, errs := r.DoMany(context.Background(), ops)
	for i := range 3000 {
		if errs[i] != nil || string(responses[i].Payload) != w.rows[string(key(i))] {
			t.Fatalf("operation %d: %q, %v", i, responses[i].Payload, errs[i])
		}
	}
	if errs[3000] != nil || responses[3000].Code != wire.NotFound {
		t.Errorf("absent key: %v, %v", responses[3000].Code, errs[3000])
	}
	if !errors.Is(errs[3001], ErrInvalid) {
		t.Errorf("empty key: %v", errs[3001])
	}
}

func TestPagesThatAreReadAheadAreCappedWithinOneLargeRow(t *testing.T) {
	var splits []int
	for i := 1; i < 60; i++ {
		splits = append(splits, i)
	}
	w := newWorld(60, splits...)
	r := New(Config{Directory: w, Sender: w})
	lo, hi := base.UserStart(), base.UserEnd()
	collect(t, r, lo, hi, ScanOptions{}) // fills the cache of routes
	plain, cappedBytes := 0, 0
	w.perSend = func(op *wire.Op) {
		if _, size := wire.SplitScanArg(op.Arg); op.Capped {
			cappedBytes += int(size)
		} else {
			plain++
		}
	}
	rows := collect(t, r, lo, hi, ScanOptions{at: &State{Version: 1}})
	if len(rows) != 60 || plain != 1 || cappedBytes > base.MaxValueSize {
		t.Errorf("%d rows have taken %d plain requests, and capped ones for %d bytes", len(rows), plain, cappedBytes)
	}
}
