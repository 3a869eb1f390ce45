package shard

import (
	"bytes"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// readAt reads a key at a version as a node does, with all waits.
func (c *cluster) readAt(n *testNode, shard base.ShardID, key string, mode wire.PastMode, at uint64) (resp wire.Response) {
	c.t.Helper()
	get := op(wire.OpGet, shard, key, "")
	get.Version, get.Flags, get.Past, get.At = version(n, shard), wire.FlagTimestamps, mode, at
	for {
		if _, err := wire.DecodeResponse(n.store.Read(&get, nil), &resp); err != nil {
			c.t.Fatal(err)
		}
		if resp.Flags&wire.FlagDue == 0 {
			return resp
		}
		get.NoteWait(&resp)
		logged := make(responseQueue, 1)
		n.store.AwaitLocks(&get, &resp, ReadRequest{Waiter: logged})
		resp = receive(c.until, "an entry for a read", logged)
		if resp.Code != wire.OK {
			return resp
		}
	}
}

func (n *testNode) logged() uint64 { return n.store.locks.shared.Logged() }

// aheadOf returns a version that lies a minute ahead of a store's clock.
func aheadOf(n *testNode) uint64 { return wire.TimestampAt(n.Wall().Add(time.Minute)) }

// Rule T19. The read is at the leader of shard 8, whose clock is a minute ahead of the others.
func TestNoWriteGetsAVersionUpToARead(t *testing.T) {
	for name, change := range map[string]func(c *cluster, leader *testNode) base.ShardID{
		"crash":    func(c *cluster, leader *testNode) base.ShardID { c.crash(leader, 0); return 8 },
		"transfer": func(c *cluster, leader *testNode) base.ShardID { c.leads(8, leader.id%3+1); return 8 },
		"split": func(c *cluster, leader *testNode) base.ShardID {
			c.mustSplit(8, side(9, "t"))
			c.leads(9, leader.id%3+1)
			return 9
		},
		"merge": func(c *cluster, _ *testNode) base.ShardID {
			c.mustMerge(1, 8, 7)
			return 7
		},
		"a voter without the ceiling is left": func(c *cluster, leader *testNode) base.ShardID {
			other, unaware := leader.id%3+1, (leader.id+1)%3+1
			c.mustChange(8, demote(other))
			c.until("the end of the joint configuration", func() bool { return !isJoint(c.desc(8)) })
			c.leads(8, unaware)
			c.leased(8)
			c.mustChange(8, demote(leader.id))
			c.until("the end of the joint configuration", func() bool { return !isJoint(c.desc(8)) })
			c.each(func(n *testNode) { c.stop(n) })
			c.start(c.nodes[unaware])
			return 8
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := newPair(t, 3, nil)
			c.put(7, "b", "")
			c.put(8, "x", "old")
			leader := c.leased(8)
			c.nodes[(leader.id+1)%3+1].recordNoCeiling()
			at := aheadOf(leader)
			leader.wallSkew = time.Minute
			c.untilBelowCeiling(leader, 8, at)
			index := leader.store.replicas.lookup(8).applied.Load()
			if resp := c.readAt(leader, 8, "x", wire.ReadAt, at); resp.Code != wire.OK || leader.store.replicas.lookup(8).applied.Load() != index {
				t.Fatalf("the read has the result %s %s, or has needed the log", resp.Code, resp.Payload)
			}
			leader.wallSkew = 0
			if version := c.put(change(c, leader), "x", "new").Arg; version <= at {
				t.Errorf("a write has got version %d after a read at %d", version, at)
			}
		})
	}
}

func TestAnOnlyVoterWritesAboveItsReadsAfterARestart(t *testing.T) {
	for _, ceiling := range []bool{false, true} {
		c := newCluster(t, 1, nil)
		c.create(desc(7, "", "", 1))
		n := c.leased(7)
		at := aheadOf(n)
		n.wallSkew = time.Minute
		if ceiling {
			c.untilBelowCeiling(n, 7, at)
		}
		if resp := c.readAt(n, 7, "x", wire.ReadAt, at); resp.Code != wire.NotFound {
			t.Fatalf("%s %s", resp.Code, resp.Payload)
		}
		c.crash(n, 0)
		n.wallSkew = 0
		c.start(n)
		if version := c.put(7, "x", "").Arg; version <= at {
			t.Errorf("with a ceiling %t: a write has got version %d after a read at %d", ceiling, version, at)
		}
	}
}

func TestAReadCannotPushTheFloorIntoTheFuture(t *testing.T) {
	c, leader := liveShard(t, nil)
	if resp := c.readAt(leader, 7, "a", wire.ReadAt, aheadOf(leader)); resp.Code != wire.Invalid {
		t.Errorf("the result is %s", resp.Code)
	}
	if version := c.put(7, "a", "").Arg; version > wire.TimestampAt(leader.Wall().Add(time.Second)) {
		t.Errorf("the next write is %s ahead", wire.TimeOf(version).Sub(leader.Wall()))
	}
}

