package node

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/cluster/membership"
)

func TestUnaryInterfaceKeepsItsDocumentedCodes(t *testing.T) {
	inVirtualTime(t, testUnaryInterfaceKeepsItsDocumentedCodes)
}

func testUnaryInterfaceKeepsItsDocumentedCodes(t *testing.T) {
	ps := startProcs(t, 3)
	initAll(t, ps[0], ps, 3) // split at k001 and k002
	settled(t, ps[0], 3)
	ctx := testContext(t)
	kv := ps[1].kv()
	want := func(what string, code codes.Code, err error) {
		t.Helper()
		if status.Code(err) != code {
			t.Errorf("%s: %v, want %s", what, err, code)
		}
	}
	ver := func(v uint64) *uint64 { return &v }
	put, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("k001a"), Value: []byte("1"), IfVersion: ver(0)})
	want("put if absent", codes.OK, err)
	_, err = kv.Put(ctx, &pb.PutRequest{Key: []byte("k001a"), Value: []byte("2"), IfVersion: ver(0)})
	want("put if absent again", codes.FailedPrecondition, err)
	_, err = kv.Put(ctx, &pb.PutRequest{Key: []byte("k001a"), Value: []byte("2"), IfVersion: ver(put.Version)})
	want("put if version", codes.OK, err)
	_, err = kv.Delete(ctx, &pb.DeleteRequest{Key: []byte("k001a"), IfVersion: ver(put.Version)})
	want("delete of an old version", codes.FailedPrecondition, err)
	_, err = kv.Get(ctx, &pb.GetRequest{Key: []byte("nothing")})
	want("get", codes.NotFound, err)
	_, err = kv.Get(ctx, &pb.GetRequest{})
	want("get of the empty key", codes.InvalidArgument, err)
	_, err = kv.Put(ctx, &pb.PutRequest{Key: bytes.Repeat([]byte("k"), base.MaxKeySize+1)})
	want("long key", codes.InvalidArgument, err)
	_, err = kv.Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: make([]byte, base.MaxValueSize+1)})
	want("large value", codes.InvalidArgument, err)
	_, err = kv.Scan(ctx, &pb.ScanRequest{Start: []byte("b"), End: []byte("b")})
	want("empty range", codes.InvalidArgument, err)
	_, err = kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Start: []byte("b"), End: []byte("a")})
	want("inverted range", codes.InvalidArgument, err)
	_, err = kv.Batch(ctx, &pb.BatchRequest{})
	want("empty batch", codes.InvalidArgument, err)
	_, err = kv.Batch(ctx, &pb.BatchRequest{Steps: []*pb.BatchStep{
		putStep("k001b", "1"),
		{Step: &pb.BatchStep_Check{Check: &pb.CheckStep{
			Key: []byte("k001a"), Condition: &pb.CheckStep_Value{Value: []byte("other")},
		}}},
	}})
	want("batch with a failing check", codes.FailedPrecondition, err)
	_, err = kv.Get(ctx, &pb.GetRequest{Key: []byte("k001b")})
	want("write of the failed batch", codes.NotFound, err)
	var big []*pb.BatchStep
	for range 5 {
		big = append(big, putStep("k001c", strings.Repeat("v", base.MaxValueSize)))
	}
	_, err = kv.Batch(ctx, &pb.BatchRequest{Steps: big})
	want("large batch", codes.InvalidArgument, err)

	// The first response adds its status to the connection's table of headers, and the second refers to that.
	huge := &pb.CommitRequest{Steps: []*pb.BatchStep{putStep("k", strings.Repeat("v", rpc.MaxMessageSize))}}
	for range 2 {
		_, err = kv.Commit(ctx, huge, grpc.MaxCallSendMsgSize(2*rpc.MaxMessageSize))
		if want("a commit above the limit of messages", codes.InvalidArgument, err); rpc.OutcomeIn(err) != rpc.NotDone {
			t.Errorf("%v does not say that nothing was done", err)
		}
		_, err = kv.Get(ctx, &pb.GetRequest{Key: []byte("nothing")})
		want("get after that", codes.NotFound, err)
	}
}

func putStep(k, v string) *pb.BatchStep {
	return &pb.BatchStep{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: []byte(k), Value: []byte(v)}}}
}

func TestUnaryScanPagesOverShardsBothWays(t *testing.T) {
	inVirtualTime(t, testUnaryScanPagesOverShardsBothWays)
}

