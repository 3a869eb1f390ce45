package serve

import (
	"container/list"
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/transport"
)

// answerBudget bounds the memory that single reads (Get, MultiGet, Scan) use together. Each builds an answer of up to
// some MiB, and gRPC keeps it until the client has read it. Batched streams need no such bound, because their answers
// wait for the client frame by frame.
//
//	take    room for the largest answer, in turn
//	keep    the answer is there: the room shrinks to it
//	give    it has been read
//
// While a read waits for room, no other read may keep it out. A read without a result, for example from a shard without a
// leader, gives its room back until a result comes (parked). A client that does not read its answer loses its connection.
//
// One principal gets at most three quarters of the budget. Its further reads wait for that share, not in the queue of all.
//
// A scan holds its room while its pages wait for their turns, which must not keep gets waiting. So scans leave an eighth of the
// budget free, in total and in each share. While they hold more than a quarter of it, other reads overtake those that wait.
type answerBudget struct {
	limit int64
	// gone reports whether the connection from an address is closed. It closes a connection on which nothing could be
	// sent for so long.
	gone func(from string, still time.Duration) bool
	next atomic.Pointer[heldAnswer] // the first one that waits

	mu struct {
		sync.Mutex
		used    int64
		scans   int64     // the part of used that long scans hold until their responses are built
		waiting list.List // of *held, first come first served
		holding list.List // of *held
		shares  map[string]*answerShare
	}
}

// answerShare is the part of the budget that one principal uses. Its fields but next are guarded by answerBudget.mu.
type answerShare struct {
	next    atomic.Pointer[heldAnswer] // the first one that waits
	used    int64                      // by reads that have room, or wait in the queue of all
	waiting list.List                  // of *heldAnswer
}

func (a *answerBudget) shareLimit() int64 { return a.limit * 3 / 4 }

type principalKey struct{}

// WithPrincipal names the principal of a call. The answer takes its share of the memory, and the request id is its own.
func WithPrincipal(ctx context.Context, name string) context.Context {
	return context.WithValue(ctx, principalKey{}, name)
}

const (
	// answerSlow is the time after which a read without a result gives its room back. answerUnread is the time after
	// which a client that reads nothing loses its connection.
	answerSlow   = 100 * time.Millisecond
	answerUnread = 5 * time.Second
	// answerLook is how often a waiting read looks for such reads and clients.
	answerLook = 50 * time.Millisecond
	// answerSmall is the size up to which an answer does not count.
	answerSmall = 64 << 10
)

// heldAnswer is the room of one read in the budget.
type heldAnswer struct {
	all       *answerBudget
	bytes     int64 // wanted, or had
	scan      int64 // what it adds to answers.mu.scans while it has room; 0 unless it may be a long scan
	from      string
	principal string // "": it has no share
	since     time.Time
	granted   chan struct{}

	// Guarded by answers.mu.
	share   *answerShare  // of its principal; may be nil
	queued  *list.Element // in a queue, while it waits
	inShare bool          // it counts in share.used
	at      *list.Element // in holding; nil: it has no room
	come    bool          // there is something in it
	sent    bool          // the answer has been given to gRPC
	parked  bool
}

// admit waits for room until ctx ends, and at most for the default time of a read.
func (a *answerBudget) admit(ctx context.Context, h *heldAnswer) error {
	a.mu.Lock()
	h.granted = make(chan struct{})
	a.enqueueLocked(h)
	share := h.share
	a.admitWaitingLocked()
	a.mu.Unlock()
	select {
	case <-h.granted:
		return nil
	default:
	}
	look, late := time.NewTicker(answerLook), time.NewTimer(defaultOpTimeout)
	defer look.Stop()
	defer late.Stop()
	for {
		select {
		case <-h.granted:
			return nil
		case <-look.C:
			if a.next.Load() == h || share != nil && share.next.Load() == h {
				a.dropStalled()
			}
			continue
		case <-ctx.Done():
		case <-late.C:
		}
		a.mu.Lock()
		defer a.mu.Unlock()
		if h.at != nil {
			return nil // granted meanwhile
		}
		why := fmt.Sprintf("other responses are using all %d bytes of the node's response memory", a.limit)
		if share != nil && !h.inShare {
			why = fmt.Sprintf("other responses to %s are using all %d bytes allowed for one principal: read responses sooner, or "+
				"make fewer concurrent calls", h.principal, a.shareLimit())
			share.waiting.Remove(h.queued)
		} else {
			a.mu.waiting.Remove(h.queued)
		}
		a.leaveShareLocked(h)
		a.admitWaitingLocked() // those behind may want less
		return transport.WithOutcome(codes.ResourceExhausted, transport.NotDone, why)
	}
}

