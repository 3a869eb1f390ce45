package shard

import (
	"errors"
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// testAsker asks the leader of the left shard as the node does, if there is one to be reached.
type testAsker struct {
	c   **cluster
	cut *atomic.Bool // nobody can be asked
}

// AskMerge implements MergeAsker. It is called while the test's goroutine moves the stores, so it can look at them.
func (a testAsker) AskMerge(q MergeOutcomeRequest, abort bool, done func(MergeOutcome)) {
	c := *a.c
	var lead *testNode
	if c != nil && !a.cut.Load() {
		lead = c.leader(q.Left)
	}
	if lead == nil {
		done(apply.MergeUnknown)
		return
	}
	if out, err := lead.store.MergeDecision(MergeOutcomeRequest{ID: q.ID, Left: q.Left, Epoch: q.Epoch}); err != nil || out.Final() || !abort {
		done(out)
		return
	}
	// Without a goroutine, which the test's time would outrun.
	cmd := wire.AbortMerge{ID: q.ID, Right: q.Right, Epoch: q.Epoch}
	lead.store.call(lead.store.replicas.lookup(q.Left), func(r *replica) {
		if r.mayPropose(abortMergeName) != nil {
			done(apply.MergeUnknown)
			return
		}
		r.proposeBoundary(wire.EntryAbortMerge, abortMergeName, cmd.Append,
			func(*base.Descriptor, uint64, error) { done(apply.MergeUnknown) }) // the next request finds out
	})
}

// askingPair is newPair whose frozen shards ask.
func askingPair(t *testing.T, stores int, tune func(*Config)) (*cluster, *atomic.Bool) {
	var c *cluster
	cut := new(atomic.Bool)
	made := newPair(t, stores, func(cfg *Config) {
		cfg.Merges = testAsker{&c, cut}
		if tune != nil {
			tune(cfg)
		}
	})
	c = made
	return c, cut
}

func TestAShardWhoseMergeNobodyCommitsThawsWhoeverLeads(t *testing.T) {
	for _, when := range []string{"at once", "the leader is cut off", "the leader moves", "all restart", "nobody can be asked for a while"} {
		t.Run(when, func(t *testing.T) {
			c, cut := askingPair(t, 3, nil)
			c.put(8, "x", "1")
			cmd := c.mustFreeze(1, 8, 7)
			lead := c.leader(8)
			switch when {
			case "the leader is cut off":
				c.net.Isolate(lead.id)
				c.until("another leader", func() bool { n := c.leader(8); return n != nil && n != lead })
			case "the leader moves":
				ch := c.transfer(lead, 8, lead.id%3+1)
				if res := c.outcome(ch); res.err != nil {
					t.Fatalf("a frozen shard may change its leader: %v", res.err)
				}
			case "all restart":
				for _, id := range c.ids() {
					c.crash(c.nodes[id], 0)
				}
				for _, id := range c.ids() {
					c.start(c.nodes[id])
				}
			case "nobody can be asked for a while":
				cut.Store(true)
				c.ticks(300)
				if st, _ := c.leader(8).store.AppliedState(8); st.Freeze == nil {
					t.Fatal("thawed on a guess")
				}
				cut.Store(false)
			}
			thawed := func() bool {
				n := c.leader(8)
				if n == nil {
					return false
				}
				st, err := n.store.AppliedState(8)
				return err == nil && st.Freeze == nil
			}
			for range 5 {
				c.untilOr(thawed)
			}
			if !thawed() {
				t.Fatal("still frozen")
			}
			c.net.HealAll()
			c.until("a leader of the left one", func() bool { return c.leader(7) != nil })
			// Too late, at whichever leader.
			var refused *BoundaryError
			if res := c.mergeOutcome("late commit", c.commitMerge(c.leader(7), 7, cmd)); !errors.As(res.err, &refused) {
				t.Fatalf("late commit: %v", res.err)
			}
			c.untilThawed(8)
			c.put(8, "x", "2")
			c.mustMerge(2, 8, 7)
			c.mustGet(7, "x", "2")
			c.noFaults()
		})
	}
}

// untilOr ticks until cond holds, or for 200 ticks.
func (c *cluster) untilOr(cond func() bool) {
	c.settle()
	for range 200 {
		if cond() {
			return
		}
		c.tick()
	}
}

// Leaders change between any two steps; the merge goes on with the new ones.
func TestAMergeGoesOnWithOtherLeaders(t *testing.T) {
	move := func(c *cluster, shard base.ShardID) {
		lead := c.leader(shard)
		if res := c.outcome(c.transfer(lead, shard, lead.id%3+1)); res.err != nil {
			c.t.Fatal(res.err)
		}
		c.until("the new leader's first commit", func() bool {
			n := c.leader(shard)
			return n != nil && n.store.replicas.lookup(shard).appliedState().Term == n.store.replicas.lookup(shard).lead.Load().term
		})
	}
	for _, before := range []string{"freeze", "confirm", "commit"} {
		for _, shard := range []base.ShardID{7, 8} {
			t.Run(fmt.Sprint(before, " ", shard), func(t *testing.T) {
				c, _ := askingPair(t, 3, nil)
				c.put(8, "x", "1")
				if before == "freeze" {
					move(c, shard)
				}
				f := freezeOf(c.leader(8), 1, 8, 7)
				res := c.mergeOutcome("freeze", c.freeze(c.leader(8), 8, f))
				if res.err != nil {
					t.Fatal(res.err)
				}
				if before == "confirm" {
					move(c, shard)
				}
				c.until("confirmed", func() bool { return c.confirmed(8, 1, res.index) })
				if before == "commit" {
					move(c, shard)
				}
				cmd := &wire.CommitMerge{ID: 1, Epoch: f.IntoEpoch, Frozen: res.index, Right: res.d}
				done := c.mergeOutcome("commit", c.commitMerge(c.leader(7), 7, cmd))
				if done.err != nil {
					t.Fatal(done.err)
				}
				c.untilMerged(8, done.d)
				c.mustGet(7, "x", "1")
				c.put(7, "x", "2")
				c.everywhere(7, "x", "2")
				c.noFaults()
			})
		}
	}
}

// Commit and abort race for one merge: proposed at the same time, by whoever leads, with leaders cut off in between.
// Exactly one comes true, on every store the same.
func TestOfCommitAndAbortOneComesTrue(t *testing.T) {
	committed, aborted := 0, 0
	for i := range 12 {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			c, _ := askingPair(t, 3, nil)
			c.put(8, "x", "1")
			cmd := c.mustFreeze(1, 8, 7)
			abort := wire.AbortMerge{ID: 1, Right: 8, Epoch: cmd.Epoch}
			old := c.leader(7)
			var open []<-chan boundaryResult
			start := func(n *testNode, first bool) {
				a, b := func() { open = append(open, c.commitMerge(n, 7, cmd)) }, func() { open = append(open, c.abortMerge(n, 7, abort)) }
				if !first {
					a, b = b, a
				}
				a()
				b()
			}
			start(old, i%2 == 0)
			if i >= 4 { // its entries may or may not have left
				for range i % 3 {
					old.store.poll()
				}
				c.net.Isolate(old.id)
				c.until("another leader", func() bool { n := c.leader(7); return n != nil && n != old })
				start(c.leader(7), i%4 < 2)
				c.net.HealAll()
			}
			for _, ch := range open {
				for len(ch) == 0 {
					c.mergeOutcomeTick(ch)
				}
			}
			c.until("decided everywhere", func() bool {
				outs := map[MergeOutcome]int{}
				c.each(func(n *testNode) {
					out, _ := n.store.MergeDecision(MergeOutcomeRequest{ID: 1, Left: 7, Epoch: cmd.Epoch})
					outs[out]++
				})
				return outs[apply.MergeCommitted] == 3 || outs[apply.MergeAborted] == 3
			})
			out, _ := c.nodes[1].store.MergeDecision(MergeOutcomeRequest{ID: 1, Left: 7, Epoch: cmd.Epoch})
			ok := 0
			for _, ch := range open {
				res := <-ch
				if res.err == nil && res.d != nil {
					ok++
					if out != apply.MergeCommitted {
						t.Fatal("a commit was reported that did not happen")
					}
				}
				if res.err == nil && res.out.Final() && res.out != out {
					t.Fatalf("reported %s, it is %s", res.out, out)
				}
			}
			if out == apply.MergeCommitted {
				committed++
				d, _ := c.leader(7).store.Descriptor(7)
				c.untilMerged(8, d)
				c.mustGet(7, "x", "1")
			} else {
				aborted++
				c.until("a leader", func() bool { return c.leader(8) != nil })
				c.untilThawed(8)
				c.mustGet(8, "x", "1")
			}
			c.noFaults()
		})
	}
	t.Logf("%d committed, %d aborted", committed, aborted)
	if committed == 0 || aborted == 0 {
		t.Errorf("%d committed, %d aborted: no race", committed, aborted)
	}
}

