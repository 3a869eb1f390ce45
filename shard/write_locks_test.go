package shard

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

const lockedShard = 7

// lockTest is one shard on three stores. Its method want needs virtual time, in which the timers of package
// isolation cannot fire beside the test.
type lockTest struct {
	*cluster
	responses *responses
}

func newLockTest(t *testing.T, tune func(*Config)) lockTest {
	c := newCluster(t, 3, tune)
	c.create(desc(lockedShard, "a", "z", c.ids()...))
	c.until("a leader", func() bool { return c.leader(lockedShard) != nil })
	return lockTest{c, newResponses(t)}
}

func (c lockTest) send(o wire.Op) uint64 {
	return c.write(c.leader(lockedShard), o, c.responses, time.Hour)
}

func (c lockTest) want(req uint64, code wire.Code) (resp wire.Response) {
	c.t.Helper()
	c.until("an answer", func() (ok bool) {
		if resp, ok = c.responses.of(req); !ok {
			synctest.Sleep(100 * time.Millisecond) // as long as the tick that follows; a timer may have the request
		}
		return ok
	})
	if resp.Code != code {
		c.t.Fatalf("%s %q, want %s", resp.Code, resp.Payload, code)
	}
	return resp
}

func (c lockTest) waits(reqs ...uint64) {
	c.t.Helper()
	c.settle()
	for _, req := range reqs {
		if resp, ok := c.responses.of(req); ok {
			c.t.Fatalf("request %d has not waited: %s", req, resp.Code)
		}
	}
}

func putSteps(keys ...string) (steps []byte) {
	for _, k := range keys {
		steps = (&wire.Sub{Code: wire.OpPut, Key: base.UserKey([]byte(k)), Value: []byte("batch")}).Append(steps)
	}
	return steps
}

func preparePuts(attempt byte, number uint16, keys ...string) wire.Op {
	o := op(wire.OpPrepare, lockedShard, keys[0], "")
	span := wire.Span{Start: o.Key, End: base.UserKey([]byte("z"))}
	o.Value = (&wire.Participant{ID: wire.TxnID{7: attempt}, Number: number, Spans: []wire.Span{span, span}, Steps: putSteps(keys...)}).Encode()
	return o
}

func resolveAttempt(attempt byte, version uint64) wire.Op {
	id := wire.TxnID{7: attempt}
	o := op(wire.OpResolve, lockedShard, "a", string(id[:]))
	o.Arg = version
	return o
}

func TestRequestsWaitForLocksInTheirOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, nil)
		c.want(c.send(preparePuts(1, 0, "b")), wire.OK)
		second := c.send(preparePuts(2, 0, "b", "c", "e"))
		behind := c.send(op(wire.OpPut, lockedShard, "c", "last")) // the key is free, but somebody waits for it
		hasty := preparePuts(3, 0, "c")
		hasty.Flags = wire.FlagNoWait
		c.want(c.send(hasty), wire.Busy)
		c.put(lockedShard, "d", "free")
		first := c.want(c.send(preparePuts(1, 1, "e")), wire.OK) // behind the second it would wait for itself
		c.waits(second, behind)
		c.send(resolveAttempt(1, first.Arg))
		version := c.want(second, wire.OK).Arg
		c.waits(behind)
		c.send(resolveAttempt(2, version))
		c.want(behind, wire.OK)
		c.mustGet(lockedShard, "c", "last")

		claim, own := op(wire.OpClaim, lockedShard, "c", string(wire.ClaimValue(wire.MaxClaim, putSteps("c")))), op(wire.OpBatch, lockedShard, "c", string(putSteps("c")))
		claim.Arg, own.Arg = 9, 9
		c.want(c.send(claim), wire.OK)
		behind = c.send(op(wire.OpPut, lockedShard, "c", "after the owner"))
		c.waits(behind)
		c.want(c.send(own), wire.OK)
		c.want(behind, wire.OK)
		c.mustGet(lockedShard, "c", "after the owner")
		if left := c.leader(lockedShard).store.used.queue.Load(); left != 0 {
			t.Errorf("%d bytes are still counted", left)
		}
	})
}

// getNow reads a key at the leader without waiting.
func (c lockTest) getNow(key string, flags uint8) (resp wire.Response) {
	c.t.Helper()
	o := op(wire.OpGet, lockedShard, key, "")
	o.Flags = flags
	if _, err := wire.DecodeResponse(c.leader(lockedShard).store.Read(&o, nil), &resp); err != nil {
		c.t.Fatal(err)
	}
	return resp
}

func withoutWaiting(o wire.Op) wire.Op {
	o.Flags |= wire.FlagNoWait
	return o
}

