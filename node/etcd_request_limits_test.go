package node

import (
	"bytes"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

func txnOfPuts(n int) *etcdpb.TxnRequest {
	txn := &etcdpb.TxnRequest{}
	for i := range n {
		put := &etcdpb.PutRequest{Key: fmt.Appendf(nil, "key%d", i), Value: []byte("v")}
		txn.Success = append(txn.Success, &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: put}})
	}
	return txn
}

func txnOfGets(n int) *etcdpb.TxnRequest {
	return &etcdpb.TxnRequest{Success: slices.Repeat(txnOfRange(&etcdpb.RangeRequest{Key: []byte("k")}).Success, n)}
}

func putOfSize(valueBytes int) *etcdpb.PutRequest {
	return &etcdpb.PutRequest{Key: []byte("k"), Value: make([]byte, valueBytes)}
}

func (p *proc) setRequestLimits(txnOps, requestBytes int64) error {
	_, err := p.keyspaceAdmin().SetKeyspaceLimits(testContext(p.t),
		&pb.SetKeyspaceLimitsRequest{Name: testKeyspace, MaxTxnOps: &txnOps, MaxRequestBytes: &requestBytes})
	return err
}

func TestAChangeOfTheLimitsOnRequestsAppliesAtOnceOnEveryNode(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, ctx := startEtcd(t, 3, nil), testContext(t)
		sequencer, others := sequencerOf(ps)
		for _, limit := range []struct{ ops, bytes int }{{200, 2 << 20}, {4, 4 << 10}, {128, 1536 << 10}} {
			if err := others[0].setRequestLimits(int64(limit.ops), int64(limit.bytes)); err != nil {
				t.Fatal(err)
			}
			for _, p := range []*etcdProc{others[1], sequencer} {
				what := fmt.Sprintf("%v at %s", limit, p.name)
				for _, txnOf := range []func(int) *etcdpb.TxnRequest{txnOfPuts, txnOfGets} {
					if _, err := p.Txn(ctx, txnOf(limit.ops)); err != nil {
						t.Errorf("%s: %v", what, err)
					}
					_, err := p.Txn(ctx, txnOf(limit.ops+1))
					wantEtcdError(t, what, err, etcdpb.ErrTooManyOps)
				}
				if _, err := p.Put(ctx, putOfSize(limit.bytes-32)); err != nil {
					t.Errorf("%s: %v", what, err)
				}
				_, err := p.Put(ctx, putOfSize(limit.bytes))
				wantEtcdError(t, what, err, etcdpb.ErrRequestTooLarge)
				_, err = p.Put(ctx, putOfSize(3<<20))
				wantPortError(t, what, err, codes.ResourceExhausted, fmt.Sprintf("vs. %d)", limit.bytes+512<<10))
				p.mustPut("k", "small", 0)
			}
		}
		for _, bad := range [][2]int64{{-1, 0}, {base.KeyspaceMaxTxnOps + 1, 0}, {0, 1}, {0, base.KeyspaceMaxRequestBytes + 1}} {
			wantRefusal(t, sequencer.setRequestLimits(bad[0], bad[1]), codes.InvalidArgument, "one batch")
		}
	})
}

// The longest name gives the longest rows.
func TestTheLargestRequestsFitTheSmallestNode(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, ctx := startEtcd(t, 3, func(c *Config) { c.Settings.MemoryBytes, c.Etcd.Keyspace = 64<<20, "" }), testContext(t)
		name := strings.Repeat("a", 63)
		created, err := ps[0].keyspaceAdmin().CreateKeyspace(ctx,
			&pb.CreateKeyspaceRequest{Name: name, MaxTxnOps: base.KeyspaceMaxTxnOps, MaxRequestBytes: base.KeyspaceMaxRequestBytes})
		if err != nil {
			t.Fatal(err)
		}
		p := ps[0]
		if uint64(p.n.self()) == created.Keyspace.SequencerNode {
			p = ps[1]
		}
		c := dialPort(t, p.etcdAddr, nil, grpc.WithAuthority(name), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(16<<20)))
		watch := c.watchKey(ctx, t, 0)

		put := putOfSize(base.KeyspaceMaxRequestBytes - 32)
		if _, err := c.Put(ctx, put); err != nil {
			t.Fatal(err)
		}
		if resp, err := watch.Recv(); err != nil || len(resp.Events) != 1 || len(resp.Events[0].Kv.Value) != len(put.Value) {
			t.Errorf("the watch has %d events, %v", len(resp.GetEvents()), err)
		}
		body, err := protojson.Marshal(put)
		if err != nil {
			t.Fatal(err)
		}
		wantHTTP(t, sendHTTP(t, webClient(t, nil), "http://"+p.etcdAddr+"/v3/kv/put", bytes.NewReader(body), "Host", name), http.StatusOK, `"header"`)

		txn := txnOfPuts(base.KeyspaceMaxTxnOps)
		txn.Failure = txnOfGets(base.KeyspaceMaxTxnOps).Success
		txn.Compare = slices.Repeat([]*etcdpb.Compare{{Key: []byte("absent")}}, base.KeyspaceMaxTxnOps)
		if resp, err := c.Txn(ctx, txn); err != nil || !resp.Succeeded {
			t.Errorf("the widest transaction: %v", err)
		}
		// Both limits allow this one, but its rows do not fit in one batch.
		txn = txnOfPuts(base.KeyspaceMaxTxnOps)
		txn.Success[0].GetRequestPut().Value = make([]byte, 2<<20)
		_, err = c.Txn(ctx, txn)
		wantEtcdError(t, "a wide and large transaction", err, etcdpb.ErrRequestTooLarge)
	})
}

func TestBackupsCarryTheLimitsOnRequests(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, _ := startWithBackups(t, 1)
		p := ps[0]
		if err := p.setRequestLimits(200, 2<<20); err != nil {
			t.Fatal(err)
		}
		p.backUpAll("b")
		p.dropKeyspace(testKeyspace)
		if k := p.mustRestore(ofKeyspace("b")).Keyspaces[0]; k.MaxTxnOps != 200 || k.MaxRequestBytes != 2<<20 {
			t.Errorf("restored: %v", k)
		}
		if _, err := p.Txn(testContext(t), txnOfPuts(200)); err != nil {
			t.Error(err)
		}
	})
}
