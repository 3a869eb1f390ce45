package placement

import (
	"cmp"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/leadrank"
)

// ChangeOp is one change of one replica.
type ChangeOp uint8

// Kinds of changes. A promotion and a demotion in the same call are one joint change.
const (
	ChangeAddLearner ChangeOp = iota + 1
	ChangePromote
	ChangeDemote
	ChangeRemove
)

// String returns the word that the internal API uses.
func (o ChangeOp) String() string {
	return word([]string{"", "add-learner", "promote", "demote", "remove"}, int(o))
}

// Change is one change of one replica. Replica 0 stands for any replica on the store.
type Change struct {
	Op      ChangeOp
	Store   base.StoreID
	Replica base.ReplicaID
}

// ActionKind is the kind of an Action.
type ActionKind uint8

// Actions.
const (
	ActWait     ActionKind = iota + 1
	ActChange              // change the replicas of the shard
	ActTransfer            // transfer the leadership of the shard
	ActUndo                // save the job as cancelling, for Reason
	ActEnd                 // save the job as State, for Reason
)

// Action is what the runner of a job does next. Steps shows the job's progress to people.
type Action struct {
	Do      ActionKind
	Changes []Change     // ActChange: the shard refuses the change if its ConfVer is another
	ConfVer uint64       //
	To      base.StoreID // ActTransfer
	State   JobState     // ActEnd
	Reason  string
	// At says how far the job has come. A higher value is closer to the end. It may fall.
	At    Progress
	Steps []Step
}

// Progress says how far a job has come. The phase counts first, then the amount within the phase.
type Progress struct {
	Phase  int
	Amount uint64
}

// after reports whether p is further than o. Progress of undoing is not compared with progress forward.
func (p Progress) after(o Progress) bool {
	switch {
	case p.Phase == phaseAsk:
		return false
	case o.Phase != phaseAsk && (p.Phase >= phaseUndo) != (o.Phase >= phaseUndo):
		return true
	}
	return p.Phase > o.Phase || p.Phase == o.Phase && p.Amount > o.Amount
}

// StallDetector records when a job last came closer to its end. The zero value has seen nothing. A snapshot that
// starts over is no progress until it has passed the point that it had reached before.
type StallDetector struct {
	Far   Progress
	Since time.Duration // boot time
	Seen  bool
}

// See returns the detector after the job was seen at a point.
func (w StallDetector) See(at Progress, now time.Duration) StallDetector {
	if !w.Seen || at.after(w.Far) {
		return StallDetector{at, now, true}
	}
	return w
}

// DiskState says whether a node still holds data of a replica that its shard does not list.
type DiskState uint8

// Disk states.
const (
	DiskUnknown DiskState = iota // not asked yet
	DiskHolds
	DiskGone
	DiskSilent // the node does not answer
	DiskDown   // the node has not reported for AliveFor either
)

// JobInput is the state on which the next step of a job depends.
type JobInput struct {
	// Shard is nil if the shard's leader could not be asked. Why says why.
	Shard *ShardStatus
	Why   string
	// Disk answers the question that AskDisk poses.
	Disk DiskState
	// Ranks ranks the nodes as leaders. It may be nil.
	Ranks leadrank.Source
	// Watch is what this runner has seen of the job's progress. Now is the boot time.
	Watch StallDetector
	Now   time.Duration
	// Refused says why the shard finally refused the last change. It is empty if the shard did not. The refused change
	// was made for the ConfVer RefusedAt. If the shard has another ConfVer now, the refusal no longer counts.
	Refused   string
	RefusedAt uint64
	// TargetDown says that the node To has stopped reporting, and TargetRemoved that it was removed from the cluster. VoterDown is
	// another node with a voter of the shard that has stopped reporting or whose replica is faulted, or 0.
	TargetDown, TargetRemoved bool
	VoterDown                 base.StoreID
	// TargetFault says why the replica on the node To has stopped for good. It is empty unless that is known.
	TargetFault string
	// SourceFault is the same for the node From.
	SourceFault string
	// SourceKeptAside says that this faulted replica may hold the only copy of acknowledged writes.
	SourceKeptAside bool
	// Trouble says why the last attempt at the present step failed. It is only shown to people.
	Trouble string
	Limits  Limits
}

