package shard

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/shard/internal/admission"
)

const (
	absenceShards  = 8
	absenceValue   = 2 << 10
	absenceFloor   = 4 << 10
	absenceSurplus = 64 << 10 // stands for 1 GiB
)

// absence is a scaled-down cluster in which n3 misses writes. Its shards have 32 KiB, 64 KiB, and so on.
type absence struct {
	*cluster
	shards []base.ShardID
	has    map[base.ShardID]uint64 // the last entries of n3
	random *rand.ChaCha8
	missed int64
}

// newAbsence returns the cluster after n3 has crashed while leader led all shards.
func newAbsence(t *testing.T, leader base.StoreID, storeCap uint64) *absence {
	a := &absence{has: map[base.ShardID]uint64{}, random: rand.NewChaCha8([32]byte{})}
	a.cluster = newCluster(t, 3, func(cfg *Config) {
		cfg.Compaction = Compaction{MinBytes: absenceFloor, SpareBytes: 8 << 10, SurplusBytes: absenceSurplus, StoreCapBytes: storeCap}
	})
	a.each(func(n *testNode) {
		b, random, value := n.eng.NewBatch(), rand.NewChaCha8([32]byte{1}), make([]byte, 200)
		for i := range absenceShards {
			for k := range (i + 1) * (32 << 10) / len(value) {
				_, _ = random.Read(value)
				b.Put(base.UserKey(fmt.Appendf(nil, "%04d/%04d", i, k)), engine.ValueHeader{Version: 1}, value)
			}
		}
		testutil.Must(t, n.eng.Commit(b, true))
		b.Close()
		a.stop(n) // only rows in tables count
		a.start(n)
	})
	a.shards = a.createLedByOne(absenceShards)
	for i, id := range a.shards {
		a.leads(id, leader)
		a.put(id, fmt.Sprintf("%04d/first", i), "x")
		a.everywhere(id, fmt.Sprintf("%04d/first", i), "x")
		_, a.has[id], _ = a.nodes[3].log(id)
	}
	a.crash(a.nodes[3], 100)
	a.awaitLeaders()
	return a
}

func (a *absence) awaitLeaders() {
	a.until("n3 is known to be away, and others lead", func() bool {
		return !a.nodes[1].store.responds(3) && !slices.ContainsFunc(a.shards, func(id base.ShardID) bool { return a.leader(id) == nil })
	})
}

func (a *absence) keyIn(id base.ShardID) string {
	d, _ := a.nodes[1].store.Descriptor(id)
	return string(d.Start[1:]) + "!"
}

// miss writes a value to each shard, and lets time pass, so many times.
func (a *absence) miss(rounds, ticks int) {
	value := make([]byte, absenceValue)
	for range rounds {
		for _, id := range a.shards {
			_, _ = a.random.Read(value)
			a.put(id, a.keyIn(id), string(value))
			a.missed += absenceValue
		}
		a.ticks(ticks)
	}
}

// kept returns the shards in which a store has all that n3 lacks.
func (a *absence) kept(store base.StoreID) []base.ShardID {
	return slices.DeleteFunc(slices.Clone(a.shards), func(id base.ShardID) bool {
		first, _, _ := a.nodes[store].log(id)
		return first > a.has[id]+1
	})
}

// comeBack starts n3, runs meanwhile, and waits until n3 has caught up. It returns the bytes of the entries and snapshots that n3 got.
func (a *absence) comeBack(meanwhile func()) (received int64) {
	a.each(func(n *testNode) {
		n.tap(func(to base.StoreID, msgs []raftwire.RaftMessage) {
			for i := 0; i < len(msgs) && to == 3; i++ {
				received += dataBytes(msgs[i].Msg.Entries)
			}
		})
	})
	a.start(a.nodes[3])
	meanwhile()
	for _, id := range a.shards {
		a.put(id, a.keyIn(id), "end")
		a.until("n3 has the shard", func() bool { return a.nodes[3].store.replicas.serving(id) != nil })
		a.everywhere(id, a.keyIn(id), "end")
	}
	a.each(func(n *testNode) { received += n.ship.bytes })
	return received
}

func TestAnAbsenceCostsWhatWasMissed(t *testing.T) {
	const rounds, ticks = 24, 100 // four minutes
	for _, tc := range []struct {
		name              string
		leader            base.StoreID
		midway, returning func(*absence)
	}{
		{name: "a follower is away", leader: 1},
		{name: "the leader is away", leader: 3},
		{name: "the leaderships move", leader: 1, midway: func(a *absence) {
			for _, id := range a.shards {
				a.moveLeadership(a.nodes[1], id, 2)
			}
		}},
		{name: "the other nodes restart", leader: 1, midway: func(a *absence) {
			for _, n := range []*testNode{a.nodes[1], a.nodes[2]} {
				a.crash(n, 100)
				a.ticks(30)
				a.start(n)
				a.awaitLeaders()
			}
		}},
		{name: "a shard splits", leader: 1, midway: func(a *absence) {
			a.mustSplit(17, side(18, "0007/0600"))
			a.shards = append(a.shards, 18)
		}, returning: func(a *absence) { // n3 needs long for the log up to the split
			a.without(17)
			a.ticks(int(2 * splitPending / a.nodes[1].store.cfg.Tick))
			a.without()
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			a := newAbsence(t, tc.leader, 0)
			a.miss(rounds/2, ticks)
			if tc.midway != nil {
				tc.midway(a)
			}
			a.miss(rounds/2, ticks)
			received := a.comeBack(func() {
				if tc.returning != nil {
					tc.returning(a)
				}
			})
			t.Logf("%.2f bytes were received for each byte missed, with %g snapshots", float64(received)/float64(a.missed), a.installs())
			if received > a.missed*3/2 || a.installs() > 0 {
				t.Error("want at most 1.5, and no snapshot")
			}
			a.until("all logs are short again", func() bool {
				short := true
				a.each(func(n *testNode) {
					short = short && n.store.totalLogBytes() <= absenceSurplus && n.store.claims.granted.Load() == 0
				})
				return short
			})
		})
	}
}

