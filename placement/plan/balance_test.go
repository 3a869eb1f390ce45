package plan

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/seeds"
)

// newTestView returns a view of stores with labels, and of shards with three voters. choose returns the stores of a
// shard, of which the first leads.
func newTestView(labels []map[string]string, shards int, choose func(i int) ([]base.StoreID, uint64, Load)) *ClusterView {
	v := NewClusterView()
	reports := make([]StoreReport, len(labels))
	for i, l := range labels {
		id := base.StoreID(i + 1)
		v.SetMember(Member{ID: id, Labels: l}, 0)
		reports[i] = StoreReport{Store: id, Incarnation: 1, Full: true}
	}
	for i := range shards {
		stores, size, load := choose(i)
		d := desc(base.ShardID(i+2), fmt.Sprintf("%07d", i), fmt.Sprintf("%07d", i+1), 1, 1, stores...)
		for j, s := range stores {
			r := ReplicaReport{Shard: d.Shard, Replica: base.ReplicaID(j + 1), Desc: d, Term: 5, Size: size, Leads: j == 0}
			if j == 0 {
				r.Load = load
			}
			reports[s-1].Replicas = append(reports[s-1].Replicas, r)
		}
	}
	for i := range reports {
		if _, err := v.Report(&reports[i]); err != nil {
			panic(err)
		}
	}
	return v
}

func zones(n, of int) []map[string]string {
	out := make([]map[string]string, n)
	for i := range out {
		out[i] = map[string]string{"zone": string(rune('a' + i%of)), "host": fmt.Sprint("h", i)}
	}
	return out
}

// runUntilStable runs a simulation until nothing more happens, and returns the operators that were done. The test fails
// if that takes too long.
func runUntilStable(t interface {
	Helper()
	Fatalf(string, ...any)
}, w *simulation, rounds int) []Operator {
	t.Helper()
	var ops []Operator
	w.done = func(op *Operator) { ops = append(ops, *op) }
	for quiet := 0; quiet < 100; rounds-- {
		if rounds == 0 {
			t.Fatalf("not at rest; last %v", ops[max(0, len(ops)-6):])
		}
		r := w.round()
		if len(w.running) > 0 {
			quiet = 0
			w.advanceTo(max(w.running[0].ends, w.now+time.Second))
			continue
		}
		if len(r.Ops) == 0 {
			quiet++
		}
		w.advanceTo(w.now + 10*time.Second)
	}
	if err := w.v.Check(); err != nil {
		t.Fatalf("%v", err)
	}
	return ops
}

// TestBalanceComesToRest draws clusters with random places of replicas and leaders, and runs the planner until nothing
// more happens. Then the counts must be even, no shard may be placed worse than before, and a hundred further rounds
// must propose nothing. No replica may return to a store that it left for balance.
func TestBalanceComesToRest(t *testing.T) {
	rapid.Check(seeds.Rapid(t), func(t *rapid.T) {
		stores := rapid.IntRange(3, 9).Draw(t, "stores")
		nz := rapid.SampledFrom([]int{1, 3}).Draw(t, "zones")
		if nz == 3 {
			stores = stores / 3 * 3
		}
		shards := rapid.IntRange(0, 120).Draw(t, "shards")
		rng := rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 1))
		labels := zones(stores, nz)
		v := newTestView(labels, shards, func(int) ([]base.StoreID, uint64, Load) {
			n := stores
			if rng.IntN(3) == 0 {
				n = 3 // crowd them
			}
			perm := rng.Perm(n)[:3]
			ids := make([]base.StoreID, 3)
			for i, p := range perm {
				ids[i] = base.StoreID(p + 1)
			}
			return ids, uint64(rng.IntN(200 << 20)), Load{Reads: uint32(rng.IntN(100))}
		})
		cfg := Config{Off: PartMerge | PartHot}
		w := newSimulation(v, cfg, 64<<20)
		ops := runUntilStable(t, w, 20_000)
		r := w.round()
		if r.ReplicaSpread > 2 || r.LeaderSpread > 2 {
			t.Fatalf("at rest replicas differ by %d, leaders by %d after %d ops", r.ReplicaSpread, r.LeaderSpread, len(ops))
		}
		n := v.Needs()
		delete(n, "to merge")
		if len(n) > 0 {
			t.Fatalf("at rest with %v", n)
		}
		if len(ops) > 20*shards {
			t.Fatalf("%d operators for %d shards", len(ops), shards)
		}
	})
}

