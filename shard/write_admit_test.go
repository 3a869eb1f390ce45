package shard

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/admission"
)

// fallBehind has a store's engine say that L0 is deep and that compactions get nowhere, so that it takes the least rate.
// It returns what the engine says from then on.
func fallBehind(n *testNode) *engine.Backlog {
	b := &engine.Backlog{Sublevels: 2 * admission.TargetSublevels, MemTableBytes: 1 << 20, DebtLimit: 1 << 30}
	n.store.admissions.backlog = func() (engine.Backlog, bool) { return *b, true }
	n.store.admissions.poll(true)
	b.Busy = time.Hour
	n.store.admissions.sample(n.Boot())
	n.store.admissions.poll(false)
	return b
}

// tenth takes a tenth of a second at the least rate.
var tenth = strings.Repeat("x", admission.MinRate/10)

func TestWritesWaitInOrderWhileCompactionsAreBehind(t *testing.T) {
	var log bytes.Buffer
	c := newCluster(t, 1, func(cfg *Config) { cfg.Logger = slog.New(slog.NewTextHandler(&log, nil)) })
	c.create(desc(7, "", "", 1))
	c.put(7, "a", "")
	n, a := c.nodes[1], newResponses(t)
	backlog := fallBehind(n)

	began := c.clock.Boot()
	var reqs []uint64
	for i := range 30 {
		reqs = append(reqs, c.write(n, op(wire.OpPut, 7, "a", fmt.Sprint(tenth, i)), a, 0))
	}
	hasty := c.write(n, op(wire.OpDelete, 7, "a", ""), a, time.Second)
	c.settle()
	if ans, _ := a.of(hasty); ans.Code != wire.Busy || !strings.Contains(string(ans.Payload), "compactions of n1") {
		t.Errorf("a write that would miss its deadline: %s %q", ans.Code, ans.Payload)
	}
	read := c.readIndex(n, 7, a, 0)
	c.settle()
	if ans, ok := a.of(read); !ok || ans.Code != wire.OK || a.missing() < 15 {
		t.Errorf("a read: answered %v, %s, while %d writes wait", ok, ans.Code, a.missing())
	}
	c.until("all answers", func() bool { return a.missing() == 0 })

	taken, version := 0, uint64(0)
	for i, req := range reqs {
		switch ans, _ := a.of(req); {
		case ans.Code == wire.OK && i == taken && ans.Arg > version:
			taken, version = taken+1, ans.Arg
		case ans.Code != wire.Busy:
			t.Fatalf("write %d: %s with version %d, after %d", i, ans.Code, ans.Arg, version)
		}
	}
	if took := c.clock.Boot() - began; taken < 20 || taken > 22 || took < 1900*time.Millisecond || took > maxAdmissionWait+200*time.Millisecond {
		t.Errorf("%d writes were taken in %s, want those of %s", taken, took, maxAdmissionWait)
	}
	c.mustGet(7, "a", fmt.Sprint(tenth, taken-1)) // Busy is definite

	backlog.Sublevels = 0
	for range 700 {
		if c.tick(); !n.store.admissions.limiting.Load() {
			break
		}
	}
	if next, _ := n.store.admissions.poll(false); next != never || n.store.admissions.limiting.Load() {
		t.Errorf("a store that has caught up wants a timer in %s; limits: %v", next, n.store.Admission().Limits)
	}
	for _, line := range []string{"writes are limited", "compactions have caught up"} {
		if strings.Count(log.String(), line) != 1 {
			t.Errorf("want %q once in:\n%s", line, &log)
		}
	}
}

func TestWhatOthersWaitForIsNotHeldBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, nil)
		n := c.leader(lockedShard)
		c.want(c.send(preparePuts(1, 0, "b")), wire.OK)
		fallBehind(n)
		c.want(c.send(op(wire.OpPut, lockedShard, "x", strings.Repeat(tenth, 6))), wire.OK)
		held, prepare := c.send(op(wire.OpPut, lockedShard, "y", "")), c.send(preparePuts(2, 0, "c"))

		step := wire.Sub{Code: wire.OpPut, Key: base.UserKey([]byte("w"))}
		commit := op(wire.OpBatch, lockedShard, "w", string(step.Append(nil)))
		commit.Arg = 1 // of a transaction with a claim
		claimed := c.send(commit)

		resolve := c.send(resolveAttempt(1, 0))
		c.waits(held, prepare, claimed)
		if resp, ok := c.responses.of(resolve); !ok || resp.Code != wire.OK {
			t.Errorf("a Resolve: answered %v, %s", ok, resp.Code)
		}
		c.want(prepare, wire.OK)
		c.want(claimed, wire.OK)
		c.waits(held)
		c.want(held, wire.OK)

		for _, o := range []wire.Op{
			{Code: wire.OpPut, Shard: base.MetaShard}, {Code: wire.OpSeal, Shard: 7}, {Code: wire.OpForget, Shard: 7},
			{Code: wire.OpSettle, Shard: 7}, {Code: wire.OpClaim, Shard: 7}, {Code: wire.OpExpire, Shard: 7},
		} {
			if mustBeAdmitted(&o) {
				t.Errorf("%s to %s may be held back", o.Code, o.Shard)
			}
		}
	})
}

