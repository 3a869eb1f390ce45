package admin

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/node/internal/cluster/control"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
)

func TestJobsSayWhoAskedForThem(t *testing.T) {
	for _, c := range []struct {
		spec placement.JobSpec
		want string
	}{
		{placement.JobSpec{Asker: "ops"}, "ops"},
		{placement.JobSpec{Origin: placement.OriginDriver}, "placement"},
		{placement.JobSpec{}, "user"}, // of a release that did not record it
	} {
		if got := jobProto(&placement.Job{Spec: c.spec}).Spec.AskedBy; got != c.want {
			t.Errorf("%+v: asked for by %q, want %q", c.spec, got, c.want)
		}
	}
}

func TestErrorsOfJobsHaveTheirCodes(t *testing.T) {
	unknown := func(spec *pb.JobSpec) error {
		_, err := jobSpec(spec)
		return err
	}
	for _, c := range []struct {
		err  error
		code codes.Code
	}{
		{unknown(&pb.JobSpec{Kind: "fly"}), codes.InvalidArgument},
		{unknown(&pb.JobSpec{Kind: "split", SplitBy: "colour"}), codes.InvalidArgument},
		{jobs.Refusal("", "there is no node n9"), codes.FailedPrecondition},
		{&placement.BusyError{What: "s2", Job: 7}, codes.FailedPrecondition},
		{placement.ErrEnded, codes.FailedPrecondition},
		{fmt.Errorf("job j77: %w", placement.ErrNotFound), codes.NotFound},
		{fmt.Errorf("%w: no answer", jobs.ErrMayHaveStarted), codes.Unknown},
		{context.DeadlineExceeded, codes.DeadlineExceeded},
		{errors.New("no leader"), codes.Unavailable},
	} {
		if got := status.Code(jobStatus(c.err)); got != c.code {
			t.Errorf("%v is %s, want %s", c.err, got, c.code)
		}
	}
	// What came of a call at a shard's leader passes through the jobs as it was.
	for code, kind := range map[codes.Code]error{
		codes.NotFound: placement.ErrNotFound, codes.InvalidArgument: placement.ErrInvalid,
		codes.FailedPrecondition: jobs.ErrRefused, codes.Aborted: jobs.ErrAborted, codes.Unavailable: nil, codes.Unknown: nil,
	} {
		err := control.CallError(status.Error(code, "why"))
		if kind != nil && !errors.Is(err, kind) || kind == nil && err.(*jobs.CallError).Kind != nil {
			t.Errorf("%s is %+v, want the kind %v", code, err, kind)
		}
		if got := jobStatus(err); err.Error() != "why" || status.Code(got) != code || status.Convert(got).Message() != "why" {
			t.Errorf("%s comes back as %v", code, got)
		}
	}
}
