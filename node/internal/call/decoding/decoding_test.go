package decoding

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/budget"
)

// slowBatches serves each batch once its channel is closed.
type slowBatches struct {
	pb.UnimplementedKVServiceServer
	done chan struct{}
}

func (s slowBatches) Batch(_ context.Context, req *pb.BatchRequest) (*pb.BatchResponse, error) {
	if req.ReturnValue {
		<-s.done
	}
	return &pb.BatchResponse{}, nil
}

func TestADecodedRequestHoldsTheBudgetUntilItsCallEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limit := Limit{MaxBytes: 4 << 20, Budget: budget.New(1<<20, 0), Refuse: func(err error) error { return err }}
		service, impl := Bound(&pb.KVService_ServiceDesc, Registered, func(string) Limit { return limit }), slowBatches{done: make(chan struct{})}
		call := func(steps int, slow bool) (err error) {
			b := encode(t, &pb.BatchRequest{Steps: slices.Repeat([]*pb.BatchStep{{}}, steps), ReturnValue: slow})
			for _, m := range service.Methods {
				if m.MethodName == "Batch" {
					_, err = m.Handler(impl, t.Context(), func(r any) error { return r.(*request).UnmarshalWire(b) }, nil)
				}
			}
			return err
		}
		var calls sync.WaitGroup
		calls.Go(func() {
			if err := call(20_000, true); err != nil {
				t.Errorf("a request that needs more than the whole budget: %v", err)
			}
		})
		synctest.Wait()
		for steps, want := range map[int]error{1000: nil, 5000: ErrBusy, 100_000: ErrTooLarge} {
			if err := call(steps, false); err != want {
				t.Errorf("%d steps while the budget is used up: %v, want %v", steps, err, want)
			}
		}
		calls.Go(func() {
			if err := call(5000, false); err != nil {
				t.Errorf("a request that has waited for the budget: %v", err)
			}
		})
		synctest.Wait()
		close(impl.done)
		calls.Wait()
		if limit.Budget.Used() != 0 {
			t.Error("a part of the budget is still held")
		}
	})
}