// mergeOutcomeTick lets things move while an outcome is awaited that needs an election.
func (c *cluster) mergeOutcomeTick(ch <-chan boundaryResult) {
	c.t.Helper()
	c.soonOrTick(func() bool { return len(ch) > 0 })
}

func (c *cluster) soonOrTick(cond func() bool) {
	for range 20 {
		if c.settle(); cond() {
			return
		}
	}
	c.tick()
}

// A replica that has not come to the second freeze of its shard must not be taken for one that has, since it still stands
// at the first.
func TestAnOldFreezeIsNotTakenForTheNewOne(t *testing.T) {
	c := newPair(t, 3, nil)
	c.put(8, "x", "1")
	first := c.mustFreeze(1, 8, 7)
	slow := c.nodes[3]
	if c.leader(8) == slow || c.leader(7) == slow {
		slow = c.nodes[2]
	}
	slow.hold = true // it hears all of it and applies nothing
	if res := c.mergeOutcome("abort", c.abortMerge(c.leader(7), 7, wire.AbortMerge{ID: 1, Right: 8, Epoch: first.Epoch})); res.out != apply.MergeAborted {
		t.Fatal(res)
	}
	lead := c.leader(8)
	c.until("thawed where it is led", func() bool {
		st, _ := lead.store.AppliedState(8)
		return st.Freeze == nil
	})
	f := freezeOf(lead, 2, 8, 7)
	second := c.mergeOutcome("freeze", c.freeze(lead, 8, f))
	if second.err != nil {
		t.Fatal(second.err)
	}
	st, err := slow.store.AppliedState(8)
	if err != nil || st.Freeze == nil || st.Freeze.ID != 1 || st.Confirms(2, second.index) {
		t.Fatalf("%+v, %v", st, err)
	}
	slow.hold = false
	c.until("confirmed", func() bool { return c.confirmed(8, 2, second.index) })
	if st, _ := slow.store.AppliedState(8); st.Confirms(1, first.Frozen) {
		t.Fatal("it still confirms the first")
	}
	cmd := &wire.CommitMerge{ID: 2, Epoch: f.IntoEpoch, Frozen: second.index, Right: second.d}
	res := c.mergeOutcome("commit", c.commitMerge(c.leader(7), 7, cmd))
	if res.err != nil {
		t.Fatal(res.err)
	}
	c.untilMerged(8, res.d)
	c.noFaults()
}

