package jobs

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
)

// With given keys, a split job looks up each key. A key at which a shard begins is done. The keys in one shard go to its
// leader as one command. Without keys, the leader chooses them. The command then names the epoch at which the job began,
// so only one of its repetitions can succeed, and a higher version of the range shows that one has.
//
// Crash or a lost response: the next look sees the shards as they are.

const (
	// splitAtOnce is how many keys one command contains.
	splitAtOnce = 64
	// splitStallTimeout is how long a split may make no progress.
	splitStallTimeout = 2 * time.Minute
	splitTimeout      = 30 * time.Second
	// splitScanRate extends splitTimeout if the leader chooses the keys, because it may have to scan the shard. It is half of the
	// bytes per second to which the engine limits that scan.
	splitScanRate = 32 << 20
)

// splitTask is a running split.
type splitTask struct {
	*task
	since     time.Duration // Boot time of the last progress, or of the first look
	notBefore time.Duration // Boot time before which nothing is tried again
	trouble   string
}

// planSplit checks a split against the shard as it is.
func (r *Runner) planSplit(ctx context.Context, s placement.JobSpec) (*placement.Job, error) {
	j := &placement.Job{Spec: s, State: placement.JobRunning, Total: uint64(len(s.Keys))}
	if s.Shard == 0 {
		for _, k := range s.Keys {
			if bytes.Compare(k, base.UserStart()) <= 0 || bytes.Compare(k, base.UserEnd()) >= 0 {
				return nil, Refusal("split only at user keys", "key %s lies outside the user key space", base.KeyText(k))
			}
		}
		j.Steps = splitSteps(j, placement.StepWaiting, "")
		return j, nil
	}
	now, err := r.cluster.Shard(ctx, s.Shard)
	if err != nil {
		return nil, err
	}
	if s.Shard == base.MetaShard {
		return nil, Refusal("", "%s holds the cluster's metadata and is never split", s.Shard)
	}
	for _, k := range s.Keys {
		switch {
		case bytes.Equal(k, now.Desc.Start):
			return nil, Refusal("", "%s begins at key %s already", s.Shard, base.KeyText(k))
		case !now.Desc.Contains(k):
			return nil, Refusal("leave the shard out, or find it with shardctl shards locate KEY", "%s does not hold key %s", s.Shard,
				base.KeyText(k))
		}
	}
	j.Version = now.Desc.Epoch.Version
	if len(s.Keys) == 0 {
		j.Total = 1
	}
	j.Steps = splitSteps(j, placement.StepWaiting, "")
	return j, nil
}

// Refusal says why a job cannot be started, and what to do about it.
func Refusal(remedy, format string, args ...any) error {
	return &placement.RefusedError{Reason: fmt.Sprintf(format, args...), Remedy: remedy}
}

// step does the next piece of the split.
func (s *splitTask) step(ctx context.Context) {
	now := s.r.clock.Boot()
	s.since = cmp.Or(s.since, now)
	switch {
	case s.job.State == placement.JobCancelling:
		s.steps(splitSteps(s.job, placement.StepSkipped, ""))
		s.finish(placement.JobCancelled, s.job.Error)
		return
	case now < s.notBefore || !s.r.leadsAt(s.term):
		return
	}
	before := s.job.Done
	refused, err := s.advance(ctx)
	switch {
	case s.job.Done >= s.job.Total:
		s.steps(splitSteps(s.job, placement.StepDone, ""))
		s.finish(placement.JobDone, "")
	case s.job.Done > before:
		s.since, s.trouble = s.r.clock.Boot(), ""
		s.steps(splitSteps(s.job, placement.StepRunning, ""))
		s.touch(true)
	case refused:
		s.steps(splitSteps(s.job, placement.StepFailed, ""))
		s.finish(placement.JobFailed, err.Error())
	case err != nil && ctx.Err() == nil:
		s.notBefore = s.r.clock.Boot() + backoff
		if text := err.Error(); text != s.trouble {
			s.trouble = text
			s.logf("a split attempt failed", "reason", text)
		}
		if stuck := s.r.clock.Boot() - s.since; stuck >= splitStallTimeout {
			s.steps(splitSteps(s.job, placement.StepFailed, ""))
			s.finish(placement.JobFailed, fmt.Sprintf("no progress for %s: %s: fix the cause and split again",
				stuck.Round(time.Second), s.trouble))
			return
		}
		s.steps(splitSteps(s.job, placement.StepRunning, s.trouble))
	}
}

// advance sends one command, or finds that it is done. refused: the shard has turned it down for good.
func (s *splitTask) advance(parent context.Context) (refused bool, err error) {
	ctx, cancel := context.WithTimeout(parent, splitTimeout)
	defer cancel()
	spec := &s.job.Spec
	if len(spec.Keys) == 0 {
		now, err := s.r.cluster.Shard(ctx, spec.Shard)
		if err != nil {
			return errors.Is(err, placement.ErrNotFound), err
		}
		if now.Desc.Epoch.Version != s.job.Version {
			s.job.Done = s.job.Total
			return false, nil
		}
		ctx, cancel := context.WithTimeout(parent, splitTimeout+time.Duration(now.Bytes()/splitScanRate)*time.Second)
		defer cancel()
		err = s.r.cluster.Split(ctx, SplitCommand{Desc: now.Desc, By: spec.By, Parts: spec.Parts, Bytes: now.Bytes()})
		if err == nil {
			s.job.Done = s.job.Total
		}
		return s.final(ctx, now.Desc, err), err
	}
	keys := spec.Keys[min(s.job.Done, uint64(len(spec.Keys))):]
	if len(keys) == 0 {
		return false, nil
	}
	d, err := s.r.cluster.Find(ctx, keys[0])
	if err != nil {
		return false, err
	}
	now, err := s.r.cluster.Shard(ctx, d.Shard)
	if err != nil {
		return false, err
	}
	if bytes.Equal(now.Desc.Start, keys[0]) {
		s.job.Done++
		return false, nil
	}
	n := 0
	for n < min(len(keys), splitAtOnce) && now.Desc.Contains(keys[n]) {
		n++
	}
	if n == 0 {
		return false, fmt.Errorf("the shard index is out of date: %s no longer holds key %s", d.Shard, base.KeyText(keys[0]))
	}
	err = s.r.cluster.Split(ctx, SplitCommand{Desc: now.Desc, Keys: keys[:n]})
	if err == nil {
		s.job.Done += uint64(n)
	}
	return s.final(ctx, now.Desc, err), err
}

// final reports whether a refusal stands, because the shard has not changed since.
func (s *splitTask) final(ctx context.Context, asked *base.Descriptor, err error) bool {
	if !errors.Is(err, ErrRefused) && !errors.Is(err, placement.ErrInvalid) {
		return false
	}
	now, nerr := s.r.cluster.Shard(ctx, asked.Shard)
	return nerr == nil && now.Desc.Epoch == asked.Epoch
}

// splitSteps shows a split as one step.
func splitSteps(j *placement.Job, state placement.StepState, detail string) []placement.Step {
	name := "split"
	switch s := &j.Spec; {
	case len(s.Keys) == 1:
		name = "split at 1 key"
	case len(s.Keys) > 1:
		name = fmt.Sprintf("split at %d keys", len(s.Keys))
	case s.Parts > 0:
		name = fmt.Sprintf("split into up to %d parts of about the same %s", s.Parts, s.By)
	default:
		name = "split by " + s.By.String()
	}
	return []placement.Step{{Name: name, State: state, Detail: detail, Done: j.Done, Total: j.Total}}
}
