package serve

import (
	"context"
	"errors"
	"io"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// resultPart is the size of the parts of a large response, and so about what a small result waits behind, beyond the network's buffers.
	resultPart = responseFrame / 2
	// maxWaitingMessage is the size up to which a request message may wait for room. Package intake does not count smaller ones either.
	maxWaitingMessage = 256 << 10
	// maxMetadata bounds a token or a trace context, which no quota counts.
	maxMetadata = 16 << 10
)

// callStream serves one stream of CallService.
//
//	reader   request message -> a worker for each call -> the interceptors and the handler of the unary RPC -> finish
//	writer   finished calls -> response messages; it runs in the gRPC handler, because only its return ends the stream
//
// The stream decides nothing about a call. It only does what HTTP/2 and gRPC do for unary calls: it gives each call a context,
// bounds how many are open, and interleaves their responses.
//
// A call is open from its start until the writer has taken the last part of its result. What a client can make the node hold by
// not reading is bounded in two steps. Large responses to reads count against the responseBudget, as those of unary calls do. All
// other results count as the stream's backlog. While that exceeds a message, the reader starts no calls, so that flow control
// stops the client, and the reads that are already running charge even small responses to the budget.
//
// INVARIANT(begun): every call that has begun is open, and none begins once ended is set. So if the writer sets ended while no call is
// open, it has sent the result of every call that has begun, and may say NOT_DONE of all others.
type callStream struct {
	*CallService
	m       *Member
	s       pb.CallService_CallsServer
	ctx     context.Context // ends with the handler
	wake    chan struct{}   // capacity 1: the writer has work
	taken   chan struct{}   // capacity 1: the writer has made room
	running sync.WaitGroup
	backlog atomic.Int64 // bytes of finished calls that nothing else counts
	caller  atomic.Pointer[callContexts]
	seen    atomic.Pointer[pb.Seen] // the last that the client has sent, or nil

	mu struct {
		sync.Mutex
		open         map[uint64]*streamCall
		small, large []*streamCall // finished, in the order in which they are sent
		describe     bool          // the client is due a ClusterNodes
		readErr      error         // set once the reader has ended
		ended        bool
	}
}

// callContexts has the parents of the contexts of calls, which change with the client's token.
type callContexts struct{ normal, low context.Context }

// streamCall is an open call.
type streamCall struct {
	cancel    context.CancelFunc
	cancelled bool // by the client; guarded by callStream.mu

	// The call's worker sets these before finish. Afterwards callStream.mu guards them.
	result  pb.CallResult // its Response is what is left to send
	backlog int64
	release func() // frees the response in the responseBudget; nil if it does not count there
}

type callStreamKey struct{}

// isBacklogged reports whether a call belongs to a stream whose client is behind with reading.
func isBacklogged(ctx context.Context) bool {
	st, ok := ctx.Value(callStreamKey{}).(*callStream)
	return ok && st.backlog.Load() > responseFrame
}

// observeCaller is Member.observe for a write that may belong to a stream.
func observeCaller(ctx context.Context) error {
	st, ok := ctx.Value(callStreamKey{}).(*callStream)
	if !ok {
		return nil
	}
	seen := st.seen.Load()
	return st.m.observe(ctx, wire.Seen{Version: seen.GetVersion(), Issuer: seen.GetIssuer()}, rpc.ClassClient)
}

func newCallStream(ctx context.Context, c *CallService, m *Member, s pb.CallService_CallsServer) *callStream {
	st := &callStream{CallService: c, m: m, s: s, wake: make(chan struct{}, 1), taken: make(chan struct{}, 1)}
	// A handler would otherwise add its trailers to those of the shared stream.
	ctx = grpc.NewContextWithServerTransportStream(ctx, nil)
	st.ctx = context.WithValue(ctx, callStreamKey{}, st)
	st.mu.open = make(map[uint64]*streamCall)
	st.authorize(metadata.ValueFromIncomingContext(ctx, "authorization"))
	return st
}