func TestTheSameInputGivesTheSamePlan(t *testing.T) {
	make := func() *Round {
		rng := rand.New(rand.NewPCG(7, 7))
		v := newTestView(zones(9, 3), 200, func(int) ([]base.StoreID, uint64, Load) {
			p := rng.Perm(5)
			return []base.StoreID{base.StoreID(p[0] + 1), base.StoreID(p[1] + 1), base.StoreID(p[2] + 1)}, 300 << 20, Load{}
		})
		return Plan(v, Config{}, time.Second)
	}
	a := make()
	if len(a.Ops) == 0 {
		t.Fatal("nothing to do")
	}
	for range 20 {
		b := make()
		if fmt.Sprint(a.Ops) != fmt.Sprint(b.Ops) {
			t.Fatalf("got\n%v\nand\n%v", a.Ops, b.Ops)
		}
	}
}

func TestLimitsPerStoreHoldAcrossWorkInFlight(t *testing.T) {
	v := newTestView(zones(6, 1), 300, func(int) ([]base.StoreID, uint64, Load) { return []base.StoreID{1, 2, 3}, 10 << 20, Load{} })
	w := newSimulation(v, Config{StoreSnapshots: 2, StoreTransfers: 3, Operators: 1000}, 1<<20)
	for range 40 {
		w.round()
		in, out, tr := map[base.StoreID]int{}, map[base.StoreID]int{}, map[base.StoreID]int{}
		for _, op := range w.ops() {
			switch op.Kind {
			case OpMove:
				in[op.To]++
				out[op.From]++
			case OpTransfer:
				tr[op.From]++
				tr[op.To]++
			}
		}
		for id := base.StoreID(1); id <= 6; id++ {
			// Moving a leader also counts as a transfer, but only the limit for snapshots applies to it.
			if in[id] > 2 || out[id] > 2 || tr[id] > 3 {
				t.Fatalf("%s: %d in, %d out, %d transfers", id, in[id], out[id], tr[id])
			}
		}
		w.advanceTo(w.now + time.Second)
	}
}

// n4 is new and empty, so balance wants to give it replicas. Meanwhile n3 has stopped, but has not been silent for long.
func TestOnlyARepairMovesAShardThatHasADeadReplica(t *testing.T) {
	v := newTestView(zones(4, 1), 20, func(int) ([]base.StoreID, uint64, Load) { return []base.StoreID{1, 2, 3}, 100 << 20, Load{} })
	cfg := Config{Off: PartMerge | PartLeaders}
	if len(Plan(v, cfg, 0).Ops) == 0 {
		t.Fatal("balance moves nothing while all nodes run")
	}
	if _, err := v.Report(&StoreReport{Store: 1, Incarnation: 1, Contacts: map[base.StoreID]uint64{2: 1}}); err != nil {
		t.Fatal(err)
	}
	if ops := Plan(v, cfg, time.Second).Ops; len(ops) > 0 {
		t.Errorf("the leaders do not hear n3, but the planner proposes %v", ops)
	}
	v.SetMember(Member{ID: 3, Labels: v.Store(3).Labels, ReplacedBy: 4}, time.Second)
	ops := Plan(v, cfg, time.Second).Ops
	if len(ops) == 0 {
		t.Error("n4 has replaced n3, but nothing is repaired")
	}
	for _, op := range ops {
		if op.Kind != OpMove || op.From != 3 || op.To != 4 {
			t.Errorf("not a repair: %v", op)
		}
	}
}
