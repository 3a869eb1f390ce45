package node

import (
	"slices"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
)

// describeAll lists the services of a port by reflection, and resolves each with nothing but the files that the port sends. Both
// versions of the reflection service have the same messages on the wire.
func describeAll(t *testing.T, cc *grpc.ClientConn, version string) (services []string, _ error) {
	t.Helper()
	stream, err := cc.NewStream(testContext(t), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
		"/grpc.reflection."+version+".ServerReflection/ServerReflectionInfo")
	if err != nil {
		return nil, err
	}
	ask := func(req *reflectionpb.ServerReflectionRequest) (*reflectionpb.ServerReflectionResponse, error) {
		_ = stream.SendMsg(req) // RecvMsg returns the reason of a failure
		resp := &reflectionpb.ServerReflectionResponse{}
		return resp, stream.RecvMsg(resp)
	}
	list, err := ask(&reflectionpb.ServerReflectionRequest{MessageRequest: &reflectionpb.ServerReflectionRequest_ListServices{}})
	if err != nil {
		return nil, err
	}
	received := &descriptorpb.FileDescriptorSet{}
	for _, service := range list.GetListServicesResponse().GetService() {
		services = append(services, service.Name)
		resp, err := ask(&reflectionpb.ServerReflectionRequest{
			MessageRequest: &reflectionpb.ServerReflectionRequest_FileContainingSymbol{FileContainingSymbol: service.Name},
		})
		if err != nil || resp.GetErrorResponse() != nil {
			t.Fatalf("describe %s: %v, %v", service.Name, resp, err)
		}
		for _, raw := range resp.GetFileDescriptorResponse().GetFileDescriptorProto() {
			file := &descriptorpb.FileDescriptorProto{}
			if err := proto.Unmarshal(raw, file); err != nil {
				t.Fatal(err)
			}
			if !slices.ContainsFunc(received.File, func(f *descriptorpb.FileDescriptorProto) bool { return f.GetName() == file.GetName() }) {
				received.File = append(received.File, file)
			}
		}
	}
	files, err := protodesc.NewFiles(received)
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range services {
		if _, err := files.FindDescriptorByName(protoreflect.FullName(name)); err != nil {
			t.Errorf("describe %s: %v", name, err)
		}
	}
	return services, nil
}

func TestReflectionDescribesEveryServiceThatItLists(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		etcd, err := grpc.NewClient("passthrough:///"+p.etcdAddr, inMemory(t), grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			t.Fatal(err)
		}
		defer etcd.Close()
		for _, version := range []string{"v1", "v1alpha"} {
			listed, err := describeAll(t, p.conn, version)
			if err != nil {
				t.Fatal(err)
			}
			for name := range p.n.server.GetServiceInfo() {
				if rawFrames := name == "shardd.v1.Ops" || name == "shardd.v1.Relay"; slices.Contains(listed, name) == rawFrames {
					t.Errorf("reflection %s lists %s: %t", version, name, rawFrames)
				}
			}
			if _, err := describeAll(t, etcd, version); err != nil && status.Code(err) != codes.Unimplemented {
				t.Errorf("reflection %s at the etcd port: %v", version, err)
			}
		}
	})
}
