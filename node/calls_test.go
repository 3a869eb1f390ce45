package node

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/pki/tokens"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/kv/serve"
)

// callClient is the client's end of a stream of CallService. It reads only when a test asks for a result.
type callClient struct {
	t       *testing.T
	s       pb.CallService_CallsClient
	cluster *pb.ClusterNodes // the latest
	last    uint64           // id

	parts    map[uint64][]byte
	results  map[uint64]*pb.CallResult
	order    []uint64 // of the results
	messages int
	largest  int // message
	seen     *pb.Seen
	stopping bool
}

func tryCalls(ctx context.Context, t *testing.T, cc grpc.ClientConnInterface) (*callClient, error) {
	s, err := pb.NewCallServiceClient(cc).Calls(ctx)
	if err != nil {
		return nil, err
	}
	c := &callClient{t: t, s: s, parts: map[uint64][]byte{}, results: map[uint64]*pb.CallResult{}}
	return c, c.receive()
}

func openCalls(ctx context.Context, t *testing.T, cc grpc.ClientConnInterface) *callClient {
	t.Helper()
	c, err := tryCalls(ctx, t, cc)
	testutil.Must(t, err)
	return c
}

// receive takes one message.
func (c *callClient) receive() error {
	resp, err := c.s.Recv()
	if err != nil {
		return err
	}
	c.messages, c.largest, c.stopping = c.messages+1, max(c.largest, proto.Size(resp)), c.stopping || resp.Stopping
	if resp.Cluster != nil {
		c.cluster = resp.Cluster
	}
	if resp.Seen != nil {
		c.seen = resp.Seen
	}
	for _, r := range resp.Results {
		if c.parts[r.Id] = append(c.parts[r.Id], r.Response...); !r.More {
			r.Response, c.results[r.Id], c.order = c.parts[r.Id], r, append(c.order, r.Id)
			delete(c.parts, r.Id)
		}
	}
	return nil
}

func (c *callClient) receiveUntil(done func() bool) {
	c.t.Helper()
	for !done() {
		testutil.Must(c.t, c.receive())
	}
}

// end reads the rest of the stream, and returns its status.
func (c *callClient) end() error {
	for {
		if err := c.receive(); err != nil {
			return err
		}
	}
}

// call returns a call of the method whose request this is.
func (c *callClient) call(req proto.Message) *pb.Call {
	c.last++
	call := &pb.Call{Id: c.last}
	call.Request, _ = proto.Marshal(req)
	for number, name := range pb.Call_Method_name {
		if strings.EqualFold(strings.ReplaceAll(name, "_", "")+"Request", "Method"+string(req.ProtoReflect().Descriptor().Name())) {
			call.Method = pb.Call_Method(number)
		}
	}
	return call
}

func (c *callClient) send(calls ...*pb.Call) {
	c.t.Helper()
	testutil.Must(c.t, c.s.Send(&pb.CallsRequest{Calls: calls}))
}

// await returns what a unary call would have returned. reply may be nil.
func (c *callClient) await(call *pb.Call, reply proto.Message) error {
	c.t.Helper()
	c.receiveUntil(func() bool { return c.results[call.Id] != nil })
	r := c.results[call.Id]
	if r.Code == 0 && reply != nil {
		return proto.Unmarshal(r.Response, reply)
	}
	s := new(spb.Status)
	testutil.Must(c.t, proto.Unmarshal(r.Details, s))
	s.Code, s.Message = int32(r.Code), r.Message
	return status.ErrorProto(s)
}

func (c *callClient) do(req, reply proto.Message) error {
	c.t.Helper()
	call := c.call(req)
	c.send(call)
	return c.await(call, reply)
}

func (c *callClient) want(what string, err error, code codes.Code) {
	c.t.Helper()
	if status.Code(err) != code {
		c.t.Errorf("%s: %v, want %s", what, err, code)
	}
}

// stallWriters makes writes of a key wait for five seconds.
func stallWriters(t *testing.T, p *proc, key string) {
	t.Helper()
	_, err := p.kv().Claim(testContext(t), &pb.ClaimRequest{Steps: []*pb.BatchStep{putStep(key, "")}, HoldMs: 5000})
	testutil.Must(t, err)
}

func putBytes(t *testing.T, p *proc, key string, n int) {
	t.Helper()
	_, err := p.kv().Put(testContext(t), &pb.PutRequest{Key: []byte(key), Value: bytes.Repeat([]byte(key[:1]), n)})
	testutil.Must(t, err)
}

