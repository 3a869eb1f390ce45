package shard

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/test/golden"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/wire"
)

type changeOutcome struct {
	d   *base.Descriptor
	err error
}

// change asks for one and returns where its outcome will be.
func (c *cluster) change(n *testNode, shard base.ShardID, confVer uint64, changes ...ReplicaChange) chan changeOutcome {
	c.t.Helper()
	ch := make(chan changeOutcome, 1)
	req := &changeRequest{
		confVer: confVer, changes: changes, ticks: changeHeartbeats * n.store.cfg.HeartbeatTick,
		done: func(d *base.Descriptor, err error) { ch <- changeOutcome{d, err} },
	}
	w := n.store.workerOf(shard)
	if !n.store.call(n.store.replicas.lookup(shard), func(r *replica) { w.startChange(r, req) }) {
		c.t.Fatal("the replica takes no calls")
	}
	return ch
}

func (c *cluster) decided(ch chan changeOutcome) changeOutcome {
	return receive(c.until, "outcome of the change", ch)
}

// mustChange changes replicas at the leader.
func (c *cluster) mustChange(shard base.ShardID, changes ...ReplicaChange) *base.Descriptor {
	c.t.Helper()
	c.until("a leader", func() bool { return c.leader(shard) != nil })
	out := c.decided(c.change(c.leader(shard), shard, 0, changes...))
	if out.err != nil {
		c.t.Fatal(out.err)
	}
	return out.d
}

// shapes waits until all stores that have the shard show one shape.
func (c *cluster) shapes(shard base.ShardID, want string) {
	c.t.Helper()
	c.until("descriptor "+want, func() bool {
		all := true
		c.each(func(n *testNode) {
			if d, ok := n.store.Descriptor(shard); ok {
				all = all && shape(d) == want
			}
		})
		return all
	})
}

func promote(s base.StoreID) ReplicaChange { return ReplicaChange{Op: Promote, Store: s} }
func demote(s base.StoreID) ReplicaChange  { return ReplicaChange{Op: Demote, Store: s} }
func remove(s base.StoreID) ReplicaChange  { return ReplicaChange{Op: Remove, Store: s} }
func add(s base.StoreID) ReplicaChange     { return ReplicaChange{Op: AddLearner, Store: s} }

// learners makes the given stores' replicas of a descriptor learners.
func learners(d *base.Descriptor, stores ...base.StoreID) *base.Descriptor {
	for i := range d.Replicas {
		for _, s := range stores {
			if d.Replicas[i].Store == s {
				d.Replicas[i].Role = base.RoleLearner
			}
		}
	}
	return d
}

func TestAReplicaMovesInOneJointStepEvenIfItLeads(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(learners(desc(7, "", "", 1, 2, 3), 3))
	c.put(7, "a", "1")
	if c.leader(7).id != 1 {
		c.outcome(c.transfer(c.leader(7), 7, 1))
	}
	if d := c.mustChange(7, promote(3), demote(1)); shape(d) != "2 next 4: 1o 2v 3i" {
		t.Fatalf("after the change: %s", d)
	}
	// Nobody asks for it: the leader hands over and the next one leaves the joint configuration.
	c.shapes(7, "3 next 4: 1l 2v 3v")
	c.until("a voter leads", func() bool { n := c.leader(7); return n != nil && n.id != 1 })
	c.put(7, "b", "2")
	c.everywhere(7, "b", "2")

	if d := c.mustChange(7, remove(1)); shape(d) != "4 next 4: 2v 3v" {
		t.Fatalf("after the removal: %s", d)
	}
	gone := c.nodes[1]
	c.until("the replica is gone", func() bool { return gone.store.replicas.lookup(7) == nil })
	mark, ok, err := gone.eng.ReplicaIDs(7)
	if err != nil || !ok || mark.ReplicaID != 0 || mark.NextReplicaID != 4 {
		t.Fatalf("mark %v %t %v", mark, ok, err)
	}
	c.put(7, "c", "3")
	c.crash(gone, 0) // the removal was synced
	c.start(gone)
	if gone.store.replicas.lookup(7) != nil {
		t.Fatal("a crash brings the removed replica back")
	}
	if v, ok, err := rawGet(gone, "a"); ok || err != nil {
		t.Fatalf("its data is still there: %q %v", v, err)
	}
}

