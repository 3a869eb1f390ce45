package shard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

type splitResult struct {
	left   *base.Descriptor
	rights []*base.Descriptor
	err    error
}

func (r splitResult) String() string {
	out := r.left.String()
	for _, d := range r.rights {
		out += " " + d.String()
	}
	return out
}

// side asks for a right-hand shard that begins at a user key, with half of the statistics.
func side(id base.ShardID, start string) SplitSide {
	return SplitSide{ID: id, Start: base.UserKey([]byte(start)), Share: 500_000}
}

// split asks a store to split a shard as it knows it, without waiting for the outcome. The request is queued when it
// returns.
func (c *cluster) split(n *testNode, shard base.ShardID, sides ...SplitSide) <-chan splitResult {
	c.t.Helper()
	ch := make(chan splitResult, 1)
	r := n.store.replicas.lookup(shard)
	epoch := r.desc.Load().Epoch
	asked := n.store.call(r, func(r *replica) {
		n.store.startSplit(r, epoch, sides, func(left *base.Descriptor, rights []*base.Descriptor, err error) {
			ch <- splitResult{left, rights, err}
		})
	})
	if !asked {
		c.t.Fatalf("%s takes no requests", r)
	}
	return ch
}

// splitOutcome drives one to its end, with ticks if need be.
func (c *cluster) splitOutcome(ch <-chan splitResult) splitResult {
	return receive(c.until, "outcome of a split", ch)
}

// asked waits, in real time, for a call that was made on another goroutine.
func (c *cluster) asked(ch <-chan splitResult) splitResult {
	return receive(c.soon, "outcome of a split", ch)
}

// mustSplit splits a shard at its leader and waits until every live store that has the shard knows of it.
func (c *cluster) mustSplit(shard base.ShardID, sides ...SplitSide) splitResult {
	c.t.Helper()
	res := c.splitOutcome(c.split(c.leader(shard), shard, sides...))
	if res.err != nil {
		c.t.Fatal(res.err)
	}
	c.until("split applied everywhere", func() bool {
		all := true
		c.each(func(n *testNode) {
			if d, ok := n.store.Descriptor(shard); ok && d.Epoch.Version < res.left.Epoch.Version {
				all = false
			}
		})
		return all
	})
	return res
}

func TestASplitDividesTheRangeAndBothSidesServe(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "a", "z", 1, 2, 3))
	c.put(7, "b", "1")
	c.put(7, "x", "2")
	lead := c.leader(7)
	res := c.mustSplit(7, side(8, "m"))
	if want := "s7[0261,026d) 1.2 (n1/1 n2/2 n3/3)"; res.left.String() != want {
		t.Errorf("left is %s, want %s", res.left, want)
	}
	if want := "s8[026d,027a) 1.2 (n1/1 n2/2 n3/3)"; len(res.rights) != 1 || res.rights[0].String() != want {
		t.Errorf("rights are %v, want %s", res.rights, want)
	}
	// No tick has passed since: the right side was stood for at once, where the left one is led.
	if got := c.leader(8); got != lead {
		t.Fatalf("s8 is led by %v, s7 by %s", got, lead.id)
	}
	c.mustGet(7, "b", "1")
	c.mustGet(8, "x", "2")
	c.put(7, "c", "3")
	c.put(8, "y", "4")
	c.everywhere(7, "c", "3")
	c.everywhere(8, "y", "4")
	c.each(func(n *testNode) {
		a, _ := n.store.Status(7)
		b, _ := n.store.Status(8)
		if a.Stats.PutOps != 2 || b.Stats.PutOps != 2 { // two before, one each since
			t.Errorf("%s: statistics %+v and %+v", n.id, a.Stats, b.Stats)
		}
		if a.Faulted+b.Faulted != "" || len(n.faults) > 0 {
			t.Errorf("%s: %v", n.id, n.faults)
		}
	})
}