func getOf(key string) *pb.GetRequest { return &pb.GetRequest{Key: []byte(key)} }
func putOf(key string) *pb.PutRequest { return &pb.PutRequest{Key: []byte(key), Value: []byte("1")} }

func TestCallsOnAStreamHaveTheResultsOfUnaryCalls(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 1)[0]
		ctx := testContext(t)
		c := openCalls(ctx, t, p.conn)
		putBytes(t, p, "a", 10)
		unknown := putOf("b")
		unknown.ProtoReflect().SetUnknown([]byte{15 << 3, 1})
		absent := &pb.BatchStep{Step: &pb.BatchStep_Check{Check: &pb.CheckStep{Key: []byte("a"), Condition: &pb.CheckStep_Absent{Absent: true}}}}
		left := make(map[string]bool)
		for _, m := range pb.KVService_ServiceDesc.Methods {
			left[m.MethodName] = true
		}
		// A write with a request id gets the first result again only if it has the same principal and contents.
		for _, x := range []struct {
			req, reply proto.Message
			code       codes.Code
		}{
			{getOf("a"), &pb.GetResponse{}, codes.OK},
			{getOf("absent"), &pb.GetResponse{}, codes.NotFound},
			{&pb.MultiGetRequest{Keys: [][]byte{[]byte("a"), []byte("absent")}}, &pb.MultiGetResponse{}, codes.OK},
			{&pb.ScanRequest{}, &pb.ScanResponse{}, codes.OK},
			{&pb.CountRequest{}, &pb.CountResponse{}, codes.OK},
			{&pb.EstimateRequest{Parts: 2}, &pb.EstimateResponse{}, codes.OK},
			{&pb.PutRequest{Key: []byte("b"), RequestId: "1"}, &pb.PutResponse{}, codes.OK},
			{&pb.PutRequest{Key: []byte("a"), IfVersion: new(uint64)}, &pb.PutResponse{}, codes.FailedPrecondition},
			{unknown, &pb.PutResponse{}, codes.InvalidArgument},
			{&pb.DeleteRequest{Key: []byte("b"), RequestId: "2"}, &pb.DeleteResponse{}, codes.OK},
			{&pb.DeleteRangeRequest{Start: []byte("x"), End: []byte("y")}, &pb.DeleteRangeResponse{}, codes.OK},
			{&pb.BatchRequest{Steps: []*pb.BatchStep{absent, putStep("b", "")}, ReturnValue: true}, &pb.BatchResponse{}, codes.FailedPrecondition},
			{&pb.BatchRequest{Steps: slices.Repeat([]*pb.BatchStep{{}}, 2<<20)}, &pb.BatchResponse{}, codes.InvalidArgument}, // not decoded
			{&pb.BeginRequest{Release: true}, &pb.BeginResponse{}, codes.InvalidArgument},
			{&pb.CommitRequest{Steps: []*pb.BatchStep{putStep("c", "")}, RequestId: "3"}, &pb.CommitResponse{}, codes.OK},
			{&pb.ClaimRequest{HoldMs: 9000}, &pb.ClaimResponse{}, codes.InvalidArgument},
			{&pb.LockRequest{First: &pb.LockRange{Start: []byte("x")}}, &pb.LockResponse{}, codes.OK},
			{&pb.LockRequest{Claim: []byte("damaged")}, &pb.LockResponse{}, codes.InvalidArgument},
		} {
			method := strings.TrimSuffix(string(x.req.ProtoReflect().Descriptor().Name()), "Request")
			delete(left, method)
			unary := proto.Clone(x.reply)
			want, got := p.conn.Invoke(ctx, "/shardd.v1.KVService/"+method, x.req, unary), c.do(x.req, x.reply)
			c.want(method, got, x.code)
			if !proto.Equal(unary, x.reply) || !proto.Equal(status.Convert(want).Proto(), status.Convert(got).Proto()) {
				t.Errorf("%s: %v, %v on the stream, but %v, %v as a unary call", method, x.reply, got, unary, want)
			}
		}
		if len(left) > 0 {
			t.Errorf("not called: %v", left)
		}

		garbage, future := &pb.Call{Id: 100, Method: pb.Call_METHOD_GET, Request: []byte{0xff}}, &pb.Call{Id: 101, Method: 99}
		c.send(garbage, future)
		c.want("garbage", c.await(garbage, nil), codes.Internal)
		c.want("an unknown method", c.await(future, nil), codes.Unimplemented)

		last := c.call(putOf("last"))
		c.send(last)
		testutil.Must(t, c.s.CloseSend())
		if err := c.end(); err != io.EOF || c.await(last, nil) != nil || len(c.s.Trailer()) > 0 {
			t.Errorf("after the client's end: %v, the results %v and the trailers %v", err, c.order, c.s.Trailer())
		}
	})
}

