package watch_test

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// withMemory gives the watches of a node's clients a 32nd of so many bytes, and 8 MiB at least.
func withMemory(bytes int64) clienttest.Option {
	return clienttest.WithNodeConfig(func(_ int, cfg *node.Config) { cfg.Settings.MemoryBytes = bytes })
}

// dial returns a plain connection that takes little of what nobody reads.
func (c *cluster) dial(endpoint string) *grpc.ClientConn {
	cc, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithInitialWindowSize(64<<10),
		grpc.WithContextDialer(c.Dial))
	c.check(err)
	c.t.Cleanup(func() { _ = cc.Close() })
	return cc
}

// putRows writes rows of 10 KiB.
func (c *cluster) putRows(prefix string, rows int) {
	b := client.NewBatch()
	for i := range rows {
		b.Put(fmt.Appendf(nil, "%s%03d", prefix, i), make([]byte, 10<<10))
	}
	c.run(b)
}

// It does not run in parallel, since it counts what the process allocates.
func TestThousandsOfWatchersThatReadNothingStayWithinTheirMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const watchers, memory, budget = 2000, 1 << 30, 32 << 20
		c := start(t, 1, withMemory(memory))
		c.putRows("a", 100)
		n, service := c.Nodes()[0], pb.NewWatchServiceClient(c.dial(c.Endpoints()[0]))
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		stuck, leave := context.WithCancel(c.ctx)
		defer leave()
		for i := range watchers {
			_, err := service.Watch(stuck, &pb.WatchRequest{Packed: i%2 == 0})
			c.check(err)
		}
		c.until("most watchers wait for memory", func() bool {
			if unsent := testutil.Sum(c.t, n.Metrics(), "shardd_watch_unsent_bytes"); unsent > budget {
				t.Fatalf("%.0f bytes are unsent, at most %d", unsent, budget)
			}
			return testutil.Sum(c.t, n.Metrics(), "shardd_watch_memory_waits_total") >= watchers*3/4
		})
		// A page for each would be 256 KiB.
		runtime.ReadMemStats(&after)
		each := (after.TotalAlloc - before.TotalAlloc) / watchers
		if t.Logf("client and node have allocated %d KiB for each watcher", each>>10); each > 128<<10 {
			t.Error("want at most 128 KiB")
		}
		lock := c.watch(c.db.Key([]byte("lock")))
		lock.expect("mark")
		c.put("lock", "taken")
		lock.expect("put lock taken")
		leave()
		m, err := c.db.Prefix([]byte("a")).Mirror(c.ctx)
		c.check(err)
		if m.Close(); m.Len() != 100 {
			t.Errorf("a mirror has %d rows afterwards", m.Len())
		}
		c.until("all memory is back", func() bool { return testutil.Sum(c.t, n.Metrics(), "shardd_watch_unsent_bytes") == 0 })
	})
}

func TestAPollKeepsToTheMemoryOfItsCaller(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 1)
		c.putRows("a", 10)
		start, end := base.UserKey([]byte("a")), base.UserKey([]byte("b"))
		poll := func(maxBytes uint32) *pb.FollowChangesResponse {
			stream, err := pb.NewWatchPeerServiceClient(c.dial(c.Endpoints()[0])).FollowChanges(c.ctx)
			c.check(err)
			defer stream.CloseSend()
			c.check(stream.Send(&pb.FollowChangesRequest{Start: start, End: end, Pieces: []*pb.WatchPiece{{Start: start, End: end}}, MaxBytes: maxBytes}))
			resp, err := stream.Recv()
			c.check(err)
			return resp
		}
		for maxBytes, events := range map[uint32]uint32{4 << 10: 0, 16 << 10: 1} {
			resp := poll(maxBytes)
			if resp.Events != events || len(resp.PackedEvents) > int(maxBytes) || !resp.More || poll(resp.NeedBytes).Events != 10 {
				t.Errorf("with %d bytes: %d events of %d bytes, and needs %d", maxBytes, resp.Events, len(resp.PackedEvents), resp.NeedBytes)
			}
		}
		if resp := poll(0); resp.Events != 10 || resp.More {
			t.Errorf("without a bound: %d events", resp.Events)
		}
	})
}

// The responses for the watchers of a node without a replica are together larger than its memory, and that of the node it polls.
func TestWatchersTakeTurnsWithTheMemoryOfTwoNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const watchers, rows = 40, 30
		c := start(t, 4, withMemory(256<<20))
		service := pb.NewWatchServiceClient(c.dial(c.withoutReplica()))
		c.putRows("a", rows)
		var marked, done sync.WaitGroup
		marked.Add(watchers)
		for range watchers {
			done.Go(func() {
				hasRows := sync.OnceFunc(marked.Done)
				defer hasRows()
				req := &pb.WatchRequest{End: []byte("m")}
				for seen := 0; seen < 2*rows && c.ctx.Err() == nil; {
					stream, err := service.Watch(c.ctx, req)
					for kept := seen; err == nil && seen < 2*rows; {
						var resp *pb.WatchResponse
						if resp, err = stream.Recv(); err != nil { // a starved machine may keep it waiting for too long
							seen = kept
						}
						for _, e := range resp.GetEvents() {
							if want := fmt.Sprintf("a%03d", seen%rows); string(e.Key) != want || (e.Kind == pb.WatchEvent_KIND_ROW) != (seen < rows) {
								t.Errorf("event %d is %s of %s", seen, e.Kind, e.Key)
								return
							}
							seen++
						}
						if resp.GetCursor() != "" {
							kept, req.From = seen, &pb.WatchRequest_Cursor{Cursor: resp.Cursor}
						}
						if resp != nil && resp.Mark != nil {
							hasRows()
						}
					}
				}
			})
		}
		marked.Wait()
		c.putRows("a", rows)
		done.Wait()
		c.check(c.ctx.Err())
		for _, n := range c.Nodes() {
			c.until("all memory is back", func() bool { return testutil.Sum(c.t, n.Metrics(), "shardd_watch_unsent_bytes") == 0 })
		}
	})
}