func TestASplitRepeatedFindsItDone(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.create(desc(7, "a", "z", 1))
	n := c.nodes[1]
	epoch := base.Epoch{ConfVer: 1, Version: 1}
	ask := func(sides ...SplitSide) splitResult {
		ch := make(chan splitResult, 1)
		go func() {
			left, rights, err := n.store.Split(context.Background(), 7, epoch, sides)
			ch <- splitResult{left, rights, err}
		}()
		return c.asked(ch)
	}
	first := ask(side(8, "m"), side(9, "s"))
	again := ask(side(8, "m"), side(9, "s"))
	if first.err != nil || again.err != nil {
		t.Fatalf("first %v, again %v", first.err, again.err)
	}
	if a, b := first.String(), again.String(); a != b {
		t.Fatalf("first %s, again %s", a, b)
	}
	var refused *BoundaryError
	if res := ask(side(10, "c")); !errors.As(res.err, &refused) || refused.Retry {
		t.Fatalf("a split for an old epoch: %v", res.err)
	}
	if res := ask(side(8, "c")); !errors.As(res.err, &refused) {
		t.Fatalf("another split with an id that is taken: %v", res.err)
	}
}

// A client whose route is old learns of everything that its key may belong to now.
func TestResponsesToOldRoutesNameBothSides(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.create(desc(7, "a", "z", 1))
	n := c.nodes[1]
	c.mustSplit(7, side(8, "m"), side(9, "s"))
	shards := func(resp wire.Response) string {
		if resp.Code != wire.EpochMismatch {
			t.Fatalf("response %s %s", resp.Code, resp.Payload)
		}
		ds, err := wire.DecodeDescriptors(resp.Payload)
		if err != nil {
			t.Fatal(err)
		}
		out := ""
		for _, d := range ds {
			out += d.Shard.String() + " "
		}
		return out
	}
	a := newResponses(t)
	for key, want := range map[string]string{"b": "s7 ", "m": "s7 s8 ", "x": "s7 s9 "} {
		req := c.write(n, op(wire.OpPut, 7, key, "v"), a, 0)
		c.settle()
		ans, _ := a.of(req)
		if got := shards(ans); got != want {
			t.Errorf("write to %s: %s, want %s", key, got, want)
		}
		o := op(wire.OpGet, 7, key, "")
		if _, err := wire.DecodeResponse(n.store.Read(&o, nil), &ans); err != nil {
			t.Fatal(err)
		}
		if got := shards(ans); got != want {
			t.Errorf("read of %s: %s, want %s", key, got, want)
		}
	}
	scan := op(wire.OpScan, 7, "b", string(base.UserKey([]byte("n"))))
	var ans wire.Response
	if _, err := wire.DecodeResponse(n.store.Read(&scan, nil), &ans); err != nil {
		t.Fatal(err)
	}
	if got := shards(ans); got != "s7 s8 " {
		t.Errorf("scan of [b, n): %s", got)
	}
}

// without drops the messages of a shard between all stores.
func (c *cluster) without(shards ...base.ShardID) {
	c.each(func(n *testNode) {
		n.filter(func(m *raftwire.RaftMessage) bool {
			for _, s := range shards {
				if m.Shard == s {
					return false
				}
			}
			return true
		})
	})
}

// late makes shard 7 on three stores, of which the third has missed its split at m into 7 and 8. Store 1 leads both.
func late(t *testing.T, tune func(*Config)) (c *cluster, n *testNode) {
	c = newCluster(t, 3, tune)
	c.create(desc(7, "a", "z", 1, 2, 3))
	c.put(7, "b", "1")
	c.put(7, "x", "1")
	c.everywhere(7, "x", "1")
	c.leads(7, 1)
	c.net.Isolate(3)
	res := c.splitOutcome(c.split(c.nodes[1], 7, side(8, "m")))
	if res.err != nil {
		t.Fatal(res.err)
	}
	c.until("s8 is led", func() bool { return c.leader(8) != nil })
	return c, c.nodes[3]
}