// Limits are the time limits of a job that tests shorten. A zero field has its default, which is given in brackets.
type Limits struct {
	// Stall is how long a step may make no progress (10 min). The time that the shard's data takes at stallRate is added.
	Stall time.Duration
	// Settle is how long a job that is being undone waits for a change that it may have begun (3 s).
	Settle time.Duration
}

const (
	stallRate     = 1 << 20          // bytes per second
	jointLimit    = 5 * time.Second  // how long a shard may stay in a joint configuration before the job transfers its leadership
	downLimit     = time.Minute      // how long a job may make no progress while its target is down, if the shard needs no repair
	diskLimit     = 30 * time.Second // how long a job waits for a node that does not respond to delete its replica
	maxLearnerLag = 512              // the number of entries that a learner may lack when it becomes a voter
)

func (l Limits) withDefaults() Limits {
	return Limits{Stall: cmp.Or(l.Stall, 10*time.Minute), Settle: cmp.Or(l.Settle, 3*time.Second)}
}

// stuck returns how long a job at this point has made no progress.
func (w *JobInput) stuck(at Progress) time.Duration { return w.Now - w.Watch.See(at, w.Now).Since }

// stall returns how long a step on this shard may make no progress.
func (w *JobInput) stall() time.Duration {
	var bytes uint64
	if w.Shard != nil {
		bytes = w.Shard.Bytes()
		if s := w.Shard.Snapshot; s != nil {
			bytes = max(bytes, s.Total)
		}
	}
	return w.Limits.Stall + time.Duration(bytes/stallRate)*time.Second
}

// VerifyProgress is the state of the comparison of one shard.
type VerifyProgress struct {
	// Done and Total are bytes, summed over all replicas.
	Done, Total uint64
	// Waiting says that a replica has not begun to read yet, for example because all workers of its node are busy.
	Waiting bool
}

// ShardStatus is a shard as its leader sees it at one moment. A job decides its next step from this, and never from a
// memory of what it has done.
type ShardStatus struct {
	// Desc is the descriptor that the leader has applied.
	Desc   *base.Descriptor
	Leader base.StoreID
	// Progress has one entry for each replica of Desc, also for the leader.
	Progress []ReplicaStatus
	// Snapshot is the snapshot on its way to a replica of this shard, or nil.
	Snapshot *SnapshotStatus
}

// ReplicaStatus is one replica as the leader sees it. Indexes are positions in the raft log.
type ReplicaStatus struct {
	Replica base.ReplicaID
	Store   base.StoreID
	Role    base.Role
	// Match is the last entry that is known to be in the replica's log. Last is the last entry of the leader's log.
	Match, Last uint64
	// Active means that the replica has answered the leader within the last election timeout.
	Active bool
	// PendingSnapshot is the index of the snapshot that the replica waits for, 0 if none.
	PendingSnapshot uint64
	// Bytes estimates the shard's data on the replica's disk. 0 means unknown.
	Bytes uint64
}

// SnapshotStatus is the progress of one snapshot stream.
type SnapshotStatus struct {
	// NoRoom says why the receiver has postponed the snapshot, if its disk is too full.
	NoRoom string
	// To is the replica that receives it.
	To base.ReplicaID
	// Phase is waiting, reserving, streaming, verifying or installing.
	Phase string
	// Done and Total are bytes; Total is an estimate until the end. Rate is in bytes per second.
	Done, Total, Rate uint64
}

// On returns the status of the replica on a store, and false if the shard has none there.
func (s *ShardStatus) On(id base.StoreID) (ReplicaStatus, bool) {
	d, ok := s.Desc.ReplicaOn(id)
	if !ok {
		return ReplicaStatus{}, false
	}
	for _, p := range s.Progress {
		if p.Replica == d.Replica {
			p.Store, p.Role = d.Store, d.Role
			return p, true
		}
	}
	return ReplicaStatus{Replica: d.Replica, Store: d.Store, Role: d.Role}, true
}

// Joint reports whether the shard is between two configurations.
func (s *ShardStatus) Joint() bool { return base.InJoint(s.Desc) }

// Bytes estimates the size of the shard from the leader's replica, or else from the largest one.
func (s *ShardStatus) Bytes() uint64 {
	var most uint64
	for _, p := range s.Progress {
		if p.Store == s.Leader && p.Bytes > 0 {
			return p.Bytes
		}
		most = max(most, p.Bytes)
	}
	return most
}
