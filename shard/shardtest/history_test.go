package shardtest

import (
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/history"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// operation is what a client did and saw.
type operation struct {
	history.Op
	version uint64        // of the value that was written or read; 0 if there is none or it is unknown
	stale   time.Duration // how old the state that a read returns may be; 0 for a linearizable read
}

// operations collects the operations of all clients, except those that certainly had no effect.
type operations struct {
	mu  sync.Mutex
	all []operation
}

func (h *operations) add(o operation) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.all = append(h.all, o)
}

// draw returns a random operation. Clients with an even id only read. Some puts go to a key of their own, so that no later
// write hides their loss.
func (c *live) draw(rng *rand.Rand, client, serial int) (operation, wire.Op) {
	o := operation{Op: history.Op{Client: client, Key: c.anyKey(rng), Call: c.clock.Boot()}}
	op := wire.Op{Code: wire.OpGet}
	switch {
	case client%2 == 0 || rng.IntN(4) == 0:
		chooseReplica(rng, &op, &o)
	case rng.IntN(10) == 0:
		o.Kind, op.Code = history.Delete, wire.OpDelete
	default:
		o.Kind, o.New = history.Put, fmt.Sprintf("%d.%d", client, serial)
		op.Code, op.Value = wire.OpPut, []byte(o.New)
		if rng.IntN(16) == 0 {
			o.Key += "/" + o.New
		}
	}
	op.Key = base.UserKey([]byte(o.Key))
	return o, op
}

// client runs random operations until the cluster stops its clients. It caches descriptors and leaders, and repairs them from
// the responses alone as long as those help. A client that only reads stays with a store as long as the store responds.
func (c *live) client(id int) {
	rng := rand.New(rand.NewPCG(uint64(c.seed), uint64(100+id)))
	routes, leader := map[string]*base.Descriptor{}, map[base.ShardID]base.StoreID{}
	for i := 0; c.rest(rng, 60*time.Millisecond); i++ {
		o, op := c.draw(rng, id, i)
		if routes[o.Key] == nil {
			routes[o.Key] = c.route(op.Key)
		}
		d := routes[o.Key]
		if d == nil {
			continue
		}
		op.Shard, op.Version = d.Shard, d.Epoch.Version
		to, anywhere := leader[d.Shard], op.Flags != 0
		if to == 0 || anywhere || id%2 == 1 && rng.IntN(10) == 0 {
			to = c.anyNode(rng).id
		}
		resp := c.nodes[to-1].do(&op)
		o.Return = c.clock.Boot()
		c.checkHolders(d.Shard)
		if !anywhere {
			leader[d.Shard] = to
		}
		switch {
		case resp.Code == wire.OK || resp.Code == wire.NotFound:
			if o.Kind == history.Get {
				o.Saw = string(resp.Payload)
			}
			if o.Kind != history.Delete {
				o.version = resp.Arg
			}
			c.hist.add(o)
		case resp.Code == wire.Ambiguous:
			delete(leader, d.Shard)
			if o.Kind != history.Get {
				o.Unknown, o.Return = true, math.MaxInt64
				c.hist.add(o)
			}
		case resp.Code == wire.NotLeader && resp.Arg > 0:
			leader[d.Shard] = base.StoreID(resp.Arg)
		case resp.Code == wire.EpochMismatch:
			delete(routes, o.Key)
			ds, err := wire.DecodeDescriptors(resp.Payload)
			if err != nil {
				c.t.Errorf("%s: %v (seed %d)", o.Key, err, c.seed)
			}
			for _, now := range ds {
				if now.Contains(op.Key) && now.Epoch.Newer(d.Epoch) {
					routes[o.Key], leader[now.Shard] = now, to
					c.count("repaired by the answer")
				}
			}
		case resp.Code == wire.Failed || resp.Code == wire.Invalid:
			c.t.Errorf("%s: %s %s (seed %d)", o.Key, resp.Code, resp.Payload, c.seed)
		default:
			delete(leader, d.Shard) // definite: it never happened and never will
			if rng.IntN(3) == 0 {
				delete(routes, o.Key) // the shard may have left the store
			}
		}
	}
}

// readEverything scans all shards once the clients have stopped. It records a read of each key that it finds or that a client has
// used, so that the check finds acknowledged writes that are lost and rejected writes that have happened.
func (c *live) readEverything() {
	found := map[string]string{}
	for _, o := range c.hist.all {
		found[o.Key] = ""
	}
	for _, sh := range c.shards() {
		d := c.leaderDesc(sh)
		op := wire.Op{Code: wire.OpScan, Shard: sh, Version: d.Epoch.Version, Key: d.Start, Value: d.End, Arg: wire.ScanArg(10_000, 1<<20)}
		for rest := c.mustDo(&op).Payload; len(rest) > 0; {
			var row wire.Row
			var err error
			if rest, err = wire.DecodeRow(rest, &row); err != nil {
				c.t.Fatal(err)
			}
			found[string(row.Key[1:])] = string(row.Value)
		}
	}
	now := c.clock.Boot() + 1
	for key, value := range found {
		c.hist.add(operation{Op: history.Op{Key: key, Saw: value, Call: now, Return: now}})
	}
}