// TestASplitKeepsThePromisesOfARightSideThatHasVoted: hazards cockroach#7600 and #75918. Neither the split nor a crash
// on either side of it makes the replica vote twice in a term, or fall back to an earlier one.
func TestASplitKeepsThePromisesOfARightSideThatHasVoted(t *testing.T) {
	for _, crash := range []string{"never", "before", "after"} {
		t.Run("crash "+crash, func(t *testing.T) {
			c, n := late(t, nil)
			c.without(8)
			c.step(n, vote(8, 1, 3, 1, 3, 50))
			restart := func(when string) {
				if crash == when {
					c.crash(n, 0)
					c.start(n)
				}
			}
			restart("before")
			if r := n.store.replicas.lookup(8); r == nil || !r.uninitialised() {
				t.Fatalf("s8 on n3 is %v", r)
			}
			c.net.HealAll()
			c.without(8)
			c.until("the split on n3", func() bool { return n.store.replicas.serving(8) != nil })
			restart("after")
			st, _, err := n.eng.ReplicaState(8)
			if err != nil || st.Hard.Term != 50 || st.Hard.Vote != 1 || st.Hard.Commit != engine.InitialIndex {
				t.Fatalf("hard state %+v, %v", st.Hard, err)
			}
			sent := n.sentBy()
			c.step(n, vote(8, 2, 3, 2, 3, 50))
			for _, m := range *sent {
				if m.Msg.Type == raftpb.MsgVoteResp && !m.Msg.Reject {
					t.Fatal("it votes twice in term 50")
				}
			}
			n.tap(nil)
			c.without()
			c.until("s8 is led", func() bool { return c.leader(8) != nil })
			c.put(8, "x", "2")
			c.everywhere(8, "x", "2")
		})
	}
}

// TestTheSnapshotOfARightSideWaitsForTheSplit: hazard tikv#529. The data that it would bring is the left side's until
// the split, so the two never meet.
func TestTheSnapshotOfARightSideWaitsForTheSplit(t *testing.T) {
	c, n := late(t, func(cfg *Config) { cfg.Compaction = Compaction{FloorBytes: 1 << 10, ShardCapBytes: 4 << 10, Factor: 1} })
	c.fill2(8, "x", 32<<10)
	c.net.HealAll()
	c.without(7)
	lead := c.leader(8)
	c.until("a declined snapshot", func() bool { return len(lead.ship.done) > 0 })
	var declined *DeclinedError
	if err := lead.ship.done[0]; !errors.As(err, &declined) || declined.kind != "split-pending" || declined.Wait == 0 {
		t.Fatalf("the snapshot of s8 while s7 is undivided: %v", err)
	}
	if d, _ := n.store.Descriptor(7); d.Epoch.Version != 1 {
		t.Fatalf("s7 is %s", d)
	}
	c.without()
	c.until("both sides on n3", func() bool { return n.store.replicas.serving(8) != nil })
	c.put(8, "y", "2")
	c.everywhere(8, "y", "2")
	c.put(7, "b", "2")
	c.everywhere(7, "b", "2")
	if len(n.faults) > 0 {
		t.Fatal(n.faults)
	}
}

// fill2 writes until so many bytes have gone through the log of a shard, and lets the log be cut.
func (c *cluster) fill2(shard base.ShardID, key string, bytes int) {
	c.t.Helper()
	for i := 0; i < bytes; i += 1 << 10 {
		c.put(shard, key, fmt.Sprintf("%01024d", i))
	}
	c.until("a shorter log", func() bool {
		st, _ := c.leader(shard).store.Status(shard)
		return st.FirstIndex > engine.InitialIndex+1
	})
}

// TestASplitMayComeWithTheSnapshotOfTheLeftSide: the wider data goes with it, and the right side comes by its own.
func TestASplitMayComeWithTheSnapshotOfTheLeftSide(t *testing.T) {
	c, n := late(t, func(cfg *Config) { cfg.Compaction = Compaction{FloorBytes: 1 << 10, ShardCapBytes: 4 << 10, Factor: 1} })
	c.fill2(7, "b", 32<<10)
	c.net.HealAll()
	c.until("both sides on n3", func() bool {
		d, _ := n.store.Descriptor(7)
		return d.Epoch.Version == 2 && n.store.replicas.serving(8) != nil
	})
	c.put(8, "y", "2")
	c.put(7, "b", "2")
	c.everywhere(8, "y", "2")
	c.everywhere(7, "b", "2")
	c.everywhere(8, "x", "1")
}