// No worker runs between two calls of send, so a Resolve is not applied before the next want.
func TestNobodyWaitsForAResolveThatHasArrived(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, nil)
		c.put(lockedShard, "b", "old")
		version := c.want(c.send(preparePuts(1, 0, "b")), wire.OK).Arg + 5
		if resp := c.getNow("b", 0); resp.Flags&wire.FlagLocked == 0 {
			t.Fatalf("a read has passed the lock of an undecided batch: %+v", resp)
		}
		resolve := c.send(resolveAttempt(1, version))
		if resp := c.getNow("b", 0); resp.Code != wire.OK || resp.Arg != version || string(resp.Payload) != "batch" {
			t.Errorf("a read of the committed batch with version %d returns %+v", version, resp)
		}
		if next := c.want(c.send(withoutWaiting(preparePuts(2, 0, "b"))), wire.OK).Arg; next <= version {
			t.Errorf("the next batch is prepared at %d, after %d", next, version)
		}
		c.want(resolve, wire.OK)

		c.send(resolveAttempt(2, 0))
		if resp := c.getNow("b", 0); resp.Flags&wire.FlagLocked == 0 {
			t.Errorf("a read has relied on an abort: %+v", resp)
		}
		version = c.want(c.send(withoutWaiting(preparePuts(3, 0, "b"))), wire.OK).Arg

		// A scan needs the keys unlocked, so nobody passes the lock while it waits.
		scan := op(wire.OpScan, lockedShard, "a", "\x02z")
		c.next++
		read := c.next
		c.responses.expect(read)
		c.leader(lockedShard).store.AwaitLocks(&scan, &wire.Response{Flags: wire.FlagLocked}, ReadRequest{Req: read, Deadline: c.clock.Boot() + time.Hour, Waiter: c.responses})
		c.send(resolveAttempt(3, version))
		c.want(c.send(withoutWaiting(preparePuts(4, 0, "b"))), wire.Busy)
		c.want(read, wire.OK)
	})
}

func TestAWaitingPrepareCanBeWithdrawn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, nil)
		c.want(c.send(preparePuts(1, 0, "b")), wire.OK)
		prepare, giveUp := preparePuts(2, 1, "b", "c"), op(wire.OpClaim, lockedShard, "b", "")
		prepare.Arg, giveUp.Arg = 9, 9
		waiting := c.send(prepare)
		c.waits(waiting)
		if c.getNow("c", wire.FlagTimestamps).Flags != wire.FlagContended || c.getNow("d", wire.FlagTimestamps).Flags != 0 {
			t.Error("a tracked read must report a waiting writer of its key, and of no other key")
		}
		c.want(c.send(giveUp), wire.OK)
		c.want(waiting, wire.Sealed)
		c.want(c.send(withoutWaiting(preparePuts(3, 0, "c"))), wire.OK)
	})
}

func TestAClaimGoesThroughTheLogOnlyBehindPlainWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, nil)
		claim := op(wire.OpClaim, lockedShard, "c", string(wire.ClaimValue(wire.MaxClaim, putSteps("c"))))
		claim.Arg = 9
		c.want(c.send(claim), wire.OK)
		if resp, ok := c.responses.of(c.send(claim)); !ok || resp.Code != wire.OK {
			t.Errorf("a claim in a shard without writes was not granted at once: %+v", resp)
		}
		c.send(op(wire.OpPut, lockedShard, "d", "in flight"))
		claim.Value = wire.ClaimValue(wire.MaxClaim, putSteps("d"))
		behind := c.send(claim)
		if _, ok := c.responses.of(behind); ok {
			t.Error("a claim has overtaken a write of its key")
		}
		c.want(behind, wire.OK)
	})
}

func TestNoReplicaReadsPastALock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, nil)
		c.put(lockedShard, "b", "")
		c.want(c.send(preparePuts(1, 0, "m")), wire.OK)
		c.put(lockedShard, "y", "")
		c.everywhere(lockedShard, "y", "")
		scan := func(rows uint32, flags uint8) wire.Op {
			o := op(wire.OpScan, lockedShard, "a", "\x02z")
			o.Arg, o.Flags = wire.ScanArg(rows, 0), flags
			return o
		}
		locked := func(n *testNode, o wire.Op) bool { return wire.IsLocked(n.store.Read(&o, nil)) }
		c.each(func(n *testNode) {
			c.stop(n)
			c.start(n)
			if !locked(n, op(wire.OpGet, lockedShard, "m", "")) || !locked(n, scan(0, 0)) || !locked(n, scan(2, wire.FlagReverse)) {
				t.Error("a read has passed the lock")
			}
			if locked(n, op(wire.OpGet, lockedShard, "b", "")) || locked(n, scan(1, 0)) || locked(n, scan(1, wire.FlagReverse)) {
				t.Error("a read of other keys has met the lock")
			}
		})
	})
}

func TestAResolvePassesAFullQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newLockTest(t, func(cfg *Config) { cfg.Limits.GroupQueue = 1 })
		c.want(c.send(preparePuts(1, 0, "b")), wire.OK)
		c.send(op(wire.OpPut, lockedShard, "c", ""))
		full, resolve := c.send(op(wire.OpPut, lockedShard, "d", "")), c.send(resolveAttempt(1, 0))
		c.want(full, wire.Busy)
		c.want(resolve, wire.OK)
	})
}