func TestResultsOfManyCallsShareMessages(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 1)[0]
		c := openCalls(testContext(t), t, p.conn)
		var calls []*pb.Call
		for i := range 10_000 { // the most that calls.proto allows
			calls = append(calls, c.call(putOf(fmt.Sprint(i))))
		}
		c.send(calls...)
		for _, call := range calls {
			testutil.Must(t, c.await(call, nil))
		}
		if c.messages > len(calls)/2 {
			t.Errorf("%d results took %d messages", len(calls), c.messages)
		}
		c.send(slices.Repeat([]*pb.Call{{}}, 100_000)...)
		c.want("too many calls in a message", c.end(), codes.InvalidArgument)
	})
}

func TestASlowCallDelaysNoOtherAndEndsWithItsDeadlineOrCancellation(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 1)[0]
		c := openCalls(testContext(t), t, p.conn)
		stallWriters(t, p, "slow")
		began := time.Now()
		patient, hasty, cancelled, quick := c.call(putOf("slow")), c.call(putOf("slow")), c.call(putOf("slow")), c.call(putOf("quick"))
		hasty.TimeoutMs = 1000
		c.send(patient, hasty, cancelled, quick)
		endsWithin := func(what string, call *pb.Call, succeeds bool, least, most time.Duration) {
			t.Helper()
			err := c.await(call, nil)
			if took := time.Since(began); (err == nil) != succeeds || took < least || took > most {
				t.Errorf("%s: %v after %s", what, err, took)
			}
		}
		endsWithin("another call", quick, true, 0, 100*time.Millisecond)
		testutil.Must(t, c.s.Send(&pb.CallsRequest{Cancel: []uint64{cancelled.Id, quick.Id, 999}}))
		endsWithin("a cancelled call", cancelled, false, 0, 200*time.Millisecond)
		endsWithin("a call with a deadline", hasty, false, 500*time.Millisecond, 1100*time.Millisecond)

		c.send(patient)
		c.want("an id that is in use", c.end(), codes.InvalidArgument)
		endsWithin("the call that has the id", patient, true, 4*time.Second, 6*time.Second)
	})
}

func TestALargeResponseLetsSmallOnesPass(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 1)[0]
		var keys [][]byte
		for i := range 12 { // more than the client's window
			keys = append(keys, fmt.Appendf(nil, "%c", 'a'+i))
			putBytes(t, p, string(keys[i]), 1<<20)
		}
		c := openCalls(testContext(t), t, p.conn)
		large, dropped := c.call(&pb.MultiGetRequest{Keys: keys}), c.call(&pb.MultiGetRequest{Keys: keys})
		c.send(large, dropped)
		c.receiveUntil(func() bool { return len(c.parts) == 2 })
		small := c.call(putOf("small"))
		testutil.Must(t, c.s.Send(&pb.CallsRequest{Calls: []*pb.Call{small}, Cancel: []uint64{dropped.Id}}))
		time.Sleep(time.Second) // the window is full, and the small result waits
		var got pb.MultiGetResponse
		testutil.Must(t, c.await(large, &got))
		if len(got.Rows) != len(keys) || slices.ContainsFunc(got.Rows, func(r *pb.Row) bool { return !bytes.Equal(r.Value, bytes.Repeat(r.Key, 1<<20)) }) {
			t.Error("the parts do not add up to the response")
		}
		if !slices.Equal(c.order, []uint64{small.Id, dropped.Id, large.Id}) || c.largest > 256<<10 {
			t.Errorf("the results came in the order %v, in messages of up to %d bytes", c.order, c.largest)
		}
		c.want("a response that was cancelled midway", c.await(dropped, nil), codes.Canceled)
		if n := p.n.requests.ResponseBytes(); n != 0 {
			t.Errorf("%d bytes of responses are still counted", n)
		}
	})
}