func testUnaryScanPagesOverShardsBothWays(t *testing.T) {
	ps := startProcs(t, 3)
	initAll(t, ps[0], ps, 4)
	ctx := testContext(t)
	var keys []string
	for i := range 40 {
		key := fmt.Sprintf("k%03d/%02d", i%4, i)
		eventually(t, "put", func(ctx context.Context) error {
			_, err := ps[0].kv().Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(key)})
			return err
		})
	}
	for s := range 4 {
		for i := s; i < 40; i += 4 {
			keys = append(keys, fmt.Sprintf("k%03d/%02d", s, i))
		}
	}
	for _, reverse := range []bool{false, true} {
		for _, limit := range []uint32{1, 7, 40, 100} {
			var got []string
			req := &pb.ScanRequest{Limit: limit, Reverse: reverse}
			for {
				resp, err := ps[2].kv().Scan(ctx, req)
				if err != nil {
					t.Fatal(err)
				}
				for _, r := range resp.Rows {
					got = append(got, string(r.Key))
				}
				if len(resp.Next) == 0 {
					break
				}
				if reverse {
					req.End = resp.Next
				} else {
					req.Start = resp.Next
				}
			}
			if len(got) != 40 {
				t.Fatalf("limit %d reverse %v: %d rows", limit, reverse, len(got))
			}
			for i := range got {
				want := keys[i]
				if reverse {
					want = keys[39-i]
				}
				if got[i] != want {
					t.Fatalf("limit %d reverse %v: row %d is %s, want %s", limit, reverse, i, got[i], want)
				}
			}
		}
	}
	mg, err := ps[1].kv().MultiGet(ctx, &pb.MultiGetRequest{
		Keys: [][]byte{[]byte(keys[30]), []byte("none"), []byte(keys[0])},
	})
	if err != nil || len(mg.Rows) != 2 || string(mg.Rows[0].Key) != keys[30] || string(mg.Rows[1].Value) != keys[0] {
		t.Errorf("multi-get: %v %v", mg, err)
	}
	del, err := ps[1].kv().DeleteRange(ctx, &pb.DeleteRangeRequest{Start: []byte("k001"), End: []byte("k003")})
	if err != nil || del.Shards != 2 {
		t.Errorf("delete range: %v %v", del, err)
	}
	left, err := ps[1].kv().Scan(ctx, &pb.ScanRequest{})
	if err != nil || len(left.Rows) != 20 {
		t.Errorf("%d rows left, want 20: %v", len(left.GetRows()), err)
	}
}

func TestLookupWorksWithoutTheMetaShard(t *testing.T) {
	inVirtualTime(t, testLookupWorksWithoutTheMetaShard)
}

func testLookupWorksWithoutTheMetaShard(t *testing.T) {
	ps := startSettled(t, 3, 4)
	ask := func(p *proc, req *pb.LookupRequest) *pb.LookupResponse {
		t.Helper()
		var out *pb.LookupResponse
		eventually(t, "lookup", func(ctx context.Context) (err error) {
			out, err = pb.NewRouteServiceClient(p.conn).Lookup(ctx, req)
			return err
		})
		return out
	}
	shards := func(r *pb.LookupResponse) (out []base.ShardID) {
		for _, x := range r.Routes {
			d, _, err := base.DecodeDescriptor(x.Descriptor_)
			if err != nil {
				t.Fatal(err)
			}
			out = append(out, d.Shard)
		}
		return out
	}
	up := &pb.LookupRequest{Key: base.UserKey([]byte("k001x")), Limit: 2}
	down := &pb.LookupRequest{Key: base.UserKey([]byte("k001")), Limit: 5, Reverse: true}
	for _, p := range ps {
		r := ask(p, up)
		if got := shards(r); len(got) != 2 || got[0] != 3 || got[1] != 4 || r.Routes[0].Leader == 0 || len(r.Addresses) != 3 {
			t.Errorf("%s: up %v, %v", p.name, got, r)
		}
		if got := shards(ask(p, down)); len(got) != 1 || got[0] != 2 {
			t.Errorf("%s: down %v", p.name, got)
		}
		if got := shards(ask(p, &pb.LookupRequest{Key: []byte{base.SpaceSystem, 'x'}})); len(got) != 1 || got[0] != 1 {
			t.Errorf("%s: system %v", p.name, got)
		}
	}
	ps[0].kill(100, 1)
	ps[1].kill(100, 1)
	if got := shards(ask(ps[2], up)); len(got) != 2 || got[0] != 3 || got[1] != 4 {
		t.Errorf("without the meta shard: %v", got)
	}
}

func TestHTTPServesMetricsAndNamedChecks(t *testing.T) {
	inVirtualTime(t, testHTTPServesMetricsAndNamedChecks)
}

