package render

import (
	"fmt"
	"slices"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

// ShardJSON is a shard in JSON output. Start and End are quoted user keys; the empty End is the end of the key space.
type ShardJSON struct {
	ID       string        `json:"id"`
	System   bool          `json:"system,omitempty"`
	Start    string        `json:"start"`
	End      string        `json:"end"`
	Leader   string        `json:"leader"`
	Term     uint64        `json:"term"`
	ConfVer  uint64        `json:"conf_ver"`
	Version  uint64        `json:"version"`
	PutBytes uint64        `json:"put_bytes"`
	Size     uint64        `json:"size_bytes"` // on disk, as the leader last measured it
	Load     *loadJSON     `json:"load,omitempty"`
	Rule     string        `json:"rule,omitempty"`
	Creating bool          `json:"creating,omitempty"`
	Merging  string        `json:"merging_into,omitempty"`
	HotKey   string        `json:"hot_key,omitempty"`        // no split would help
	Changed  uint64        `json:"changed_ms_ago,omitempty"` // last split or merge
	Replicas []replicaJSON `json:"replicas"`
	Plain    PlainJSON     `json:"plain,omitempty"`
}

type replicaJSON struct {
	Replica uint64 `json:"replica"`
	Node    string `json:"node"`
	Role    string `json:"role"`
}

func ToShardJSON(s *sharddv1.ShardInfo) ShardJSON {
	j := ShardJSON{ID: ShardName(s.GetShardId()), System: IsSystem(s.GetStart()), Start: UserKey(s.GetStart()),
		End: UserKey(s.GetEnd()), Leader: NodeName(s.GetLeader()), Term: s.GetTerm(), ConfVer: s.GetConfVer(),
		Version: s.GetVersion(), PutBytes: s.GetPutBytes(), Creating: s.GetCreating(), Replicas: []replicaJSON{},
		Size: s.GetSizeBytes(), Load: ToLoadJSON(s.GetLoad()), Rule: s.GetRule(), HotKey: UserKey(s.GetHotKey()),
		Changed: s.GetChangedMsAgo(), Plain: PlainRange(s.GetStart(), s.GetEnd()).With("hot_key", s.GetHotKey())}
	j.Merging = Optional(s.GetMergingInto(), ShardName)
	for _, r := range s.GetReplicas() {
		j.Replicas = append(j.Replicas, replicaJSON{Replica: r.GetReplicaId(), Node: NodeName(r.GetNodeId()),
			Role: r.GetRole()})
	}
	return j
}

func ShardName(id uint64) string { return fmt.Sprintf("s%d", id) }

// Joint reports whether a shard is in a joint configuration, that is, in the middle of a membership change.
func Joint(s *sharddv1.ShardInfo) bool {
	return slices.ContainsFunc(s.GetReplicas(), func(r *sharddv1.ReplicaInfo) bool {
		return r.GetRole() == "incoming" || r.GetRole() == "outgoing"
	})
}
