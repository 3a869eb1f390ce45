package shard

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/test/simnet"
	"github.com/shardd/shardd/internal/wire"
)

func TestThreeStoresElectWriteAndRead(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	first := c.put(7, "a", "1")
	second := c.put(7, "a", "2")
	if second.Arg <= first.Arg {
		t.Fatalf("version %d after %d", second.Arg, first.Arg)
	}
	c.mustGet(7, "a", "2")
	c.everywhere(7, "a", "2")
}

// The uninitialised replicas that elect it refuse its first append, so raft sends them nothing but a snapshot from then on.
func TestALeaderThatIsElectedBeforeItsFollowersAreCreatedCommits(t *testing.T) {
	c := newCluster(t, 3, nil)
	d, lead := desc(7, "", "", 1, 2, 3), c.nodes[1].store
	snapshots := lead.cfg.Snapshots
	lead.cfg.Snapshots = nil
	if err := lead.Create(d, nil, true); err != nil {
		t.Fatal(err)
	}
	c.until("both have refused the append", func() bool {
		progress := lead.replicas.lookup(7).worker.rn.Status().Progress
		return progress[2].Next == 1 && progress[3].Next == 1
	})
	for _, id := range []base.StoreID{2, 3} {
		created := make(chan error, 1)
		go func() { created <- c.nodes[id].store.Create(d, nil, false) }() // it waits for the worker
		c.beside("it is created", func() bool { return len(created) > 0 })
		if err := <-created; err != nil {
			t.Fatal(err)
		}
	}
	c.ticks(5 * lead.cfg.ElectionTick)
	if got := lead.replicas.lookup(7).commit.Load(); got != engine.InitialIndex {
		t.Fatalf("committed up to %d without a snapshot", got)
	}
	lead.cfg.Snapshots = snapshots
	c.put(7, "a", "1")
	c.everywhere(7, "a", "1")
}

func TestAnAcknowledgedWriteSurvivesTheLeader(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	for i := range 20 {
		c.put(7, fmt.Sprint("k", i), fmt.Sprint(i))
	}
	old := c.leader(7)
	c.crash(old, 0)
	c.until("another leader", func() bool { return c.leader(7) != nil })
	c.put(7, "after", "x")
	for i := range 20 {
		c.mustGet(7, fmt.Sprint("k", i), fmt.Sprint(i))
	}
	c.start(old)
	c.everywhere(7, "after", "x")
	c.everywhere(7, "k19", "19")
}

func TestAFullRestartKeepsEverythingAcknowledged(t *testing.T) {
	for _, keep := range []int{0, 50, 100} {
		t.Run(fmt.Sprint(keep, "% of unsynced data kept"), func(t *testing.T) {
			c := newCluster(t, 3, nil)
			for s := range 4 {
				id, from, to := 10+s, string(rune('a'+s)), string(rune('b'+s))
				c.create(desc(shardID(id), from, to, 1, 2, 3))
				for i := range 10 {
					c.put(shardID(id), fmt.Sprint(from, i), fmt.Sprint(i))
				}
			}
			for _, id := range c.ids() {
				c.crash(c.nodes[id], keep)
			}
			for _, id := range c.ids() {
				c.start(c.nodes[id])
			}
			for s := range 4 {
				id, from := 10+s, string(rune('a'+s))
				c.until("leader", func() bool { return c.leader(shardID(id)) != nil })
				for i := range 10 {
					c.mustGet(shardID(id), fmt.Sprint(from, i), fmt.Sprint(i))
				}
			}
		})
	}
}

func TestRefusalsAreDefiniteAndNameTheWayOut(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "b", "d", 1, 2, 3))
	lead := c.leader(7)
	a := newResponses(t)
	var follower *testNode
	c.each(func(n *testNode) {
		if n != lead {
			follower = n
		}
	})
	check := func(what string, req uint64, code wire.Code) wire.Response {
		t.Helper()
		ans, ok := a.of(req)
		if !ok || ans.Code != code {
			t.Fatalf("%s: %v %s, want %s", what, ok, ans.Code, code)
		}
		return ans
	}
	ans := check("at a follower", c.write(follower, op(wire.OpPut, 7, "c", "x"), a, 0), wire.NotLeader)
	if ans.Arg != uint64(lead.id) {
		t.Fatalf("hint %d, want %s", ans.Arg, lead.id)
	}
	check("read at a follower", c.readIndex(follower, 7, a, 0), wire.NotLeader)
	ans = check("unknown shard", c.write(lead, op(wire.OpPut, 8, "c", "x"), a, 0), wire.EpochMismatch)
	if ds, err := wire.DecodeDescriptors(ans.Payload); err != nil || len(ds) != 1 || ds[0].Shard != 7 {
		t.Fatalf("the owner of the key is %v, %v", ds, err)
	}
	check("unknown shard", c.readIndex(lead, 8, a, 0), wire.ShardNotFound)
	old := op(wire.OpPut, 7, "c", "x")
	old.Version = 9
	ans = check("other epoch", c.write(lead, old, a, 0), wire.EpochMismatch)
	ds, err := wire.DecodeDescriptors(ans.Payload)
	if err != nil || len(ds) != 1 || ds[0].Shard != 7 {
		t.Fatalf("payload %v %v", ds, err)
	}
	check("outside the range", c.write(lead, op(wire.OpPut, 7, "x", "x"), a, 0), wire.EpochMismatch)
	check("a read in the log", c.write(lead, op(wire.OpGet, 7, "c", ""), a, 0), wire.Invalid)
	unknown := op(wire.OpPut, 7, "c", "x")
	unknown.Flags = 0x80
	check("unknown flag", c.write(lead, unknown, a, 0), wire.Invalid)
	if n := len(lead.faults); n != 0 {
		t.Fatalf("%d faults", n)
	}
	if a.missing() != 0 {
		t.Fatal("requests without a response")
	}
}

