package shard

import (
	"fmt"
	"strings"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/admission"
)

const (
	backlogShards  = 8
	backlogEntries = 12 // of each shard
	backlogValue   = 64 << 10
	backlogBytes   = backlogShards * backlogEntries * backlogValue
	thinTickBytes  = 64 << 10 // what a thinLane carries in a tick
)

// thinLane is a slow bulk lane from n1 to n3, which heartbeats overtake.
type thinLane struct {
	*cluster
	queue                      []raftwire.RaftMessage
	credit, queued, most, sent int64
	repeated                   int64 // bytes that n3 already had when they arrived
}

func backlogKey(shard, entry int) string { return fmt.Sprint(shard, "/", entry) }

// newBacklog returns a cluster in which n3 lacks backlogBytes, and is behind a thinLane. If away is set, n3 was cut off during
// the writes, so that its leaders probe.
func newBacklog(t *testing.T, away bool) *thinLane {
	l := &thinLane{cluster: newCluster(t, 3, nil)}
	for i := range backlogShards {
		l.create(desc(shardID(10+i), fmt.Sprint(i), fmt.Sprint(i+1), 1, 2, 3))
	}
	hold := func(m *raftwire.RaftMessage) bool {
		if m.ToStore != 3 || m.Msg.Type != raftpb.MsgApp {
			return true
		}
		size := dataBytes(m.Msg.Entries)
		l.queue, l.queued, l.sent = append(l.queue, *m), l.queued+size, l.sent+size
		l.most = max(l.most, l.queued)
		return false
	}
	if away {
		l.net.Isolate(3)
	} else {
		l.nodes[1].filter(hold)
	}
	for k := range backlogEntries {
		for i := range backlogShards {
			l.put(shardID(10+i), backlogKey(i, k), strings.Repeat("v", backlogValue))
		}
	}
	l.net.HealAll()
	l.nodes[1].filter(hold)
	return l
}

// carryUntil moves the lane and the clock until cond holds, and returns the number of ticks.
func (l *thinLane) carryUntil(what string, cond func() bool) (ticks int) {
	l.t.Helper()
	l.until(what, func() bool {
		ticks++
		l.credit = min(l.credit, 0) + thinTickBytes
		for len(l.queue) > 0 && l.credit > 0 {
			size := dataBytes(l.queue[0].Msg.Entries)
			if m := &l.queue[0]; m.Msg.Index < l.nodes[3].store.replicas.lookup(m.Shard).lastIndex() {
				l.repeated += size
			}
			l.nodes[3].store.Step(l.queue[:1])
			l.queue, l.queued, l.credit = l.queue[1:], l.queued-size, l.credit-size
			l.settle()
		}
		return cond()
	})
	return ticks
}

func (l *thinLane) caughtUp() bool {
	for i := range backlogShards {
		if _, ok := l.local(l.nodes[3], shardID(10+i), backlogKey(i, backlogEntries-1)); !ok {
			return false
		}
	}
	return true
}

func TestEntriesAreSentOnceAndWithinThePeersWindow(t *testing.T) {
	for _, away := range []bool{false, true} {
		t.Run(fmt.Sprint("away=", away), func(t *testing.T) {
			l := newBacklog(t, away)
			ticks := l.carryUntil("n3 has caught up", l.caughtUp)
			if l.sent < backlogBytes || l.sent > backlogBytes*1005/1000 {
				t.Errorf("n3 lacked %d bytes and was sent %d", backlogBytes, l.sent)
			}
			if limit := int64(leastFlowWindow + 10*thinTickBytes + 2*backlogValue); l.most > limit {
				t.Errorf("%d bytes were in flight, want at most %d", l.most, limit)
			}
			if least := backlogBytes / thinTickBytes; ticks > least+10 {
				t.Errorf("the catch-up took %d ticks, and the lane needs %d", ticks, least)
			}
		})
	}
}

func TestABacklogIsReadOnlyWhenItIsSent(t *testing.T) {
	for _, weak := range []bool{false, true} {
		t.Run(fmt.Sprint("weak=", weak), func(t *testing.T) { testABacklogIsReadOnlyWhenItIsSent(t, weak) })
	}
}

