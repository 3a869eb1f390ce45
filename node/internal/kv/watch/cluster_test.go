package watch_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/e2e/history"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	waitTimeout  = 2 * time.Minute
	pollInterval = 100 * time.Millisecond
)

type cluster struct {
	*clienttest.Cluster
	t   *testing.T
	ctx context.Context
	db  *client.DB
}

// start returns a cluster with the shards [, m) and [m, ).
func start(t *testing.T, nodes int, opts ...clienttest.Option) *cluster {
	t.Helper()
	c := clienttest.Start(t, append(opts, clienttest.WithNodes(nodes), clienttest.WithSplits([]byte("m")))...)
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	t.Cleanup(cancel)
	return &cluster{c, t, ctx, c.Client(t, client.WithTimeout(waitTimeout))}
}

func withHistory(bytes int64) clienttest.Option {
	return clienttest.WithNodeConfig(func(_ int, cfg *node.Config) { cfg.Settings.WatchHistoryBytes = bytes })
}

func (c *cluster) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *cluster) until(what string, reached func() bool) {
	c.t.Helper()
	end, _ := c.ctx.Deadline()
	testutil.Poll{Limit: time.Until(end), Every: pollInterval}.Until(c.t, what, reached)
}

func (c *cluster) run(b *client.Batch) uint64 {
	c.t.Helper()
	v, err := c.db.All().Batch(c.ctx, b)
	c.check(err)
	return v
}

func (c *cluster) put(key, value string) uint64 {
	c.t.Helper()
	return c.run(client.NewBatch().Put([]byte(key), []byte(value)))
}

// gateway returns a node that serves a watch.
func (c *cluster) gateway() *clienttest.Node {
	var i int
	c.until("a node serves the watch", func() bool {
		i = slices.IndexFunc(c.Nodes(), func(n *clienttest.Node) bool { return testutil.Sum(c.t, n.Metrics(), "shardd_watch_open") > 0 })
		return i >= 0
	})
	return c.Nodes()[i]
}

// awaitKeepers waits until the replicas of both shards keep a history.
func (c *cluster) awaitKeepers() {
	c.until("all replicas stand by", func() bool {
		shards, err := c.db.All().Shards(c.ctx)
		return err == nil && !slices.ContainsFunc(c.Nodes(), func(n *clienttest.Node) bool {
			return testutil.Sum(c.t, n.Metrics(), "shardd_watch_ranges") == 0 &&
				slices.ContainsFunc(shards, func(s client.ShardInfo) bool { return slices.Contains(s.Nodes, n.ID()) })
		})
	})
}

type reader struct {
	c    *cluster
	next func() (client.Event, error, bool)
}

func (c *cluster) watch(r *client.Range, opts ...client.WatchOption) reader {
	next, stop := iter.Pull2(r.Watch(c.ctx, opts...))
	c.t.Cleanup(stop)
	return reader{c, next}
}

// expect reads events and returns the last. It passes over marks and stalls that are not expected.
func (r reader) expect(want ...string) (ev client.Event) {
	r.c.t.Helper()
	for len(want) > 0 {
		var err error
		ev, err, _ = r.next()
		got := strings.TrimSpace(fmt.Sprintf("%s %s %s%.8s", ev.Kind, ev.Key, ev.End, ev.Value))
		if errors.Is(err, client.ErrWatchLost) {
			got = "lost"
		}
		if got == want[0] {
			want = want[1:]
		} else if got != "mark" && got != "stalled" {
			r.c.t.Fatalf("got %q (%v), want %q", got, err, want[0])
		}
	}
	return ev
}

func TestRowsAreFollowedByEveryKindOfChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 1)
		c.run(client.NewBatch().Put([]byte("b1"), []byte("old")).Put([]byte("z"), nil))
		if n := testutil.Sum(c.t, c.Nodes()[0].Metrics(), "shardd_watch_history_bytes"); n != 0 {
			t.Errorf("%.0f bytes of history without a watch", n)
		}
		r := c.db.Prefix([]byte("b"))
		w, fromNow := c.watch(r), c.watch(r, client.FromNow())
		cursor, err := client.ParseCursor(w.expect("row b1 old", "mark").Cursor.String())
		c.check(err)
		fromNow.expect("mark")
		c.put("a", "outside")
		overShards := c.run(client.NewBatch().Put([]byte("b1"), []byte("new")).Put([]byte("z"), nil))
		c.run(client.NewBatch().Put([]byte("b1"), []byte("brief")).Delete([]byte("b1")))
		c.check(c.db.All().DeleteAll(c.ctx))
		c.run(client.NewBatch().PutWith([]byte("b2"), []byte("x"), client.TTL(time.Millisecond)))
		changes := []string{"put b1 new", "put b1 brief", "delete b1", "delete-range b c", "put b2 x", "delete b2"}
		for _, w := range []reader{w, fromNow, c.watch(r, client.FromCursor(cursor))} {
			if last := w.expect(changes...); !last.Expired || last.Expires.IsZero() {
				t.Errorf("the expiry came as %+v", last)
			}
		}
		c.watch(r, client.FromVersion(overShards)).expect(changes[1:]...)
	})
}

func TestWithoutAHistoryOnlyUnchangedKeysGoOn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 1)
		a, b, d := c.put("a", "1"), c.put("b", "1"), c.put("d", "1")
		c.put("b", "2")
		outliveRecentChanges()
		c.watch(c.db.Prefix([]byte("a")), client.FromVersion(a)).expect("mark")
		c.watch(c.db.Key([]byte("b")), client.FromVersion(b)).expect("lost")
		c.check(c.db.All().Delete(c.ctx, []byte("d")))
		outliveRecentChanges()
		c.watch(c.db.Key([]byte("d")), client.FromVersion(d)).expect("lost")
		w := c.watch(c.db.Key([]byte("a")), client.FromVersion(a))
		w.expect("mark")
		c.put("a", "2")
		w.expect("put a 2")
	})
}

func TestAWatchBeginsAtAKeyThatWasFoundAbsent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 1)
		c.put("a", "1")
		c.put("b", "1")
		c.check(c.db.All().Delete(c.ctx, []byte("a")))
		for _, key := range []string{"a", "c"} { // the one was deleted, and the other has never existed
			w := c.watch(c.db.Key([]byte(key)), client.FromVersion(0))
			w.expect("mark")
			c.put(key, "2")
			w.expect("put " + key + " 2")
		}
		// A key that was created after the read is not passed over in silence, and neither is a deletion in a range.
		c.put("d1", "1")
		c.check(c.db.All().Delete(c.ctx, []byte("d1")))
		outliveRecentChanges()
		c.watch(c.db.Key([]byte("b")), client.FromVersion(0)).expect("lost")
		c.watch(c.db.Prefix([]byte("d")), client.FromVersion(0)).expect("lost")
	})
}

func TestALateReaderBeginsAgainWithTheKeysConcerned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit = 32 << 10
		c := start(t, 1, withHistory(limit))
		c.put("z", "kept")
		cursor := client.FromCursor(c.watch(c.db.All()).expect("row z kept", "mark").Cursor)
		for range 8 {
			c.put("a", strings.Repeat("x", limit/4))
		}
		if n := testutil.Sum(c.t, c.Nodes()[0].Metrics(), "shardd_watch_history_bytes"); n > limit {
			t.Errorf("%.0f bytes of history, at most %d", n, limit)
		}
		c.watch(c.db.All(), cursor).expect("lost")
		c.watch(c.db.All(), cursor, client.ResetIfLost()).expect("reset  m", "row a xxxxxxxx", "mark")
	})
}

