package plan

import (
	"slices"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// idleCluster has two idle neighbours of 10 MiB, and one planner for all its rounds.
type idleCluster struct {
	v *ClusterView
	p *Planner
}

// newIdleCluster returns a cluster of so many stores, of which some have the shards.
func newIdleCluster(stores int, on ...base.StoreID) idleCluster {
	v := newTestView(zones(stores, 3), 2, func(int) ([]base.StoreID, uint64, Load) { return on, 10 << 20, Load{} })
	return idleCluster{v, NewPlanner(0)}
}

// proposes reports whether a round at a time proposes an operator of a kind.
func (c idleCluster) proposes(kind OpKind, cfg Config, now time.Duration) bool {
	for _, s := range c.v.Stores() {
		s.Seen = now
	}
	return slices.ContainsFunc(c.p.Round(c.v, cfg, now, nil).Ops, func(op Operator) bool { return op.Kind == kind })
}

func TestAShorterTimeAppliesToShardsThatAlreadyWait(t *testing.T) {
	const long = 10 * time.Hour
	for name, c := range map[string]struct {
		before Config
		size   uint64
		want   OpKind
	}{
		"MergeAge":     {Config{MergeAge: long}, 1 << 20, OpMerge},
		"MergeColdFor": {Config{MergeColdFor: long}, 1 << 20, OpMerge},
		"Settle":       {Config{Settle: 12 * long}, 300 << 20, OpSplit},
	} {
		cluster := newIdleCluster(3, 1, 2, 3)
		cluster.v.setNumbers(cluster.v.Shard(2), c.size, 0, Load{})
		if cluster.proposes(c.want, c.before, time.Hour) {
			t.Errorf("%s: the shard does not wait", name)
		}
		if !cluster.proposes(c.want, Config{}, time.Hour+time.Second) {
			t.Errorf("%s: the shard still waits after the time was shortened", name)
		}
	}
}

func TestNewRulesEndTheBackoffOfAShardThatFoundNoStore(t *testing.T) {
	c := newIdleCluster(3, 1, 2, 3)
	if c.proposes(OpAdd, Config{Voters: 5}, time.Second) || len(c.p.backoffs) != 2 {
		t.Fatalf("%d shards back off, want 2", len(c.p.backoffs))
	}
	if c.proposes(OpAdd, Config{Voters: 3}, 2*time.Second) || len(c.p.backoffs) != 0 {
		t.Errorf("%d shards back off under the new rule", len(c.p.backoffs))
	}
}

func TestSmallNeighboursMergeOnceTheyFitTogether(t *testing.T) {
	c, cfg := newIdleCluster(3, 1, 2, 3), Config{SplitBytes: 32 << 20, MergeBytes: 25 << 20} // as under a rule with a low split size
	if c.proposes(OpMerge, cfg, time.Hour) {
		t.Fatal("the merged shard would have over half of the split size")
	}
	c.v.setNumbers(c.v.Shard(3), 0, 0, Load{})
	if !c.proposes(OpMerge, cfg, time.Hour+10*time.Minute) {
		t.Error("the shards do not merge after one was emptied")
	}
}

func TestTheExtraReplicaOfAMovingShardIsNoProblem(t *testing.T) {
	c := newIdleCluster(4, 1, 2, 3, 4)
	c.proposes(OpRemove, Config{}, time.Second)
	var running []*Operator
	for want := 2; want >= 0; want-- {
		if got := c.v.Problems(running); got["too many replicas"] != want || want == 0 && len(got) > 0 {
			t.Errorf("with %d moves: %v", len(running), got)
		}
		running = append(running, &Operator{Kind: OpMove, Shard: base.ShardID(2 + len(running))})
	}
}

func TestLoadsAreShownInTheirUnits(t *testing.T) {
	for i, want := range []string{"1271789 requests per second", "1241 KiB per second", "127 % CPU"} {
		if got := measures[i].text(1271789); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// unmetRule has a constraint that no store meets.
type unmetRule struct{ Uniform }

func (u *unmetRule) For(string, string) Rule { return u }

func (u *unmetRule) Fit(placed []Placed) Fit {
	fit := u.Uniform.Fit(placed)
	fit.Misplaced = 1
	return fit
}

func TestMergesWaitOnlyForChangesThatTheClusterCanMake(t *testing.T) {
	for name, c := range map[string]struct {
		cluster idleCluster
		cfg     Config
		merges  bool
	}{
		"one node":                   {newIdleCluster(1, 1), Config{}, true},
		"two nodes":                  {newIdleCluster(2, 1, 2), Config{}, true},
		"five voters on three nodes": {newIdleCluster(3, 1, 2, 3), Config{Voters: 5}, true},
		"an unmet constraint":        {newIdleCluster(3, 1, 2, 3), Config{Rules: &unmetRule{Uniform{Voters: 3}}}, true},
		"a repair is possible":       {newIdleCluster(3, 1, 2), Config{Off: PartRepair}, false},
	} {
		if got := c.cluster.proposes(OpMerge, c.cfg, time.Hour); got != c.merges {
			t.Errorf("%s: a merge is proposed: %t", name, got)
		}
	}
}

func TestMergesWaitAgainOnceThereAreEnoughNodes(t *testing.T) {
	c, cfg := newIdleCluster(2, 1, 2), Config{Off: PartRepair}
	if !c.proposes(OpMerge, cfg, time.Hour) {
		t.Fatal("the shards of two nodes do not merge")
	}
	c.v.SetMember(Member{ID: 3}, time.Hour)
	if c.proposes(OpMerge, cfg, time.Hour+time.Second) {
		t.Error("the shards merge before they have their third replica")
	}
}
