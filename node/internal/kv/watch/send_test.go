package watch

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// droppingStream does what gRPC does if the client cancels during a send: it accepts the message, and never releases it.
type droppingStream struct {
	grpc.ServerStreamingServer[pb.WatchResponse]
	ctx    context.Context
	cancel context.CancelFunc
}

func (s droppingStream) Context() context.Context { return s.ctx }

func (s droppingStream) SendMsg(any) error {
	s.cancel()
	return nil
}

func TestAResponseForAStreamThatIsCanceledDuringItsSendKeepsNoMemory(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	o := &outlet{allowed: func() error { return nil }, stream: droppingStream{ctx: ctx, cancel: cancel}, tooSlow: time.NewTimer(sendTimeout)}
	r := testReservations(t, 1<<20, func(string, time.Duration) bool { return false })()
	if !r.fit(100 << 10) {
		t.Fatal("the response does not fit")
	}
	if err := o.sendHeld(func(func()) any { return &pb.WatchResponse{} }, r); err != nil {
		t.Fatal(err)
	}
	if r.release(); r.pool.Used() != 0 {
		t.Errorf("%d bytes are still in use", r.pool.Used())
	}
}
