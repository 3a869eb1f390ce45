package node

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	etcdpb "github.com/shardd/shardd/internal/etcd/api/etcdserverpb"
)

// A sort target without an order means ascending order. A stream in key order would be the wrong response.
func TestRangeStreamRejectsASortTargetWithoutAnOrder(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		stream, err := p.RangeStream(testContext(t),
			&etcdpb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z"), SortTarget: etcdpb.RangeRequest_MOD})
		if err == nil {
			_, err = stream.Recv()
		}
		if status.Code(err) != codes.Unimplemented {
			t.Errorf("got %v, want Unimplemented", err)
		}
	})
}

// A transaction may put a key that its deletion up to the last key has removed. etcd 3.7 loses the put in such a compaction.
func TestACompactionKeepsBothChangesOfAKeyInItsRevision(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, key := startEtcd(t, 1, nil)[0], []byte("a")
		revision := p.mustPut("a", "old", 0) + 1
		if _, err := p.Txn(testContext(t), &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{
			{Request: &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: &etcdpb.DeleteRangeRequest{Key: key, RangeEnd: []byte{0}}}},
			{Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: key, Value: []byte("new")}}},
		}}); err != nil {
			t.Fatal(err)
		}
		if _, err := p.Compact(testContext(t), &etcdpb.CompactionRequest{Revision: revision, Physical: true}); err != nil {
			t.Fatal(err)
		}
		if resp, err := p.Range(testContext(t), &etcdpb.RangeRequest{Key: key}); len(resp.GetKvs()) != 1 || string(resp.Kvs[0].Value) != "new" {
			t.Errorf("the key reads as %v, %v", resp, err)
		}
		resp, err := p.openWatch(testContext(t), &etcdpb.WatchCreateRequest{Key: key, StartRevision: revision}).Recv()
		if events := resp.GetEvents(); len(events) != 2 || events[0].Kv.Version != 0 || string(events[1].Kv.Value) != "new" {
			t.Errorf("the watch has got %v, %v", resp, err)
		}
	})
}
