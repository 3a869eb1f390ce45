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

// Ended reports whether a job has ended, successfully or not.
func Ended(j *sharddv1.Job) bool {
	switch j.GetState() {
	case JobDone, JobFailed, JobCancelled:
		return true
	}
	return false
}

// StartJob starts a job, which continues if the caller disconnects. With dryRun it only returns the plan, as a job without an
// id.
//
// Unlike other calls, StartJob is not retried at another endpoint once a node has received it, because the job could start
// twice. If no response arrives, the error says that the job may have started. Use ListJobs to find out.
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

// ListJobs returns up to limit jobs, newest first. A limit of 0 means 100. With running, it returns only jobs that have not
// ended.
func (c *Client) ListJobs(ctx context.Context, running bool, limit uint32) ([]*sharddv1.Job, error) {
	req := &sharddv1.ListJobsRequest{Running: running, Limit: limit}
	resp, err := ask(ctx, c, "list jobs", quick, sharddv1.AdminServiceClient.ListJobs, req)
	return resp.GetJobs(), err
}

// GetJob returns a job with the current state of its steps.
func (c *Client) GetJob(ctx context.Context, id uint64) (*sharddv1.Job, error) {
	resp, err := ask(ctx, c, fmt.Sprintf("get job j%d", id), quick, sharddv1.AdminServiceClient.GetJob,
		&sharddv1.GetJobRequest{JobId: id})
	return resp.GetJob(), err
}

// CancelJob asks a running job to stop at its next safe point, and returns the job's current state.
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
