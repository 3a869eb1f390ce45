package shard

import (
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

// eachSync runs f on a goroutine of its own and calls at at each moment at which a sync of the store's disk waits.
func eachSync(n *testNode, f func(), at func()) {
	release := n.fs.HoldSyncs()
	done := make(chan struct{})
	go func() {
		defer close(done)
		f()
	}()
	for {
		select {
		case <-done:
			release()
			return
		default:
		}
		if n.fs.HeldSyncs() == 0 {
			runtime.Gosched()
			continue
		}
		at()
		next := n.fs.HoldSyncs() // before the release: the next sync waits again
		release()
		release = next
		runtime.Gosched() // the released sync counts as held until it runs, and at would see the same moment again and again
	}
}

// inClones opens what a power loss at each sync of f could leave of the store.
func (c *cluster) inClones(n *testNode, f func(), check func(e *engine.Engine, states []engine.ReplicaState)) int {
	c.t.Helper()
	var clones []*engine.FS
	eachSync(n, f, func() {
		for _, keep := range []int{0, 50, 100} {
			clones = append(clones, n.fs.CrashClone(keep, int64(len(clones))))
		}
	})
	for i, fs := range clones {
		e, err := engine.Open(engine.Options{Dir: "data", FS: fs, Fatal: func(err error) { c.t.Error(err) }})
		if err != nil {
			c.t.Fatalf("clone %d: %v", i, err)
		}
		states, err := e.LoadReplicas()
		if err != nil {
			c.t.Fatalf("clone %d: %v", i, err)
		}
		check(e, states)
		if err := e.Close(); err != nil {
			c.t.Fatal(err)
		}
	}
	return len(clones)
}

// message is one raft message between stores.
func message(t raftpb.MessageType, shard base.ShardID, from, to base.ReplicaID, fromStore, toStore base.StoreID, term uint64) raftwire.RaftMessage {
	return raftwire.RaftMessage{
		Shard: shard, From: from, To: to, FromStore: fromStore, ToStore: toStore,
		Msg: raftpb.Message{Type: t, From: uint64(from), To: uint64(to), Term: term},
	}
}

// vote asks for one with a log that is ahead of everybody's.
func vote(shard base.ShardID, from, to base.ReplicaID, fromStore, toStore base.StoreID, term uint64) raftwire.RaftMessage {
	m := message(raftpb.MsgVote, shard, from, to, fromStore, toStore, term)
	m.Msg.Index, m.Msg.LogTerm = 1000, term-1
	return m
}

func (c *cluster) step(n *testNode, msgs ...raftwire.RaftMessage) {
	n.store.Step(msgs)
	c.settle()
}

// sentBy collects what a store sends.
func (n *testNode) sentBy() *[]raftwire.RaftMessage {
	var out []raftwire.RaftMessage
	n.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) { out = append(out, msgs...) })
	return &out
}

