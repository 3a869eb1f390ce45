package workload

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"strconv"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
)

// repeatWindow is for how long after its first attempt a request may be repeated (kv.proto).
const repeatWindow = 10 * time.Minute

// RequestIDs writes through KVService and the HTTP API, as a program in another language does. Each write has a request id, and is
// repeated at random nodes until it is acknowledged. Later it is repeated once more, which must return the same response. Most
// writes are additions, and each counter must equal the number of its acknowledged additions in the end. The others are conditional
// puts, which would fail if they ran twice. The workload needs cluster version 4.
type RequestIDs struct {
	Ports Ports
	Pace  Pacer // called with the name "single keys"
	Seed  uint64

	mu        sync.Mutex
	acked     [2]int // by counter
	abandoned [2]int // additions whose outcome was still unknown at the end of their window
	succeeded map[string]int
}

// repeatable is a write with a request id.
type repeatable struct {
	kind, id string
	counters int    // it adds 1 to so many counters
	key      string // of a conditional put
	attempt  func(context.Context) (response string, _ error)
	sent     time.Time
	response string // the first one; empty if the write was abandoned
}

// additionCounters returns the keys of the counters, which are far enough apart to be in different shards.
func additionCounters() [][]byte {
	return [][]byte{[]byte("00-additions"), []byte("s-single/additions")}
}

// Succeeded returns how many writes of each kind were acknowledged.
func (w *RequestIDs) Succeeded() map[string]int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return maps.Clone(w.succeeded)
}

// Run starts the clients of one round. finish lets them settle their writes, and checks the counters.
func (w *RequestIDs) Run(t testing.TB, round int) (finish func()) {
	ctx, clients := newClientGroup(t.Context(), t)
	for client := range 2 {
		rnd := rand.New(rand.NewPCG(w.Seed, uint64(2*round+client)))
		clients.Go(func() {
			var last, lastPut *repeatable
			for n := 0; w.Pace.wait(ctx, "single keys"); n++ {
				if last != nil && last.response != "" {
					if again := settle(t, rnd, last); again != "" && again != last.response {
						t.Errorf("the %s %s returned %s, but its repeat returned %s", last.kind, last.id, last.response, again)
					}
				}
				switch id := fmt.Sprintf("%d/%d/%d", round, client, n); {
				case client == 0:
					last = w.unaryAddition(rnd, id)
				case n%3 < 2:
					last = w.httpAddition(rnd, id)
				default:
					lastPut = w.conditionalPut(rnd, id, lastPut)
					last = lastPut
				}
				last.sent = time.Now()
				last.response = settle(t, rnd, last)
				w.count(last)
			}
		})
	}
	return func() {
		clients.stop()
		w.check(t, rand.New(rand.NewPCG(w.Seed, 0)))
	}
}

// unaryAddition adds 1 to the first counter, or to both.
func (w *RequestIDs) unaryAddition(rnd *rand.Rand, id string) *repeatable {
	req := &pb.BatchRequest{RequestId: id}
	for _, key := range additionCounters()[:1+rnd.IntN(2)] {
		add := &pb.ModifyStep{Key: key, Operation: &pb.ModifyStep_Add{Add: 1}}
		req.Steps = append(req.Steps, &pb.BatchStep{Step: &pb.BatchStep_Modify{Modify: add}})
	}
	return &repeatable{kind: "unary addition", id: id, counters: len(req.Steps), attempt: func(ctx context.Context) (string, error) {
		var resp *pb.BatchResponse
		err := w.Ports.unary(rnd, func(kv pb.KVServiceClient) (err error) {
			resp, err = kv.Batch(ctx, req)
			return err
		})
		return fmt.Sprintf("version %d and number %d", resp.GetVersion(), resp.GetNumber()), err
	}}
}

// httpAddition adds 1 to the first counter, or to both in a batch.
func (w *RequestIDs) httpAddition(rnd *rand.Rand, id string) *repeatable {
	keys, counters := additionCounters(), 1+rnd.IntN(2)
	req := httpRequest{method: http.MethodPost, target: fmt.Sprintf("kv/%s?add=1", keys[0]), header: map[string]string{"Idempotency-Key": id}}
	if counters == 2 {
		req.target = "batch"
		req.body = fmt.Sprintf(`{"steps": [{"op": "add", "key": %q, "number": 1}, {"op": "add", "key": %q, "number": 1}]}`, keys[0], keys[1])
	}
	return &repeatable{kind: "HTTP addition", id: id, counters: counters, attempt: w.httpAttempt(rnd, req)}
}

// conditionalPut changes a key that no other client writes, if it has the version of the previous put. Without that version, it
// creates a new key.
func (w *RequestIDs) conditionalPut(rnd *rand.Rand, id string, previous *repeatable) *repeatable {
	put := &repeatable{kind: "HTTP conditional put", id: id, key: "s-single/conditional/" + id}
	header := map[string]string{"Idempotency-Key": id}
	var written struct{ Version string }
	if previous != nil && json.Unmarshal([]byte(previous.response), &written) == nil {
		put.key, header["If-Match"] = previous.key, strconv.Quote(written.Version)
	} else {
		header["If-None-Match"] = "*"
	}
	put.attempt = w.httpAttempt(rnd, httpRequest{method: http.MethodPut, target: "kv/" + put.key, body: id, header: header})
	return put
}

func (w *RequestIDs) httpAttempt(rnd *rand.Rand, req httpRequest) func(context.Context) (string, error) {
	return func(ctx context.Context) (string, error) {
		body, err := w.Ports.send(ctx, rnd, req)
		return string(body), err
	}
}

func (w *RequestIDs) count(r *repeatable) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.succeeded == nil {
		w.succeeded = map[string]int{}
	}
	counts := &w.abandoned
	if r.response != "" {
		counts = &w.acked
		w.succeeded["request ids: "+r.kind]++
	}
	for i := range r.counters {
		counts[i]++
	}
}

// settle repeats a write until it is acknowledged, and returns the response. It returns "" if the window or the test ends first.
func settle(t testing.TB, rnd *rand.Rand, r *repeatable) string {
	ctx, cancel := context.WithDeadline(t.Context(), r.sent.Add(repeatWindow))
	defer cancel()
	pauses := ctxutil.Backoff{First: 50 * time.Millisecond, Most: 5 * time.Second}
	for ctx.Err() == nil {
		// Some timeouts are so short that the next attempt overlaps this one.
		attempt, stop := context.WithTimeout(ctx, 10*time.Millisecond<<rnd.IntN(10))
		response, err := r.attempt(attempt)
		stop()
		if err == nil {
			return response
		}
		if isNotDone(err) {
			t.Errorf("the %s %s got a definite error: %v", r.kind, r.id, err)
			return ""
		}
		time.Sleep(pauses.Next())
	}
	return ""
}

// check compares the counters with the acknowledged additions, while no client runs.
func (w *RequestIDs) check(t testing.TB, rnd *rand.Rand) {
	for i, key := range additionCounters() {
		var row *pb.GetResponse
		MustUntil(t, "read a counter of the additions", func(ctx context.Context) error {
			return w.Ports.unary(rnd, func(kv pb.KVServiceClient) (err error) {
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
