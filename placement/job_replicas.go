package placement

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/leadrank"
)

// A job that changes replicas takes several steps. Next chooses the next one from the request and the present state of the
// shard alone. A step may therefore be lost, repeated, or done by another node: the next call sees the result. The order is
//
//	add learner -> snapshot -> catch up -> joint {promote new, demote old} -> leave joint -> remove old -> gone from disk
//
// Each kind of job takes some of these steps. Until the joint change a job can be undone, by removing the new learner. After
// it the job goes on to its end, even if somebody cancels it. The shard leaves the joint configuration by itself; the job
// only helps if that takes too long.

// Phases of a replica change, in their order.
const (
	phaseAsk = iota
	phaseAdd
	phaseSnapshot
	phaseCatchUp
	phaseJoint
	phaseLeave
	phaseRemove
	phaseGone
	phaseDone
)

// phaseUndo is added to the phases of a job that undoes its changes, so that they are above all others.
const phaseUndo = 100

// replicaChange compares the request of a job with the present state of the shard.
type replicaChange struct {
	j   *Job
	w   JobInput
	now *ShardStatus
	// stuck is how long the job has made no progress.
	stuck time.Duration

	adds, drops bool // the job adds a replica on To, removes one from From
	voter       bool // the replica that is added or removed is a voter

	to, from       ReplicaStatus
	hasTo, hasFrom bool
}

// Next returns the next step of a job that changes replicas (move, add-replica, remove-replica or promote) and has not
// ended. It is a pure function.
func Next(j *Job, w JobInput) Action {
	w.Limits = w.Limits.withDefaults()
	if w.Shard != nil && w.Shard.Desc.Epoch.ConfVer != w.RefusedAt {
		w.Refused = ""
	}
	r := newReplicaChange(j, w)
	if w.Shard == nil {
		return r.withoutLeader()
	}
	if j.State == JobCancelling && !r.changedVoters() && !r.now.Joint() {
		return r.undo()
	}
	return r.forward()
}

func newReplicaChange(j *Job, w JobInput) *replicaChange {
	r := &replicaChange{j: j, w: w, now: w.Shard, voter: !j.Spec.Learner}
	r.adds = j.Spec.Kind != JobRemoveReplica
	r.drops = j.Spec.Kind == JobMove || j.Spec.Kind == JobRemoveReplica
	if r.now == nil {
		return r
	}
	if r.adds {
		r.to, r.hasTo = r.now.On(j.Spec.To)
	}
	if r.drops {
		r.from, r.hasFrom = r.now.On(j.Spec.From)
		// The job removes only the replica that it was made for, not a later one on the same node.
		r.hasFrom = r.hasFrom && (j.Replica == 0 || r.from.Replica == j.Replica)
	}
	return r
}

// AskDisk returns the node whose disk may still hold a removed replica. The runner must ask it before it calls Next.
// AskDisk returns false if no node has to be asked.
func AskDisk(j *Job, w JobInput) (base.StoreID, bool) {
	if w.Shard == nil || w.Shard.Joint() {
		return 0, false
	}
	w.Limits = w.Limits.withDefaults()
	r := newReplicaChange(j, w)
	if j.State == JobCancelling && !r.changedVoters() {
		return j.Spec.To, r.undoable() && !r.hasTo
	}
	_, listed := w.Shard.Desc.ReplicaOn(j.Spec.From)
	return j.Spec.From, r.drops && !listed && r.phase() >= phaseGone
}

// changedVoters reports whether the job has changed the voters. After that it can no longer be undone.
func (r *replicaChange) changedVoters() bool {
	switch r.j.Spec.Kind {
	case JobMove, JobRemoveReplica:
		return !r.hasFrom || r.voter && r.from.Role == base.RoleLearner
	}
	return r.hasTo && r.voter && r.to.Role == base.RoleVoter
}

// undoable reports whether the job adds a replica, which has to be removed if the job is undone.
func (r *replicaChange) undoable() bool {
	return r.j.Spec.Kind == JobMove || r.j.Spec.Kind == JobAddReplica
}

