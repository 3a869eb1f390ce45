package jobs

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/placement"
)

// A merge job has two phases. Align: for a person, the job moves the replicas of the right shard to the nodes of the left
// one, or the other way round if only that keeps the spread. The driver aligns the shards before it starts a merge.
// Attempt: the job makes one attempt after the other, each
// under an id of its own, until one is committed or none can be. The merge is done when the range of the left shard
// contains the start of the right one.
//
// After a crash or a change of the leader, the log of the left shard decides the attempt in flight. The next runner looks
// at the shards and begins from there.

const (
	// mergeAttempts is how many attempts a job makes that the shards turn down.
	mergeAttempts = 5
	mergeTimeout  = 2 * time.Minute
)

// mergeTask is a running merge.
type mergeTask struct {
	*drainTask // for the moves that align the replicas
	attempt    *merging
	attempts   int
	since      time.Duration // Boot time of the first look
	pause      time.Duration // Boot time before which no attempt is made
	trouble    string
}

// merging is a running attempt. It has a goroutine of its own.
type merging struct {
	cancel context.CancelFunc
	phase  atomic.Pointer[string]
	result chan error // capacity 1
}

// planMerge checks a merge, and finds the right neighbour if it is not named.
func (r *Runner) planMerge(ctx context.Context, s placement.JobSpec) (*placement.Job, error) {
	left, err := r.cluster.Shard(ctx, s.Shard)
	if err != nil {
		return nil, err
	}
	if s.Shard == base.MetaShard || bytes.Equal(left.Desc.End, base.UserEnd()) {
		return nil, Refusal("shardctl shards list shows the shards in order", "%s has no right neighbour to merge with",
			s.Shard)
	}
	if s.Right == 0 {
		d, err := r.cluster.Find(ctx, left.Desc.End)
		if err != nil {
			return nil, err
		}
		s.Right = d.Shard
	}
	right, err := r.cluster.Shard(ctx, s.Right)
	if err != nil {
		return nil, err
	}
	if !bytes.Equal(left.Desc.End, right.Desc.Start) {
		return nil, Refusal("shardctl shards list shows the shards in order", "%s does not begin where %s ends", s.Right,
			s.Shard)
	}
	j := &placement.Job{Spec: s, State: placement.JobRunning, Version: left.Desc.Epoch.Version, Cursor: right.Desc.Start}
	apart := len(storesWithout(right.Desc, left.Desc))
	switch {
	case len(left.Desc.Replicas) != len(right.Desc.Replicas):
		return nil, Refusal("add or remove replicas until both shards have the same number",
			"%s has %d replicas and %s has %d", s.Shard, len(left.Desc.Replicas), s.Right, len(right.Desc.Replicas))
	case apart > 0 && s.Origin == placement.OriginDriver:
		return nil, Refusal("", "the replicas of %s and %s are not on the same nodes", s.Shard, s.Right)
	}
	j.Total = uint64(apart)
	j.Steps = mergeSteps(j, "", "", placement.StepWaiting)
	return j, nil
}

// storesWithout returns the stores that have a replica of d, but none of other.
func storesWithout(d, other *base.Descriptor) []base.StoreID {
	return slices.DeleteFunc(base.StoresOf(d), func(s base.StoreID) bool {
		_, shared := other.ReplicaOn(s)
		return shared
	})
}

// alignment returns a move that brings two shards closer to the same nodes, and whether that move keeps the fit of its shard.
func alignment(left, right *base.Descriptor, fits func(d *base.Descriptor, from, to base.StoreID) bool) (placement.Move, bool) {
	fallback := placement.Move{Shard: right.Shard, State: placement.JobRunning}
	for _, pair := range [][2]*base.Descriptor{{right, left}, {left, right}} {
		mover, stays := pair[0], pair[1]
		for _, from := range slices.Backward(storesWithout(mover, stays)) {
			for _, to := range slices.Backward(storesWithout(stays, mover)) {
				m := placement.Move{Shard: mover.Shard, From: from, To: to, State: placement.JobRunning}
				if fits(mover, from, to) {
					return m, true
				}
				if fallback.To == 0 {
					fallback = m
				}
			}
		}
	}
	return fallback, false
}

// stop ends a running attempt and waits for it.
func (t *mergeTask) stop() {
	if t.attempt != nil {
		t.attempt.cancel()
		<-t.attempt.result
		t.attempt = nil
	}
}

// step looks at the attempt, else at the shards.
func (t *mergeTask) step(ctx context.Context) {
	now := t.r.clock.Boot()
	t.since = cmp.Or(t.since, now)
	if len(t.job.Moves) > 0 {
		t.align(ctx)
		return
	}
	if a := t.attempt; a != nil {
		select {
		case err := <-a.result:
			a.cancel()
			t.attempt = nil
			t.attemptEnded(err)
		default:
			if t.job.State == placement.JobCancelling {
				a.cancel() // it has the left shard's log decide against the merge, and says what came of it
			}
			t.steps(mergeSteps(t.job, *a.phase.Load(), "", placement.StepRunning))
		}
		return
	}
	look, cancel := context.WithTimeout(ctx, lookTimeout)
	left, err := t.r.cluster.Shard(look, t.job.Spec.Shard)
	cancel()
	switch {
	case err == nil && left.Desc.Epoch.Version > t.job.Version && left.Desc.Contains(t.job.Cursor):
		t.steps(mergeSteps(t.job, "", "", placement.StepDone))
		t.finish(placement.JobDone, "")
	case t.job.State == placement.JobCancelling:
		t.steps(mergeSteps(t.job, "", "", placement.StepSkipped))
		t.finish(placement.JobCancelled, t.job.Error)
	case err != nil:
		t.stuck(err)
	case now >= t.pause && t.r.leadsAt(t.term):
		t.begin(ctx, left.Desc)
	}
}