func TestAMergeIsRefusedBeforeItCanHurt(t *testing.T) {
	c := newPair(t, 3, nil)
	c.create(desc(9, "z", "zz", 1, 2)) // on other stores
	c.put(8, "x", "1")
	lead := c.leader(8)
	refused := func(what string, res boundaryResult, retry bool) {
		t.Helper()
		var b *BoundaryError
		if !errors.As(res.err, &b) || b.Retry != retry {
			t.Errorf("%s: %v", what, res.err)
		}
	}
	f := freezeOf(lead, 1, 8, 7)
	wrong := f
	wrong.Epoch.Version++
	refused("another epoch", c.mergeOutcome("f", c.freeze(lead, 8, wrong)), false)
	wrong = f
	wrong.IntoEpoch.Version++
	refused("a later epoch of the left one", c.mergeOutcome("f", c.freeze(lead, 8, wrong)), true)
	wrong = f
	wrong.Into = 9
	refused("the right-hand neighbour", c.mergeOutcome("f", c.freeze(lead, 8, wrong)), false)
	n9 := c.leader(9)
	refused("other stores", c.mergeOutcome("f", c.freeze(n9, 9, freezeOf(n9, 1, 9, 8))), false)
	// A replica that does not keep up.
	away := c.nodes[lead.id%3+1]
	c.net.Isolate(away.id)
	c.ticks(30)
	lead = c.leader(8)
	refused("a replica is away", c.mergeOutcome("f", c.freeze(lead, 8, f)), true)
	c.net.HealAll()
	c.until("back", func() bool { return c.leader(7) != nil && c.leader(8) != nil })
	c.ticks(30)
	l := c.leader(7)
	d, _ := l.store.Descriptor(8)
	refused("not frozen", c.mergeOutcome("c", c.commitMerge(l, 7, &wire.CommitMerge{
		ID: 1, Epoch: f.IntoEpoch, Frozen: 20, Right: d,
	})), false)
	cmd := c.mustFreeze(1, 8, 7)
	for what, change := range map[string]func(m *wire.CommitMerge){
		"another merge": func(m *wire.CommitMerge) { m.ID = 2 }, "another index": func(m *wire.CommitMerge) { m.Frozen++ },
		"another epoch": func(m *wire.CommitMerge) { m.Epoch.Version++ },
		"another descriptor": func(m *wire.CommitMerge) {
			m.Right = m.Right.Clone()
			m.Right.NextReplicaID++
		},
	} {
		m := *cmd
		change(&m)
		refused(what, c.mergeOutcome("c", c.commitMerge(c.leader(7), 7, &m)), false)
	}
	if res := c.mergeOutcome("again", c.freeze(c.leader(8), 8, f)); res.err != nil || res.index != cmd.Frozen {
		t.Errorf("the same freeze again: %+v", res)
	}
	res := c.mergeOutcome("commit", c.commitMerge(c.leader(7), 7, cmd))
	if res.err != nil {
		t.Fatal(res.err)
	}
	c.untilMerged(8, res.d)
	refused("a second time", c.mergeOutcome("c", c.commitMerge(c.leader(7), 7, cmd)), false)
	c.noFaults()
}

