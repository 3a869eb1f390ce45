package etcdapi

import (
	"reflect"
	"testing"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// A wrong type in the table would break the RPC as JSON, and would put the wrong limit on its decoded requests.
func TestTheTableHasTheMessagesOfEachRPC(t *testing.T) {
	for service, client := range map[string]reflect.Type{
		"KV": reflect.TypeFor[etcdpb.KVClient](), "Watch": reflect.TypeFor[etcdpb.WatchClient](),
		"Lease": reflect.TypeFor[etcdpb.LeaseClient](), "Lock": reflect.TypeFor[etcdpb.LockClient](),
		"Election": reflect.TypeFor[etcdpb.ElectionClient](), "Cluster": reflect.TypeFor[etcdpb.ClusterClient](),
		"Maintenance": reflect.TypeFor[etcdpb.MaintenanceClient](), "Auth": reflect.TypeFor[etcdpb.AuthClient](),
	} {
		for m := range client.Methods() {
			request, response := m.Type.In(1), m.Type.Out(0)
			if send, ok := response.MethodByName("Send"); ok {
				request = send.Type.In(0)
			}
			if recv, ok := response.MethodByName("Recv"); ok {
				response = recv.Type.Out(0)
			}
			d := definitions[service+"/"+m.Name]
			if reflect.TypeOf(d.request.Zero().Interface()) != request || reflect.TypeOf(d.response.Zero().Interface()) != response {
				t.Errorf("the row of %s/%s must have %v and %v", service, m.Name, request, response)
			}
		}
	}
}
