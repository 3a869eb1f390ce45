package client_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

type runner func(context.Context, func(*client.Txn) error) error

// keepWriting calls write at intervals until stop is called, which returns the longest time of a call.
func keepWriting(t *testing.T, pause time.Duration, write func() (uint64, error)) (stop func() time.Duration) {
	var done atomic.Bool
	var longest time.Duration
	var wg sync.WaitGroup
	wg.Go(func() {
		for ; !done.Load(); time.Sleep(pause) {
			began := time.Now()
			if _, err := write(); err != nil {
				t.Error(err)
			}
			longest = max(longest, time.Since(began))
		}
	})
	return func() time.Duration {
		done.Store(true)
		wg.Wait()
		return longest
	}
}

func raiseBoth(t *testing.T, db *client.DB) func() (uint64, error) {
	return func() (uint64, error) {
		return db.All().Batch(t.Context(), client.NewBatch().Add(lowKey(), 1).Add(highKey(), 1))
	}
}

// compareBoth returns a function that reads both keys of raiseBoth with a pause in between.
func compareBoth(t *testing.T, pause time.Duration, since uint64, runs *int) func(*client.Txn) error {
	return func(tx *client.Txn) error {
		*runs++
		low, err := tx.Get(lowKey())
		if err != nil {
			return err
		}
		time.Sleep(pause)
		high, err := tx.Get(highKey())
		if err == nil && (low.Version != high.Version || low.Version < since || tx.ReadVersion() < low.Version) {
			t.Errorf("a run at %d after version %d has seen %+v and %+v", tx.ReadVersion(), since, low, high)
		}
		return err
	}
}

func TestEveryRunSeesOneState(t *testing.T) {
	for _, skew := range []time.Duration{0, maxSkew, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			_, db := startSkewed(t, skew)
			for i, run := range []runner{db.Read, db.View, db.Update} {
				since, runs := succeeds(raiseBoth(t, db)())(t), 0
				stop := keepWriting(t, 5*time.Millisecond, raiseBoth(t, db))
				err := run(t.Context(), compareBoth(t, 300*time.Millisecond, since, &runs))
				if longest := stop(); err != nil || runs > i+1 || longest > 100*time.Millisecond {
					t.Errorf("skew %s: %d runs, want at most %d, and a write took %s: %v", skew, runs, i+1, longest, err)
				}
			}
		})
	}
}

func TestAWriterThatLosesAtItsReadsGetsItsTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m"))
		db, runs := c.Client(t), 0
		read := compareBoth(t, 20*time.Millisecond, succeeds(raiseBoth(t, db)())(t), &runs)
		defer keepWriting(t, 0, raiseBoth(t, db))()
		err := db.Update(t.Context(), func(tx *client.Txn) error { return errors.Join(read(tx), tx.Put([]byte("b"), nil)) })
		if _, absent := db.All().Get(t.Context(), []byte("b")); err != nil || absent != nil || runs > 4 {
			t.Errorf("%d runs: %v, %v", runs, err, absent)
		}
	})
}

func TestAViewNeedsNoShardThatItDoesNotRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m", "zz", "zzz"))
		db, runs := c.Client(t), 0
		since := succeeds(raiseBoth(t, db)())(t)
		succeeds(unaryClient(t, c).Claim(t.Context(), claimOf([]byte("zzz"), 5*time.Second)))(t)
		var stuck sync.WaitGroup
		defer stuck.Wait()
		stuck.Go(func() { // its size lets it keep a lock for seconds, and so a probe of its first shard gets no response
			b := client.NewBatch().Put([]byte("zzz"), nil)
			for i := range 3 {
				b.Put(fmt.Append(nil, "zz", i), make([]byte, 1<<20))
			}
			_, _ = db.All().Batch(t.Context(), b)
		})
		time.Sleep(100 * time.Millisecond)
		defer keepWriting(t, 5*time.Millisecond, raiseBoth(t, db))()
		err := db.View(within(t, 200*time.Millisecond), func(tx *client.Txn) error {
			listRows(tx.Scan(db.All(), client.Limit(1)))
			return compareBoth(t, 20*time.Millisecond, since, &runs)(tx)
		})
		if err != nil || runs != 2 {
			t.Errorf("%d runs: %v", runs, err)
		}
	})
}

