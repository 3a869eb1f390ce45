package plan

import (
	"slices"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// tell lets a store of a test view report some of its replicas.
func tell(t *testing.T, v *ClusterView, store base.StoreID, at time.Duration, replicas ...ReplicaReport) {
	t.Helper()
	mustReport(t, v, StoreReport{Store: store, Incarnation: 1, At: at, Replicas: replicas})
}

func leading(sh *Shard, on base.StoreID, load Load) ReplicaReport {
	r := holds(sh.Desc(), on, true)
	r.Term, r.Load = sh.Term+1, load
	return r
}

func TestASilentStoreIsNotAliveUntilItReportsAgain(t *testing.T) {
	v, cfg := viewWithLoad(1, func(int) uint32 { return 50 }), Config{}.WithDefaults()
	sh := v.Shard(2)
	v.Silence(1)
	v.tick(&cfg, time.Second)
	if _, known := v.CurrentLoad(sh); known || v.CurrentLeader(sh) != 0 || v.health(sh).live != 2 || v.Store(1).Down() {
		t.Errorf("load known: %t, leader %s, %+v", known, v.CurrentLeader(sh), v.health(sh))
	}
	tell(t, v, 1, 2*time.Second)
	v.tick(&cfg, 2*time.Second)
	if load, _ := v.CurrentLoad(sh); load.Reads != 50 || v.CurrentLeader(sh) != 1 || v.health(sh).live != 3 {
		t.Errorf("after a report: load %v, leader %s, %+v", load, v.CurrentLeader(sh), v.health(sh))
	}
}

func TestShardsDoNotMergeForHavingHadNoKnownLoad(t *testing.T) {
	for name, lose := range map[string]func(*ClusterView){
		"no leader": func(v *ClusterView) {
			tell(t, v, 1, 0, holds(v.Shard(2).Desc(), 1, false), holds(v.Shard(3).Desc(), 1, false))
		},
		"a leader that is down": func(v *ClusterView) { v.Silence(1) },
	} {
		v, cfg := viewWithLoad(2, func(int) uint32 { return 0 }), Config{}.WithDefaults()
		v.tick(&cfg, 0)
		lose(v)
		merges := func(now time.Duration) bool {
			for store := range base.StoreID(3) {
				tell(t, v, store+1, now)
			}
			return slices.ContainsFunc(Plan(v, cfg, now).Ops, func(op Operator) bool { return op.Kind == OpMerge })
		}
		back := cfg.MergeAge + cfg.MergeColdFor
		tell(t, v, 1, back, leading(v.Shard(2), 1, Load{}), leading(v.Shard(3), 1, Load{}))
		if merges(back) {
			t.Errorf("%s: the shards merge as soon as their load is known again", name)
		}
		if !merges(back + cfg.MergeColdFor) {
			t.Errorf("%s: the shards do not merge after they have been idle", name)
		}
	}
}

func TestANewLeaderDoesNotLookIdleBeforeItHasCountedReads(t *testing.T) {
	v, cfg := viewWithLoad(2, func(int) uint32 { return 1000 }), Config{}.WithDefaults()
	steady, ended := v.Shard(2), v.Shard(3)
	expect := func(now time.Duration, wantSteady, wantEnded uint32) {
		t.Helper()
		v.tick(&cfg, now)
		if steady.Load.Reads != wantSteady || ended.Load.Reads != wantEnded || v.Store(2).Load.Reads != int64(wantSteady+wantEnded) {
			t.Errorf("at %s: %d and %d reads, want %d and %d", now, steady.Load.Reads, ended.Load.Reads, wantSteady, wantEnded)
		}
	}
	tell(t, v, 2, 0, leading(steady, 2, Load{}), leading(ended, 2, Load{}))
	expect(0, 1000, 1000)
	tell(t, v, 2, loadHalfLife, leading(steady, 2, Load{Reads: 500}))
	expect(loadHalfLife, 1000, 500)
	tell(t, v, 2, 2*loadHalfLife, leading(steady, 2, Load{Reads: 3000}))
	expect(2*loadHalfLife, 3000, 250)
	expect(handoverLasts, 3000, 0)
	if len(v.handovers) > 0 {
		t.Errorf("%d handovers are left", len(v.handovers))
	}
}

func TestTheHeatMapShowsNoUnknownLoadAsZero(t *testing.T) {
	loads := []uint32{10, 20, 0, 40, 50}
	whole := viewWithLoad(len(loads), func(i int) uint32 { return loads[i] })
	// A new meta leader has not heard of the first and the last shard, nor from the leader of the second.
	partial := NewClusterView()
	mustReport(t, partial, StoreReport{Store: 1, Incarnation: 1, Full: true, Replicas: []ReplicaReport{
		holds(whole.Shard(3).Desc(), 1, false), leading(whole.Shard(4), 1, Load{}), leading(whole.Shard(5), 1, Load{Reads: 40}),
	}})
	h := &HotHistory{}
	h.Observe(partial, 15*time.Second)
	h.Observe(whole, 30*time.Second)
	for columns, want := range map[int][]float64{
		2: {-1, 10, -1, 20, 0, 0, 40, 40, -1, 50},
		1: {10, 20, 0, 40, 50}, // the mean of the times with a known load
	} {
		if m := h.Map(30*time.Second, 30*time.Second, columns, 32, "requests"); !slices.Equal(m.Cells, want) {
			t.Errorf("%d columns: %v, want %v", columns, m.Cells, want)
		}
	}
	if m := h.Map(30*time.Second, 30*time.Second, 2, 1, "requests"); !slices.Equal(m.Cells, []float64{40, 120}) {
		t.Errorf("one row: %v", m.Cells)
	}
}