func TestAMirrorEqualsItsRangeAfterLostChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit = 32 << 10
		c := start(t, 1, withHistory(limit))
		b := client.NewBatch()
		for i := range 900 { // several pages
			b.Put(fmt.Appendf(nil, "%c%d", 'a'+i%26, i), bytes.Repeat([]byte{byte(i)}, 1000))
		}
		c.run(b)
		m, err := c.db.All().Mirror(c.ctx)
		c.check(err)
		defer m.Close()
		for _, b := range []*client.Batch{
			client.NewBatch().Delete([]byte("a0")).DeleteRange([]byte("c"), []byte("e")),
			client.NewBatch().Delete([]byte("b1")).Put([]byte("f"), make([]byte, 2*limit)), // no history can hold it
		} {
			c.check(m.Wait(c.ctx, []byte("a"), c.run(b.Put([]byte("a"), nil))))
			var want, got []string
			for row, err := range c.db.All().Scan(c.ctx) {
				c.check(err)
				if v, _ := m.Get(row.Key); v.Version != row.Version || !bytes.Equal(v.Bytes, row.Value) {
					t.Fatalf("%q has version %d, want %d", row.Key, v.Version, row.Version)
				}
				want = append(want, string(row.Key))
			}
			for key := range m.Scan(nil, nil) {
				got = append(got, string(key))
			}
			if !slices.Equal(got, want) || m.Len() != len(want) || m.Err() != nil {
				t.Fatalf("%d rows, want %d: %v", len(got), len(want), m.Err())
			}
		}
		if m.Close(); !errors.Is(m.Err(), client.ErrClosed) {
			t.Errorf("after Close: %v", m.Err())
		}
	})
}

func TestPlainGRPCClientsWatchAndHoldUpNoStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 1)
		cc := c.dial(c.Endpoints()[0])
		untilMark := func(req *pb.WatchRequest) (events []*pb.WatchEvent, cursor string, err error) {
			stream, err := pb.NewWatchServiceClient(cc).Watch(c.ctx, req)
			for resp := new(pb.WatchResponse); err == nil && resp.Mark == nil; {
				resp, err = stream.Recv()
				events, cursor = append(events, resp.GetEvents()...), resp.GetCursor()
			}
			return events, cursor, err
		}
		from := func(cursor string) *pb.WatchRequest {
			return &pb.WatchRequest{From: &pb.WatchRequest_Cursor{Cursor: cursor}}
		}
		req := &pb.WatchRequest{}
		for _, kind := range []pb.WatchEvent_Kind{pb.WatchEvent_KIND_ROW, pb.WatchEvent_KIND_PUT} {
			version := c.put("a", "v")
			events, cursor, err := untilMark(req)
			if c.check(err); len(events) != 1 || events[0].Kind != kind || string(events[0].Key) != "a" || events[0].Version != version {
				t.Fatalf("got %v, want one %s", events, kind)
			}
			req = from(cursor)
		}
		foreign, err := feed.ParseCursor(req.GetCursor())
		c.check(err)
		ahead := feed.Cursor{Positions: slices.Clone(foreign.Positions)} // as after a recovery that has lost writes
		ahead.Positions[0].Value.Timestamp += 1 << 60
		foreign.Cluster[0]++
		for req, want := range map[*pb.WatchRequest]codes.Code{
			{Start: []byte("b"), End: []byte("a")}:   codes.InvalidArgument,
			{Start: make([]byte, 2*base.MaxKeySize)}: codes.InvalidArgument,
			from(req.GetCursor()[1:]):                codes.InvalidArgument,
			from(foreign.String()):                   codes.InvalidArgument,
			from(ahead.String()):                     codes.OutOfRange,
		} {
			if _, _, err := untilMark(req); status.Code(err) != want {
				t.Errorf("%.80s: %v, want %s", req, err, want)
			}
		}
		for range 4 { // nobody reads the first streams any more
			c.put("a", strings.Repeat("x", 256<<10))
		}
		c.until("a watch is blocked", func() bool {
			list, _ := c.Admin().ListWatches(c.ctx)
			return strings.Contains(list.String(), "blocked")
		})
		c.Nodes()[0].Stop(t)
	})
}

func TestAWatchLeavesANodeThatIsCutOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 3)
		w := c.watch(c.db.All())
		w.expect("mark")
		c.awaitKeepers()
		c.put("a", "1")
		w.expect("put a 1")
		c.Partition(c.gateway())
		c.put("a", "2")
		c.put("a", "3")
		w.expect("put a 2", "put a 3")
	})
}