// TestAFrozenShardWhoseLeftNeighbourWasMergedAwayThaws: that log has ended without it, and its successor knows.
func TestAFrozenShardWhoseLeftNeighbourWasMergedAwayThaws(t *testing.T) {
	c, _ := askingPair(t, 3, nil)
	c.create(desc(9, "z", "zz", 1, 2, 3))
	c.put(9, "zb", "1")
	c.mustFreeze(2, 9, 8) // nobody goes on with this
	c.mustMerge(1, 8, 7)
	c.untilThawed(9)
	c.put(9, "zb", "2")
	c.mustMerge(3, 9, 7)
	c.mustGet(7, "zb", "2")
	c.noFaults()
}

// Requests that wait at a shard when it is merged away are told where its range is, and that they have not happened.
func TestWhoWaitsAtAMergedShardIsSentToItsNeighbour(t *testing.T) {
	c := newLeaselessCluster(t, 3, nil) // a lease would answer the read at once
	c.create(desc(7, "a", "m", 1, 2, 3))
	c.create(desc(8, "m", "z", 1, 2, 3))
	c.put(8, "x", "1")
	cmd := c.mustFreeze(1, 8, 7)
	lead := c.leader(8)
	// A new leader that has not come to the freeze proposes behind it.
	r := lead.store.replicas.lookup(8)
	frozen := r.frozen.Load()
	c.net.Isolate(lead.id%3 + 1)
	c.net.Isolate((lead.id+1)%3 + 1)
	r.frozen.Store(nil)
	a := newResponses(t)
	w := c.write(lead, op(wire.OpPut, 8, "x", "2"), a, 0)
	rd := c.readIndex(lead, 8, a, 0)
	c.settle()
	r.frozen.Store(frozen)
	if a.missing() != 2 {
		t.Fatalf("%d wait", a.missing())
	}
	c.net.HealAll()
	l := c.leader(7)
	res := c.mergeOutcome("commit", c.commitMerge(l, 7, cmd))
	if res.err != nil {
		t.Fatal(res.err)
	}
	c.until("answers", func() bool { return a.missing() == 0 })
	for _, req := range []uint64{w, rd} {
		switch ans, _ := a.of(req); ans.Code {
		case wire.Busy: // apply was quicker
		case wire.EpochMismatch:
			if ds, err := wire.DecodeDescriptors(ans.Payload); err != nil || len(ds) != 1 || ds[0].Shard != 7 {
				t.Errorf("sent to %v, %v", ds, err)
			}
		default:
			t.Errorf("request %d: %s %s", req, ans.Code, ans.Payload)
		}
	}
	c.untilMerged(8, res.d)
	late := c.write(lead, op(wire.OpPut, 8, "x", "3"), a, 0)
	c.settle()
	if ans, _ := a.of(late); ans.Code != wire.EpochMismatch {
		t.Errorf("late: %s", ans.Code)
	}
	c.mustGet(7, "x", "1")
}

