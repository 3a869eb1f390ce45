package client_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
)

func startOneNode(t *testing.T) (*clienttest.Cluster, *client.DB) {
	c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m"))
	return c, c.Client(t, client.WithTimeout(time.Minute))
}

func beginLocked(t *testing.T, db *client.DB, keys ...[]byte) *client.Transaction {
	t.Helper()
	tx := succeeds(db.Begin(t.Context()))(t)
	t.Cleanup(tx.Rollback)
	succeeds(tx.Lock(keys...))(t)
	return tx
}

func isFree(t *testing.T, db *client.DB, key []byte) bool {
	t.Helper()
	tx := succeeds(db.Begin(t.Context()))(t)
	defer tx.Rollback()
	_, ok, err := tx.TryLock(key)
	return succeeds(ok, err)(t)
}

func wantNoLocks(t *testing.T, c *clienttest.Cluster) {
	t.Helper()
	time.Sleep(200 * time.Millisecond) // for the last Resolves
	if list := succeeds(c.Admin().ListLocks(t.Context(), &pb.ListLocksRequest{}))(t); len(list.Locks) > 0 {
		t.Errorf("locks are left: %v", list)
	}
}

// lockAndIncrement locks keys one after the other, and adds 1 to each.
func lockAndIncrement(tx *client.Txn, pause time.Duration, keys ...[]byte) error {
	for _, key := range keys {
		values, err := tx.Lock(key)
		if err != nil {
			return err
		}
		time.Sleep(pause)
		n, _ := strconv.Atoi(string(values[0].Bytes))
		_ = tx.Put(key, fmt.Append(nil, n+1))
	}
	return nil
}

func TestWorkersThatLockOneKeyNeverConflict(t *testing.T) {
	for name, other := range map[string][]byte{"in one shard": []byte("b"), "and write another shard": highKey()} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, db := startTwoLeaders(t)
				c.SetPeerLatency(time.Millisecond)
				const workers, each = 64, 2
				var wg sync.WaitGroup
				for range workers {
					wg.Go(func() {
						for range each {
							tx, err := db.Begin(t.Context())
							if err == nil {
								err = errors.Join(lockAndIncrement(tx.Txn, 0, lowKey()), tx.Put(other, nil), tx.Commit(t.Context()))
							}
							if err != nil {
								t.Error(err)
							}
						}
					})
				}
				wg.Wait()
				if n := numberAt(t, db, lowKey()); n != workers*each {
					t.Errorf("the key holds %d, want %d", n, workers*each)
				}
				wantNoLocks(t, c)
			})
		})
	}
}

func TestALockReadsThePresentOrConflicts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db := startOneNode(t)
		ctx := t.Context()
		for _, changed := range []bool{false, true} {
			tx := succeeds(db.Begin(ctx))(t)
			_, _ = tx.Get(highKey())
			writes := client.NewBatch().Put(lowKey(), []byte("new")).Put([]byte("b"), []byte("new"))
			if changed {
				writes.Put(highKey(), nil)
			}
			succeeds(db.All().Batch(ctx, writes))(t)
			values, err := tx.Lock(lowKey())
			if changed {
				if !errors.Is(err, client.ErrConflict) || !errors.Is(tx.Commit(ctx), client.ErrConflict) || !isFree(t, db, lowKey()) {
					t.Errorf("a lock after an outdated read: %v, %v", values, err)
				}
				continue
			}
			if other, _ := tx.Get([]byte("b")); err != nil || string(values[0].Bytes) != "new" || string(other.Bytes) != "new" {
				t.Errorf("lock: %v, %v; the other key of that batch: %v", values, err, other)
			}
			if err := tx.Commit(ctx); err != nil || !isFree(t, db, lowKey()) {
				t.Errorf("a commit without writes: %v", err)
			}
		}
		if err := db.View(ctx, func(tx *client.Txn) error { _, err := tx.Lock(lowKey()); return err }); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("a lock in a View: %v", err)
		}
		beginLocked(t, db, lowKey())
		_, err := succeeds(db.Begin(within(t, 3*time.Second)))(t).Lock(lowKey())
		if !errors.Is(err, client.ErrConflict) || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("a lock that stays taken: %v", err)
		}
	})
}

