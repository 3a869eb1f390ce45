package client_test

import (
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// maxSkew is about the most by which a node's clock can be wrong before the node takes the time of the majority.
const maxSkew = clock.Precision * 9 / 10

func shiftClock(of int, by *atomic.Int64) clienttest.Option {
	return clienttest.WithNodeConfig(func(i int, cfg *node.Config) {
		if i == of {
			cfg.Clock = shiftedClock{cfg.Clock, by}
		}
	})
}

// startSkewed starts a cluster in which the leader of highKey has a clock that is ahead.
func startSkewed(t *testing.T, skew time.Duration) (*clienttest.Cluster, *client.DB) {
	var shifted atomic.Int64
	c := clienttest.Start(t, splitAt("m"), shiftClock(1, &shifted))
	c.TransferLeader(t, lowKey(), c.Nodes()[0])
	c.TransferLeader(t, highKey(), c.Nodes()[1])
	shifted.Store(int64(skew))
	return c, c.Client(t)
}

func TestOtherWritersFailNoReadOfARun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db := startSkewed(t, 0)
		for _, run := range []runner{db.View, db.Update} {
			var seen []uint64
			first := succeeds(raiseBoth(t, db)())(t)
			testutil.Must(t, run(t.Context(), func(tx *client.Txn) error {
				succeeds(tx.Get(lowKey()))(t)
				if seen == nil {
					succeeds(raiseBoth(t, db)())(t)
					time.Sleep(5 * time.Second)
				}
				seen = append(seen, succeeds(tx.Get(highKey()))(t).Version)
				return nil
			}))
			if seen[0] != first {
				t.Errorf("the first run has seen version %d, want %d", seen[0], first)
			}
		}
	})
}

func TestChangesOfOtherKeysRepeatNoUpdate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db := startSkewed(t, 0)
		others, runs := 0, 0
		defer keepWriting(t, time.Millisecond, func() (uint64, error) {
			others++
			return db.All().Batch(t.Context(), client.NewBatch().Put(fmt.Append(nil, "k", others, "x"), nil).Delete(fmt.Append(nil, "k", others-1, "x")))
		})()
		testutil.Must(t, db.Update(t.Context(), func(tx *client.Txn) error {
			runs++
			for i := range 50 {
				time.Sleep(10 * time.Millisecond)
				if _, err := tx.Get(fmt.Append(nil, "k", i)); !errors.Is(err, client.ErrNotFound) {
					return err
				}
				testutil.Must(t, tx.Put(fmt.Append(nil, "k", i), nil))
			}
			succeeds(db.All().Put(t.Context(), highKey(), []byte("new")))(t)
			if got := succeeds(tx.Get(highKey()))(t); string(got.Bytes) != "new" {
				t.Errorf("the version has not moved to a row that was changed before its first read: %+v", got)
			}
			return nil
		}))
		if runs != 1 {
			t.Errorf("%d runs", runs)
		}
	})
}

func TestReadVersionLiesBetweenEarlierAndLaterWrites(t *testing.T) {
	for _, skew := range []time.Duration{0, maxSkew, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			_, db := startSkewed(t, skew)
			for _, reads := range []bool{false, true} {
				earlier, own := succeeds(db.All().Put(t.Context(), highKey(), nil))(t), uint64(0)
				tx := succeeds(db.Begin(t.Context()))(t)
				version := tx.ReadVersion()
				if reads {
					succeeds(tx.Get(highKey()))(t)
				}
				tx.ReturnVersion(&own)
				testutil.Must(t, errors.Join(tx.Put(lowKey(), nil), tx.Commit(t.Context())))
				if version < earlier || own <= version || tx.ReadVersion() != version {
					t.Errorf("skew %s, reads %t: a write at %d, a transaction at %d, and its commit at %d", skew, reads, earlier, version, own)
				}
			}
		})
	}
}

func TestReadVersionFollowsTimeOnAnIdleCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db := startSkewed(t, 0)
		for range 3 {
			written := succeeds(raiseBoth(t, db)())(t)
			time.Sleep(15300 * time.Millisecond)
			testutil.Must(t, db.Read(t.Context(), func(tx *client.Txn) error {
				if behind := time.Since(time.UnixMilli(int64(tx.ReadVersion() >> 16))); behind < 0 || behind > time.Second+time.Millisecond {
					t.Errorf("the version is %s behind the clock", behind)
				}
				succeeds(raiseBoth(t, db)())(t)
				if got := succeeds(tx.Get(highKey()))(t); got.Version != written {
					t.Errorf("the row has version %d, want %d", got.Version, written)
				}
				return nil
			}))
		}
	})
}

