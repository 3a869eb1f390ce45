package admin

import (
	"cmp"
	"context"
	"errors"
	"log/slog"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/control"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
)

// Jobs handles the RPCs that start, show and cancel jobs, such as moves, splits and drains.
type Jobs struct {
	Dir    *placement.Directory
	Meta   *cluster.Meta
	DryRun *control.DryRun
	Jobs   *jobs.Runner
	Logger *slog.Logger
}

// listJobs is how many jobs are listed if the caller does not say.
const listJobs = 100

func (s *Jobs) StartJob(ctx context.Context, req *pb.StartJobRequest) (*pb.StartJobResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.StartJob); !local {
		return resp, err
	}
	spec, err := jobSpec(req.GetSpec())
	spec.Asker = caller.Requester(ctx).Name()
	var j *placement.Job
	if err == nil {
		j, err = s.Jobs.Start(ctx, spec, req.DryRun)
	}
	if err == nil && req.DryRun {
		s.DryRun.AddObstacles(ctx, j)
	}
	if err != nil {
		return nil, cluster.NotBegun(jobStatus(err)) // if the job may have started, the code is Unknown
	}
	return &pb.StartJobResponse{Job: jobProto(j)}, nil
}

func (s *Jobs) ListJobs(ctx context.Context, req *pb.ListJobsRequest) (*pb.ListJobsResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.ListJobs); !local {
		return resp, err
	}
	limit := cmp.Or(int(req.Limit), listJobs)
	jobs, err := s.Dir.Jobs(ctx, req.Running, min(limit, 2*placement.EndedJobs))
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	resp := &pb.ListJobsResponse{}
	for _, j := range jobs {
		resp.Jobs = append(resp.Jobs, jobProto(s.Jobs.Fresh(j)))
	}
	return resp, nil
}

func (s *Jobs) GetJob(ctx context.Context, req *pb.GetJobRequest) (*pb.GetJobResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.GetJob); !local {
		return resp, err
	}
	j, err := s.Dir.Job(ctx, placement.JobID(req.JobId))
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	return &pb.GetJobResponse{Job: jobProto(s.Jobs.Fresh(j))}, nil
}

func (s *Jobs) CancelJob(ctx context.Context, req *pb.CancelJobRequest) (*pb.CancelJobResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.CancelJob); !local {
		return resp, err
	}
	j, err := s.Jobs.Cancel(ctx, placement.JobID(req.JobId))
	if err != nil {
		return nil, jobStatus(err)
	}
	s.Logger.Info("job cancelled", "job", j.ID.String())
	return &pb.CancelJobResponse{Job: jobProto(j)}, nil
}

func (s *Jobs) Undrain(ctx context.Context, req *pb.UndrainRequest) (*pb.UndrainResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.Undrain); !local {
		return resp, err
	}
	if err := s.Jobs.Undrain(ctx, base.StoreID(req.NodeId)); err != nil {
		return nil, jobStatus(err)
	}
	s.Logger.Info("node undrained", "undrained", base.StoreID(req.NodeId).String())
	return &pb.UndrainResponse{}, nil
}

// jobStatus maps the errors of jobs to gRPC.
func jobStatus(err error) error {
	switch {
	case errors.As(err, new(*placement.RefusedError)), errors.As(err, new(*placement.BusyError)), errors.Is(err, placement.ErrEnded):
		return status.Error(codes.FailedPrecondition, err.Error())
	case errors.Is(err, jobs.ErrMayHaveStarted):
		return status.Error(codes.Unknown, err.Error())
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
		return status.FromContextError(err).Err()
	}
	if _, ok := status.FromError(err); ok {
		return err
	}
	return cluster.DirectoryStatus(err)
}

// jobProto turns a job into its message.
func jobProto(j *placement.Job) *pb.Job {
	out := &pb.Job{
		JobId: uint64(j.ID), State: j.State.String(), Error: j.Error, StartedUnixMs: j.Started, UpdatedUnixMs: j.Updated,
		EndedUnixMs: j.Ended, Findings: j.Findings,
		Spec: &pb.JobSpec{
			Kind: j.Spec.Kind.String(), ShardId: uint64(j.Spec.Shard), FromNode: uint64(j.Spec.From),
			ToNode: uint64(j.Spec.To), Learner: j.Spec.Learner, Replicas: j.Spec.Replicas, BytesPerSecond: j.Spec.Rate,
			Keys: j.Spec.Keys, Parts: j.Spec.Parts, Start: j.Spec.Start, End: j.Spec.End,
			RightShardId: uint64(j.Spec.Right), Origin: j.Spec.Origin.String(), Reason: j.Spec.Reason,
			AskedBy: control.AskedBy(&j.Spec),
		},
	}
	if j.Spec.Kind == placement.JobSplit && len(j.Spec.Keys) == 0 {
		out.Spec.SplitBy = j.Spec.By.String()
	}
	for i := range j.Steps {
		s := &j.Steps[i]
		out.Steps = append(out.Steps, &pb.JobStep{
			Name: s.Name, State: s.State.String(), Detail: s.Detail, BytesDone: s.BytesDone, BytesTotal: s.Bytes,
			BytesPerSecond: s.Rate, Lag: s.Lag, Done: s.Done, Total: s.Total,
		})
	}
	return out
}

// jobSpec turns a requested job into a specification.
func jobSpec(spec *pb.JobSpec) (placement.JobSpec, error) {
	kind, err := placement.ParseJobKind(spec.GetKind())
	if err != nil {
		return placement.JobSpec{}, err
	}
	by, err := placement.ParseSplitBy(spec.SplitBy)
	if err != nil {
		return placement.JobSpec{}, err
	}
	return placement.JobSpec{
		Kind: kind, Shard: base.ShardID(spec.ShardId), From: base.StoreID(spec.FromNode), To: base.StoreID(spec.ToNode),
		Learner: spec.Learner, Replicas: spec.Replicas, Rate: spec.BytesPerSecond, Keys: spec.Keys,
		Parts: spec.Parts, By: by, Start: spec.Start, End: spec.End, Right: base.ShardID(spec.RightShardId),
	}, nil
}
