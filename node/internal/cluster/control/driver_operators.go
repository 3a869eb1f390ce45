package control

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
)

// start starts an operator in its own goroutine, because starting needs an RPC to the shard's leader.
func (w *leadership) start(f *runningOperator) {
	w.wg.Go(func() {
		run := w.transfer
		if f.Kind.Job() {
			run = w.createJob
		}
		switch err := run(f); {
		case w.ctx.Err() != nil:
		case err != nil:
			w.ended(f, "failed", status.Convert(err).Message())
		case !f.Kind.Job(): // an operator with a job ends when that job ends
			w.ended(f, "done", "")
		}
	})
}

// createJob records the job of an operator in the meta shard.
func (w *leadership) createJob(f *runningOperator) error {
	ctx, cancel := context.WithTimeout(w.ctx, startTimeout)
	defer cancel()
	spec, err := specOf(&f.Operator)
	if err != nil {
		return err
	}
	j, err := w.cfg.Jobs.Plan(ctx, spec, false)
	if err != nil {
		return err
	}
	token, ok := w.heldToken()
	if !ok || !w.leads() {
		return errLostLeadership
	}
	j.Started = uint64(w.cfg.Clock.Wall().UnixMilli())
	j.Updated = j.Started
	if err := w.cfg.Dir.CreateDriverJob(ctx, token, j); err != nil {
		// The job may have been recorded anyway. If so, the runner finds it, and the driver adopts it.
		return err
	}
	var early *placement.Job
	w.cfg.View.inTerm(w.term, func(st *driverState) {
		f.ID, f.step = uint64(j.ID), ""
		delete(st.starting, f)
		st.running[f.ID] = f
		st.planner.Started(&f.Operator)
		early = st.early[f.ID]
		delete(st.early, f.ID)
	})
	if early != nil {
		w.jobEnded(early)
	}
	w.metrics.started.WithLabelValues(f.Kind.String()).Inc()
	w.cfg.Logger.Info("operator started", "operator", f.ID, "what", f.Operator.String())
	w.cfg.Jobs.Search()
	return nil
}

// slowSync is the sync time of a target from which a transfer pauses writes for over a second. Balance is not worth that. A node does
// not count as slow while quorums need it, so the planner may choose such a target.
const slowSync = 250 * time.Millisecond

// transfer runs a leader transfer.
func (w *leadership) transfer(f *runningOperator) error {
	ctx, cancel := context.WithTimeout(w.ctx, leaderTimeout)
	defer cancel()
	if _, ok := w.heldToken(); !ok || !w.leads() {
		return errLostLeadership
	}
	w.metrics.started.WithLabelValues(f.Kind.String()).Inc()
	if took := w.cfg.SyncTime(f.To); f.Priority == plan.Balance && took >= slowSync {
		return fmt.Errorf("a sync takes %s on %s, so a transfer would pause writes for too long", took.Round(time.Millisecond), f.To)
	}
	if f.Shard == base.MetaShard {
		w.cfg.Logger.Info("the placement driver is transferring the leadership of the meta shard",
			"to", f.To.String(), "reason", f.Reason)
	}
	_, _, err := w.cfg.Shards.TransferLeader(ctx, f.Shard, f.To)
	return err
}

// ended handles the end of a leader transfer, or of an operator whose job could not be created.
func (w *leadership) ended(f *runningOperator, state, failed string) {
	w.cfg.View.inTerm(w.term, func(st *driverState) {
		st.end(f, failed, state, w.cfg.Clock.Boot())
		w.metrics.ended.WithLabelValues(f.Kind.String(), state).Inc()
		if failed != "" {
			w.cfg.Logger.Info("operator failed", "operator", f.ID, "what", f.Operator.String(), "reason", failed)
		}
	})
}

// jobEnded is called by the job runner for every job that ends on this node.
func (d *Driver) jobEnded(j *placement.Job) {
	if j.Spec.Origin != placement.OriginDriver {
		return
	}
	c := d.cfg.View
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.driverState == nil {
		return
	}
	now := d.cfg.Clock.Boot()
	f := c.running[uint64(j.ID)]
	if f == nil && len(c.starting) > 0 {
		c.early[uint64(j.ID)] = j // the job may belong to a starting operator
		return
	}
	if f == nil { // a job of an earlier driver
		ops := operatorsOf(j, now)
		if len(ops) == 0 {
			return
		}
		f = &runningOperator{Operator: ops[0]}
	}
	failed := ""
	if j.State != placement.JobDone {
		failed = cmp.Or(j.Error, "the job was cancelled")
	}
	c.end(f, failed, j.State.String(), now)
	d.metrics.ended.WithLabelValues(f.Kind.String(), j.State.String()).Inc()
	d.Poke()
}