func (a *answerBudget) enqueueLocked(h *heldAnswer) {
	if h.principal == "" {
		h.queued = a.pushLocked(&a.mu.waiting, h)
		return
	}
	if h.share = a.mu.shares[h.principal]; h.share == nil {
		if a.mu.shares == nil {
			a.mu.shares = make(map[string]*answerShare)
		}
		h.share = new(answerShare)
		a.mu.shares[h.principal] = h.share
	}
	h.queued = a.pushLocked(&h.share.waiting, h)
	a.promoteLocked(h.share)
}

func (a *answerBudget) pushLocked(queue *list.List, h *heldAnswer) *list.Element {
	if h.scan == 0 && a.mu.scans > a.limit/4 {
		return queue.PushFront(h)
	}
	return queue.PushBack(h)
}

// needs returns how much room must be free before a read is admitted.
func (h *heldAnswer) needs() int64 {
	if h.scan > 0 {
		return h.bytes + h.all.limit/8
	}
	return h.bytes
}

// promoteLocked moves the reads that fit into a share to the queue of all.
func (a *answerBudget) promoteLocked(s *answerShare) {
	for e := s.waiting.Front(); e != nil; e = s.waiting.Front() {
		h := e.Value.(*heldAnswer)
		if s.used+h.needs() > a.shareLimit() && s.used > 0 {
			s.next.Store(h)
			return
		}
		s.waiting.Remove(e)
		s.used += h.bytes
		h.inShare, h.queued = true, a.pushLocked(&a.mu.waiting, h)
	}
	s.next.Store(nil)
}

func (a *answerBudget) leaveShareLocked(h *heldAnswer) {
	if h.inShare {
		h.share.used -= h.bytes
		h.inShare = false
	}
	if h.share != nil {
		a.promoteLocked(h.share)
	}
}

func (a *answerBudget) admitWaitingLocked() {
	for e := a.mu.waiting.Front(); e != nil; e = a.mu.waiting.Front() {
		h := e.Value.(*heldAnswer)
		if a.mu.used+h.needs() > a.limit && a.mu.used > 0 {
			a.next.Store(h)
			return
		}
		a.mu.waiting.Remove(e)
		a.mu.used += h.bytes
		a.mu.scans += h.scan
		h.at, h.since = a.mu.holding.PushBack(h), time.Now()
		close(h.granted)
	}
	a.next.Store(nil)
}

// dropStalled takes room from stalled reads while others wait.
func (a *answerBudget) dropStalled() {
	var unread []*heldAnswer
	a.mu.Lock()
	for e := a.mu.holding.Front(); e != nil; {
		h := e.Value.(*heldAnswer)
		e = e.Next()
		switch {
		case h.sent:
			unread = append(unread, h)
		case !h.come && time.Since(h.since) >= answerSlow:
			h.parked = true
			a.removeLocked(h)
		}
	}
	a.admitWaitingLocked()
	a.mu.Unlock()
	for _, h := range unread {
		if a.gone(h.from, answerUnread) {
			h.release() // gRPC leaves what was queued there to the garbage collector
		}
	}
}