// Each turn is longer than a request may wait, and the holder must renew its lock.
func TestWaitersKeepTheirPlaces(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startOneNode(t)
		unary := unaryClient(t, c)
		first := beginLocked(t, db, lowKey())
		var mu sync.Mutex
		var order []int
		work := func(i int) {
			mu.Lock()
			order = append(order, i)
			mu.Unlock()
			time.Sleep(time.Second)
		}
		var wg sync.WaitGroup
		for i := range 6 {
			wg.Go(func() {
				if i%2 == 0 {
					defer beginLocked(t, db, lowKey(), highKey()).Rollback()
					work(i)
					return
				}
				resp := &pb.LockResponse{}
				for ; !resp.Granted; time.Sleep(300 * time.Millisecond) {
					resp = succeeds(unary.Lock(t.Context(), &pb.LockRequest{Keys: [][]byte{lowKey()}, Claim: resp.Claim}))(t)
				}
				work(i)
				succeeds(unary.Commit(t.Context(), &pb.CommitRequest{Claim: resp.Claim}))(t)
			})
			time.Sleep(170 * time.Millisecond)
		}
		time.Sleep(7 * time.Second)

		list := succeeds(c.Admin().ListLocks(t.Context(), &pb.ListLocksRequest{Key: lowKey()}))(t).Locks
		for i, l := range list {
			if (l.State == "locked") != (i == 0) || l.Client == "" || l.TransactionId == 0 || l.BatchId != list[0].TransactionId {
				t.Errorf("the operator sees, at place %d: %v", i, l)
			}
		}
		if err := errors.Join(first.Put(lowKey(), nil), first.Commit(t.Context())); err != nil || len(list) != 7 {
			t.Errorf("%v, with %d listed locks", err, len(list))
		}
		wg.Wait()
		if !slices.IsSorted(order) {
			t.Errorf("the turns were %v", order)
		}
		wantNoLocks(t, c)
	})
}

func TestNoOrderOfLocksDeadlocks(t *testing.T) {
	for name, keys := range map[string][][]byte{
		"in one shard":  {lowKey(), []byte("b"), []byte("c")},
		"in two shards": {lowKey(), []byte("b"), highKey()},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, db := startOneNode(t)
				const workers, each, pause = 6, 3, 10 * time.Millisecond
				began := time.Now()
				var wg sync.WaitGroup
				for i := range workers {
					wg.Go(func() {
						a, b, last := keys[i%3], keys[(i+1+i/3)%3], keys[(i+2-i/3)%3]
						for range each {
							err := db.Update(t.Context(), func(tx *client.Txn) error {
								return errors.Join(lockAndIncrement(tx, pause, a, b), tx.Add(last, 1))
							})
							_, other := db.All().Batch(t.Context(), client.NewBatch().Max(a, 0).Max(last, 0))
							if err := errors.Join(err, other); err != nil {
								t.Error(err)
							}
						}
					})
				}
				wg.Wait()
				if took := time.Since(began); took > 2*time.Second {
					t.Errorf("it took %s, so a timeout has ended a deadlock", took)
				}
				for _, key := range keys {
					if n := numberAt(t, db, key); n != workers*each {
						t.Errorf("%s holds %d, want %d", key, n, workers*each)
					}
				}
				wantNoLocks(t, c)
			})
		})
	}
}

func TestABatchThatWaitsForALockBlocksNoReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startOneNode(t)
		holder := beginLocked(t, db, highKey())
		var wg sync.WaitGroup
		wg.Go(func() {
			if _, err := db.All().Batch(t.Context(), client.NewBatch().Put(lowKey(), nil).Put(highKey(), []byte("batch"))); err != nil {
				t.Error(err)
			}
		})
		for range 10 {
			time.Sleep(300 * time.Millisecond)
			if took := timed(func() { _, _ = db.All().MultiGet(t.Context(), [][]byte{lowKey(), highKey()}) }); took > 100*time.Millisecond {
				t.Errorf("a read has waited for %s", took)
			}
		}
		if err := errors.Join(lockAndIncrement(holder.Txn, 0, lowKey(), highKey()), holder.Commit(t.Context())); err != nil {
			t.Error(err)
		}
		wg.Wait()
		if v := succeeds(db.All().Get(t.Context(), highKey()))(t); string(v.Bytes) != "batch" {
			t.Errorf("the key holds %q", v.Bytes)
		}
		wantNoLocks(t, c)
	})
}

