package client_test

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/testcluster"
)

func TestEveryWayToAskForLowPriorityMakesWritesYield(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithSplits([]byte("m")))
		db, a, z, value := c.Client(t), []byte("a"), []byte("z"), make([]byte, 32<<10)
		header := func(ctx context.Context, priority string) context.Context {
			return metadata.AppendToOutgoingContext(ctx, "shardd-priority", priority)
		}
		lowStreams := c.Client(t, client.WithDialOptions(grpc.WithChainStreamInterceptor(func(ctx context.Context, d *grpc.StreamDesc,
			cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
			return open(header(ctx, "low"), d, cc, method, opts...)
		})))
		unary := func(node int, priority string) func() error {
			cc, err := grpc.NewClient("passthrough:///"+c.Endpoints()[node], append(rpc.DialOptions(), grpc.WithContextDialer(c.Dial))...)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { cc.Close() })
			return func() error {
				_, err := pb.NewKVServiceClient(cc).Put(header(t.Context(), priority), &pb.PutRequest{Key: a, Value: value})
				return err
			}
		}
		batch := func(ctx context.Context, db *client.DB, b *client.Batch) func() error {
			return func() error {
				_, err := db.All().Batch(ctx, b)
				return err
			}
		}
		// waits reports whether any of a few concurrent writes waits for a turn.
		waits := func(write func() error) bool {
			before := clusterSum(t, c, "shardd_admission_low_priority_wait_seconds")
			var writes sync.WaitGroup
			for range 4 {
				writes.Go(func() {
					if err := write(); err != nil {
						t.Error(err)
					}
				})
			}
			writes.Wait()
			return clusterSum(t, c, "shardd_admission_low_priority_wait_seconds") > before
		}
		low, one, both := client.LowPriority(t.Context()), client.NewBatch().Put(a, value), client.NewBatch().Put(a, value).Put(z, nil)
		for _, tc := range []struct {
			name  string
			write func() error
			low   bool
		}{
			{"the Go client", batch(t.Context(), db, one), false},
			{"the Go client with LowPriority", batch(low, db, one), true},
			{"a batch over shards with LowPriority", batch(low, db, both), true},
			{"a stream with the header", batch(t.Context(), lowStreams, one), true},
			{"a call with normal priority", unary(0, "normal"), false},
			{"a call to n1", unary(0, "low"), true},
			{"a call to n2", unary(1, "low"), true},
			{"a call to n3", unary(2, "low"), true},
		} {
			time.Sleep(2 * time.Second)
			if waits(tc.write) {
				t.Errorf("%s: writes wait on an idle cluster", tc.name)
			}
			// The pace follows the delay that low-priority writes meet above the fastest write, once foreground writes are delayed too.
			c.SetPeerLatency(20 * time.Millisecond)
			waits(batch(low, db, one))
			for i := range 12 {
				c.SetPeerLatency(time.Duration(i%2) * 20 * time.Millisecond)
				if _, err := db.All().Put(t.Context(), a, nil); err != nil {
					t.Fatal(err)
				}
			}
			if got := waits(tc.write); got != tc.low {
				t.Errorf("%s: writes wait beside a foreground write: %t", tc.name, got)
			}
			c.Heal()
		}
		if err := unary(0, "urgent")(); status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), "low or normal") {
			t.Errorf("an unknown priority: %v", err)
		}
	})
}