// TestARightSideThatWasRemovedBeforeALateSplitIsDropped: hazards tikv#5852, yugabyte#27056. Its half goes with its data,
// whether only the mark is left of it or a newer replica waits for its snapshot, and whatever crashes.
func TestARightSideThatWasRemovedBeforeALateSplitIsDropped(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	for _, newer := range []bool{false, true} {
		t.Run(fmt.Sprint("newer ", newer), func(t *testing.T) {
			c, n := late(t, nil)
			c.step(n, vote(8, 1, 3, 1, 3, 2)) // it has heard of it once
			c.changed(8, ReplicaChange{Op: Demote, Store: 3})
			c.until("out of joint", func() bool { d := c.desc(8); return !isJoint(d) })
			proof := c.removed(8, 3)
			if err := c.removeReplica(n, 8, 3, proof); err != nil {
				t.Fatal(err)
			}
			if newer {
				c.net.HealAll()
				c.without(7)
				c.changed(8, ReplicaChange{Op: AddLearner, Store: 3})
				c.until("replica 4 waits", func() bool { r := n.store.replicas.lookup(8); return r != nil && r.id == 4 })
			}
			a, b := 0, 0
			c.inClones(n, func() {
				c.net.HealAll()
				c.without(8)
				c.until("the split on n3", func() bool { d, _ := n.store.Descriptor(7); return d.Epoch.Version == 2 })
			}, func(e *engine.Engine, states []engine.ReplicaState) {
				_, _, right, err := e.Get(base.UserKey([]byte("x")), nil)
				_, _, left, err2 := e.Get(base.UserKey([]byte("b")), nil)
				if err != nil || err2 != nil || !left {
					t.Fatalf("the left row is there: %t, %v, %v", left, err, err2)
				}
				for _, st := range states {
					switch {
					case st.Shard == 8 && (st.Desc != nil || !newer):
						t.Fatalf("the removed replica came back: %+v", st)
					case st.Shard == 7 && st.Desc.Epoch.Version == 1:
						if a++; !right {
							t.Fatal("a row went before the split")
						}
					case st.Shard == 7:
						if b++; right {
							t.Fatal("a row of the dropped half stayed")
						}
					}
				}
			})
			if a == 0 || b == 0 {
				t.Fatalf("%d moments before, %d after", a, b)
			}
			if n.store.replicas.lookup(7).dataGoing.Load() {
				t.Fatal("reads are turned away for ever")
			}
			c.without()
			if !newer {
				c.crash(n, 0)
				c.start(n)
				if r := n.store.replicas.lookup(8); r != nil {
					t.Fatalf("%s is back after a restart", r)
				}
				c.changed(8, ReplicaChange{Op: AddLearner, Store: 3})
			}
			c.initialised(8, 3)
			c.put(8, "y", "2")
			c.put(7, "b", "2")
			c.everywhere(8, "y", "2")
			c.everywhere(8, "x", "1")
			c.everywhere(7, "b", "2")
		})
	}
}

// TestARightSideThatIsHereAlreadyIsKept, with what it has come to meanwhile.
func TestARightSideThatIsHereAlreadyIsKept(t *testing.T) {
	c, n := late(t, nil)
	c.put(8, "x", "newer")
	// It cannot be: its range is the left side's until the split. But what is on disk wins, whatever wrote it.
	d := c.desc(8)
	b := n.eng.NewBatch()
	b.CreateReplica(d, 3, 99, nil)
	b.SetApplied(8, &engine.AppliedState{Index: 33, Term: 7, Conf: engine.ConfStateOf(d), Timestamp: 99})
	b.SetTruncated(8, engine.TruncatedState{Index: 33, Term: 7, Conf: engine.ConfStateOf(d)})
	b.SetHardState(8, raftpb.HardState{Term: 9, Vote: 2, Commit: 33})
	if err := n.eng.Commit(b, true); err != nil {
		t.Fatal(err)
	}
	b.Close()
	c.net.HealAll()
	c.without(8)
	c.until("the split on n3", func() bool { d, _ := n.store.Descriptor(7); return d.Epoch.Version == 2 })
	st, ok, err := n.eng.ReplicaState(8)
	if !ok || err != nil || st.Applied.Index != 33 || st.Hard.Term != 9 || st.Hard.Vote != 2 || len(n.faults) > 0 {
		t.Fatalf("%+v %t %v, faults %v", st, ok, err, n.faults)
	}
}