// begin starts the next attempt, or the next move that aligns the shards.
func (t *mergeTask) begin(ctx context.Context, left *base.Descriptor) {
	look, cancel := context.WithTimeout(ctx, lookTimeout)
	defer cancel()
	right, err := t.r.cluster.Shard(look, t.job.Spec.Right)
	if err != nil {
		t.stuck(err)
		return
	}
	if apart := len(storesWithout(right.Desc, left)); apart > 0 {
		nodes, err := t.r.cluster.Nodes(look)
		if err != nil {
			t.stuck(err)
			return
		}
		t.job.Done = t.job.Total - min(uint64(apart), t.job.Total)
		// If no move fits, the shards have different rules. A person may merge them all the same.
		move, fits := alignment(left, right.Desc, t.r.cluster.Fits())
		if !fits && t.job.Spec.Origin == placement.OriginDriver {
			t.fail("the replicas of the two shards are no longer on the same nodes")
			return
		}
		t.drainTask.begin(look, move, nodes)
		if why, coolingDown := t.postponed[move.Shard]; coolingDown {
			t.fail("the replicas of the two shards cannot be moved to the same nodes: " + why.why)
		}
		return
	}
	t.job.Done = t.job.Total
	call, stop := context.WithCancel(ctx)
	a := &merging{cancel: stop, result: make(chan error, 1)}
	first := ""
	a.phase.Store(&first)
	t.attempt = a
	t.attempts++
	spec := t.job.Spec
	go func() {
		a.result <- t.r.cluster.Merge(call, spec.Shard, spec.Right, func(phase string) { a.phase.Store(&phase) })
	}()
}

// align steps the move that brings the shards together.
func (t *mergeTask) align(ctx context.Context) {
	mover := t.job.Moves[0].Shard
	if t.stepMoves(ctx) {
		if why, coolingDown := t.postponed[mover]; coolingDown && t.job.State == placement.JobRunning {
			t.fail("the replicas of the two shards could not be moved to the same nodes: " + why.why)
			return
		}
		t.since = t.r.clock.Boot()
	}
	detail := ""
	for i := range t.job.Moves {
		detail = moveText(&t.job.Moves[i])
	}
	t.steps(mergeSteps(t.job, mergeAlign, detail, placement.StepRunning))
}

// mergeAlign is the phase before an attempt.
const mergeAlign = "align"

func moveText(m *placement.Move) string {
	for _, s := range m.Steps {
		if s.State == placement.StepRunning {
			return fmt.Sprintf("%s to %s: %s", m.Shard, m.To, s.Name)
		}
	}
	return fmt.Sprintf("%s to %s", m.Shard, m.To)
}

// attemptEnded handles the result of an attempt. The next look at the shards shows whether they are merged.
func (t *mergeTask) attemptEnded(err error) {
	if err == nil {
		return
	}
	t.trouble = err.Error()
	t.pause = t.r.clock.Boot() + ctxutil.Backoff{First: backoff, Most: 8 * backoff}.At(t.attempts-1)
	t.logf("a merge attempt failed", "reason", t.trouble)
	switch {
	case errors.Is(err, ErrRefused), errors.Is(err, ErrAborted) && t.attempts >= mergeAttempts:
		t.fail(t.trouble)
	default:
		t.stuck(err)
	}
}

// stuck fails the job if it has come no further for long.
func (t *mergeTask) stuck(err error) {
	t.trouble = err.Error()
	if stuck := t.r.clock.Boot() - t.since; stuck >= mergeTimeout {
		t.fail(fmt.Sprintf("no progress for %s: %s", stuck.Round(time.Second), t.trouble))
		return
	}
	t.steps(mergeSteps(t.job, "", t.trouble, placement.StepRunning))
}

func (t *mergeTask) fail(why string) {
	t.steps(mergeSteps(t.job, "", "", placement.StepFailed))
	t.finish(placement.JobFailed, why)
}

// mergeSteps draws a merge as lines.
func mergeSteps(j *placement.Job, phase, detail string, state placement.StepState) []placement.Step {
	var out []placement.Step
	if j.Total > 0 {
		s := placement.Step{Name: "align replicas", State: state, Detail: detail, Done: j.Done, Total: j.Total}
		if j.Done == j.Total && state != placement.StepWaiting {
			s.State, s.Detail = placement.StepDone, ""
		}
		out = append(out, s)
	}
	s := placement.Step{Name: fmt.Sprintf("merge %s into %s", j.Spec.Right, j.Spec.Shard), State: state, Detail: detail}
	switch {
	case phase == mergeAlign:
		s.State, s.Detail = placement.StepWaiting, ""
	case phase != "":
		s.Detail = phase
	}
	return append(out, s)
}
