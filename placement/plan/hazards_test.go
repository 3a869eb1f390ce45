package plan

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// yugabyte#5186: a new control-plane leader moved replicas before all stores had reported.
func TestANewDriverStartsNothingBeforeAllStoresReport(t *testing.T) {
	v := NewClusterView()
	for i, l := range zones(4, 3) {
		v.SetMember(Member{ID: base.StoreID(i + 1), Labels: l}, 0)
	}
	p := NewPlanner(0)
	d := desc(2, "a", "z", 1, 1, 1, 2, 3)
	// Until the other stores report, the shard seems to have no leader and only one live replica.
	now := time.Second
	hear := func(id base.StoreID) {
		r := StoreReport{Store: id, Incarnation: 1, At: now, Full: true}
		if _, ok := d.ReplicaOn(id); ok {
			r.Replicas = []ReplicaReport{holds(d, id, id == 3)}
		}
		mustReport(t, v, r)
	}
	hear(1)
	for ; now < 59*time.Second; now += time.Second {
		hear(1)
		r := p.Round(v, Config{}, now, nil)
		if len(r.Ops) > 0 || !strings.Contains(r.Waiting, "3 of 4 nodes have not reported yet, including n2") {
			t.Fatalf("at %s: %q, %v", now, r.Waiting, r.Ops)
		}
	}
	for id := base.StoreID(1); id <= 4; id++ {
		hear(id)
	}
	if r := p.Round(v, Config{}, now, nil); r.Waiting != "" || len(r.Ops) > 0 {
		t.Fatalf("%q, %v", r.Waiting, r.Ops)
	}
	// The planner does not wait again for a store that becomes silent later.
	if r := p.Round(v, Config{}, now+time.Minute, nil); r.Waiting != "" {
		t.Fatal(r.Waiting)
	}
	// If a store never reports, the planner waits only for the grace period.
	late := NewPlanner(0)
	empty := v.Clone()
	empty.SetMember(Member{ID: 9}, now)
	if r := late.Round(empty, Config{}, 61*time.Second, nil); r.Waiting != "" {
		t.Fatal(r.Waiting)
	}
}

// A shard rejects writes at twice the split size, so neither a fruitless search for a replica nor an earlier split may delay its split.
func TestASplitWaitsOnlyForItsOwnFailuresAndForACurrentSize(t *testing.T) {
	const large = 400 << 20
	v := newTestView(zones(2, 2), 1, func(int) ([]base.StoreID, uint64, Load) { return []base.StoreID{1, 2}, 1 << 20, Load{} })
	p, now := NewPlanner(0), time.Duration(0)
	d := desc(2, "0000000", "0000001", 1, 1, 1, 2)
	report := func(on base.StoreID, size uint64) {
		r := holds(d, on, on == 1)
		r.Size = size
		mustReport(t, v, StoreReport{Store: on, Incarnation: 1, At: now, Replicas: []ReplicaReport{r}})
	}
	round := func(what string, wantSplit bool) (op Operator) {
		t.Helper()
		ops := p.Round(v, Config{}, now, nil).Ops
		if wantSplit != (len(ops) > 0) || wantSplit && ops[0].Kind != OpSplit {
			t.Fatalf("%s: the planner proposes %v", what, ops)
		} else if wantSplit {
			op = ops[0]
		}
		return op
	}
	for ; now < 80*time.Second; now += time.Second {
		report(1, 1<<20)
		report(2, 1<<20)
		round("no store can take the third replica", false)
	}
	report(1, large)
	why, _ := p.WhyShard(v, Config{}, d.Shard, nil, 0)
	if !slices.ContainsFunc(why.Lines, func(l Line) bool { return strings.HasSuffix(l.Detail, "the split does not wait for that") }) {
		t.Errorf("the explanation lets the split wait: %v", why.Lines)
	}
	op := round("the shard has grown", true)
	p.Ended(&op, "it has failed", now)
	round("after a failed split", false)
	now += 10 * time.Second
	report(1, large)
	report(2, large)
	op = round("after the pause", true)

	p.Ended(&op, "", now)
	d = desc(2, "0000000", "00000005", 1, 2, 1, 2)
	report(2, large)
	round("the size is that of the old range", false)
	report(1, large)
	round("the leader has measured the new range", true)
}

// pd#4136, cockroach#108420: schedulers reverted each other's moves, and the same shards were split and merged again
// and again.
func TestSplitsAndMergesDoNotFlap(t *testing.T) {
	v := newTestView(zones(6, 3), 40, func(i int) ([]base.StoreID, uint64, Load) {
		a := base.StoreID(i%2*3 + 1)
		sizes := []uint64{10 << 20, 300 << 20, 1 << 20, 700 << 20, 25 << 20}
		return []base.StoreID{a, a + 1, a + 2}, sizes[i%len(sizes)], Load{Reads: uint32(i % 3)}
	})
	w := newSimulation(v, Config{}, 128<<20)
	split, merged := map[base.ShardID]int{}, 0
	var last time.Duration
	w.done = func(op *Operator) {
		switch op.Kind {
		case OpSplit:
			split[op.Shard]++
		case OpMerge:
			merged++
			if split[op.Shard]+split[op.Other] > 0 {
				t.Fatalf("%s was split before", op)
			}
		}
		last = w.now
	}
	for w.now < 6*time.Hour {
		w.round()
		next := w.now + 5*time.Second
		if len(w.running) > 0 {
			next = min(next, max(w.running[0].ends, w.now+time.Second))
		}
		w.advanceTo(next)
	}
	for id, n := range split {
		if n > 1 {
			t.Fatalf("%s was split %d times", id, n)
		}
	}
	if len(split) != 16 || merged < 4 || last > 3*time.Hour {
		t.Fatalf("%d split, %d merged, the last at %s", len(split), merged, last)
	}
	for sh := range v.Shards("") {
		if r := v.rightOf(sh); r != nil && sh.Size+r.Size < 20<<20 && sh.class&classSmall != 0 && r.class&classSmall != 0 {
			t.Fatalf("%s and %s stay small", sh, r)
		}
	}
	if err := v.Check(); err != nil {
		t.Fatal(err)
	}
}

func TestStoresAreNotDownAfterTheDriverWasSuspended(t *testing.T) {
	cfg := Config{}.WithDefaults()
	v := NewClusterView()
	for id := base.StoreID(1); id <= 4; id++ {
		v.SetMember(Member{ID: id}, 0)
		if id < 4 {
			if _, err := v.Report(&StoreReport{Store: id, Incarnation: 1, Full: true, At: time.Minute}); err != nil {
				t.Fatal(err)
			}
		}
	}
	now := time.Hour // it slept from the second minute on
	v.Forgive(now-2*time.Minute, now)
	v.tick(&cfg, now)
	for _, s := range v.Stores() {
		if s.Down() {
			t.Errorf("%s is down", s.ID)
		}
	}
	now += 4*time.Minute + time.Second
	v.tick(&cfg, now)
	if !v.Store(1).Down() {
		t.Error("a store that stays silent is not down in time")
	}
}
