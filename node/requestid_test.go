package node

import (
	"context"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// addOnce returns a batch with a request id that adds 1 to each key.
func addOnce(id string, keys ...string) *pb.BatchRequest {
	req := &pb.BatchRequest{RequestId: id}
	for _, key := range keys {
		add := &pb.ModifyStep{Key: []byte(key), Operation: &pb.ModifyStep_Add{Add: 1}}
		req.Steps = append(req.Steps, &pb.BatchStep{Step: &pb.BatchStep_Modify{Modify: add}})
	}
	return req
}

// sendWrite makes the call that a request belongs to. It returns the response, or else the whole status.
func sendWrite(t *testing.T, kv pb.KVServiceClient, req proto.Message) (resp proto.Message, _ codes.Code) {
	var err error
	switch ctx := testContext(t); req := req.(type) {
	case *pb.PutRequest:
		resp, err = kv.Put(ctx, req)
	case *pb.DeleteRequest:
		resp, err = kv.Delete(ctx, req)
	case *pb.DeleteRangeRequest:
		resp, err = kv.DeleteRange(ctx, req)
	case *pb.BatchRequest:
		resp, err = kv.Batch(ctx, req)
	case *pb.CommitRequest:
		resp, err = kv.Commit(ctx, req)
	}
	if err != nil {
		return status.Convert(err).Proto(), status.Code(err)
	}
	return resp, codes.OK
}

func mustWrite(t *testing.T, kv pb.KVServiceClient, req proto.Message) proto.Message {
	t.Helper()
	resp, code := sendWrite(t, kv, req)
	if code != codes.OK {
		t.Fatalf("%v: %v", req, resp)
	}
	return resp
}

// numberAfter sends a batch, and returns the number in its response.
func numberAfter(t *testing.T, kv pb.KVServiceClient, req *pb.BatchRequest) int64 {
	t.Helper()
	return mustWrite(t, kv, req).(*pb.BatchResponse).Number
}

func scanAllRows(t *testing.T, p *proc) *pb.ScanResponse {
	t.Helper()
	resp, err := p.kv().Scan(testContext(t), &pb.ScanRequest{})
	if err != nil {
		t.Fatal(err)
	}
	return resp
}

func TestARepeatedRequestGetsItsFirstResultWhateverBecomesOfItsShard(t *testing.T) {
	inVirtualTime(t, testARepeatedRequestGetsItsFirstResultWhateverBecomesOfItsShard)
}

func testARepeatedRequestGetsItsFirstResultWhateverBecomesOfItsShard(t *testing.T) {
	ps := startProcs(t, 3)
	initAll(t, ps[0], ps, 2) // split at k001
	settled(t, ps[0], 2)
	c := unaryCaller{t, ps, ps[0].kv(), ps[0].kv()}
	c.commit(codes.OK, nil, putStep("taken", "old"), putStep("text", "no number"))
	tokens := [][]byte{c.get("e").ReadToken, c.get("v").ReadToken}
	absent := &pb.BatchStep{Step: &pb.BatchStep_Check{Check: &pb.CheckStep{Key: []byte("taken"), Condition: &pb.CheckStep_Absent{Absent: true}}}}
	writes := []struct {
		req   proto.Message
		code  codes.Code
		first proto.Message
	}{
		{req: &pb.DeleteRangeRequest{RequestId: "range over shards", Unbounded: true, End: []byte("s")}},
		{req: &pb.DeleteRangeRequest{RequestId: "range in a shard", Start: []byte("a"), End: []byte("j")}},
		{req: &pb.PutRequest{RequestId: "put", Key: []byte("a"), Value: []byte("first")}},
		{req: &pb.PutRequest{RequestId: "create", Key: []byte("d\x00"), IfVersion: proto.Uint64(0)}},
		{req: &pb.PutRequest{RequestId: "failed put", Key: []byte("taken"), IfVersion: proto.Uint64(0)}, code: codes.FailedPrecondition},
		{req: &pb.DeleteRequest{RequestId: "delete", Key: []byte("f")}},
		{req: addOnce("add", "n")},
		{req: addOnce("lowest key last", "h", "b")},
		{req: addOnce("over shards", "x", "d")},
		{req: addOnce("not a number", "b", "text"), code: codes.InvalidArgument},
		{req: &pb.BatchRequest{RequestId: "failed over shards", Steps: []*pb.BatchStep{putStep("g", ""), absent}, ReturnValue: true},
			code: codes.FailedPrecondition},
		{req: &pb.BatchRequest{RequestId: "failed in a shard", Steps: []*pb.BatchStep{absent}, ReturnValue: true}, code: codes.FailedPrecondition},
		{req: &pb.CommitRequest{RequestId: "read only", ReadTokens: tokens}},
		{req: &pb.CommitRequest{RequestId: "commit", ReadTokens: tokens, Steps: []*pb.BatchStep{putStep("e", "1"), putStep("v", "1")}}},
		{req: &pb.CommitRequest{RequestId: "aborted", ReadTokens: tokens, Steps: []*pb.BatchStep{putStep("g", "")}}, code: codes.Aborted},
	}
	for i := range writes {
		w, code := &writes[i], codes.OK
		if w.first, code = sendWrite(t, ps[0].kv(), w.req); code != w.code {
			t.Fatalf("%v: %v, want %s", w.req, w.first, w.code)
		}
	}
	if shards := writes[0].first.(*pb.DeleteRangeResponse).Shards; shards != 2 {
		t.Errorf("the range was deleted in %d shards, want 2", shards)
	}
	// From now on, each request would change a row or have another result if it ran again.
	mustWrite(t, ps[0].kv(), &pb.DeleteRangeRequest{Unbounded: true})
	c.commit(codes.OK, nil, putStep("a", "later"), putStep("f", "later"), putStep("m", "later"))
	rows, turn := scanAllRows(t, ps[0]), 0
	check := func(after string) {
		t.Helper()
		for _, w := range writes {
			turn++
			if again, _ := sendWrite(t, ps[turn%len(ps)].kv(), w.req); !proto.Equal(again, w.first) {
				t.Fatalf("after %s, %v got %v, want %v", after, w.req, again, w.first)
			}
		}
		if now := scanAllRows(t, ps[0]); !proto.Equal(now, rows) {
			t.Fatalf("after %s, the repeats changed the rows from %v to %v", after, rows, now)
		}
	}
	check("nothing")
	splitByJob(ps[0], "c")
	check("a split")
	mergeFirst(t, ps[0])
	d, _ := mergeFirst(t, ps[0])
	check("merges")
	for _, p := range ps {
		p.kill(0, 1)
	}
	for _, p := range ps {
		p.start()
	}
	settled(t, ps[0], 1)
	check("a crash of all nodes")

	joined := newProc(t, "joined")
	joined.join = addrs(ps)
	joined.start().ready()
	ps[0].job(&pb.JobSpec{Kind: "move", ShardId: uint64(d.Shard), FromNode: 1, ToNode: 4})
	eventually(t, "the new node leads", func(ctx context.Context) error {
		_, err := ps[0].admin().TransferLeader(ctx, &pb.TransferLeaderRequest{ShardId: uint64(d.Shard), ToNode: 4})
		return err
	})
	check("a new leader that got the shard by a snapshot")
	if findings := ps[0].verified(d.Shard, 0); len(findings) > 0 {
		t.Error(findings)
	}
}

func TestConcurrentAttemptsOfARequestHaveOneEffect(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 3, 2)
		const requests = 6
		var results [requests][6]proto.Message
		var wg sync.WaitGroup
		for i := range results {
			req := addOnce(strconv.Itoa(i), []string{"a", "z"}[:1+i%2]...)
			for n := range results[i] {
				wg.Go(func() { results[i][n], _ = sendWrite(t, ps[n%len(ps)].kv(), req) })
			}
		}
		wg.Wait()
		for i, attempts := range results {
			for _, got := range attempts {
				if _, ok := got.(*pb.BatchResponse); !ok || !proto.Equal(got, attempts[0]) {
					t.Errorf("one attempt of request %d got %v, and another %v", i, got, attempts[0])
				}
			}
		}
		if rows := scanAllRows(t, ps[0]).Rows; len(rows) != 2 || string(rows[0].Value) != "6" || string(rows[1].Value) != "3" {
			t.Errorf("the counters are %v, want 6 and 3", rows)
		}
	})
}