func TestReadersDoNotSufferAfterClocksWereAhead(t *testing.T) {
	for _, wrong := range []int{1, 3} {
		synctest.Test(t, func(t *testing.T) {
			var shifted atomic.Int64
			c := clienttest.Start(t, splitAt("m"), clienttest.WithNodeConfig(func(i int, cfg *node.Config) {
				if i < wrong {
					cfg.Clock = shiftedClock{cfg.Clock, &shifted}
				}
			}))
			c.TransferLeader(t, lowKey(), c.Nodes()[0])
			c.TransferLeader(t, highKey(), c.Nodes()[1])
			db := c.Client(t)
			put := func(key []byte) uint64 { return succeeds(db.All().Put(t.Context(), key, nil))(t) }
			for _, by := range []time.Duration{time.Hour, time.Hour, 0, 0} {
				shifted.Store(int64(by))
				time.Sleep(time.Second)
				put(lowKey())
				testutil.Must(t, db.Read(t.Context(), func(tx *client.Txn) error { return second(tx.MultiGet([][]byte{lowKey()})) }))
			}
			if ahead := time.Until(time.UnixMilli(int64(put(lowKey()) >> 16))); (ahead > time.Minute) != (wrong == 3) {
				t.Errorf("%d clocks were wrong, and the versions are %s ahead", wrong, ahead)
			}
			for range 10 {
				time.Sleep(200 * time.Millisecond)
				want := []uint64{put(lowKey()), put(highKey())}
				tx := succeeds(db.Begin(t.Context()))(t)
				put(lowKey())
				put(highKey())
				got := succeeds(tx.MultiGet([][]byte{lowKey(), highKey()}))(t)
				if err := tx.Commit(t.Context()); wrong == 3 && (err != nil || got[0].Version != want[0] || got[1].Version != want[1]) {
					t.Errorf("the reader has seen %+v, want the versions %d: %v", got, want, err)
				}
			}
		})
	}
}

func TestTheFirstReaderAfterClocksWereAheadIsServed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var shifted atomic.Int64
		c := clienttest.Start(t, splitAt("m"), clienttest.WithNodeConfig(func(_ int, cfg *node.Config) {
			cfg.Clock = shiftedClock{cfg.Clock, &shifted}
		}))
		db := c.Client(t)
		for _, by := range []time.Duration{time.Hour, 0} {
			shifted.Store(int64(by))
			time.Sleep(time.Second)
			succeeds(db.All().Put(t.Context(), lowKey(), nil))(t)
		}
		for _, leader := range c.Nodes() {
			testutil.Must(t, db.Read(t.Context(), func(tx *client.Txn) error { return second(tx.MultiGet([][]byte{lowKey(), highKey()})) }))
			c.TransferLeader(t, lowKey(), leader)
			succeeds(db.All().Put(t.Context(), lowKey(), nil))(t)
		}
	})
}

func TestAConflictShowsOnlyAtTheCommit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db := startSkewed(t, 0)
		first := succeeds(raiseBoth(t, db)())(t)
		time.Sleep(time.Second)
		for _, writes := range []bool{false, true} {
			tx := succeeds(db.Begin(t.Context()))(t)
			next := succeeds(raiseBoth(t, db)())(t)
			values := append(succeeds(tx.MultiGet([][]byte{lowKey(), highKey()}))(t), succeeds(tx.Peek(lowKey()))(t)...)
			if slices.ContainsFunc(values, func(v client.Value) bool { return v.Version != first }) {
				t.Errorf("%+v, want version %d", values, first)
			}
			var want error
			first = next
			if writes {
				want = client.ErrConflict
				testutil.Must(t, tx.Put([]byte("b"), nil))
			}
			if err := tx.Commit(t.Context()); !errors.Is(err, want) {
				t.Errorf("writes %t: %v, want %v", writes, err, want)
			}
		}
	})
}

func TestAReadOnlyCommitRefusesALaterWriteWithoutAnEarlierOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, maxSkew)
		other := c.Client(t)
		time.Sleep(time.Minute) // the nodes write nothing of their own any more
		finish := beginWithout(t, c, c.Nodes()[0], func() { succeeds(db.All().Put(t.Context(), highKey(), []byte("old")))(t) })
		succeeds(db.All().Put(t.Context(), highKey(), []byte("earlier")))(t)
		succeeds(other.All().Put(t.Context(), lowKey(), []byte("later")))(t)
		tx := finish()
		if got := succeeds(tx.MultiGet([][]byte{lowKey(), highKey()}))(t); string(got[0].Bytes) != "later" || string(got[1].Bytes) != "old" {
			t.Fatalf("the clocks have not put the two writes out of order: %+v", got)
		}
		if err := tx.Commit(t.Context()); !errors.Is(err, client.ErrConflict) {
			t.Errorf("%v, want a conflict", err)
		}
	})
}

