package admin_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/test/testcluster"
)

// cutOff lives and answers for itself, but does not reach the leader of the meta shard.
type cutOff struct{ jobFake }

func (*cutOff) ListJobs(ctx context.Context, _ *sharddv1.ListJobsRequest) (*sharddv1.ListJobsResponse, error) {
	<-ctx.Done()
	return nil, status.FromContextError(ctx.Err()).Err()
}

func (*cutOff) ListNodes(context.Context, *sharddv1.ListNodesRequest) (*sharddv1.ListNodesResponse, error) {
	return nil, status.Error(codes.Unavailable, "the meta shard has no leader that this node knows of")
}

// whole answers for the cluster.
type whole struct{ jobFake }

func (*whole) ListJobs(context.Context, *sharddv1.ListJobsRequest) (*sharddv1.ListJobsResponse, error) {
	return &sharddv1.ListJobsResponse{}, nil
}

func (*whole) ListNodes(context.Context, *sharddv1.ListNodesRequest) (*sharddv1.ListNodesResponse, error) {
	return &sharddv1.ListNodesResponse{Nodes: []*sharddv1.NodeInfo{{NodeId: 2}}}, nil
}

func TestAnEndpointThatIsCutOffIsPassedBy(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		nw := newNetwork()
		cut, good := &cutOff{}, &whole{}
		c := nw.open(t, nw.start(t, cut), nw.start(t, good))
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		if jobs, err := c.ListJobs(ctx, true, 1); err != nil || len(jobs) != 0 {
			t.Errorf("list of jobs: %v", err)
		}
		if nodes, err := c.ListNodes(ctx); err != nil || len(nodes) != 1 {
			t.Errorf("list of nodes: %v, %v", nodes, err)
		}
		spec := &sharddv1.JobSpec{Kind: admin.KindVerify}
		if _, err := c.StartJob(ctx, spec, false); err != nil || cut.started != 0 || good.started != 1 {
			t.Errorf("job: %v; begun %d times at the node that is cut off, %d at the other", err, cut.started, good.started)
		}
		if _, err := c.TransferLeader(ctx, 12, 3); err != nil || cut.calls != 0 {
			t.Errorf("transfer: %v; asked of the node that is cut off %d times", err, cut.calls)
		}
	})
}

// hung takes every request and answers none.
type hung struct {
	jobFake
	asked atomic.Int32
}

func (h *hung) ListNodes(ctx context.Context, _ *sharddv1.ListNodesRequest) (*sharddv1.ListNodesResponse, error) {
	h.asked.Add(1)
	<-ctx.Done()
	return nil, status.FromContextError(ctx.Err()).Err()
}

func TestAnEndpointThatHangsIsWaitedForOnce(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		nw := newNetwork()
		h := &hung{}
		c := nw.open(t, nw.start(t, h), nw.start(t, &whole{}))
		for range 3 {
			if _, err := c.ListNodes(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		if n := h.asked.Load(); n != 1 {
			t.Errorf("it was asked %d times", n)
		}
	})
}

func TestACallThatItsContextEndsMatchesTheContextsError(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		nw := newNetwork()
		ctx, cancel := context.WithTimeout(context.Background(), 50*time.Millisecond)
		defer cancel()
		_, err := nw.open(t, nw.start(t, &cutOff{})).ListJobs(ctx, true, 1)
		if !errors.Is(err, context.DeadlineExceeded) || !errors.Is(err, admin.ErrTimedOut) {
			t.Error(err)
		}
	})
}

func TestAnyRPCCanBeCalledWithoutAMethodOfTheClient(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		nw := newNetwork()
		cut, good := &cutOff{}, &whole{}
		c := nw.open(t, nw.start(t, cut), nw.start(t, good))
		nodes, err := admin.Read(t.Context(), c, "list nodes", sharddv1.AdminServiceClient.ListNodes, &sharddv1.ListNodesRequest{})
		if err != nil || len(nodes.Nodes) != 1 {
			t.Errorf("Read: %v, %v", nodes, err)
		}
		req := &sharddv1.StartJobRequest{Spec: &sharddv1.JobSpec{Kind: admin.KindVerify}}
		if _, err := admin.Change(t.Context(), c, "start job", sharddv1.AdminServiceClient.StartJob, req); err != nil ||
			cut.started != 0 || good.started != 1 {
			t.Errorf("Change: %v; started %d times on the partitioned node, %d times on the other", err, cut.started, good.started)
		}
	})
}