func TestARequestIDLastsTenMinutesWhateverTheClockSaysAndThenGoesAway(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := newProc(t, "p").start()
		initAll(t, p, []*proc{p}, 1)
		settled(t, p, 1)
		rotations := func() (n uint32, hasRecords bool) {
			view, err := p.n.eng.OpenShardView(2)
			if err != nil {
				t.Fatal(err)
			}
			defer view.Close()
			err = view.Records(func(_, _ []byte) { hasRecords = true })
			if err != nil {
				t.Fatal(err)
			}
			return view.Applied().Atomic.Rotations, hasRecords
		}
		// The last request before a rotation has the shortest lifetime.
		var last *pb.BatchRequest
		var sent time.Time
		var number int64
		for n, _ := rotations(); n == 0; n, _ = rotations() {
			if number++; number > 30 {
				t.Fatal("the shard does not rotate")
			}
			last, sent = addOnce(fmt.Sprint(number), "n"), time.Now()
			numberAfter(t, p.kv(), last)
			time.Sleep(time.Minute)
		}
		p.Clock.SetOffset(24 * time.Hour)
		time.Sleep(10*time.Minute - time.Since(sent))
		if got := numberAfter(t, p.kv(), last); got != number {
			t.Errorf("a repeat after 10 minutes returned %d, want %d", got, number)
		}
		time.Sleep(5 * time.Minute)
		if n, hasRecords := rotations(); n != 2 || hasRecords {
			t.Errorf("the idle shard has rotated %d times, and has records: %t", n, hasRecords)
		}
		if got := numberAfter(t, p.kv(), last); got != number+1 {
			t.Errorf("a repeat after the record was removed returned %d, want %d", got, number+1)
		}
	})
}

