package placement

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Jobs are records in the meta shard. A job and its locks change in one write, so two jobs never change the replicas
// of one shard, and a node is never drained twice. Each save is conditional on the version of the record. If two nodes
// believe that they run a job, only one of them can continue.

// EndedJobs is how many ended jobs are kept.
const EndedJobs = 1000

// BusyError means that another job already works on the shard or node.
type BusyError struct {
	What string // s12 or n4
	Job  JobID
}

func (e *BusyError) Error() string {
	return fmt.Sprintf("%s is busy with job %s: wait for it (shardctl jobs watch %s) or cancel it "+
		"(shardctl jobs cancel %s)", e.What, e.Job, e.Job, e.Job)
}

type lock struct {
	key  []byte
	what string
}

// locks returns the locks that the job holds in its present state.
func (j *Job) locks() []lock {
	if j.State.Ended() {
		return nil
	}
	shard := func(id base.ShardID) lock { return lock{shardLock(id), id.String()} }
	switch j.Spec.Kind {
	case JobVerify:
		return nil
	case JobDrain, JobDecommission:
		return append([]lock{{nodeLock(j.Spec.From), j.Spec.From.String()}}, moveLocks(j)...)
	case JobMerge:
		return []lock{shard(j.Spec.Shard), shard(j.Spec.Right)}
	case JobScatter:
		return moveLocks(j)
	}
	if j.Spec.Shard == 0 { // a split at keys takes no lock: a shard that has changed refuses it, and the job tries again
		return nil
	}
	return []lock{shard(j.Spec.Shard)}
}

// moveLocks returns the locks of the shards that the job is moving.
func moveLocks(j *Job) (out []lock) {
	for _, m := range j.Moves {
		out = append(out, lock{shardLock(m.Shard), m.Shard.String()})
	}
	return out
}

// CreateJob gives the job an id and records it with its locks. In the same write, a drain or a decommission marks its
// node. *BusyError means that another job holds a lock. ErrInvalid means that the job is not valid, or that the node
// to decommission was removed. After any other error the job may or may not have been recorded.
func (d *Directory) CreateJob(ctx context.Context, j *Job) error { return d.createJob(ctx, j, nil) }

// createJob records a job. If f is not nil, it does so only while the token f is valid.
func (d *Directory) createJob(ctx context.Context, j *Job, f *DriverToken) error {
	id, err := d.AllocIDs(ctx, JobIDs, 1)
	if err != nil {
		return fmt.Errorf("create job: %w", err)
	}
	j.ID, j.Rev = JobID(id), 1
	if err := j.validate(); err != nil {
		return fmt.Errorf("create job: %w: %w", err, ErrInvalid)
	}
	return d.retry(ctx, "create job", func() ([]wire.Sub, error) {
		steps, err := d.checkToken(ctx, f)
		if err != nil {
			return nil, err
		}
		take, err := d.takeLocks(ctx, j, nil)
		if err != nil {
			return nil, err
		}
		steps = append(append(steps, checkVersion(jobKey(j.ID), 0)), take...)
		steps = append(steps, wire.Sub{Code: wire.OpPut, Key: jobKey(j.ID), Value: j.appendTo(nil)})
		if j.Spec.Kind == JobDrain {
			mode := DrainLeaders
			if j.Spec.Replicas {
				mode = DrainReplicas
			}
			steps = append(steps, drainSub(j.Spec.From, mode))
		}
		if j.Spec.Kind == JobDecommission {
			mark, err := d.commissionSteps(ctx, j.Spec.From, Decommissioning)
			if err != nil {
				return nil, err
			}
			steps = append(mark, steps...)
		}
		return steps, nil
	})
}

// Busy returns *BusyError if the job could not be created now because another job runs.
func (d *Directory) Busy(ctx context.Context, j *Job) error {
	_, err := d.takeLocks(ctx, j, nil)
	return err
}