func TestGoroutinesAndClientsShareAVersion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, maxSkew)
		succeeds(raiseBoth(t, db)())(t)
		want := listRows(db.All().Scan(t.Context()))
		first := succeeds(db.Begin(t.Context()))(t)
		defer first.Rollback()
		succeeds(first.Get(lowKey()))(t)
		defer keepWriting(t, time.Second, raiseBoth(t, db))()
		time.Sleep(time.Minute)
		second := succeeds(c.Client(t).BeginAt(t.Context(), first.ReadVersion()))(t)
		readTogether := func(txs ...*client.Txn) {
			var wg sync.WaitGroup
			for i := range 8 {
				wg.Go(func() {
					_, err := txs[i%len(txs)].Get(highKey())
					if got := listRows(txs[i%len(txs)].Scan(db.All())); err != nil || (want != nil && !slices.Equal(got, want)) {
						t.Errorf("%q, want %q: %v", got, want, err)
					}
				})
			}
			wg.Wait()
		}
		readTogether(first.Txn, second.Txn)
		testutil.Must(t, second.Commit(t.Context()))
		want = nil
		testutil.Must(t, db.Update(t.Context(), func(tx *client.Txn) error { readTogether(tx); return nil }))
	})
}

func TestAVersionInTheFutureIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db := startSkewed(t, 0)
		before := succeeds(raiseBoth(t, db)())(t)
		future := before + before/10
		tx := succeeds(db.BeginAt(t.Context(), future))(t)
		defer tx.Rollback()
		time.Sleep(time.Second) // it renews
		if _, err := tx.MultiGet([][]byte{lowKey(), highKey()}); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("%v, want ErrInvalid", err)
		}
		if after := succeeds(raiseBoth(t, db)())(t); after >= future {
			t.Errorf("the read has pushed the versions to %d", after)
		}
	})
}

func TestAReaderOutlastsTheLossOfAnyNode(t *testing.T) {
	for i := range 3 {
		for _, restart := range []bool{false, true} {
			synctest.Test(t, func(t *testing.T) {
				c, db := startSkewed(t, 0)
				succeeds(raiseBoth(t, db)())(t)
				want := listRows(db.All().Scan(t.Context()))
				testutil.Must(t, db.Read(t.Context(), func(tx *client.Txn) error {
					succeeds(raiseBoth(t, db)())(t)
					c.Nodes()[i].Crash(t)
					if restart {
						c.Nodes()[i].Restart(t)
						c.TransferLeader(t, lowKey(), c.Nodes()[i])
					}
					if got := listRows(tx.Scan(db.All())); !slices.Equal(got, want) {
						t.Errorf("node %d, restart %t: %q, want %q", i, restart, got, want)
					}
					return nil
				}))
			})
		}
	}
}

func TestASilentNodeHardlyDelaysBegin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, 0)
		succeeds(db.Begin(t.Context()))(t).Rollback()
		c.Isolate(c.Nodes()[2])
		acknowledged, began := succeeds(raiseBoth(t, db)())(t), time.Now()
		for range 10 {
			tx := succeeds(db.Begin(t.Context()))(t)
			tx.Rollback()
			if tx.ReadVersion() < acknowledged {
				t.Errorf("version %d lacks the write at %d", tx.ReadVersion(), acknowledged)
			}
		}
		if took := time.Since(began); took > clock.Precision+50*time.Millisecond { // the first waits until the silent node's clock has passed its version
			t.Errorf("ten calls took %s", took)
		}
	})
}

func TestAnAbandonedTransactionKeepsNoHistory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1))
		db := c.Client(t)
		held := func() bool {
			succeeds(raiseBoth(t, db)())(t)
			time.Sleep(time.Minute)
			return clusterSum(t, c, "shardd_shard_old_row_bytes") > 0
		}
		tx := succeeds(db.Begin(t.Context()))(t)
		if !held() {
			t.Error("an open transaction has no history")
		}
		if _, err := tx.Get(lowKey()); !errors.Is(err, client.ErrNotFound) {
			t.Errorf("a read of a row that was written after Begin: %v", err)
		}
		for round := 0; held(); round++ { // a cleanup runs at some time after a collection
			runtime.GC()
			if round == 100 {
				t.Fatal("the history is still kept")
			}
		}
	})
}