// TestARightSideTakesWritesBeforeTheNextHeartbeat, also if its followers hear of it before they have split: what comes
// too early is kept. No tick passes.
func TestARightSideTakesWritesBeforeTheNextHeartbeat(t *testing.T) {
	for name, slow := range map[string]func(n *testNode, yes bool){
		"nothing but raft": func(n *testNode, yes bool) { n.hold = yes },
		"all but apply":    func(n *testNode, yes bool) { n.lazy = yes },
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, 3, nil)
			c.create(desc(7, "a", "z", 1, 2, 3))
			c.put(7, "x", "1")
			lead := c.leader(7)
			c.each(func(n *testNode) {
				if n != lead {
					slow(n, true)
				}
			})
			ch := c.split(lead, 7, side(8, "m"))
			c.settle()
			select {
			case res := <-ch:
				if res.err != nil {
					t.Fatal(res.err)
				}
			default:
				t.Fatal("the leader waits for its followers' apply")
			}
			c.each(func(n *testNode) { slow(n, false) })
			c.settle()
			if c.leader(8) != lead {
				t.Fatal("s8 is not led where s7 is")
			}
			a := newResponses(t)
			o := op(wire.OpPut, 8, "x", "2")
			o.Version = 2
			req := c.write(lead, o, a, 0)
			c.settle()
			if ans, ok := a.of(req); !ok || ans.Code != wire.OK {
				t.Fatalf("write to s8: %t %s", ok, ans.Code)
			}
			c.each(func(n *testNode) {
				if n.store.replicas.serving(8) == nil {
					t.Errorf("%s has not split", n.id)
				}
			})
		})
	}
}

// TestAnAppendToARightSideIsAnsweredAfterTenSeconds, if no split comes: the left side may have left the store.
func TestAnAppendToARightSideIsAnsweredAfterTenSeconds(t *testing.T) {
	c, n := late(t, nil)
	c.net.HealAll()
	c.without(7)
	lead := c.leader(8)
	c.until("an uninitialised s8", func() bool { return n.store.replicas.lookup(8) != nil })
	if c.tick(); len(lead.ship.done) > 0 {
		t.Fatalf("a snapshot was asked for at once: %v", lead.ship.done)
	}
	c.until("a snapshot", func() bool { return len(lead.ship.done) > 0 })
	if age := c.clock.Boot() - n.store.replicas.lookup(8).born; age < splitPending {
		t.Fatalf("asked for after %s", age)
	}
}

// TestAVoteAskedForDuringTheSplitIsGivenAfterIt: the uninitialised replica stands still then, and another object takes
// its place; what it was sent is stepped into that.
func TestAVoteAskedForDuringTheSplitIsGivenAfterIt(t *testing.T) {
	c, n := late(t, nil)
	c.without(8)
	c.step(n, vote(8, 1, 3, 1, 3, 50))
	n.lazy = true
	c.net.HealAll()
	c.until("the split is committed on n3", func() bool {
		r := n.store.replicas.lookup(7)
		return r.commit.Load() == c.nodes[1].store.replicas.lookup(7).commit.Load() && n.store.workers[0].syncing == 0
	})
	release := c.holdSyncs(n)
	n.lazy = false
	c.drain()
	if r := n.store.replicas.lookup(8); !r.uninitialised() || !r.worker.parked() {
		t.Fatal("the split is not in progress")
	}
	sent := n.sentBy()
	n.store.Step([]raftwire.RaftMessage{vote(8, 2, 3, 2, 3, 60)})
	c.drain()
	if len(*sent) > 0 {
		t.Fatalf("it was not still: %v", *sent)
	}
	release()
	c.settle()
	for _, m := range *sent {
		if m.Shard == 8 && m.Msg.Type == raftpb.MsgVoteResp && m.Msg.Term == 60 && !m.Msg.Reject {
			return
		}
	}
	t.Fatalf("no vote: %v", *sent)
}