// phase returns the phase that the shard has reached on the way forward.
func (r *replicaChange) phase() int {
	switch {
	case r.now.Joint():
		return phaseLeave
	case r.adds && !r.hasTo:
		return phaseAdd
	case r.adds && r.to.Role == base.RoleLearner && !r.caughtUp() && (r.voter || !r.drops || r.hasFrom):
		if r.onSnapshot() {
			return phaseSnapshot
		}
		return phaseCatchUp
	case len(r.voterChanges()) > 0:
		return phaseJoint
	case r.drops && r.hasFrom:
		return phaseRemove
	case r.drops && r.w.Disk != DiskGone:
		return phaseGone
	}
	return phaseDone
}

// voterChanges returns the changes of voters that are still missing.
func (r *replicaChange) voterChanges() (out []Change) {
	if r.adds && r.voter && r.hasTo && r.to.Role == base.RoleLearner {
		out = append(out, Change{ChangePromote, r.to.Store, r.to.Replica})
	}
	if r.drops && r.hasFrom && r.from.Role == base.RoleVoter {
		out = append(out, Change{ChangeDemote, r.from.Store, r.from.Replica})
	}
	return out
}

func (r *replicaChange) onSnapshot() bool {
	return r.to.Match == 0 || r.to.PendingSnapshot != 0 || r.snapshot() != nil
}

// snapshot returns the snapshot on its way to the new replica.
func (r *replicaChange) snapshot() *SnapshotStatus {
	if s := r.now.Snapshot; s != nil && r.hasTo && s.To == r.to.Replica {
		return s
	}
	return nil
}

func (r *replicaChange) lag() uint64 { return r.to.Last - min(r.to.Match, r.to.Last) }

func (r *replicaChange) caughtUp() bool {
	return r.to.Active && r.to.Match > 0 && r.to.PendingSnapshot == 0 && r.lag() <= maxLearnerLag
}

// forward returns the next step towards the request.
func (r *replicaChange) forward() Action {
	at := Progress{Phase: r.phase()}
	switch at.Phase {
	case phaseSnapshot:
		if s := r.snapshot(); s != nil {
			at.Amount = s.Done
		}
	case phaseCatchUp:
		at.Amount = r.to.Match
	}
	r.stuck = r.w.stuck(at)
	lost := r.whyLost(at.Phase)
	switch {
	case r.w.Refused != "":
		return r.fail(at, r.refused(at.Phase))
	case lost != "":
		return r.fail(at, lost)
	case r.stuck >= r.w.stall() && at.Phase < phaseDone && !(at.Phase == phaseLeave && r.hasQuorums()):
		return r.fail(at, r.stalled(at.Phase))
	}
	switch at.Phase {
	case phaseAdd:
		switch {
		case r.j.Spec.Kind == JobPromote:
			return r.end(at, JobFailed, fmt.Sprintf("%s no longer has a replica of %s: add a replica there first",
				r.j.Spec.To, r.now.Desc.Shard))
		case r.drops && !r.hasFrom:
			return r.end(at, JobFailed, fmt.Sprintf("the replica of %s on %s was removed outside this job: "+
				"add a replica on %s if you still need it", r.now.Desc.Shard, r.j.Spec.From, r.j.Spec.To))
		}
		return r.change(at, "sending the change to the shard's leader", Change{Op: ChangeAddLearner, Store: r.j.Spec.To})
	case phaseSnapshot:
		if s := r.snapshot(); s != nil && s.NoRoom != "" && r.undoable() {
			return r.fail(at, fmt.Sprintf("%s: free space there, or choose another node", s.NoRoom))
		}
		return r.wait(at, "")
	case phaseCatchUp:
		if !r.to.Active {
			return r.wait(at, r.j.Spec.To.String()+" is not responding to the shard's leader")
		}
		return r.wait(at, "")
	case phaseJoint:
		changes := r.voterChanges()
		if why := r.whyUnsafe(changes); why != "" {
			return r.wait(at, why)
		}
		return r.change(at, "sending the change to the shard's leader", changes...)
	case phaseLeave:
		return r.leave(at)
	case phaseRemove:
		if r.now.Leader == r.from.Store {
			return r.moveLeader(at, "the replica to be removed is still the leader")
		}
		return r.change(at, "sending the change to the shard's leader", Change{ChangeRemove, r.from.Store, r.from.Replica})
	case phaseGone:
		if _, again := r.now.Desc.ReplicaOn(r.j.Spec.From); again {
			return r.end(at, JobDone, "")
		}
		switch r.w.Disk {
		case DiskDown:
			return r.end(at, JobDone, r.j.Spec.From.String()+" is down and will delete its replica when it restarts")
		case DiskSilent:
			if r.stuck >= diskLimit {
				return r.end(at, JobDone, r.j.Spec.From.String()+" is not responding and will delete its replica when it reconnects")
			}
			return r.wait(at, r.j.Spec.From.String()+" is not responding")
		}
		return r.wait(at, "")
	}
	return r.end(at, JobDone, "")
}