func testHTTPServesMetricsAndNamedChecks(t *testing.T) {
	p := newProc(t, "p")
	p.http = "127.0.0.1:0"
	p.start()
	get := p.check
	if code, body := get("/readyz"); code != 503 || !strings.Contains(body, "ident: "+membership.WaitingText) {
		t.Errorf("readyz of an empty node: %d %s", code, body)
	}
	if code, body := get("/livez"); code != 200 {
		t.Errorf("livez of an empty node: %d %s", code, body)
	}
	initAll(t, p, []*proc{p}, 1)
	eventually(t, "ready", func(context.Context) error {
		if code, body := get("/readyz"); code != 200 {
			return fmt.Errorf("%d %s", code, body)
		}
		return nil
	})
	_, body := get("/readyz?verbose")
	for _, name := range []string{"engine", "ident", "store", "meta"} {
		if !strings.Contains(body, "[+] "+name+": ok") {
			t.Errorf("check %s is missing: %s", name, body)
		}
	}
	code, body := get("/metrics")
	for _, name := range []string{"go_goroutines", "process_cpu_seconds_total", "shardd_node_reports_total"} {
		if code != 200 || !strings.Contains(body, name) {
			t.Errorf("metrics have no %s", name)
		}
	}
	if code, _ := get("/debug/pprof/"); code != 404 {
		t.Errorf("pprof without being asked for: %d", code)
	}
}

// What gRPC clients take by default, in bytes.
const defaultReceive = 4 << 20

func TestUnaryResponsesFitADefaultClient(t *testing.T) {
	inVirtualTime(t, testUnaryResponsesFitADefaultClient)
}

func testUnaryResponsesFitADefaultClient(t *testing.T) {
	if testing.Short() {
		t.Skip("writes and scans 100,000 rows, which is slow under the race detector; not with -short")
	}
	p := newProc(t, "p")
	p.start()
	initAll(t, p, []*proc{p}, 1)
	settled(t, p, 1)
	ctx, kv := testContext(t), p.kv()
	var keys [][]byte
	put := func(name string, n, size int) {
		t.Helper()
		for i := 0; i < n; {
			req := &pb.BatchRequest{}
			for bytes := 0; i < n && bytes < 2<<20 && len(req.Steps) < 2000; i++ {
				k := fmt.Appendf(nil, "%s/%05d", name, i)
				keys = append(keys, k)
				bytes += size + len(k)
				req.Steps = append(req.Steps, &pb.BatchStep{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: k, Value: make([]byte, size)}}})
			}
			if _, err := kv.Batch(ctx, req); err != nil {
				t.Fatal(err)
			}
		}
	}
	put("large", 6, 1<<20)
	put("middle", 500, 10_000)
	put("small", 100_000, 0) // what is around them is more than they are
	for _, reverse := range []bool{false, true} {
		rows, req := 0, &pb.ScanRequest{Limit: 100_000, Reverse: reverse}
		for {
			resp, err := kv.Scan(ctx, req)
			if err != nil {
				t.Fatal(err)
			}
			if n := proto.Size(resp); n > defaultReceive {
				t.Errorf("a page of %d bytes", n)
			}
			if rows += len(resp.Rows); len(resp.Next) == 0 {
				break
			}
			if req.Start = resp.Next; reverse {
				req.Start, req.End = nil, resp.Next
			}
		}
		if rows != len(keys) {
			t.Errorf("%d rows, want %d", rows, len(keys))
		}
	}
	for found, ask := 0, keys[:500]; len(ask) > 0; {
		resp, err := kv.MultiGet(ctx, &pb.MultiGetRequest{Keys: ask, Paged: true})
		if err != nil || resp.Answered == 0 || proto.Size(resp) > defaultReceive {
			t.Fatalf("%d of %d keys in %d bytes: %v", resp.GetAnswered(), len(ask), proto.Size(resp), err)
		}
		found += len(resp.Rows)
		if ask = ask[resp.Answered:]; len(ask) == 0 && found != 500 {
			t.Errorf("%d values, want 500", found)
		}
	}
}

func TestEveryNodeServesLinearizableReadsOfItsReplicas(t *testing.T) {
	inVirtualTime(t, testEveryNodeServesLinearizableReadsOfItsReplicas)
}