func TestChangesThatWouldHurtAreRefusedWithTheirReason(t *testing.T) {
	c := newCluster(t, 5, nil)
	c.create(learners(desc(7, "", "", 1, 2, 3, 4), 4))
	c.put(7, "a", "1")
	lead := c.leader(7)
	follower := c.nodes[lead.id%3+1]
	refused := func(n *testNode, retry bool, why string, confVer uint64, changes ...ReplicaChange) {
		t.Helper()
		out := c.decided(c.change(n, 7, confVer, changes...))
		var ce *ChangeError
		if !errors.As(out.err, &ce) || !strings.Contains(ce.Reason, why) || ce.Retry != retry || ce.Shard != 7 {
			t.Errorf("%v: got %v, want %q, retry %t", changes, out.err, why, retry)
		}
	}
	refused(lead, false, "no change", 0)
	refused(lead, false, "ConfVer 9", 9, add(5))
	refused(lead, false, "holds replica 2", 0, add(2))
	refused(lead, false, "next id, 5", 0, ReplicaChange{Op: AddLearner, Store: 5, Replica: 3})
	refused(lead, false, "no replica on n5", 0, promote(5))
	refused(lead, false, "is 4, not 3", 0, ReplicaChange{Op: Promote, Store: 4, Replica: 3})
	refused(lead, false, "no store", 0, ReplicaChange{Op: Promote})
	refused(lead, false, "unknown", 0, ReplicaChange{Op: 9, Store: 1})
	refused(lead, false, "is a voter", 0, promote(2))
	refused(lead, false, "demote it first", 0, remove(2))
	refused(lead, false, "cannot be combined", 0, add(5), promote(4))
	refused(lead, false, "changed twice", 0, promote(4), promote(4))
	refused(lead, false, "all voters", 0, demote(1), demote(2), demote(3))

	var not *NotLeaderError
	if out := c.decided(c.change(follower, 7, 0, add(5))); !errors.As(out.err, &not) || not.Leader != lead.id {
		t.Errorf("at a follower: %v", out.err)
	}

	// The learner is cut off: it must not become a voter. Then a voter as well: two of three are left, which is enough to
	// go on, and not to lose one more.
	c.net.Isolate(4)
	forget := func() { // raft asks twice in an election timeout or two who has been heard of
		c.ticks(2*lead.store.cfg.ElectionTick + 1)
	}
	forget()
	refused(lead, true, "the learner on n4 has not responded", 0, promote(4))
	c.net.HealAll()
	c.net.Isolate(follower.id)
	forget()
	refused(lead, true, "1 of the 2 voters of the next configuration", 0, demote(6-lead.id-follower.id))
	c.net.HealAll()
	c.put(7, "b", "2")
	if d := c.mustChange(7, promote(4)); shape(d) != "2 next 5: 1v 2v 3v 4i" {
		t.Errorf("a healthy one: %s", d)
	}
	c.shapes(7, "3 next 5: 1v 2v 3v 4v")
}

func TestALaggingLearnerIsNotPromoted(t *testing.T) {
	c := newCluster(t, 3, func(cfg *Config) { cfg.EntryBytes = 1 })
	c.create(learners(desc(7, "", "", 1, 2, 3), 3))
	c.put(7, "a", "1")
	lead := c.leader(7)
	c.nodes[3].filter(func(m *raftwire.RaftMessage) bool { // hears and acknowledges nothing, and seems alive
		return m.Msg.Type != raftpb.MsgAppResp
	})
	a := newResponses(t)
	for range maxPromoteLag + 10 {
		c.write(lead, op(wire.OpPut, 7, "k", "v"), a, time.Hour)
	}
	c.until("the writes", func() bool { return a.missing() == 0 })
	out := c.decided(c.change(lead, 7, 0, promote(3)))
	var ce *ChangeError
	if !errors.As(out.err, &ce) || !ce.Retry || !strings.Contains(ce.Reason, "the learner on n3") {
		t.Fatalf("%v", out.err)
	}
	c.nodes[3].filter(nil)
	c.mustChange(7, promote(3))
	c.shapes(7, "3 next 4: 1v 2v 3v")
}

func TestOfTwoChangesAtOnceOneIsRefused(t *testing.T) {
	c := newCluster(t, 4, nil)
	c.create(learners(desc(7, "", "", 1, 2, 3, 4), 3, 4))
	c.put(7, "a", "1")
	lead := c.leader(7)
	first := c.change(lead, 7, 0, promote(3))
	second := c.change(lead, 7, 0, promote(4))
	if out := c.decided(first); out.err != nil {
		t.Fatal(out.err)
	}
	var ce *ChangeError
	if out := c.decided(second); out.err != nil && (!errors.As(out.err, &ce) || !ce.Retry) {
		t.Fatalf("second: %v", out.err)
	} else if out.err == nil {
		t.Fatal("both were accepted for one ConfVer")
	}
	c.shapes(7, "3 next 5: 1v 2v 3v 4l")
	c.mustChange(7, promote(4))
	c.shapes(7, "5 next 5: 1v 2v 3v 4v")
}

