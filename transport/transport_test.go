package transport

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"runtime"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestAppendsArriveOnceInOrderAndWhole(t *testing.T) {
	b := newBook()
	stores := []*store{start(t, b, 1, "", nil), start(t, b, 2, "", nil), start(t, b, 3, "", nil)}
	const groups, count = 8, 300
	payload := func(from base.StoreID, shard base.ShardID, i uint64) []byte {
		rng := rand.New(rand.NewPCG(uint64(from)<<32|uint64(shard), i))
		d := make([]byte, rng.IntN(6000))
		for j := range d {
			d[j] = byte(rng.Uint32())
		}
		return d
	}
	var wg sync.WaitGroup
	for _, s := range stores {
		for shard := range base.ShardID(groups) {
			wg.Go(func() {
				for i := range uint64(count) {
					m := []raftwire.RaftMessage{appendMsg(shard, i, payload(s.id, shard, i))}
					for _, to := range stores {
						if to != s {
							s.tr.Send(to.id, m)
						}
					}
				}
			})
		}
	}
	wg.Wait()
	for _, s := range stores {
		s.rec.until(t, "all appends", func() bool { return len(s.rec.msgs) == 2*groups*count })
		next := map[string]uint64{}
		for _, m := range s.rec.stepped() {
			k := fmt.Sprint(m.FromStore, m.Shard)
			if m.Msg.Index != next[k] || m.ToStore != s.id {
				t.Fatalf("%s: %s has append %d to %s, want %d", s.id, k, m.Msg.Index, m.ToStore, next[k])
			}
			if !bytes.Equal(m.Msg.Entries[0].Data, payload(m.FromStore, m.Shard, m.Msg.Index)) {
				t.Fatalf("%s: %s append %d: data differ", s.id, k, m.Msg.Index)
			}
			next[k]++
		}
	}
}

func TestPeerThatRestartsIsFoundAgain(t *testing.T) {
	b := newBook()
	one, two := start(t, b, 1, "", nil), start(t, b, 2, "", nil)
	for round := uint64(1); round <= 3; round++ {
		sendUntil(t, one, two, appendMsg(1, round, nil))
		sendUntil(t, one, two, voteMsg(round))
		sendUntil(t, two, one, voteMsg(round))
		two.stop()
		if round == 2 {
			two = start(t, b, 2, "", func(c *Config) { c.Incarnation = round + 1 }) // at another address
		} else {
			two = start(t, b, 2, two.addr, func(c *Config) { c.Incarnation = round + 1 })
		}
	}
	if len(one.fenced)+len(two.fenced) > 0 {
		t.Error("a restart was taken for a copy")
	}
}

func TestFullQueueDropsWithoutBlockingOthers(t *testing.T) {
	b := newBook()
	one := start(t, b, 1, "", func(c *Config) {
		c.QueueBytes, c.CompressMin, c.PingInterval = 1<<20, -1, time.Minute
	})
	stuck := newRecorder()
	stuck.hold = make(chan struct{})
	start(t, b, 2, "", func(c *Config) { c.Handler = stuck })
	release := sync.OnceFunc(func() { close(stuck.hold) })
	t.Cleanup(release)
	three := start(t, b, 3, "", nil)

	// Until windows and queue are full: store 2 has taken one append and sits on it.
	drops := one.tr.metrics.drops.WithLabelValues("bulk", dropFull)
	left := one.tr.metrics.lanes[bulkLane].bytesOut
	data := make([]byte, 100<<10)
	for i := uint64(0); testutil.Value(t, left) < rpc.StreamWindow/2 || testutil.Value(t, drops) < 20; i++ {
		one.tr.Send(2, []raftwire.RaftMessage{appendMsg(1, i, data), appendMsg(2, i, data)})
		runtime.Gosched()
	}
	one.rec.until(t, "both groups reported", func() bool { return len(one.rec.lost) >= 2 })
	if q := testutil.Value(t, one.tr.metrics.lanes[bulkLane].queue); q > 1<<20 {
		t.Errorf("queue holds %v bytes, bound 1 MiB", q)
	}
	// Neither another peer nor this peer's control lane waits.
	sendUntil(t, one, three, appendMsg(1, 7, data))
	one.tr.Send(2, []raftwire.RaftMessage{voteMsg(9)})
	stuck.until(t, "a vote past a full bulk lane", func() bool { return stuck.hasLocked(raftpb.MsgVote, 9) })
	release()
	stuck.until(t, "the queue to drain", func() bool { return len(stuck.msgs) > 20 })
}