// single waits for one response.
type single chan wire.Response

func (s single) Complete(_ uint64, resp wire.Response) { s <- resp }

// running is a cluster whose stores run on their own goroutines.
type running struct {
	stores []*Store
	engs   []*engine.Engine
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// startRunning starts three stores with a replica of each shard. Messages pass only once all of these exist: a leader that is
// quicker would be refused by uninitialised ones and then need a snapshot, which these stores cannot send.
func startRunning(tb testing.TB, shards []*base.Descriptor) *running {
	tb.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	net := simnet.New(1)
	run := &running{cancel: cancel}
	for i := range 3 {
		eng, err := engine.Open(engine.Options{Dir: "data", FS: engine.NewMemFS()})
		if err != nil {
			tb.Fatal(err)
		}
		late := &lateSender{}
		cfg := Config{
			Store: base.StoreID(i + 1), Incarnation: 1, Engine: eng, Sender: late, Clock: clock.Process(),
			Tick: 20 * time.Millisecond, Workers: 2, ApplyWorkers: 2,
		}
		s, err := New(cfg)
		if err != nil {
			tb.Fatal(err)
		}
		late.to = net.Node(base.StoreID(i+1), s)
		run.stores, run.engs = append(run.stores, s), append(run.engs, eng)
	}
	for _, s := range run.stores {
		run.wg.Go(func() {
			if err := s.Run(ctx); err != nil {
				tb.Error(err)
			}
		})
	}
	for i, d := range shards {
		for j, s := range run.stores {
			if err := s.Create(d, nil, j == i%3); err != nil {
				tb.Fatal(err)
			}
		}
	}
	run.wg.Go(func() { _ = net.Run(ctx) })
	return run
}

// runAlone runs one store without a network.
func runAlone(tb testing.TB, s *Store, eng *engine.Engine) *running {
	ctx, cancel := context.WithCancel(context.Background())
	run := &running{stores: []*Store{s}, engs: []*engine.Engine{eng}, cancel: cancel}
	run.wg.Go(func() {
		if err := s.Run(ctx); err != nil {
			tb.Error(err)
		}
	})
	return run
}

func (run *running) stop(tb testing.TB) {
	run.cancel()
	run.wg.Wait()
	for _, e := range run.engs {
		if err := e.Close(); err != nil {
			tb.Error(err)
		}
	}
}

// afterRedirection returns the index of the next store to ask. It pauses, because virtual time stands still while a client spins.
func afterRedirection(at int, resp wire.Response) int {
	time.Sleep(time.Millisecond)
	if resp.Arg > 0 {
		return int(resp.Arg) - 1
	}
	return at + 1
}

// do sends a write to whoever leads, until it has a response that is not a redirection.
func (run *running) do(o wire.Op) wire.Response {
	at := int(o.Shard)
	for {
		ch := make(single, 1)
		s := run.stores[at%len(run.stores)]
		s.Write([]WriteRequest{{Shard: o.Shard, Version: 1, Req: 1, Raw: o.Append(nil), Waiter: ch}})
		resp := <-ch
		if resp.Code != wire.NotLeader {
			return resp
		}
		at = afterRedirection(at, resp)
	}
}

func (run *running) read(o wire.Op) wire.Response {
	at := int(o.Shard)
	for {
		ch := make(single, 1)
		s := run.stores[at%len(run.stores)]
		s.ReadIndex([]ReadRequest{{Shard: o.Shard, Version: 1, Req: 1, Waiter: ch}})
		resp := <-ch
		switch {
		case resp.Code == wire.OK:
			if _, err := wire.DecodeResponse(s.Read(&o, nil), &resp); err != nil {
				resp = textResponse(wire.Invalid, err.Error())
			}
			return resp
		case resp.Code != wire.NotLeader:
			return resp
		}
		at = afterRedirection(at, resp)
	}
}

// The bubble also fails the test if a goroutine outlives the stores.
func TestRunningStoresServeManyClientsAndStopClean(t *testing.T) {
	synctest.Test(t, testRunningStores)
}

func testRunningStores(t *testing.T) {
	const groups, clients, each = 8, 16, 40
	var shards []*base.Descriptor
	for i := range groups {
		shards = append(shards, desc(shardID(10+i), fmt.Sprint(i), fmt.Sprint(i+1), 1, 2, 3))
	}
	run := startRunning(t, shards)
	var wg sync.WaitGroup
	for cl := range clients {
		wg.Go(func() {
			for i := range each {
				g := (cl + i) % groups
				key := fmt.Sprintf("%d/%d", g, cl)
				if resp := run.do(op(wire.OpPut, shardID(10+g), key, fmt.Sprint(i))); resp.Code != wire.OK {
					t.Errorf("put: %s %s", resp.Code, resp.Payload)
				}
				resp := run.read(op(wire.OpGet, shardID(10+g), key, ""))
				if resp.Code != wire.OK || string(resp.Payload) != fmt.Sprint(i) {
					t.Errorf("own write %d is not read: %s %q", i, resp.Code, resp.Payload)
				}
			}
		})
	}
	var moved atomic.Int64
	wg.Go(func() { // leaderships move under load
		n, err := run.stores[0].HandOver(t.Context())
		if err != nil {
			t.Log(err)
		}
		moved.Store(int64(n))
	})
	wg.Wait()
	t.Logf("%d leaderships handed over", moved.Load())
	for _, s := range run.stores {
		for _, sum := range s.Summaries() {
			if sum.Faulted != "" {
				t.Errorf("%s on %d: %s", sum.Desc.Shard, s.cfg.Store, sum.Faulted)
			}
		}
		if ok, detail := SyncHealthy(s.engine); !ok {
			t.Error(detail)
		}
	}
	run.stop(t)
	ch := make(single, 1)
	o := op(wire.OpPut, 10, "0", "x")
	run.stores[0].Write([]WriteRequest{{Shard: 10, Version: 1, Req: 1, Raw: o.Append(nil), Waiter: ch}})
	if resp := <-ch; resp.Code != wire.Unavailable {
		t.Fatalf("after the stop: %s", resp.Code)
	}
}

func TestScansArePagedBoundedAndCheckedAgainstTheRange(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.create(desc(7, "a", "c", 1))
	for i := range 30 {
		c.put(7, fmt.Sprintf("a%02d", i), fmt.Sprintf("%0100d", i))
	}
	s := c.nodes[1].store
	scan := func(lo, hi string, rows, bytes uint32, flags uint8) (wire.Response, []wire.Row) {
		o := op(wire.OpScan, 7, lo, "")
		o.Value, o.Arg, o.Flags, o.Req = base.UserKey([]byte(hi)), wire.ScanArg(rows, bytes), flags, 42
		var resp wire.Response
		if rest, err := wire.DecodeResponse(s.Read(&o, []byte("before"))[6:], &resp); err != nil || len(rest) > 0 {
			t.Fatalf("%v, %d bytes behind the response", err, len(rest))
		}
		var out []wire.Row
		for b := resp.Payload; resp.Code == wire.OK && len(b) > 0; {
			var r wire.Row
			rest, err := wire.DecodeRow(b, &r)
			if err != nil {
				t.Fatal(err)
			}
			out, b = append(out, r), rest
		}
		return resp, out
	}
	if resp, rows := scan("a", "b", 0, 0, 0); len(rows) != 30 || resp.Flags != 0 || resp.Req != 42 || resp.Version != 1 {
		t.Fatalf("%d rows, flags %d, req %d", len(rows), resp.Flags, resp.Req)
	}
	if resp, rows := scan("a", "b", 7, 0, wire.FlagReverse); len(rows) != 7 || resp.Flags != wire.FlagMore ||
		string(rows[0].Key[1:]) != "a29" {
		t.Fatalf("%d rows, flags %d", len(rows), resp.Flags)
	}
	if resp, rows := scan("a", "b", 0, 1000, 0); len(rows) != 8 || resp.Flags != wire.FlagMore {
		t.Fatalf("%d rows of 119 bytes in a page of 1000, flags %d", len(rows), resp.Flags)
	}
	_, rows := scan("a", "b", 0, 1, wire.FlagKeysOnly)
	if len(rows) != 1 || len(rows[0].Value) != 0 || rows[0].Version == 0 {
		t.Fatalf("a page always holds a row: %d", len(rows))
	}
	if resp, _ := scan("a", "d", 0, 0, 0); resp.Code != wire.EpochMismatch {
		t.Fatalf("beyond the range: %s", resp.Code)
	}
	if resp, rows := scan("b", "bb", 0, 0, 0); resp.Code != wire.OK || len(rows) != 0 {
		t.Fatalf("empty range: %s, %d rows", resp.Code, len(rows))
	}
}