// Raft turns a conf change that it does not like into an empty entry: the waiter must hear a definite response.
func TestAChangeThatRaftOrApplyRefusesIsDefinitelyNotDone(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead := c.leader(7)
	var ce *ChangeError
	expect := func(what string, ch chan error, why string) {
		t.Helper()
		select {
		case err := <-ch:
			if !errors.As(err, &ce) || !strings.Contains(ce.Reason, why) {
				t.Errorf("%s: %v, want %q", what, err, why)
			}
		default:
			t.Errorf("%s: no response", what)
		}
	}
	expect("made for another descriptor",
		c.confChange(lead, 7, confContext{confVer: 5, ops: []confOp{{AddLearner, 4, 9}}}), "the request is for ConfVer 5")
	expect("leaving what is not joint", c.confChange(lead, 7, confContext{confVer: 1}), "Raft")
	lead.hold = true
	first := c.confChange(lead, 7, confContext{confVer: 1, ops: []confOp{{AddLearner, 4, 9}}})
	lead.hold = false
	if second := c.confChange(lead, 7, confContext{confVer: 2, ops: []confOp{{AddLearner, 5, 8}}}); len(first) != 1 {
		t.Error("the first has no response")
	} else if err := <-first; err != nil {
		t.Error(err)
	} else if err := <-second; err != nil {
		t.Error(err)
	}
	c.shapes(7, "3 next 6: 1v 2v 3v 4l 5l")
}

func TestAChangeOfALeaderThatIsCutOffIsAmbiguous(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(learners(desc(7, "", "", 1, 2, 3), 3))
	c.put(7, "a", "1")
	old := c.leader(7)
	c.everywhere(7, "a", "1")
	// The acknowledgements are lost, then the leadership.
	c.each(func(n *testNode) {
		if n != old {
			n.filter(func(m *raftwire.RaftMessage) bool { return m.Msg.Type != raftpb.MsgAppResp })
		}
	})
	ch := c.change(old, 7, 0, add(9))
	c.until("the proposal", func() bool { return len(old.store.replicas.lookup(7).worker.tracked) == 1 })
	c.net.Isolate(old.id)
	if out := c.decided(ch); !errors.Is(out.err, ErrAmbiguousChange) {
		t.Fatalf("%v, want ambiguous", out.err)
	}
	var not *NotLeaderError
	if out := c.decided(c.change(old, 7, 0, add(9))); !errors.As(out.err, &not) {
		t.Fatalf("%v, want not leader", out.err)
	}
	c.each(func(n *testNode) { n.filter(nil) })
	c.net.HealAll()
	c.until("a leader", func() bool { return c.leader(7) != nil })
	c.put(7, "c", "3")
}

// contexts is one of each kind.
func contexts() map[string]confContext {
	return map[string]confContext{
		"leave joint": {confVer: 0x0102, id: 0x1112131415161718},
		"add learner": {confVer: 3, id: 7, ops: []confOp{{AddLearner, 4, 9}}},
		"remove":      {confVer: 3, id: 7, ops: []confOp{{Remove, 4, 9}}},
		"swap":        {confVer: 3, id: 7, ops: []confOp{{Promote, 4, 9}, {Demote, 1, 2}}},
	}
}

func TestConfContextsAreGolden(t *testing.T) {
	var f golden.File
	for _, name := range []string{"leave joint", "add learner", "remove", "swap"} {
		c := contexts()[name]
		f.Add(name, c.append(nil))
	}
	f.Check(t, "confcontext.golden")
	for i, want := range []string{"add learner", "promote", "demote", "remove"} {
		if op := ReplicaOp(i + 1); op.String() != want {
			t.Errorf("operation %d is %s, must stay %s", op, op, want)
		}
	}
}

