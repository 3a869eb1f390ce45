package shard

import (
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/leadrank"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

func TestALeaderShortOfSpaceRefusesWhatAddsBytesAndServesTheRest(t *testing.T) {
	c := newCluster(t, 1, nil) // nobody to hand over to
	c.create(desc(7, "", "", 1))
	c.put(7, "a", "1")
	n := c.nodes[1]
	put := (&wire.Sub{Code: wire.OpPut, Key: base.UserKey([]byte("b")), Value: []byte("2")}).Append(nil)
	del := (&wire.Sub{Code: wire.OpDelete, Key: base.UserKey([]byte("a"))}).Append(nil)
	ask := func(code wire.OpCode, key, value string) wire.Code {
		t.Helper()
		a := newResponses(t)
		req := c.write(n, op(code, 7, key, value), a, 0)
		c.until("the answer", func() bool { return a.missing() == 0 })
		ans, _ := a.of(req)
		if ans.Code == wire.DiskFull && !strings.Contains(string(ans.Payload), "space") {
			t.Errorf("the response does not say why: %q", ans.Payload)
		}
		return ans.Code
	}
	for _, level := range []engine.SpaceLevel{engine.SpaceLow, engine.SpaceCritical} {
		n.store.SetSpace(level, 0)
		for what, got := range map[string]struct{ code, want wire.Code }{
			"put":                  {ask(wire.OpPut, "b", "2"), wire.DiskFull},
			"batch with a put":     {ask(wire.OpBatch, "b", string(del)+string(put)), wire.DiskFull},
			"delete":               {ask(wire.OpDelete, "b", ""), wire.OK},
			"range deletion":       {ask(wire.OpDeleteRange, "x", string(base.UserKey([]byte("y")))), wire.OK},
			"batch of deletes":     {ask(wire.OpBatch, "a", string(del)), wire.OK},
			"batch that puts last": {ask(wire.OpBatch, "a", string(del)+string(del)+string(put)), wire.DiskFull},
		} {
			if got.code != got.want {
				t.Errorf("%s, %s: %s, want %s", level, what, got.code, got.want)
			}
		}
		if _, ok := c.get(7, "a"); ok {
			t.Error("the delete was not done")
		}
		for range 30 { // no other voter: it stays
			c.tick()
		}
		if l := c.leader(7); l != n {
			t.Fatal("the leadership is gone")
		}
	}
	n.store.SetSpace(engine.SpaceOK, 0)
	if got := ask(wire.OpPut, "b", "2"); got != wire.OK {
		t.Errorf("once there is room: %s", got)
	}
}

func TestAStoreShortOfSpaceGivesItsLeadershipsToFitStores(t *testing.T) {
	full := map[base.StoreID]bool{2: true}
	c := newCluster(t, 3, func(cfg *Config) { cfg.MayLead = func(s base.StoreID) bool { return !full[s] } })
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	c.leads(7, 1)
	c.nodes[1].store.SetSpace(engine.SpaceLow, 0)
	c.until("n3 leads", func() bool { n := c.leader(7); return n != nil && n.id == 3 })
	c.put(7, "b", "2")
	// All of them: one takes the leadership at most a few times, and writes are refused, not lost in transfers.
	full[1], full[3] = true, true
	term := c.leader(7).store.replicas.lookup(7).lead.Load().term
	c.nodes[2].store.SetSpace(engine.SpaceLow, 0)
	c.nodes[3].store.SetSpace(engine.SpaceLow, 0)
	c.ticks(100)
	if l := c.leader(7); l == nil || l.store.replicas.lookup(7).lead.Load().term > term+1 {
		t.Fatal("leaderships go round among full stores")
	}
}

func TestAFollowerWithAFullDiskTakesNoEntriesUntilItHasRoom(t *testing.T) {
	t.Run("the leader spares it", func(t *testing.T) { testAFullFollower(t, newCluster(t, 3, nil)) })
	t.Run("it drops them", func(t *testing.T) { testAFullFollower(t, newLeaselessCluster(t, 3, nil)) })
}

func testAFullFollower(t *testing.T, c *cluster) {
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	c.leads(7, 1)
	c.everywhere(7, "a", "1")
	n := c.nodes[3]
	n.store.SetSpace(engine.SpaceCritical, 0)
	c.tick() // a heartbeat tells the leader
	_, last, _ := n.log(7)
	for range 5 {
		c.put(7, "b", "2")
		c.tick()
	}
	if _, now, _ := n.log(7); now != last {
		t.Fatalf("its log grew from %d to %d", last, now)
	}
	if l, _, ok := n.store.Leader(7); !ok || l != 1 {
		t.Fatal("it does not hear its leader any more")
	}
	n.store.SetSpace(engine.SpaceLow, 0)
	c.everywhere(7, "b", "2")
}

func TestADrainedStoreLeadsOnlyWhereNobodyElseCan(t *testing.T) {
	c := newLeaselessCluster(t, 3, nil)
	c.create(desc(7, "a", "b", 1, 2, 3))
	c.create(desc(8, "b", "c", 1))
	c.leads(7, 1)
	n := c.nodes[1]
	n.store.PauseLeading(true)
	c.until("another leads", func() bool { l := c.leader(7); return l != nil && l.id != 1 })
	c.ticks(40)
	if c.leader(8) != n {
		t.Error("the shard with one replica has no leader")
	}
	// It wins an election against its will, and gives it away again.
	c.outcome(c.transfer(c.leader(7), 7, 1))
	c.until("another leads", func() bool { l := c.leader(7); return l != nil && l.id != 1 })

	// The leader dies: of the two that are left the other one stands.
	lead := c.leader(7)
	other := c.nodes[5-lead.id]
	c.stop(lead)
	for range 40 {
		if c.tick(); n.store.replicas.lookup(7).lead.Load().leads {
			t.Fatal("the drained store leads though another could")
		}
	}
	if c.leader(7) != other {
		t.Fatal("nobody leads")
	}
	// The other may not win: nobody stands, but for the drained store, late.
	other.filter(func(m *raftwire.RaftMessage) bool {
		return m.Msg.Type != raftpb.MsgPreVote && m.Msg.Type != raftpb.MsgVote &&
			m.Msg.Type != raftpb.MsgApp && m.Msg.Type != raftpb.MsgHeartbeat && m.Msg.Type != raftpb.MsgTimeoutNow
	})
	silent := 0
	for ; !n.store.replicas.lookup(7).lead.Load().leads; silent++ {
		if c.tick(); silent > 200 {
			t.Fatal("no leader for 20 s")
		}
	}
	if silent < quietElections*n.store.cfg.ElectionTick {
		t.Errorf("the drained store stood after %d ticks", silent)
	}
	n.store.PauseLeading(false)
	other.filter(nil)
	c.put(7, "a", "1")
}

// Heartbeats and appends have connections of their own. One whose appends nobody answers is still in touch with a quorum,
// and has nobody to transfer its leadership to.
func TestADrainedStoreLeavesWhatItCannotCommit(t *testing.T) {
	// A store must also drain with a nil Liveness.
	for name, c := range map[string]*cluster{"plain": newPlainCluster(t, 3, nil), "with leases": newCluster(t, 3, nil)} {
		t.Run(name, func(t *testing.T) {
			c.create(desc(7, "", "", 1, 2, 3))
			c.leads(7, 2)
			c.put(7, "a", "1")
			n := c.nodes[1]
			for _, other := range []*testNode{c.nodes[2], c.nodes[3]} {
				other.filter(func(m *raftwire.RaftMessage) bool { return m.Msg.Type != raftpb.MsgAppResp || m.Msg.To != 1 })
			}
			c.transfer(c.nodes[2], 7, 1)
			c.until("it is elected", func() bool { return c.leader(7) == n })
			n.store.PauseLeading(true)
			c.until("another leads", func() bool { l := c.leader(7); return l != nil && l.id != 1 })
			c.put(7, "b", "1")
		})
	}
}

func TestAllStoresDrainedStillElect(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	c.each(func(n *testNode) { n.store.PauseLeading(true) })
	c.stop(c.leader(7))
	c.until("a leader", func() bool { return c.leader(7) != nil })
	a := newResponses(t)
	c.until("a write", func() bool {
		n := c.leader(7)
		if n == nil {
			return false
		}
		req := c.write(n, op(wire.OpPut, 7, "b", "2"), a, time.Second)
		c.settle()
		ans, ok := a.of(req)
		return ok && ans.Code == wire.OK
	})
}

// fullWorld is three stores with three shards, each led by another one, that all hold a value.
func fullWorld(t *testing.T) *cluster {
	t.Helper()
	c := newCluster(t, 3, nil)
	c.create(desc(7, "a", "b", 1, 2, 3))
	c.create(desc(8, "b", "c", 2, 3, 1))
	c.create(desc(9, "c", "d", 3, 1, 2))
	for _, id := range fullShards {
		c.put(id, keyOf(id, "old"), "1")
		c.everywhere(id, keyOf(id, "old"), "1")
	}
	return c
}

var fullShards = []base.ShardID{7, 8, 9}

func keyOf(id base.ShardID, name string) string { return string(rune('a'+id-7)) + name }

// ask sends a write to the leader of a shard until that is one, and returns the response.
func (c *cluster) ask(code wire.OpCode, id base.ShardID, key, value string) wire.Response {
	c.t.Helper()
	for range 100 {
		n := c.leader(id)
		if n == nil {
			c.tick()
			continue
		}
		a := newResponses(c.t)
		o := op(code, id, key, value)
		o.Version = version(n, id)
		req := c.write(n, o, a, 0)
		c.until("the answer", func() bool { return a.missing() == 0 })
		if ans, _ := a.of(req); ans.Code != wire.NotLeader {
			return ans
		}
	}
	c.t.Fatalf("%s has no leader", id)
	return wire.Response{}
}

// TestWithTwoFullDisksOfThreeOnlyWritesThatAddBytesStop: nothing could be committed if the full stores took
// no entries at all, not even the first one of a new leader.
func TestWithTwoFullDisksOfThreeOnlyWritesThatAddBytesStop(t *testing.T) {
	c := fullWorld(t)
	for _, id := range []base.StoreID{1, 2} {
		c.nodes[id].store.SetSpace(engine.SpaceCritical, 0)
	}
	c.tick()
	c.tick() // the heartbeats tell everybody
	served := func(when string) {
		t.Helper()
		for _, id := range fullShards {
			resp := c.ask(wire.OpPut, id, keyOf(id, "more"), "2")
			if resp.Code != wire.DiskFull || resp.Arg != wire.DiskFullForGood ||
				!strings.Contains(string(resp.Payload), "n1 and n2 are full") {
				t.Errorf("%s, put to %s: %s, %d, %q", when, id, resp.Code, resp.Arg, resp.Payload)
			}
			c.mustGet(id, keyOf(id, "old"), "1")
			if resp := c.ask(wire.OpDelete, id, keyOf(id, "gone"), ""); resp.Code != wire.OK {
				t.Errorf("%s, delete in %s: %s %s", when, id, resp.Code, resp.Payload)
			}
		}
	}
	served("at first")
	for _, id := range []base.StoreID{3, 1, 2} { // whoever leads: there are elections
		n := c.nodes[id]
		c.stop(n)
		c.until("leaders without "+id.String(), func() bool {
			return !slices.ContainsFunc(fullShards, func(s base.ShardID) bool { return c.leader(s) == nil })
		})
		for _, s := range fullShards {
			c.mustGet(s, keyOf(s, "old"), "1")
			if resp := c.ask(wire.OpDelete, s, keyOf(s, "gone"), ""); resp.Code != wire.OK {
				t.Errorf("without %s, delete in %s: %s %s", id, s, resp.Code, resp.Payload)
			}
		}
		c.start(n)
		if id != 3 {
			n.store.SetSpace(engine.SpaceCritical, 0)
		}
		c.ticks(20)
		served("after the restart of " + id.String())
	}
	for _, id := range []base.StoreID{1, 2} {
		c.nodes[id].store.SetSpace(engine.SpaceOK, 0)
	}
	c.tick()
	c.tick()
	for _, id := range fullShards {
		if resp := c.ask(wire.OpPut, id, keyOf(id, "more"), "2"); resp.Code != wire.OK {
			t.Errorf("with room again, put to %s: %s %s", id, resp.Code, resp.Payload)
		}
		c.everywhere(id, keyOf(id, "more"), "2")
	}
}

// TestAFullDiskOfThreeIsLeftOutAndCatchesUp: the others write on, send it nothing that it would drop, and fall asleep.
func TestAFullDiskOfThreeIsLeftOutAndCatchesUp(t *testing.T) {
	c := fullWorld(t)
	full := c.nodes[3]
	full.store.SetSpace(engine.SpaceCritical, 0)
	c.until("it leads nothing", func() bool { return c.leader(9) != nil && c.leader(9) != full })
	c.ticks(5)
	sent := 0
	c.each(func(n *testNode) {
		n.tap(func(to base.StoreID, msgs []raftwire.RaftMessage) {
			for i := range msgs {
				if to == full.id && len(msgs[i].Msg.Entries) > 0 {
					sent++
				}
			}
		})
	})
	_, last, _ := full.log(7)
	for range 5 {
		for _, id := range fullShards {
			c.put(id, keyOf(id, "more"), "2")
		}
		c.tick()
	}
	if _, now, _ := full.log(7); now != last || sent > 0 {
		t.Errorf("its log grew from %d to %d; %d appends were sent to it", last, now, sent)
	}
	c.until("the leaders sleep", func() bool {
		return !slices.ContainsFunc(fullShards, func(s base.ShardID) bool {
			l := c.leader(s)
			return l == nil || !l.store.replicas.lookup(s).quiesced.Load()
		})
	})
	// One of the others goes: now it is needed, and takes what it lacks.
	c.stop(c.nodes[1])
	full.store.space.SetSpare(1 << 20)
	for _, id := range fullShards {
		c.mustGet(id, keyOf(id, "more"), "2")
	}
	resp := c.ask(wire.OpPut, 7, "anew", "3")
	if resp.Code != wire.DiskFull || resp.Arg != 0 || !strings.Contains(string(resp.Payload), "n3 is full") {
		t.Errorf("a put that only a full disk could take: %s, %d, %q", resp.Code, resp.Arg, resp.Payload)
	}
	c.start(c.nodes[1])
	full.store.SetSpace(engine.SpaceOK, 0)
	for _, id := range fullShards {
		c.everywhere(id, keyOf(id, "more"), "2")
	}
}

// One full disk of three costs the writes of the others nothing.
func TestWritesThatHaveRoomAreCheckedWithoutAllocations(t *testing.T) {
	c := fullWorld(t)
	n := c.leader(7)
	n.store.OnDisk(n.id%3+1, uint8(engine.SpaceCritical))
	r, put := n.store.replicas.lookup(7), op(wire.OpPut, 7, keyOf(7, "new"), "1")
	if resp, ok := r.refuseForSpace(&put); !ok || !n.store.space.Tight() {
		t.Fatalf("refused: %s", resp.Payload)
	}
	if allocs := testing.AllocsPerRun(100, func() { r.refuseForSpace(&put) }); allocs > 0 {
		t.Errorf("%.0f allocations", allocs)
	}
}

func TestLargeEntriesAreTakenOnAFullDiskOnlyWithinWhatIsSpared(t *testing.T) {
	c := fullWorld(t)
	c.stop(c.nodes[1])
	n := c.nodes[2]
	c.until("leaders", func() bool { return c.leader(7) != nil })
	n.store.SetSpace(engine.SpaceCritical, 0)
	r := n.store.replicas.lookup(7)
	m := func(size int) *raftwire.RaftMessage {
		out := &raftwire.RaftMessage{}
		out.Msg.Type = raftpb.MsgApp
		out.Msg.Entries = append(out.Msg.Entries, raftpb.Entry{Data: make([]byte, size)})
		return out
	}
	n.store.space.SetSpare(100 << 10)
	for i, want := range []struct {
		size    int
		refused bool
	}{{60 << 10, false}, {60 << 10, true}, {30 << 10, false}, {30 << 10, true}, {100, false}, {4 << 10, false}} {
		if got := r.refuseEntries(m(want.size)); got != want.refused {
			t.Errorf("message %d of %d bytes: refused %t", i, want.size, got)
		}
	}
}

func TestQuorumsCountBothHalvesOfAJointConfiguration(t *testing.T) {
	d := desc(7, "", "", 1, 2, 3, 4)
	on := func(stores ...base.StoreID) func(base.StoreID) bool {
		return func(s base.StoreID) bool { return slices.Contains(stores, s) }
	}
	d.Replicas[2].Role, d.Replicas[3].Role = base.RoleOutgoing, base.RoleIncoming
	for _, c := range []struct {
		stores []base.StoreID
		want   bool
	}{{[]base.StoreID{1, 2}, true}, {[]base.StoreID{1, 3}, false}, {[]base.StoreID{1, 4}, false}, {[]base.StoreID{1, 3, 4}, true}} {
		if got := base.HasQuorum(d, on(c.stores...)); got != c.want {
			t.Errorf("%v: %t", c.stores, got)
		}
	}
	d.Replicas[3].Role = base.RoleLearner
	d.Replicas[2].Role = base.RoleVoter
	if base.HasQuorum(d, on(1, 4)) || !base.HasQuorum(d, on(1, 3)) {
		t.Error("a learner counts")
	}
}

// A replica has stopped on a store that answers and has room, and another store is full: only together with the full one
// can the leader commit the change of membership that replaces the first.
func TestAFullDiskHelpsWhereAnotherReplicaHasStopped(t *testing.T) {
	c := fullWorld(t)
	full, damaged := c.nodes[3], c.nodes[2]
	full.store.SetSpace(engine.SpaceCritical, 1<<20)
	c.until("store 1 leads", func() bool {
		l := c.leader(7)
		return l != nil && l.id == 1
	})
	c.ticks(5)
	if n := damaged.store.QuarantineRange(base.UserStart(), base.UserEnd(), "a damaged file"); n != len(fullShards) {
		t.Fatalf("%d replicas have stopped", n)
	}
	a := newResponses(t)
	c.write(c.nodes[1], op(wire.OpPut, 7, "anew", "2"), a, 0) // needs the full store, which takes it once that shows
	c.until("the write is committed", func() bool { return a.missing() == 0 })
	if got := c.ask(wire.OpPut, 7, "anewer", "3"); got.Code != wire.DiskFull || got.Arg != 0 {
		t.Errorf("a put that a full disk has to take: %s %s", got.Code, got.Payload)
	}
	if got := c.ask(wire.OpDelete, 7, "agone", ""); got.Code != wire.OK {
		t.Errorf("delete: %s %s", got.Code, got.Payload)
	}
	full.store.SetSpace(engine.SpaceOK, 0)
	c.until("puts are taken again", func() bool {
		c.tick()
		return c.ask(wire.OpPut, 7, "anewer", "3").Code == wire.OK
	})
}

func TestAnEarlierLackOfSpaceDoesNotDelayAHandOver(t *testing.T) {
	c, lead := liveShard(t, nil)
	lead.store.SetSpace(engine.SpaceLow, 0)
	c.until("it is handed over", func() bool { n := c.leader(7); return n != nil && n != lead })
	lead.store.SetSpace(engine.SpaceOK, 0)
	c.outcome(c.transfer(c.leader(7), 7, lead.id))
	c.until("it is back", func() bool { return c.leader(7) == lead })
	lead.store.PauseLeading(true)
	c.ticks(5 * lead.store.cfg.ElectionTick)
	if c.leader(7) == lead {
		t.Error("the store still leads")
	}
}

func TestTheBestOfSeveralUnfitStoresLeads(t *testing.T) {
	flaws := map[base.StoreID]leadrank.Flaws{}
	c := newCluster(t, 3, func(cfg *Config) { cfg.Flaws = func(s base.StoreID) leadrank.Flaws { return flaws[s] } })
	c.create(desc(7, "", "", 1, 2, 3))
	c.leads(7, 1)
	term := func() uint64 { return c.leader(7).store.replicas.lookup(7).lead.Load().term }
	step := func(low, want base.StoreID, transfers uint64) {
		t.Helper()
		before := term()
		c.nodes[low].store.SetSpace(engine.SpaceLow, 0)
		c.ticks(100)
		if got := c.leader(7).id; got != want || term() != before+transfers {
			t.Fatalf("after the disk of %s became low, %s leads, %d terms later", low, got, term()-before)
		}
	}
	flaws[2], flaws[3] = leadrank.Drained, leadrank.Slow
	c.nodes[2].store.PauseLeading(true)
	c.nodes[3].store.PauseLeading(true)
	step(1, 3, 1)
	step(3, 2, 1)
	c.put(7, "a", "1")
	step(2, 1, 1)
	step(1, 1, 0)
}
