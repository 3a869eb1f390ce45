package watch_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/history"
	"github.com/shardd/shardd/internal/test/testutil"
)

// tails counts the links of all tailers in the process, each of which reads one tail.
func tails() int {
	stacks := make([]byte, 16<<20)
	return bytes.Count(stacks[:runtime.Stack(stacks, true)], []byte("watch.(*tailer).read("))
}

// withoutReplica returns the endpoint of a node that has no replica of the first shard.
func (c *cluster) withoutReplica() string {
	shards, err := c.db.All().Shards(c.ctx)
	c.check(err)
	for i, n := range c.Nodes() {
		if !slices.Contains(shards[0].Nodes, n.ID()) {
			return c.Endpoints()[i]
		}
	}
	c.t.Fatal("every node has a replica")
	return ""
}

func TestWatchesThatBeginAmongWritesEndUpWithOneTailer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 4)
		load := history.NewWatchLoad(bytes.Fields([]byte("a b c f g h n o p x y z")))
		writing, stop := context.WithCancel(c.ctx)
		var writers sync.WaitGroup
		defer writers.Wait()
		defer stop()
		for i := range uint64(3) {
			writers.Go(func() {
				for rnd := rand.New(rand.NewPCG(i, 0)); writing.Err() == nil; time.Sleep(20 * time.Millisecond) {
					_ = load.Write(c.ctx, c.db, rnd) // recorded
				}
			})
		}
		for i := range 12 {
			defer load.Watch(c.db.All(), i%2 == 0)()
			time.Sleep(30 * time.Millisecond)
		}
		c.check(load.CatchUp(c.ctx))
		c.until("one follower reads the two shards", func() bool { return tails() <= 2 })
		stop()
		writers.Wait()
		c.check(load.CatchUp(c.ctx))
		c.check(load.Check())
		if load.Count(client.EventReset) > 0 {
			t.Error("a watch had to begin again")
		}
	})
}

// Virtual time passes only while everything waits for a timer.
func TestAChangeWaitsForNoTimerOnAnyNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 4)
		var streams []pb.WatchService_WatchClient
		for _, endpoint := range slices.Repeat(c.Endpoints(), 3) {
			stream, err := pb.NewWatchServiceClient(c.dial(endpoint)).Watch(c.ctx, &pb.WatchRequest{End: []byte("b")})
			for resp := new(pb.WatchResponse); err == nil && resp.Mark == nil; {
				resp, err = stream.Recv()
			}
			c.check(err)
			streams = append(streams, stream)
		}
		c.until("each node follows the range once", func() bool { return tails() == 4 })
		for range 10 {
			began := time.Now()
			version := c.put("a", "")
			putTook := time.Since(began)
			for i, stream := range streams {
				var events []*pb.WatchEvent
				for cursor := ""; len(events) == 0 || cursor == ""; { // the packages hold an event back until its cursor comes
					resp, err := stream.Recv()
					c.check(err)
					events, cursor = append(events, resp.Events...), resp.Cursor
				}
				if took := time.Since(began); len(events) != 1 || events[0].Version != version || took > 2*putTook {
					t.Fatalf("watch %d got %v after %s, and the put of version %d took %s", i, events, took, version, putTook)
				}
			}
		}
	})
}

func TestASlowWatchHoldsUpNoOtherAndMissesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 1)
		node, r := c.Nodes()[0], c.db.Prefix([]byte("a"))
		fast, slow := c.watch(r), c.watch(r)
		fast.expect("mark")
		slow.expect("mark")
		c.until("the watches share a follower", func() bool { return tails() == 1 })
		var all []string
		for i := range 60 {
			c.put("a", fmt.Sprintf("%08d%s", i, make([]byte, 64<<10)))
			all = append(all, fmt.Sprintf("put a %08d", i))
			began := time.Now()
			if fast.expect(all[i]); time.Since(began) > pollInterval {
				t.Fatalf("put %d took %s to reach the fast watch", i, time.Since(began))
			}
			if n := testutil.Sum(t, node.Metrics(), "shardd_watch_unsent_bytes"); n > 1<<20 {
				t.Fatalf("%.0f bytes wait for the slow watch", n)
			}
		}
		list, err := c.Admin().ListWatches(c.ctx)
		if c.check(err); strings.Count(list.String(), "blocked") != 1 {
			t.Errorf("want one blocked watch in %v", list)
		}
		slow.expect(all...)
		c.until("the watches share a follower again", func() bool { return tails() == 1 })
		c.put("a", "last")
		fast.expect("put a last")
		slow.expect("put a last")
	})
}

func TestAWatchThatIsNotReadGivesItsMemoryBackAndResumes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 1)
		w := c.watch(c.db.Prefix([]byte("a")))
		w.expect("mark")
		var all []string
		for i := range 30 {
			c.put("a", fmt.Sprintf("%08d%s", i, make([]byte, 64<<10)))
			all = append(all, fmt.Sprintf("put a %08d", i))
		}
		c.until("the node has ended the watch", func() bool {
			metrics := c.Nodes()[0].Metrics()
			return testutil.Sum(t, metrics, "shardd_watch_open")+testutil.Sum(t, metrics, "shardd_watch_unsent_bytes") == 0
		})
		w.expect(append(all, "mark")...)
	})
}

func TestWatchesOfOneClientDoNotShareTheBytesOfEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 1)
		first, second := c.watch(c.db.Key([]byte("a"))), c.watch(c.db.Key([]byte("a")))
		first.expect("mark")
		second.expect("mark")
		time.Sleep(2 * time.Second) // until they get the same responses
		c.put("a", "value")
		clear(first.expect("put a value").Value)
		second.expect("put a value")
	})
}