// sessions writes synthetic session records into a shard on every live store, as apply would.
func (c *cluster) sessions(shard base.ShardID, ids ...uint64) {
	c.t.Helper()
	c.each(func(n *testNode) {
		b := n.eng.NewBatch()
		for _, id := range ids {
			b.PutSession(shard, engine.Session{ID: id, Data: fmt.Appendf(nil, "session %d", id)})
		}
		if err := n.eng.Commit(b, true); err != nil {
			c.t.Fatal(err)
		}
		b.Close()
	})
}

func sessionIDs(t *testing.T, e *engine.Engine, shard base.ShardID) (out []uint64) {
	t.Helper()
	all, err := e.Sessions(shard)
	if err != nil {
		t.Fatal(err)
	}
	for _, s := range all {
		if want := fmt.Sprintf("session %d", s.ID); string(s.Data) != want {
			t.Fatalf("session %d of %s holds %q", s.ID, shard, s.Data)
		}
		out = append(out, s.ID)
	}
	return out
}

// TestACrashAroundASplitLeavesTheWholeShardOrAllOfItsParts: at each sync of a leader and of a follower, with sessions
// and without, and with an uninitialised right-hand replica in the way.
func TestACrashAroundASplitLeavesTheWholeShardOrAllOfItsParts(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	for _, leads := range []bool{true, false} {
		for _, voted := range []bool{false, true} {
			t.Run(fmt.Sprintf("leader %t, voted %t", leads, voted), func(t *testing.T) {
				c := newCluster(t, 3, nil)
				c.create(desc(7, "a", "z", 1, 2, 3))
				for _, k := range []string{"b", "n", "x"} {
					c.put(7, k, k)
				}
				c.everywhere(7, "x", "x")
				c.sessions(7, 3, 1, 4)
				n := c.leader(7)
				if !leads {
					n = c.nodes[n.id%3+1]
				}
				if voted {
					from := base.ReplicaID(n.id%3 + 1)
					v := vote(8, from, base.ReplicaID(n.id), base.StoreID(from), n.id, 40)
					c.step(n, v)
				}
				whole, parts := 0, 0
				clones := c.inClones(n, func() {
					c.mustSplit(7, side(8, "m"), side(9, "s"))
				}, func(e *engine.Engine, states []engine.ReplicaState) {
					for _, k := range []string{"b", "n", "x"} {
						if _, v, ok, err := e.Get(base.UserKey([]byte(k)), nil); !ok || err != nil || string(v) != k {
							t.Fatalf("%s is %q %t %v", k, v, ok, err)
						}
					}
					states = slices.DeleteFunc(states, func(st engine.ReplicaState) bool { return st.Desc == nil })
					if len(states) == 1 {
						whole++
						if d := states[0].Desc; d.Epoch.Version != 1 || string(d.End) != string(base.UserKey([]byte("z"))) {
							t.Fatalf("half of a split: %s", d)
						}
						return
					}
					parts++
					checkParts(t, e, states, voted)
				})
				if whole == 0 || parts == 0 {
					t.Fatalf("%d clones: %d whole, %d in parts", clones, whole, parts)
				}
				c.crash(n, 0) // it was durable when it was published
				c.start(n)
				c.until("all led", func() bool { return c.leader(7) != nil && c.leader(8) != nil && c.leader(9) != nil })
				for _, k := range []string{"b", "n", "x"} {
					shard := map[string]base.ShardID{"b": 7, "n": 8, "x": 9}[k]
					c.put(shard, k, "again")
					c.everywhere(shard, k, "again")
				}
			})
		}
	}
}