// whyLost says why the job must stop waiting for a node or a replica that is gone. It is empty if the job may go on.
//
// A job holds the lock of its shard, so nothing can repair or split the shard while the job waits. The job therefore waits only
// for about as long as a restart takes, and not at all if the shard lacks a voter. Nor does a job of the driver wait, because the
// driver can choose another node.
func (r *replicaChange) whyLost(phase int) string {
	to, shard := r.j.Spec.To, r.now.Desc.Shard
	switch {
	case phase > phaseJoint:
		return ""
	case r.j.Spec.Kind == JobMove && r.w.SourceKeptAside:
		return fmt.Sprintf("a move would discard the replica of %s on %s, which is %s", shard, r.j.Spec.From, r.w.SourceFault)
	case r.adds && r.w.TargetRemoved:
		return to.String() + " was removed from the cluster: choose another node"
	case r.adds && r.w.TargetFault != "":
		return fmt.Sprintf("the replica of %s on %s stopped before it was ready (%s): check the health of %[2]s, or choose another node",
			shard, to, r.w.TargetFault)
	case r.adds && r.w.TargetDown && (r.w.VoterDown != 0 || r.j.Spec.Origin == OriginDriver || r.stuck >= downLimit):
		return fmt.Sprintf("%s went down before its replica of %s was ready: start %[1]s and try again, or choose another node",
			to, shard)
	case phase == phaseJoint && r.w.VoterDown != 0:
		return r.whyUnsafe(r.voterChanges())
	}
	return ""
}

// leave waits until the shard has left the joint configuration. The shard does that by itself; if it takes too long,
// the job transfers the leadership.
func (r *replicaChange) leave(at Progress) Action {
	if lead, ok := r.now.Desc.ReplicaOn(r.now.Leader); ok && lead.Role == base.RoleOutgoing {
		return r.moveLeader(at, "the leader is a voter that is being removed")
	}
	if !r.hasQuorums() {
		return r.wait(at, "too few voters are responding to leave the joint configuration")
	}
	// The present leader cannot finish the change. Another leader may.
	if r.stuck >= 12*jointLimit {
		return r.moveLeader(at, "the leader is stuck in the joint configuration")
	}
	return r.wait(at, "")
}