func TestAMessageCreatesAReplicaOnlyWhereItMay(t *testing.T) {
	c := newCluster(t, 1, nil)
	n := c.nodes[1]
	hb := func(to base.ReplicaID) raftwire.RaftMessage {
		return message(raftpb.MsgHeartbeat, 9, 1, to, 2, 1, 6)
	}
	wrong := map[string]raftwire.RaftMessage{
		"an answer":            message(raftpb.MsgAppResp, 9, 1, 4, 2, 1, 6),
		"an order":             message(raftpb.MsgTimeoutNow, 9, 1, 4, 2, 1, 6),
		"for another store":    message(raftpb.MsgHeartbeat, 9, 1, 4, 2, 3, 6),
		"without a term":       message(raftpb.MsgHeartbeat, 9, 1, 4, 2, 1, 0),
		"from nobody":          message(raftpb.MsgHeartbeat, 9, 0, 4, 2, 1, 6),
		"from itself":          message(raftpb.MsgHeartbeat, 9, 4, 4, 2, 1, 6),
		"from this very store": message(raftpb.MsgHeartbeat, 9, 1, 4, 1, 1, 6),
		"to nobody":            message(raftpb.MsgHeartbeat, 9, 1, 0, 2, 1, 6),
		"of no shard":          message(raftpb.MsgHeartbeat, 0, 1, 4, 2, 1, 6),
	}
	for what, m := range wrong {
		if c.step(n, m); n.store.replicas.lookup(9) != nil || n.store.replicas.lookup(0) != nil {
			t.Fatalf("a message %s created a replica", what)
		}
	}
	for i, typ := range []raftpb.MessageType{raftpb.MsgApp, raftpb.MsgHeartbeat, raftpb.MsgVote, raftpb.MsgPreVote} {
		id := shardID(20 + i)
		m := message(typ, id, 1, 4, 2, 1, 6)
		c.step(n, m)
		r := n.store.replicas.lookup(id)
		if r == nil || r.id != 4 || !r.uninitialised() {
			t.Fatalf("%s: replica %v", typ, r)
		}
		if mark, ok, err := n.eng.ReplicaIDs(id); err != nil || !ok || mark != (engine.IDRecord{ReplicaID: 4, NextReplicaID: 5}) {
			t.Fatalf("%s: mark %+v, %t, %v", typ, mark, ok, err)
		}
	}

	// The marks of removed replicas outlive the process.
	b := n.eng.NewBatch()
	b.RemoveReplica(engine.Removal{Shard: 9, IDs: engine.IDRecord{NextReplicaID: 7}})
	if err := n.eng.Commit(b, true); err != nil {
		t.Fatal(err)
	}
	b.Close()
	for range 2 {
		for _, id := range []base.ReplicaID{1, 4, 6} {
			if c.step(n, hb(id)); n.store.replicas.lookup(9) != nil {
				t.Fatalf("replica %d came back", id)
			}
		}
		c.crash(n, 0)
		c.start(n)
	}
	if c.step(n, hb(7)); n.store.replicas.lookup(9) == nil {
		t.Fatal("a newer replica may exist")
	}
}

func TestAReplicaIsOnDiskBeforeItHearsItsFirstMessage(t *testing.T) {
	c := newCluster(t, 1, nil)
	n := c.nodes[1]
	sent := n.sentBy()
	release := c.holdSyncs(n)
	n.store.Step([]raftwire.RaftMessage{vote(9, 1, 4, 2, 1, 6)})
	for range 5 {
		c.drain()
		n.store.Step([]raftwire.RaftMessage{vote(9, 1, 4, 2, 1, 6)}) // it asks again and again
	}
	if n.store.replicas.lookup(9) != nil || len(*sent) > 0 {
		t.Fatalf("answered before the mark was durable: %v", *sent)
	}
	lost := n.fs.CrashClone(0, 1)
	e, err := engine.Open(engine.Options{Dir: "data", FS: lost})
	if err != nil {
		t.Fatal(err)
	}
	if _, ok, err := e.ReplicaIDs(9); ok || err != nil {
		t.Fatalf("the mark was not synced and is there: %t, %v", ok, err)
	}
	if err := e.Close(); err != nil {
		t.Fatal(err)
	}
	release()
	c.settle() // what came too early is answered now, once
	if len(*sent) != 1 || (*sent)[0].Msg.Type != raftpb.MsgVoteResp || (*sent)[0].Msg.Reject {
		t.Fatalf("sent %v, want a vote", *sent)
	}
}