// takeLocks returns the steps that take those locks of j that old does not hold.
func (d *Directory) takeLocks(ctx context.Context, j, old *Job) ([]wire.Sub, error) {
	var checks, puts []wire.Sub
	for _, l := range j.locks() {
		if old != nil && slices.ContainsFunc(old.locks(), func(o lock) bool { return bytes.Equal(o.key, l.key) }) {
			continue
		}
		other, ver, err := d.number(ctx, "lock of "+l.what, l.key)
		if err != nil {
			return nil, err
		}
		if ver != 0 {
			return nil, &BusyError{What: l.what, Job: JobID(other)}
		}
		checks = append(checks, checkVersion(l.key, 0))
		puts = append(puts, wire.Sub{Code: wire.OpPut, Key: l.key, Value: appendNumber(nil, uint64(j.ID))})
	}
	return append(checks, puts...), nil
}

// PutJob saves a running job and raises its Rev. It takes and releases locks as the Moves require. A job that has
// ended releases all locks and goes into the history. ErrStale means that the saved job has changed or ended since j
// was read, or has a later Owner. *BusyError means that the shard of a new move is locked. After any other error the job
// may or may not have been saved, and the call can be repeated.
func (d *Directory) PutJob(ctx context.Context, j *Job) error {
	if err := j.validate(); err != nil {
		return fmt.Errorf("save job: %w: %w", err, ErrInvalid)
	}
	next := *j
	next.Rev++
	value := next.appendTo(nil)
	err := d.retry(ctx, "save job "+j.ID.String(), func() ([]wire.Sub, error) {
		v, ver, err := d.kv.Get(ctx, jobKey(j.ID))
		if err != nil {
			return nil, err
		}
		if ver == 0 {
			return nil, d.alreadyEnded(ctx, j.ID, value)
		}
		if bytes.Equal(v, value) {
			return nil, nil // an earlier attempt has succeeded, and its response was lost
		}
		old, err := decodeJob(v)
		if err != nil {
			return nil, err
		}
		if old.Rev != j.Rev {
			return nil, fmt.Errorf("the update is based on revision %d, but revision %d is stored: %w", j.Rev, old.Rev, ErrStale)
		}
		if old.Owner > j.Owner {
			return nil, fmt.Errorf("this node has term %d, but the meta leader of term %d runs the job: %w", j.Owner, old.Owner, ErrStale)
		}
		steps, err := d.takeLocks(ctx, &next, old)
		if err != nil {
			return nil, err
		}
		steps = append([]wire.Sub{checkVersion(jobKey(j.ID), ver)}, steps...)
		for _, l := range old.locks() {
			if !slices.ContainsFunc(next.locks(), func(n lock) bool { return bytes.Equal(n.key, l.key) }) {
				steps = append(steps, wire.Sub{Code: wire.OpDelete, Key: l.key})
			}
		}
		if !next.State.Ended() {
			return append(steps, wire.Sub{Code: wire.OpPut, Key: jobKey(j.ID), Value: value}), nil
		}
		if next.Spec.Kind == JobDecommission && next.State == JobDone {
			// The node must still be leaving. A person may have removed it, or taken it back, since the job looked.
			mark, err := d.commissionSteps(ctx, next.Spec.From, Decommissioned)
			if err != nil {
				return nil, err
			}
			steps = append(mark, steps...)
		}
		return append(steps,
			wire.Sub{Code: wire.OpDelete, Key: jobKey(j.ID)},
			wire.Sub{Code: wire.OpPut, Key: endedKey(j.ID), Value: value}), nil
	})
	if err == nil {
		j.Rev = next.Rev
	}
	return err
}

// alreadyEnded returns nil if the history holds exactly this record, else ErrStale.
func (d *Directory) alreadyEnded(ctx context.Context, id JobID, value []byte) error {
	v, ver, err := d.kv.Get(ctx, endedKey(id))
	switch {
	case err != nil:
		return err
	case ver != 0 && bytes.Equal(v, value):
		return nil
	}
	return fmt.Errorf("the job has already ended: %w", ErrStale)
}