func TestAViewOfManyShardsRunsTwiceWhateverItReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var splits []string
		for i := range 300 {
			splits = append(splits, fmt.Sprintf("m%03d", i))
		}
		db, runs := clienttest.Start(t, clienttest.WithNodes(1), splitAt(splits...)).Client(t), 0
		read := compareBoth(t, 20*time.Millisecond, succeeds(raiseBoth(t, db)())(t), &runs)
		defer keepWriting(t, 5*time.Millisecond, raiseBoth(t, db))()
		err := db.View(t.Context(), func(tx *client.Txn) error {
			listRows(tx.Scan(db.Prefix([]byte(splits[runs*70%len(splits)]))))
			return read(tx)
		})
		if err != nil || runs != 2 {
			t.Errorf("%d runs: %v", runs, err)
		}
	})
}

func TestAFunctionNeedNotExpectToLoseItsHistory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m"))
		db := c.Client(t)
		succeeds(raiseBoth(t, db)())(t)
		for name, mishandle := range map[string]func(*client.Txn, error) error{
			"swallows": func(tx *client.Txn, _ error) error { _ = tx.Put([]byte("wrong"), nil); return nil },
			"flattens": func(_ *client.Txn, err error) error { return errors.New(err.Error()) },
			"maps":     func(*client.Txn, error) error { return client.ErrNotFound },
			"panics":   func(_ *client.Txn, err error) error { panic(err) },
			"loops": func(tx *client.Txn, err error) error {
				for !errors.Is(err, client.ErrNotFound) {
					_, err = tx.Get([]byte("free"))
				}
				return nil
			},
		} {
			for _, run := range []runner{db.View, db.Update} {
				var seen []error
				err := run(t.Context(), func(tx *client.Txn) error {
					succeeds(tx.Get(lowKey()))(t)
					if len(seen) == 0 {
						succeeds(raiseBoth(t, db)())(t)
						c.Nodes()[0].Stop(t)
						c.Nodes()[0].Restart(t)
					}
					_, err := tx.Get(highKey())
					seen = append(seen, err)
					if err != nil {
						return mishandle(tx, err)
					}
					return nil
				})
				if err != nil || len(seen) != 2 || !errors.Is(seen[0], client.ErrSnapshotLost) {
					t.Errorf("a function that %s has seen %v, and its caller %v", name, seen, err)
				}
			}
		}
		if _, err := db.All().Get(t.Context(), []byte("wrong")); !errors.Is(err, client.ErrNotFound) {
			t.Errorf("a discarded run has written: %v", err)
		}
		defer func() {
			if recover() == nil {
				t.Error("the panic of a run without a conflict is lost")
			}
		}()
		_ = db.View(t.Context(), func(*client.Txn) error { panic("a bug") })
	})
}

func TestRowsThatAScanHasFetchedAheadCauseNoConflict(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, ctx := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m")).Client(t), t.Context()
		for want, opts := range map[string][]client.ScanOption{"1": nil, "3": {client.Reverse()}} {
			for _, n := range []string{"1", "2", "3"} {
				succeeds(db.All().Put(ctx, []byte("k"+n), []byte(n)))(t)
			}
			got := ""
			err := db.Update(ctx, func(tx *client.Txn) error {
				for row := range tx.Scan(db.Prefix([]byte("k")), opts...) {
					succeeds(db.All().Put(ctx, []byte("k2"), []byte("x")))(t)
					got += string(row.Value)
					break
				}
				return tx.Put(highKey(), nil)
			})
			if err != nil || got != want {
				t.Errorf("the runs have taken %q, want %q: %v", got, want, err)
			}
		}
	})
}

func TestAReadOutlastsMoreWritesThanFitInMemory(t *testing.T) {
	for diskLimit, want := range map[uint64]error{0: nil, 1: client.ErrSnapshotLost} {
		synctest.Test(t, func(t *testing.T) {
			const memory = 2 << 20 // for old rows
			c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("k5"), clienttest.WithNodeConfig(func(_ int, cfg *node.Config) {
				cfg.Settings.MemoryBytes, cfg.Settings.ViewDiskBytes = 256<<20, diskLimit
			}))
			db, ctx, noise := c.Client(t), t.Context(), rand.NewChaCha8([32]byte{})
			rewrite := func() {
				value := make([]byte, 64<<10)
				for i := range 2 * memory / len(value) {
					noise.Read(value)
					succeeds(db.All().Put(ctx, fmt.Append(nil, "k", i), value))(t)
				}
			}
			rewrite()
			rows, row := listRows(db.All().Scan(ctx)), succeeds(db.All().Get(ctx, []byte("k60")))(t)
			err := db.Read(ctx, func(tx *client.Txn) error {
				for range 12 {
					testutil.Must(t, db.Read(ctx, func(*client.Txn) error { return nil })) // other readers come and go
					rewrite()
					if used := clusterSum(t, c, "shardd_shard_old_row_bytes"); used > memory {
						t.Errorf("old rows take %.0f bytes", used)
					}
					time.Sleep(10 * time.Second)
				}
				succeeds(db.All().Batch(ctx, client.NewBatch().DeleteRange(lowKey(), highKey())))(t)
				got, err := tx.Get([]byte("k60"))
				if err == nil && (!bytes.Equal(got.Bytes, row.Bytes) || !slices.Equal(listRows(tx.Scan(db.All())), rows)) {
					t.Error("the rows have changed")
				}
				return err
			})
			if !errors.Is(err, want) || err != nil && !strings.Contains(err.Error(), "view-disk-limit") {
				t.Errorf("with a view-disk-limit of %d: %v, want %v", diskLimit, err, want)
			}
		})
	}
}

