package etcd

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io"
	"net/http"
	"reflect"
	"strconv"
	"strings"
	"testing"

	gocmp "github.com/google/go-cmp/cmp"
	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/etcd/protocol"
)

// eachRPC calls visit for every RPC in etcd's modules, with our client's method for it.
func eachRPC(t *testing.T, visit func(theirs protoreflect.MethodDescriptor, ours reflect.Type)) {
	count := 0
	for desc, client := range map[*grpc.ServiceDesc]reflect.Type{
		&protocol.KV_ServiceDesc:          reflect.TypeFor[protocol.KVClient](),
		&protocol.Watch_ServiceDesc:       reflect.TypeFor[protocol.WatchClient](),
		&protocol.Lease_ServiceDesc:       reflect.TypeFor[protocol.LeaseClient](),
		&protocol.Lock_ServiceDesc:        reflect.TypeFor[protocol.LockClient](),
		&protocol.Election_ServiceDesc:    reflect.TypeFor[protocol.ElectionClient](),
		&protocol.Cluster_ServiceDesc:     reflect.TypeFor[protocol.ClusterClient](),
		&protocol.Maintenance_ServiceDesc: reflect.TypeFor[protocol.MaintenanceClient](),
		&protocol.Auth_ServiceDesc:        reflect.TypeFor[protocol.AuthClient](),
	} {
		service := must(protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(desc.ServiceName)))(t)
		methods := service.(protoreflect.ServiceDescriptor).Methods()
		for i := range methods.Len() {
			ours, found := client.MethodByName(string(methods.Get(i).Name()))
			if !found {
				t.Fatalf("%s is missing", methods.Get(i).FullName())
			}
			visit(methods.Get(i), ours.Type)
		}
		count += client.NumMethod()
	}
	if count != 49 {
		t.Errorf("there are %d RPCs, want 49", count)
	}
}

// describeFields adds all that a client can observe of a message, and of the messages in it.
func describeFields(m protoreflect.MessageDescriptor, into map[string]string) map[string]string {
	if into[string(m.Name())] != "" {
		return into
	}
	into[string(m.Name())] = "message"
	for i := range m.Fields().Len() {
		f := m.Fields().Get(i)
		text := fmt.Sprintln(f.Name(), f.JSONName(), f.Cardinality(), f.Kind(), f.IsPacked(), f.HasPresence())
		if oneof := f.ContainingOneof(); oneof != nil {
			text += fmt.Sprintln(oneof.Name())
		}
		for j := 0; f.Enum() != nil && j < f.Enum().Values().Len(); j++ {
			text += fmt.Sprintln(f.Enum().Values().Get(j).Name(), f.Enum().Values().Get(j).Number())
		}
		if f.Message() != nil {
			text += string(f.Message().Name())
			describeFields(f.Message(), into)
		}
		into[fmt.Sprint(m.Name(), ".", f.Number())] = text
	}
	return into
}

func TestTheProtocolHasEtcdsMessages(t *testing.T) {
	compare := func(theirs protoreflect.MessageDescriptor, ours reflect.Type) {
		own := reflect.Zero(ours).Interface().(proto.Message).ProtoReflect().Descriptor()
		if diff := gocmp.Diff(describeFields(theirs, map[string]string{}), describeFields(own, map[string]string{})); diff != "" {
			t.Errorf("%s (-etcd +ours):\n%s", theirs.Name(), diff)
		}
	}
	eachRPC(t, func(theirs protoreflect.MethodDescriptor, ours reflect.Type) {
		request, response := ours.In(1), ours.Out(0)
		send, sends := response.MethodByName("Send")
		recv, receives := response.MethodByName("Recv")
		if sends != theirs.IsStreamingClient() || receives != theirs.IsStreamingServer() {
			t.Fatalf("%s streams in other directions", theirs.FullName())
		}
		if sends {
			request = send.Type.In(0)
		}
		if receives {
			response = recv.Type.Out(0)
		}
		compare(theirs.Input(), request)
		compare(theirs.Output(), response)
	})
	compare(new(authpb.User).ProtoReflect().Descriptor(), reflect.TypeFor[*protocol.User]())
	compare(new(authpb.Role).ProtoReflect().Descriptor(), reflect.TypeFor[*protocol.Role]())
	if protocol.TokenKey != rpctypes.TokenFieldNameGRPC || protocol.AuthorizationKey != rpctypes.TokenFieldNameSwagger ||
		protocol.RequireLeaderKey != rpctypes.MetadataRequireLeaderKey || protocol.RequireLeaderValue != rpctypes.MetadataHasLeader {
		t.Error("the metadata differs")
	}
}

// The node has no keyspace, so every call ends at once. Its metrics tell which RPC a path has reached.
func TestTheProtocolHasEtcdsJSONPaths(t *testing.T) {
	c := harness.New(t, binaries, 1)
	c.ServeEtcd(0, "")
	c.StartAll()
	c.Init(nil)
	eachRPC(t, func(m protoreflect.MethodDescriptor, _ reflect.Type) {
		rule := proto.GetExtension(m.Options(), annotations.E_Http).(*annotations.HttpRule)
		if rule == nil {
			return
		}
		rules := append([]*annotations.HttpRule{rule}, rule.AdditionalBindings...)
		for _, r := range rules {
			resp := must(http.Post("http://"+c.Nodes[0].Etcd+r.GetPost(), "application/json", strings.NewReader("{}")))(t)
			must(io.Copy(io.Discard, resp.Body))(t)
			_ = resp.Body.Close()
		}
		calls, label := 0, fmt.Sprintf(`method="%s/%s"`, m.Parent().Name(), m.Name())
		for series, n := range harness.Scrape(t, c.Nodes[0].HTTP) {
			if strings.HasPrefix(series, "shardd_etcd_requests_total") && strings.Contains(series, label) {
				calls += int(n)
			}
		}
		if calls != len(rules) {
			t.Errorf("%s got %d calls from %v", m.FullName(), calls, rule)
		}
	})
}

// The test reads the source of the table, so that it cannot miss a new row.
func TestTheProtocolHasEtcdsErrors(t *testing.T) {
	prefix, count := strings.TrimSuffix(protocol.Text(protocol.ErrNoLeader), "no leader"), 0
	for node := range ast.Preorder(must(parser.ParseFile(token.NewFileSet(), "../../internal/etcd/protocol/errors.go", nil, 0))(t)) {
		row, ok := node.(*ast.ValueSpec)
		if !ok {
			continue
		}
		count++
		args := row.Values[0].(*ast.CallExpr).Args
		code, text := args[0].(*ast.SelectorExpr).Sel.Name, prefix+must(strconv.Unquote(args[1].(*ast.BasicLit).Value))(t)
		theirs := codes.OK
		if known, ok := rpctypes.Error(status.Error(codes.Unknown, text)).(rpctypes.EtcdError); ok {
			theirs = known.Code()
		}
		// etcd's client does not look these up by their texts.
		for _, err := range []error{rpctypes.ErrGRPCCanceled, rpctypes.ErrGRPCDeadlineExceeded, rpctypes.ErrGRPCPermissionNotGiven} {
			if protocol.Text(err) == text {
				theirs = status.Code(err)
			}
		}
		if theirs.String() != code {
			t.Errorf("etcd has no error %q with the code %s", text, code)
		}
	}
	if count < 30 {
		t.Errorf("only %d errors were found", count)
	}
}
