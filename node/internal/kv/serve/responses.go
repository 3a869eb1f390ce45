package serve

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/budget"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/scanqueue"
)

// responseBudget bounds the memory that unary reads (Get, MultiGet, Scan) use together. Each builds a response of up to some MiB, and
// gRPC keeps it until the client has read it. Batched streams need no such bound, because their responses wait for the client frame
// by frame.
//
// A read first waits for enough memory for its largest response. Once the response is built, the reservation shrinks to its size. A
// read that has no result for a while, for example from a shard without a leader, releases its memory until the result arrives.
//
// The owner of a reservation is the caller's principal, or else its connection.
type responseBudget struct {
	all *budget.Pool
	// A long scan holds its memory while its pages wait for their turns, which must not keep gets waiting. So it also needs a
	// reservation in this smaller pool.
	scans *budget.Pool
	gone  func(from string, still time.Duration) bool // Config.Gone
}

func newResponseBudget(bytes int64, gone func(string, time.Duration) bool) *responseBudget {
	return &responseBudget{all: budget.New(bytes, 0), scans: budget.New(bytes*3/4, 0), gone: gone}
}

type principalKey struct{}

// WithPrincipal names the principal of a call. The response takes its share of the memory, and the request id is its own.
func WithPrincipal(ctx context.Context, name string) context.Context {
	return context.WithValue(ctx, principalKey{}, name)
}

const (
	// responseSlow is the time after which a read without a result releases its memory.
	responseSlow = 100 * time.Millisecond
	// responseUnread is how long a connection may accept no bytes while other reads wait for memory.
	responseUnread = 5 * time.Second
	// responseSmall is the size up to which a finished response does not count.
	responseSmall = 64 << 10
)

// heldResponse is the memory of one read.
type heldResponse struct {
	budget    *responseBudget
	account   *budget.Account
	principal string
	most      int64 // what the read reserves before it has a result
	isScan    bool
	slow      *time.Timer // calls yield

	// Until arrived is set, mu guards the reservations against yield. Afterwards only the read uses them.
	mu               sync.Mutex
	arrived, yielded bool
	memory, scan     budget.Reservation
}

// admitNow reserves the memory if that needs no wait.
func (h *heldResponse) admitNow() bool {
	switch {
	case h.isScan:
		return h.scan.Resize(h.most) && h.memory.Resize(h.most)
	case h.most == largestResponse(pb.KVService_Get_FullMethodName) && h.budget.scans.Used() > h.budget.all.Limit()/4:
		return h.memory.Overtake(h.most) // the larger reads in the queue may have to wait until a long scan ends
	}
	return h.memory.Resize(h.most)
}

// admit waits for memory until ctx ends, and at most for the default time of a read.
func (h *heldResponse) admit(ctx context.Context) error {
	if h.admitNow() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, defaultOpTimeout)
	defer cancel()
	var err error
	if h.isScan && h.scan.Size() == 0 {
		err = h.scan.Wait(ctx, h.most)
	}
	if err == nil {
		err = h.memory.Wait(ctx, h.most)
	}
	if err == nil {
		return nil
	}
	h.scan.Release()
	why := fmt.Sprintf("other responses are using all %d bytes of the node's response memory", h.budget.all.Limit())
	if h.principal != "" && h.account.HoldsMost() {
		why = fmt.Sprintf("other responses to %s are using all %d bytes allowed for one principal: read responses sooner, or "+
			"make fewer concurrent calls", h.principal, h.account.Held())
	}
	return rpc.WithOutcome(codes.ResourceExhausted, rpc.NotDone, why)
}

// yield releases the memory of a read that has no result yet.
func (h *heldResponse) yield() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.arrived {
		h.yielded = true
		h.memory.Release()
		h.scan.Release()
	}
}

// stopYielding keeps the read from yielding from now on, and reports whether it has yielded.
func (h *heldResponse) stopYielding() (yielded bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.arrived {
		h.slow.Stop()
	}
	yielded, h.arrived, h.yielded = h.yielded, true, false
	return yielded
}