func TestViewsLeaveSnapshotsForBackups(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m"))
		db := c.Client(t)
		since := succeeds(raiseBoth(t, db)())(t)
		stop := keepWriting(t, 0, raiseBoth(t, db))
		var wg sync.WaitGroup
		for range 100 {
			wg.Go(func() {
				runs := 0
				if err := db.View(t.Context(), compareBoth(t, 50*time.Millisecond, since, &runs)); err != nil || runs > 2 {
					t.Errorf("%d runs: %v", runs, err)
				}
			})
		}
		wg.Wait()
		stop()
		views := pb.NewViewServiceClient(dialNode(t, c))
		for err := error(nil); err == nil; { // as the Views of many clients would
			_, err = views.OpenView(t.Context(), &pb.OpenViewRequest{Narrow: true})
		}
		succeeds(db.Snapshot(t.Context()))(t)
	})
}

func TestAViewSharesNoStateThatIsOlderThanItsCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m"))
		var snapshots atomic.Int32
		taken := make(chan struct{})
		db := c.Client(t, client.WithHooks(client.Hooks{Done: func(_ context.Context, r client.OpResult) {
			if r.Op == "snapshot" && snapshots.Add(1) == 1 {
				close(taken)
				time.Sleep(time.Second) // the other Views find this opening in flight
			}
		}}))
		view := func() {
			runs := 0
			read := compareBoth(t, 50*time.Millisecond, succeeds(raiseBoth(t, db)())(t), &runs)
			if err := db.View(t.Context(), read); err != nil || runs != 2 {
				t.Errorf("%d runs: %v", runs, err)
			}
		}
		defer keepWriting(t, 5*time.Millisecond, raiseBoth(t, db))()
		var wg sync.WaitGroup
		wg.Go(view)
		<-taken
		for range 10 {
			wg.Go(view)
		}
		wg.Wait()
	})
}

func listRows(rows iter.Seq2[client.Row, error]) (out []string) {
	for row, err := range rows {
		out = append(out, fmt.Sprintf("%s %s %d %v", row.Key, row.Value, row.Version, err))
	}
	return out
}

func TestAReadOutlastsChangesSplitsMergesAndElections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, splitAt("k30"))
		db, ctx, rnd := c.Client(t), t.Context(), rand.New(rand.NewPCG(uint64(seeds.One(t)), 0))
		key := func(i int) []byte { return fmt.Appendf(nil, "k%02d", i) }
		change := func() {
			b, from := client.NewBatch(), rnd.IntN(90)
			for range 20 {
				b.Put(key(rnd.IntN(100)), fmt.Append(nil, rnd.Int()))
			}
			b.PutWith(key(rnd.IntN(100)), nil, client.TTL(20*time.Second)).Delete(key(rnd.IntN(100)))
			succeeds(db.All().Batch(ctx, b.DeleteRange(key(from), key(from+9))))(t)
		}
		change()
		change()
		want := succeeds(db.Snapshot(ctx))(t)
		err := db.Read(ctx, func(tx *client.Txn) error {
			for round := range 12 {
				change()
				switch round {
				case 2:
					c.Split(t, key(60))
				case 4, 5, 6:
					c.TransferLeader(t, key(70), c.Nodes()[round%3])
				case 8:
					shards := succeeds(db.All().Shards(ctx))(t)
					succeeds(c.Admin().StartJob(ctx, &pb.JobSpec{Kind: admin.KindMerge, ShardId: shards[0].ID}, false))(t)
				}
				time.Sleep(10 * time.Second)
				part := succeeds(db.Range(key(rnd.IntN(40)), key(50+rnd.IntN(50))))(t)
				for _, opts := range [][]client.ScanOption{nil, {client.Reverse()}, {client.Limit(7)}, {client.Reverse(), client.Limit(1), client.KeysOnly()}} {
					if got, want := listRows(tx.Scan(part, opts...)), listRows(want.Scan(ctx, part, opts...)); !slices.Equal(got, want) {
						return fmt.Errorf("round %d: %q, want %q", round, got, want)
					}
				}
				keys := [][]byte{key(rnd.IntN(100)), key(rnd.IntN(100)), key(rnd.IntN(100))}
				if got, want := fmt.Sprint(tx.MultiGet(keys)), fmt.Sprint(want.MultiGet(ctx, keys)); got != want {
					return fmt.Errorf("round %d: %s, want %s", round, got, want)
				}
			}
			return nil
		})
		time.Sleep(12 * time.Second)
		shards := len(succeeds(db.All().Shards(ctx))(t))
		if kept := clusterSum(t, c, "shardd_shard_old_row_bytes"); err != nil || kept != 0 || shards != 2 {
			t.Errorf("%v; %d shards still keep %.0f bytes", err, shards, kept)
		}
	})
}

