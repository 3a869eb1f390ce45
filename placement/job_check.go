package placement

import (
	"bytes"
	"cmp"
	"fmt"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/copyset"
)

// AliveFor is how long a store counts as alive after its last report.
const AliveFor = 10 * time.Second

// NodeStatus is what is known of a node when a job is about to move replicas.
type NodeStatus struct {
	ID base.StoreID
	// Heard means that the node has reported to this meta leader, and Alive that it has done so within AliveFor, and is not known
	// to have stopped since.
	Heard, Alive bool
	// JustStopped means that the node is known to have stopped less than AliveFor ago. It may only be stalled or restarting, so a job
	// gives it nothing new, but does not end on the assumption that it is gone.
	JustStopped bool
	Draining    DrainMode
	Level       string // ok, low or critical
	FreeBytes   uint64 // 0 if it does not say
	Unhealthy   string
	// Replicas and Leaders count what the node holds. Replicas includes those that are on their way to it.
	Replicas, Leaders uint32
	// FormerReaders counts the open transactions and scans that may need old rows of the shards that an empty node has given up.
	FormerReaders uint32
	// Weight is the share of replicas that the node should hold, by the size of its disk.
	Weight copyset.Weight
}

// Gone reports whether a job may stop waiting for the node.
func (n *NodeStatus) Gone() bool { return !n.Alive && !n.JustStopped }

// leaderships returns how many shards the node may still lead.
func (n *NodeStatus) leaderships() uint64 {
	if n.Gone() {
		return 0
	}
	return uint64(n.Leaders)
}

// LevelOK is the level of a disk with room.
const LevelOK = "ok"

// unfit says why a node should not get a replica of the given size, and what to do. Both are empty if it may get one.
func (n *NodeStatus) unfit(bytes uint64) (reason, remedy string) {
	switch {
	case !n.Alive:
		return "is not sending reports", "start the node, or choose another node"
	case n.Draining != DrainNone:
		return "is being drained", fmt.Sprintf("run shardctl nodes undrain %s, or choose another node", n.ID)
	case n.Level != "" && n.Level != LevelOK:
		return "is low on disk (" + n.Level + ")", "free space until shardctl health shows the node above its disk-low, or choose another node"
	case n.FreeBytes > 0 && bytes > n.FreeBytes:
		return fmt.Sprintf("has %d MiB free and the shard takes %d MiB", n.FreeBytes>>20, bytes>>20),
			"free space on the node, or choose another node"
	case n.Unhealthy != "":
		return "is unhealthy (" + n.Unhealthy + ")", "fix the node, or choose another node"
	}
	return "", ""
}

// Unfit says why the node should not get a replica. It is empty if the node may get one.
func (n *NodeStatus) Unfit() string {
	why, _ := n.unfit(0)
	return why
}

// RefusedError says why a job is not started, and what to do.
type RefusedError struct{ Reason, Remedy string }

func (e *RefusedError) Error() string {
	if e.Remedy == "" {
		return e.Reason
	}
	return e.Reason + ": " + e.Remedy
}

// maxParts bounds the parts of one split.
const maxParts = 1024

// CheckSpec checks a request without looking at the cluster. The error wraps ErrInvalid.
func CheckSpec(s JobSpec) error {
	need := func(what string, on bool) error {
		if !on {
			return fmt.Errorf("a %s job needs %s: %w", s.Kind, what, ErrInvalid)
		}
		return nil
	}
	var errs []error
	switch s.Kind {
	case JobMove:
		errs = append(errs, need("a shard", s.Shard != 0), need("a node to move from", s.From != 0),
			need("a node to move to", s.To != 0), need("two different nodes", s.From != s.To))
	case JobAddReplica, JobPromote:
		errs = append(errs, need("a shard", s.Shard != 0), need("a node that gets the replica", s.To != 0))
	case JobRemoveReplica:
		errs = append(errs, need("a shard", s.Shard != 0), need("a node that loses its replica", s.From != 0))
	case JobDrain, JobDecommission:
		errs = append(errs, need("a node", s.From != 0))
	case JobVerify:
	case JobSplit:
		errs = append(errs, need("a shard or keys", s.Shard != 0 || len(s.Keys) > 0),
			need("either keys or a number of parts", len(s.Keys) == 0 || s.Parts == 0),
			need("at most 1024 parts", s.Parts <= maxParts), need("at least 2 parts", s.Parts != 1))
		if err := checkKeys(s.Keys); err != nil {
			errs = append(errs, fmt.Errorf("split: %w: %w", err, ErrInvalid))
		}
	case JobMerge:
		errs = append(errs, need("a shard", s.Shard != 0), need("two different shards", s.Shard != s.Right))
	case JobScatter:
		errs = append(errs, need("a shard or a range of keys", s.Shard != 0 || len(s.Start) > 0),
			need("a range whose end is above its start", s.Shard != 0 || bytes.Compare(s.Start, s.End) < 0))
	default:
		return fmt.Errorf("unknown kind of job %d: %w", s.Kind, ErrInvalid)
	}
	return cmp.Or(errs...)
}

