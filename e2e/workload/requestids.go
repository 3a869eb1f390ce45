package workload

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/transport"
)

// repeatWindow is for how long after its first attempt a request may be repeated (kv.proto).
const repeatWindow = 10 * time.Minute

// Additions adds to counters through KVService, as a program in another language does. Each addition has a request id, and is
// repeated at random nodes until it is acknowledged. Later it is repeated once more, which must return the same response. In the
// end, each counter must equal the number of its acknowledged additions. The workload needs cluster version 4.
type Additions struct {
	Addrs func() []string // of the nodes, as they are now
	Dial  []grpc.DialOption
	Pace  Pacer // called with the name "single keys"
	Seed  uint64

	mu        sync.Mutex
	acked     [2]int // by counter
	abandoned [2]int // additions whose outcome was still unknown at the end of their window
}

// addition is a request that adds 1 to the first counter, or to both.
type addition struct {
	req  *pb.BatchRequest
	sent time.Time
}

// additionCounters returns the keys of the counters, which are far enough apart to be in different shards.
func additionCounters() [][]byte {
	return [][]byte{[]byte("00-additions"), []byte("s-single/additions")}
}

// Acked returns the number of acknowledged additions.
func (w *Additions) Acked() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.acked[0]
}

// Run starts the clients of one round. finish lets them settle their additions, and checks the counters.
func (w *Additions) Run(t testing.TB, round int) (finish func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	for client := range 2 {
		rnd := rand.New(rand.NewPCG(w.Seed, uint64(2*round+client)))
		wg.Go(func() {
			var last addition
			var first *pb.BatchResponse
			for n := 0; w.Pace.wait(ctx, "single keys"); n++ {
				if first != nil {
					if again := w.settle(t, rnd, last); again != nil && !proto.Equal(again, first) {
						t.Errorf("the addition %s returned %v, but its repeat returned %v", last.req.RequestId, first, again)
					}
				}
				last = newAddition(fmt.Sprintf("%d/%d/%d", round, client, n), 1+rnd.IntN(2))
				first = w.settle(t, rnd, last)
				w.count(len(last.req.Steps), first != nil)
			}
		})
	}
	stop := func() {
		cancel()
		wg.Wait()
	}
	t.Cleanup(stop) // clients may not log once the test has ended
	return func() {
		stop()
		w.check(t, rand.New(rand.NewPCG(w.Seed, 0)))
	}
}

func newAddition(id string, counters int) addition {
	a := addition{&pb.BatchRequest{RequestId: id}, time.Now()}
	for _, key := range additionCounters()[:counters] {
		add := &pb.ModifyStep{Key: key, Operation: &pb.ModifyStep_Add{Add: 1}}
		a.req.Steps = append(a.req.Steps, &pb.BatchStep{Step: &pb.BatchStep_Modify{Modify: add}})
	}
	return a
}

func (w *Additions) count(counters int, acked bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for i := range counters {
		if acked {
			w.acked[i]++
		} else {
			w.abandoned[i]++
		}
	}
}

// settle repeats an addition until it is acknowledged. It returns nil if the window or the test ends first.
func (w *Additions) settle(t testing.TB, rnd *rand.Rand, a addition) (resp *pb.BatchResponse) {
	ctx, cancel := context.WithDeadline(t.Context(), a.sent.Add(repeatWindow))
	defer cancel()
	for pause := 50 * time.Millisecond; ctx.Err() == nil; pause = min(2*pause, 5*time.Second) {
		// Some timeouts are so short that the next attempt overlaps this one.
		attempt, stop := context.WithTimeout(ctx, 10*time.Millisecond<<rnd.IntN(10))
		err := w.atAnyNode(rnd, func(kv pb.KVServiceClient) (err error) {
			resp, err = kv.Batch(attempt, a.req)
			return err
		})
		stop()
		if err == nil {
			return resp
		}
		if transport.OutcomeIn(err) == transport.NotDone {
			t.Errorf("the addition %s got a definite error: %v", a.req.RequestId, err)
			return nil
		}
		time.Sleep(pause)
	}
	return nil
}

func (w *Additions) atAnyNode(rnd *rand.Rand, call func(pb.KVServiceClient) error) error {
	addrs := w.Addrs()
	cc, err := grpc.NewClient("passthrough:///"+addrs[rnd.IntN(len(addrs))], w.Dial...)
	if err != nil {
		return err
	}
	defer cc.Close()
	return call(pb.NewKVServiceClient(cc))
}

// check compares the counters with the acknowledged additions, while no client runs.
func (w *Additions) check(t testing.TB, rnd *rand.Rand) {
	for i, key := range additionCounters() {
		var row *pb.GetResponse
		mustUntil(t, "read a counter of the additions", func(ctx context.Context) error {
			return w.atAnyNode(rnd, func(kv pb.KVServiceClient) (err error) {
				if row, err = kv.Get(ctx, &pb.GetRequest{Key: key}); status.Code(err) == codes.NotFound {
					return nil
				}
				return err
			})
		})
		if n, _ := strconv.Atoi(string(row.GetValue())); n < w.acked[i] || n > w.acked[i]+w.abandoned[i] {
			t.Errorf("%s is %d after %d acknowledged and %d abandoned additions", key, n, w.acked[i], w.abandoned[i])
		}
	}
}
