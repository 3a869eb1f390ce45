package client_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/node"
)

// Who waits for locks and claims, and for how long. The two keys lie in different shards.

func lowKey() []byte  { return []byte("a") }
func highKey() []byte { return []byte("z") }

func claimOf(key []byte, hold time.Duration) *pb.ClaimRequest {
	put := &pb.BatchStep{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: key}}}
	return &pb.ClaimRequest{Steps: []*pb.BatchStep{put}, HoldMs: uint32(hold.Milliseconds())}
}

func timed(f func()) time.Duration {
	began := time.Now()
	f()
	return time.Since(began)
}

func within(t *testing.T, limit time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	t.Cleanup(cancel)
	return ctx
}

func TestABatchThatRunsOutOfTimeFreesItsKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, splitAt("m"))
		all, transfer := c.Client(t).All(), client.NewBatch().Add(lowKey(), 1).Add(highKey(), 1)
		succeeds(all.Batch(t.Context(), transfer))(t)
		c.SetPeerLatency(10 * time.Millisecond)
		ambiguous := 0
		for limit := 2 * time.Millisecond; limit < 50*time.Millisecond; limit += 4 * time.Millisecond {
			if _, err := all.Batch(within(t, limit), transfer); errors.Is(err, client.ErrAmbiguous) {
				ambiguous++
			}
			time.Sleep(100 * time.Millisecond)
			var values []client.Value
			took := timed(func() { values = succeeds(all.MultiGet(t.Context(), [][]byte{lowKey(), highKey()}))(t) })
			if took > 300*time.Millisecond || values[0].Version != values[1].Version {
				t.Errorf("after a batch with a deadline of %s, a read takes %s and finds %+v", limit, took, values)
			}
		}
		if ambiguous == 0 {
			t.Error("no batch has run out of time")
		}
	})
}

func TestAnExpiredRowIsNotReadUnderASharedLock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, splitAt("m"))
		db, ctx, unary := c.Client(t), t.Context(), unaryClient(t, c)
		all := db.All()
		succeeds(unary.Claim(ctx, claimOf(highKey(), 800*time.Millisecond)))(t)
		succeeds(all.PutWith(ctx, lowKey(), nil, client.TTL(200*time.Millisecond)))(t)
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { // holds the low key while it waits for the high one
			if _, err := all.Batch(ctx, client.NewBatch().IfPresent(lowKey()).Put(highKey(), nil)); err != nil {
				t.Error(err)
			}
		})
		time.Sleep(100 * time.Millisecond)
		if took := timed(func() { succeeds(all.Get(ctx, lowKey()))(t) }); took > 50*time.Millisecond {
			t.Errorf("a read of the live row has waited %s for a shared lock", took)
		}
		time.Sleep(300 * time.Millisecond)
		for _, opts := range [][]client.ReadOption{nil, {client.AtFollower()}, {client.Stale(time.Millisecond)}} {
			wg.Go(func() {
				if v, err := all.Get(ctx, lowKey(), opts...); !errors.Is(err, client.ErrNotFound) {
					t.Errorf("get: %+v, %v", v, err)
				}
			})
		}
		wg.Go(func() {
			for row, err := range db.Prefix(lowKey()).Scan(ctx) {
				t.Errorf("scan: %+v, %v", row, err)
			}
		})
		if resp := succeeds(unary.MultiGet(ctx, &pb.MultiGetRequest{Keys: [][]byte{lowKey()}}))(t); len(resp.Rows) > 0 {
			t.Errorf("unary: %v", resp)
		}
	})
}

func TestATransactionDoesNotCommitOnAScannedRowThatHasExpired(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var shifted atomic.Int64 // the sweeper notices a step of the clock late
		c := clienttest.Start(t, clienttest.WithNodes(1), clienttest.WithNodeConfig(func(_ int, cfg *node.Config) {
			cfg.Clock = shiftedClock{cfg.Clock, &shifted}
		}))
		db, ctx, unary := c.Client(t), t.Context(), unaryClient(t, c)
		succeeds(db.All().Batch(ctx, client.NewBatch().Put([]byte("a0"), nil).PutWith([]byte("a1"), nil, client.TTL(20*time.Minute)).
			PutWith([]byte("a2"), nil, client.TTL(10*time.Minute))))(t)
		time.Sleep(time.Second)
		rows := 0
		err := db.Update(ctx, func(tx *client.Txn) error {
			rows = 0
			for range tx.Scan(db.Prefix(lowKey())) {
				rows++
			}
			shifted.Store(int64(11 * time.Minute))
			return tx.Put(highKey(), nil)
		})
		if err != nil || rows != 2 {
			t.Errorf("committed on %d rows, want 2: %v", rows, err)
		}

		page := succeeds(unary.Scan(ctx, &pb.ScanRequest{Limit: 2, Read: &pb.ReadOptions{Track: true}}))(t)
		if string(page.Next) != "a1\x00" {
			t.Errorf("the scan goes on at %q", page.Next)
		}
		commit := &pb.CommitRequest{ReadTokens: [][]byte{page.ReadToken}, Steps: claimOf(highKey(), 0).Steps}
		succeeds(unary.Commit(ctx, commit))(t)
		shifted.Store(int64(21 * time.Minute))
		if _, err := unary.Commit(ctx, commit); err == nil {
			t.Error("a unary transaction has committed on an expired row")
		}
	})
}