// PlanJob checks a job that changes replicas against the present state of the shard and the nodes. It returns the job
// with its steps, ready to start. *RefusedError means that the job would do nothing or is not safe.
func PlanJob(s JobSpec, now *ShardStatus, nodes map[base.StoreID]NodeStatus) (*Job, error) {
	if err := CheckSpec(s); err != nil {
		return nil, err
	}
	refuse := func(remedy, format string, args ...any) error {
		return &RefusedError{Reason: fmt.Sprintf(format, args...), Remedy: remedy}
	}
	shard := now.Desc.Shard
	members := "the shard has replicas on " + stores(now.Desc)
	j := &Job{Spec: s, State: JobRunning}
	for _, id := range []base.StoreID{s.From, s.To} {
		if _, ok := nodes[id]; id != 0 && !ok {
			return nil, refuse("shardctl nodes list shows the nodes", "there is no node %s", id)
		}
	}
	if now.Joint() {
		return nil, refuse("wait for the change to finish, then try again", "%s is in the middle of a membership change (joint "+
			"configuration)", shard)
	}
	if s.Kind == JobMove || s.Kind == JobAddReplica {
		if _, ok := now.Desc.ReplicaOn(s.To); ok {
			return nil, refuse(members, "%s already has a replica of %s", s.To, shard)
		}
		n := nodes[s.To]
		if why, remedy := n.unfit(now.Bytes()); why != "" {
			return nil, refuse(remedy, "%s %s", s.To, why)
		}
	}
	var changes []Change
	switch s.Kind {
	case JobMove, JobRemoveReplica:
		r, ok := now.Desc.ReplicaOn(s.From)
		if !ok {
			return nil, refuse(members, "%s has no replica of %s", s.From, shard)
		}
		j.Replica, j.Spec.Learner = r.Replica, r.Role == base.RoleLearner
		if s.Kind == JobRemoveReplica && len(now.Desc.Replicas) == 1 {
			return nil, refuse("add a replica on another node first, or move this replica",
				"cannot remove the only replica of %s", shard)
		}
		if r.Role == base.RoleVoter {
			changes = []Change{{ChangeDemote, s.From, r.Replica}}
		}
	case JobPromote:
		switch r, ok := now.Desc.ReplicaOn(s.To); {
		case !ok:
			return nil, refuse(members, "%s has no replica of %s", s.To, shard)
		case r.Role == base.RoleVoter:
			return nil, refuse("there is nothing to do", "the replica of %s on %s is already a voter", shard, s.To)
		}
		j.Spec.Learner = false
	}
	alive := func(p ReplicaStatus) bool { return p.Active || p.Store == now.Leader || nodes[p.Store].Alive }
	if why := whyVotersUnsafe(withLearner(now, s.To), append(promoteTo(j), changes...), alive); why != "" {
		return nil, refuse("", "%s", why)
	}
	j.Steps = newReplicaChange(j, JobInput{Shard: now}).steps(phaseAsk+1, "", 0)
	for i := range j.Steps {
		j.Steps[i].State = StepWaiting
		j.Steps[i].Detail = ""
		j.Steps[i].Lag = 0
		if j.Steps[i].Name == (&replicaChange{j: j}).stepName(phaseSnapshot) {
			j.Steps[i].Bytes = now.Bytes()
		}
	}
	return j, nil
}

// promoteTo returns the promotion at the end of a job, if the job has one.
func promoteTo(j *Job) []Change {
	if j.Spec.To == 0 || j.Spec.Learner {
		return nil
	}
	return []Change{{Op: ChangePromote, Store: j.Spec.To}}
}

// withLearner returns the shard with an additional learner on a store.
func withLearner(now *ShardStatus, to base.StoreID) *ShardStatus {
	if _, ok := now.Desc.ReplicaOn(to); ok || to == 0 {
		return now
	}
	c := *now
	c.Desc = now.Desc.Clone()
	c.Desc.Replicas = append(c.Desc.Replicas, base.ReplicaDesc{
		Replica: c.Desc.NextReplicaID, Store: to, Role: base.RoleLearner,
	})
	return &c
}

func stores(d *base.Descriptor) string {
	var out []string
	for _, r := range d.Replicas {
		s := r.Store.String()
		if r.Role != base.RoleVoter {
			s += " (" + r.Role.String() + ")"
		}
		out = append(out, s)
	}
	return strings.Join(out, ", ")
}
