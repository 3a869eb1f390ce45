package plan

import (
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// prefersStore is the built-in rule with a preferred leader.
type prefersStore struct {
	Uniform
	id base.StoreID
}

func (p *prefersStore) For(string, string) Rule { return p }

func (p *prefersStore) Leads(s *Store) int { return int(bit(s.ID != p.id, 1)) }

func TestALeaderMovesOnlyToABetterVoter(t *testing.T) {
	conditions := map[string]func(*Store){
		"fit":     func(*Store) {},
		"slow":    func(s *Store) { s.Slow, s.SlowEver = "slow", true },
		"drained": func(s *Store) { s.Drain = DrainLeaders },
		"low":     func(s *Store) { s.Disk = DiskLow },
		"full":    func(s *Store) { s.Disk, s.Unhealthy, s.SlowEver = DiskCritical, "space", true },
	}
	for _, c := range []struct {
		stores          [3]string // the first one leads all shards
		preferred, want base.StoreID
	}{
		{[3]string{"fit", "low", "low"}, 2, 0},
		{[3]string{"low", "low", "fit"}, 2, 3},
		{[3]string{"low", "drained", "slow"}, 2, 3},
		{[3]string{"low", "drained", "low"}, 0, 2},
		{[3]string{"drained", "low", "low"}, 0, 0},
		{[3]string{"slow", "slow", "slow"}, 2, 0},
		{[3]string{"slow", "slow", "fit"}, 0, 3},
		{[3]string{"full", "full", "fit"}, 0, 0},
		{[3]string{"full", "low", "low"}, 3, 3},
	} {
		v := evenView(3, 40)
		for i, s := range v.order {
			conditions[c.stores[i]](s)
		}
		for _, sh := range v.shards {
			v.setLeader(sh, 1, sh.Term+1)
		}
		ops := Plan(v, Config{Rules: &prefersStore{Uniform{Voters: 3}, c.preferred}}, time.Second).Ops
		if c.want != 0 && len(ops) == 0 {
			t.Errorf("%v: no leader moves", c.stores)
		}
		for _, op := range ops {
			if op.To != c.want {
				t.Errorf("%v: %s", c.stores, &op)
			}
		}
	}
}

func TestLeadersReturnToAPreferredStoreThatHasRoomAgain(t *testing.T) {
	v := evenView(3, 1)
	cfg := Config{Rules: &prefersStore{Uniform{Voters: 3}, 2}}
	v.setLeader(v.shards[2], 1, 99)
	v.stores[2].Disk = DiskLow
	before := Plan(v, cfg, time.Second).Ops
	v.stores[2].Disk = DiskOK
	after := Plan(v, cfg, time.Second).Ops
	if len(before) != 0 || len(after) != 1 || after[0].To != 2 {
		t.Errorf("the plan is %v while the disk is low, and %v afterwards", before, after)
	}
}

func TestANewStoreRelievesAllFullOnes(t *testing.T) {
	for _, size := range []uint64{0, 64 << 20} {
		v := newTestView(zones(4, 4), 9, func(int) ([]base.StoreID, uint64, Load) { return []base.StoreID{1, 2, 3}, size, Load{} })
		for _, s := range v.order[:3] {
			s.Disk = DiskLow
		}
		var given [4]int
		for _, op := range Plan(v, Config{Off: PartLeaders, StoreSnapshots: 9}, time.Second).Ops {
			given[op.From]++
		}
		if given != [4]int{0, 3, 3, 3} {
			t.Errorf("with shards of %d bytes, the full stores give up %v replicas", size, given[1:])
		}
	}
}

// The figures are the lower ones of releases 0.3.0 and 0.4.0.
func TestAnExplicitDiskLowKeepsNoMoreFreeThanInAnyRelease(t *testing.T) {
	const gib = 1 << 30
	for _, c := range []struct{ capacity, low, want uint64 }{{15, 8, 8}, {100, 8, 10}, {500, 1, 2}, {2000, 80, 80}} {
		v := NewClusterView()
		if _, err := v.Report(&StoreReport{Store: 1, DiskCapacity: c.capacity * gib, DiskLow: c.low * gib, DiskLowIsSet: true}); err != nil {
			t.Fatal(err)
		}
		if got := v.stores[1].keepFree(false); got != c.want*gib {
			t.Errorf("%+v: %s must stay free", c, formatBytes(got))
		}
	}
}

func TestLeadersThatCannotMoveCostLittleAndHideNoOthers(t *testing.T) {
	const shards, scan = 100, 10
	for _, low := range []int{3, 4} {
		v := newTestView(zones(4, 4), shards, func(i int) ([]base.StoreID, uint64, Load) {
			if i == shards-1 {
				return []base.StoreID{1, 2, 4}, 64 << 20, Load{}
			}
			return []base.StoreID{1, 2, 3}, 64 << 20, Load{}
		})
		for _, s := range v.order[:low] {
			s.Disk = DiskLow
		}
		for _, sh := range v.shards {
			v.setLeader(sh, 1, sh.Term+1)
		}
		cfg := Config{ScanPerRound: scan}.WithDefaults()
		v.tick(&cfg, time.Second)
		p, fit, moved := NewPlanner(0), 4-low, 0
		for range shards / scan {
			p.rounds++
			r := newRound(p, v, &cfg, nil)
			r.evictLeaders()
			moved += len(r.proposed)
			if r.scanned > fit*scan {
				t.Fatalf("with %d low disks, a round ranks %d shards", low, r.scanned)
			}
		}
		if moved != fit {
			t.Errorf("with %d low disks, %d leaders move", low, moved)
		}
	}
}