func testEveryNodeServesLinearizableReadsOfItsReplicas(t *testing.T) {
	ps := startSettled(t, 3, 4)
	ctx := testContext(t)
	for i := range 60 {
		key, value := fmt.Appendf(nil, "k%03d-x", i%4), fmt.Append(nil, i)
		eventually(t, "put", func(ctx context.Context) error {
			_, err := ps[i%3].kv().Put(ctx, &pb.PutRequest{Key: key, Value: value})
			return err
		})
		for _, p := range ps {
			got, err := p.kv().Get(ctx, &pb.GetRequest{Key: key, Read: &pb.ReadOptions{AtFollower: true}})
			if err != nil || string(got.Value) != string(value) {
				t.Fatalf("%s: get %s: %q, %v; %s was acknowledged", p.name, key, got.GetValue(), err, value)
			}
		}
	}
	for _, p := range ps {
		if n := testutil.Series(t, p.n.reg, "shardd_shard_follower_reads_total")["asked"]; n == 0 {
			t.Errorf("%s served no read that the leader was asked for", p.name)
		}
		rows, err := p.kv().Scan(ctx, &pb.ScanRequest{Read: &pb.ReadOptions{AtFollower: true}})
		if err != nil || len(rows.Rows) != 4 {
			t.Errorf("%s: scan: %d rows, %v", p.name, len(rows.GetRows()), err)
		}
		keys := [][]byte{[]byte("k003-x"), []byte("none"), []byte("k000-x")}
		mg, err := p.kv().MultiGet(ctx, &pb.MultiGetRequest{Keys: keys, Read: &pb.ReadOptions{MaxStalenessMs: 1}})
		if err != nil || len(mg.Rows) != 2 {
			t.Errorf("%s: multi-get: %v, %v", p.name, mg, err)
		}
	}
}

// While a shard has no leader, a follower goes on with stale reads as long as it can prove the bound, and with no others.
func TestAStaleReadOutlivesTheLeaderByItsBound(t *testing.T) {
	inVirtualTime(t, testAStaleReadOutlivesTheLeaderByItsBound)
}

func testAStaleReadOutlivesTheLeaderByItsBound(t *testing.T) {
	ps := startSettled(t, 3, 1)
	ctx := testContext(t)
	eventually(t, "put", func(ctx context.Context) error {
		_, err := ps[0].kv().Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: []byte("v")})
		return err
	})
	get := func(ctx context.Context, p *proc, o *pb.ReadOptions) error {
		got, err := p.kv().Get(ctx, &pb.GetRequest{Key: []byte("k"), Read: o})
		if err == nil && string(got.Value) != "v" {
			t.Errorf("%s: %q", p.name, got.Value)
		}
		return err
	}
	hour := &pb.ReadOptions{MaxStalenessMs: 3_600_000}
	last := ps[2]
	// A node whose replica cannot serve yet passes a read on, and learns nothing by it. Scans count as proved at a leader too.
	eventually(t, "a stale read at "+last.name, func(ctx context.Context) error {
		_, err := last.kv().Scan(ctx, &pb.ScanRequest{Read: hour})
		if err == nil && testutil.Series(t, last.n.reg, "shardd_shard_follower_reads_total")["proved"] == 0 {
			return fmt.Errorf("%s has proved no age yet", last.name)
		}
		return err
	})
	ps[0].halt()
	ps[1].halt()
	for range 20 {
		if err := get(ctx, last, hour); err != nil {
			t.Fatalf("with a bound of an hour: %v", err)
		}
	}
	for name, o := range map[string]*pb.ReadOptions{
		"a millisecond": {MaxStalenessMs: 1}, "nothing": {AtFollower: true},
	} {
		eventually(t, "the lease is over that it may have had", func(ctx context.Context) error {
			short, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
			defer cancel()
			if get(short, last, o) == nil {
				return fmt.Errorf("a read with a bound of %s is served without a quorum", name)
			}
			return nil
		})
	}
}

func TestReadIndexesAreGivenToNodesOfTheClusterOnly(t *testing.T) {
	inVirtualTime(t, testReadIndexesAreGivenToNodesOfTheClusterOnly)
}

func testReadIndexesAreGivenToNodesOfTheClusterOnly(t *testing.T) {
	p, d := oneNode(t)
	m := p.n.member.Load()
	ask := op(d, wire.OpReadIndex, 1, "", "")
	ask.Key, ask.Arg, ask.Value = d.Start, uint64(m.self), m.cluster[:]
	other, elsewhere := ask, ask
	other.Req, other.Value = 2, make([]byte, 16)
	elsewhere.Req, elsewhere.Arg = 3, 99
	c := openOps(t, p, rpc.ClassNode)
	c.send(ask, other, elsewhere)
	got := c.responses(3)
	if got[1].Code != wire.OK || got[1].Arg == 0 {
		t.Errorf("a node: %v, index %d", got[1].Code, got[1].Arg)
	}
	if got[2].Code != wire.Unavailable || got[3].Code != wire.Unavailable {
		t.Errorf("another cluster: %v; another node: %v", got[2].Code, got[3].Code)
	}
	c = openOps(t, p, rpc.ClassClient)
	c.send(ask)
	if resp := c.responses(1)[1]; resp.Code != wire.Invalid {
		t.Errorf("a client: %v", resp.Code)
	}
}