// authorize sets the token of later calls. Their metadata has only the keys that are named here and in begin. The stream's own
// keys, such as the cluster or gRPC's count of attempts, say nothing about a call.
func (st *callStream) authorize(authorization []string) {
	ctx := st.cfg.Callers.RememberToken(st.ctx)
	with := func(priority []string) context.Context {
		return metadata.NewIncomingContext(ctx, metadata.MD{"authorization": authorization, rpc.PriorityKey: priority})
	}
	st.caller.Store(&callContexts{
		normal: with(metadata.ValueFromIncomingContext(st.ctx, rpc.PriorityKey)),
		low:    with([]string{"low"}),
	})
}

// read takes requests until the client closes its side (io.EOF), or the stream breaks.
func (st *callStream) read() error {
	for {
		req, err := st.s.Recv()
		if err != nil {
			return err
		}
		if err := st.takeRequest(req); err != nil {
			return err
		}
	}
}

func (st *callStream) cancelAll(ids []uint64) {
	if len(ids) == 0 {
		return
	}
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, id := range ids {
		if c := st.mu.open[id]; c != nil {
			c.cancelled = true
			c.cancel()
		}
	}
}

func (st *callStream) takeRequest(req *pb.CallsRequest) error {
	arrived := time.Now()
	switch n := len(req.Authorization); {
	case n > maxMetadata:
		return invalid("the authorization has %d bytes, but the limit is %d", n, maxMetadata)
	case n > 0:
		st.authorize([]string{req.Authorization})
	}
	if req.Seen != nil {
		st.seen.Store(req.Seen)
	}
	st.cancelAll(req.Cancel) // the new calls may need their room
	refused, err := st.beginAll(req, arrived)
	if err != nil {
		return err
	}
	st.cancelAll(req.Cancel) // it may name those
	st.mu.Lock()
	st.mu.describe = st.mu.describe || req.Describe
	st.mu.Unlock()
	if req.Describe {
		ctxutil.Poke(st.wake)
	}
	if refused {
		return st.awaitRoom() // refusals take memory too
	}
	return nil
}

// beginAll begins the calls of a message as the stream has room for them. Nothing counts the memory of a message that waits, so the
// calls of a large one are refused instead.
func (st *callStream) beginAll(req *pb.CallsRequest, arrived time.Time) (refused bool, _ error) {
	size := 0
	var refusal *streamCall
	for _, call := range req.Calls {
		if refusal == nil && !st.hasRoom() {
			if size == 0 {
				size = proto.Size(req)
			}
			if size > maxWaitingMessage {
				refusal = new(streamCall)
				// The request is not decoded, so it may have a request id. An earlier attempt may then have been written (A8).
				refusal.fail(rpc.WithOutcome(codes.ResourceExhausted, rpc.OutcomeUnknown,
					"the stream has too many calls that are running or have unread results (this attempt wrote nothing)"))
			} else if err := st.awaitRoom(); err != nil {
				return false, err
			}
		}
		if err := st.begin(call, arrived, refusal); err != nil {
			return false, err
		}
	}
	return refusal != nil, nil
}

func (st *callStream) hasRoom() bool {
	st.mu.Lock()
	defer st.mu.Unlock()
	return len(st.mu.open) < st.cfg.MaxCalls && st.backlog.Load() <= responseFrame
}

func (st *callStream) awaitRoom() error {
	for !st.hasRoom() {
		select {
		case <-st.taken:
		case <-st.ctx.Done():
			return status.FromContextError(st.ctx.Err()).Err()
		}
	}
	return nil
}

// begin opens a call and runs it. If refusal is not nil, the call gets the error of that one instead.
func (st *callStream) begin(call *pb.Call, arrived time.Time, refusal *streamCall) error {
	c := new(streamCall)
	c.result.Id = call.Id
	ctx := st.parentOf(call)
	if call.TimeoutMs > 0 {
		ctx, c.cancel = context.WithDeadline(ctx, arrived.Add(time.Duration(call.TimeoutMs)*time.Millisecond))
	} else {
		ctx, c.cancel = context.WithCancel(ctx)
	}
	if err := st.open(c); err != nil {
		c.cancel()
		return err
	}
	if refusal != nil {
		c.result.Code, c.result.Message, c.result.Details = refusal.result.Code, refusal.result.Message, refusal.result.Details
		st.finish(c)
		return nil
	}
	st.run(func() {
		if err := c.respond(st.invoke(ctx, call)); err != nil {
			c.fail(err)
		}
		st.finish(c)
	})
	return nil
}

