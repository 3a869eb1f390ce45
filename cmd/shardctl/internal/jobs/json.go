package jobs

import (
	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
)

// JSON is a job in JSON output. Fields that its kind does not use are omitted.
type JSON struct {
	ID             string           `json:"id,omitempty"` // none: a plan
	Kind           string           `json:"kind"`
	Shard          string           `json:"shard,omitempty"`
	From           string           `json:"from,omitempty"`
	To             string           `json:"to,omitempty"`
	Learner        bool             `json:"learner,omitempty"`
	Replicas       bool             `json:"replicas,omitempty"`
	BytesPerSecond uint64           `json:"bytes_per_second,omitempty"`
	Keys           []string         `json:"keys,omitempty"`
	Parts          uint32           `json:"parts,omitempty"`
	SplitBy        string           `json:"split_by,omitempty"`
	Start          string           `json:"start,omitempty"`
	End            string           `json:"end,omitempty"`
	Right          string           `json:"right,omitempty"`  // shard
	Origin         string           `json:"origin,omitempty"` // user or driver
	AskedBy        string           `json:"asked_by,omitempty"`
	Reason         string           `json:"reason,omitempty"`
	State          string           `json:"state,omitempty"`
	Error          string           `json:"error,omitempty"`
	Steps          []stepJSON       `json:"steps"`
	Findings       []string         `json:"findings,omitempty"`
	Started        string           `json:"started,omitempty"` // RFC 3339, the clock of the node that runs the job
	Updated        string           `json:"updated,omitempty"`
	Ended          string           `json:"ended,omitempty"`
	Plain          render.PlainJSON `json:"plain,omitempty"`
}

type stepJSON struct {
	Name           string `json:"name"`
	State          string `json:"state,omitempty"`
	Detail         string `json:"detail,omitempty"`
	BytesDone      uint64 `json:"bytes_done,omitempty"`
	BytesTotal     uint64 `json:"bytes_total,omitempty"`
	BytesPerSecond uint64 `json:"bytes_per_second,omitempty"`
	Lag            uint64 `json:"lag,omitempty"` // entries
	Done           uint64 `json:"done,omitempty"`
	Total          uint64 `json:"total,omitempty"`
}

func ToJSON(j *sharddv1.Job) JSON {
	s := j.GetSpec()
	out := JSON{Kind: s.GetKind(), Learner: s.GetLearner(), Replicas: s.GetReplicas(),
		BytesPerSecond: s.GetBytesPerSecond(), Parts: s.GetParts(), SplitBy: s.GetSplitBy(), Start: render.UserKey(s.GetStart()),
		End: render.UserKey(s.GetEnd()), Origin: s.GetOrigin(), AskedBy: s.GetAskedBy(), Reason: s.GetReason(),
		State: j.GetState(), Error: j.GetError(), Steps: []stepJSON{},
		Findings: j.GetFindings(), Started: render.RFC3339(j.GetStartedUnixMs()), Updated: render.RFC3339(j.GetUpdatedUnixMs()),
		Ended: render.RFC3339(j.GetEndedUnixMs()), Plain: render.PlainRange(s.GetStart(), s.GetEnd()).WithList("keys", s.GetKeys())}
	out.ID = render.Optional(j.GetJobId(), render.JobName)
	out.Shard = render.Optional(s.GetShardId(), render.ShardName)
	out.From = render.Optional(s.GetFromNode(), render.NodeName)
	out.To = render.Optional(s.GetToNode(), render.NodeName)
	out.Right = render.Optional(s.GetRightShardId(), render.ShardName)
	out.Keys = render.ListOf(s.GetKeys(), render.UserKey)
	for _, p := range j.GetSteps() {
		out.Steps = append(out.Steps, stepJSON{Name: p.GetName(), State: p.GetState(), Detail: p.GetDetail(),
			BytesDone: p.GetBytesDone(), BytesTotal: p.GetBytesTotal(), BytesPerSecond: p.GetBytesPerSecond(),
			Lag: p.GetLag(), Done: p.GetDone(), Total: p.GetTotal()})
	}
	return out
}
