package nodetls

import (
	"context"
	"errors"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/shardd/shardd/internal/intake"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/rpcserver"
)

// DialOptions returns what a connection to a node needs in addition to DialOptions of the package, behind them.
func (t *TLS) DialOptions() []grpc.DialOption { return t.DialOptionsVia(nil) }

// DialOptionsVia is DialOptions for connections that dial makes. A nil dial means TCP.
func (t *TLS) DialOptionsVia(dial func(ctx context.Context, addr string) (net.Conn, error)) (opts []grpc.DialOption) {
	switch t.Mode() {
	case Accept:
		opts = append(opts, rpc.WithHandshake("either", t.clientHandshake))
	case Require:
		opts = append(opts, rpc.WithHandshake("tls", t.clientHandshake))
	}
	switch {
	case t.Mode() == Accept:
		if dial == nil {
			dial = dialTCP
		}
		either := func(ctx context.Context, addr string) (net.Conn, error) { return t.dialEither(ctx, dial, addr) }
		opts = append(opts, grpc.WithContextDialer(either))
	case dial != nil:
		opts = append(opts, grpc.WithContextDialer(dial))
	}
	return opts
}

func dialTCP(ctx context.Context, addr string) (net.Conn, error) {
	d := net.Dialer{KeepAlive: -1} // gRPC has pings of its own
	return d.DialContext(ctx, "tcp", addr)
}

// clientHandshake opens a connection that this end has dialled.
func (t *TLS) clientHandshake(ctx context.Context, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	s, open := raw.(*rpc.Sealed) // by dialEither
	if !open && t.mode == Accept {
		return raw, rpc.PlainInfo, nil
	}
	if !open {
		var err error
		if s, err = rpc.Handshake(ctx, t.own, raw); err != nil {
			return nil, nil, err
		}
	}
	s.Who.Removals = &t.removals
	c, err := t.revocation.watch(s, s.Who)
	if err != nil {
		return nil, nil, err
	}
	return c, s.Who, nil
}

// dialEither dials a node that may speak TLS or not. One that does not says so with its first bytes, before it has read
// anything, so finding out takes no longer than one more connection.
func (t *TLS) dialEither(ctx context.Context, dial func(context.Context, string) (net.Conn, error), addr string) (net.Conn, error) {
	raw, err := dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	intake.SetUserTimeout(raw, rpcserver.UserTimeout) // gRPC sets it only on connections that it knows
	s, err := rpc.Handshake(ctx, t.own, raw)
	if err == nil {
		return s, nil
	}
	raw.Close() // it has nothing to lose
	if !errors.Is(err, rpc.ErrPlain) {
		return nil, err
	}
	return dial(ctx, addr)
}
