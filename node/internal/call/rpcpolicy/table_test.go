package rpcpolicy

import (
	"maps"
	"slices"
	"strings"
	"testing"

	_ "google.golang.org/grpc/reflection" // registers the descriptors of the reflection services
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/rpc"
)

// rawStreams are the streams that no .proto file describes.
var rawStreams = []string{ClientStream, rpc.TunnelMethod, "/shardd.v1.Ops/Node", "/shardd.v1.Peer/Control", "/shardd.v1.Peer/Bulk"}

// described returns the methods of all services in the linked .proto files, by their full names.
func described() map[string]protoreflect.MethodDescriptor {
	all := make(map[string]protoreflect.MethodDescriptor)
	for file := range protoregistry.GlobalFiles.RangeFiles {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for j := range service.Methods().Len() {
				m := service.Methods().Get(j)
				all["/"+string(service.FullName())+"/"+string(m.Name())] = m
			}
		}
	}
	return all
}

func empty(t *testing.T, d protoreflect.MessageDescriptor) any {
	t.Helper()
	kind, err := protoregistry.GlobalTypes.FindMessageByName(d.FullName())
	if err != nil {
		t.Fatal(err)
	}
	return kind.New().Interface()
}

func TestEveryRPCHasARowAndEveryRowAnRPC(t *testing.T) {
	served := slices.AppendSeq(slices.Clone(rawStreams), maps.Keys(described()))
	if err := CheckListed(served); err != nil {
		t.Error(err)
	}
	for method := range table {
		if !slices.Contains(served, method) {
			t.Errorf("no service has the RPC %s: delete its row", method)
		}
	}
}

func TestAMethodWithoutAnAudienceKeepsTheNodeFromStarting(t *testing.T) {
	methods := []string{pb.KVService_Get_FullMethodName, pb.KVService_Put_FullMethodName}
	if err := CheckListed(methods); err != nil {
		t.Error(err)
	}
	err := CheckListed(append(methods, "/shardd.v1.New/B", "/shardd.v1.New/A"))
	if err == nil || !strings.Contains(err.Error(), "/shardd.v1.New/A, /shardd.v1.New/B") {
		t.Errorf("%v", err)
	}
}

func TestEveryAdminCallSaysIfItMayBeRepeated(t *testing.T) {
	for method, m := range described() {
		if p := table[method]; p.retry == nil && (p.Allow == Admins || m.Parent().Name() == "AdminService") {
			t.Errorf("the row of %s needs a retry cell", method)
		}
	}
}

func TestEveryCallToALeaderSaysIfItMayBeRepeated(t *testing.T) {
	for method, m := range described() {
		toLeader := m.Parent().Name() == "InternalService" && m.Output().Fields().ByName("not_leader") != nil
		if toLeader && table[method].retry == nil {
			t.Errorf("the row of %s needs a retry cell", method)
		}
	}
	if MayRetry(&pb.ChangeReplicasRequest{}) || !MayRetry(&pb.ChangeReplicasRequest{ConfVer: 7}) {
		t.Error("a change of replicas may be retried if and only if it names the ConfVer")
	}
}

func TestRequestsAreClassifiedByTheirFields(t *testing.T) {
	for _, tc := range []struct {
		req            any
		retry, changes bool
	}{
		{&pb.ListLocksRequest{}, true, false},
		{&pb.StartJobRequest{}, false, true},
		{&pb.StartJobRequest{DryRun: true}, true, false},
		{&pb.ReclaimRequest{}, true, false},
		{&pb.ReclaimRequest{Start: true}, true, true},
		{&pb.RecoverQuorumRequest{Action: "status"}, true, false},
		{&pb.RecoverQuorumRequest{Action: "start"}, true, true},
		{&pb.RecoverQuorumRequest{Action: "plan"}, true, false},
		{&pb.SetBalanceRequest{Limits: &pb.BalanceLimits{}}, true, false},
		{&pb.SetBalanceRequest{Limits: &pb.BalanceLimits{Operators: 1}}, true, true},
		{&pb.SetSnapshotLimitsRequest{}, true, false},
		{&pb.SetSnapshotLimitsRequest{SendBytesPerSecond: 1 << 20}, true, true},
		{&pb.PutRequest{}, false, true},
		{nil, false, true},
	} {
		if MayRetry(tc.req) != tc.retry || Changes(tc.req) != tc.changes {
			t.Errorf("%T{%v}: MayRetry %v, Changes %v", tc.req, tc.req, MayRetry(tc.req), Changes(tc.req))
		}
	}
}

// The functions in a row assert the types of their arguments, so a function in the wrong row would panic.
func TestTheCellsOfARowFitItsMessages(t *testing.T) {
	for method, m := range described() {
		p, req, resp := table[method], empty(t, m.Input()), empty(t, m.Output())
		if p.retry != nil && (m.Input().Name() != m.Name()+"Request" || classOf(req) != p.retry(req)) {
			t.Errorf("the retry cell of %s is not found by its request type, %s", method, m.Input().Name())
		}
		if p.AuditResult != nil {
			p.AuditResult(req, resp)
		} else if p.Allow == Admins && Changes(req) && m.Output().Fields().ByName("job") != nil {
			t.Errorf("the row of %s needs an AuditResult cell, so that the audit log names the job", method)
		}
		if p.Redact != nil {
			if err := p.Redact(allKeys{}, req, resp); err != nil {
				t.Errorf("%s: %v", method, err)
			}
		}
	}
}

type allKeys struct{}

func (allKeys) Hide(key []byte) []byte   { return key }
func (allKeys) MayRead(_, _ []byte) bool { return true }
func (allKeys) RequireRead([]byte) error { return nil }

func TestOnlyAdminsSeeTheEventsOfBackupsAndTheDetailsOfOthers(t *testing.T) {
	resp := &pb.ListEventsResponse{Events: []*pb.ClusterEvent{{Topic: "backups"}, {Topic: "shards", Detail: "an error with a key"}}}
	if err := redactEvents(allKeys{}, nil, resp); err != nil || len(resp.Events) != 1 || resp.Events[0].Topic != "shards" || resp.Events[0].Detail != "" {
		t.Errorf("%v (%v)", resp, err)
	}
}

func TestResponsesForEveryPrincipalHideTheirKeys(t *testing.T) {
	for method, m := range described() {
		p := table[method]
		if p.Allow != Principals || p.Redact != nil || p.NarrowRoutes || m.ParentFile().Package() != "shardd.v1" {
			continue
		}
		if method == pb.CallService_Calls_FullMethodName { // its results are those of calls that have passed their own rows
			continue
		}
		if fields := keyFields(m.Output()); len(fields) > 0 {
			t.Errorf("the row of %s needs a Redact cell, because these fields can hold keys: %v", method, fields)
		}
	}
}

// keyFields returns the fields of type bytes in a message and below it, except IDs.
func keyFields(m protoreflect.MessageDescriptor) (names []protoreflect.FullName) {
	for i := range m.Fields().Len() {
		switch f := m.Fields().Get(i); {
		case f.Kind() == protoreflect.MessageKind:
			names = append(names, keyFields(f.Message())...)
		case f.Kind() == protoreflect.BytesKind && !strings.HasSuffix(string(f.Name()), "_id"):
			names = append(names, f.FullName())
		}
	}
	return names
}