// checkParts checks what a split at m and s has left on a disk.
func checkParts(t *testing.T, e *engine.Engine, states []engine.ReplicaState, voted bool) {
	t.Helper()
	if len(states) != 3 {
		t.Fatalf("%d replicas", len(states))
	}
	start := base.UserKey([]byte("a"))
	for i, st := range states {
		if st.Shard != base.ShardID(7+i) || st.Desc.Epoch.Version != 2 || string(st.Desc.Start) != string(start) {
			t.Fatalf("part %d is %s", i, st.Desc)
		}
		start = st.Desc.End
		if got := sessionIDs(t, e, st.Shard); !slices.Equal(got, []uint64{1, 3, 4}) {
			t.Fatalf("%s has the sessions %v", st.Shard, got)
		}
		if st.Applied.Timestamp < states[0].Applied.Timestamp {
			t.Fatalf("%s is at timestamp %d, its left side at %d", st.Shard, st.Applied.Timestamp, states[0].Applied.Timestamp)
		}
		if i == 0 {
			continue
		}
		if st.Applied.Index < engine.InitialIndex || st.Truncated.Index != engine.InitialIndex {
			t.Fatalf("%s: %+v", st.Shard, st)
		}
		if voted && st.Shard == 8 && (st.Hard.Term < 40 || st.Hard.Term == 40 && st.Hard.Vote == 0) {
			t.Fatalf("a vote was forgotten: %+v", st.Hard)
		}
	}
	if string(start) != string(base.UserKey([]byte("z"))) {
		t.Fatalf("the parts end at %x", start)
	}
}

// TestASplitInTheLogIsAppliedAfterARestart, whether the store led or followed.
func TestASplitInTheLogIsAppliedAfterARestart(t *testing.T) {
	for _, keep := range []int{0, 100} {
		t.Run(fmt.Sprint("keep ", keep), func(t *testing.T) {
			c := newCluster(t, 3, nil)
			c.create(desc(7, "a", "z", 1, 2, 3))
			c.put(7, "x", "1")
			c.everywhere(7, "x", "1")
			lead := c.leader(7)
			c.each(func(n *testNode) { n.hold = true })
			ch := c.split(lead, 7, side(8, "m"))
			c.settle()
			if r := lead.store.replicas.lookup(7); r.commit.Load() <= r.applied.Load() {
				t.Fatal("nothing is committed and not applied")
			}
			c.each(func(n *testNode) {
				n.hold = false
				c.crash(n, keep)
				c.start(n)
			})
			if res := <-ch; !errors.Is(res.err, ErrAmbiguousBoundary) {
				t.Fatalf("who waited was told %v", res.err)
			}
			c.until("both sides led", func() bool { return c.leader(7) != nil && c.leader(8) != nil })
			c.mustGet(8, "x", "1")
			c.put(8, "x", "2")
			c.everywhere(8, "x", "2")
		})
	}
}

// TestARefusedSplitChangesNothingButTheIndex, on every replica alike: its epoch is that of before a conf change which
// came first.
func TestARefusedSplitChangesNothingButTheIndex(t *testing.T) {
	c := newCluster(t, 4, nil)
	c.create(desc(7, "a", "z", 1, 2, 3))
	c.put(7, "x", "1")
	lead := c.leader(7)
	changed := c.change(lead, 7, 1, ReplicaChange{Op: AddLearner, Store: 4})
	split := c.split(lead, 7, side(8, "m")) // in the same step: neither is in the log when the other is checked
	a := newResponses(t)
	req := c.write(lead, op(wire.OpPut, 7, "y", "2"), a, 0)
	if out := c.decided(changed); out.err != nil {
		t.Fatal(out.err)
	}
	res := c.splitOutcome(split)
	var refused *BoundaryError
	if !errors.As(res.err, &refused) || !refused.Retry {
		t.Fatalf("split for an epoch that had passed: %v", res.err)
	}
	if ans, ok := a.of(req); !ok || ans.Code != wire.OK {
		t.Fatalf("the write behind it: %t %s", ok, ans.Code)
	}
	c.initialised(7, 4)
	c.everywhere(7, "y", "2")
	c.each(func(n *testNode) {
		if d, _ := n.store.Descriptor(7); d.Epoch != (base.Epoch{ConfVer: 2, Version: 1}) || n.store.replicas.lookup(8) != nil {
			t.Errorf("%s: %s, s8 %v", n.id, d, n.store.replicas.lookup(8))
		}
	})
	c.mustSplit(7, side(8, "m"))
}