// cancelOverdue cancels the jobs of operators that are past their deadline or block an urgent split. A cancelled job leaves its shard in
// a valid configuration. The runner notices the cancellation at its next look at the record.
func (w *leadership) cancelOverdue(now time.Duration) {
	token, ok := w.heldToken()
	if !ok {
		return
	}
	policy := w.cfg.Policy.Cached()
	cfg := policy.PlanConfig()
	var overdue []*runningOperator
	w.cfg.View.inTerm(w.term, func(st *driverState) {
		for _, f := range st.running {
			switch {
			case !f.Kind.Job() || f.cancelled != "":
				continue
			case f.Deadline > 0 && now > f.Deadline:
				f.cancelled = "the operator timed out"
			case st.planner != nil && st.planner.BlocksSplit(w.cfg.View.view, cfg, &f.Operator):
				f.cancelled = "the shard must split first"
			default:
				continue
			}
			overdue = append(overdue, f)
		}
	})
	for _, f := range overdue {
		id := placement.JobID(f.ID)
		ctx, cancel := context.WithTimeout(w.ctx, metaTimeout)
		err := w.cfg.Dir.CancelDriverJob(ctx, token, id)
		if err != nil && !errors.Is(err, placement.ErrEnded) {
			w.cfg.Logger.Warn("cannot cancel an operator", "job", id.String(), "err", err)
			w.cfg.View.inTerm(w.term, func(*driverState) { f.cancelled = "" }) // retry in the next round
		}
		cancel()
	}
}

// findEndedJobs finds the jobs that have ended without a call of jobEnded. That happens, for example, if another runner
// briefly owned the job.
func (w *leadership) findEndedJobs(now time.Duration) {
	live := make(map[placement.JobID]bool)
	for _, j := range w.cfg.Jobs.All() {
		live[j.ID] = true
	}
	var lost []placement.JobID
	w.cfg.View.inTerm(w.term, func(st *driverState) {
		for id, f := range st.running {
			if f.Kind.Job() && !live[placement.JobID(id)] && now-f.Created > lostAfter {
				lost = append(lost, placement.JobID(id))
			}
		}
	})
	for _, id := range lost {
		ctx, cancel := context.WithTimeout(w.ctx, metaTimeout)
		j, err := w.cfg.Dir.Job(ctx, id)
		cancel()
		switch {
		case errors.Is(err, placement.ErrNotFound):
			j = &placement.Job{ID: id, Spec: placement.JobSpec{Origin: placement.OriginDriver}, State: placement.JobFailed,
				Error: "the job's record no longer exists"}
		case err != nil || !j.State.Ended():
			continue
		}
		w.jobEnded(j)
	}
}

// jobKinds has the kind of job that carries out each kind of operator. A leader transfer needs no job.
var jobKinds = map[plan.OpKind]placement.JobKind{
	plan.OpMove: placement.JobMove, plan.OpAdd: placement.JobAddReplica, plan.OpRemove: placement.JobRemoveReplica,
	plan.OpPromote: placement.JobPromote, plan.OpSplit: placement.JobSplit, plan.OpMerge: placement.JobMerge,
}

// specOf returns the specification of the job that carries out an operator.
func specOf(op *plan.Operator) (s placement.JobSpec, err error) {
	s = placement.JobSpec{
		Kind: jobKinds[op.Kind], Shard: op.Shard, From: op.From, To: op.To, Learner: op.Learner, Origin: placement.OriginDriver,
		Reason: op.Maker + ": " + op.Reason,
	}
	switch op.Kind {
	case plan.OpSplit:
		for _, k := range op.Keys {
			s.Keys = append(s.Keys, []byte(k))
		}
		if len(s.Keys) == 0 {
			s.Parts = uint32(op.Parts)
		}
		if s.By, err = placement.ParseSplitBy(op.By); err != nil {
			return s, err
		}
	case plan.OpMerge:
		s.Right = op.Other
	}
	return s, placement.CheckSpec(s)
}

// operatorsOf returns the operators that represent the work of a job to the planner.
func operatorsOf(j *placement.Job, now time.Duration) []plan.Operator {
	s := &j.Spec
	op := plan.Operator{
		ID: uint64(j.ID), Shard: s.Shard, From: s.From, To: s.To, Replica: j.Replica, Learner: s.Learner,
		Maker: s.Origin.String(), Reason: s.Reason, Created: now, Deadline: now + adoptedTimeout,
	}
	why := s.Kind.String()
	if s.Asker != "" {
		op.Reason = "asked for by " + s.Asker
		why += " " + op.Reason
	}
	for _, st := range j.Steps {
		op.Bytes = max(op.Bytes, st.Bytes)
	}
	var out []plan.Operator
	for _, m := range j.Moves {
		from := placement.MoveJob(j, &m).Spec.From
		out = append(out, plan.Operator{
			ID: uint64(j.ID), Kind: plan.OpMove, Shard: m.Shard, From: from, To: m.To, Replica: m.Replica,
			Learner: m.Learner, Maker: op.Maker, Reason: why, Created: now, Deadline: op.Deadline,
		})
	}
	for opKind, jobKind := range jobKinds {
		if jobKind == s.Kind && (s.Kind != placement.JobSplit || s.Shard != 0) { // a split at keys may name no shard
			op.Kind, op.Other = opKind, s.Right
			return append(out, op)
		}
	}
	return out // a drain or a scatter counts only with its moves
}