func TestLostAppendIsReportedOncePerLoss(t *testing.T) {
	b := newBook()
	one, two := start(t, b, 1, "", nil), start(t, b, 2, "", nil)
	two.stop()
	for i := range uint64(500) {
		one.tr.Send(2, []raftwire.RaftMessage{appendMsg(5, i, nil), appendMsg(6, i, nil), voteMsg(i)})
	}
	one.rec.until(t, "both reports", func() bool { return len(one.rec.lost) == 2 })
	untilMetric(t, "a failed dial", one.tr.metrics.lanes[bulkLane].failures)
	for i := range uint64(500) {
		one.tr.Send(2, []raftwire.RaftMessage{appendMsg(5, i, nil), appendMsg(7, i, nil)})
	}
	one.rec.until(t, "the third group", func() bool { return len(one.rec.lost) == 3 })
	want := map[group]bool{{5, 1, 2}: true, {6, 1, 2}: true, {7, 1, 2}: true}
	lost := one.rec.lostGroups()
	for _, g := range lost {
		if !want[g] {
			t.Errorf("reports %v, want each group once", lost)
		}
		delete(want, g)
	}
	// Once appends get through again the next loss is news.
	two = start(t, b, 2, two.addr, func(c *Config) { c.Incarnation = 2 })
	sendUntil(t, one, two, appendMsg(5, 1000, nil))
	two.stop()
	deadline := time.Now().Add(waitTimeout)
	for {
		one.tr.Send(2, []raftwire.RaftMessage{appendMsg(5, 1001, nil)})
		one.rec.mu.Lock()
		n := 0
		for _, g := range one.rec.lost {
			if g.shard == 5 {
				n++
			}
		}
		one.rec.mu.Unlock()
		if n >= 2 {
			break
		}
		if time.Now().After(deadline) {
			t.Fatal("the second loss was not reported")
		}
		<-time.After(time.Millisecond)
	}
}

func TestHeartbeatsOfAThousandGroupsAreOneFramePerTick(t *testing.T) {
	b := newBook()
	one := start(t, b, 1, "", func(c *Config) { c.HeartbeatWindow = time.Hour })
	two, three := start(t, b, 2, "", nil), start(t, b, 3, "", nil)
	for _, s := range []*store{two, three} {
		sendUntil(t, one, s, voteMsg(1)) // the link is up
		one.tr.Send(s.id, []raftwire.RaftMessage{voteMsg(2)})
		s.rec.until(t, "no vote is under way", func() bool { return s.rec.hasLocked(raftpb.MsgVote, 2) })
	}
	frames := func() float64 { // the sender counts a frame only after it may have arrived
		return testutil.Value(t, two.tr.metrics.lanes[controlLane].framesIn) + testutil.Value(t, three.tr.metrics.lanes[controlLane].framesIn)
	}
	for tick := 1; tick <= 2; tick++ {
		sent := frames()
		for g := range base.ShardID(1000) {
			m := heartbeatMsg(g)
			if g%2 == 1 {
				m.Msg.Type, m.Msg.Commit = raftpb.MsgHeartbeatResp, 0
			}
			one.tr.Send(2, []raftwire.RaftMessage{m})
			one.tr.Send(3, []raftwire.RaftMessage{m})
		}
		one.tr.flushHeartbeats()
		for _, s := range []*store{two, three} {
			s.rec.until(t, "all heartbeats", func() bool {
				n := 0
				for _, m := range s.rec.msgs {
					if m.Msg.Type != raftpb.MsgVote {
						n++
					}
				}
				return n == 1000*tick
			})
		}
		if n := frames() - sent; n != 2 {
			t.Errorf("tick %d: %v frames to two stores, want one each", tick, n)
		}
	}
	// One that carries a read index does not wait for the tick.
	m := heartbeatMsg(4)
	m.Msg.Context = []byte("read 1")
	one.tr.Send(2, []raftwire.RaftMessage{m})
	two.rec.until(t, "the heartbeat with context", func() bool {
		return string(two.rec.msgs[len(two.rec.msgs)-1].Msg.Context) == "read 1"
	})
}

func TestCompressibleFramesTravelCompressed(t *testing.T) {
	b := newBook()
	one, two := start(t, b, 1, "", nil), start(t, b, 2, "", nil)
	data := bytes.Repeat([]byte("all work and no play "), 1000)
	sendUntil(t, one, two, appendMsg(1, 1, data))
	for _, m := range two.rec.stepped() {
		if !bytes.Equal(m.Msg.Entries[0].Data, data) {
			t.Fatal("data differ")
		}
	}
	in, out := testutil.Value(t, one.tr.metrics.compressIn), testutil.Value(t, one.tr.metrics.compressed)
	if in == 0 || out > in/4 {
		t.Errorf("%v bytes compressed to %v", in, out)
	}
}

func TestTransportWithoutPeersOrRunStaysQuiet(t *testing.T) {
	b := newBook()
	rec := newRecorder()
	tr := New(Config{Cluster: testCluster, Store: 1, Handler: rec, Peers: b})
	tr.Send(1, []raftwire.RaftMessage{voteMsg(1)})                                  // to itself
	tr.Send(2, []raftwire.RaftMessage{{Msg: raftpb.Message{Type: raftpb.MsgSnap}}}) // never
	tr.Send(3, nil)
	if len(tr.mu.peers) != 0 {
		t.Error("made lanes for nothing")
	}
	one := start(t, b, 4, "", nil)
	one.tr.Send(9, []raftwire.RaftMessage{appendMsg(1, 1, nil)}) // no address
	one.rec.until(t, "the report", func() bool { return len(one.rec.lost) == 1 })
	one.stop()
	one.tr.Send(9, []raftwire.RaftMessage{appendMsg(1, 2, nil)})
	one.tr.Send(8, []raftwire.RaftMessage{appendMsg(1, 2, nil)})
	for k := range numLanes {
		if q := testutil.Value(t, one.tr.metrics.lanes[k].queue); q != 0 {
			t.Errorf("%s queue holds %v bytes after the end", k, q)
		}
	}
	if err := one.tr.Run(t.Context()); err == nil {
		t.Error("ran twice")
	}
}