// moveLeader transfers the leadership to the best voter that stays. Before that it gives the shard time to do so by itself.
func (r *replicaChange) moveLeader(at Progress, why string) Action {
	if r.stuck < jointLimit {
		return r.wait(at, why)
	}
	var best ReplicaStatus
	for _, d := range r.now.Desc.Replicas {
		p, _ := r.now.On(d.Store)
		stays := p.Role == base.RoleVoter || p.Role == base.RoleIncoming
		if p.Store == r.now.Leader || !p.Active || !stays {
			continue
		}
		byRank := leadrank.CompareNodes(r.w.Ranks, r.now.Desc, p.Store, best.Store)
		if best.Store == 0 || cmp.Or(byRank, cmp.Compare(best.Match, p.Match)) < 0 {
			best = p
		}
	}
	if best.Store == 0 {
		return r.wait(at, why+", and no other voter is responding")
	}
	detail := why + ": transferring the leadership to " + best.Store.String()
	if r.w.Trouble != "" {
		detail = r.w.Trouble
	}
	a := r.act(ActTransfer, at, detail)
	a.To = best.Store
	return a
}

// undo takes back a job that has not changed the voters yet. If there is nothing to take back, it first waits for a
// change that may still be on its way. That is not needed once a replica of this job has been seen and removed,
// because the higher ConfVer keeps late changes out.
func (r *replicaChange) undo() Action {
	state := JobCancelled
	if r.j.Error != "" {
		state = JobFailed
	}
	at := Progress{Phase: phaseUndo + phaseAdd}
	switch {
	case r.undoable() && r.hasTo && r.to.Role == base.RoleLearner:
		at.Phase = phaseUndo
	case r.undoable() && !r.hasTo && !r.mayHaveBegun():
		at.Phase = phaseUndo + phaseGone
	}
	r.stuck = r.w.stuck(at)
	over := r.w.Refused != "" || r.stuck >= r.w.stall()
	switch at.Phase {
	case phaseUndo:
		if !over {
			return r.change(at, "removing the learner that this job added", Change{ChangeRemove, r.to.Store, r.to.Replica})
		}
		why := r.w.Refused
		why = cmp.Or(why, "no progress for "+r.stuck.Round(time.Second).String())
		return r.end(at, JobFailed, join(r.j.Error, fmt.Sprintf("the learner that this job added on %s could not be removed "+
			"(%s): run shardctl shards remove-replica %s --from %s", r.to.Store, why, r.now.Desc.Shard, r.to.Store)))
	case phaseUndo + phaseAdd:
		if r.mayHaveBegun() && r.stuck < r.w.Limits.Settle {
			return r.wait(at, "waiting for a change that may still be in flight")
		}
	case phaseUndo + phaseGone:
		unknown := r.w.Disk == DiskUnknown || r.w.Disk == DiskSilent // a node that is down deletes the learner when it restarts
		if r.w.Disk == DiskHolds && !over || unknown && r.stuck < diskLimit {
			return r.wait(at, "waiting for the learner to be deleted from "+r.j.Spec.To.String())
		}
	}
	return r.end(at, state, r.j.Error)
}

// mayHaveBegun reports whether the last step was a change of the shard. This change may still be on its way.
func (r *replicaChange) mayHaveBegun() bool {
	for _, s := range r.j.Steps {
		if s.State == StepRunning {
			return s.Name == r.stepName(phaseAdd) || s.Name == r.stepName(phaseJoint) || s.Name == r.stepName(phaseRemove)
		}
	}
	return false
}

// withoutLeader returns the next step if the shard's leader cannot be asked.
func (r *replicaChange) withoutLeader() Action {
	at := Progress{Phase: phaseAsk}
	r.stuck = r.w.Now - r.w.Watch.Since
	if !r.w.Watch.Seen {
		r.stuck = 0
	}
	if r.stuck < r.w.stall() {
		return r.act(ActWait, at, "waiting for the shard's leader: "+r.w.Why)
	}
	return r.end(at, JobFailed, join(r.j.Error, fmt.Sprintf("no leader of %s could be reached for %s (%s): start the nodes of "+
		"its voters, which shardctl shards show %s lists", r.j.Spec.Shard, r.stuck.Round(time.Second), r.w.Why, r.j.Spec.Shard)))
}

// fail ends the job. If possible it first undoes the job's changes.
func (r *replicaChange) fail(at Progress, reason string) Action {
	if r.j.State == JobRunning && !r.changedVoters() && !r.now.Joint() {
		a := r.act(ActUndo, at, reason)
		a.Reason = reason
		return a
	}
	return r.end(at, JobFailed, join(r.j.Error, reason))
}