func TestALockDoesNotWaitUntilTheClaimOfABatchExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startTwoLeaders(t)
		c.SetPeerLatency(time.Millisecond)
		var done atomic.Bool
		var wg sync.WaitGroup
		for i := range 8 {
			low := fmt.Append(lowKey(), i%2) // the high key has more writers, so batches claim both keys
			wg.Go(func() {
				for !done.Load() {
					if _, err := db.All().Batch(t.Context(), client.NewBatch().Put(low, nil).Put(highKey(), nil)); err != nil {
						t.Error(err)
						return
					}
				}
			})
		}
		for i := range 10 {
			time.Sleep(time.Duration(40+7*i) * time.Millisecond)
			if took := timed(func() { lockInTurn(t, db, highKey(), fmt.Append(lowKey(), 0)) }); took > 700*time.Millisecond {
				t.Errorf("two locks have taken %s", took)
			}
		}
		done.Store(true)
		wg.Wait()
	})
}

func lockInTurn(t *testing.T, db *client.DB, keys ...[]byte) {
	t.Helper()
	if err := db.Update(t.Context(), func(tx *client.Txn) error { return lockAndIncrement(tx, 10*time.Millisecond, keys...) }); err != nil {
		t.Error(err)
	}
}

func TestACommitThatIsSentAgainYieldsToAnOlderTransaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startOneNode(t)
		older, younger := beginLocked(t, db, highKey()), beginLocked(t, db, lowKey())
		c.LoseWrites(1)
		result := make(chan error)
		go func() {
			result <- errors.Join(younger.Put(lowKey(), nil), younger.Put(highKey(), nil), younger.Commit(t.Context()))
		}()
		time.Sleep(1500 * time.Millisecond)
		if took := timed(func() { succeeds(older.Lock(lowKey()))(t) }); took > 100*time.Millisecond {
			t.Errorf("the older transaction has waited for %s", took)
		}
		older.Rollback()
		if err := <-result; err != nil {
			t.Error(err)
		}
		wantNoLocks(t, c)
	})
}

func TestARepeatedCallOfLockFindsItsOwnLocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := startOneNode(t)
		unary := unaryClient(t, c)
		for i, id := range []string{"first", "first", "second"} {
			resp := succeeds(unary.Lock(t.Context(), &pb.LockRequest{Keys: [][]byte{lowKey()}, NoWait: true, RunId: id}))(t)
			if resp.Granted != (id == "first") {
				t.Errorf("call %d, of run %q: %v", i, id, resp)
			}
		}
	})
}

func TestTryLockAndLockFirstSkipTakenKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db := startOneNode(t)
		rows, taken := client.NewBatch().Put(highKey(), []byte("last")), [][]byte{}
		for i := range 40 {
			taken = append(taken, fmt.Appendf(nil, "b%02d", i))
			rows.Put(taken[i], nil)
		}
		succeeds(db.All().Batch(t.Context(), rows.Put([]byte("c"), []byte("first"))))(t)
		beginLocked(t, db, taken...)
		tx := beginLocked(t, db)
		if _, ok, err := tx.TryLock(taken[0], highKey()); ok || err != nil || !isFree(t, db, highKey()) {
			t.Errorf("a try with one taken key: %v, %v", ok, err)
		}
		for _, want := range []string{"first", "last"} {
			if row, err := tx.LockFirst(db.All()); err != nil || string(row.Value) != want || isFree(t, db, row.Key) {
				t.Errorf("%+v, %v, want %s", row, err, want)
			}
		}
		if _, err := tx.LockFirst(db.All()); !errors.Is(err, client.ErrNotFound) {
			t.Errorf("all rows are locked: %v", err)
		}
		if err := errors.Join(tx.Delete(highKey()), tx.Commit(t.Context())); err != nil || !isFree(t, db, []byte("c")) {
			t.Errorf("commit: %v", err)
		}
	})
}

func TestADeadHolderFreesItsKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startOneNode(t)
		dead := c.Client(t)
		beginLocked(t, dead, lowKey())
		_ = dead.Close()
		ctx, cancel := context.WithCancel(t.Context())
		late := succeeds(db.Begin(ctx))(t)
		succeeds(late.Lock(highKey()))(t)
		cancel()
		if took := timed(func() {
			succeeds(db.All().Batch(t.Context(), client.NewBatch().Put(lowKey(), nil).Put(highKey(), nil)))(t)
		}); took > 6*time.Second {
			t.Errorf("a writer has waited for %s", took)
		}
		if err := errors.Join(late.Put(highKey(), nil), late.Commit(t.Context())); !errors.Is(err, client.ErrConflict) {
			t.Errorf("the commit after a lost lock: %v", err)
		}
	})
}