// mergeSteps are the synced boundaries of a merge: what comes before each, the step, and what a disk holds after it.
func mergeSteps() []mergeStep {
	frozen := func(c *cluster) *wire.CommitMerge { return c.mustFreeze(1, 8, 7) }
	abort := func(c *cluster, cmd *wire.CommitMerge) {
		res := c.mergeOutcome("abort", c.abortMerge(c.leader(7), 7, wire.AbortMerge{ID: 1, Right: 8, Epoch: cmd.Epoch}))
		if res.out != apply.MergeAborted {
			c.t.Fatal(res)
		}
		c.untilThawed(8)
	}
	return []mergeStep{
		{"freeze", nil, func(c *cluster, _ *wire.CommitMerge) { frozen(c) }, func(l, r *engine.ReplicaState) bool {
			return r != nil && r.Applied.Freeze != nil && r.Applied.Freeze.ID == 1
		}},
		{"commit", frozen, func(c *cluster, cmd *wire.CommitMerge) {
			res := c.mergeOutcome("commit", c.commitMerge(c.leader(7), 7, cmd))
			if res.err != nil {
				c.t.Fatal(res.err)
			}
			c.untilMerged(8, res.d)
		}, func(l, r *engine.ReplicaState) bool { return r == nil && string(l.Desc.End) == "\x02z" }},
		{"abort", frozen, abort, func(l, r *engine.ReplicaState) bool {
			return r != nil && l.Desc.Epoch.Version == 2 && len(l.Applied.Merges) == 1 && !l.Applied.Merges[0].Committed
		}},
		{"thaw", frozen, abort, func(l, r *engine.ReplicaState) bool { return r != nil && r.Applied.Freeze == nil }},
	}
}

type mergeStep struct {
	name   string
	before func(c *cluster) *wire.CommitMerge
	run    func(c *cluster, cmd *wire.CommitMerge)
	after  func(l, r *engine.ReplicaState) bool
}

// mergeSessions gives both shards records, of which 2 is newer on the left and 3 on the right.
func (c *cluster) mergeSessions() {
	c.each(func(n *testNode) {
		b := n.eng.NewBatch()
		for _, s := range []struct {
			shard   base.ShardID
			id, seq uint64
		}{{7, 1, 1}, {7, 2, 9}, {7, 3, 1}, {8, 2, 8}, {8, 3, 2}, {8, 4, 1}} {
			b.PutSession(s.shard, engine.Session{ID: s.id, Sequence: s.seq, Data: []byte(s.shard.String())})
		}
		if err := n.eng.Commit(b, true); err != nil {
			c.t.Fatal(err)
		}
		b.Close()
	})
}

func sessionText(t *testing.T, e *engine.Engine, shard base.ShardID) (out string) {
	t.Helper()
	all, err := e.Sessions(shard)
	if err != nil {
		t.Fatal(err)
	}
	for _, s := range all {
		out += fmt.Sprintf("%d.%d@%s ", s.ID, s.Sequence, s.Data)
	}
	return out
}

// TestACrashAroundAMergeLeavesAllOfAStepOrNothing: at each sync of freeze, commit, abort and thaw, at the leader of both
// shards and at a follower. A power loss of one store, or of all, at the end forgets nothing of what was published.
func TestACrashAroundAMergeLeavesAllOfAStepOrNothing(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	for _, step := range mergeSteps() {
		for _, leads := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s, leader %t", step.name, leads), func(t *testing.T) {
				c := newPair(t, 3, nil)
				for _, k := range []string{"b", "c"} {
					c.put(7, k, k)
				}
				for _, k := range []string{"n", "x"} {
					c.put(8, k, k)
				}
				c.everywhere(8, "x", "x")
				c.mergeSessions()
				var cmd *wire.CommitMerge
				if step.before != nil {
					cmd = step.before(c)
				}
				n := c.leader(7)
				if !leads {
					n = c.nodes[n.id%3+1]
				}
				old, done := 0, 0
				clones := c.inClones(n, func() { step.run(c, cmd) }, func(e *engine.Engine, states []engine.ReplicaState) {
					for _, k := range []string{"b", "c", "n", "x"} {
						if _, v, ok, err := e.Get(base.UserKey([]byte(k)), nil); !ok || err != nil || string(v) != k {
							t.Fatalf("%s is %q %t %v", k, v, ok, err)
						}
					}
					var l, r *engine.ReplicaState
					for i := range states {
						switch states[i].Shard {
						case 7:
							l = &states[i]
						case 8:
							r = &states[i]
						}
					}
					switch {
					case l == nil:
						t.Fatal("the left shard is gone")
					case r != nil && string(l.Desc.End) != "\x02m":
						t.Fatalf("both %s and %s", l.Desc, r.Desc)
					case r == nil:
						m, _, _ := e.Mark(8)
						if string(l.Desc.End) != "\x02z" || m.NextReplicaID != engine.MergedAway || l.Applied.Freeze != nil ||
							len(l.Applied.Merges) != 1 || !l.Applied.Merges[0].Committed {
							t.Fatalf("half of a merge: %+v, mark %+v", l, m)
						}
						if got, want := sessionText(t, e, 7), "1.1@s7 2.9@s7 3.2@s8 4.1@s8 "; got != want {
							t.Fatalf("sessions %s, want %s", got, want)
						}
						if got := sessionText(t, e, 8); got != "" {
							t.Fatalf("sessions of nobody: %s", got)
						}
					}
					if step.after(l, r) {
						done++
					} else {
						old++
					}
				})
				if old == 0 || done == 0 {
					t.Fatalf("%d clones: %d before, %d after", clones, old, done)
				}
				c.crash(n, 0) // it was durable when it was published
				c.start(n)
				c.until("led", func() bool { return c.leader(7) != nil })
				for _, id := range c.ids() {
					c.crash(c.nodes[id], 0)
				}
				for _, id := range c.ids() {
					c.start(c.nodes[id])
				}
				c.until("led again", func() bool { return c.leader(7) != nil })
				if step.name == "freeze" {
					c.until("frozen, after all", func() bool { return c.leader(8) != nil })
					if st, err := c.leader(8).store.AppliedState(8); err != nil || st.Freeze == nil {
						t.Fatalf("%+v, %v", st, err)
					}
					return
				}
				if step.name == "commit" {
					c.put(7, "x", "again")
					c.everywhere(7, "x", "again")
					return
				}
				c.until("the right one is led", func() bool { return c.leader(8) != nil })
				c.untilThawed(8)
				c.put(8, "x", "again")
				c.everywhere(8, "x", "again")
				c.noFaults()
			})
		}
	}
}