// resultArrived marks that the first part of a response is there. A read that has yielded first waits for memory again. h is nil if the
// call is not bounded.
func (h *heldResponse) resultArrived(ctx context.Context) error {
	if h == nil || !h.stopYielding() {
		return nil
	}
	return h.admit(ctx)
}

// grow reserves n more bytes after resultArrived, and reports whether they were free. A read that has the whole pool needs no more.
func (h *heldResponse) grow(n int64) bool {
	return h == nil || h.memory.Resize(min(h.memory.Size()+n, h.budget.all.Limit()))
}

func (h *heldResponse) release() {
	h.stopYielding()
	h.memory.Release()
	h.scan.Release()
}

// largestResponse returns how much a read may use: the rows of its response, and the encoded message.
func largestResponse(method string) int64 {
	switch method {
	case pb.KVService_Get_FullMethodName, pb.KVService_Count_FullMethodName:
		return 2 << 20
	case pb.KVService_Scan_FullMethodName, pb.KVService_MultiGet_FullMethodName, pb.KVService_Estimate_FullMethodName,
		pb.KVService_Lock_FullMethodName:
		return 2 * pageBytes
	case pb.ViewService_GetInView_FullMethodName, pb.ViewService_ScanView_FullMethodName:
		return 4 << 20
	}
	return 0
}

// repeatsReads reports whether a request needs the memory of a MultiGet, although its response is small.
func repeatsReads(req any) bool {
	switch req := req.(type) {
	case *pb.CommitRequest:
		return readsAgain(req)
	case *pb.BeginRequest:
		return len(req.ReadTokens) > 0
	}
	return false
}

type heldResponseKey struct{}

// heldResponseOf returns the memory of the read that ctx belongs to.
func heldResponseOf(ctx context.Context) *heldResponse {
	h, _ := ctx.Value(heldResponseKey{}).(*heldResponse)
	return h
}

// unary is the server's interceptor.
func (a *responseBudget) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	most := largestResponse(info.FullMethod)
	if repeatsReads(req) {
		most = largestResponse(pb.KVService_MultiGet_FullMethodName)
	}
	if most == 0 {
		return next(ctx, req)
	}
	from := clientOf(ctx)
	h := &heldResponse{budget: a, most: most}
	h.principal, _ = ctx.Value(principalKey{}).(string)
	owner := cmp.Or(h.principal, from)
	h.account = a.all.Account(owner)
	h.memory = h.account.Reservation()
	if scan, ok := req.(interface{ GetLimit() uint32 }); ok && (scan.GetLimit() == 0 || scan.GetLimit() > scanqueue.FewRows) {
		h.isScan, h.scan = true, a.scans.Account(owner).Reservation()
	}
	if info.FullMethod == pb.KVService_Lock_FullMethodName { // its waiters must not use up the memory that the holder needs
		h.yielded = true
	} else if err := h.admit(ctx); err != nil {
		return nil, err
	}
	h.slow = time.AfterFunc(responseSlow, h.yield)
	resp, err := next(context.WithValue(ctx, heldResponseKey{}, h), req)
	m, ok := resp.(proto.Message)
	if err != nil || !ok {
		h.release()
		return resp, err
	}
	size := proto.Size(m)
	if size <= responseSmall && !isBacklogged(ctx) {
		h.release()
		return resp, nil
	}
	if err := h.resultArrived(ctx); err != nil { // reads of views do not say so themselves
		return nil, err
	}
	h.memory.Force(int64(size))
	h.scan.Release()
	hold := budget.KeepUntilRead(a.readerAt(from), h.memory.Release)
	return &rpc.Held{Message: m, Gone: hold.Release, Call: ctx}, nil
}

// readerAt describes the client at an address. A client on a slow link keeps its connection for as long as that accepts bytes.
func (a *responseBudget) readerAt(from string) budget.Reader {
	return budget.Reader{Timeout: responseUnread, Short: a.all.Waiting, Gone: func(evict bool) bool {
		if evict {
			return a.gone(from, responseUnread)
		}
		return a.gone(from, math.MaxInt64)
	}}
}
