package node

import (
	"bytes"
	"net/http"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/emptypb"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
)

// emptyElements returns a message that has n empty elements in a repeated field.
func emptyElements(field protowire.Number, n int) *emptypb.Empty {
	m := &emptypb.Empty{}
	m.ProtoReflect().SetUnknown(bytes.Repeat(protowire.AppendBytes(protowire.AppendTag(nil, field, protowire.BytesType), nil), n))
	return m
}

func nestedOp(txn *etcdpb.TxnRequest) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestTxn{RequestTxn: txn}}
}

// The requests name no keyspace. An error about their size therefore shows that they were refused before the interceptors.
func TestTheEtcdPortRefusesTooManyElementsBeforeItDecodesThem(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx, web := startEtcd(t, 1, func(c *Config) { c.Etcd.Keyspace = "" })[0], testContext(t), webClient(t, nil)
		c := dialPort(t, p.etcdAddr, nil)
		wantPortError(t, "a small transaction", c.callAny(ctx, etcdpb.KV_Txn_FullMethodName, emptyElements(2, 1)), codes.NotFound, "keyspace")
		for field := range protowire.Number(3) {
			err := c.callAny(ctx, etcdpb.KV_Txn_FullMethodName, emptyElements(field+1, 1_000_000))
			wantEtcdError(t, "a large transaction", err, etcdpb.ErrTooManyOps)
		}
		err := c.callAny(ctx, etcdpb.Cluster_MemberAdd_FullMethodName, emptyElements(1, 1_000_000))
		wantEtcdError(t, "many addresses", err, etcdpb.ErrRequestTooLarge)

		for _, test := range []struct{ path, body, want string }{
			{"v3/kv/txn", `{"success":[` + strings.Repeat("{},", 200_000) + "{}]}", "too many operations"},
			{"v3beta/kv/txn", strings.Repeat(`{"success":[{"request_txn":`, 200) + "{}" + strings.Repeat("}]}", 200), "too many operations"},
			{"v3/cluster/member/add", `{"peerURLs":[` + strings.Repeat(`"",`, 10_000) + `""]}`, "request is too large"},
		} {
			wantHTTP(t, sendHTTP(t, web, "http://"+p.etcdAddr+"/"+test.path, strings.NewReader(test.body)), http.StatusBadRequest, test.want)
		}
	})
}

func TestAWatchWithTooManyFiltersEndsItsStream(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		w := p.openWatch(testContext(t), &etcdpb.WatchCreateRequest{Key: []byte("k")})
		create := &etcdpb.WatchCreateRequest{Key: []byte("k"), Filters: make([]etcdpb.WatchCreateRequest_FilterType, 100_000)}
		if err := w.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
			t.Fatal(err)
		}
		_, err := w.Recv()
		wantEtcdError(t, "the stream", err, etcdpb.ErrRequestTooLarge)
	})
}

func TestTheWidestAndTheDeepestEtcdTransactionsAreServed(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx, web := startEtcd(t, 1, nil)[0], testContext(t), webClient(t, nil)
		const half = base.KeyspaceDefaultTxnOps / 2
		get := &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestRange{RequestRange: &etcdpb.RangeRequest{Key: []byte("k")}}}
		full := func(op *etcdpb.RequestOp) *etcdpb.TxnRequest {
			ops := slices.Repeat([]*etcdpb.RequestOp{op}, half)
			return &etcdpb.TxnRequest{Compare: slices.Repeat([]*etcdpb.Compare{{Key: []byte("k")}}, half), Success: ops, Failure: ops}
		}
		wide := full(nestedOp(full(get)))
		deep := &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{get}}
		for range base.KeyspaceDefaultTxnOps - 1 {
			deep = &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{nestedOp(deep)}}
		}
		for _, txn := range []*etcdpb.TxnRequest{wide, deep} {
			if _, err := p.Txn(ctx, txn); err != nil {
				t.Error(err)
			}
		}
		body, err := protojson.Marshal(deep)
		if err != nil {
			t.Fatal(err)
		}
		wantHTTP(t, sendHTTP(t, web, "http://"+p.etcdAddr+"/v3/kv/txn", bytes.NewReader(body)), http.StatusOK, `"header"`)
	})
}

func TestTheMainPortRefusesTooManyElementsBeforeItDecodesThem(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx := startEtcd(t, 1, nil)[0], testContext(t)
		c := dialPort(t, p.n.Addr(), nil)
		for method, field := range map[string]protowire.Number{
			pb.KVService_Batch_FullMethodName: 1, pb.KVService_MultiGet_FullMethodName: 1, pb.KVService_Commit_FullMethodName: 2,
			pb.KVService_Claim_FullMethodName: 1, pb.ViewService_OpenView_FullMethodName: 1, pb.InternalService_Report_FullMethodName: 11,
		} {
			wantPortError(t, method, c.callAny(ctx, method, emptyElements(field, 1_500_000)), codes.InvalidArgument, "too many elements")
		}

		// A batch may have this many of the largest kind of step. An error about the first one shows that the batch was decoded.
		modify := &pb.BatchStep{Step: &pb.BatchStep_Modify{Modify: &pb.ModifyStep{}}}
		steps := slices.Repeat([]*pb.BatchStep{modify}, base.MaxBatchSize/(wire.SubHeaderSize+1))
		wantPortError(t, "the largest batch", c.callAny(ctx, pb.KVService_Batch_FullMethodName, &pb.BatchRequest{Steps: steps}),
			codes.InvalidArgument, "step 0")
	})
}