// spiedCalls serves CallService of a node at another address, with one interceptor.
func spiedCalls(t *testing.T, p *proc, maxCalls int, spy grpc.UnaryServerInterceptor) *grpc.ClientConn {
	at := newProc(t, "spy")
	lis, err := at.Host.Listen(at.Addr())
	testutil.Must(t, err)
	server := grpc.NewServer(grpc.WaitForHandlers(true))
	pb.RegisterCallServiceServer(server, p.n.requests.NewCallService(serve.CallsConfig{
		KV: &pb.KVService_ServiceDesc, Unary: []grpc.UnaryServerInterceptor{spy, p.n.requests.Unary}, Callers: p.n.auth, MaxCalls: maxCalls,
	}))
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(lis) })
	t.Cleanup(func() {
		server.Stop()
		serving.Wait()
	})
	return at.connect()
}

func TestAClientThatDoesNotReadItsResultsHoldsBoundedMemory(t *testing.T) {
	for name, size := range map[string]int{"small responses": 60 << 10, "large responses": 1 << 20} {
		runInVirtualTime(t, name, func(t *testing.T) {
			p, _ := oneNodeWith(t, func(c *Config) { c.Settings.MemoryBytes = 256 << 20 })
			putBytes(t, p, "k", size)
			var built atomic.Int64
			cc := spiedCalls(t, p, 2000, func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
				time.Sleep(time.Millisecond) // all calls of the message begin before the first has a result
				resp, err := next(ctx, req)
				if err == nil {
					built.Add(int64(size))
				}
				return resp, err
			})
			ctx, leave := context.WithCancel(testContext(t))
			defer leave()
			c := openCalls(ctx, t, cc)
			var calls []*pb.Call
			for range 4000 {
				calls = append(calls, c.call(getOf("k")))
			}
			c.send(calls...)
			time.Sleep(400 * time.Millisecond) // the node's intake does not know this connection, and would soon call it gone
			if n := built.Load(); n < rpc.StreamWindow || n > p.n.memory.responses+rpc.StreamWindow {
				t.Errorf("the node has built %d bytes of responses, and has %d for them", n, p.n.memory.responses)
			}
			leave()
			time.Sleep(50 * time.Millisecond)
			if n := p.n.requests.ResponseBytes(); n != 0 {
				t.Errorf("%d bytes are still counted after the client has left", n)
			}
		})
	}
}

func TestCallsBeyondTheLimitOfAStreamWaitUnlessTheirMessageIsLarge(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 1)[0]
		var begun atomic.Int64
		gate := make(chan struct{})
		cc := spiedCalls(t, p, 2, func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			begun.Add(1)
			<-gate
			return next(ctx, req)
		})
		waiting, refused := openCalls(testContext(t), t, cc), openCalls(testContext(t), t, cc)
		third := waiting.call(putOf("c"))
		waiting.send(waiting.call(putOf("a")), waiting.call(putOf("b")), third)
		large := refused.call(&pb.PutRequest{Key: []byte("large"), Value: make([]byte, 1<<20)})
		refused.send(refused.call(putOf("a")), refused.call(putOf("b")), large)
		refused.want("a call of a large message", refused.await(large, nil), codes.ResourceExhausted)
		time.Sleep(time.Second)
		if n := begun.Load(); n != 4 {
			t.Errorf("%d calls have begun on two streams with room for two each", n)
		}
		close(gate)
		testutil.Must(t, waiting.await(third, nil))
		refused.want("its key", refused.do(getOf("large"), nil), codes.NotFound)
	})
}

func TestACallOnAStreamHasOnlyItsOwnMetadata(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 1)[0]
		got := make(chan string, 1)
		cc := spiedCalls(t, p, 2, func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			md, _ := metadata.FromIncomingContext(ctx)
			maps.DeleteFunc(md, func(_ string, values []string) bool { return len(values) == 0 })
			got <- fmt.Sprint(map[string][]string(md))
			return next(ctx, req)
		})
		c := openCalls(metadata.AppendToOutgoingContext(testContext(t), "authorization", "first", "shardd-hop", "1"), t, cc)
		for _, x := range []struct {
			authorization, traceparent string
			low                        bool
			want                       string
		}{
			{want: "map[authorization:[first]]"},
			{low: true, traceparent: "00-1", want: "map[authorization:[first] shardd-priority:[low] traceparent:[00-1]]"},
			{authorization: "second", want: "map[authorization:[second]]"},
			{want: "map[authorization:[second]]"},
		} {
			call := c.call(putOf("a"))
			call.LowPriority, call.Traceparent = x.low, x.traceparent
			testutil.Must(t, c.s.Send(&pb.CallsRequest{Calls: []*pb.Call{call}, Authorization: x.authorization}))
			testutil.Must(t, c.await(call, nil))
			if md := <-got; md != x.want {
				t.Errorf("the call has %s, want %s", md, x.want)
			}
		}
	})
}

