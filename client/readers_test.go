package client_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// The node has the default settings of a machine with 1 GiB. No two readers need the same rows, so together they keep 150 MB.
func TestAHundredReadersOutlastFiveMinutesOfOverwrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const batches, rowsPerBatch, rowBytes, history = 10, 32, 16 << 10, 32 << 20
		const pause = time.Second
		c := clienttest.Start(t, clienttest.WithNodes(1), clienttest.WithNodeConfig(func(_ int, cfg *node.Config) {
			cfg.Settings.MemoryBytes = 1 << 30
		}))
		db, ctx, value := c.Client(t), t.Context(), make([]byte, rowBytes)
		write := func(n int) {
			b := client.NewBatch()
			for i := range rowsPerBatch {
				b.Put(fmt.Appendf(nil, "%02d/%02d", n%batches, i), value)
			}
			succeeds(db.All().Batch(ctx, b))(t)
		}
		for n := range batches {
			write(n)
		}
		var readers []*client.Transaction
		var states [][]string
		for n := range int(5 * time.Minute / pause) {
			if n%3 == 0 {
				readers = append(readers, succeeds(db.Begin(ctx))(t))
				states = append(states, listRows(db.All().Scan(ctx, client.KeysOnly())))
			}
			write(n)
			time.Sleep(pause)
		}
		kept := clusterSum(t, c, "shardd_shard_old_row_bytes")
		if t.Logf("%d readers keep %.0f bytes of memory", len(readers), kept); kept > history/8 {
			t.Error("that is too much")
		}
		for i, tx := range readers {
			if got := listRows(tx.Scan(db.All(), client.KeysOnly())); !slices.Equal(got, states[i]) {
				t.Errorf("reader %d has %d rows, and ends with %q", i, len(got), got[len(got)-1])
			}
			tx.Rollback()
		}
		time.Sleep(time.Second)
		if n := clusterSum(t, c, "shardd_shard_readers"); n != 0 {
			t.Errorf("%.0f readers are left", n)
		}
	})
}

func runJob(t *testing.T, c *clienttest.Cluster, spec *pb.JobSpec) {
	t.Helper()
	awaitJob(t, c, succeeds(c.Admin().StartJob(t.Context(), spec, false))(t))
}

func awaitJob(t *testing.T, c *clienttest.Cluster, job *pb.Job) {
	t.Helper()
	for !admin.Ended(job) {
		time.Sleep(time.Second)
		job = succeeds(c.Admin().GetJob(t.Context(), job.JobId))(t)
	}
	if job.Error != "" {
		t.Fatalf("%s: %s", job.Spec.Kind, job.Error)
	}
}

// moveAway moves every replica of the first shard to a node that has none.
func moveAway(t *testing.T, c *clienttest.Cluster, db *client.DB) {
	shard := succeeds(db.All().Shards(t.Context()))(t)[0]
	free := slices.DeleteFunc(c.Nodes(), func(n *clienttest.Node) bool { return slices.Contains(shard.Nodes, n.ID()) })
	for i, from := range shard.Nodes {
		runJob(t, c, &pb.JobSpec{Kind: admin.KindMove, ShardId: shard.ID, FromNode: from, ToNode: free[i].ID()})
	}
	// The directory learns of a move from a later report.
	hasLeft := func(n uint64) bool { return slices.Contains(shard.Nodes, n) }
	for slices.ContainsFunc(succeeds(db.All().Shards(t.Context()))(t)[0].Nodes, hasLeft) {
		time.Sleep(100 * time.Millisecond)
	}
}

// decommissionAll decommissions the nodes of the first shard, and returns once that has left them.
func decommissionAll(t *testing.T, c *clienttest.Cluster, db *client.DB) (jobs []*pb.Job) {
	nodes := func() []uint64 { return succeeds(db.All().Shards(t.Context()))(t)[0].Nodes }
	for _, id := range nodes() {
		jobs = append(jobs, succeeds(c.Admin().Decommission(t.Context(), id, false))(t).Job)
		for slices.Contains(nodes(), id) {
			time.Sleep(time.Second)
		}
	}
	return jobs
}

func TestADecommissionWaitsForTheReadersThatBeganBeforeIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(6))
		db, ctx := c.Client(t), t.Context()
		succeeds(db.All().Put(ctx, lowKey(), []byte("old")))(t)
		tx := succeeds(db.Begin(ctx))(t)
		succeeds(db.All().Put(ctx, lowKey(), []byte("new")))(t)
		jobs := decommissionAll(t, c, db)
		time.Sleep(20 * time.Second)
		later := succeeds(db.Begin(ctx))(t)
		defer later.Rollback()
		for _, job := range jobs {
			if job = succeeds(c.Admin().GetJob(ctx, job.JobId))(t); admin.Ended(job) || !strings.Contains(job.String(), "1 open reader") {
				t.Errorf("the job does not wait: %s", job)
			}
		}
		if row, err := tx.Get(lowKey()); err != nil || string(row.Bytes) != "old" {
			t.Errorf("%q, %v", row.Bytes, err)
		}
		tx.Rollback()
		for _, job := range jobs {
			awaitJob(t, c, job)
		}
	})
}

