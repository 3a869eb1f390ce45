package inspect

import (
	"strings"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/enginetest"
	"github.com/shardd/shardd/engine/internal/layout"
)

func TestTheIndexesOfAReplicaMustFitTogether(t *testing.T) {
	for want, change := range map[string]func(*InspectedReplica){
		"":                        func(*InspectedReplica) {},
		"starts at 12":            func(r *InspectedReplica) { r.LogFirst = 12 },
		"applied only to 9":       func(r *InspectedReplica) { r.Applied.Index = 9 },
		"but 21 is applied":       func(r *InspectedReplica) { r.Applied.Index = 21 },
		"but 21 is committed":     func(r *InspectedReplica) { r.Hard.Commit = 21 },
		"records are missing":     func(r *InspectedReplica) { r.Hard = nil },
		"there is no descriptor":  func(r *InspectedReplica) { r.Desc = nil },
		"replica 3 is not listed": func(r *InspectedReplica) { r.IDs.ReplicaID = 3 },
		"removed, but has other":  func(r *InspectedReplica) { r.Phase = ReplicaRemoved },
	} {
		r := &InspectedReplica{
			Shard: 7, Phase: ReplicaUninitialised, IDs: layout.IDRecord{ReplicaID: 1}, Desc: enginetest.Desc(7, 0, 10),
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