func FuzzDecodeConfContext(f *testing.F) {
	for _, c := range contexts() {
		b := c.append(nil)
		f.Add(b)
		f.Add(b[:len(b)-1])
		f.Add(append(b, 0))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		c, err := decodeConfContext(b)
		if err != nil {
			if !errors.Is(err, errConfLayout) && !errors.Is(err, base.ErrCorrupt) {
				t.Fatalf("%v wraps neither sentinel", err)
			}
			return
		}
		if !bytes.Equal(c.append(nil), b) {
			t.Fatalf("encodes differently: %x", c.append(nil))
		}
		cc := c.change()
		if data, err := cc.Marshal(); err != nil || len(data) == 0 {
			t.Fatalf("marshal: %v", err)
		}
		// Whatever it asks for, the decision is an error or a descriptor, and never a panic.
		d := desc(7, "a", "b", 1, 2, 9)
		d.Epoch.ConfVer = c.confVer
		next, conf, refused, unknown := decideChange(d, engine.ConfStateOf(d), 20, cc)
		if unknown != nil {
			t.Fatalf("faults: %v", unknown)
		}
		if refused == nil && conf.Equivalent(engine.ConfStateOf(next)) != nil {
			t.Fatalf("%s with configuration %v", next, conf)
		}
	})
}

// shape writes a descriptor as its epoch and roles: "4 next 5: 1v 2v 3l".
func shape(d *base.Descriptor) string {
	var b strings.Builder
	fmt.Fprintf(&b, "%d next %d:", d.Epoch.ConfVer, d.NextReplicaID)
	for _, r := range d.Replicas {
		fmt.Fprintf(&b, " %d%c", r.Replica, r.Role.String()[0])
	}
	return b.String()
}

func TestConfChangesAreDecidedFromTheirContext(t *testing.T) {
	joint := func() *base.Descriptor { // 1 goes, 3 comes
		d := desc(7, "a", "b", 1, 2, 3)
		d.Replicas[0].Role, d.Replicas[2].Role = base.RoleOutgoing, base.RoleIncoming
		return d
	}
	learner := func() *base.Descriptor {
		d := desc(7, "a", "b", 1, 2, 3)
		d.Replicas[2].Role = base.RoleLearner
		return d
	}
	for _, tc := range []struct {
		name string
		d    *base.Descriptor
		c    confContext
		want string // a shape, or part of the reason after "!"
	}{
		{"add a learner", learner(), confContext{confVer: 1, ops: []confOp{{AddLearner, 4, 9}}}, "2 next 5: 1v 2v 3l 4l"},
		{"promote", learner(), confContext{confVer: 1, ops: []confOp{{Promote, 3, 3}}}, "2 next 4: 1v 2v 3i"},
		{"demote", learner(), confContext{confVer: 1, ops: []confOp{{Demote, 1, 1}}}, "2 next 4: 1o 2v 3l"},
		{"swap", learner(), confContext{confVer: 1, ops: []confOp{{Demote, 1, 1}, {Promote, 3, 3}}}, "2 next 4: 1o 2v 3i"},
		{"remove a learner", learner(), confContext{confVer: 1, ops: []confOp{{Remove, 3, 3}}}, "2 next 4: 1v 2v"},
		{"leave", joint(), confContext{confVer: 1}, "2 next 4: 1l 2v 3v"},

		{"stale", learner(), confContext{confVer: 2, ops: []confOp{{AddLearner, 4, 9}}}, "!ConfVer 2"},
		{"leave when not joint", learner(), confContext{confVer: 1}, "!not in a joint"},
		{"change when joint", joint(), confContext{confVer: 1, ops: []confOp{{AddLearner, 4, 9}}}, "!in a joint"},
		{"remove when joint", joint(), confContext{confVer: 1, ops: []confOp{{Remove, 3, 3}}}, "!in a joint"},
		{"an old id", learner(), confContext{confVer: 1, ops: []confOp{{AddLearner, 3, 9}}}, "!next replica id"},
		{"an id from the future", learner(), confContext{confVer: 1, ops: []confOp{{AddLearner, 5, 9}}}, "!next replica id"},
		{"two on a store", learner(), confContext{confVer: 1, ops: []confOp{{AddLearner, 4, 2}}}, "!holds replica 2"},
		{"remove a voter", learner(), confContext{confVer: 1, ops: []confOp{{Remove, 1, 1}}}, "!demote it first"},
		{"promote a voter", learner(), confContext{confVer: 1, ops: []confOp{{Promote, 1, 1}}}, "!is a voter"},
		{"demote a learner", learner(), confContext{confVer: 1, ops: []confOp{{Demote, 3, 3}}}, "!is a learner"},
		{"unknown replica", learner(), confContext{confVer: 1, ops: []confOp{{Promote, 8, 8}}}, "!no replica 8"},
		{"replica on another store", learner(), confContext{confVer: 1, ops: []confOp{{Promote, 3, 2}}}, "!no replica 3"},
		{"no voter left", learner(), confContext{confVer: 1, ops: []confOp{{Demote, 1, 1}, {Demote, 2, 2}}}, "!all voters"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			before := tc.d.String()
			next, conf, refused, unknown := decideChange(tc.d, engine.ConfStateOf(tc.d), 20, tc.c.change())
			if unknown != nil || tc.d.String() != before {
				t.Fatalf("unknown %v; the old descriptor is %s", unknown, tc.d)
			}
			if why, ok := strings.CutPrefix(tc.want, "!"); ok {
				if refused == nil || !strings.Contains(refused.Error(), why) {
					t.Fatalf("refused with %v, want %q", refused, why)
				}
				return
			}
			if refused != nil || shape(next) != tc.want {
				t.Fatalf("%v, %v, want %s", next, refused, tc.want)
			}
			if err := conf.Equivalent(engine.ConfStateOf(next)); err != nil {
				t.Fatal(err)
			}
		})
	}
}