// In such a cluster, only the nodes that have a shard when a reader begins hear of that reader.
func TestAReaderOutlastsAMoveInALargeCluster(t *testing.T) {
	if testing.Short() {
		t.Skip("33 nodes take minutes under the race detector; not with -short")
	}
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(33))
		db, kv, ctx := c.Client(t), unaryClient(t, c), t.Context()
		succeeds(db.All().Put(ctx, lowKey(), []byte("old")))(t)
		time.Sleep(10 * time.Second)
		tx, token := succeeds(db.Begin(ctx))(t), succeeds(kv.Begin(ctx, &pb.BeginRequest{}))(t).StateToken
		defer tx.Rollback()
		moveAway(t, c, db)
		for range 4 { // longer than one renewal lasts
			succeeds(db.All().Put(ctx, lowKey(), []byte("new")))(t)
			time.Sleep(20 * time.Second)
			got, err := kv.Get(ctx, &pb.GetRequest{Key: lowKey(), Read: &pb.ReadOptions{StateToken: token}})
			if err != nil || string(got.Value) != "old" {
				t.Fatalf("with the token: %v, %v", got, err)
			}
			if row, err := tx.Get(lowKey()); err != nil || string(row.Bytes) != "old" {
				t.Fatalf("%q, %v", row.Bytes, err)
			}
		}
	})
}

func TestNoRoutineCommandEndsAReader(t *testing.T) {
	for name, command := range map[string]func(*testing.T, *clienttest.Cluster, *client.DB){
		"reclaim": func(t *testing.T, c *clienttest.Cluster, _ *client.DB) {
			for _, n := range c.Nodes() {
				for st := succeeds(c.Admin().StartReclaim(t.Context(), n.ID()))(t); st.Step != "done"; time.Sleep(time.Second) {
					st = succeeds(c.Admin().ReclaimStatus(t.Context(), n.ID()))(t)
				}
			}
		},
		"move": moveAway,
		"move and back": func(t *testing.T, c *clienttest.Cluster, db *client.DB) {
			moveAway(t, c, db)
			moveAway(t, c, db)
		},
		"split and move": func(t *testing.T, c *clienttest.Cluster, db *client.DB) {
			c.Split(t, []byte("k5"))
			moveAway(t, c, db)
		},
		"verify and snapshot": func(t *testing.T, c *clienttest.Cluster, db *client.DB) {
			runJob(t, c, &pb.JobSpec{Kind: admin.KindVerify})
			testutil.Must(t, succeeds(db.Snapshot(t.Context()))(t).Close())
		},
	} {
		for _, writtenBefore := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s, written before: %t", name, writtenBefore), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := clienttest.Start(t, clienttest.WithNodes(6))
					db, ctx, round := c.Client(t), t.Context(), 0
					rewrite := func() {
						round++
						b := client.NewBatch().DeleteRange([]byte("k"), []byte("l"))
						for i := round; i < 10; i++ {
							b.Put(fmt.Append(nil, "k", i), fmt.Append(nil, round))
						}
						succeeds(db.All().Batch(ctx, b))(t)
						time.Sleep(20 * time.Second)
					}
					rewrite()
					want, tx := listRows(db.All().Scan(ctx)), succeeds(db.Begin(ctx))(t)
					defer tx.Rollback()
					if writtenBefore {
						rewrite()
					}
					command(t, c, db)
					rewrite()
					got, reversed := listRows(tx.Scan(db.All())), listRows(tx.Scan(db.All(), client.Reverse(), client.Limit(1)))
					if !slices.Equal(got, want) || !slices.Equal(reversed, want[len(want)-1:]) {
						t.Errorf("%q and %q, want %q", got, reversed, want)
					}
					if row, err := tx.Get([]byte("k1")); err != nil || string(row.Bytes) != "1" {
						t.Errorf("%q, %v", row.Bytes, err)
					}
				})
			})
		}
	}
}

