package shard

import (
	"context"
	"fmt"
	"math"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

func TestRowsThatAreNotDueWakeNoShard(t *testing.T) {
	c, _ := liveShard(t, nil)
	c.untilAsleep(7)
	s := c.leader(7).store
	now := s.sweeper.now()
	b := s.engine.NewBatch()
	defer b.Close()
	b.Put(base.UserKey([]byte("a1")), engine.ValueHeader{Version: 1, Expiry: now + 3600*wire.TimestampSecond}, nil)
	b.Put(base.UserKey([]byte("a2")), engine.ValueHeader{Version: 1, Expiry: now - 1}, nil)
	b.Put(base.UserKey([]byte("a2")), engine.ValueHeader{Version: 2}, nil)
	if err := s.engine.Commit(b, false); err != nil {
		t.Fatal(err)
	}
	if oldest, err := s.sweeper.pass(t.Context(), 0, now, false); err != nil || oldest != now-1 {
		t.Fatalf("oldest entry %d: %v", oldest, err)
	}
	s.poll()
	if left, _ := s.engine.Expiring(engine.Expiring{}, math.MaxUint64, math.MaxInt); len(left) != 1 || !c.asleep(7) {
		t.Errorf("entries %v; asleep: %t", left, c.asleep(7))
	}
}

func (c *cluster) putFor(shard base.ShardID, key string, size int, ttl time.Duration) {
	c.t.Helper()
	step := wire.Sub{Code: wire.OpPutFor, Arg: uint64(ttl.Milliseconds()), Key: base.UserKey([]byte(key)), Value: make([]byte, size)}
	a := newResponses(c.t)
	req := c.write(c.leader(shard), op(wire.OpBatch, shard, key, string(step.Append(nil))), a, 0)
	c.until("the put is answered", func() bool { return a.missing() == 0 })
	if got, _ := a.of(req); got.Code != wire.OK {
		c.t.Fatalf("put %.20s: %s %s", key, got.Code, got.Payload)
	}
}

// beside lets the cluster work for another goroutine until cond holds. No time passes, so nothing times out.
func (c *cluster) beside(what string, cond func() bool) {
	c.t.Helper()
	for began := time.Now(); !cond(); runtime.Gosched() {
		if c.settle(); time.Since(began) > time.Minute {
			c.t.Fatalf("waited in vain until %s", what)
		}
	}
}

func TestAShardWithMuchToExpireIsSweptInRounds(t *testing.T) {
	for name, tc := range map[string]struct{ rows, key, value, rounds int }{
		"long keys":    {rows: 40, key: 4000, rounds: 3},
		"large values": {rows: 5, value: base.MaxValueSize, rounds: 2},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, 3, nil)
			c.create(desc(7, "", "", 1, 2, 3))
			for i := range tc.rows {
				c.putFor(7, fmt.Sprint(strings.Repeat("k", tc.key), i), tc.value, time.Millisecond)
			}
			c.putFor(7, "stays", 1, time.Hour)
			c.tick()
			s, ended := c.leader(7).store, make(chan error, 1)
			before := s.replicas.lookup(7).applied.Load()
			go func() {
				_, err := s.sweeper.pass(t.Context(), 0, s.sweeper.now(), false)
				ended <- err
			}()
			c.beside("the pass has ended", func() bool { return len(ended) > 0 })
			if err, entries := <-ended, s.replicas.lookup(7).applied.Load()-before; err != nil || entries != uint64(tc.rounds) {
				t.Errorf("%d entries, want %d: %v", entries, tc.rounds, err)
			}
			c.each(func(n *testNode) {
				c.until("all rows have expired", func() bool { return n.eng.ExpiredRows() == uint64(tc.rows) })
				if left, err := n.eng.Expiring(engine.Expiring{}, math.MaxUint64, math.MaxInt); err != nil || len(left) != 1 {
					t.Errorf("%s has %d entries left, want 1: %v", n.id, len(left), err)
				}
			})
		})
	}
}

func TestAPassThatWaitsHoldsUpNoLaterRows(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "m", 1, 2, 3))
	c.create(desc(8, "m", "", 1, 2, 3))
	c.putFor(8, "z", 1, time.Hour)
	c.putFor(7, "a", 1, time.Millisecond)
	n, proposed := c.leader(7), false
	if c.leader(8) != n {
		t.Fatal("the shards have different leaders")
	}
	n.filter(func(m *raftwire.RaftMessage) bool {
		proposed = proposed || m.Shard == 7 && len(m.Msg.Entries) > 0
		return m.Shard != 7
	})
	c.clock.now.Add(int64(10 * time.Millisecond))
	ctx, cancel := context.WithCancel(t.Context())
	var sweeping sync.WaitGroup
	defer sweeping.Wait()
	defer cancel()
	sweeping.Go(func() { n.store.sweeper.runSweeps(ctx) })
	c.beside("the first pass waits for a quorum", func() bool { return proposed })
	c.putFor(8, "z", 1, time.Millisecond)
	c.clock.now.Add(int64(10 * time.Millisecond))
	c.beside("the row of the other shard has expired", func() bool { return n.eng.ExpiredRows() == 1 })
	if swept := n.store.sweeper.swept.Load(); swept != 0 {
		t.Errorf("the second pass may go up to %d while the first has not ended", swept)
	}
	n.filter(nil)
	c.until("both rows have expired", func() bool { return n.eng.ExpiredRows() == 2 })
}