// TestAnUninitialisedReplicaVotesOnceAndNeverCampaigns: to clients it is not there.
func TestAnUninitialisedReplicaVotesOnceAndNeverCampaigns(t *testing.T) {
	c := newCluster(t, 1, nil)
	n := c.nodes[1]
	c.step(n, vote(9, 1, 4, 2, 1, 6)) // creates
	sent := n.sentBy()
	c.step(n, vote(9, 1, 4, 2, 1, 6))
	for incarnation := range 3 {
		if incarnation > 0 {
			c.crash(n, 0)
			c.start(n)
			sent = n.sentBy()
		}
		c.step(n, vote(9, 2, 4, 3, 1, 6)) // another candidate of the same term
		c.step(n, message(raftpb.MsgTimeoutNow, 9, 1, 4, 2, 1, 6))
		// What would follow on nothing, and what would be committed in nothing.
		app := message(raftpb.MsgApp, 9, 1, 4, 2, 1, 6)
		app.Msg.Entries = []raftpb.Entry{{Index: 1, Term: 6}}
		heartbeat := message(raftpb.MsgHeartbeat, 9, 1, 4, 2, 1, 6)
		heartbeat.Msg.Commit = 12
		c.step(n, app, heartbeat)
		c.ticks(40)
		for _, m := range *sent {
			if m.Msg.Type == raftpb.MsgVote || m.Msg.Type == raftpb.MsgPreVote {
				t.Fatalf("it campaigns: %s", m.Msg.String())
			}
			if m.Msg.Type == raftpb.MsgVoteResp && !m.Msg.Reject && m.To != 1 {
				t.Fatalf("it voted for %d after 1", m.To)
			}
		}
		r := n.store.replicas.lookup(9)
		if r == nil || !r.uninitialised() || len(n.faults) > 0 {
			t.Fatalf("replica %v, faults %v", r, n.faults)
		}
		if hs := r.worker.rn.BasicStatus().HardState; hs.Term != 6 || hs.Vote != 1 || hs.Commit != 0 {
			t.Fatalf("incarnation %d: hard state %+v", incarnation, hs)
		}
	}
	a := newResponses(t)
	req := c.write(n, op(wire.OpPut, 9, "a", "1"), a, 0)
	rd := c.readIndex(n, 9, a, 0)
	for _, id := range []uint64{req, rd} {
		if ans, ok := a.of(id); !ok || ans.Code != wire.ShardNotFound {
			t.Fatalf("response %v %t", ans.Code, ok)
		}
	}
	o := op(wire.OpGet, 9, "a", "")
	var ans wire.Response
	if _, err := wire.DecodeResponse(n.store.Read(&o, nil), &ans); err != nil || ans.Code != wire.ShardNotFound {
		t.Fatalf("read: %v %v", ans.Code, err)
	}
	if _, err := n.store.Progress(t.Context(), 9); !errors.As(err, new(*NotFoundError)) {
		t.Fatalf("progress: %v", err)
	}
	if _, ok := n.store.Descriptor(9); ok {
		t.Fatal("it has a descriptor")
	}
	st, ok := n.store.Status(9)
	if !ok || st.Desc != nil || st.Shard != 9 || st.Replica != 4 || st.Faulted != "" {
		t.Fatalf("status %+v %t", st, ok)
	}
	if all := n.store.Summaries(); len(all) != 1 || all[0].Shard != 9 || all[0].Desc != nil {
		t.Fatalf("summaries %+v", all)
	}
}

// TestCreateOverAnUninitialisedReplicaKeepsItsVote: at the founding, a store that is quicker asks for votes before the
// replica has been created here. The vote given then must bind the replica that Create makes of it.
func TestCreateOverAnUninitialisedReplicaKeepsItsVote(t *testing.T) {
	c := newCluster(t, 3, nil)
	n := c.nodes[3]
	c.step(n, vote(7, 1, 3, 1, 3, 8)) // creates
	c.step(n, vote(7, 1, 3, 1, 3, 8))
	d := desc(7, "", "", 1, 2, 3)
	create := func() error {
		ch := make(chan error, 1)
		cr := &creation{desc: d, id: 3}
		if wait, err := n.store.lifecycle.create(cr, func(err error) { ch <- err }); err != nil || wait != nil {
			return fmt.Errorf("wait %v: %w", wait, err)
		}
		c.settle()
		return <-ch
	}
	clones := c.inClones(n, func() {
		if err := create(); err != nil {
			t.Error(err)
		}
	}, func(_ *engine.Engine, states []engine.ReplicaState) {
		if len(states) != 1 || states[0].Hard.Term != 8 || states[0].Hard.Vote != 1 {
			t.Fatalf("a crash leaves %+v", states)
		}
	})
	if clones == 0 {
		t.Fatal("no sync was seen")
	}
	r := n.store.replicas.serving(7)
	if r == nil || r.worker.rn.BasicStatus().Vote != 1 || r.worker.rn.BasicStatus().Term != 8 {
		t.Fatalf("replica %v", r)
	}
	if err := create(); err != nil { // idempotent
		t.Fatal(err)
	}
	if n.store.replicas.lookup(7) != r {
		t.Fatal("a second Create replaced the replica")
	}
	for _, id := range []base.StoreID{1, 2} {
		if err := c.nodes[id].store.Create(d, nil, id == 1); err != nil {
			t.Fatal(err)
		}
	}
	c.until("a leader", func() bool { return c.leader(7) != nil })
	c.put(7, "a", "1")
	c.everywhere(7, "a", "1")
}