func (st *callStream) parentOf(call *pb.Call) context.Context {
	caller := st.caller.Load()
	ctx := caller.normal
	if call.LowPriority {
		ctx = caller.low
	}
	if n := len(call.Traceparent); n == 0 || n > maxMetadata {
		return ctx
	}
	md, _ := metadata.FromIncomingContext(ctx) // a copy
	md["traceparent"] = []string{call.Traceparent}
	return metadata.NewIncomingContext(ctx, md)
}

// open registers a call, which must then finish.
func (st *callStream) open(c *streamCall) error {
	st.mu.Lock()
	defer st.mu.Unlock()
	switch id := c.result.Id; {
	case st.mu.ended:
		return io.EOF
	case st.mu.open[id] != nil:
		return invalid("the id %d belongs to a call that is still running", id)
	}
	st.mu.open[c.result.Id] = c
	st.running.Add(1)
	return nil
}

// invoke runs the unary handler of a call.
func (st *callStream) invoke(ctx context.Context, call *pb.Call) (any, error) {
	request := call.Request
	call.Request, call.Traceparent = nil, "" // the quota counts only the decoded request
	handler := st.handlers[call.Method]
	if handler == nil {
		return nil, notDone(codes.Unimplemented, "method %d is unknown to this node: upgrade it", call.Method)
	}
	return handler(st.kv, ctx, func(into any) error {
		err := rpc.NewCodec().Unmarshal(mem.BufferSlice{mem.SliceBuffer(request)}, into)
		request = nil
		if err != nil {
			return status.Errorf(codes.Internal, "cannot decode the request: %v", err) // gRPC's code for that
		}
		return nil
	}, st.intercept)
}

// respond encodes what a handler has returned, unless that is an error.
func (c *streamCall) respond(resp any, err error) error {
	if err != nil {
		return err
	}
	if held, ok := resp.(*rpc.Held); ok {
		resp, c.release = held.Message, held.Gone
	}
	if c.result.Response, err = proto.Marshal(resp.(proto.Message)); err != nil {
		return status.Errorf(codes.Internal, "cannot encode the response: %v", err)
	}
	return nil
}

// fail makes an error the result.
func (c *streamCall) fail(err error) {
	s, ok := status.FromError(err)
	if !ok {
		s = status.FromContextError(err)
	}
	p := s.Proto()
	p.Message = strings.ToValidUTF8(p.Message, "\uFFFD") // protobuf would refuse to encode the whole message
	c.result.Response, c.result.Code, c.result.Message = nil, uint32(p.Code), p.Message
	if len(p.Details) > 0 {
		c.result.Details, _ = proto.Marshal(p) // a status without details claims less
	}
}

// size returns about how many bytes the rest of the result takes in a message.
func (c *streamCall) size() int {
	const framing = 24
	return framing + len(c.result.Response) + len(c.result.Message) + len(c.result.Details)
}

// finish hands the result of a call to the writer.
func (st *callStream) finish(c *streamCall) {
	defer st.running.Done()
	c.cancel()
	if c.release == nil {
		c.backlog = int64(c.size())
		st.backlog.Add(c.backlog)
	}
	st.mu.Lock()
	if len(c.result.Response) > resultPart {
		st.mu.large = append(st.mu.large, c)
	} else {
		st.mu.small = append(st.mu.small, c)
	}
	st.mu.Unlock()
	ctxutil.Poke(st.wake)
}