func testABacklogIsReadOnlyWhenItIsSent(t *testing.T, weak bool) {
	const entries, value = 48, 1 << 10
	c := newCluster(t, 3, func(cfg *Config) { cfg.MayLead = func(s base.StoreID) bool { return !weak || s != 3 } })
	lead, ids := c.nodes[1], c.createLedByOne(8)
	c.stop(c.nodes[3])
	for i, id := range ids {
		for k := range entries {
			c.put(id, fmt.Sprintf("%04d/%d", i, k), strings.Repeat("v", value))
		}
	}
	c.ticks(30)                                       // the leaders quiesce, and empty their caches
	if flows := &lead.store.workers[0].flows; !weak { // flows to a weak store take turns even in a wide window
		flows.least, flows.most = value, value
	}
	read := func() float64 { return testutil.Metric(t, lead.counts, "shardd_engine_entry_cache_miss_bytes_total") }
	before := read()
	c.start(c.nodes[3])
	for i, id := range ids {
		c.everywhere(id, fmt.Sprintf("%04d/%d", i, entries-1), strings.Repeat("v", value))
	}
	if times := (read() - before) / float64(len(ids)*entries*value); times < 1 || times > 1.4 {
		t.Errorf("the leader has read the backlog %.2f times", times)
	}
}

func TestEntriesThatAreLostUnnoticedAreSentAgain(t *testing.T) {
	l := newBacklog(t, true)
	lost := int64(0)
	for _, after := range []int64{1, backlogBytes / 2} { // first the probes, then a full window
		l.carryUntil("entries are in flight", func() bool { return l.sent >= after })
		lost += l.queued
		l.queue, l.queued = nil, 0
	}
	l.carryUntil("n3 has caught up", l.caughtUp)
	// Entries that leave between a loss and its discovery are rejected, and have to be sent again too.
	if limit := lost + leastFlowWindow + backlogBytes; lost == 0 || l.sent > limit || l.repeated > 0 {
		t.Errorf("%d bytes were lost and %d sent, want at most %d; n3 got %d that it had", lost, l.sent, limit, l.repeated)
	}
}

// Raft has not offered these entries, so the follower accepts its empty appends.
func TestTheLostEndOfABacklogIsSentAgain(t *testing.T) {
	l := newBacklog(t, true)
	flows := &l.nodes[1].store.workers[0].flows
	flows.least, flows.most, flows.perFollower = 2*backlogValue, 2*backlogValue, backlogValue
	l.carryUntil("the last entries are in flight", func() bool { return l.sent >= backlogBytes })
	l.queue, l.queued = nil, 0
	l.carryUntil("n3 has caught up", l.caughtUp)
}

func TestAProbeInFlightIsNotRepeated(t *testing.T) {
	for name, disturb := range map[string]func(c *cluster, early []raftwire.RaftMessage){
		"after a late rejection": func(c *cluster, early []raftwire.RaftMessage) { c.nodes[3].store.Step(early) },
		"after a lapse of support": func(c *cluster, _ []raftwire.RaftMessage) {
			c.nodes[3].paused, c.nodes[3].mute = true, true
			c.until("the leader quiesces", c.nodes[1].store.replicas.lookup(7).quiesced.Load)
			c.nodes[3].paused, c.nodes[3].mute = false, false
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, 3, nil)
			c.create(desc(7, "", "", 1, 2, 3))
			c.ticks(10)
			var empty []raftwire.RaftMessage
			copies := 0
			c.nodes[1].filter(func(m *raftwire.RaftMessage) bool {
				switch {
				case m.ToStore != 3 || m.Msg.Type != raftpb.MsgApp:
					return true
				case len(m.Msg.Entries) == 0:
					empty = append(empty, *m)
				default:
					copies++
				}
				return false
			})
			c.put(7, "a", "1") // the first copy is lost
			c.until("empty appends follow", func() bool { return len(empty) >= 3 })
			c.nodes[3].store.Step(empty[:1]) // its rejection starts the probe
			c.ticks(4)
			disturb(c, empty[1:3])
			c.ticks(20)
			if copies != 2 {
				t.Errorf("the entry was sent %d times, want the lost copy and one probe", copies)
			}
			c.nodes[1].filter(nil) // the probe is lost too
			c.everywhere(7, "a", "1")
		})
	}
}

func TestAShardWhoseCommitNeedsThePeerGoesFirst(t *testing.T) {
	l := newBacklog(t, false)
	l.stop(l.nodes[2])
	a := newResponses(t)
	req := l.write(l.nodes[1], op(wire.OpPut, 10, "0", ""), a, 0)
	ticks := l.carryUntil("the write is done", func() bool { return a.missing() == 0 })
	if ans, _ := a.of(req); ans.Code != wire.OK || ticks > backlogBytes/thinTickBytes/2 {
		t.Errorf("%s after %d ticks; the whole backlog takes %d", ans.Code, ticks, backlogBytes/thinTickBytes)
	}
}