func TestLookUpsTellTheLabelsOfAllNodes(t *testing.T) {
	inVirtualTime(t, testLookUpsTellTheLabelsOfAllNodes)
}

func testLookUpsTellTheLabelsOfAllNodes(t *testing.T) {
	ps := startSettled(t, 3, 2)
	for _, p := range ps {
		eventually(t, "labels", func(ctx context.Context) error {
			resp, err := pb.NewRouteServiceClient(p.conn).Lookup(ctx, &pb.LookupRequest{Key: base.UserStart(), KnownMembers: new(uint64(0))})
			if err != nil {
				return err
			}
			names := map[string]bool{}
			for _, m := range resp.Members.Changed {
				names[m.Labels["name"]] = true
			}
			for _, q := range ps {
				if !names[q.name] {
					return fmt.Errorf("%s does not tell of %s: %v", p.name, q.name, resp.Members)
				}
			}
			return nil
		})
	}
}

func TestADeletionWithAnEmptyBoundNeedsConsent(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := newProc(t, "p").start()
		initAll(t, p, []*proc{p}, 1)
		settled(t, p, 1)
		for _, bounds := range []struct{ start, end []byte }{{}, {start: []byte("a")}, {end: []byte("z")}} {
			for _, unbounded := range []bool{false, true} {
				step := &pb.DeleteRangeStep{Start: bounds.start, End: bounds.end, Unbounded: unbounded}
				steps := []*pb.BatchStep{{Step: &pb.BatchStep_DeleteRange{DeleteRange: step}}}
				for _, req := range []proto.Message{
					&pb.DeleteRangeRequest{Start: bounds.start, End: bounds.end, Unbounded: unbounded},
					&pb.BatchRequest{Steps: steps}, &pb.CommitRequest{Steps: steps},
				} {
					mustWrite(t, p.kv(), &pb.PutRequest{Key: []byte("k")})
					wantCode, wantRows := codes.InvalidArgument, 1
					if unbounded {
						wantCode, wantRows = codes.OK, 0
					}
					resp, code := sendWrite(t, p.kv(), req)
					if rows := scanAllRows(t, p).Rows; code != wantCode || len(rows) != wantRows {
						t.Errorf("%T{%v} returns %v, and leaves %v", req, req, resp, rows)
					}
				}
			}
		}
	})
}

// gRPC libraries accept 8 KiB of trailers, which have the text of an error twice.
func TestErrorsQuoteABoundedPartOfAKey(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		l := newLimited(t)
		_, err := l.admin().ApplyAccess(testContext(t), &pb.ApplyAccessRequest{Yaml: `version: 1
principals: [{name: ops, grants: [{admin: true}]}, {name: shop, grants: [{on: {prefix: shop/}, may: read}]}]`})
		if err != nil {
			t.Fatal(err)
		}
		ctx, kv, denied := testContext(t), l.kv(), pb.NewKVServiceClient(l.dialAs(l.shop))
		low, high := []byte(strings.Repeat("\x01", base.MaxKeySize)), []byte(strings.Repeat("\x02", base.MaxKeySize))
		check := func(what string, want codes.Code) func(any, error) {
			return func(_ any, err error) {
				if s := status.Convert(err); s.Code() != want || len(s.Message()) > 2<<10 {
					t.Errorf("%s: %s with %d bytes of text, want %s: %.200s", what, s.Code(), len(s.Message()), want, s.Message())
				}
			}
		}
		check("an absent key", codes.NotFound)(kv.Get(ctx, &pb.GetRequest{Key: low}))
		check("a reversed range", codes.InvalidArgument)(kv.Scan(ctx, &pb.ScanRequest{Start: high, End: low}))
		check("a denied key", codes.PermissionDenied)(denied.Get(ctx, &pb.GetRequest{Key: low}))
		check("a denied range", codes.PermissionDenied)(denied.Scan(ctx, &pb.ScanRequest{Start: low, End: high}))
		check("a denied prefix", codes.PermissionDenied)(denied.Scan(ctx, &pb.ScanRequest{Start: low, End: base.PrefixEnd(low)}))
		check("a value that is too large", codes.InvalidArgument)(kv.Put(ctx, &pb.PutRequest{Key: low, Value: make([]byte, 2<<20)}))
		check("a question about access", codes.InvalidArgument)(l.admin().ExplainAccess(ctx, &pb.ExplainAccessRequest{Key: high, To: low}))
	})
}