func TestATTLBeginsAfterTheWaitForOtherKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m"))
		db, ctx, unary := c.Client(t), t.Context(), unaryClient(t, c)
		const ttl = 500 * time.Millisecond
		for name, write := range map[string]func() error{
			"batch": func() error {
				_, err := db.All().Batch(ctx, client.NewBatch().PutWith(lowKey(), nil, client.TTL(ttl)).Put(highKey(), nil))
				return err
			},
			"transaction": func() error {
				return db.Update(ctx, func(tx *client.Txn) error {
					return errors.Join(tx.PutWith(lowKey(), nil, client.TTL(ttl)), tx.Put(highKey(), nil))
				})
			},
		} {
			for _, wait := range []time.Duration{800 * time.Millisecond, 3 * time.Second} {
				succeeds(unary.Claim(ctx, claimOf(highKey(), wait)))(t)
				err := write()
				v, _ := db.All().Get(ctx, lowKey(), client.WithExpiry())
				if left := time.Until(v.Expires); err != nil || left < ttl-50*time.Millisecond {
					t.Errorf("a %s that has waited for %s leaves %s of its TTL: %v", name, wait, left, err)
				}
				if took := timed(func() { succeeds(db.All().Put(ctx, highKey(), nil))(t) }); took > 50*time.Millisecond {
					t.Errorf("the next writer waits for %s", took)
				}
			}
		}
	})
}

func TestALongTransactionCommitsOnAHotKey(t *testing.T) {
	const s = time.Second
	for name, tc := range map[string]struct {
		runs     []time.Duration
		deadline time.Duration
		want     error
		stall    time.Duration // the longest wait of the writer; there is one at most
	}{
		"it commits in its third run":           {[]time.Duration{6 * s, 6 * s, 6 * s}, time.Minute, nil, 6 * s},
		"its claim is renewed many times":       {[]time.Duration{s, 8 * s, 16 * s}, time.Minute, nil, 16 * s},
		"a run that hangs loses its claim":      {[]time.Duration{s, 3 * s, 20 * s}, 20 * s, client.ErrConflict, 7 * s},
		"a run without time stalls nobody":      {[]time.Duration{6 * s, 6 * s, 6 * s}, 16 * s, client.ErrConflict, 0},
		"a claim does not outlast the deadline": {[]time.Duration{s, 6 * s, 12 * s}, 14 * s, client.ErrConflict, 7 * s},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m"))
				db := c.Client(t, client.WithTimeout(time.Minute))
				var stalls []time.Duration
				var done atomic.Bool
				var writer sync.WaitGroup
				writer.Go(func() {
					for ; !done.Load(); time.Sleep(450 * time.Millisecond) {
						var err error
						if took := timed(func() { _, err = db.All().Add(t.Context(), lowKey(), 1) }); err != nil {
							t.Error(err)
						} else if took > s {
							stalls = append(stalls, took)
						}
					}
				})
				runs := 0
				err := db.Update(within(t, tc.deadline), func(tx *client.Txn) error {
					_, _ = tx.Get(lowKey())
					time.Sleep(tc.runs[min(runs, 2)])
					runs++
					return tx.Put(highKey(), nil)
				})
				done.Store(true)
				writer.Wait()
				if !errors.Is(err, tc.want) || runs != 3 {
					t.Errorf("%v after %d runs, want %v after 3", err, runs, tc.want)
				}
				if len(stalls) > 1 || len(stalls) == 1 && stalls[0] > tc.stall+s/2 {
					t.Errorf("the writer has waited for %v, want %s at most", stalls, tc.stall)
				}
			})
		})
	}
}

func TestClaimsOfTheUnaryAPI(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1))
		all, ctx, unary := c.Client(t).All(), t.Context(), unaryClient(t, c)

		// A renewal lets no writer in.
		req := claimOf(lowKey(), 3*time.Second)
		req.Claim = succeeds(unary.Claim(ctx, req))(t).Claim
		var wg sync.WaitGroup
		wg.Go(func() { _, _ = all.Put(ctx, lowKey(), []byte("after the owner")) })
		for range 3 {
			time.Sleep(2 * time.Second)
			req.Claim = succeeds(unary.Claim(ctx, req))(t).Claim
		}
		succeeds(unary.Commit(ctx, &pb.CommitRequest{Steps: req.Steps, Claim: req.Claim}))(t)
		wg.Wait()
		if v := succeeds(all.Get(ctx, lowKey()))(t); string(v.Bytes) != "after the owner" {
			t.Errorf("the key holds %q", v.Bytes)
		}

		// A claim whose caller has gone while it waited is not granted later.
		succeeds(unary.Claim(ctx, claimOf(lowKey(), time.Second)))(t)
		gone, cancel := context.WithCancel(ctx)
		time.AfterFunc(100*time.Millisecond, cancel)
		_, _ = unary.Claim(gone, claimOf(lowKey(), 5*time.Second))
		if took := timed(func() { succeeds(all.Put(ctx, lowKey(), nil))(t) }); took > 2*time.Second {
			t.Errorf("a writer has waited for %s", took)
		}
	})
}
