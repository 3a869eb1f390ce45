package client_test

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
)

// No transaction starves, and those that add to one counter commit together, whoever sends them.

func TestConsumersOfOnePrefixTakeTurns(t *testing.T) {
	for name, tc := range map[string]struct {
		to     string
		checks bool // the consumer reads the key that it moves the job to
	}{
		"to a lower shard":              {"leased/", false},
		"to a higher shard":             {"working/", false},
		"within the shard":              {"running/", false},
		"to a lower key that they read": {"leased/", true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := clienttest.Start(t, splitAt("ready/", "working/"))
				db, jobs := c.Client(t), client.NewBatch()
				for i := range 64 {
					jobs.PutStamped([]byte("ready/"), fmt.Append(nil, i))
				}
				succeeds(db.All().Batch(t.Context(), jobs))(t)
				c.SetPeerLatency(time.Millisecond)
				var taken atomic.Int64
				most := make([]int, 16)
				var wg sync.WaitGroup
				for consumer := range most {
					wg.Go(func() {
						for found := true; found; {
							runs := 0
							err := db.Update(t.Context(), func(tx *client.Txn) error {
								runs, found = runs+1, false
								for row, err := range tx.Scan(db.Prefix([]byte("ready/")), client.Limit(1)) {
									to := append([]byte(tc.to), row.Value...)
									if found = true; tc.checks {
										_, _ = tx.Get(to)
									}
									return errors.Join(err, tx.Delete(row.Key), tx.Put(to, nil))
								}
								return nil
							})
							if most[consumer] = max(most[consumer], runs); err != nil {
								t.Error(err)
								return
							} else if found {
								taken.Add(1)
							}
						}
					})
				}
				wg.Wait()
				t.Logf("at most %d runs", slices.Max(most))
				if taken.Load() != 64 || slices.Max(most) > 6 {
					t.Errorf("they took %d of 64 jobs, in up to %v runs", taken.Load(), most)
				}
			})
		})
	}
}

func TestATransactionWhoseHotKeysChangeInEachRunCommits(t *testing.T) {
	const keys = 8
	key := func(shard string, i int) []byte { return fmt.Append(nil, shard, i%keys) }
	for name, write := range map[string]func(*client.DB, *testing.T, int) error{
		"against batches": func(db *client.DB, t *testing.T, i int) error {
			_, err := db.All().Batch(t.Context(), client.NewBatch().Put(key("a", i), nil).Put(key("z", i), nil))
			return err
		},
		"against locks": func(db *client.DB, t *testing.T, i int) error {
			return db.Update(t.Context(), func(tx *client.Txn) error {
				_, err := tx.Lock(key("a", i))
				time.Sleep(20 * time.Millisecond)
				_, _ = tx.Lock(key("z", i))
				return errors.Join(err, tx.Put(key("a", i), nil), tx.Put(key("z", i), nil))
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				_, db := startTwoLeaders(t)
				var done atomic.Bool
				var wg sync.WaitGroup
				for i := range keys {
					wg.Go(func() {
						for ; !done.Load(); time.Sleep(20 * time.Millisecond) {
							if err := write(db, t, i); err != nil {
								t.Error(err)
								return
							}
						}
					})
				}
				runs := 0
				err := db.Update(t.Context(), func(tx *client.Txn) error {
					runs++
					_, _ = tx.Count(db.Prefix(key("z", runs)))
					_, _ = tx.Get(key("z", runs+1))
					time.Sleep(150 * time.Millisecond)
					_, _ = tx.Get(key("a", runs))
					time.Sleep(150 * time.Millisecond)
					return tx.Put(key("a", runs), nil)
				})
				done.Store(true)
				wg.Wait()
				if err != nil || runs > 5 {
					t.Errorf("%v after %d runs", err, runs)
				}
			})
		})
	}
}

func addStep(key []byte) *pb.BatchStep {
	return &pb.BatchStep{Step: &pb.BatchStep_Modify{Modify: &pb.ModifyStep{Key: key, Operation: &pb.ModifyStep_Add{Add: 1}}}}
}

func TestEveryCallerJoinsGroups(t *testing.T) {
	type caller struct {
		*testing.T
		db    *client.DB
		unary pb.KVServiceClient
		key   []byte
	}
	for name, add := range map[string]func(caller) error{
		"a batch": func(c caller) error {
			_, err := c.db.All().Batch(c.Context(), client.NewBatch().Put(c.key, nil).Add(highKey(), 1))
			return err
		},
		"a transaction with a lock": func(c caller) error {
			return c.db.Update(c.Context(), func(tx *client.Txn) error {
				_, err := tx.Lock(c.key)
				return errors.Join(err, tx.Put(c.key, nil), tx.Add(highKey(), 1))
			})
		},
		"a request id, and a lock": func(c caller) error {
			locked, err := c.unary.Lock(c.Context(), &pb.LockRequest{Keys: [][]byte{c.key}})
			if err == nil {
				_, err = c.unary.Commit(c.Context(), &pb.CommitRequest{
					Claim: locked.Claim, ReadTokens: [][]byte{locked.ReadToken}, RequestId: string(c.key),
					Steps: append(claimOf(c.key, 0).Steps, addStep(highKey())),
				})
			}
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, db := startTwoLeaders(t)
				unary, before := unaryClient(t, c), clusterSum(t, c, "shardd_shard_proposals_total")
				const callers, each = 32, 3
				var wg sync.WaitGroup
				for i := range callers {
					wg.Go(func() {
						for j := range each {
							if err := add(caller{t, db, unary, fmt.Appendf(nil, "k%d/%d", i, j)}); err != nil {
								t.Error(err)
							}
						}
					})
				}
				wg.Wait()
				entries := (clusterSum(t, c, "shardd_shard_proposals_total") - before) / (callers * each)
				if sum := numberAt(t, db, highKey()); sum != callers*each || entries > 0.5 {
					t.Errorf("the counter is %d, want %d, and each addition took %.2f Raft entries", sum, callers*each, entries)
				}
				wantNoLocks(t, c)
			})
		})
	}
}

// The requests only add, so nothing but their ids keeps two copies out of one group.
func TestARepeatedMemberOfAGroupTakesEffectOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startTwoLeaders(t)
		unary := unaryClient(t, c)
		const requests = 12
		var versions [2 * requests]atomic.Uint64
		var wg sync.WaitGroup
		send := func(from, to int) {
			for id := from; id < to; id++ {
				wg.Go(func() {
					resp, err := unary.Batch(within(t, time.Minute), &pb.BatchRequest{
						Steps: []*pb.BatchStep{addStep(highKey()), addStep(fmt.Append(nil, "k", id))}, RequestId: fmt.Sprint(id),
					})
					if first := versions[id].Swap(resp.GetVersion()); err != nil || first != 0 && first != resp.Version {
						t.Errorf("request %d: %v, %v after version %d", id, resp, err, first)
					}
				})
			}
		}
		send(0, requests)
		wg.Wait()
		grouped := clusterSum(t, c, "shardd_txn_group_commits_total")

		send(requests, requests+1) // it takes the turn, so both copies of the others wait for one group
		time.Sleep(peerLatency + time.Millisecond)
		send(requests+1, 2*requests)
		send(requests+1, 2*requests)
		wg.Wait()

		c.Split(t, []byte("k5"))
		send(0, 2*requests)
		wg.Wait()
		if sum := numberAt(t, db, highKey()); sum != 2*requests || grouped < requests/2 {
			t.Errorf("the counter is %d, want %d; at first, %v have committed in groups", sum, 2*requests, grouped)
		}
	})
}
