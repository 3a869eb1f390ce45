package decoding

import (
	"reflect"
	"testing"

	etcdpb "github.com/shardd/shardd/internal/etcd/api/etcdserverpb"
)

// etcd's API is not in the global registry. Its requests would have no limit if the package looked only there.
func TestTheRequestsOfEtcdHaveALimit(t *testing.T) {
	txn := shapes{}.ofRequest(etcdpb.KV_ServiceDesc.ServiceName, "Txn")
	if txn == nil {
		t.Fatal("Txn needs no limit")
	}
	if want := int64(reflect.TypeFor[etcdpb.TxnRequest]().Size()) + messageOverhead; txn.bytes != want {
		t.Errorf("an empty Txn counts as %d bytes, want %d", txn.bytes, want)
	}
}
