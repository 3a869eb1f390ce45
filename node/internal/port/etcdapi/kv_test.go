package etcdapi

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
)

func TestTheReceiverOfAStreamIsJoinedAfterItsHandler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var receivers sync.WaitGroup
		ended, joined, failure := make(chan struct{}), make(chan struct{}), errors.New("the stream has ended")
		recv := func() (*int, error) {
			<-ended
			return nil, failure
		}
		if err := serveStream(t.Context(), &receivers, recv, 0, func(context.Context, <-chan *int) error { return nil }); err != nil {
			t.Fatal(err)
		}
		go func() {
			receivers.Wait()
			close(joined)
		}()
		synctest.Wait()
		select {
		case <-joined:
			t.Error("nobody waits for the receiver")
		default:
		}
		close(ended)
		<-joined

		err := serveStream(t.Context(), &receivers, recv, 0, func(ctx context.Context, _ <-chan *int) error {
			<-ctx.Done()
			return ctx.Err()
		})
		if receivers.Wait(); err != failure {
			t.Errorf("after a failed receive, the handler returns %v", err)
		}
	})
}