func TestABadConfContextIsRefusedAndALaterLayoutFaults(t *testing.T) {
	d := desc(7, "a", "b", 1, 2, 3)
	decide := func(cc raftpb.ConfChangeV2) (refused, unknown error) {
		_, _, refused, unknown = decideChange(d, engine.ConfStateOf(d), 20, cc)
		return refused, unknown
	}
	add := confContext{confVer: 1, ops: []confOp{{AddLearner, 4, 9}}}
	for name, repair := range map[string]func(*raftpb.ConfChangeV2){
		"none":               func(cc *raftpb.ConfChangeV2) { cc.Context = nil },
		"cut":                func(cc *raftpb.ConfChangeV2) { cc.Context = cc.Context[:9] },
		"a different change": func(cc *raftpb.ConfChangeV2) { cc.Changes[0].NodeID = 5 },
		"of another way":     func(cc *raftpb.ConfChangeV2) { cc.Transition = raftpb.ConfChangeTransitionJointImplicit },
		"of more":            func(cc *raftpb.ConfChangeV2) { cc.Changes = nil },
	} {
		cc := add.change()
		repair(&cc)
		if refused, unknown := decide(cc); refused == nil || unknown != nil {
			t.Errorf("context %s: refused %v, unknown %v", name, refused, unknown)
		}
	}
	cc := add.change()
	cc.Context[0]++
	if _, unknown := decide(cc); !errors.Is(unknown, errConfLayout) {
		t.Errorf("a later layout: %v", unknown)
	}
}

// Random changes, most of them nonsense: what is accepted keeps the descriptor and raft's configuration in step and
// never gives an id out twice.
func TestRandomConfChangesKeepDescriptorAndConfigurationInStep(t *testing.T) {
	seed := uint64(seeds.One(t))
	rng := rand.New(rand.NewPCG(seed, 1))
	accepted := 0
	for range 300 {
		d := desc(7, "a", "b", 1, 2, 3)
		conf := engine.ConfStateOf(d)
		given := map[base.ReplicaID]base.StoreID{1: 1, 2: 2, 3: 3}
		for index := uint64(11); index < 60; index++ {
			c := confContext{confVer: d.Epoch.ConfVer}
			if rng.IntN(10) == 0 {
				c.confVer--
			}
			for range rng.IntN(4) {
				o := confOp{ReplicaOp(1 + rng.IntN(4)), d.NextReplicaID, base.StoreID(1 + rng.IntN(6))}
				if old, ok := d.ReplicaOn(o.store); ok && rng.IntN(8) > 0 {
					o.replica = old.Replica
				}
				c.ops = append(c.ops, o)
			}
			if c.checkShape() != nil {
				continue
			}
			next, nextConf, refused, unknown := decideChange(d, conf, index, c.change())
			if unknown != nil {
				t.Fatal(unknown)
			}
			if refused != nil {
				continue
			}
			accepted++
			if next.Epoch.ConfVer != d.Epoch.ConfVer+1 || next.Epoch.Version != d.Epoch.Version ||
				next.NextReplicaID < d.NextReplicaID || nextConf.Equivalent(engine.ConfStateOf(next)) != nil {
				t.Fatalf("%s became %s with %v", d, next, nextConf)
			}
			for _, r := range next.Replicas {
				if s, ok := given[r.Replica]; ok && s != r.Store {
					t.Fatalf("id %d of %s was that of a replica on %s", r.Replica, next, s)
				}
				given[r.Replica] = r.Store
				if old, ok := d.Replica(r.Replica); !ok && r.Replica != d.NextReplicaID {
					t.Fatalf("%s: new replica %d after %s (%v)", next, r.Replica, d, old)
				}
			}
			d, conf = next, nextConf
		}
	}
	if accepted < 500 {
		t.Errorf("only %d changes were accepted", accepted)
	}
}

