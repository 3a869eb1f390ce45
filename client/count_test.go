package client_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

func countByScan(t *testing.T, rows iter.Seq2[client.Row, error]) (c client.Count) {
	t.Helper()
	for row, err := range rows {
		testutil.Must(t, err)
		c.Rows++
		c.Bytes += int64(len(row.Key) + len(row.Value))
	}
	return c
}

func numbered(i int) []byte { return fmt.Appendf(nil, "k/%06d", i) }

func putNumbered(t *testing.T, db *client.DB, rows, valueBytes int) {
	for from := 0; from < rows; from += 10_000 {
		b := client.NewBatch()
		for i := from; i < min(from+10_000, rows); i++ {
			b.Put(numbered(i), make([]byte, valueBytes))
		}
		succeeds(db.All().Batch(t.Context(), b))(t)
	}
}

// Each transfer moves a row to another key, mostly in another shard. So all states have the same count, and no mixture of them has.
func TestACountEqualsAScanDuringTransfersAndSplits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rows, keys = 40, 80
		c := clienttest.Start(t)
		db, ctx, rng := c.Client(t), t.Context(), rand.New(rand.NewPCG(1, 1))
		putNumbered(t, db, rows, 10)
		r, want, places := db.Prefix([]byte("k/")), client.Count{Rows: rows, Bytes: rows * 18}, numbersBelow(keys)
		defer keepWriting(t, 0, func() (uint64, error) {
			from, to := rng.IntN(rows), rows+rng.IntN(keys-rows)
			places[from], places[to] = places[to], places[from]
			return r.Batch(ctx, client.NewBatch().Delete(numbered(places[to])).Put(numbered(places[from]), make([]byte, 10)))
		})()
		inTxn := func(tx *client.Txn) error {
			for _, part := range []*client.Range{succeeds(r.Range(numbered(7), numbered(55)))(t), r} {
				count, err := tx.Count(part)
				if err != nil {
					return err
				}
				if scanned := countByScan(t, tx.Scan(part)); count != scanned || part == r && count != want {
					t.Errorf("a transaction has counted %v, and scanned %v", count, scanned)
				}
			}
			return nil
		}
		for split := range 8 {
			done := make(chan struct{})
			go func() {
				defer close(done)
				for range 3 {
					for _, opts := range [][]client.ReadOption{nil, {client.AtFollower()}} {
						if got, err := r.Count(ctx, opts...); err != nil || got != want {
							t.Errorf("with %d options: got %v, want %v: %v", len(opts), got, want, err)
						}
					}
					if err := errors.Join(r.View(ctx, inTxn), r.Read(ctx, inTxn)); err != nil {
						t.Error(err)
					}
				}
			}()
			c.Split(t, numbered(5+split*37%keys))
			c.TransferLeader(t, numbered(5+split*37%keys), c.Nodes()[split%3])
			<-done
		}
		s := succeeds(db.Snapshot(ctx, r))(t)
		defer s.Close()
		if got := succeeds(s.Count(ctx, r))(t); got != want {
			t.Errorf("a snapshot has %v, want %v", got, want)
		}
	})
}

// The deadline is so close that each response ends after a few shards.
func TestAUnaryCountContinuesInItsState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, splitAt("k/000010", "k/000020", "k/000030"))
		db, kv := c.Client(t), unaryClient(t, c)
		for i, n := range append(c.Nodes()[1:], c.Nodes()[1:]...) {
			c.TransferLeader(t, numbered(10*i), n)
		}
		c.SetPeerLatency(100 * time.Millisecond)
		for _, track := range []bool{false, true} {
			putNumbered(t, db, 40, 2)
			time.Sleep(time.Second) // for the locks of the batch to end
			var rows, size, calls uint64
			commit := &pb.CommitRequest{Steps: []*pb.BatchStep{{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: []byte("result")}}}}}
			for req := (&pb.CountRequest{Start: []byte("k/"), End: []byte("k0"), Read: &pb.ReadOptions{Track: track}}); len(req.Start) > 0; calls++ {
				ctx, cancel := context.WithTimeout(t.Context(), 950*time.Millisecond)
				resp := succeeds(kv.Count(ctx, req))(t)
				cancel()
				rows, size, commit.ReadTokens = rows+resp.Rows, size+resp.Bytes, append(commit.ReadTokens, resp.ReadToken)
				req.Start, req.Read.StateToken = resp.Next, resp.StateToken
				testutil.Must(t, db.All().Delete(t.Context(), numbered(39-int(calls))))
			}
			if rows != 40 || size != 400 || calls < 2 {
				t.Errorf("track %t: %d rows and %d bytes in %d calls", track, rows, size, calls)
			}
			if _, err := kv.Commit(t.Context(), commit); track && status.Code(err) != codes.Aborted {
				t.Errorf("the commit has returned %v", err)
			}
		}
	})
}

