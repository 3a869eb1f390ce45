package client_test

import (
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

// readAbsentKeys reads keys whose conditions take the given multiple of the limit of a commit.
func readAbsentKeys(t *testing.T, tx *client.Txn, limits int) {
	padding, keys := strings.Repeat("x", base.MaxKeySize-16), make([][]byte, 64)
	for n := 0; n*len(padding) < limits*base.MaxTxnSize; {
		for i := range keys {
			n++
			keys[i] = fmt.Append(nil, "b", n, padding)
		}
		succeeds(tx.MultiGet(keys))(t)
	}
}

func TestAReadOnlyCommitOfOldRowsSucceedsWhileANodeIsDown(t *testing.T) {
	for _, large := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c, db := startSkewed(t, 0)
			succeeds(raiseBoth(t, db)())(t)
			c.Nodes()[2].Crash(t)
			time.Sleep(2 * time.Second)
			tx := succeeds(db.Begin(t.Context()))(t)
			succeeds(tx.MultiGet([][]byte{lowKey(), highKey()}))(t)
			if large {
				readAbsentKeys(t, tx.Txn, 1)
			}
			succeeds(raiseBoth(t, db)())(t)
			if err := tx.Commit(t.Context()); err != nil {
				t.Errorf("large %t: %v", large, err)
			}
		})
	}
}

func TestReadsInsideAScanTakeBoundedMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := clienttest.Start(t, clienttest.WithNodes(1)).Client(t)
		succeeds(raiseBoth(t, db)())(t)
		heap := func() int64 {
			var stats runtime.MemStats
			runtime.GC()
			runtime.GC() // the second one empties the pools
			runtime.ReadMemStats(&stats)
			return int64(stats.HeapAlloc)
		}
		tx := succeeds(db.Begin(t.Context()))(t)
		for _, err := range tx.Scan(db.All()) {
			testutil.Must(t, err)
			before := heap()
			readAbsentKeys(t, tx.Txn, 2)
			if grown := heap() - before; grown > 2*base.MaxTxnSize {
				t.Errorf("the heap has grown by %d bytes", grown)
			}
			break // this shortens a read that has been forgotten
		}
		tx.Rollback()
	})
}

func TestRollbackEndsTheReadsOfOtherGoroutines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, 0)
		succeeds(raiseBoth(t, db)())(t)
		c.SetLatency(time.Millisecond)
		for range 20 {
			tx := succeeds(db.Begin(t.Context()))(t)
			var readers sync.WaitGroup
			for range 4 {
				readers.Go(func() {
					var err error
					for err == nil {
						for _, err = range tx.Scan(db.All()) {
							if err == nil {
								_, err = tx.Get(lowKey())
							}
						}
					}
					if !errors.Is(err, client.ErrInvalid) {
						t.Errorf("%v, want ErrInvalid", err)
					}
				})
			}
			time.Sleep(4 * time.Millisecond) // responses arrive at this instant
			tx.Rollback()
			readers.Wait()
		}
	})
}

// The first write is proposed before the transaction begins, and takes effect after the second.
func TestACommitWithoutWritesRefusesAWriteThatWasOvertaken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, 0)
		all, ctx, nodes := db.All(), t.Context(), c.Nodes()
		time.Sleep(10 * time.Second) // versions follow the clocks again
		succeeds(all.Put(ctx, lowKey(), []byte("old")))(t)
		succeeds(all.Put(ctx, highKey(), []byte("old")))(t)
		time.Sleep(time.Second)
		succeeds(all.Get(ctx, lowKey()))(t)

		c.CutOneWay(nodes[0], nodes[1])
		c.CutOneWay(nodes[0], nodes[2])
		var first sync.WaitGroup
		first.Go(func() { succeeds(all.Put(ctx, lowKey(), []byte("first")))(t) })
		time.Sleep(20 * time.Millisecond)
		tx := succeeds(db.Begin(ctx))(t)
		succeeds(all.Put(ctx, highKey(), []byte("second")))(t)
		missed := succeeds(all.Get(ctx, lowKey()))(t)
		c.Heal()
		first.Wait()

		low, high := succeeds(tx.Get(lowKey()))(t), succeeds(tx.Get(highKey()))(t)
		if got := fmt.Sprintf("%s %s %s", missed.Bytes, low.Bytes, high.Bytes); got != "old first old" {
			t.Fatalf("the get and the transaction have seen: %s", got)
		}
		if err := tx.Commit(ctx); !errors.Is(err, client.ErrConflict) {
			t.Errorf("%v, want a conflict", err)
		}
	})
}

// A batch is acknowledged before its shards learn its version. So even in one shard, a later write can get a lower version.
func TestAReadOnlyCommitChecksTheOrderOfWritesInOneShard(t *testing.T) {
	for _, scans := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c, db := startSkewed(t, -maxSkew)
			other, first, second := []byte("y"), c.Client(t), c.Client(t)
			time.Sleep(time.Minute) // the nodes write nothing of their own any more
			succeeds(db.All().Put(t.Context(), other, []byte("old")))(t)
			finish := beginWithout(t, c, c.Nodes()[1], func() { succeeds(db.All().Put(t.Context(), lowKey(), []byte("old")))(t) })
			c.SetPeerLatency(10 * time.Millisecond)
			earlier := succeeds(first.All().Batch(t.Context(), client.NewBatch().Put(lowKey(), nil).Put(highKey(), nil)))(t)
			later := succeeds(second.All().Put(t.Context(), other, []byte("later")))(t)
			tx := finish()
			if version := tx.ReadVersion(); later > version || earlier <= version {
				t.Fatalf("the writes at %d and %d are not out of order around %d", earlier, later, version)
			}
			if scans {
				listRows(tx.Scan(succeeds(db.Range(other, nil))(t)))
			} else {
				succeeds(tx.MultiGet([][]byte{other, highKey()}))(t)
			}
			if err := tx.Commit(t.Context()); !errors.Is(err, client.ErrConflict) {
				t.Errorf("scans %t: %v, want a conflict", scans, err)
			}
		})
	}
}