func TestARequestIDNamesOneRequestOfOnePrincipal(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		l := newLimited(t)
		l.limit("")
		shop, web := pb.NewKVServiceClient(l.dialAs(l.shop)), pb.NewKVServiceClient(l.dialAs(l.web))
		other := addOnce("id", "n")
		other.Steps[0].GetModify().Operation = &pb.ModifyStep_Add{Add: 10}
		for range 2 {
			got := [...]int64{numberAfter(t, shop, addOnce("id", "n")), numberAfter(t, web, addOnce("id", "n")), numberAfter(t, shop, other)}
			if got != [...]int64{1, 2, 12} {
				t.Errorf("a request, the same of another principal, and other contents with its id returned %d", got)
			}
		}

		stream, err := rpc.OpenBatch(testContext(t), l.dialAs(l.web), rpc.ClassClient)
		if err != nil {
			t.Fatal(err)
		}
		put := wire.Op{
			Code: wire.OpPut, Flags: wire.FlagSession, Session: wire.RequestID{1}.Session(),
			Shard: l.d.Shard, Version: l.d.Epoch.Version, Key: base.UserKey([]byte("n")),
		}
		var resp wire.Response
		var frame []byte
		if err = stream.Send(put.Append(nil)); err == nil {
			frame, err = stream.Recv()
		}
		if err == nil {
			_, err = wire.DecodeResponse(frame, &resp)
		}
		if err != nil || resp.Code != wire.Invalid || !strings.Contains(string(resp.Payload), "only nodes") {
			t.Errorf("a client that chose the hash of a request itself got %s %q, %v", resp.Code, resp.Payload, err)
		}
	})
}

func wantOutcome(t *testing.T, what string, err error, code codes.Code, outcome, words string) {
	t.Helper()
	if status.Code(err) != code || rpc.OutcomeIn(err) != outcome || !strings.Contains(err.Error(), words) {
		t.Errorf("%s: %v with the reason %q, want %s, %s and %q", what, err, rpc.OutcomeIn(err), code, outcome, words)
	}
}

