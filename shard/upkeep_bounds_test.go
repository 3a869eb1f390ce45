package shard

import (
	"testing"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func TestUpkeepOnFullDisksIsBounded(t *testing.T) {
	// The value of the only step says how many MiB a write counts as.
	c := newCluster(t, 3, func(cfg *Config) {
		cfg.Upkeep = func(steps []byte) (int64, bool) { return int64(steps[len(steps)-1]) << 20, true }
	})
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	leader := c.leader(7)
	setLevels := func(own, others engine.SpaceLevel) {
		for _, id := range []base.StoreID{1, 2, 3} {
			if n := c.nodes[id]; n == leader {
				n.store.SetSpace(own, 1<<40)
			} else {
				n.store.SetSpace(others, 0)
			}
		}
		c.tick()
		c.tick() // the heartbeats tell the leader
	}
	want := func(what string, mib byte, code wire.Code, arg uint64) {
		t.Helper()
		step := wire.Sub{Code: wire.OpPut, Key: base.UserKey([]byte("a")), Value: []byte{mib}}
		write := op(wire.OpBatch, 7, "a", string(step.Append(nil)))
		if resp, _ := leader.store.replicas.lookup(7).refuseForSpace(&write); resp.Code != code || resp.Arg != arg {
			t.Errorf("%s: %s with %d, want %s with %d", what, resp.Code, resp.Arg, code, arg)
		}
	}

	setLevels(engine.SpaceOK, engine.SpaceCritical)
	want("on the disks of followers", 3, wire.OK, 0)
	want("beyond what followers have to take", 3, wire.DiskFull, wire.DiskFullForGood)
	step := wire.Sub{Code: wire.OpPut, Key: base.UserKey([]byte("a")), Value: make([]byte, 1<<20)}
	owed := op(wire.OpFenced, 7, "a", string(step.Append(nil)))
	owed.Flags = wire.FlagOwed
	if resp, ok := leader.store.replicas.lookup(7).refuseForSpace(&owed); !ok {
		t.Errorf("rows that are committed elsewhere get %s", resp.Code)
	}
	setLevels(engine.SpaceOK, engine.SpaceOK)
	setLevels(engine.SpaceOK, engine.SpaceCritical)
	want("after the followers had room", 3, wire.OK, 0)

	setLevels(engine.SpaceOK, engine.SpaceLow)
	leader.store.SetSpace(engine.SpaceLow, 10<<20)
	want("within the spare bytes", 6, wire.OK, 0)
	want("beyond the rest of them", 6, wire.DiskFull, 0)
	want("beyond all of them", 11, wire.DiskFull, wire.DiskFullForGood)
	leader.store.space.SetSpare(0)
	want("without new bytes", 0, wire.OK, 0)
}

// recordingDelete returns a conditional delete with a request id, which asks for the row on which it fails.
func recordingDelete(key string) wire.Op {
	o := op(wire.OpBatch, 7, key, "")
	o.Value = (&wire.Sub{Code: wire.OpCheckAbsent, Key: o.Key}).Append(nil)
	o.Value = (&wire.Sub{Code: wire.OpDelete, Key: o.Key}).Append(o.Value)
	o.Flags, o.Session = wire.FlagSession|wire.FlagReturnValue, wire.RequestID{1}.Session()
	return o
}

func TestADeleteThatMayRecordARowTakesSpareBytes(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	c.put(7, "a", "1")
	leader := c.leader(7)
	space, r := leader.store.space, leader.store.replicas.lookup(7)
	want := func(what string, write wire.Op, code wire.Code) {
		t.Helper()
		if resp, _ := r.refuseForSpace(&write); resp.Code != code {
			t.Errorf("%s: %s, want %s", what, resp.Code, code)
		}
	}
	space.SetLevel(engine.SpaceLow)
	leader.store.space.SetSpare(wire.MaxReturnedValue)
	withPut := recordingDelete("a")
	withPut.Value = (&wire.Sub{Code: wire.OpPut, Key: withPut.Key}).Append(withPut.Value)
	want("with a put", withPut, wire.DiskFull)
	want("within the spare bytes", recordingDelete("a"), wire.OK)
	want("beyond them", recordingDelete("a"), wire.DiskFull)

	leader.store.space.SetSpare(1 << 30)
	for id, n := range c.nodes {
		if n != leader {
			space.SetOther(id, engine.SpaceCritical)
		}
	}
	want("on the full disks of followers", recordingDelete("a"), wire.DiskFull)
}