func TestBeyondALimitWholeLogsAreGivenUpOneByOne(t *testing.T) {
	const limit = 192 << 10
	setRoom := func(a *absence, room uint64) {
		a.each(func(n *testNode) {
			n.fs.SetFree(1 << 40)
			_, _, low, _ := n.eng.Space()
			n.fs.SetFree(low + room)
		})
	}
	for name, storeCap := range map[string]uint64{"the free space": 0, "the store's cap": limit / 3 * 4} {
		t.Run(name, func(t *testing.T) {
			a := newAbsence(t, 1, storeCap)
			if storeCap == 0 {
				setRoom(a, limit)
			}
			kept := a.shards
			for round := 1; round <= 26; round++ {
				a.miss(1, 5)
				kept = a.kept(1)
				fit := limit / (round * absenceValue)
				if len(kept) < min(fit-1, absenceShards) || len(kept) > fit || !slices.Equal(kept, a.shards[absenceShards-len(kept):]) {
					t.Fatalf("%d logs fit after %d writes, and those of %v are kept; want those of the largest shards", fit, round, kept)
				}
				a.each(func(n *testNode) {
					if total := n.store.totalLogBytes(); total > limit+absenceSurplus {
						t.Fatalf("%s has %d bytes of logs after %d writes", n.id, total, round)
					}
				})
			}
			a.comeBack(func() {})
			if got := int(a.installs()); got != absenceShards-len(kept) || len(kept) != 3 {
				t.Errorf("%d snapshots, and the logs of %v were kept", got, kept)
			}
		})
	}
	t.Run("idle logs yield to a disk that fills", func(t *testing.T) {
		a := newAbsence(t, 1, 0)
		a.miss(10, 5)
		a.untilAsleep(a.shards[0])
		setRoom(a, 1)
		a.until("the logs are short", func() bool {
			return max(a.nodes[1].store.totalLogBytes(), a.nodes[2].store.totalLogBytes()) <= absenceSurplus
		})
	})
	t.Run("a store gives up the logs of its followers first", func(t *testing.T) {
		a := newAbsence(t, 1, 0)
		for _, id := range a.shards[4:] {
			a.moveLeadership(a.nodes[1], id, 2)
		}
		setRoom(a, limit)
		a.miss(20, 5)
		if one, two := a.kept(1), a.kept(2); !slices.Equal(one, a.shards[:4]) || !slices.Equal(two, a.shards[4:]) {
			t.Errorf("n1 keeps %v, and n2 keeps %v", one, two)
		}
	})
}

func TestAfterDownAfterLogsAreGivenUpOneByOne(t *testing.T) {
	const downAfter, second = 20, 10
	a := newAbsence(t, 1, 0)
	a.each(func(n *testNode) { n.store.SetDownAfter(downAfter * time.Second) })
	a.miss(12, 5) // two such logs fit into the surplus
	a.ticks((downAfter - 6) * second)
	counts := []int{absenceShards}
	if one, two := a.kept(1), a.kept(2); len(one) != absenceShards || len(two) != absenceShards {
		t.Fatalf("at down-after, n1 keeps %v, and n2 keeps %v", one, two)
	}
	for range downAfter + 2 {
		a.ticks(second)
		counts = append(counts, len(a.kept(1)))
	}
	if counts = slices.Compact(counts); !slices.Equal(counts, []int{8, 7, 6, 5, 4, 3, 2}) {
		t.Errorf("the number of kept logs was %v", counts)
	}
	if kept := a.kept(1); !slices.Equal(kept, a.shards[6:]) {
		t.Errorf("the logs of %v are kept, want those of the two largest shards", kept)
	}
	if total := a.nodes[2].store.totalLogBytes(); total > 2*absenceSurplus {
		t.Errorf("the followers keep %d bytes", total)
	}
	a.comeBack(func() {})
	if n := a.installs(); n != 6 {
		t.Errorf("%g snapshots", n)
	}
}

func TestACatchUpLeavesHalfOfAStoresWriteRateToNewWrites(t *testing.T) {
	c := newCluster(t, 3, func(cfg *Config) { cfg.Compaction.MinBytes = 16 << 20 })
	c.createLedByOne(1)
	lead, value := c.nodes[1], strings.Repeat("v", 32<<10)
	c.stop(c.nodes[3])
	for range 3 * admission.MinRate / len(value) {
		c.put(10, "0000", value)
	}
	c.put(10, "0000", "end")
	c.ticks(20)
	c.start(c.nodes[3])
	fallBehind(c.nodes[3])
	sent := int64(0)
	lead.tap(func(to base.StoreID, msgs []raftwire.RaftMessage) {
		for i := 0; i < len(msgs) && to == 3; i++ {
			sent += dataBytes(msgs[i].Msg.Entries)
		}
	})
	c.until("the catch-up begins", func() bool { return sent > 0 })
	before, limit := sent, float64(c.nodes[3].store.admissions.ownRate.Load())
	c.ticks(10)
	if got := float64(sent-before) / limit; got < 1.5 || got > 2.5 {
		t.Errorf("n3 was sent %.2f times its limit of %.0f bytes a second, want twice", got, limit)
	}
	c.everywhere(10, "0000", "end")
}