func TestAReadWithoutItsHistoryReturnsNoNewerRow(t *testing.T) {
	for _, change := range []*client.Batch{client.NewBatch().Put(lowKey(), nil), client.NewBatch().Delete(lowKey())} {
		for _, scan := range []bool{false, true} {
			synctest.Test(t, func(t *testing.T) {
				c := clienttest.Start(t, clienttest.WithNodes(1))
				db := c.Client(t)
				succeeds(raiseBoth(t, db)())(t)
				err := db.Read(t.Context(), func(tx *client.Txn) error {
					succeeds(db.All().Batch(t.Context(), change))(t)
					c.Nodes()[0].Stop(t)
					c.Nodes()[0].Restart(t)
					succeeds(tx.Get(highKey()))(t)
					if scan {
						listRows(tx.Scan(db.All()))
					} else {
						_, _ = tx.Get(lowKey())
					}
					return nil
				})
				if !errors.Is(err, client.ErrSnapshotLost) {
					t.Errorf("scan %t: %v", scan, err)
				}
			})
		}
	}
}

func TestAReadSkipsMoreNewRowsThanAPageVisits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := clienttest.Start(t, clienttest.WithNodes(1)).Client(t)
		succeeds(raiseBoth(t, db)())(t)
		many := client.NewBatch().Delete(lowKey()).Delete(highKey())
		for i := range 40_000 {
			many.Put(fmt.Append(nil, "k", i), nil)
		}
		err := db.Read(t.Context(), func(tx *client.Txn) error {
			succeeds(db.All().Batch(t.Context(), many))(t)
			if up, down := listRows(tx.Scan(db.All())), listRows(tx.Scan(db.All(), client.Reverse())); len(up) != 2 || len(down) != 2 {
				t.Errorf("%d rows, and %d in reverse", len(up), len(down))
			}
			return nil
		})
		rows := 0 // an Update that writes nothing may scan them all
		err = errors.Join(err, db.Update(t.Context(), func(tx *client.Txn) error {
			rows += len(listRows(tx.Scan(db.All())))
			return nil
		}))
		if err != nil || rows != 40_000 {
			t.Errorf("%d rows: %v", rows, err)
		}
	})
}

func testBeginCommitAndRollback(t *testing.T, c txnCase) {
	ctx := t.Context()
	begin := func() *client.Transaction { return succeeds(c.Begin(ctx))(t) }
	c.put(t, "a")
	winner, loser, peeker, dropped := begin(), begin(), begin(), begin()
	succeeds(winner.Get(c.key("a")))(t)
	succeeds(loser.Get(c.key("a")))(t)
	for _, tx := range []*client.Transaction{winner, loser, peeker, dropped} {
		tx.AddBinary(c.key("z"), -1)
		tx.Put(c.key("b"), nil)
	}
	if rows, own := listRows(peeker.PeekScan(c.Range)), succeeds(peeker.Peek(c.key("a"), c.key("b")))(t); len(rows) != 3 || !own[1].Exists() {
		t.Errorf("peeked at %q and %+v", rows, own)
	}
	var version uint64
	winner.PutWith(c.key("a"), nil, client.ReturnVersion(&version))
	dropped.Rollback()
	for i, want := range []error{nil, client.ErrConflict, nil, client.ErrInvalid, client.ErrInvalid} {
		if err := []*client.Transaction{winner, loser, peeker, dropped, winner}[i].Commit(ctx); !errors.Is(err, want) {
			t.Errorf("commit %d: %v, want %v", i, err, want)
		}
	}
	sum := int64(binary.LittleEndian.Uint64(succeeds(c.Get(ctx, c.key("z")))(t).Bytes))
	if read := winner.ReadVersion(); sum != -2 || read == 0 || read >= version {
		t.Errorf("the counter is %d, and the winner has read at %d and written at %d", sum, read, version)
	}
	if err := c.Update(ctx, func(tx *client.Txn) error { return tx.AddBinary(c.key("a"), 1) }); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("an addition to an empty value: %v", err)
	}
}

