package etcdapi

import (
	"context"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/etcd/api/v3rpc/rpctypes"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/inproc"
)

// The JSON gateway is written as a gRPC client. Its calls stay in this process, and pass the same interceptors as all others.

// gatewayHeaders lists all metadata that the port reads. As in etcd, a header with the prefix Grpc-Metadata- stands for metadata.
var gatewayHeaders = []inproc.Header{
	{Name: "Host", Key: ":authority"},
	{Name: "Authorization", Key: rpctypes.TokenFieldNameSwagger},
	{Name: "Grpc-Metadata-Authorization", Key: rpctypes.TokenFieldNameSwagger},
	{Name: "Grpc-Metadata-Token", Key: rpctypes.TokenFieldNameGRPC},
	{Name: "Grpc-Metadata-Hasleader", Key: rpctypes.MetadataRequireLeaderKey},
	{Name: "Grpc-Metadata-Shardd-Priority", Key: rpc.PriorityKey},
}

func (s *Server) newBridge() *inproc.Bridge {
	return inproc.New(inproc.Config{
		Headers: gatewayHeaders, Unary: []grpc.UnaryServerInterceptor{s.unary}, Stream: []grpc.StreamServerInterceptor{s.stream},
		Share: true,
		CheckRequest: func(req proto.Message) error {
			if proto.Size(req) > maxMessageBytes { // the limit of the gRPC server
				return rpctypes.ErrGRPCRequestTooLarge
			}
			return nil
		},
	})
}

// localConnKey is the key under which the context of a request has its *inproc.Conn.
type localConnKey struct{}

// localConn is the gateway's connection to the Server. The gateway has one connection for all requests, so localConn passes each
// call to the connection of its request. It converts errors as the gRPC server does.
type localConn struct{}

// Invoke implements grpc.ClientConnInterface.
func (localConn) Invoke(ctx context.Context, name string, req, reply any, _ ...grpc.CallOption) error {
	return toStatus(ctx.Value(localConnKey{}).(*inproc.Conn).Invoke(ctx, name, req, reply)).Err()
}

// NewStream implements grpc.ClientConnInterface.
func (localConn) NewStream(ctx context.Context, desc *grpc.StreamDesc, name string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	stream, err := ctx.Value(localConnKey{}).(*inproc.Conn).NewStream(ctx, desc, name)
	return localStream{stream}, err
}

type localStream struct{ grpc.ClientStream }

// RecvMsg implements grpc.ClientStream.
func (s localStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if err == io.EOF {
		return err
	}
	return toStatus(err).Err()
}

// Release implements inproc.Spilled.
func (r *spilledResponse) Release() { r.unread.Release() }
