package serve

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/rpc"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// get passes a Get through the budget. Its result of 1 MiB arrives after a delay, and stays unread until Gone is called.
func (a *responseBudget) get(ctx context.Context, delay time.Duration) (*rpc.Held, error) {
	resp, err := a.unary(ctx, nil, &grpc.UnaryServerInfo{FullMethod: pb.KVService_Get_FullMethodName}, func(context.Context, any) (any, error) {
		time.Sleep(delay)
		return &pb.GetResponse{Value: make([]byte, 1<<20-4)}, nil
	})
	held, _ := resp.(*rpc.Held)
	return held, err
}

func neverGone(string, time.Duration) bool { return false }

func TestAReadWithoutAResultGivesItsRoomBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, began := newResponseBudget(2<<20, neverGone), time.Now()
		go func() {
			time.Sleep(time.Millisecond)
			quick, err := a.get(t.Context(), 0)
			if err != nil || time.Since(began) != responseSlow {
				t.Errorf("a read beside the slow one: %v after %s", err, time.Since(began))
			}
			time.AfterFunc(2*time.Second, quick.Gone)
		}()
		slow, err := a.get(t.Context(), time.Second)
		if err != nil || time.Since(began) != responseSlow+2*time.Second {
			t.Fatalf("the slow read must wait for memory again: %v after %s", err, time.Since(began))
		}
		slow.Gone()
		if a.all.Used() != 0 {
			t.Errorf("%d bytes are in use", a.all.Used())
		}
	})
}

func TestAClientThatDoesNotReadLosesItsConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, began := newResponseBudget(2<<20, func(_ string, still time.Duration) bool { return still <= responseUnread }), time.Now()
		unread, _ := a.get(t.Context(), 0)
		_, err := a.get(t.Context(), 0)
		unread.Gone() // once the collector has found it
		if err != nil || time.Since(began) != responseUnread || a.all.Used() != 1<<20 {
			t.Errorf("%v after %s, and %d bytes are in use", err, time.Since(began), a.all.Used())
		}
	})
}

func TestOnePrincipalLeavesRoomForTheResponsesOfOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newResponseBudget(8<<20, neverGone)
		for _, c := range []struct {
			principal, refusal string
			served             int
		}{{"greedy", "responses to greedy", 5}, {"modest", "the node's response memory", 1}} {
			ctx, served := WithPrincipal(t.Context(), c.principal), 0
			_, err := a.get(ctx, 0)
			for ; err == nil; served++ {
				_, err = a.get(ctx, 0)
			}
			if served != c.served || !strings.Contains(err.Error(), c.refusal) {
				t.Errorf("%s: after %d responses: %v", c.principal, served, err)
			}
		}
	})
}

func TestAGetDoesNotWaitForTheMemoryOfLongScans(t *testing.T) {
	for _, principal := range []string{"", "one"} {
		synctest.Test(t, func(t *testing.T) {
			a, ctx := newResponseBudget(24<<20, neverGone), WithPrincipal(t.Context(), principal)
			for range 20 {
				go a.unary(ctx, &pb.ScanRequest{}, &grpc.UnaryServerInfo{FullMethod: pb.KVService_Scan_FullMethodName},
					func(ctx context.Context, _ any) (any, error) {
						err := heldResponseOf(ctx).resultArrived(ctx)
						<-ctx.Done()
						return nil, err
					})
			}
			synctest.Wait()
			began := time.Now()
			if _, err := a.get(ctx, 0); err != nil || time.Since(began) > 0 {
				t.Errorf("principal %q: the get has waited for %s: %v", principal, time.Since(began), err)
			}
		})
	}
}
