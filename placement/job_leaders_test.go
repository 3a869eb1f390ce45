package placement

import (
	"slices"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/leadrank"
)

type fixedRanks map[base.StoreID]leadrank.Rank

func (f fixedRanks) LeaderRank(_ *base.Descriptor, id base.StoreID) leadrank.Rank { return f[id] }

func TestJobsChooseLeadersByRank(t *testing.T) {
	d := &base.Descriptor{Shard: 7}
	now := &ShardStatus{Desc: d, Leader: 1}
	nodes := make(map[base.StoreID]NodeStatus)
	for id := base.StoreID(1); id <= 3; id++ {
		d.Replicas = append(d.Replicas, base.ReplicaDesc{Store: id, Replica: base.ReplicaID(id), Role: base.RoleVoter})
		now.Progress = append(now.Progress, ReplicaStatus{Store: id, Replica: base.ReplicaID(id), Role: base.RoleVoter, Active: true})
		nodes[id] = NodeStatus{ID: id, Alive: true}
	}
	for _, worse := range []leadrank.Rank{{Flaws: leadrank.Slow}, {Preference: 1}} {
		ranks := fixedRanks{2: worse}
		scatter := ScatterInput{Nodes: nodes, Shards: []ScatterShard{{d, 1}}, Ranks: ranks}
		if _, to := scatter.transfer([]base.StoreID{1, 2, 3}, map[base.StoreID]int{1: 5}); to != 3 {
			t.Errorf("n2 has the rank %+v, and a scatter chooses %s", worse, to)
		}
		move := replicaChange{j: &Job{}, w: JobInput{Shard: now, Ranks: ranks}, now: now, stuck: time.Minute}
		if a := move.moveLeader(Progress{}, ""); a.To != 3 {
			t.Errorf("n2 has the rank %+v, and a move chooses %s", worse, a.To)
		}
	}

	ranks := fixedRanks{1: {Flaws: leadrank.Drained}, 2: {Flaws: leadrank.LowDisk}, 3: {Flaws: leadrank.Unhealthy}}
	got := blockedLeaders(&Job{Spec: JobSpec{From: 1}}, DrainInput{Shards: []*base.Descriptor{d}, Ranks: ranks})
	if !slices.Equal(got, []string{"s7 has no better leader: n2 is short of disk space, n3 is unhealthy"}) {
		t.Errorf("a drain says %q", got)
	}
}
