package shard

import (
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

// histogram reads one of the store's histograms.
func histogram(t *testing.T, h prometheus.Histogram) (count uint64, sum float64) {
	t.Helper()
	var m dto.Metric
	if err := h.Write(&m); err != nil {
		t.Fatal(err)
	}
	return m.GetHistogram().GetSampleCount(), m.GetHistogram().GetSampleSum()
}

func TestOnePassMakesOneCommitAndOneFramePerPeer(t *testing.T) {
	const groups, writes = 16, 8
	c := newCluster(t, 3, nil)
	for i := range groups {
		from, to := fmt.Sprintf("%02d", i), fmt.Sprintf("%02d", i+1)
		c.create(desc(shardID(10+i), from, to, 1, 2, 3))
	}
	for i := range groups {
		if n := c.leader(shardID(10 + i)); n.id != 1 {
			c.outcome(c.transfer(n, shardID(10+i), 1))
		}
	}
	c.settle()
	n := c.nodes[1]
	frames := map[base.StoreID]int{}
	entries := 0
	n.tap(func(to base.StoreID, msgs []raftwire.RaftMessage) {
		frames[to]++
		for i := range msgs {
			entries += len(msgs[i].Msg.Entries)
		}
	})
	commits, groupSum := histogram(t, n.store.metrics.commitGroups)
	_, writeSum := histogram(t, n.store.metrics.commitWrites)
	a := newResponses(t)
	var reqs []WriteRequest
	for i := range groups {
		for j := range writes {
			c.next++
			a.expect(c.next)
			o := op(wire.OpPut, shardID(10+i), fmt.Sprintf("%02d-%d", i, j), "v")
			reqs = append(reqs, WriteRequest{
				Shard: o.Shard, Version: 1, Req: c.next, Raw: o.Append(nil), Waiter: a,
				Deadline: c.clock.Boot() + time.Hour,
			})
		}
	}
	n.store.Write(reqs)
	n.store.pool.Poll(0)
	if frames[2] != 1 || frames[3] != 1 || entries != 2*groups {
		t.Fatalf("frames %v with %d entries, want one to each peer with %d in all", frames, entries, 2*groups)
	}
	c.settle()
	commits2, groupSum2 := histogram(t, n.store.metrics.commitGroups)
	_, writeSum2 := histogram(t, n.store.metrics.commitWrites)
	if commits2-commits != 1 || groupSum2-groupSum != groups || writeSum2-writeSum != groups*writes {
		t.Fatalf("%d commits with %g groups and %g writes, want 1, %d, %d",
			commits2-commits, groupSum2-groupSum, writeSum2-writeSum, groups, groups*writes)
	}
	if a.missing() != 0 {
		t.Fatalf("%d writes without a response", a.missing())
	}
}

func TestALargeQueueIsCutIntoEntriesOfBoundedSize(t *testing.T) {
	c := newCluster(t, 3, func(cfg *Config) { cfg.EntryBytes = 4 << 10 })
	c.create(desc(7, "", "", 1, 2, 3))
	n := c.leader(7)
	largest, count := 0, 0
	n.tap(func(to base.StoreID, msgs []raftwire.RaftMessage) {
		for i := range msgs {
			for _, e := range msgs[i].Msg.Entries {
				largest = max(largest, len(e.Data))
				count++
			}
		}
	})
	a := newResponses(t)
	for i := range 100 {
		c.write(n, op(wire.OpPut, 7, fmt.Sprint("k", i), fmt.Sprintf("%0500d", i)), a, 0)
	}
	c.settle()
	if a.missing() != 0 || largest > 4<<10+wire.EntryHeaderSize || largest < 3<<10 {
		t.Fatalf("%d missing, largest entry %d", a.missing(), largest)
	}
	last := uint64(0)
	for i := range 100 {
		ans, _ := a.of(c.next - 99 + uint64(i))
		if ans.Code != wire.OK || ans.Arg <= last {
			t.Fatalf("write %d: %s version %d after %d", i, ans.Code, ans.Arg, last)
		}
		last = ans.Arg
	}
}

func TestWaitingReadsShareOneReadIndex(t *testing.T) {
	c := newLeaselessCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	n := c.leader(7)
	before := n.store.contexts.Load()
	a := newResponses(t)
	for range 50 {
		c.readIndex(n, 7, a, 0)
	}
	c.settle()
	if a.missing() != 0 || n.store.contexts.Load() != before+1 {
		t.Fatalf("%d missing, %d read indexes", a.missing(), n.store.contexts.Load()-before)
	}
}

func TestAWriteThatAnotherLeaderDisplacedIsDefinitelyNotDone(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	old := c.leader(7)
	old.store.workerOf(7).orphanLimit = 1000 // the next leader is slow to come
	c.net.Isolate(old.id)
	a := newResponses(t)
	var lost []uint64
	for i := range 3 { // several entries, so that the log has a tail to cut
		lost = append(lost, c.write(old, op(wire.OpPut, 7, "lost", fmt.Sprint(i)), a, time.Hour))
		c.settle()
	}
	c.until("another leader", func() bool { n := c.leader(7); return n != nil && n != old })
	c.put(7, "won", "x")
	if a.missing() != 3 {
		t.Fatal("a cut-off leader decided its writes")
	}
	c.net.HealAll()
	c.until("the writes are decided", func() bool { return a.missing() == 0 })
	for _, req := range lost {
		if ans, _ := a.of(req); ans.Code != wire.NotLeader {
			t.Fatalf("displaced write: %s", ans.Code)
		}
	}
	c.everywhere(7, "won", "x")
	if v, ok := c.get(7, "lost"); ok {
		t.Fatalf("a write answered as not done is there: %q", v)
	}
}

func TestAWriteOfALostLeaderThatTheNextOneCommitsIsAcknowledged(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	old := c.leader(7)
	old.store.workerOf(7).orphanLimit = 1000 // the next leader is slow to come
	for _, id := range c.ids() {             // its appends reach the others, no response comes back
		if id != old.id {
			c.net.Cut(id, old.id)
		}
	}
	a := newResponses(t)
	req := c.write(old, op(wire.OpPut, 7, "k", "v"), a, time.Hour)
	c.until("another leader", func() bool { n := c.leader(7); return n != nil && n != old })
	if _, ok := a.of(req); ok {
		t.Fatal("decided without hearing from anybody")
	}
	c.net.HealAll()
	c.until("the answer", func() bool { return a.missing() == 0 })
	if ans, _ := a.of(req); ans.Code != wire.OK {
		t.Fatalf("%s, want ok", ans.Code)
	}
	c.mustGet(7, "k", "v")
}

func TestDeadlinesAreAmbiguousOnceProposedAndDefiniteBefore(t *testing.T) {
	c := newLeaselessCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead := c.leader(7)
	release := c.holdSyncs(lead)
	a := newResponses(t)
	for _, id := range c.ids() {
		if id != lead.id {
			c.net.Cut(id, lead.id)
		}
	}
	proposed := c.write(lead, op(wire.OpPut, 7, "p", "1"), a, 300*time.Millisecond)
	c.drain() // in a Ready that waits for its sync
	queued := c.write(lead, op(wire.OpPut, 7, "q", "1"), a, 300*time.Millisecond)
	read := c.readIndex(lead, 7, a, 300*time.Millisecond)
	for i := range 4 {
		if i < 3 && a.missing() != 3 {
			t.Fatal("answered before the deadline")
		}
		c.clock.now.Add(int64(100 * time.Millisecond))
		c.each(func(n *testNode) { n.store.tick(true) })
		c.drain()
	}
	for req, want := range map[uint64]wire.Code{proposed: wire.Ambiguous, queued: wire.TimedOut, read: wire.TimedOut} {
		if ans, ok := a.of(req); !ok || ans.Code != want {
			t.Errorf("request %d: %v %s, want %s", req, ok, ans.Code, want)
		}
	}
	release()
	c.net.HealAll()
	c.until("a leader", func() bool { return c.leader(7) != nil })
	if v, ok := c.get(7, "q"); ok {
		t.Fatalf("a write that timed out unproposed is there: %q", v)
	}
}

func TestAStoppingStoreAnswersEverybodyOnce(t *testing.T) {
	c := newLeaselessCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead := c.leader(7)
	c.net.Isolate(lead.id)
	release := c.holdSyncs(lead)
	a := newResponses(t)
	proposed := c.write(lead, op(wire.OpPut, 7, "p", "1"), a, time.Hour)
	c.drain()
	queued := c.write(lead, op(wire.OpPut, 7, "q", "1"), a, time.Hour)
	read := c.readIndex(lead, 7, a, time.Hour)
	lead.store.stop()
	late := c.write(lead, op(wire.OpPut, 7, "late", "1"), a, time.Hour)
	release()
	for req, want := range map[uint64]wire.Code{
		proposed: wire.Ambiguous, queued: wire.Unavailable, read: wire.Unavailable, late: wire.Unavailable,
	} {
		if ans, ok := a.of(req); !ok || ans.Code != want {
			t.Errorf("request %d: %v %s, want %s", req, ok, ans.Code, want)
		}
	}
	if err := lead.store.Create(desc(9, "x", "", lead.id), nil, false); err == nil {
		t.Error("a stopped store created a replica")
	}
}

func TestAReadWaitsUntilWhatWasCommittedBeforeItIsApplied(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	lead := c.leader(7)
	lead.hold = true
	a := newResponses(t)
	w := c.write(lead, op(wire.OpPut, 7, "a", "2"), a, time.Hour)
	c.settle()
	r := c.readIndex(lead, 7, a, time.Hour)
	late := c.readIndex(lead, 7, a, 200*time.Millisecond)
	c.settle()
	if a.missing() != 3 || lead.store.replicas.lookup(7).commit.Load() <= lead.store.replicas.lookup(7).applied.Load() {
		t.Fatalf("%d requests wait at commit %d, applied %d", a.missing(),
			lead.store.replicas.lookup(7).commit.Load(), lead.store.replicas.lookup(7).applied.Load())
	}
	c.ticks(3)
	if ans, ok := a.of(late); !ok || ans.Code != wire.TimedOut {
		t.Fatalf("a confirmed read past its deadline: %v %s", ok, ans.Code)
	}
	lead.hold = false
	c.settle()
	for _, req := range []uint64{w, r} {
		if ans, ok := a.of(req); !ok || ans.Code != wire.OK {
			t.Fatalf("request %d: %v %s", req, ok, ans.Code)
		}
	}
	if v, _ := c.local(lead, 7, "a"); v != "2" {
		t.Fatalf("read %q", v)
	}
}

func TestAFollowedWriteHasEveryStage(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	c.settled()
	lead := c.leader(7)
	a := newResponses(t)
	tr := &Trace{Arrived: c.clock.Boot()}
	o := op(wire.OpPut, 7, "a", "2")
	o.Version = c.desc(7).Epoch.Version
	a.expect(1)
	lead.store.Write([]WriteRequest{{Shard: 7, Version: o.Version, Req: 1, Raw: o.Append(nil), Waiter: a, Trace: tr}})
	c.until("the answer", func() bool { return a.missing() == 0 })
	c.settled()
	seen := map[Stage]bool{}
	if at := tr.Stages(func(s Stage, d time.Duration) { seen[s] = d >= 0 }); at == 0 {
		t.Fatal("never applied")
	}
	for _, s := range []Stage{StageQueue, StagePropose, StageReplicate, StageSync, StageCommit, StageApply} {
		if !seen[s] {
			t.Errorf("no %s in %v", s, seen)
		}
	}
}

func TestAFollowedReadHasItsStages(t *testing.T) {
	c := newLeaselessCluster(t, 3, nil) // a read under a lease skips two stages
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	c.settled()
	a := newResponses(t)
	tr := &Trace{Arrived: c.clock.Boot()}
	a.expect(1)
	c.leader(7).store.ReadIndex([]ReadRequest{{Shard: 7, Version: c.desc(7).Epoch.Version, Req: 1, Waiter: a, Trace: tr}})
	c.until("the answer", func() bool { return a.missing() == 0 })
	seen := map[Stage]bool{}
	if at := tr.Stages(func(s Stage, d time.Duration) { seen[s] = d >= 0 }); at == 0 {
		t.Fatal("never allowed")
	}
	for _, s := range []Stage{StageQueue, StageReplicate, StageApply} {
		if !seen[s] {
			t.Errorf("no %s in %v", s, seen)
		}
	}
}

func TestARefusedWriteIsNeverApplied(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	a := newResponses(t)
	tr := &Trace{Arrived: 1}
	o := op(wire.OpPut, 7, "a", "2")
	lead := c.leader(7)
	req := uint64(0)
	c.each(func(n *testNode) {
		if n != lead {
			req++
			a.expect(req)
			n.store.Write([]WriteRequest{{Shard: 7, Version: 1, Req: req, Raw: o.Append(nil), Waiter: a, Trace: tr}})
		}
	})
	if at := tr.Stages(func(s Stage, _ time.Duration) { t.Errorf("has %s", s) }); at != 0 {
		t.Fatalf("applied at %s", at)
	}
}
