package inspect

import (
	"fmt"
	"strings"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
)

func userKey(i int) []byte { return fmt.Appendf([]byte{base.SpaceUser}, "key%06d", i) }

func descriptor(shard base.ShardID, lo, hi int) *base.Descriptor {
	return &base.Descriptor{
		Shard: shard, Start: userKey(lo), End: userKey(hi), Epoch: base.Epoch{ConfVer: 1, Version: 1}, NextReplicaID: 3,
		Replicas: []base.ReplicaDesc{{Replica: 1, Store: 1, Role: base.RoleVoter}, {Replica: 2, Store: 2, Role: base.RoleVoter}},
	}
}

func TestTheIndexesOfAReplicaMustFitTogether(t *testing.T) {
	for want, change := range map[string]func(*InspectedReplica){
		"":                        func(*InspectedReplica) {},
		"starts at 12":            func(r *InspectedReplica) { r.LogFirst = 12 },
		"applied only to 9":       func(r *InspectedReplica) { r.Applied.Index = 9 },
		"but 21 is applied":       func(r *InspectedReplica) { r.Applied.Index = 21 },
		"but 21 is committed":     func(r *InspectedReplica) { r.Hard.Commit = 21 },
		"records are missing":     func(r *InspectedReplica) { r.Hard = nil },
		"there is no descriptor":  func(r *InspectedReplica) { r.Desc = nil },
		"replica 3 is not listed": func(r *InspectedReplica) { r.Mark.ReplicaID = 3 },
		"removed, but has other":  func(r *InspectedReplica) { r.Life = ReplicaRemoved },
	} {
		r := &InspectedReplica{
			Shard: 7, Life: ReplicaUninitialised, Mark: layout.ReplicaMark{ReplicaID: 1}, Desc: descriptor(7, 0, 10),
			Applied: &layout.AppliedState{Index: 15}, Hard: &raftpb.HardState{Commit: 18}, Truncated: &layout.TruncatedState{Index: 10},
			LogFirst: 11, LogLast: 20, Entries: 10,
		}
		change(r)
		in := &inspector{out: &Inspection{}}
		in.checkReplica(r)
		if got := in.out.Problems; len(got) != min(len(want), 1) || want != "" && !strings.Contains(got[0].Text, want) {
			t.Errorf("got %v, want %q", got, want)
		}
	}
}