func TestCreationsByMessageAreBounded(t *testing.T) {
	c := newCluster(t, 1, nil)
	n := c.nodes[1]
	var msgs []raftwire.RaftMessage
	for i := range maxNewcomers + 50 {
		m := message(raftpb.MsgHeartbeat, shardID(100+i), 1, 4, 2, 1, 6)
		msgs = append(msgs, m, m)
	}
	c.step(n, msgs...)
	if got := len(n.store.Summaries()); got != maxNewcomers {
		t.Fatalf("%d replicas", got)
	}
	for i := range 2 * maxTombstones {
		n.store.replicas.Lock()
		n.store.lifecycle.cacheTombstoneLocked(shardID(10_000+i), engine.IDRecord{NextReplicaID: 5})
		n.store.replicas.Unlock()
	}
	if got := len(n.store.lifecycle.tombstones); got > maxTombstones {
		t.Fatalf("%d marks in memory", got)
	}
}

func TestOrphansAskInTime(t *testing.T) {
	c := newLeaselessCluster(t, 4, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	lead := c.leader(7)
	var other *testNode
	for _, id := range []base.StoreID{1, 2, 3} {
		if id != lead.id {
			other = c.nodes[id]
		}
	}
	c.ticks(50)
	c.each(func(n *testNode) {
		if o := n.store.Orphans(); len(o) > 0 {
			t.Fatalf("orphans of a healthy shard on %s: %v", n.id, o)
		}
	})
	reasons := func(n *testNode) (out []string) {
		for _, o := range n.store.Orphans() {
			out = append(out, o.Reason)
		}
		return out
	}
	c.net.Isolate(other.id)
	c.ticks(21)
	if got := reasons(other); !slices.Equal(got, []string{"no message from a leader for 2.1s"}) {
		t.Fatalf("cut off: %q", got)
	}
	c.net.HealAll()
	c.until("heard again", func() bool { return len(other.store.Orphans()) == 0 })

	c.step(other, message(raftpb.MsgHeartbeat, 7, 1, 9, 1, other.id, 50))
	if got := reasons(other); !slices.Equal(got, []string{"this store receives messages for a newer replica of the shard"}) {
		t.Fatalf("newer: %q", got)
	}
	lead.store.faults.fault(lead.store.replicas.lookup(7), "broken", nil)
	if got := reasons(lead); !slices.Equal(got, []string{"faulted: broken"}) {
		t.Fatalf("faulted: %q", got)
	}
	n := c.nodes[4]
	c.step(n, message(raftpb.MsgHeartbeat, 9, 1, 4, 2, 4, 6))
	if got := reasons(n); len(got) > 0 {
		t.Fatalf("fresh: %q", got)
	}
	c.pass(orphanAge + time.Second)
	if got := reasons(n); !slices.Equal(got, []string{"uninitialised for 11s"}) {
		t.Fatalf("uninitialised: %q", got)
	}
}

// TestAReplicaThatCannotBeOpenedIsNotWrittenOver: it is on disk and not in the maps until the next start. A message, to
// it or to an older replica of the shard, must neither take back its votes nor its mark (I1).
func TestAReplicaThatCannotBeOpenedIsNotWrittenOver(t *testing.T) {
	c := newCluster(t, 1, nil)
	n := c.nodes[1]
	b := n.eng.NewBatch()
	b.CreateUninitialised(9, 5, raftpb.HardState{Term: 8, Vote: 3})
	if err := n.eng.Commit(b, true); err != nil {
		t.Fatal(err)
	}
	b.Close()
	for _, to := range []base.ReplicaID{4, 5, 6} {
		c.step(n, message(raftpb.MsgHeartbeat, 9, 1, to, 2, 1, 6))
	}
	st, ok, err := n.eng.ReplicaState(9)
	if !ok || err != nil || st.IDs.ReplicaID != 5 || st.Hard.Vote != 3 {
		t.Fatalf("%+v, %t, %v", st, ok, err)
	}
}

func TestCreateIsIdempotentAndSynced(t *testing.T) {
	c := newCluster(t, 1, nil)
	n := c.nodes[1]
	d := desc(7, "a", "c", 1)
	rows := []engine.KV{{Key: base.UserKey([]byte("a")), Value: []byte("first")}}
	for range 2 {
		if err := n.store.Create(d, rows, true); err != nil {
			t.Fatal(err)
		}
	}
	c.until("leader", func() bool { return c.leader(7) != nil })
	c.put(7, "a", "second")
	if err := n.store.Create(d, rows, true); err != nil {
		t.Fatal(err)
	}
	c.mustGet(7, "a", "second")

	rows = []engine.KV{{Key: base.UserKey([]byte("d")), Value: []byte("x")}}
	if err := n.store.Create(desc(8, "c", "e", 1), rows, false); err != nil {
		t.Fatal(err)
	}
	c.crash(n, 0)
	c.start(n)
	if v, ok := c.local(n, 8, "d"); !ok || v != "x" {
		t.Fatalf("first rows after a power loss: %q %t", v, ok)
	}
}

func TestCreateRefusesOverlapsOtherIdsAndForeignDescriptors(t *testing.T) {
	c := newCluster(t, 1, nil)
	s := c.nodes[1].store
	if err := s.Create(desc(7, "b", "d", 1), nil, false); err != nil {
		t.Fatal(err)
	}
	var overlap *OverlapError
	for _, d := range []*base.Descriptor{
		desc(8, "a", "c", 1), desc(8, "c", "e", 1), desc(8, "a", "z", 1), desc(8, "b", "d", 1),
	} {
		if err := s.Create(d, nil, false); !errors.As(err, &overlap) || overlap.Old.Shard != 7 {
			t.Errorf("%s: %v", d, err)
		}
	}
	for _, d := range []*base.Descriptor{desc(8, "a", "b", 1), desc(9, "d", "e", 1)} {
		if err := s.Create(d, nil, false); err != nil {
			t.Errorf("%s: %v", d, err)
		}
	}
	later := desc(7, "b", "d", 2, 1)
	var mark *ReplicaIDError
	if err := s.Create(later, nil, false); !errors.As(err, &mark) || mark.Have != 1 {
		t.Errorf("another id: %v", err)
	}
	if err := s.Create(desc(10, "x", "y", 2), nil, false); err == nil {
		t.Error("a descriptor without this store was accepted")
	}
	out := []engine.KV{{Key: base.UserKey([]byte("q")), Value: nil}}
	if err := s.Create(desc(10, "x", "y", 1), out, false); err == nil {
		t.Error("rows outside the range were accepted")
	}
}

func TestConcurrentCreatesOfOneShardAgree(t *testing.T) {
	c := newCluster(t, 1, nil)
	s := c.nodes[1].store
	var wg sync.WaitGroup
	errs := make([]error, 8)
	for i := range errs {
		wg.Go(func() { errs[i] = s.Create(desc(7, "a", "b", 1), nil, true) })
	}
	wg.Wait()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
	c.until("leader", func() bool { return c.leader(7) != nil })
	if n := len(s.Summaries()); n != 1 {
		t.Fatalf("%d replicas", n)
	}
}

func TestMessagesForOtherReplicasOrFromStrangersAreDropped(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	follower := c.nodes[c.leader(7).id%3+1]
	r := follower.store.replicas.lookup(7)
	lead := c.leader(7).id
	good := raftwire.RaftMessage{
		Shard: 7, From: base.ReplicaID(lead), To: r.id, FromStore: lead, ToStore: follower.id,
	}
	good.Msg.From, good.Msg.To, good.Msg.Type = uint64(good.From), uint64(good.To), 8 // heartbeat
	good.Msg.Term = 6
	if why := r.refuse(&good); why != "" {
		t.Fatalf("a good message is refused: %s", why)
	}
	newer := good
	newer.From, newer.Msg.From, newer.FromStore = 17, 17, 9
	if why := r.refuse(&newer); why != "" {
		t.Fatalf("a replica newer than our descriptor is refused: %s", why)
	}
	for what, change := range map[string]func(m *raftwire.RaftMessage){
		"older replica here":   func(m *raftwire.RaftMessage) { m.To, m.Msg.To = m.To+1, m.Msg.To+1 },
		"other store":          func(m *raftwire.RaftMessage) { m.ToStore++ },
		"inner address":        func(m *raftwire.RaftMessage) { m.Msg.To++ },
		"from another store":   func(m *raftwire.RaftMessage) { m.FromStore = 9 },
		"from nobody":          func(m *raftwire.RaftMessage) { m.From, m.Msg.From = 0, 0 },
		"from ourselves":       func(m *raftwire.RaftMessage) { m.From, m.Msg.From, m.FromStore = m.To, m.Msg.To, m.ToStore },
		"snapshot":             func(m *raftwire.RaftMessage) { m.Msg.Type = 7 },
		"proposal":             func(m *raftwire.RaftMessage) { m.Msg.Type = 2 },
		"campaign":             func(m *raftwire.RaftMessage) { m.Msg.Type = 0 },
		"forwarded read index": func(m *raftwire.RaftMessage) { m.Msg.Type = 15 },
		"no term":              func(m *raftwire.RaftMessage) { m.Msg.Term = 0 },
		"entries with a gap": func(m *raftwire.RaftMessage) {
			m.Msg.Type, m.Msg.Index = 3, 11
			m.Msg.Entries = []raftpb.Entry{{Term: 6, Index: 12}, {Term: 6, Index: 14}}
		},
		"an entry of a later term": func(m *raftwire.RaftMessage) {
			m.Msg.Type, m.Msg.Index = 3, 11
			m.Msg.Entries = []raftpb.Entry{{Term: 7, Index: 12}}
		},
	} {
		m := good
		change(&m)
		if r.refuse(&m) == "" {
			t.Errorf("%s: accepted", what)
		}
	}
	d := desc(7, "", "", 1, 2, 3)
	d.Replicas, d.NextReplicaID, d.Epoch.ConfVer = d.Replicas[:2], 4, 2
	r.desc.Store(d)
	gone := good
	gone.From, gone.Msg.From, gone.FromStore = 3, 3, 3
	if r.refuse(&gone) != "stale-replica" {
		t.Error("a removed replica is heard")
	}
}

// Rule I7. Whoever parks a replica reads its HardState and writes over its state: what is still in flight would be lost, or
// would come after it.
func TestAParkedReplicaHasNothingUnderWayAndTakesNothing(t *testing.T) {
	c := newLeaselessCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	c.settle()
	lead := c.leader(7)
	r := lead.store.replicas.lookup(7)
	a := newResponses(t)
	parked := false
	park := func() {
		parked = false
		lead.store.lifecycle.park(r, func(ok bool) { parked = ok })
		c.drain()
	}

	release := c.holdSyncs(lead)
	c.write(lead, op(wire.OpPut, 7, "b", "2"), a, 0)
	c.drain()
	park()
	if parked {
		t.Error("it stands still while its Ready waits for the disk")
	}
	release()
	c.settle()
	if !parked {
		t.Fatal("it does not stand still, though its Ready is done")
	}
	lead.store.lifecycle.unpark(r)
	c.settle()

	lead.lazy = true // apply stands still there
	c.write(lead, op(wire.OpPut, 7, "c", "3"), a, 0)
	c.settle()
	park()
	if parked {
		t.Error("it stands still while apply has entries of it")
	}
	lead.lazy = false
	c.settle()
	if !parked {
		t.Fatal("it does not stand still, though apply has come to rest")
	}

	term := r.worker.rn.BasicStatus().Term
	lead.store.Step([]raftwire.RaftMessage{msgBetween(7, lead.id%3+1, lead.id, raftpb.Message{
		Type: raftpb.MsgHeartbeat, Term: term + 1,
	})})
	c.settle()
	if got := r.worker.rn.BasicStatus().Term; got != term {
		t.Errorf("it has taken a message of term %d while it stands still in term %d", got, term)
	}
	lead.store.lifecycle.unpark(r)
	c.until("it takes the message", func() bool { return r.worker.rn.BasicStatus().Term > term })
	c.everywhere(7, "c", "3")
}