// write is the writer's loop. It returns the status of the stream.
func (st *callStream) write() error {
	nodes, refuse := st.nodes.Load(), st.srv.refuse
	seen, describe := uint64(0), false
	resp := &pb.CallsResponse{Cluster: st.describe(st.m, nodes)}
	for {
		if len(resp.Results) > 0 || resp.Cluster != nil || resp.Stopping {
			if err := st.s.Send(resp); err != nil {
				return err
			}
		}
		if ended, err := st.ended(refuse == nil); ended {
			return err
		}
		resp = new(pb.CallsResponse)
		select {
		case <-st.wake:
		case <-nodes.replaced:
			nodes, describe = st.nodes.Load(), true
		case <-refuse:
			refuse, resp.Stopping = nil, true
		case <-st.ctx.Done():
			return status.FromContextError(st.ctx.Err()).Err()
		}
		st.yieldToCalls()
		describe = st.takeResults(resp) || describe
		if describe && st.cfg.Callers.MayCall(st.caller.Load().normal) { // or else after the client has renewed its token
			resp.Cluster, describe = st.describe(st.m, nodes), false
		}
		if len(resp.Results) == 0 {
			continue
		}
		if now := st.m.Router.Seen(); now.Version > seen {
			seen, resp.Seen = now.Version, &pb.Seen{Version: now.Version, Issuer: now.Issuer}
		}
	}
}

// yieldToCalls lets the calls that can finish now do so. Calls often become ready together, such as the writes of one Raft entry,
// but the first of them wakes the writer ahead of the others. gRPC's Send does not block while its buffer has room.
func (st *callStream) yieldToCalls() {
	st.mu.Lock()
	running := len(st.mu.open) - len(st.mu.small) - len(st.mu.large)
	st.mu.Unlock()
	if running > 0 {
		runtime.Gosched()
	}
}

// takeResults fills a message: first with small results, and then with parts of the large ones in turn. Each kind gets a share of every
// message, so that neither starves. It reports whether the client has asked for a ClusterNodes.
func (st *callStream) takeResults(resp *pb.CallsResponse) (describe bool) {
	st.mu.Lock()
	defer st.mu.Unlock()
	size, n := 0, 0
	for ; n < len(st.mu.small) && size < responseFrame; n++ {
		size += st.mu.small[n].size()
	}
	resp.Results = make([]*pb.CallResult, n, n+1)
	for i, c := range st.mu.small[:n] {
		resp.Results[i] = st.closeLocked(c)
	}
	st.mu.small = slices.Delete(st.mu.small, 0, n)
	for first := true; len(st.mu.large) > 0 && (first || size < responseFrame); first = false {
		resp.Results = append(resp.Results, st.takePartLocked())
		size += resultPart
	}
	if len(st.mu.small)+len(st.mu.large) > 0 {
		ctxutil.Poke(st.wake)
	}
	ctxutil.Poke(st.taken)
	describe, st.mu.describe = st.mu.describe, false
	return describe
}

// takePartLocked returns the next part of the large result whose turn it is.
func (st *callStream) takePartLocked() *pb.CallResult {
	c := st.mu.large[0]
	st.mu.large[0], st.mu.large = nil, st.mu.large[1:]
	if c.cancelled {
		c.fail(context.Canceled)
	}
	rest := c.result.Response
	if len(rest) <= resultPart {
		return st.closeLocked(c)
	}
	c.result.Response, st.mu.large = rest[resultPart:], append(st.mu.large, c)
	return &pb.CallResult{Id: c.result.Id, Response: rest[:resultPart], More: true}
}

// closeLocked frees the room of a call, and returns what is left of its result.
func (st *callStream) closeLocked(c *streamCall) *pb.CallResult {
	delete(st.mu.open, c.result.Id)
	st.backlog.Add(-c.backlog)
	if c.release != nil {
		c.release()
		c.result.Response = slices.Clone(c.result.Response) // the send may block, and must not keep the earlier parts in memory
	}
	return &c.result
}

// ended reports whether the stream is over, and with which status.
func (st *callStream) ended(stopping bool) (bool, error) {
	st.mu.Lock()
	defer st.mu.Unlock()
	err := st.mu.readErr
	if len(st.mu.open) > 0 || st.mu.describe || err == nil && !stopping {
		return false, nil
	}
	st.mu.ended = true
	switch {
	case err == nil:
		return true, notDone(codes.Unavailable, "the node is stopping")
	case errors.Is(err, io.EOF):
		return true, nil
	}
	return true, err
}

// abandon waits for the running calls, whose contexts must have ended, and drops all results.
func (st *callStream) abandon() {
	st.mu.Lock()
	st.mu.ended = true
	st.mu.Unlock()
	st.running.Wait()
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, c := range st.mu.open {
		st.closeLocked(c)
	}
}
