package client_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/testutil"
)

// startForIntents is startTwoLeaders with ceilings that are ahead, so that reads log nothing.
func startForIntents(t *testing.T) (*clienttest.Cluster, *client.DB) {
	c, db := startTwoLeaders(t)
	testutil.Must(t, db.Read(t.Context(), func(tx *client.Txn) error {
		_, err := tx.MultiGet([][]byte{lowKey(), highKey()})
		return err
	}))
	time.Sleep(time.Second) // in virtual time, two heartbeats
	return c, db
}

// countHigh reads a row, an absent key and a range of the low shard, and appends a byte to highKey.
func countHigh(db *client.DB) func(*client.Txn) error {
	return func(tx *client.Txn) error {
		listRows(tx.Scan(db.Prefix(lowKey())))
		values, err := tx.MultiGet([][]byte{highKey(), lowKey(), []byte("b")})
		if err != nil {
			return err
		}
		return tx.Put(highKey(), fmt.Appendf(nil, "%s.", values[0].Bytes))
	}
}

func TestShardsThatAreOnlyReadLogNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startForIntents(t)
		const n = 20
		var others sync.WaitGroup
		defer others.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		others.Go(func() {
			for range db.All().Watch(ctx, client.FromNow()) {
			}
		})
		c.TransferLeader(t, highKey(), c.Nodes()[2]) // whichever node serves the watch, it follows one of the two shards
		defer keepWriting(t, 10*time.Millisecond, func() (uint64, error) {
			return 0, db.Read(t.Context(), func(tx *client.Txn) error { listRows(tx.Scan(db.All())); return nil })
		})()
		time.Sleep(time.Second)
		attempts := clusterSum(t, c, "shardd_txn_tries_total")
		entries := clusterSum(t, c, "shardd_shard_proposals_total")
		for range n {
			testutil.Must(t, db.Update(t.Context(), countHigh(db)))
		}
		attempts = clusterSum(t, c, "shardd_txn_tries_total") - attempts
		entries = clusterSum(t, c, "shardd_shard_proposals_total") - entries
		if attempts != 0 || entries > n+2 { // the meta shard may write too
			t.Errorf("%d transactions took %.0f two-phase commits and %.0f log entries", n, attempts, entries)
		}
		for _, key := range [][]byte{lowKey(), append(lowKey(), 'a'), []byte("b")} {
			tx := succeeds(db.Begin(t.Context()))(t)
			testutil.Must(t, countHigh(db)(tx.Txn))
			succeeds(db.All().Put(t.Context(), key, nil))(t)
			if err := tx.Commit(t.Context()); !errors.Is(err, client.ErrConflict) {
				t.Errorf("after a write of %q: %v", key, err)
			}
		}
	})
}

func TestIntentsAllowNoWriteSkew(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db := startForIntents(t)
		keys := [][]byte{lowKey(), highKey()}
		for round := range 12 {
			var errs [2]error
			var txs [2]*client.Transaction
			for i := range txs {
				txs[i] = succeeds(db.Begin(t.Context()))(t)
				succeeds(txs[i].Get(keys[1-i]))(t)
				txs[i].Put(keys[i], nil)
			}
			var wg sync.WaitGroup
			for i, tx := range txs {
				wg.Go(func() { errs[i] = tx.Commit(t.Context()) })
				time.Sleep(time.Duration(round) * peerLatency / 2)
			}
			wg.Wait()
			if (errs[0] == nil) == (errs[1] == nil) {
				t.Errorf("round %d: %v, want one conflict", round, errs)
			}
		}
	})
}

func TestACommitWithAnIntentHappensOnce(t *testing.T) {
	for name, fault := range map[string]func(*testing.T, *clienttest.Cluster){
		"lost responses":         func(_ *testing.T, c *clienttest.Cluster) { c.LoseAnswers(3) },
		"the writer crashes":     func(t *testing.T, c *clienttest.Cluster) { c.Nodes()[1].Crash(t) },
		"the writer is cut off":  func(_ *testing.T, c *clienttest.Cluster) { c.Partition(c.Nodes()[1]) },
		"the read shard crashes": func(t *testing.T, c *clienttest.Cluster) { c.Nodes()[0].Crash(t) },
		"a split":                func(t *testing.T, c *clienttest.Cluster) { c.Split(t, []byte("p")) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, db := startForIntents(t)
				const n = 10
				var wg sync.WaitGroup
				wg.Go(func() {
					for range n {
						if err := db.Update(within(t, time.Minute), countHigh(db)); err != nil {
							t.Error(err)
						}
					}
				})
				time.Sleep(time.Duration(rand.New(rand.NewPCG(uint64(seeds.One(t)), 0)).Int64N(int64(4 * batchTime))))
				fault(t, c)
				wg.Wait()
				if got := succeeds(db.All().Get(t.Context(), highKey()))(t).Bytes; len(got) != 1+n {
					t.Errorf("%d transactions have left %q", n, got)
				}
			})
		})
	}
}

func TestAWritePauseEndsTheIntentsOfItsShards(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startForIntents(t)
		before := clusterSum(t, c, "shardd_txn_tries_total")
		stop := keepWriting(t, 0, func() (uint64, error) { return 0, db.Update(t.Context(), countHigh(db)) })
		for range 3 {
			testutil.Must(t, succeeds(db.Snapshot(t.Context()))(t).Close())
		}
		stop()
		if clusterSum(t, c, "shardd_txn_tries_total") == before {
			t.Error("no transaction has had to use two-phase commit")
		}
		if clusterSum(t, c, "shardd_txn_fallbacks_total") == 0 {
			t.Error("no fallback was counted")
		}
	})
}