// TestAMergeInTheLogIsAppliedAfterARestart, of every command: they are committed and nobody has applied them when the
// power goes everywhere.
func TestAMergeInTheLogIsAppliedAfterARestart(t *testing.T) {
	for _, kind := range []string{"freeze", "commit", "abort"} {
		for _, keep := range []int{0, 100} {
			t.Run(fmt.Sprint(kind, " keep ", keep), func(t *testing.T) {
				c := newPair(t, 3, nil)
				c.put(8, "x", "1")
				c.everywhere(8, "x", "1")
				var cmd *wire.CommitMerge
				f := freezeOf(c.leader(8), 1, 8, 7)
				if kind != "freeze" {
					cmd = c.mustFreeze(1, 8, 7)
				}
				c.each(func(n *testNode) { n.hold = true })
				var ch <-chan boundaryResult
				shard := base.ShardID(7)
				switch kind {
				case "freeze":
					shard = 8
					ch = c.freeze(c.leader(8), 8, f)
				case "commit":
					ch = c.commitMerge(c.leader(7), 7, cmd)
				case "abort":
					ch = c.abortMerge(c.leader(7), 7, wire.AbortMerge{ID: 1, Right: 8, Epoch: cmd.Epoch})
				}
				lead := c.leader(shard)
				c.soon("it is committed", func() bool {
					r := lead.store.replicas.lookup(shard)
					return r.commit.Load() > r.applied.Load()
				})
				c.each(func(n *testNode) {
					n.hold = false
					c.crash(n, keep)
				})
				for _, id := range c.ids() {
					c.start(c.nodes[id])
				}
				if res := <-ch; !errors.Is(res.err, ErrAmbiguousBoundary) {
					t.Fatalf("who waited was told %v", res.err)
				}
				c.until("the left one is led", func() bool { return c.leader(7) != nil })
				switch kind {
				case "freeze":
					c.until("frozen everywhere", func() bool {
						all := true
						c.each(func(n *testNode) {
							st, err := n.store.AppliedState(8)
							all = all && err == nil && st.Freeze != nil
						})
						return all
					})
				case "commit":
					c.until("merged everywhere", func() bool {
						all := true
						c.each(func(n *testNode) { all = all && n.store.replicas.lookup(8) == nil })
						return all
					})
					c.mustGet(7, "x", "1")
					c.put(7, "x", "2")
					c.everywhere(7, "x", "2")
				case "abort":
					c.until("the right one is led", func() bool { return c.leader(8) != nil })
					c.untilThawed(8)
					c.put(8, "x", "2")
					c.everywhere(8, "x", "2")
				}
				c.noFaults()
			})
		}
	}
}