func TestATrackedCountEndsBeforeItsTokenIsFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var splits [][]byte
		for i := range 140 {
			splits = append(splits, append(numbered(i), bytes.Repeat([]byte("x"), 4000)...))
		}
		c := clienttest.Start(t, clienttest.WithNodes(1), clienttest.WithSplits(splits...))
		putNumbered(t, c.Client(t), 140, 0)
		kv, req := unaryClient(t, c), &pb.CountRequest{Start: []byte("k/"), End: []byte("k0"), Read: &pb.ReadOptions{Track: true}}
		var rows uint64
		for len(req.Start) > 0 {
			resp := succeeds(kv.Count(t.Context(), req))(t)
			rows, req.Start, req.Read.StateToken = rows+resp.Rows, resp.Next, resp.StateToken
		}
		if rows != 140 {
			t.Errorf("got %d rows", rows)
		}
	})
}

// The keys take more than half of a transaction, so they must not count as reads too.
func TestACountAddsNoReadsForTheKeysThatItsTransactionWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const keys = 1400
		db := clienttest.Start(t, clienttest.WithNodes(1)).Client(t)
		tx := succeeds(db.Begin(t.Context()))(t)
		defer tx.Rollback()
		for i := range keys {
			testutil.Must(t, tx.Put(append(numbered(i), make([]byte, 4000)...), nil))
		}
		if got := succeeds(tx.Count(db.All()))(t); got.Rows != keys {
			t.Errorf("got %v", got)
		}
	})
}

func numbersBelow(n int) (numbers []int) {
	for i := range n {
		numbers = append(numbers, i)
	}
	return numbers
}

func TestACountSeesTheOwnWritesOfItsTransaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := clienttest.Start(t, clienttest.WithNodes(1), splitAt("k/000010")).Client(t)
		rng := rand.New(rand.NewPCG(2, 2))
		part := func() *client.Range {
			from := rng.IntN(30)
			return succeeds(db.Range(numbered(from), numbered(from+1+rng.IntN(20))))(t)
		}
		for range 20 {
			putNumbered(t, db, 20, 0)
			testutil.Must(t, db.Update(t.Context(), func(tx *client.Txn) error {
				for range 12 {
					switch key := numbered(rng.IntN(30)); rng.IntN(8) {
					case 0:
						testutil.Must(t, tx.DeleteAll(part()))
					case 1, 2:
						testutil.Must(t, tx.Delete(key))
					case 3, 4:
						testutil.Must(t, tx.Append(key, []byte("more")))
					default:
						testutil.Must(t, tx.Put(key, make([]byte, rng.IntN(9))))
					}
					r := part()
					if got, want := succeeds(tx.Count(r))(t), countByScan(t, tx.Scan(r)); got != want {
						t.Fatalf("got %v, but a scan has %v", got, want)
					}
				}
				return nil
			}))
		}
	})
}

func TestACommitChecksACountAsItChecksAScan(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, ctx := clienttest.Start(t, clienttest.WithNodes(1), splitAt("k/000010")).Client(t), t.Context()
		all, r := db.All(), db.Prefix([]byte("k/"))
		batch := func(b *client.Batch) func() { return func() { succeeds(all.Batch(ctx, b))(t) } }
		for _, tc := range []struct {
			name   string
			change func()
			want   error
		}{
			{"nothing", func() {}, nil},
			{"a write outside", batch(client.NewBatch().Put([]byte("l"), nil)), nil},
			{"an insertion", batch(client.NewBatch().Put([]byte("k/new"), nil)), client.ErrConflict},
			{"a deletion", batch(client.NewBatch().Delete(numbered(3))), client.ErrConflict},
			{"a longer value", batch(client.NewBatch().Put(numbered(12), []byte("long"))), client.ErrConflict},
			{"a move", batch(client.NewBatch().Delete(numbered(3)).Put([]byte("k/0"), nil)), client.ErrConflict},
			{"an expiry", func() { time.Sleep(time.Second) }, client.ErrConflict},
		} {
			testutil.Must(t, r.DeleteAll(ctx))
			putNumbered(t, db, 20, 1)
			for i, ttl := range []time.Duration{time.Hour, time.Minute, time.Second, time.Minute} {
				succeeds(r.PutWith(ctx, numbered(2*i+1), []byte("x"), client.TTL(ttl)))(t)
			}
			tx := succeeds(db.Begin(ctx))(t)
			want := client.Count{Rows: 20, Bytes: 20 * 9}
			first := succeeds(tx.Count(r))(t)
			tc.change()
			if again := succeeds(tx.Count(r))(t); first != want || again != want {
				t.Errorf("%s: counted %v, and then %v, want %v", tc.name, first, again, want)
			}
			testutil.Must(t, tx.Put([]byte("result"), nil))
			if err := tx.Commit(ctx); !errors.Is(err, tc.want) {
				t.Errorf("%s: the commit has returned %v, want %v", tc.name, err, tc.want)
			}
		}
		if got := succeeds(r.Count(ctx))(t); got.Rows != 19 {
			t.Errorf("after the expiry: got %v", got)
		}
	})
}