func TestALeaderKeepsToTheRateOfAFollowerWhileThatAnswers(t *testing.T) {
	c := newCluster(t, 4, nil)
	c.create(desc(7, "a", "b", 1, 2, 3))
	c.create(desc(8, "b", "c", 1, 2, 4))
	c.put(7, "a", "")
	c.put(8, "b", "")
	leader, follower := c.nodes[1], c.nodes[3]
	if c.leader(7) != leader || c.leader(8) != leader {
		t.Fatal("n1 does not lead both shards")
	}
	fallBehind(follower)
	c.until("the leader knows", leader.store.admissions.limiting.Load)
	if l := leader.store.Admission().Limits; len(l) != 1 || l[0].Store != 3 || l[0].Rate > admission.MinRate {
		t.Fatalf("limits %v", l)
	}

	slow, free := newResponses(t), newResponses(t)
	for range 4 {
		c.write(leader, op(wire.OpPut, 7, "a", tenth), slow, 0)
		c.write(leader, op(wire.OpPut, 8, "b", tenth), free, 0)
	}
	c.settle()
	if slow.missing() == 0 || free.missing() != 0 {
		t.Errorf("%d writes wait for the follower's shard, and %d for one without it", slow.missing(), free.missing())
	}
	c.until("their turn", func() bool { return slow.missing() == 0 })

	c.stop(follower)
	c.until("the limit lapses", func() bool { return !leader.store.admissions.limiting.Load() })
}

func TestHeldWritesGetDefiniteResponses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for want, upset := range map[wire.Code]func(c lockTest, n *testNode){
			wire.Unavailable: func(c lockTest, n *testNode) { c.stop(n) },
			wire.DiskFull: func(c lockTest, _ *testNode) {
				c.each(func(n *testNode) {
					n.store.space.SetOther(n.id%3+1, engine.SpaceCritical)
					n.store.space.SetLevel(engine.SpaceCritical)
				})
			},
		} {
			c := newLockTest(t, nil)
			n := c.leader(lockedShard)
			fallBehind(n)
			c.want(c.send(op(wire.OpPut, lockedShard, "b", tenth+tenth)), wire.OK)
			held := c.send(op(wire.OpPut, lockedShard, "c", "1"))
			c.waits(held)
			upset(c, n)
			c.want(held, want)
		}
	})
}

func TestWhatWaitsForAdmissionIsBoundedInBytes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, func(cfg *Config) { cfg.Limits.StoreQueue = int64(len(tenth)) * 3 / 2 })
		fallBehind(c.leader(lockedShard))
		c.want(c.send(op(wire.OpPut, lockedShard, "b", tenth+tenth)), wire.OK)
		first, second := c.send(op(wire.OpPut, lockedShard, "c", tenth)), c.send(op(wire.OpPut, lockedShard, "d", tenth))
		c.want(second, wire.Busy)
		c.want(first, wire.OK)
	})
}

// TestARunningStoreLimitsWritesByWhatItsEngineMeasures has real flushes, compactions and timers. Only the depth of L0 and the
// number of full memtables are made up, because they depend on the machine.
func TestARunningStoreLimitsWritesByWhatItsEngineMeasures(t *testing.T) {
	eng, err := engine.Open(engine.Options{Dir: "data", FS: engine.NewMemFS(), MemTableBytes: 256 << 10})
	if err != nil {
		t.Fatal(err)
	}
	defer eng.Close()
	s, err := New(Config{Store: 1, Incarnation: 1, Engine: eng, Sender: &lateSender{}, Tick: 10 * time.Millisecond})
	if err != nil {
		t.Fatal(err)
	}
	s.admissions.backlog = func() (engine.Backlog, bool) {
		b, ok := eng.Backlog()
		b.FullMemTables = 0 // or slow flushes could make a write wait before the speed of compactions is known
		if b.Busy > 0 {
			b.Sublevels += 20 * admission.TargetSublevels
		}
		return b, ok
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	wg.Go(func() { _ = s.Run(ctx) })
	if err := s.Create(desc(7, "", "", 1), nil, true); err != nil {
		t.Fatal(err)
	}

	responses := make(chan wire.Response, 16)
	value := strings.Repeat("v", 4<<10)
	for i := 0; s.Admission().Wait == 0; i++ {
		if ctx.Err() != nil {
			t.Fatalf("no write has waited: %+v", s.Admission())
		}
		for k := range cap(responses) {
			o := op(wire.OpPut, 7, fmt.Sprint(k, "/", i), value)
			s.Write([]WriteRequest{{Shard: 7, Version: 1, Raw: o.Append(nil), Waiter: waiterFunc(func(resp wire.Response) { responses <- resp })}})
		}
		for range cap(responses) {
			if resp := <-responses; resp.Code != wire.OK && resp.Code != wire.NotLeader {
				t.Fatalf("%s %q", resp.Code, resp.Payload)
			}
		}
	}
	if a := s.Admission(); a.Capacity <= 0 || a.Rate < admission.MinRate || a.Backlog.FlushedBytes == 0 {
		t.Errorf("%+v", a)
	}
}