// leads makes a store lead a shard.
func (c *cluster) leads(shard base.ShardID, s base.StoreID) {
	c.t.Helper()
	c.until("a leader", func() bool { return c.leader(shard) != nil })
	if n := c.leader(shard); n.id != s {
		c.outcome(c.transfer(n, shard, s))
	}
}

// etcd#10563: the leader of a group of two leaves, and one message is lost.
func TestInAGroupOfTwoTheLeaderLeavesWhateverMessageIsLost(t *testing.T) {
	for _, lost := range []raftpb.MessageType{
		raftpb.MsgTimeoutNow, raftpb.MsgApp, raftpb.MsgAppResp, raftpb.MsgVote, raftpb.MsgVoteResp, raftpb.MsgHeartbeat,
	} {
		for nth := range 6 {
			c := newCluster(t, 2, nil)
			c.create(desc(7, "", "", 1, 2))
			c.put(7, "a", "1")
			c.leads(7, 1)
			c.settle()
			seen := 0
			c.each(func(n *testNode) {
				n.filter(func(m *raftwire.RaftMessage) bool {
					if m.Msg.Type == lost {
						seen++
					}
					return m.Msg.Type != lost || seen != nth+1
				})
			})
			c.change(c.nodes[1], 7, 0, demote(1)) // whose response may be ambiguous
			c.shapes(7, "3 next 3: 1l 2v")
			c.until("the other leads", func() bool { n := c.leader(7); return n != nil && n.id == 2 })
			c.put(7, "b", "2")
			c.each(func(n *testNode) { n.filter(nil) })
			c.mustChange(7, remove(1))
			c.put(7, "c", "3")
			c.until("the replica is gone", func() bool { return c.nodes[1].store.replicas.lookup(7) == nil })
		}
	}
}

// etcd#10998: the learner has not heard that it is a voter, and without its vote nobody can be elected.
func TestAPromotedLearnerThatDoesNotKnowItVotes(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(learners(desc(7, "", "", 1, 2, 3), 3))
	c.put(7, "a", "1")
	c.leads(7, 1)
	c.everywhere(7, "a", "1")
	c.settle()
	c.nodes[1].filter(func(m *raftwire.RaftMessage) bool { return m.To != 3 || len(m.Msg.Entries) == 0 })
	c.mustChange(7, promote(3))
	c.until("the joint configuration is left", func() bool {
		d, _ := c.nodes[2].store.Descriptor(7)
		return shape(d) == "3 next 4: 1v 2v 3v"
	})
	if d, _ := c.nodes[3].store.Descriptor(7); shape(d) != "1 next 4: 1v 2v 3l" {
		t.Fatalf("the learner knows already: %s", d)
	}
	c.stop(c.nodes[1])
	c.until("the other voter leads", func() bool {
		_, _, ok := c.nodes[2].store.Leader(7)
		st, _ := c.nodes[2].store.Status(7)
		return ok && st.Leads
	})
	c.put(7, "b", "2")
	c.everywhere(7, "b", "2")
	c.shapes(7, "3 next 4: 1v 2v 3v")
}