func TestAWatchSaysThatItIsStalledAndGoesOn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 1)
		db := c.Client(t, client.WithTimeout(100*time.Millisecond))
		w := c.watch(db.All())
		w.expect("mark")
		c.Nodes()[0].Crash(t)
		if ev := w.expect("stalled"); !errors.Is(ev.Err, client.ErrUnavailable) {
			t.Errorf("stalled by %v", ev.Err)
		}
		c.Nodes()[0].Restart(t)
		w.expect("mark")
		c.put("a", "1")
		w.expect("put a 1")
	})
}

// job runs what spec makes of the shards, until it has succeeded.
func (c *cluster) job(spec func([]client.ShardInfo) *pb.JobSpec) {
	c.until("a job is done", func() bool {
		shards, err := c.db.All().Shards(c.ctx)
		c.check(err)
		if spec(shards) == nil {
			return true
		}
		j, err := c.Admin().StartJob(c.ctx, spec(shards), false)
		for ; err == nil && !admin.Ended(j); time.Sleep(pollInterval) {
			j, err = c.Admin().GetJob(c.ctx, j.JobId)
		}
		return j.GetState() == admin.JobDone
	})
}

func TestNoChangeIsLostToSplitsMergesMovesAndCrashes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, 4)
		load := history.NewWatchLoad(bytes.Fields([]byte("a b c f g h n o p x y z")))
		defer load.Watch(c.db.All(), false)()
		defer load.Watch(c.db.All(), true)()
		c.check(load.CatchUp(c.ctx))
		c.awaitKeepers()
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
		move := func(s []client.ShardInfo) *pb.JobSpec {
			i := slices.IndexFunc(c.Nodes(), func(n *clienttest.Node) bool { return !slices.Contains(s[0].Nodes, n.ID()) })
			return &pb.JobSpec{Kind: admin.KindMove, ShardId: s[0].ID, FromNode: s[0].Nodes[0], ToNode: c.Nodes()[max(i, 0)].ID()}
		}
		merge := func(s []client.ShardInfo) *pb.JobSpec {
			if len(s) < 2 {
				return nil
			}
			return &pb.JobSpec{Kind: "merge", ShardId: s[0].ID, RightShardId: s[1].ID}
		}
		for i, fault := range []func(){
			func() { c.Split(t, []byte("f")) },
			func() { t.Cleanup(load.Watch(c.db.All(), false)) }, // its rows are read among writes
			func() { c.job(merge) },
			func() { c.job(move) },
			func() { c.job(move) },
			func() { c.job(move) }, // no replica of the beginning is left
			func() { c.gateway().Crash(t) },
		} {
			c.awaitKeepers()
			c.check(load.CatchUp(c.ctx))
			fault()
			if c.check(load.CatchUp(c.ctx)); load.Count(client.EventReset) > 0 {
				t.Fatalf("a watch had to begin again after step %d", i)
			}
		}
		stop()
		writers.Wait()
		c.check(load.CatchUp(c.ctx))
		c.check(load.Check())
		t.Logf("%d puts and %d marks", load.Count(client.EventPut), load.Count(client.EventMark))
	})
}

func TestAWatchOfManyShardsGetsEachRowOnceAndThenTheChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var keys [][]byte
		var want []string
		for i := range 160 {
			keys, want = append(keys, fmt.Appendf(nil, "k%03d", i)), append(want, fmt.Sprintf("row k%03d vvvvvvvv", i))
		}
		nodes := clienttest.Start(t, clienttest.WithNodes(1), clienttest.WithSplits(keys...))
		c := &cluster{nodes, t, t.Context(), nodes.Client(t, client.WithTimeout(waitTimeout))}
		for _, key := range keys {
			c.put(string(key), strings.Repeat("v", 8<<10))
		}
		r := c.watch(c.db.All())
		r.expect(append(want, "mark")...)
		for _, key := range []string{"k000", "k100"} {
			c.put(key, "new")
			r.expect("put " + key + " new")
		}
	})
}