func TestNotDoneHoldsForAllAttemptsOfARequest(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 3, 1)
		ctx, kv, key := testContext(t), ps[0].kv(), []byte("n")
		numberAfter(t, kv, addOnce(strings.Repeat("x", 128), "n"))
		_, err := kv.Batch(ctx, addOnce(strings.Repeat("x", 129), "n"))
		wantOutcome(t, "a long id", err, codes.InvalidArgument, rpc.NotDone, "the limit is 128")
		_, err = kv.Put(ctx, &pb.PutRequest{RequestId: "id", Key: key, Value: make([]byte, base.MaxValueSize+1)})
		wantOutcome(t, "a large value", err, codes.InvalidArgument, rpc.NotDone, "at most")
		_, err = kv.Put(ctx, &pb.PutRequest{RequestId: "id", Key: key, IfVersion: proto.Uint64(0)})
		wantOutcome(t, "a failed condition", err, codes.FailedPrecondition, rpc.NotDone, "the key has version")
		row, _ := kv.Get(ctx, &pb.GetRequest{Key: key})
		if found, ok := rpc.VersionFound(err); !ok || found != row.GetVersion() {
			t.Errorf("the details of a failed condition have the version %d (%t), want %d", found, ok, row.GetVersion())
		}

		numberAfter(t, kv, addOnce("id", "n"))
		empty := newProc(t, "empty").start().kv()
		_, err = empty.Batch(ctx, addOnce("id", "n"))
		wantOutcome(t, "a repeat at a node that does not serve", err, codes.Unavailable, rpc.OutcomeUnknown, "an earlier attempt")
		_, err = empty.Batch(ctx, addOnce("", "n"))
		wantOutcome(t, "a write without an id there", err, codes.Unavailable, rpc.NotDone, "")

		ps[1].halt()
		ps[2].halt()
		time.Sleep(10 * time.Second)                       // the survivor has given up any leadership
		_, err = kv.Batch(t.Context(), addOnce("id", "n")) // without a deadline, so that the node's own ends the call
		wantOutcome(t, "a repeat without a quorum", err, codes.Unavailable, rpc.OutcomeUnknown, "an earlier attempt")
	})
}

// deafConn is a connection that can be made to lose everything that it receives.
type deafConn struct {
	net.Conn
	deaf atomic.Bool
}

func (c *deafConn) Read(b []byte) (int, error) {
	for {
		if n, err := c.Conn.Read(b); err != nil || !c.deaf.Load() {
			return n, err
		}
	}
}

func TestTheServiceConfigRetriesOnlyWritesWithAnID(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		config, err := os.ReadFile("../api/service-config.json")
		if err != nil {
			t.Fatal(err)
		}
		p := newProc(t, "p").start()
		initAll(t, p, []*proc{p}, 1)
		settled(t, p, 1)
		var conn atomic.Pointer[deafConn]
		network := clusterOf(t)
		cc, err := grpc.NewClient("passthrough:///"+p.Addr(), grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDefaultServiceConfig(string(config)), grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
				c, err := network.Dial(ctx, addr)
				if err != nil {
					return nil, err
				}
				conn.Store(&deafConn{Conn: c})
				return conn.Load(), nil
			}))
		if err != nil {
			t.Fatal(err)
		}
		defer cc.Close()
		kv, key := pb.NewKVServiceClient(cc), []byte("n")
		mustWrite(t, kv, &pb.CommitRequest{})
		writes := func(id string) []proto.Message {
			return []proto.Message{
				addOnce(id, "n"),
				&pb.CommitRequest{RequestId: id, Steps: addOnce("", "m").Steps},
				&pb.DeleteRangeRequest{RequestId: id, Unbounded: true},
				&pb.PutRequest{RequestId: id, Key: key, IfVersion: proto.Uint64(0)},
				&pb.DeleteRequest{RequestId: id, Key: key},
			}
		}
		// loseResponse returns what the caller gets, and the rows after the first attempt.
		loseResponse := func(req proto.Message) (proto.Message, *pb.ScanResponse) {
			before, lossy, result := scanAllRows(t, p), conn.Load(), make(chan proto.Message, 1)
			lossy.deaf.Store(true)
			go func() {
				resp, _ := sendWrite(t, kv, req)
				result <- resp
			}()
			var written *pb.ScanResponse
			eventually(t, "the first attempt is applied", func(context.Context) error {
				if written = scanAllRows(t, p); proto.Equal(written, before) {
					return errPending
				}
				return nil
			})
			lossy.Close()
			return <-result, written
		}
		for _, req := range writes("") {
			got, written := loseResponse(req)
			if !strings.Contains(fmt.Sprint(got), "without a request_id") || !proto.Equal(scanAllRows(t, p), written) {
				t.Errorf("the retry of %v returned %v; the rows went from %v to %v", req, got, written, scanAllRows(t, p))
			}
		}
		for _, req := range writes("id") {
			retried, written := loseResponse(req)
			if first := mustWrite(t, p.kv(), req); !proto.Equal(retried, first) || !proto.Equal(scanAllRows(t, p), written) {
				t.Errorf("the retry of %v returned %v, want %v; the rows went from %v to %v", req, retried, first, written, scanAllRows(t, p))
			}
		}
		if repeats := testutil.Metric(t, p.n.Metrics(), "shardd_request_repeats_total"); repeats != 10 {
			t.Errorf("the node counted %v repeats, want 5 by gRPC and 5 by the test", repeats)
		}
	})
}