func TestAWindowIsFreedWithoutAcknowledgements(t *testing.T) {
	for name, end := range map[string]func(*cluster){
		"the follower is silent": func(*cluster) {},
		"the follower is removed": func(c *cluster) {
			c.mustChange(7, demote(3))
			c.until("the joint configuration ends", func() bool { return !isJoint(c.nodes[1].store.replicas.lookup(7).desc.Load()) })
			c.mustChange(7, remove(3))
			if n := c.nodes[1].store.workers[0].flows.windowOf(3).bytes; n > 0 {
				c.t.Errorf("%d bytes still count as in flight", n)
			}
		},
		"the leader has stopped": func(c *cluster) {
			s := c.nodes[1].store
			s.faults.fault(s.replicas.lookup(7), "for the test", nil)
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, 3, nil)
			c.create(desc(7, "a", "b", 1, 2, 3))
			c.create(desc(8, "b", "c", 1, 2, 3))
			c.nodes[1].filter(func(m *raftwire.RaftMessage) bool { return m.Shard != 7 || m.ToStore != 3 })
			for range 3 {
				c.put(7, "a", strings.Repeat("v", leastFlowWindow*2/3))
			}
			if flows := &c.nodes[1].store.workers[0].flows; flows.room(flows.windowOf(3)) > 0 {
				t.Fatal("the window is not full")
			}
			end(c)
			c.put(8, "b", "1")
			c.everywhere(8, "b", "1")
		})
	}
}

func TestWritesWaitForAWeakFollowerOnlyIfTheQuorumNeedsIt(t *testing.T) {
	for _, weak := range []base.StoreID{2, 3} { // Raft addresses its followers in this order
		c := newCluster(t, 3, func(cfg *Config) {
			cfg.MayLead = func(s base.StoreID) bool { return s != weak }
			cfg.Compaction.MinBytes = 16 << 20
		})
		c.create(desc(7, "", "", 1, 2, 3))
		leader, a, sent := c.nodes[1], newResponses(t), int64(0)
		fallBehind(c.nodes[weak])
		c.until("the leader knows the limit", leader.store.admissions.limiting.Load)
		leader.tap(func(to base.StoreID, msgs []raftwire.RaftMessage) {
			for i := 0; i < len(msgs) && to == weak; i++ {
				sent += dataBytes(msgs[i].Msg.Entries)
			}
		})
		write := func(count int) (waiting int) {
			for range count {
				c.write(leader, op(wire.OpPut, 7, "a", tenth), a, 0)
				c.settle()
			}
			return a.missing()
		}
		for range 10 {
			if waiting := write(3); waiting > 0 {
				t.Fatalf("%d writes wait for %s", waiting, weak)
			}
			c.tick()
		}
		if sent < admission.MinRate/4 || sent > admission.MinRate*3/2 {
			t.Errorf("%s was sent %d bytes in a second; its limit is %v", weak, sent, leader.store.Admission().Limits)
		}

		other := c.nodes[5-weak]
		c.stop(other)
		c.until("the other follower's support lapses", func() bool { return !leader.store.responds(other.id) })
		if write(1) > 0 {
			t.Errorf("%s is still paced although the quorum needs it", weak)
		}
		if write(3) == 0 {
			t.Errorf("writes ignore the limit of %s although the quorum needs it", weak)
		}
		c.until("all writes are done", func() bool { return a.missing() == 0 })
	}
}

func TestAPassReadsABacklogOnlyBriefly(t *testing.T) {
	for _, weak := range []bool{false, true} {
		t.Run(fmt.Sprint("weak=", weak), func(t *testing.T) { testAPassReadsABacklogOnlyBriefly(t, weak) })
	}
}

func testAPassReadsABacklogOnlyBriefly(t *testing.T, weak bool) {
	const entries, value = 3 * leastBacklog, 1 << 10
	c := newCluster(t, 3, func(cfg *Config) { cfg.MayLead = func(s base.StoreID) bool { return !weak || s != 3 } })
	lead, ids := c.nodes[1], c.createLedByOne(6)
	c.stop(c.nodes[3])
	for i, id := range ids {
		for k := range entries {
			c.put(id, fmt.Sprintf("%04d/%d", i, k), strings.Repeat("v", value))
		}
	}
	c.ticks(30) // the leaders quiesce, and empty their caches
	read, most := 0.0, 0
	lead.onBoot = func() { // each read of a whole backlog takes longer than the share
		now := testutil.Metric(t, lead.counts, "shardd_engine_entry_cache_miss_bytes_total")
		if now-read > 2*leastBacklog*value {
			lead.skew.Add(int64(readShare + 1))
		}
		read = now
	}
	lead.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
		backlogs := 0
		for i := range msgs {
			if len(msgs[i].Msg.Entries) >= leastBacklog {
				backlogs++
			}
		}
		most = max(most, backlogs)
	})
	c.start(c.nodes[3])
	for i, id := range ids {
		c.everywhere(id, fmt.Sprintf("%04d/%d", i, entries-1), strings.Repeat("v", value))
	}
	lead.onBoot = nil
	if most != 1 {
		t.Errorf("one pass has sent the backlogs of %d shards, want 1", most)
	}
}
