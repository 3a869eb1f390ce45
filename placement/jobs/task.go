package jobs

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/placement"
)

// These bound the calls of a job. A call that takes longer is given up, and the next look at the shard shows its effect.
const (
	lookTimeout     = 5 * time.Second
	changeTimeout   = 15 * time.Second
	transferTimeout = 10 * time.Second
	// backoff is the pause of a job after a refused or failed call.
	backoff = time.Second
	// downCheckAfter is how long a job makes no progress before it asks which nodes are down, and downCheckEvery how often it asks.
	downCheckAfter = 3 * time.Second
	downCheckEvery = time.Second
)

// task is one running job on the meta leader. Its goroutine owns all fields but poked and shown.
type task struct {
	r     *Runner
	term  uint64
	job   *placement.Job
	poked chan struct{}                 // capacity 1
	shown atomic.Pointer[placement.Job] // for readers; never changed once stored

	mover    mover
	busy     func(*placement.BusyError) // a shard that a save was to lock is locked by another job
	saved    time.Duration              // Boot time of the last save
	looked   time.Duration              // Boot time of the last look at the record
	claimed  bool                       // the record was saved under this term
	unsaved  bool
	stateful bool // the change that is not saved is more than figures
}

// mover is the memory of a runner about one replica change. A new runner starts without it.
type mover struct {
	watch     placement.StallDetector
	refused   string        // why the last change was refused for good
	refusedAt uint64        // the ConfVer that it was made for
	trouble   string        // why the last try was not done
	phase     int           // that of trouble
	notBefore time.Duration // Boot time before which nothing is done again

	down   map[base.StoreID]bool     // the nodes that were down at downAt
	faults map[base.ReplicaID]string // why replicas of the shard had stopped by then
	downAt time.Duration             // Boot time
}

func (t *task) show() { t.shown.Store(t.job.Clone()) }

// run steps the job until it has ended, ctx ends, or another node runs it.
func (t *task) run(ctx context.Context) {
	t.claim(t.job)
	t.logf("running the job on this node", "kind", t.job.Spec.Kind.String(), "state", t.job.State.String())
	step := t.stepReplicas
	switch t.job.Spec.Kind {
	case placement.JobDrain, placement.JobDecommission:
		step = newDrainTask(t).step
	case placement.JobSplit:
		step = (&splitTask{task: t}).step
	case placement.JobMerge:
		m := &mergeTask{drainTask: newDrainTask(t)}
		defer m.stop()
		step = m.step
	case placement.JobScatter:
		step = (&scatterTask{drainTask: newDrainTask(t), tried: map[base.ShardID]time.Duration{}, moved: map[base.ShardID]bool{}}).step
	case placement.JobVerify:
		v := &verifyTask{task: t, changed: make(chan struct{}, 1)}
		defer v.stop()
		step = v.step
	}
	for t.save(ctx) {
		if t.job.State.Ended() {
			t.ended(ctx)
			return
		}
		step(ctx)
		if !t.stateful && t.job.Spec.Kind != placement.JobVerify {
			t.wait(ctx)
		}
	}
}

// claim makes a stored record the task's job. The task takes no step before it has saved that job under its own term.
func (t *task) claim(stored *placement.Job) {
	t.job = stored
	t.job.Owner = t.term
	t.touch(true)
}

// wait waits until it is time to look again.
func (t *task) wait(ctx context.Context) {
	timer := time.NewTimer(t.r.poll)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-t.poked:
		t.looked = -reloadEvery
	case <-ctx.Done():
	}
}

// touch notes that the job has changed; state: by more than figures.
func (t *task) touch(state bool) {
	t.unsaved = true
	t.stateful = t.stateful || state
	t.show()
}

// save writes the record if that is due, and takes over changes that others have made to it. It returns false if the job
// no longer belongs to this task.
func (t *task) save(ctx context.Context) bool {
	for ctx.Err() == nil && t.r.leadsAt(t.term) {
		now := t.r.clock.Boot()
		due := t.stateful || t.unsaved && now-t.saved >= saveEvery
		if !due && now-t.looked < reloadEvery {
			return true
		}
		var err error
		if due {
			err = t.put(ctx)
			if err == nil && t.job.State.Ended() {
				return true
			}
		}
		if err == nil && now-t.looked >= reloadEvery || errors.Is(err, placement.ErrStale) {
			err = t.reload(ctx)
		}
		var busy *placement.BusyError
		switch {
		case err == nil:
			if t.stateful {
				continue // nothing was saved yet, because the record had changed
			}
			return true
		case errors.Is(err, errNotMine):
			t.logf("another meta leader has taken the job over")
			return false
		case errors.As(err, &busy) && t.busy != nil:
			t.busy(busy)
			continue
		}
		t.logf("cannot save the job; retrying", "err", err)
		ctxutil.Sleep(ctx, t.r.poll)
	}
	return false
}