func TestCallsOnAStreamFollowTokensAndTheAccessDocument(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ca := pkitest.New(t, base.ClusterID{})
		p := newProc(t, "1").withTLS(ca, 1, "")
		log := p.audited(t)
		p.start()
		initAll(t, p, []*proc{p}, 1)
		settled(t, p, 1)
		signer, err := tokens.NewSigner()
		testutil.Must(t, err)
		version := 1
		apply := func(grants, more string) {
			t.Helper()
			resp, err := p.admin().ApplyAccess(testContext(t), &pb.ApplyAccessRequest{Yaml: fmt.Sprintf(`version: %d
principals: [{name: ops, grants: [{admin: true}]}, {name: shop, grants: [{on: {prefix: shop/}, may: %s}]}]
%s`, version, grants, more)})
			testutil.Must(t, err)
			version = int(resp.Version)
		}
		keys := fmt.Sprintf("tokenKeys: [{name: k1, key: %q}]\n", signer.Key())
		bearer := func(lifetime time.Duration) string {
			token, err := signer.Token(pki.Identity{Cluster: ca.Cluster, Principal: "shop"}, time.Now(), lifetime)
			testutil.Must(t, err)
			return "Bearer " + token
		}
		apply("[read, write]", keys)
		cc := p.connect(dialAs(t, pki.Files{CA: ca.File})...)
		_, err = tryCalls(t.Context(), t, cc)
		if status.Code(err) != codes.Unauthenticated {
			t.Errorf("a stream without a token: %v", err)
		}
		c := openCalls(metadata.AppendToOutgoingContext(t.Context(), "authorization", bearer(time.Second)), t, cc)
		c.want("a granted key", c.do(putOf("shop/1"), nil), codes.OK)
		c.want("another key", c.do(putOf("other"), nil), codes.PermissionDenied)

		time.Sleep(time.Minute)
		c.cluster = nil
		testutil.Must(t, c.s.Send(&pb.CallsRequest{Describe: true}))
		c.want("an expired token", c.do(getOf("shop/1"), nil), codes.Unauthenticated)
		if c.cluster != nil {
			t.Error("the node describes the cluster for an expired token")
		}
		testutil.Must(t, c.s.Send(&pb.CallsRequest{Authorization: bearer(time.Hour)}))
		c.want("a renewed token", c.do(getOf("shop/1"), nil), codes.OK)
		if c.cluster == nil {
			t.Error("the node does not describe the cluster after the renewal")
		}

		apply("read", keys)
		c.want("a revoked grant", c.do(putOf("shop/1"), nil), codes.PermissionDenied)
		c.want("a grant that is left", c.do(getOf("shop/1"), nil), codes.OK)
		apply("read", "")
		c.want("a token whose key was removed", c.do(getOf("shop/1"), nil), codes.Unauthenticated)

		testutil.Must(t, p.term())
		if text, lines := auditLines(t, log); len(find(lines, map[string]any{"call": "Put", "who": "shop", "outcome": "denied"})) == 0 {
			t.Errorf("the audit log has no denied put:\n%s", text)
		}
	})
}

func TestAStreamAndItsCallsCountAgainstTheQuota(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		l := newLimited(t)
		l.limit("streams: 2")
		ctx, cc := testContext(t), l.dialAs(l.shop)
		c := openCalls(ctx, t, cc)
		stallWriters(t, l.proc, "slow")
		c.send(c.call(putOf("slow")))
		time.Sleep(time.Second)
		l.wantRefused(c.do(getOf("a"), nil), "2 streams and calls")
		_, err := tryCalls(ctx, t, cc)
		l.wantRefused(err, "2 streams and calls")
		left := time.Now()
		cc.Close()
		if l.free(); time.Since(left) > time.Second {
			t.Error("a call has outlived its stream")
		}
	})
}