// Job returns a running or ended job. ErrNotFound means that there is none, or that it ended too long ago.
func (d *Directory) Job(ctx context.Context, id JobID) (*Job, error) {
	// A job may end between the two reads, but it never starts again.
	for _, key := range [][]byte{jobKey(id), endedKey(id)} {
		if j, ver, err := readRecord(ctx, d.kv, "job "+id.String(), key, decodeJob); err != nil || ver != 0 {
			return j, err
		}
	}
	return nil, fmt.Errorf("job %s: %w", id, ErrNotFound)
}

// RunningJobs returns all jobs that have not ended, oldest first.
func (d *Directory) RunningJobs(ctx context.Context) ([]*Job, error) {
	return d.scanJobs(ctx, tagJob, 0, false)
}

// Jobs returns up to limit jobs, the newest first. With running it returns only those that have not ended.
func (d *Directory) Jobs(ctx context.Context, running bool, limit int) ([]*Job, error) {
	out, err := d.scanJobs(ctx, tagJob, limit, true)
	if err != nil || running {
		return out, err
	}
	// The running jobs were read first. A job that ended between the two reads is in both lists, and none is missing.
	ended, err := d.scanJobs(ctx, tagEnded, limit, true)
	if err != nil {
		return nil, err
	}
	out = append(ended, out...)
	slices.SortStableFunc(out, func(a, b *Job) int { return cmp.Compare(b.ID, a.ID) })
	out = slices.CompactFunc(out, func(a, b *Job) bool { return a.ID == b.ID })
	return out[:min(len(out), limit)], nil
}

func (d *Directory) scanJobs(ctx context.Context, tag byte, limit int, reverse bool) ([]*Job, error) {
	lo, hi := tagSpan(tag)
	rows, err := d.kv.Scan(ctx, lo, hi, limit, reverse)
	if err != nil {
		return nil, fmt.Errorf("read jobs: %w", err)
	}
	return decodeRows(rows, decodeJob)
}

// ErrEnded refuses to cancel a job that has ended otherwise.
var ErrEnded = errors.New("job has ended")

// CancelJob asks a running job to stop at its next safe point, and returns its present record. Repeating it changes
// nothing. ErrNotFound means that there is no such job, ErrEnded that it is done or has failed.
func (d *Directory) CancelJob(ctx context.Context, id JobID) (*Job, error) {
	var out *Job
	err := d.retry(ctx, "cancel job "+id.String(), func() ([]wire.Sub, error) {
		v, ver, err := d.kv.Get(ctx, jobKey(id))
		if err != nil {
			return nil, err
		}
		if ver == 0 {
			if out, err = d.Job(ctx, id); err == nil && out.State != JobCancelled {
				err = fmt.Errorf("the job is already %s: %w", out.State, ErrEnded)
			}
			return nil, err
		}
		if out, err = decodeJob(v); err != nil || out.State == JobCancelling {
			return nil, err
		}
		out.State = JobCancelling
		out.Rev++
		return replace(jobKey(id), ver, out.appendTo(nil)), nil
	})
	if err != nil {
		return nil, err
	}
	return out, nil
}

// TrimJobs removes all but the newest keep ended jobs.
func (d *Directory) TrimJobs(ctx context.Context, keep int) error {
	lo, hi := tagSpan(tagEnded)
	rows, err := d.kv.Scan(ctx, lo, hi, 0, true)
	if err != nil {
		return fmt.Errorf("read jobs: %w", err)
	}
	for len(rows) > keep {
		some := rows[keep:min(len(rows), keep+256)]
		steps := make([]wire.Sub, 0, len(some))
		for _, r := range some {
			steps = append(steps, wire.Sub{Code: wire.OpDelete, Key: r.Key})
		}
		if err := d.kv.Apply(ctx, steps); err != nil {
			return fmt.Errorf("remove old jobs: %w", err)
		}
		rows = slices.Delete(rows, keep, keep+len(some))
	}
	return nil
}
