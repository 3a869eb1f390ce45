package render

import (
	"cmp"
	"fmt"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
)

func JobName(id uint64) string { return fmt.Sprintf("j%d", id) }

// JobTitle is what a job does, in a few words: "move s12 from n1 to n4".
func JobTitle(s *sharddv1.JobSpec) string {
	shard, from, to := ShardName(s.GetShardId()), NodeName(s.GetFromNode()), NodeName(s.GetToNode())
	switch s.GetKind() {
	case admin.KindMove:
		return fmt.Sprintf("move %s from %s to %s", shard, from, to)
	case admin.KindAddReplica:
		if s.GetLearner() {
			return fmt.Sprintf("add a learner of %s on %s", shard, to)
		}
		return fmt.Sprintf("add a replica of %s on %s", shard, to)
	case admin.KindRemoveReplica:
		return fmt.Sprintf("remove the replica of %s from %s", shard, from)
	case admin.KindPromote:
		return fmt.Sprintf("promote the learner of %s on %s", shard, to)
	case admin.KindDrain:
		if s.GetReplicas() {
			return fmt.Sprintf("drain %s of leaderships and replicas", from)
		}
		return fmt.Sprintf("drain %s of leaderships", from)
	case admin.KindVerify:
		if s.GetShardId() == 0 {
			return "verify all shards"
		}
		return "verify " + shard
	case admin.KindSplit:
		return splitTitle(s)
	case admin.KindMerge:
		if s.GetRightShardId() == 0 {
			return "merge " + shard + " with its right neighbour"
		}
		return fmt.Sprintf("merge %s into %s", ShardName(s.GetRightShardId()), shard)
	case admin.KindScatter:
		if s.GetShardId() != 0 {
			return "scatter " + shard
		}
		start, end := UserKey(s.GetStart()), UserKey(s.GetEnd())
		if start == "" && end == "" {
			return "scatter all shards"
		}
		return fmt.Sprintf("scatter %s .. %s", cmp.Or(start, "first"), cmp.Or(end, "last"))
	case admin.KindDecommission:
		return "decommission " + from
	}
	return s.GetKind() // of a newer node
}

func splitTitle(s *sharddv1.JobSpec) string {
	title := "split"
	if s.GetShardId() != 0 {
		title += " " + ShardName(s.GetShardId())
	}
	switch keys := s.GetKeys(); {
	case len(keys) == 1:
		return title + " at " + UserKey(keys[0])
	case len(keys) > 1:
		return fmt.Sprintf("%s at %d keys, %s to %s", title, len(keys), UserKey(keys[0]), UserKey(keys[len(keys)-1]))
	}
	title += fmt.Sprintf(" in %d", max(s.GetParts(), 2))
	if by := s.GetSplitBy(); by != "" {
		title += " by " + by
	}
	return title
}