// put saves the job.
func (t *task) put(ctx context.Context) error {
	next := t.job.Clone()
	next.Updated = uint64(t.r.clock.Wall().UnixMilli())
	if next.State.Ended() {
		next.Ended = next.Updated
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if err := t.r.dir.PutJob(ctx, next); err != nil {
		return err
	}
	t.job.Rev, t.job.Updated, t.job.Ended = next.Rev, next.Updated, next.Ended
	t.saved, t.claimed, t.unsaved, t.stateful = t.r.clock.Boot(), true, false, false
	t.show()
	return nil
}

// errNotMine says that another node runs the job, or that it has ended.
var errNotMine = errors.New("the job no longer runs on this node")

// reload takes a cancel in that was recorded meanwhile.
func (t *task) reload(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	stored, err := t.r.dir.Job(ctx, t.job.ID)
	switch {
	case errors.Is(err, placement.ErrNotFound):
		return errNotMine
	case err != nil:
		return err
	case stored.State.Ended() && t.job.State == stored.State && stored.Owner == t.term && stored.Rev == t.job.Rev+1:
		// Saved by the try before, whose response was lost.
		t.job = stored
		t.unsaved, t.stateful = false, false
		t.show()
		return nil
	case stored.State.Ended(), stored.Owner > t.term, stored.Owner != t.term && t.claimed:
		return errNotMine
	}
	t.looked = t.r.clock.Boot()
	if stored.Rev == t.job.Rev {
		return nil
	}
	if !t.claimed {
		// The previous leader has saved the job since this node read it, and may have begun moves that the old copy lacks.
		t.claim(stored)
		return nil
	}
	t.job.Rev = stored.Rev
	if stored.State == placement.JobCancelling && t.job.State == placement.JobRunning {
		t.logf("cancelling the job")
		t.job.State = placement.JobCancelling
		t.touch(true)
	}
	return nil
}

// finish ends the job; the next save puts it into the history.
func (t *task) finish(state placement.JobState, reason string) {
	t.job.State, t.job.Error = state, reason
	t.touch(true)
}

// ended is called once the end is saved.
func (t *task) ended(ctx context.Context) {
	kind := t.job.Spec.Kind.String()
	t.r.metrics.ended.WithLabelValues(kind, t.job.State.String()).Inc()
	if t.job.Ended > t.job.Started {
		t.r.metrics.seconds.WithLabelValues(kind).Observe(float64(t.job.Ended-t.job.Started) / 1000)
	}
	t.logf("job ended", "state", t.job.State.String(), "error", t.job.Error)
	if t.job.Spec.Kind == placement.JobDecommission {
		t.r.Drains.Forget()
	}
	if t.r.OnEnd != nil {
		t.r.OnEnd(t.job.Clone())
	}
	if t.r.ends.Add(1)%trimEvery != 1 {
		return // a trim reads the whole history
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if err := t.r.dir.TrimJobs(ctx, placement.EndedJobs); err != nil {
		t.logf("cannot trim the history of jobs", "err", err)
	}
}

// steps replaces the steps of the job. Each change of a state is logged and saved.
func (t *task) steps(steps []placement.Step) {
	old := make(map[string]placement.StepState, len(t.job.Steps))
	for _, s := range t.job.Steps {
		old[s.Name] = s.State
	}
	changed := len(steps) != len(t.job.Steps)
	for _, s := range steps {
		if old[s.Name] == s.State {
			continue
		}
		changed = true
		if s.State == placement.StepWaiting {
			continue
		}
		t.logf("job step", "step", s.Name, "state", s.State.String(), "detail", s.Detail)
		if s.State == placement.StepDone || s.State == placement.StepFailed {
			t.r.metrics.steps.WithLabelValues(s.State.String()).Inc()
		}
	}
	if changed || !slices.Equal(steps, t.job.Steps) {
		t.job.Steps = steps
		t.touch(changed)
	}
}

func (t *task) logf(msg string, args ...any) {
	t.r.log.Info(msg, append([]any{"job", t.job.ID.String()}, args...)...)
}

// stepReplicas takes one step of a job that changes replicas.
func (t *task) stepReplicas(ctx context.Context) {
	a := t.look(ctx, t.job, &t.mover)
	t.steps(a.Steps)
	switch a.Do {
	case placement.ActUndo:
		t.job.State, t.job.Error = placement.JobCancelling, a.Reason
		t.touch(true)
	case placement.ActEnd:
		t.finish(a.State, a.Reason)
	default:
		if !t.stateful {
			t.act(ctx, t.job, &t.mover, a)
		}
	}
}

// look decides the next step of a replica change from the present state of the shard.
func (t *task) look(ctx context.Context, j *placement.Job, mv *mover) placement.Action {
	look, cancel := context.WithTimeout(ctx, lookTimeout)
	defer cancel()
	w := placement.JobInput{Watch: mv.watch, Trouble: mv.trouble, Limits: t.r.limits, Ranks: ranksOf(t.r.cluster)}
	w.Refused, w.RefusedAt = mv.refused, mv.refusedAt
	now, err := t.r.cluster.Shard(look, j.Spec.Shard)
	w.Shard = now
	if err != nil {
		w.Shard, w.Why = nil, err.Error()
	}
	if at, ask := placement.AskDisk(j, w); ask {
		w.Disk = t.r.cluster.Disk(look, at, j.Spec.Shard)
	}
	if w.Shard != nil && j.State == placement.JobRunning {
		t.noteLostNodes(ctx, j, mv, &w)
	}
	w.Now = t.r.clock.Boot()
	a := placement.Next(j, w)
	if a.Do == placement.ActChange && j.Spec.Kind == placement.JobMove && j.State == placement.JobRunning && w.Shard != nil {
		w.SourceFault, w.SourceKeptAside = t.r.sourceFault(ctx, w.Shard, j.Spec.From)
		a = placement.Next(j, w)
	}
	mv.watch = mv.watch.See(a.At, w.Now)
	if w.Shard != nil {
		mv.refused = ""
	}
	if a.At.Phase != mv.phase {
		mv.phase, mv.trouble = a.At.Phase, ""
	}
	return a
}

// noteLostNodes adds to w which nodes of a replica change are down or removed, and which of its replicas are faulted.
func (t *task) noteLostNodes(ctx context.Context, j *placement.Job, mv *mover, w *placement.JobInput) {
	ctx, cancel := context.WithTimeout(ctx, lookTimeout)
	defer cancel()
	now := t.r.clock.Boot()
	drains, err := t.r.Drains.All(ctx, t.r.dir, now)
	w.TargetRemoved = err == nil && drains.Commissions[j.Spec.To] == placement.Removed
	if !mv.watch.Seen || now-mv.watch.Since < downCheckAfter {
		return
	}
	if now-mv.downAt >= downCheckEvery {
		mv.down, mv.downAt = t.r.downNodes(ctx), now
		mv.faults = t.r.faultsOf(ctx, w.Shard, mv.down)
	}
	w.TargetDown = mv.down[j.Spec.To]
	for _, r := range w.Shard.Desc.Replicas {
		if r.Store == j.Spec.To {
			w.TargetFault = mv.faults[r.Replica]
		}
		if r.Role != base.RoleLearner && (mv.down[r.Store] || mv.faults[r.Replica] != "") {
			w.VoterDown = r.Store
		}
	}
}

// sourceFault returns why the replica that a move removes has stopped, or "". A move asks before each change, because that replica may
// hold the only copy of some writes.
func (r *Runner) sourceFault(ctx context.Context, s *placement.ShardStatus, from base.StoreID) (reason string, keptAside bool) {
	cluster, ok := r.cluster.(faultCluster)
	replica, listed := s.Desc.ReplicaOn(from)
	if !ok || !listed || from == s.Leader {
		return "", false
	}
	ctx, cancel := context.WithTimeout(ctx, lookTimeout)
	defer cancel()
	if r.downNodes(ctx)[from] {
		return "", false
	}
	reason = cluster.Fault(ctx, s.Desc.Shard, replica)
	aside, ok := r.cluster.(asideCluster)
	return reason, ok && reason != "" && aside.KeptAside(ctx, s.Desc.Shard, replica)
}

// faultsOf returns why replicas have stopped. It asks the running nodes whose replicas do not respond to the shard's leader.
func (r *Runner) faultsOf(ctx context.Context, s *placement.ShardStatus, down map[base.StoreID]bool) map[base.ReplicaID]string {
	cluster, ok := r.cluster.(faultCluster)
	if !ok {
		return nil
	}
	faults := map[base.ReplicaID]string{}
	for _, replica := range s.Desc.Replicas {
		if p, _ := s.On(replica.Store); !p.Active && replica.Store != s.Leader && !down[replica.Store] {
			faults[replica.Replica] = cluster.Fault(ctx, s.Desc.Shard, replica)
		}
	}
	return faults
}

// act carries out a step. Its outcome proves nothing, except for a refusal that stands: the next look at the shard shows
// the effect.
func (t *task) act(ctx context.Context, j *placement.Job, mv *mover, a placement.Action) {
	if a.Do == placement.ActWait || t.r.clock.Boot() < mv.notBefore || !t.r.leadsAt(t.term) {
		return
	}
	var err error
	switch a.Do {
	case placement.ActChange:
		call, cancel := context.WithTimeout(ctx, changeTimeout)
		err = t.r.cluster.Change(call, j.Spec.Shard, a.ConfVer, a.Changes)
		cancel()
		if errors.Is(err, ErrRefused) {
			mv.refused, mv.refusedAt = err.Error(), a.ConfVer
		}
	case placement.ActTransfer:
		call, cancel := context.WithTimeout(ctx, transferTimeout)
		err = t.r.cluster.Transfer(call, j.Spec.Shard, a.To)
		cancel()
	}
	mv.trouble = ""
	if err == nil || ctx.Err() != nil {
		return
	}
	mv.notBefore = t.r.clock.Boot() + backoff
	mv.trouble = err.Error()
	t.logf("a job step failed", "shard", j.Spec.Shard.String(), "reason", mv.trouble)
}