// V13: a leader whose membership ended serves nobody, feeds the others, and goes.
func TestALeaderThatIsNoVoterAnyMoreServesNobodyAndHandsOver(t *testing.T) {
	c := newPlainCluster(t, 3, nil) // with liveness, the failed transfer ends the leadership first (tickLeaseless)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	c.leads(7, 1)
	n := c.nodes[1]
	n.filter(func(m *raftwire.RaftMessage) bool { return m.Msg.Type != raftpb.MsgTimeoutNow }) // no transfer succeeds
	if d := c.mustChange(7, demote(1)); shape(d) != "2 next 4: 1o 2v 3v" {
		t.Fatalf("%s", d)
	}
	ticks := 0
	r := n.store.replicas.lookup(7)
	for ; !r.worker.nonvoter; ticks++ {
		c.tick()
		if ticks > 4*n.store.cfg.ElectionTick {
			t.Fatal("the leader does not leave the joint configuration without a transfer")
		}
	}
	if ticks < 2*n.store.cfg.ElectionTick {
		t.Errorf("left after %d ticks: too soon for a transfer", ticks)
	}
	if !r.worker.leads || r.lead.Load().leads {
		t.Fatalf("raft leads %t, published %t", r.worker.leads, r.lead.Load().leads)
	}
	a := newResponses(t)
	for _, req := range []uint64{
		c.write(n, op(wire.OpPut, 7, "b", "2"), a, time.Hour), c.readIndex(n, 7, a, time.Hour),
	} {
		if ans, ok := a.of(req); !ok || ans.Code != wire.NotLeader || ans.Arg == 1 {
			t.Errorf("request at a leader without a vote: %t %s %d", ok, ans.Code, ans.Arg)
		}
	}
	n.filter(nil)
	c.until("a voter leads", func() bool { l := c.leader(7); return l != nil && l.id != 1 })
	c.put(7, "b", "2")
	c.everywhere(7, "b", "2")
	c.shapes(7, "3 next 4: 1l 2v 3v")
}

// Whoever leads while the shard is joint leaves, at whatever point the leader before was lost.
func TestNoShardStaysJointWhenItsLeadersDie(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	for after := range 12 {
		for _, target := range []base.StoreID{1, 2} { // the leader itself, or a follower, is demoted
			c := newCluster(t, 4, nil)
			c.create(learners(desc(7, "", "", 1, 2, 3, 4), 4))
			c.put(7, "a", "1")
			c.leads(7, 1)
			c.everywhere(7, "a", "1")
			ch := c.change(c.nodes[1], 7, 0, promote(4), demote(target))
			for range after { // so many messages get through
				c.each(func(n *testNode) {
					for n.store.poll() {
						for n.store.workers[0].syncing > 0 && !n.store.poll() {
						}
					}
				})
				c.net.Step()
			}
			c.crash(c.nodes[1], 0)
			c.until("another leader", func() bool { return c.leader(7) != nil })
			joint := 0
			for d := c.desc(7); isJoint(d); d = c.desc(7) {
				c.tick()
				if joint++; joint > 300 {
					t.Fatalf("after %d messages: joint for 30 s: %s", after, d)
				}
			}
			c.put(7, "b", "2")
			c.start(c.nodes[1])
			c.everywhere(7, "b", "2")
			want := shape(c.desc(7))
			if want != "1 next 5: 1v 2v 3v 4l" && want != "3 next 5: 1l 2v 3v 4v" && want != "3 next 5: 1v 2l 3v 4v" {
				t.Errorf("after %d messages: %s", after, want)
			}
			c.shapes(7, want)
			select {
			case out := <-ch: // of a store that crashed: whatever it was told is true
				if out.err == nil && want == "1 next 5: 1v 2v 3v 4l" {
					t.Errorf("after %d messages: acknowledged and lost", after)
				}
			default:
				t.Errorf("after %d messages: no response", after)
			}
		}
	}
}

// desc is the newest descriptor that a leader has applied.
func (c *cluster) desc(shard base.ShardID) *base.Descriptor {
	c.t.Helper()
	c.until("a leader", func() bool { return c.leader(shard) != nil })
	d, _ := c.leader(shard).store.Descriptor(shard)
	return d
}