// check fails the test unless every key behaved like a register. It must be called outside of a bubble, because the checker's
// timeout is in real time.
func (h *operations) check(t *testing.T) {
	t.Helper()
	keys, seen := map[string][]operation{}, map[string]bool{}
	for _, o := range h.all {
		keys[o.Key] = append(keys[o.Key], o)
		seen[o.Saw] = true
	}
	for key, ops := range keys {
		checkVersions(t, key, ops)
		for _, why := range tooOld(ops) {
			t.Errorf("key %s: %s", key, why)
		}
	}
	var ops []history.Op
	for _, o := range h.all {
		// A put of unknown outcome that nobody has read may as well never have happened. Leaving it out shortens the search.
		if o.stale == 0 && (!o.Unknown || o.Kind == history.Delete || seen[o.New]) {
			ops = append(ops, o.Op)
		}
	}
	if err := history.Check(ops, 30*time.Second); err != nil {
		t.Error(err)
	}
}

// checkVersions checks that a version names one value, and that of two acknowledged puts the later has the higher version.
func checkVersions(t *testing.T, key string, ops []operation) {
	t.Helper()
	values := map[uint64]string{}
	var puts []operation
	for _, o := range ops {
		if o.version == 0 {
			continue
		}
		value := cmp.Or(o.New, o.Saw)
		if was, ok := values[o.version]; ok && was != value {
			t.Errorf("key %s: %q and %q both have version %d", key, was, value, o.version)
		}
		values[o.version] = value
		if o.Kind == history.Put {
			puts = append(puts, o)
		}
	}
	slices.SortFunc(puts, func(a, b operation) int { return cmp.Compare(a.Return, b.Return) })
	for i := 1; i < len(puts); i++ {
		if a, b := puts[i-1], puts[i]; b.Call > a.Return && b.version <= a.version {
			t.Errorf("key %s: %s has version %d, after %s with version %d", key, b, b.version, a, a.version)
		}
	}
}

// tooOld names the stale reads of one key that returned a value which nobody had written, or that missed a change from before their
// bound. An acknowledged write proves such a change, and so does a linearizable read.
func tooOld(ops []operation) (out []string) {
	for _, r := range ops {
		if r.stale == 0 {
			continue
		}
		// The state that r saw came about no later than this time.
		written := time.Duration(-1)
		for _, w := range ops {
			if w.Kind != history.Get && w.New == r.Saw && w.Call <= r.Return {
				written = max(written, w.Return)
			}
		}
		if written < 0 && r.Saw != "" {
			out = append(out, fmt.Sprintf("%s, which nobody had written", r))
		}
		i := slices.IndexFunc(ops, func(o operation) bool {
			newer := r.Saw != "" && o.version > r.version || cmp.Or(o.New, o.Saw) != r.Saw && o.Call > written
			return newer && o.stale == 0 && o.Return <= r.Call-r.stale
		})
		if i >= 0 {
			out = append(out, fmt.Sprintf("%s with a bound of %s, after %s", r, r.stale, ops[i]))
		}
	}
	return out
}

func TestTheStalenessCheckFindsReadsThatAreTooOld(t *testing.T) {
	value := func(version uint64) string { return []string{"", "a", "b"}[version] }
	put := func(v uint64, call, back time.Duration) operation {
		return operation{Op: history.Op{Kind: history.Put, New: value(v), Call: call, Return: back}, version: v}
	}
	read := func(v uint64, call, stale time.Duration) operation {
		return operation{Op: history.Op{Saw: value(v), Call: call, Return: call + 1}, version: v, stale: stale}
	}
	deleted := operation{Op: history.Op{Kind: history.Delete, Call: 10, Return: 20}}
	for _, c := range []struct {
		name string
		ops  []operation
		bad  int
	}{
		{"as old as it may be", []operation{put(1, 1, 2), put(2, 10, 20), read(1, 29, 10)}, 0},
		{"too old", []operation{put(1, 1, 2), put(2, 10, 20), read(1, 30, 10)}, 1},
		{"absent, too old", []operation{put(2, 10, 20), read(0, 40, 10)}, 1},
		{"newer than it needs to be", []operation{put(1, 1, 2), put(2, 10, 20), read(2, 12, 10)}, 0},
		{"older than what a linearizable read saw", []operation{put(1, 1, 2), read(2, 3, 0), read(1, 20, 10)}, 1},
		{"absent after a delete", []operation{put(1, 1, 2), deleted, read(0, 40, 10)}, 0},
		{"present after a delete", []operation{put(1, 1, 2), deleted, read(1, 40, 10)}, 1},
		{"never written", []operation{read(1, 40, 10)}, 1},
	} {
		if got := tooOld(c.ops); len(got) != c.bad {
			t.Errorf("%s: %v", c.name, got)
		}
	}
}