func TestALockComesBackAfterAnElectionOrASplit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startTwoLeaders(t)
		keys := [][]byte{lowKey(), []byte("c")}
		holder := beginLocked(t, db, keys...)
		for _, fault := range []func(){func() { c.TransferLeader(t, []byte("0"), c.Nodes()[2]) }, func() { c.Split(t, []byte("b")) }} {
			fault()
			time.Sleep(2 * time.Second)
			if isFree(t, db, keys[0]) || isFree(t, db, keys[1]) {
				t.Error("a key is free")
			}
		}
		if err := errors.Join(holder.Put(keys[0], nil), holder.Commit(t.Context())); err != nil {
			t.Error(err)
		}
		wantNoLocks(t, c)
	})
}

func TestLocksLeaveRoomForOtherRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startOneNode(t)
		unary, holder := unaryClient(t, c), beginLocked(t, db, lowKey())
		var err error
		locks := 0
		for ; err == nil && locks < 100; locks++ {
			keys := make([][]byte, 64)
			for i := range keys {
				keys[i] = fmt.Appendf(nil, "b%d/%04000d", locks, i)
			}
			_, err = unary.Lock(within(t, time.Second), &pb.LockRequest{Protect: &pb.Protect{Keys: keys}})
		}
		if status.Code(err) != codes.ResourceExhausted {
			t.Errorf("after %d locks of 256 KB: %v", locks, err)
		}
		err = errors.Join(holder.Put(lowKey(), nil), holder.Put(highKey(), nil), holder.Commit(within(t, time.Second)))
		if _, other := db.All().Batch(within(t, time.Second), client.NewBatch().Put(lowKey(), nil).Put(highKey(), nil)); err != nil || other != nil {
			t.Errorf("the holder: %v; another batch: %v", err, other)
		}
	})
}

func TestAnIndexRowNamesItsStampedRow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startOneNode(t)
		ctx, prefix := t.Context(), []byte("queue/")
		wantIndex := func(index, stamped []byte, expires bool) {
			t.Helper()
			if v, err := db.All().Get(ctx, index, client.WithExpiry()); string(v.Bytes) != string(stamped) || v.Expires.IsZero() == expires {
				t.Errorf("%s has %+v, want %s: %v", index, v, stamped, err)
			}
		}
		for _, index := range [][]byte{lowKey(), highKey()} { // in another shard, and in that of the prefix
			var key []byte
			b := client.NewBatch().PutStamped(prefix, nil).PutStamped(prefix, nil, client.ReturnKey(&key)).IndexStamped(index, client.TTL(time.Hour))
			for range 2 {
				succeeds(db.All().Batch(ctx, b))(t)
				wantIndex(index, key, true)
			}
			if _, err := db.All().Batch(ctx, b.Append(index, nil)); !errors.Is(err, client.ErrInvalid) {
				t.Errorf("an append to the index: %v", err)
			}
			add := func(tx *client.Txn) error {
				return errors.Join(tx.PutStamped(prefix, nil, client.ReturnKey(&key)), tx.IndexStamped(index), tx.PutStamped(prefix, nil))
			}
			if err := db.Update(ctx, add); err != nil {
				t.Error(err)
			}
			wantIndex(index, key, false)
			if err := db.Update(ctx, func(tx *client.Txn) error { _ = add(tx); _, err := tx.Get(index); return err }); !errors.Is(err, client.ErrInvalid) {
				t.Errorf("a read of the index: %v", err)
			}
			resp := succeeds(unaryClient(t, c).Batch(ctx, &pb.BatchRequest{RequestId: "1", Steps: []*pb.BatchStep{
				{Step: &pb.BatchStep_PutStamped{PutStamped: &pb.PutStampedStep{Prefix: prefix}}},
				{Step: &pb.BatchStep_IndexStamped{IndexStamped: &pb.IndexStampedStep{Key: index}}},
			}}))(t)
			wantIndex(index, resp.StampedKeys[0], false)
		}
		if err := db.Update(ctx, func(tx *client.Txn) error { return tx.IndexStamped(lowKey()) }); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("an index without a stamped put: %v", err)
		}
	})
}
