package plan

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/base"
)

// onCopyset returns the stores of shard i if the shards are dealt to copysets of consecutive stores. Their leaders rotate.
func onCopyset(i, copysets int) (stores []base.StoreID) {
	for j := range 3 {
		stores = append(stores, base.StoreID(i%copysets*3+(i/copysets+j)%3+1))
	}
	return stores
}

func TestLoadLeavesABusyCopyset(t *testing.T) {
	v := newTestView(zones(9, 1), 54, func(i int) ([]base.StoreID, uint64, Load) {
		if i%3 == 0 {
			return onCopyset(i, 3), 50 << 20, Load{Reads: 1000}
		}
		return onCopyset(i, 3), 50 << 20, Load{Reads: 20}
	})
	w := newSimulation(v, Config{}, 64<<20)
	runUntilStable(t, w, 5000)
	for _, s := range v.Stores() {
		if s.Load.Requests > 3200 { // it was 6,000, and the mean is 2,080
			t.Errorf("%s serves %d requests per second", s.ID, s.Load.Requests)
		}
	}
	if r := w.round(); r.ReplicaSpread > 2 || r.LeaderSpread > 2 {
		t.Errorf("replicas differ by %d, and leaders by %d", r.ReplicaSpread, r.LeaderSpread)
	}
}

func TestOnlyRepairsCountTowardsTheRepairsOfALeader(t *testing.T) {
	// n1 leads all shards. The first 8 are being moved for balance, and the other 12 lack a replica.
	v := newTestView(zones(9, 1), 20, func(i int) ([]base.StoreID, uint64, Load) {
		if i < 8 {
			return []base.StoreID{1, 2, 3}, 50 << 20, Load{}
		}
		return []base.StoreID{1, 2}, 50 << 20, Load{}
	})
	var running []*Operator
	for sh := range v.Shards("") {
		if i := base.StoreID(len(running) % 2); len(sh.Listed()) == 3 && !sh.meta() {
			running = append(running, &Operator{Kind: OpMove, Shard: sh.ID, From: 2 + i, To: 4 + i})
		}
	}
	repairs := 0
	for _, op := range Plan(v, Config{}, v.now, running...).Ops {
		if op.Kind == OpAdd {
			repairs++
		}
	}
	if len(running) != 8 || repairs != 8 {
		t.Errorf("%d repairs begin beside %d other moves, want 8 of each", repairs, len(running))
	}
}

func TestWhyExplainsCopysetsAndCapacity(t *testing.T) {
	v := newTestView(zones(6, 1), 12, func(i int) ([]base.StoreID, uint64, Load) {
		if i == 0 {
			return []base.StoreID{1, 2, 6}, 50 << 20, Load{}
		}
		return onCopyset(i, 2), 50 << 20, Load{}
	})
	w := newSimulation(v, Config{}, 64<<20)
	w.round()
	expect := func(why *Why, want string) {
		t.Helper()
		if !slices.ContainsFunc(why.Lines, func(l Line) bool { return strings.Contains(l.Detail, want) }) {
			t.Errorf("no line says %q: %v", want, why.Lines)
		}
	}
	why, _ := w.p.WhyShard(v, w.cfg, 2, nil, 1)
	expect(why, "not on one copyset")
	ops := runUntilStable(t, w, 1000)
	if want := "move s2 n6 -> n3 (copysets: the shard has another replica on the copyset n1 n2 n3)"; len(ops) != 1 || ops[0].String() != want {
		t.Errorf("the operators are %v, want %s", ops, want)
	}
	why, _ = w.p.WhyShard(v, w.cfg, 2, nil, 1)
	expect(why, "all replicas are on the copyset n1 n2 n3")
	for _, s := range v.Stores() {
		s.noteCapacity(100 << (30 + s.ID/6))
	}
	w.round()
	why, _ = w.p.WhyNode(v, w.cfg, 6, nil, 1)
	expect(why, "belongs to the copyset n4 n5 n6")
	expect(why, "should hold 2 times as many replicas")
}

// Balance has five goals, and none may undo the work of another for ever.
func TestCopysetsUnequalDisksAndLoadComeToRestTogether(t *testing.T) {
	for seed := range uint64(40) {
		rng := rand.New(rand.NewPCG(seed, 3))
		stores, shards := 6+rng.IntN(9), 10+rng.IntN(60)
		requests := []int{1, 400, 2400}[rng.IntN(3)]
		v := newTestView(zones(stores, 1+rng.IntN(4)), shards, func(int) ([]base.StoreID, uint64, Load) {
			p := rng.Perm(stores)
			return []base.StoreID{base.StoreID(p[0] + 1), base.StoreID(p[1] + 1), base.StoreID(p[2] + 1)},
				uint64(rng.IntN(250 << 20)), Load{Reads: uint32(rng.IntN(requests) >> rng.IntN(4))}
		})
		sizes := 1 + rng.IntN(4)
		for _, s := range v.Stores() {
			s.noteCapacity(1 << (40 + rng.IntN(sizes)))
		}
		w := newSimulation(v, Config{Off: PartMerge}, 64<<20)
		if ops := runUntilStable(t, w, 20_000); len(ops) > 20*shards {
			t.Errorf("seed %d: %d operators for %d shards", seed, len(ops), shards)
		}
	}
}
