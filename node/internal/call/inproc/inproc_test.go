package inproc

import (
	"context"
	"io"
	"net/http/httptest"
	"reflect"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/rpc"
)

// healthBridge returns a Bridge to gRPC's health service, which has a unary method and a stream.
func healthBridge(cfg Config) *Bridge {
	b := New(cfg)
	healthpb.RegisterHealthServer(b, health.NewServer())
	return b
}

func streams(handle func(grpc.ServerStream) error) []grpc.StreamServerInterceptor {
	return []grpc.StreamServerInterceptor{func(_ any, s grpc.ServerStream, _ *grpc.StreamServerInfo, _ grpc.StreamHandler) error {
		return handle(s)
	}}
}

func TestAHandlerSeesOnlyTheListedHeadersAndThePeerOfTheRequest(t *testing.T) {
	var seen []context.Context
	b := healthBridge(Config{
		Headers: []Header{{"Host", ":authority"}, {"Authorization", "authorization"}, {"Traceparent", "traceparent"}},
		Unary: []grpc.UnaryServerInterceptor{func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			seen = append(seen, ctx)
			return next(ctx, req)
		}},
		Stream: streams(func(s grpc.ServerStream) error {
			seen = append(seen, s.Context())
			return nil
		}),
	})
	r := httptest.NewRequest("POST", "http://db.test/", nil)
	for _, name := range []string{"Authorization", "Shardd-Hop", "Shardd-Caller-Bin", "Grpc-Metadata-Shardd-Hop", "Host"} {
		r.Header.Set(name, "x")
	}
	hop := metadata.Pairs("shardd-hop", "1")
	ctx := peer.NewContext(metadata.NewIncomingContext(metadata.NewOutgoingContext(t.Context(), hop), hop), &peer.Peer{})
	conn, req := b.Connect(r), &healthpb.HealthCheckRequest{}
	client := healthpb.NewHealthClient(conn)
	if resp, err := client.Check(ctx, req); resp.GetStatus() != healthpb.HealthCheckResponse_SERVING {
		t.Fatal(resp, err)
	}
	if _, err := Call[*healthpb.HealthCheckResponse](ctx, conn, healthpb.Health_Check_FullMethodName, req); err != nil {
		t.Fatal(err)
	}
	stream, _ := client.Watch(ctx, req)
	if _, err := stream.Recv(); err != io.EOF || len(seen) != 3 {
		t.Fatalf("the stream ended with %v, and %d calls passed the interceptors", err, len(seen))
	}
	for i, ctx := range seen {
		in, _ := metadata.FromIncomingContext(ctx)
		out, _ := metadata.FromOutgoingContext(ctx)
		from, _ := peer.FromContext(ctx)
		if !reflect.DeepEqual(in, metadata.Pairs(":authority", "db.test", "authorization", "x")) || len(out) > 0 {
			t.Errorf("call %d has the metadata %v, and would pass on %v", i, in, out)
		}
		if from.Addr.String() != r.RemoteAddr {
			t.Errorf("call %d comes from %v", i, from.Addr)
		}
	}
}

func TestUnknownMethodsAndStreamsWithoutInterceptorsAreRefused(t *testing.T) {
	conn, req := healthBridge(Config{}).Connect(httptest.NewRequest("GET", "/", nil)), &healthpb.HealthCheckRequest{}
	_, stream := healthpb.NewHealthClient(conn).Watch(t.Context(), req)
	for _, err := range []error{stream, conn.Invoke(t.Context(), "/other.Service/Check", req, &healthpb.HealthCheckResponse{})} {
		if status.Code(err) != codes.Unimplemented {
			t.Errorf("got %v", err)
		}
	}
}

func TestAResponseIsHeldUntilTheClientHasFinishedWithIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var sent, gone int
		b := healthBridge(Config{Stream: streams(func(s grpc.ServerStream) error {
			err := s.RecvMsg(&healthpb.HealthCheckRequest{})
			for err == nil {
				sent++
				err = s.SendMsg(&rpc.Held{Message: &healthpb.HealthCheckResponse{}, Gone: func() { gone++ }})
			}
			return err
		})})
		ctx, cancel := context.WithCancel(t.Context())
		conn := b.Connect(httptest.NewRequest("GET", "/", nil))
		stream, _ := healthpb.NewHealthClient(conn).Watch(ctx, &healthpb.HealthCheckRequest{})
		want := func(wantSent, wantGone int) {
			t.Helper()
			synctest.Wait()
			if sent != wantSent || gone != wantGone {
				t.Fatalf("%d responses were sent and %d freed, want %d and %d", sent, gone, wantSent, wantGone)
			}
		}
		for i := range 2 {
			if _, err := stream.Recv(); err != nil {
				t.Fatal(err)
			}
			want(i+1, i)
		}
		cancel()
		want(2, 1)
		conn.Close()
		want(2, 2)
	})
}