func (a *answerBudget) removeLocked(h *heldAnswer) {
	if h.at != nil {
		a.mu.used -= h.bytes
		a.mu.scans -= h.scan
		a.mu.holding.Remove(h.at)
		h.at = nil
		a.leaveShareLocked(h)
	}
}

// resultArrived marks that the first part of an answer is there. A parked read first waits for room again.
func (h *heldAnswer) resultArrived(ctx context.Context) error {
	if h == nil {
		return nil // this call is not bounded
	}
	h.all.mu.Lock()
	h.come = true
	parked := h.parked
	h.parked = false
	h.all.mu.Unlock()
	if parked {
		return h.all.admit(ctx, h)
	}
	return nil
}

// grow takes more room if there is some at once, and reports whether there was.
func (h *heldAnswer) grow(n int64) bool {
	if h == nil {
		return true
	}
	a := h.all
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.mu.used+n > a.limit && a.mu.used > h.bytes {
		return false
	}
	if h.inShare {
		if h.share.used+n > a.shareLimit() && h.share.used > h.bytes {
			return false
		}
		h.share.used += n
	}
	h.bytes += n
	a.mu.used += n
	return true
}

// shrink reduces the room of an answer to its size.
func (h *heldAnswer) shrink(n int64) {
	a := h.all
	a.mu.Lock()
	defer a.mu.Unlock()
	if h.at != nil {
		a.mu.used += n - h.bytes
		if h.inShare {
			h.share.used += n - h.bytes
			a.promoteLocked(h.share)
		}
		a.mu.scans -= h.scan
		h.bytes, h.scan, h.sent = n, 0, true
	}
	a.admitWaitingLocked()
}

func (h *heldAnswer) release() {
	h.all.mu.Lock()
	defer h.all.mu.Unlock()
	h.all.removeLocked(h)
	h.all.admitWaitingLocked()
}

// largestAnswer returns how much a read may use: the rows of its answer, and the encoded message.
func largestAnswer(method string) int64 {
	switch method {
	case pb.KVService_Get_FullMethodName:
		return 2 << 20
	case pb.KVService_Scan_FullMethodName, pb.KVService_MultiGet_FullMethodName:
		return 2 * pageBytes
	case pb.ViewService_GetInView_FullMethodName, pb.ViewService_ScanView_FullMethodName:
		return 4 << 20
	}
	return 0
}

type heldAnswerKey struct{}

// heldAnswerOf returns the room of the read that ctx belongs to.
func heldAnswerOf(ctx context.Context) *heldAnswer {
	h, _ := ctx.Value(heldAnswerKey{}).(*heldAnswer)
	return h
}

// unary is the server's interceptor.
func (a *answerBudget) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	most := largestAnswer(info.FullMethod)
	if c, ok := req.(*pb.CommitRequest); ok && readsAgain(c) {
		most = largestAnswer(pb.KVService_MultiGet_FullMethodName)
	}
	if most == 0 {
		return next(ctx, req)
	}
	h := &heldAnswer{all: a, bytes: min(most, a.limit)}
	if scan, ok := req.(interface{ GetLimit() uint32 }); ok && (scan.GetLimit() == 0 || scan.GetLimit() > scanqueue.FewRows) {
		h.scan = h.bytes
	}
	h.principal, _ = ctx.Value(principalKey{}).(string)
	if p, ok := peer.FromContext(ctx); ok {
		h.from = p.Addr.String()
	}
	if err := a.admit(ctx, h); err != nil {
		return nil, err
	}
	resp, err := next(context.WithValue(ctx, heldAnswerKey{}, h), req)
	m, ok := resp.(proto.Message)
	if err != nil || !ok {
		h.release()
		return resp, err
	}
	size := proto.Size(m)
	if size <= answerSmall {
		h.release()
		return resp, nil
	}
	if err := h.resultArrived(ctx); err != nil { // reads of views do not say so themselves
		return nil, err
	}
	h.shrink(int64(size))
	return &transport.Held{Message: m, Gone: h.release, Call: ctx}, nil
}
