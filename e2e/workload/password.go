package workload

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// RequirePassword enables authentication in the keyspace of connect, which needs a cluster without faults. From then on, connections to it
// need the options of WithPassword.
func RequirePassword(t testing.TB, connect func(*rand.Rand) grpc.ClientConnInterface) {
	NewKeyspace(t, 0, nil, connect).newClient(t.Context()).enableAuthentication()
}

// enableAuthentication adds root and other users first.
func (c *etcdClient) enableAuthentication(others ...string) {
	for _, name := range append(others, rootUser) {
		c.until("the user "+name+" is added", WaitTimeout, func() error { return c.addUser(name) })
	}
	c.until("authentication is enabled", WaitTimeout, func() error {
		_, err := etcdpb.NewAuthClient(c.conn).AuthEnable(c.ctx, &etcdpb.AuthEnableRequest{})
		return unless(err, etcdpb.ErrUserEmpty) // an earlier attempt has enabled it
	})
}

// WithPassword returns options with which connections to one keyspace log in as etcd's Go client does: for each stream, and whenever a
// call is refused for its token. The connections share their token.
func WithPassword() []grpc.DialOption {
	p := &password{}
	p.token.Store(new("none yet"))
	return []grpc.DialOption{grpc.WithUnaryInterceptor(p.unary), grpc.WithStreamInterceptor(p.stream)}
}

type password struct{ token atomic.Pointer[string] }

func (p *password) logIn(ctx context.Context, conn *grpc.ClientConn, opts []grpc.CallOption) error {
	resp, err := etcdpb.NewAuthClient(conn).Authenticate(ctx, &etcdpb.AuthenticateRequest{Name: rootUser, Password: rootUser}, opts...)
	if err == nil {
		p.token.Store(&resp.Token)
	}
	return err
}

func (p *password) withToken(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, etcdpb.TokenKey, *p.token.Load())
}

func (p *password) unary(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption) error {
	for {
		if err := invoke(p.withToken(ctx), method, req, reply, conn, opts...); !errors.Is(err, etcdpb.ErrInvalidAuthToken) {
			return err
		}
		if err := p.logIn(ctx, conn, opts); err != nil {
			return err
		}
	}
}

func (p *password) stream(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
	opts ...grpc.CallOption) (grpc.ClientStream, error) {
	if err := p.logIn(ctx, conn, opts); err != nil {
		return nil, err
	}
	return open(p.withToken(ctx), desc, conn, method, opts...)
}