func TestTheSmallestNodesTakeATransactionOfTenMegabytes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, splitAt("m"), clienttest.WithNodeConfig(func(_ int, cfg *node.Config) { cfg.Settings.MemoryBytes = 256 << 20 }))
		db := c.Client(t)
		mirror := succeeds(db.Prefix([]byte("k")).Mirror(t.Context()))(t)
		defer mirror.Close()
		for _, last := range [][]byte{lowKey(), highKey()} {
			value := bytes.Repeat(last, 100_000)
			var version uint64
			err := db.Update(t.Context(), func(tx *client.Txn) error {
				for i := range 100 {
					tx.Put(fmt.Append(nil, "k", i), value)
				}
				return tx.PutWith(last, nil, client.ReturnVersion(&version))
			})
			if err != nil {
				t.Fatal(err)
			}
			if err := mirror.Wait(within(t, time.Minute), []byte("k99"), version); err != nil {
				t.Error(err)
			}
			c.Nodes()[0].Crash(t)
			c.Nodes()[0].Restart(t)
			c.TransferLeader(t, lowKey(), c.Nodes()[0])
			if got := succeeds(db.All().Get(t.Context(), []byte("k99")))(t); !bytes.Equal(got.Bytes, value) {
				t.Errorf("the row has %.8q", got.Bytes)
			}
		}
	})
}

func TestAdditionsToOneCounterShareTheirCommits(t *testing.T) {
	for name, fault := range map[string]func(*testing.T, *clienttest.Cluster){
		"no fault":                nil,
		"lost responses":          func(_ *testing.T, c *clienttest.Cluster) { c.LoseAnswers(5) },
		"a split":                 func(t *testing.T, c *clienttest.Cluster) { c.Split(t, []byte("k2")) },
		"the coordinator crashes": func(t *testing.T, c *clienttest.Cluster) { c.Nodes()[1].Crash(t) },
		"a participant crashes":   func(t *testing.T, c *clienttest.Cluster) { c.Nodes()[0].Crash(t) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, db := startTwoLeaders(t)
				succeeds(db.All().Put(t.Context(), []byte("text"), []byte("x")))(t)
				const callers, each = 32, 6
				began := time.Now()
				var wg sync.WaitGroup
				for caller := range callers {
					wg.Go(func() {
						for i := range each {
							key, want := strconv.AppendInt([]byte("k"), int64(caller), 10), error(nil)
							if caller == 7 && i == 1 {
								want = client.ErrInvalid
							}
							err := db.Update(within(t, time.Minute), func(tx *client.Txn) error {
								tx.Add(highKey(), 1)
								if want != nil {
									tx.Max([]byte("text"), 1)
								}
								return tx.Put(key, nil)
							})
							if !errors.Is(err, want) {
								t.Errorf("%v, want %v", err, want)
							}
						}
					})
				}
				if fault != nil {
					time.Sleep(batchTime + time.Duration(rand.New(rand.NewPCG(uint64(seeds.One(t)), 0)).Int64N(int64(4*batchTime))))
					fault(t, c)
				}
				wg.Wait()
				if took := time.Since(began); fault == nil && took > 4*each*batchTime {
					t.Errorf("a transaction took %s, and takes %s alone", took/each, batchTime)
				}
				if got := numberAt(t, db, highKey()); got != callers*each-1 {
					t.Errorf("the counter is %d, want %d", got, callers*each-1)
				}
			})
		})
	}
}

func TestAdditionsThatReturnTheirVersionsDoNotShareThem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db := startTwoLeaders(t)
		versions := make([]uint64, 16)
		var wg sync.WaitGroup
		for i := range versions {
			wg.Go(func() {
				ctx, key := within(t, time.Minute), strconv.AppendInt([]byte("k"), int64(i), 10)
				var err error
				if i%2 == 0 {
					versions[i], err = db.All().Batch(ctx, client.NewBatch().Add(highKey(), 1, client.ReturnVersion(new(uint64))).Put(key, nil))
				} else {
					err = db.Update(ctx, func(tx *client.Txn) error {
						return errors.Join(tx.Add(highKey(), 1, client.ReturnVersion(&versions[i])), tx.Put(key, nil))
					})
				}
				if err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		if distinct := slices.Compact(slices.Sorted(slices.Values(versions))); len(distinct) < len(versions) {
			t.Errorf("%d writes of one key have %d versions", len(versions), len(distinct))
		}
	})
}
