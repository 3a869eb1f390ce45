package admin

import (
	"context"
	"fmt"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

// Kinds of jobs, as JobSpec.Kind names them.
const (
	KindMove          = "move"
	KindAddReplica    = "add-replica"
	KindRemoveReplica = "remove-replica"
	KindPromote       = "promote"
	KindDrain         = "drain"
	KindVerify        = "verify"
	KindSplit         = "split"
	KindMerge         = "merge"
	KindScatter       = "scatter"
	KindDecommission  = "decommission"
)

// States of a job.
const (
	JobRunning    = "running"
	JobDone       = "done"
	JobFailed     = "failed"
	JobCancelling = "cancelling"
	JobCancelled  = "cancelled"
)

// Ended reports whether a job has come to its end, whichever.
func Ended(j *sharddv1.Job) bool {
	switch j.GetState() {
	case JobDone, JobFailed, JobCancelled:
		return true
	}
	return false
}

// StartJob begins long work, or with dryRun only returns the plan (a job without an id). The job goes on whoever
// watches.
//
// Unlike the other calls it is not repeated at the next endpoint once a node has been given it: it might begin twice.
// If no answer comes back the error says that the job may have been started; ListJobs tells.
func (c *Client) StartJob(ctx context.Context, spec *sharddv1.JobSpec, dryRun bool) (*sharddv1.Job, error) {
	name := "start job " + spec.GetKind()
	req := &sharddv1.StartJobRequest{Spec: spec, DryRun: dryRun}
	if dryRun {
		resp, err := ask(ctx, c, name, quick, sharddv1.AdminServiceClient.StartJob, req)
		return resp.GetJob(), err
	}
	resp, err := askOnce(ctx, c, name, sharddv1.AdminServiceClient.StartJob, req)
	return resp.GetJob(), err
}

// ListJobs returns at most limit jobs (0: 100), newest first; with running only those that have not ended.
func (c *Client) ListJobs(ctx context.Context, running bool, limit uint32) ([]*sharddv1.Job, error) {
	req := &sharddv1.ListJobsRequest{Running: running, Limit: limit}
	resp, err := ask(ctx, c, "list jobs", quick, sharddv1.AdminServiceClient.ListJobs, req)
	return resp.GetJobs(), err
}

// GetJob returns one job with its steps as they stand.
func (c *Client) GetJob(ctx context.Context, id uint64) (*sharddv1.Job, error) {
	resp, err := ask(ctx, c, fmt.Sprintf("get job j%d", id), quick, sharddv1.AdminServiceClient.GetJob,
		&sharddv1.GetJobRequest{JobId: id})
	return resp.GetJob(), err
}

// CancelJob asks a running job to stop at its next safe point; it returns the job as it stands then.
func (c *Client) CancelJob(ctx context.Context, id uint64) (*sharddv1.Job, error) {
	resp, err := ask(ctx, c, fmt.Sprintf("cancel job j%d", id), change, sharddv1.AdminServiceClient.CancelJob,
		&sharddv1.CancelJobRequest{JobId: id})
	return resp.GetJob(), err
}

// Undrain lets a node have leaderships and replicas again and cancels its running drain.
func (c *Client) Undrain(ctx context.Context, node uint64) error {
	_, err := ask(ctx, c, fmt.Sprintf("undrain n%d", node), change, sharddv1.AdminServiceClient.Undrain,
		&sharddv1.UndrainRequest{NodeId: node})
	return err
}