func TestCountsAndEstimatesOfManyRows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rows = wire.MaxCheckedRows + 20_000
		c := clienttest.Start(t, clienttest.WithNodes(1))
		db, ctx := c.Client(t), t.Context()
		putNumbered(t, db, rows, 30)
		r := db.Prefix([]byte("k/"))
		check := func(when string, rows int64) {
			t.Helper()
			want := client.Count{Rows: rows, Bytes: rows * 38}
			near := func(got, want int64) bool { return 5*max(got-want, want-got) <= want }
			if got, size := succeeds(r.Count(ctx))(t), succeeds(r.Estimate(ctx))(t); got != want || !near(size, want.Bytes) {
				t.Errorf("%s: the count is %v and the estimate %d, want %v", when, got, size, want)
			}
			var sizes []int64
			for _, part := range succeeds(r.Divide(ctx, 4))(t) {
				sizes = append(sizes, succeeds(part.Count(ctx))(t).Bytes)
			}
			if len(sizes) != 4 || !near(slices.Min(sizes), want.Bytes/4) || !near(slices.Max(sizes), want.Bytes/4) {
				t.Errorf("%s: the parts have %v bytes", when, sizes)
			}
		}
		check("after the load", rows)

		s := succeeds(db.Snapshot(ctx, r))(t)
		if got := succeeds(s.Count(ctx, r))(t); got.Rows != rows {
			t.Errorf("a snapshot has %v", got)
		}
		testutil.Must(t, s.Close())
		count := func(tx *client.Txn) error { _, err := tx.Count(r); return err }
		testutil.Must(t, db.View(ctx, count))
		err := db.Update(ctx, func(tx *client.Txn) error { return errors.Join(count(tx), tx.Put([]byte("result"), nil)) })
		if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "more than 100000 rows") {
			t.Errorf("a transaction that writes: got %v", err)
		}

		c.Split(t, numbered(rows/3))
		check("after a split", rows)
		testutil.Must(t, succeeds(r.Range(numbered(10_000), numbered(70_000)))(t).DeleteAll(ctx))
		check("after a deletion", rows-60_000)
	})
}

func TestDivideCoversItsRangeWhateverTheRows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, ctx := clienttest.Start(t, clienttest.WithNodes(1), splitAt("k/000002", "m")).Client(t), t.Context()
		for _, rows := range []int{0, 1, 3, 100} {
			putNumbered(t, db, rows, 2)
			for _, r := range []*client.Range{db.All(), db.Prefix([]byte("k/"))} {
				parts := succeeds(r.Divide(ctx, 10))(t)
				if size := succeeds(r.Estimate(ctx))(t); size != int64(10*rows) || len(parts) != min(max(rows, 1), 10) {
					t.Errorf("%d rows: %d bytes in %d parts", rows, size, len(parts))
				}
				at, end := r.Bounds()
				for _, part := range parts {
					lo, hi := part.Bounds()
					if got := succeeds(part.Count(ctx))(t); !bytes.Equal(lo, at) || got.Rows != int64(rows/len(parts)) {
						t.Errorf("%d rows: the part [%q, %q) follows %q, and has %v", rows, lo, hi, at, got)
					}
					at = hi
				}
				if !bytes.Equal(at, end) {
					t.Errorf("%d rows: the parts end at %q", rows, at)
				}
			}
		}
		for _, n := range []int{-1, 0, 257} {
			if _, err := db.All().Divide(ctx, n); !errors.Is(err, client.ErrInvalid) {
				t.Errorf("%d parts: got %v", n, err)
			}
		}
	})
}