// Rule T12. A follower may have to lead before it has applied a write that was acknowledged.
func TestLoggedCoversWritesWhoseVersionsComeFromElsewhere(t *testing.T) {
	for name, write := range map[string]func(c lockTest, version uint64) wire.Op{
		"resolve": func(c lockTest, version uint64) wire.Op {
			c.want(c.send(preparePuts(1, 0, "b")), wire.OK)
			return resolveAttempt(1, version)
		},
		"replay": func(_ lockTest, version uint64) wire.Op {
			o := op(wire.OpReplay, lockedShard, "b", string((&wire.Replay{Floor: version - 1, Steps: putSteps("b")}).Append(nil)))
			o.Arg = 1
			return o
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newLockTest(t, nil)
				leader := c.leader(lockedShard)
				version := aheadOf(leader)
				o := write(c, version)
				c.holdMessages(leader) // the followers log the entry, but it does not commit
				c.send(o)
				c.send(op(wire.OpPut, lockedShard, "c", "")) // or the Resolve would wait for one
				c.settle()
				c.each(func(n *testNode) {
					before := n.logged()
					if n != leader {
						c.crash(n, 0)
						c.start(n)
					}
					if applied := n.store.replicas.lookup(lockedShard).appliedState().Timestamp; applied >= version {
						t.Fatalf("%s has applied the write", n.id)
					}
					if min(before, n.logged()) < version {
						t.Errorf("%s has logged up to %d, and %d after a restart, want %d", n.id, before, n.logged(), version)
					}
				})
			})
		})
	}
}

func TestLoggedCoversTheAppliedStateAfterARestartAndASnapshot(t *testing.T) {
	c, leader := liveShard(t, func(cfg *Config) {
		cfg.Compaction = Compaction{MinBytes: 2 << 10, ShardCapBytes: 8 << 10, Factor: 1}
	})
	behind := c.nodes[leader.id%3+1]
	c.net.Isolate(behind.id)
	leader.wallSkew = time.Minute
	version := c.put(7, "a", "2").Arg
	leader.wallSkew = 0
	c.outgrow(7, "b", behind)
	c.net.HealAll()
	c.everywhere(7, "a", "2")
	c.each(func(n *testNode) {
		before := n.logged()
		c.stop(n)
		c.start(n)
		if min(before, n.logged()) < version {
			t.Errorf("%s has logged up to %d, and %d after a restart, want %d", n.id, before, n.logged(), version)
		}
	})
}

func TestARaiseIsNoWriteForLoadAndAdmission(t *testing.T) {
	c, leader := liveShard(t, nil)
	r := leader.store.replicas.lookup(7)
	writes := uint64(r.load.Totals().Writes)
	r.isolation.RaiseFloor(aheadOf(leader))
	r.in.delay = nil // so that the next write sets the base latency
	c.put(7, "a", "")
	if base := r.in.delay.Base(); base > time.Second {
		t.Errorf("the write is said to have taken %s", base)
	}
	if got := uint64(r.load.Totals().Writes) - writes; got != 1 {
		t.Errorf("it counts as %d writes", got)
	}
}

func TestOnlyAnIntentChoosesItsVersion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, nil)
		batch, raise := op(wire.OpBatch, lockedShard, "b", string(putSteps("b"))), op(wire.OpRaise, lockedShard, "b", "")
		batch.Flags, batch.Arg, raise.Arg = wire.FlagFixedVersion, 1, 1
		c.want(c.send(batch), wire.Invalid)
		c.want(c.send(raise), wire.Invalid)
	})
}

func TestTheGateAllocatesNothingForAPlainGet(t *testing.T) {
	c, leader := liveShard(t, nil)
	get, buf := op(wire.OpGet, 7, "a", ""), make([]byte, 0, 1024)
	bare := testing.AllocsPerRun(100, func() { _, _, _, _ = leader.eng.Get(get.Key, buf) })
	gated := testing.AllocsPerRun(100, func() {
		if _, ok := leader.store.ReadNow(&get, buf, c.clock.Boot()); !ok {
			t.Fatal("the get has to wait")
		}
	})
	if gated > bare {
		t.Errorf("%v allocations, of which the engine makes %v", gated, bare)
	}
}

func TestAnOldPageWaitsForTheLocksOfAllItsKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, nil)
		c.put(lockedShard, "e", "old")
		c.put(lockedShard, "f", "old")
		at := c.want(c.send(preparePuts(1, 0, "e")), wire.OK).Arg
		c.put(lockedShard, "b", "later") // it fills the present page

		scan := op(wire.OpScan, lockedShard, "a", string(base.UserKey([]byte("z"))))
		scan.Arg, scan.Past, scan.At = wire.ScanArg(1, 0), wire.ReadAt, at
		store := c.leader(lockedShard).store
		if page := store.Read(&scan, nil); !wire.IsLocked(page) {
			t.Errorf("the page has passed a batch that may commit at its version: %q", page)
		}
		c.want(c.send(resolveAttempt(1, at)), wire.OK)
		if page := store.Read(&scan, nil); !bytes.Contains(page, []byte("batch")) {
			t.Errorf("the page lacks the batch: %q", page)
		}
	})
}
