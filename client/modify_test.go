package client_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// shiftedClock has its wall time set by a test.
type shiftedClock struct {
	clock.Clock
	by *atomic.Int64
}

func (c shiftedClock) Wall() time.Time { return c.Clock.Wall().Add(time.Duration(c.by.Load())) }

func succeeds[T any](v T, err error) func(testing.TB) T { return testutil.Result(v, err) }

func unaryClient(t *testing.T, c *clienttest.Cluster) pb.KVServiceClient {
	return pb.NewKVServiceClient(dialNode(t, c))
}

func dialNode(t *testing.T, c *clienttest.Cluster) *grpc.ClientConn {
	cc := succeeds(grpc.NewClient(c.Endpoints()[0], append(rpc.DialOptions(), grpc.WithContextDialer(c.Dial))...))(t)
	t.Cleanup(func() { _ = cc.Close() })
	return cc
}

// Keys from "m" on lie in a second shard.
func TestModifiedAndExpiringRows(t *testing.T) {
	t.Run("each add gets a sum of its own, also if it is sent again", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t, splitAt("m"))
			all, ctx := c.Client(t).All(), t.Context()
			c.LoseAnswers(2)
			sums := make([]int64, 64)
			var wg sync.WaitGroup
			for i := range sums {
				wg.Go(func() { sums[i], _ = all.Add(ctx, []byte("count"), 1) })
			}
			wg.Wait()
			if slices.Sort(sums); sums[0] != 1 || sums[63] != 64 || len(slices.Compact(sums)) != 64 {
				t.Errorf("sums %v", sums)
			}
		})
	})

	t.Run("a batch over shards names its failed step and value", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t, splitAt("m"))
			all, ctx := c.Client(t).All(), t.Context()
			for _, value := range []string{"text", strings.Repeat("large", 1000)} {
				version := succeeds(all.Put(ctx, []byte("name"), []byte(value)))(t)
				_, err := all.Batch(ctx, client.NewBatch().Add([]byte("b"), 1).PutIfGreater([]byte("name"), []byte("a")).ReturnValue())
				if e, ok := errors.AsType[*client.ConflictError](err); !ok || e.Step != 1 || string(e.Value.Bytes) != value || e.Value.Version != version {
					t.Errorf("%v", err)
				}
			}
			_, err := all.Batch(ctx, client.NewBatch().Add([]byte("b"), 1).Add([]byte("name"), 1))
			if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), `key "name": the value is not a whole number`) {
				t.Errorf("%v", err)
			}
			succeeds(all.Batch(ctx, client.NewBatch().Add([]byte("b"), 5).Append([]byte("name"), []byte("!"))))(t)
			if n := succeeds(all.Max(ctx, []byte("b"), 2))(t); n != 5 {
				t.Errorf("b is %d", n)
			}
		})
	})

	t.Run("the unary API", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t, splitAt("m"))
			unary, ctx := unaryClient(t, c), t.Context()
			step := &pb.ModifyStep{Key: []byte("u"), TtlMs: 86_400_000, Operation: &pb.ModifyStep_Add{Add: -4}}
			req := &pb.BatchRequest{Steps: []*pb.BatchStep{{Step: &pb.BatchStep_Modify{Modify: step}}}, ReturnValue: true}
			sum := succeeds(unary.Batch(ctx, req))(t).Number
			got := succeeds(unary.Get(ctx, &pb.GetRequest{Key: step.Key, Read: &pb.ReadOptions{WithExpiry: true}}))(t)
			if sum != -4 || string(got.Value) != "-4" || time.Until(time.UnixMilli(got.ExpiresUnixMs)).Round(time.Hour) != 24*time.Hour {
				t.Errorf("sum %d, then %v", sum, got)
			}
			step.Operation = &pb.ModifyStep_PutIfGreater{}
			_, err := unary.Batch(ctx, req)
			if d := status.Convert(err).Details(); len(d) != 2 || string(d[1].(*pb.Row).Value) != "-4" {
				t.Errorf("%v with %v", err, d)
			}
		})
	})

	t.Run("rows that nobody reads are swept on all replicas", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t, splitAt("m"))
			all, ctx := c.Client(t).All(), t.Context()
			succeeds(all.Batch(ctx, client.NewBatch().PutWith([]byte("a"), nil, client.TTL(time.Millisecond)).
				PutWith([]byte("z"), nil, client.ExpireAt(time.Unix(1, 0)))))(t)
			for _, n := range c.Nodes() {
				testutil.Poll{Limit: time.Minute, Every: 200 * time.Millisecond}.Until(t, "both rows are removed", func() bool {
					return testutil.Metric(t, n.Metrics(), "shardd_expired_rows_total") == 2
				})
			}
		})
	})

	t.Run("the space of expired rows returns by itself", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t, clienttest.WithNodes(1), clienttest.WithNodeConfig(func(_ int, cfg *node.Config) {
				cfg.Settings.MemTableBytes = 1 << 20
			}))
			all, value := c.Client(t).All(), make([]byte, 12<<10)
			for i := range 400 {
				_, _ = rand.NewChaCha8([32]byte{byte(i), byte(i >> 8)}).Read(value) // never fails
				succeeds(all.PutWith(t.Context(), fmt.Appendf(nil, "%03d", i), value, client.TTL(10*time.Second)))(t)
			}
			onDisk := func() float64 { return testutil.Metric(t, c.Nodes()[0].Metrics(), "shardd_engine_blob_bytes") }
			poll := testutil.Poll{Limit: time.Minute, Every: time.Second}
			poll.Until(t, "most values are in files", func() bool { return onDisk() > 3<<20 })
			poll.Until(t, "their space is back", func() bool { return onDisk() < 3<<20/20 })
		})
	})

	t.Run("what a reader has found expired does not come back with the clock", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			var shifted atomic.Int64
			c := clienttest.Start(t, splitAt("m"), clienttest.WithNodeConfig(func(_ int, cfg *node.Config) {
				cfg.Clock = shiftedClock{cfg.Clock, &shifted}
			}))
			db, ctx := c.Client(t), t.Context()
			all, unary := db.All(), unaryClient(t, c)
			count := func(opts ...client.ScanOption) (n int) {
				for row, err := range db.Prefix([]byte("scan/")).Scan(ctx, append(opts, client.WithExpiry())...) {
					if n++; err != nil || row.Expires.IsZero() != (string(row.Key) == "scan/last") {
						t.Fatalf("%+v: %v", row, err)
					}
				}
				return n
			}
			ttl, b := client.TTL(10*time.Minute), client.NewBatch().Put([]byte("scan/last"), nil)
			for i := range 100 {
				b.PutWith(fmt.Appendf(nil, "scan/%02000d", i), nil, ttl) // more than one Expire takes
			}
			readers := map[string]func(key []byte) error{
				"get":      func(k []byte) error { _, err := all.Get(ctx, k); return err },
				"follower": func(k []byte) error { _, err := all.Get(ctx, k, client.AtFollower()); return err },
				"touch":    func(k []byte) error { _, err := all.Touch(ctx, k, time.Hour); return err },
				"txn": func(k []byte) error {
					return db.View(ctx, func(tx *client.Txn) error { _, err := tx.Get(k); return err })
				},
				"unary": func(k []byte) error {
					if len(succeeds(unary.MultiGet(ctx, &pb.MultiGetRequest{Keys: [][]byte{k}}))(t).Rows) == 0 {
						return client.ErrNotFound
					}
					return nil
				},
			}
			for key := range readers {
				b.PutWith([]byte(key), nil, ttl)
			}
			if succeeds(all.Batch(ctx, b))(t); count() != 101 {
				t.Fatal("rows have gone early")
			}
			for _, shift := range []time.Duration{11 * time.Minute, 0} {
				shifted.Store(int64(shift))
				time.Sleep(time.Second) // the nodes compare their clocks before they believe a jump
				for key, read := range readers {
					if err := read([]byte(key)); !errors.Is(err, client.ErrNotFound) {
						t.Errorf("%s at %s: %v", key, shift, err)
					}
				}
				if n := count(client.Limit(2)); n != 1 {
					t.Errorf("%d rows at %s", n, shift)
				}
			}
		})
	})
}