func join(a, b string) string {
	if a == "" {
		return b
	}
	return a + "; " + b
}

// stalled says why a phase took too long, and what a person can do.
func (r *replicaChange) stalled(phase int) string {
	shard, to, from, long := r.now.Desc.Shard, r.j.Spec.To, r.j.Spec.From, r.stuck.Round(time.Second)
	switch phase {
	case phaseSnapshot:
		return fmt.Sprintf("the Raft snapshot of %s made no progress for %s: check the process log and the free space of %s, "+
			"then try again", shard, long, to)
	case phaseCatchUp:
		return fmt.Sprintf("the learner on %s made no progress in catching up with the leader of %s for %s: "+
			"check that %s is running and reachable", to, shard, long, to)
	case phaseLeave:
		return fmt.Sprintf("%s has had no quorum to leave its joint configuration for %s: start the nodes of its voters, "+
			"and the change will finish", shard, long)
	case phaseRemove:
		return fmt.Sprintf("the demoted replica on %s could not be removed for %s: run shardctl shards remove-replica %s --from %s",
			from, long, shard, from)
	case phaseGone:
		return fmt.Sprintf("%s was removed from %s, but the replica's data was still on disk after %s: check the process log of %s",
			from, shard, long, from)
	}
	return fmt.Sprintf("step %q made no progress for %s: %s", r.stepName(phase), long, r.lastDetail())
}

// refused returns why the shard refused a change, and what a person has to do if the job leaves something behind.
func (r *replicaChange) refused(phase int) string {
	if phase != phaseRemove {
		return r.w.Refused
	}
	return fmt.Sprintf("the demoted replica on %s could not be removed (%s): run shardctl shards remove-replica %s --from %s",
		r.j.Spec.From, r.w.Refused, r.now.Desc.Shard, r.j.Spec.From)
}

func (r *replicaChange) lastDetail() string {
	for _, s := range r.j.Steps {
		if s.State == StepRunning && s.Detail != "" {
			return s.Detail
		}
	}
	return "check the process log of the shard's leader " + r.now.Leader.String()
}

// hasQuorums reports whether a quorum of voters answers. A shard in a joint configuration needs one in both
// configurations.
func (r *replicaChange) hasQuorums() bool {
	return base.HasQuorum(r.now.Desc, func(s base.StoreID) bool {
		p, _ := r.now.On(s)
		return p.Active || s == r.now.Leader
	})
}

// whyUnsafe says why the shard must not change its voters now. It is empty if the change is safe.
func (r *replicaChange) whyUnsafe(changes []Change) string {
	return whyVotersUnsafe(r.now, changes, func(p ReplicaStatus) bool { return p.Active || p.Store == r.now.Leader })
}

// whyVotersUnsafe checks the voters that would remain after a change. There must be some, and a quorum of them must be
// alive.
func whyVotersUnsafe(now *ShardStatus, changes []Change, alive func(ReplicaStatus) bool) string {
	total, live := 0, 0
	var dead []string
	for _, d := range now.Desc.Replicas {
		voter := d.Role == base.RoleVoter || d.Role == base.RoleIncoming
		for _, c := range changes {
			if c.Store == d.Store {
				voter = c.Op == ChangePromote
			}
		}
		if !voter {
			continue
		}
		total++
		if p, _ := now.On(d.Store); alive(p) {
			live++
		} else {
			dead = append(dead, d.Store.String())
		}
	}
	switch {
	case total == 0:
		return fmt.Sprintf("%s would have no voter left: add a replica elsewhere first", now.Desc.Shard)
	case live <= total/2:
		return fmt.Sprintf("only %d of the %d voters that %s would have are alive (down: %s): start the nodes that are down, "+
			"or replace their replicas first", live, total, now.Desc.Shard, strings.Join(dead, ", "))
	}
	return ""
}