// The reader begins while the two shards have no node in common, so no node has the old rows of both.
func TestAReaderOutlastsAMergeOfShardsOnDifferentNodes(t *testing.T) {
	for name, then := range map[string]func(*testing.T, *clienttest.Cluster, *client.DB){
		"merge":          func(*testing.T, *clienttest.Cluster, *client.DB) {},
		"merge and move": moveAway,
		"merge and decommission": func(t *testing.T, c *clienttest.Cluster, db *client.DB) {
			decommissionAll(t, c, db)
		},
	} {
		for _, writtenBefore := range []string{"", "a", "z", "az"} {
			t.Run(fmt.Sprintf("%s, written before: %q", name, writtenBefore), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := clienttest.Start(t, clienttest.WithNodes(6))
					db, ctx, round := c.Client(t), t.Context(), 0
					rewrite := func(prefixes string) {
						round++
						for _, p := range prefixes {
							b := client.NewBatch().DeleteRange([]byte{byte(p)}, []byte{byte(p + 1)})
							for i := round; i < 6; i++ {
								b.Put(fmt.Appendf(nil, "%c%d", p, i), fmt.Append(nil, round))
							}
							succeeds(db.All().Batch(ctx, b))(t)
						}
					}
					c.Split(t, []byte("m"))
					moveAway(t, c, db)
					rewrite("az")
					shards := succeeds(db.All().Shards(ctx))(t)
					if slices.ContainsFunc(shards[0].Nodes, func(n uint64) bool { return slices.Contains(shards[1].Nodes, n) }) {
						t.Fatalf("the shards share a node: %v", shards)
					}
					want, tx := listRows(db.All().Scan(ctx)), succeeds(db.Begin(ctx))(t)
					defer tx.Rollback()
					time.Sleep(time.Second)
					rewrite(writtenBefore)
					runJob(t, c, &pb.JobSpec{Kind: admin.KindMerge, ShardId: shards[0].ID, RightShardId: shards[1].ID})
					then(t, c, db)
					rewrite("az")
					time.Sleep(20 * time.Second)
					got, reversed := listRows(tx.Scan(db.All())), listRows(tx.Scan(db.All(), client.Reverse()))
					slices.Reverse(reversed)
					if !slices.Equal(got, want) || !slices.Equal(reversed, want) {
						t.Errorf("%q and %q, want %q", got, reversed, want)
					}
				})
			})
		}
	}
}

func TestALostReaderLearnsTheCause(t *testing.T) {
	for cause, c := range map[string]struct {
		happen func(*testing.T, *clienttest.Cluster)
		text   string // empty: the reader is not lost
	}{
		"a short silence": {func(_ *testing.T, c *clienttest.Cluster) {
			c.Isolate(c.Nodes()[0])
			time.Sleep(40 * time.Second)
			c.Heal()
		}, ""},
		"silence": {func(_ *testing.T, c *clienttest.Cluster) {
			c.Isolate(c.Nodes()[0])
			time.Sleep(2 * time.Minute)
			c.Heal()
		}, "not renewed in time"},
		"restart": {func(t *testing.T, c *clienttest.Cluster) {
			c.Nodes()[0].Stop(t)
			c.Nodes()[0].Restart(t)
		}, "have restarted"},
		"closed": {func(t *testing.T, c *clienttest.Cluster) {
			testutil.Must(t, c.Admin().CloseView(t.Context(), succeeds(c.Admin().ListViews(t.Context()))(t).Views[0].ViewId))
		}, "shardctl views close"},
	} {
		t.Run(cause, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster := clienttest.Start(t, clienttest.WithNodes(1))
				db := cluster.Client(t)
				succeeds(raiseBoth(t, db)())(t)
				tx := succeeds(db.Begin(t.Context()))(t)
				defer tx.Rollback()
				succeeds(raiseBoth(t, db)())(t)
				time.Sleep(20 * time.Second)
				c.happen(t, cluster)
				time.Sleep(20 * time.Second)
				_, err := tx.Get(lowKey())
				if c.text == "" {
					testutil.Must(t, err)
					return
				}
				if !errors.Is(err, client.ErrSnapshotLost) || !strings.Contains(err.Error(), c.text) {
					t.Errorf("%v, want %q", err, c.text)
				}
				if clusterSum(t, cluster, "shardd_shard_lost_reads_total") == 0 {
					t.Error("the loss is not counted")
				}
			})
		})
	}
}

func TestOpenTransactionsAreListedUntilTheyEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t)
		db, ctx := c.Client(t), t.Context()
		list := func() []*pb.ViewInfo {
			time.Sleep(time.Second)
			return succeeds(c.Admin().ListViews(ctx))(t).Views
		}
		old := succeeds(db.Begin(ctx))(t)
		succeeds(raiseBoth(t, db)())(t)
		time.Sleep(time.Minute)
		young := succeeds(db.Begin(ctx))(t)
		succeeds(db.Begin(ctx))(t).Rollback()
		open := list()
		if len(open) != 2 || open[0].ReadVersion != old.ReadVersion() || open[0].Owner == "" || open[0].AgeMs < 60_000 ||
			len(open[0].KeptBytes) != 3 || open[0].KeptBytes[1] == 0 {
			t.Fatalf("%v", open)
		}
		old.Rollback()
		if open := list(); len(open) != 1 || open[0].ReadVersion != young.ReadVersion() || clusterSum(t, c, "shardd_shard_readers") != 3 {
			t.Errorf("after a rollback: %v", open)
		}
		if err := c.Admin().CloseView(ctx, open[0].ViewId); err == nil {
			t.Error("a transaction that has ended was closed")
		}
		testutil.Must(t, db.Close())
		if open := list(); len(open) != 0 {
			t.Errorf("after the client has closed: %v", open)
		}
		young.Rollback()
	})
}