func TestAStoppingNodeSaysWhichCallsNeverBegan(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 1)[0]
		cc := p.connect() // term closes p.conn
		idle, c := openCalls(testContext(t), t, cc), openCalls(testContext(t), t, cc)
		_, err := p.kv().Claim(testContext(t), &pb.ClaimRequest{Steps: []*pb.BatchStep{putStep("slow", "")}, HoldMs: 500})
		testutil.Must(t, err)
		slow := c.call(putOf("slow"))
		c.send(slow)
		testutil.Must(t, c.do(putOf("a"), nil))
		var stop sync.WaitGroup
		stop.Go(func() { _ = p.term() })
		defer stop.Wait()
		c.receiveUntil(func() bool { return c.stopping })
		if err := c.do(putOf("late"), nil); status.Code(err) != codes.Unavailable || rpc.OutcomeIn(err) != rpc.NotDone {
			t.Errorf("a call after the notice: %v", err)
		}
		if c.results[slow.Id] != nil {
			t.Fatal("the slow call has ended before the test could use it")
		}
		testutil.Must(t, c.await(slow, nil))
		if err := idle.end(); !idle.stopping || status.Code(err) != codes.Unavailable || rpc.OutcomeIn(err) != rpc.NotDone {
			t.Errorf("an idle stream ends with %v; it was told before: %v", err, idle.stopping)
		}
		if err := c.end(); status.Code(err) != codes.Unavailable || rpc.OutcomeIn(err) != rpc.NotDone {
			t.Errorf("a busy stream ends with %v", err)
		}
	})
}

func TestAStreamOfCallsNamesItsClusterAndTheLiveNodes(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 3, 1)
		p, m := ps[0], ps[0].n.member.Load()
		ours := metadata.AppendToOutgoingContext(testContext(t), rpc.ClusterKey, m.cluster.String())
		c := openCalls(ours, t, p.conn)
		if c.cluster.GetClusterId() != m.cluster.String() || c.cluster.NodeId != uint64(m.self) || c.cluster.Clients != 1 {
			t.Fatalf("the first response has %v", c.cluster)
		}
		awaitLive := func(want ...*proc) {
			t.Helper()
			c.receiveUntil(func() bool {
				return slices.EqualFunc(c.cluster.Nodes, want, func(n *pb.LiveNode, p *proc) bool { return n.Address == p.Addr() })
			})
		}
		awaitLive(ps...)
		testutil.Must(t, ps[2].term())
		awaitLive(ps[:2]...)
		ps[2].moveAddr()
		ps[2].start()
		awaitLive(ps...)

		openCalls(ours, t, p.conn)
		testutil.Must(t, c.s.Send(&pb.CallsRequest{Describe: true}))
		c.receiveUntil(func() bool { return c.cluster.Clients == 2 })

		theirs := metadata.AppendToOutgoingContext(testContext(t), rpc.ClusterKey, base.ClusterID{1}.String())
		_, refused := tryCalls(theirs, t, p.conn)
		watch, err := pb.NewWatchServiceClient(p.conn).Watch(theirs, &pb.WatchRequest{})
		testutil.Must(t, err)
		_, err = watch.Recv()
		for _, err := range []error{refused, err} {
			if status.Code(err) != codes.Unavailable || rpc.OutcomeIn(err) != rpc.NotDone {
				t.Errorf("a stream for another cluster: %v", err)
			}
		}
	})
}

func TestACallCommitsAboveWhatItsClientHasSeen(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 1)[0]
		c := openCalls(testContext(t), t, p.conn)
		putAfter := func(ahead time.Duration) (seen, version uint64) {
			seen = wire.TimestampAt(p.Clock.Wall().Add(ahead))
			call, resp := c.call(putOf("a")), new(pb.PutResponse)
			testutil.Must(t, c.s.Send(&pb.CallsRequest{Calls: []*pb.Call{call}, Seen: &pb.Seen{Version: seen, Issuer: 1}}))
			testutil.Must(t, c.await(call, resp))
			return seen, resp.Version
		}
		if seen, version := putAfter(time.Second); version <= seen || c.seen.GetVersion() < version || c.seen.Issuer != 1 {
			t.Errorf("after %d, a put has version %d, and its message has %v", seen, version, c.seen)
		}
		if _, version := putAfter(time.Hour); version > wire.TimestampAt(p.Clock.Wall().Add(time.Minute)) {
			t.Errorf("a version that a client has made up has pushed a put to %d", version)
		}
	})
}
