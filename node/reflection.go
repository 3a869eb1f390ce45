package node

import (
	"maps"

	"google.golang.org/grpc"
	"google.golang.org/grpc/reflection"
	reflectionv1 "google.golang.org/grpc/reflection/grpc_reflection_v1"
	reflectionv1alpha "google.golang.org/grpc/reflection/grpc_reflection_v1alpha"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// registerReflection serves both versions of gRPC reflection for the services that it can describe.
func registerReflection(s *grpc.Server) {
	o := reflection.ServerOptions{Services: describedServices{s}}
	reflectionv1.RegisterServerReflectionServer(s, reflection.NewServerV1(o))
	reflectionv1alpha.RegisterServerReflectionServer(s, reflection.NewServer(o))
}

// describedServices lists the services of a server that have a descriptor. The others, such as the batched streams of the Go
// client, exchange raw frames. No descriptor would be true of them, and tools fail on a listed service that has none.
type describedServices struct{ server *grpc.Server }

// GetServiceInfo implements reflection.ServiceInfoProvider.
func (d describedServices) GetServiceInfo() map[string]grpc.ServiceInfo {
	services := d.server.GetServiceInfo()
	maps.DeleteFunc(services, func(name string, _ grpc.ServiceInfo) bool {
		_, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
		return err != nil
	})
	return services
}
