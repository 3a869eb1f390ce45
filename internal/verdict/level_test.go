package verdict

import (
	"errors"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

func TestJudgeTellsDegradedFromAtRiskAndUnavailable(t *testing.T) {
	const three = "voter voter voter"
	for _, tc := range []struct {
		name, where, failed string
		roles               string // of the replicas on n1, n2, ...; empty: the shards cannot be listed
		up                  int    // n1 to this node are up
		want                Level
	}{
		{"all pass", "", "", three, 3, Healthy},
		{"one of three down", "n3", "answers", three, 2, Degraded},
		{"two of five down", "cluster", "a node to spare", three + " voter voter", 3, Degraded},
		{"a broken link", "n1", "reaches n2", three, 3, Degraded},
		{"a single voter", "cluster", "replicas wanted", "voter learner", 2, AtRisk},
		{"one node sees no quorum", "n3", "quorums", three, 2, Degraded},
		{"a voter lags", "cluster", CaughtUp, three, 3, Degraded},
		{"puts are refused", "cluster", Writes, three, 3, AtRisk},
		{"a full disk", "n1", "space", three, 3, AtRisk},
		{"damage", "n1", "damage", three, 3, AtRisk},
		{"a check of a newer release", "n1", "new", three, 3, AtRisk},
		{"no list of shards", "n3", "answers", "", 2, AtRisk},
		{"two of three down, and the leader has not noticed", "n3", "answers", three, 1, Unavailable},
		{"two of three down, and the second still counts as alive", "n2", "answers", three, 2, AtRisk},
		{"one of three down, and it still counts as alive", "n3", "answers", three, 3, Degraded},
		{"only the old voters have a quorum", "n3", "answers", "voter outgoing voter incoming", 2, Unavailable},
		{"no leader", "cluster", "leaders", three, 3, Unavailable},
		{"no meta shard", "cluster", "answers", "", 1, Unavailable},
	} {
		got, why := Judge([]Check{{Name: "engine", OK: true}, {Where: tc.where, Name: tc.failed, OK: tc.failed == ""}},
			func(silent []uint64) (*pb.ClusterStatusResponse, error) {
				var nodes []*pb.NodeInfo
				if tc.roles == "" {
					return nil, errors.New("timed out")
				}
				shard := new(pb.ShardInfo)
				for i, role := range strings.Fields(tc.roles) {
					nodes = append(nodes, &pb.NodeInfo{NodeId: uint64(i + 1), Alive: i < tc.up})
					shard.Replicas = append(shard.Replicas, &pb.ReplicaInfo{NodeId: uint64(i + 1), Role: role})
				}
				tally := NewTally(nodes, silent)
				tally.Adder(shard)(2)
				return &pb.ClusterStatusResponse{Shards: 1, Details: tally.Details}, nil
			})
		if got != tc.want {
			t.Errorf("%s: %s (%s), want %s", tc.name, got, why, tc.want)
		}
	}
}

func TestAdviceGivesUpOnlyNodesThatNobodyHears(t *testing.T) {
	nodes := []*pb.NodeInfo{{NodeId: 1, Alive: true}, {NodeId: 2}, {NodeId: 3}, {NodeId: 4}}
	checks := []Check{
		{Where: "n1", Name: "answers"}, {Where: "n2", Name: "quorums"}, {Where: "n3", Name: "answers", Detail: "TLS: expired"},
		{Where: "n4", Name: "answers"},
	}
	for _, st := range []*pb.ClusterStatusResponse{nil, {ShardsWithoutLeader: 1}} {
		advice := strings.Join((&Survey{Status: st, Nodes: nodes, Checks: checks}).Advice(), " ")
		if !strings.Contains(advice, "--failed n4 ") || strings.Count(advice, "--dead") != 1 {
			t.Error(advice)
		}
	}
}

func TestOnlyAWarningOfANarrowSpreadLowersTheVerdict(t *testing.T) {
	oneReplicaByRule := func([]uint64) (*pb.ClusterStatusResponse, error) {
		return &pb.ClusterStatusResponse{Details: &pb.ShardDetails{SingleVoter: 1}}, nil
	}
	for detail, want := range map[string]Level{SpreadingPrefix + "s2": Degraded, WarningPrefix + "regions": Healthy, NoZones: Healthy} {
		if got, why := Judge([]Check{{Where: "cluster", Name: ZoneToSpare, OK: true, Detail: detail}}, oneReplicaByRule); got != want {
			t.Errorf("%s: %s (%s), want %s", detail, got, why, want)
		}
	}
}

func TestDataIsNotCalledSafeWithoutTwoVotersThatAreKnownToHaveIt(t *testing.T) {
	nodes := []*pb.NodeInfo{{NodeId: 1, Alive: true}, {NodeId: 2, Alive: true}, {NodeId: 3, Alive: true}}
	for behind, want := range map[[3]bool]uint32{{}: 0, {false, false, true}: 0, {false, true, false}: 1, {true, true, true}: 1} {
		shard := new(pb.ShardInfo)
		for i, n := range nodes {
			shard.Replicas = append(shard.Replicas, &pb.ReplicaInfo{NodeId: n.NodeId, Role: "voter", Behind: behind[i]})
		}
		tally := NewTally(nodes, []uint64{3})
		tally.Adder(shard)(2)
		if tally.Details.Doubtful != want {
			t.Errorf("n3 is silent, and %v are behind: %v", behind, tally.Details)
		}
	}
}
