package shard

import (
	"context"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func (c lockTest) tryIntent(key string) *Intent {
	batch := op(wire.OpBatch, lockedShard, key, string(putSteps(key)))
	return c.leader(lockedShard).store.Intend(&batch)
}

// newIntentTest returns a shard that takes intents.
func newIntentTest(t *testing.T) lockTest {
	c := newLockTest(t, nil)
	c.put(lockedShard, "b", "old")
	return c
}

func (c lockTest) commit(in *Intent, floor uint64) wire.Code {
	return receive(c.until, "the result of an intent", in.Commit(floor, time.Hour)).Code
}

func TestNobodyReadsPastAnIntent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newIntentTest(t)
		in, store := c.tryIntent("b"), c.leader(lockedShard).store
		if c.tryIntent("b") != nil || c.getNow("c", 0).Code != wire.NotFound {
			t.Error("the intent does not lock exactly its key")
		}
		get, scan := op(wire.OpGet, lockedShard, "b", ""), op(wire.OpScan, lockedShard, "a", "")
		scan.Value = base.UserKey([]byte("z"))
		for _, read := range []wire.Op{get, scan} {
			waits := wire.IsLocked(store.Read(&read, nil))
			read.Past = wire.Recheck
			if code := wire.CodeOf(store.Read(&read, nil)); !waits || code != wire.ConditionFailed {
				t.Errorf("a %s waits: %t, and its recheck is %s", read.Code, waits, code)
			}
		}
		index := make(responseQueue, 1)
		store.ReadIndex([]ReadRequest{{Shard: lockedShard, Key: scan.Key, IndexOnly: true, Waiter: index}})
		c.put(lockedShard, "c", "unrelated")
		before := store.replicas.serving(lockedShard).applied.Load()
		if code := c.commit(in, 0); code != wire.OK {
			t.Fatal(code)
		}
		if resp := receive(c.until, "a read index", index); resp.Code != wire.OK || resp.Arg <= before {
			t.Errorf("a follower got %+v with a batch after index %d", resp, before)
		}
		c.mustGet(lockedShard, "b", "batch")
	})
}

func TestAnIntentThatWasNotRespectedDoesNotCommit(t *testing.T) {
	put := op(wire.OpPut, lockedShard, "b", "old")
	for name, run := range map[string]func(lockTest) wire.Code{
		"a write in the same entry": func(c lockTest) wire.Code {
			c.send(put)
			return c.commit(c.tryIntent("b"), 0)
		},
		"a write that was in flight": func(c lockTest) wire.Code {
			req := c.send(put)
			in := c.tryIntent("b")
			c.want(req, wire.OK)
			return c.commit(in, 0)
		},
		"a reservation": func(c lockTest) wire.Code {
			res, _ := c.reserve(c.leader(lockedShard))
			defer res.end()
			return c.commit(c.tryIntent("b"), 0)
		},
		"a read of a later version": func(c lockTest) wire.Code { return c.commit(c.tryIntent("b"), math.MaxInt64) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newIntentTest(t)
				if code := run(c); code != wire.Sealed {
					t.Errorf("the result is %s", code)
				}
				c.mustGet(lockedShard, "b", "old")
			})
		})
	}
}

// Another shard of the cut may have a write that follows the transaction, so the cut cannot leave the transaction out.
func TestACutIncludesAnIntentInFlightOrFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, acknowledged := range []bool{true, false} {
			c := newIntentTest(t)
			lead := c.leader(lockedShard)
			deliverAcks := c.holdMessages(lead)
			result := c.tryIntent("b").Commit(0, time.Hour)
			c.settle()

			res, added := reserved{c.cluster, lead.store.Reserve()}, make(chan error, 1)
			waiting, giveUp := context.WithCancel(t.Context())
			defer giveUp()
			go func() {
				_, _, err := res.res.Add(waiting, allUserKeys())
				added <- err
			}()
			r := lead.store.replicas.serving(lockedShard)
			for reserved := false; !reserved; {
				_ = c.withoutTicks(func(ctx context.Context) error {
					return lead.store.pauses.onReplicas(ctx, []*replica{r}, func(w *worker, _ int) { reserved = w.pauses.isReserved(r) })
				})
			}
			if acknowledged {
				deliverAcks()
			} else {
				giveUp()
			}
			var held []HeldShard
			err := c.withoutTicks(func(ctx context.Context) (err error) {
				<-added
				held, err = res.res.Pause(ctx, nil)
				return err
			})
			res.end()
			if (err == nil) != acknowledged {
				t.Fatalf("acknowledged %t: the pause returns %v", acknowledged, err)
			}
			if acknowledged {
				if version := receive(c.until, "the result of the intent", result).Arg; len(held) != 1 || held[0].Timestamp < version {
					t.Errorf("paused at %+v, want at least version %d", held, version)
				}
			}
		}
	})
}
