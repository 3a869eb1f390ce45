package etcdapi

import (
	"context"
	"errors"
	"io"
	"net/http"
	"sync"

	gateway "github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/call/inproc"
)

// The JSON gateway turns each POST into a gRPC call. Its calls stay in this process, and pass the same interceptors as all others.

// gatewayHeaders lists all metadata that the port reads. As in etcd, a header with the prefix Grpc-Metadata- stands for metadata.
var gatewayHeaders = []inproc.Header{
	{Name: "Host", Key: ":authority"},
	{Name: "Authorization", Key: etcdpb.AuthorizationKey},
	{Name: "Grpc-Metadata-Authorization", Key: etcdpb.AuthorizationKey},
	{Name: "Grpc-Metadata-Token", Key: etcdpb.TokenKey},
	{Name: "Grpc-Metadata-Hasleader", Key: etcdpb.RequireLeaderKey},
	{Name: "Grpc-Metadata-Shardd-Priority", Key: rpc.PriorityKey},
}

func (s *Server) newBridge() *inproc.Bridge {
	return inproc.New(inproc.Config{
		Headers: gatewayHeaders, Unary: []grpc.UnaryServerInterceptor{s.unary}, Stream: []grpc.StreamServerInterceptor{s.stream},
		Share: true,
		CheckRequest: func(req proto.Message) error {
			if proto.Size(req) > maxMessageBytes { // the limit of the gRPC server
				return etcdpb.ErrRequestTooLarge
			}
			return nil
		},
	})
}

// localConnKey is the key under which the context of a request has its *inproc.Conn.
type localConnKey struct{}

// Release implements inproc.Spooled.
func (r *spooledResponse) Release() { r.unread.Release() }

// jsonCodec reads and writes the JSON of etcd. jsonerrors.go adds fields to its errors.
type jsonCodec struct{ *gateway.JSONPb }

// jsonGateway serves the paths of all RPCs. The library routes requests, and frames responses and errors.
type jsonGateway struct {
	*gateway.ServeMux
	codec     jsonCodec
	receivers *sync.WaitGroup // see Server
}

func (s *Server) newGateway() (http.Handler, error) {
	codec := jsonCodec{&gateway.JSONPb{MarshalOptions: jsonFormat, UnmarshalOptions: protojson.UnmarshalOptions{DiscardUnknown: true}}}
	g := jsonGateway{gateway.NewServeMux(gateway.WithMarshalerOption(gateway.MIMEWildcard, codec)), codec, &s.receivers}
	for _, m := range s.methods {
		for _, path := range m.paths {
			err := g.HandlePath(http.MethodPost, "/v3/"+path, func(w http.ResponseWriter, r *http.Request, _ map[string]string) {
				ctx, cancel := context.WithCancel(gateway.NewServerMetadataContext(r.Context(), gateway.ServerMetadata{}))
				defer cancel()
				if err := g.serve(ctx, m, w, r); err != nil {
					gateway.HTTPError(ctx, g.ServeMux, codec, w, r, toStatus(err).Err())
				}
			})
			if err != nil {
				return nil, err
			}
		}
	}
	return g, nil
}

// serve makes one call. It returns an error only if it has sent nothing.
func (g jsonGateway) serve(ctx context.Context, m *method, w http.ResponseWriter, r *http.Request) error {
	ctx, err := gateway.AnnotateContext(ctx, g.ServeMux, r, m.name) // applies the header Grpc-Timeout
	if err != nil {
		return err
	}
	local, req := ctx.Value(localConnKey{}).(*inproc.Conn), m.request.New().Interface()
	body, streamed := r.Body.(*streamBody)
	if !streamed {
		err := g.codec.NewDecoder(r.Body).Decode(req)
		if err != nil && !errors.Is(err, io.EOF) { // no body stands for an empty request
			return bodyError(err)
		}
	}
	if m.stream == nil {
		resp := m.response.New().Interface()
		if err := local.Invoke(ctx, m.name, req, resp); err != nil {
			return err
		}
		gateway.ForwardResponseMessage(ctx, g.ServeMux, g.codec, w, r, resp)
		return nil
	}
	stream, err := local.NewStream(ctx, m.stream, m.name)
	if err != nil {
		return err
	}
	if streamed {
		g.receivers.Go(func() { g.sendAll(stream, m, body) })
	} else if err := errors.Join(stream.SendMsg(req), stream.CloseSend()); err != nil {
		return err
	}
	gateway.ForwardResponseStream(ctx, g.ServeMux, g.codec, w, r, func() (proto.Message, error) {
		resp := m.response.New().Interface()
		err := stream.RecvMsg(resp)
		if err != io.EOF {
			err = toStatus(err).Err()
		}
		return resp, err
	})
	return nil
}

// sendAll passes the messages of a body to a stream. A bad message ends the call with an error.
func (g jsonGateway) sendAll(stream grpc.ClientStream, m *method, body *streamBody) {
	defer stream.CloseSend()
	for decoder := g.codec.NewDecoder(body); stream.Context().Err() == nil; body.message = 0 {
		req := m.request.New().Interface()
		err := decoder.Decode(req)
		if err == nil {
			err = stream.SendMsg(req)
		}
		if errors.Is(err, io.EOF) {
			return
		} else if err != nil {
			body.fail(bodyError(err))
			return
		}
	}
}
