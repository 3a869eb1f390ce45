package admin

import (
	"reflect"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
)

// Before the node is a member, the other handler types are zero, and a call of one of their methods would crash the node.
func TestExactlyTheHandlersOfLocalRunBeforeTheJoin(t *testing.T) {
	for _, m := range pb.AdminService_ServiceDesc.Methods {
		_, local := reflect.TypeFor[*Local]().MethodByName(m.MethodName)
		if before := rpcpolicy.Of("/shardd.v1.AdminService/" + m.MethodName).BeforeJoin; before != local {
			t.Errorf("%s: BeforeJoin is %v in its policy, but it is a method of Local: %v", m.MethodName, before, local)
		}
	}
}