// TestACrashForgetsNoCommittedConfChange: a follower has acknowledged the end of a joint change, so it knows that its
// beginning is committed, and crashes before it has applied either. In its old configuration it could win an election
// with voters that the shard has left behind, so it must not stand for one before it has caught up with itself (R2).
func TestACrashForgetsNoCommittedConfChange(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.until("everything applied", func() bool {
		return c.nodes[2].store.replicas.lookup(7).applied.Load() == c.nodes[1].store.replicas.lookup(7).applied.Load()
	})
	n := c.nodes[2]
	r := n.store.replicas.lookup(7)
	_, last := r.worker.log.Bounds()
	lastTerm, err := r.worker.log.Term(last)
	if err != nil {
		t.Fatal(err)
	}
	c.net.Crash(1)
	c.net.Crash(3)
	n.hold = true // what is committed is not applied any more

	enter := confContext{confVer: 1, id: 1, ops: []confOp{{Demote, 1, 1}}}
	leave := confContext{confVer: 2, id: 2}
	term := r.lead.Load().term
	m := raftwire.RaftMessage{
		Shard: 7, From: 1, To: 2, FromStore: 1, ToStore: 2,
		Msg: raftpb.Message{
			Type: raftpb.MsgApp, From: 1, To: 2, Term: term, Index: last, LogTerm: lastTerm, Commit: last + 1,
		},
	}
	for i, cc := range []*confContext{&enter, &leave} {
		change := cc.change()
		data, err := change.Marshal()
		if err != nil {
			t.Fatal(err)
		}
		m.Msg.Entries = append(m.Msg.Entries, raftpb.Entry{
			Type: raftpb.EntryConfChangeV2, Term: term, Index: last + 1 + uint64(i), Data: data,
		})
	}
	acked := false
	n.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
		for i := range msgs {
			acked = acked || msgs[i].Msg.Type == raftpb.MsgAppResp && msgs[i].Msg.Index == last+2
		}
	})
	n.store.Step([]raftwire.RaftMessage{m})
	c.settle()
	if !acked {
		t.Fatal("the follower has not acknowledged the end of the change")
	}

	c.crash(n, 0)
	n.hold = true
	c.start(n)
	n.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
		for i := range msgs {
			if typ := msgs[i].Msg.Type; typ == raftpb.MsgPreVote || typ == raftpb.MsgVote {
				t.Fatalf("%s in a configuration that is known to be on its way out", typ)
			}
		}
	})
	c.ticks(60)
	if r := n.store.replicas.lookup(7); r.commit.Load() < last+1 || r.applied.Load() > last {
		t.Fatalf("commit %d, applied %d; the change begins at %d", r.commit.Load(), r.applied.Load(), last+1)
	}
}

func TestAShardGrowsFromOneVoterToThreeAndMovesToOtherStores(t *testing.T) {
	c := newCluster(t, 5, small)
	c.create(desc(7, "", "", 1))
	c.put(7, "a", "1")
	for _, s := range []base.StoreID{2, 3} {
		c.learner(7, s)
		c.put(7, "b", fmt.Sprint(s))
		c.until("the learner is caught up", func() bool {
			out := c.decided(c.change(c.leader(7), 7, 0, promote(s)))
			return out.err == nil
		})
		c.until("not joint", func() bool { return !isJoint(c.desc(7)) })
	}
	c.shapes(7, "7 next 4: 1v 2v 3v")
	// One after the other, the leader's as well.
	for i, from := range []base.StoreID{1, 2} {
		to := base.StoreID(4 + i)
		c.fill(7, 40<<10)
		c.learner(7, to)
		c.until("the swap", func() bool {
			n := c.leader(7)
			return n != nil && c.decided(c.change(n, 7, 0, promote(to), demote(from))).err == nil
		})
		c.until("not joint", func() bool { return !isJoint(c.desc(7)) })
		c.removed(7, from)
		c.until("the old replica is gone", func() bool { return c.nodes[from].store.replicas.lookup(7) == nil })
	}
	c.shapes(7, "15 next 6: 3v 4v 5v")
	c.put(7, "end", "x")
	c.everywhere(7, "end", "x")
	c.mustGet(7, "a", "1")
	for _, id := range c.ids() {
		c.crash(c.nodes[id], 0)
		c.start(c.nodes[id])
	}
	c.until("a leader", func() bool { return c.leader(7) != nil })
	c.mustGet(7, "end", "x")
}

func TestAnOverwrittenChangeDoesNotOutliveItsLeadership(t *testing.T) {
	c := newCluster(t, 4, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "k", "old")
	deposed, a := c.leader(7), newResponses(t)
	r := deposed.store.replicas.lookup(7)
	deposed.filter(func(*raftwire.RaftMessage) bool { return false })
	for range 20 { // they give the change an index that the log does not reach again
		c.write(deposed, op(wire.OpPut, 7, "k", "unsent"), a, time.Hour)
		c.settle()
	}
	c.change(deposed, 7, 0, add(4))
	c.settle()
	at := r.worker.confEntry
	c.net.Isolate(deposed.id)
	c.until("a successor", func() bool { return c.leader(7) != nil && c.leader(7) != deposed })
	deposed.filter(nil)
	c.net.HealAll()
	c.put(7, "k", "new")
	c.everywhere(7, "k", "new")
	c.ticks(30)
	c.leads(7, deposed.id)
	c.put(7, "k", "again")
	if r.lastIndex() >= at {
		t.Fatalf("the log ends at %d, not before the lost change at %d", r.lastIndex(), at)
	}
	if err := c.decided(c.change(deposed, 7, 0, add(4))).err; err != nil {
		t.Fatal(err)
	}
}
