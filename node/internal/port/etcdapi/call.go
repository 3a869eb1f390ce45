package etcdapi

import (
	"cmp"
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/spool"
	"github.com/shardd/shardd/keyspace/users"
	"github.com/shardd/shardd/node/internal/call/decoding"
	"github.com/shardd/shardd/node/internal/port/authz"
)

// call is a call that the interceptors have admitted. It is also the context of the handler, which saves an allocation.
type call struct {
	context.Context
	conn    *conn
	caller  *authz.KeyspaceCaller
	counted *authz.KeyspaceCaller // whose limits apply
	done    func()                // ends its count in them
	token   string                // as the client has sent it
	// needsQuorum is set for a write, a watch or an audited call. Its decision may wait for a quorum, because the call would do so anyway.
	needsQuorum bool
	decision

	// A public RPC does not have these.
	node      base.StoreID
	keyspaces *keyspace.Service
	name      string          // of the keyspace
	series    *callSeries     // of the keyspace; may be nil
	output    keyspace.Output // what the response to a unary call holds; the interceptor releases it
}

type callKey struct{}

// Value implements context.Context.
func (c *call) Value(key any) any {
	switch key.(type) {
	case callKey:
		return c
	case users.CallerKey:
		return c.credentials
	case budget.OwnerKey:
		return &c.owner
	}
	return c.Context.Value(key)
}

// callOf returns the call of a handler.
func callOf(ctx context.Context) *call { return ctx.Value(callKey{}).(*call) }

// unary is the interceptor of unary calls.
func (s *Server) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (_ any, err error) {
	m, began := s.methods[info.FullMethod], time.Now()
	var c *call
	defer func() {
		m.metrics.count(err)
		if m.waits { // its time depends on other clients
			return
		}
		took := time.Since(began)
		m.metrics.observe(took)
		if c != nil {
			c.series.count(m, req.(proto.Message), took, err)
		}
		if kind, ok := trafficKind(req); ok {
			s.cfg.Traffic.Observe(kind, took)
		}
	}()
	c, err = s.enter(ctx, m, req.(proto.Message))
	if err != nil {
		return nil, m.clientError(ctx, err)
	}
	defer c.done()
	defer c.output.Release()
	if err := c.checkSize(req.(proto.Message)); err != nil {
		return nil, err
	}
	if m.waits {
		handler = s.waiting(c, m, handler)
	}
	resp, err := handler(c, req)
	c.record(m, req.(proto.Message), err)
	if err != nil {
		return nil, m.clientError(ctx, c.blameToken(err))
	}
	if spooled := c.output.Spooled; spooled != nil {
		c.output.Spooled = nil
		sendUncompressed(ctx)
		return s.keepSpooled(c, spooled), nil
	}
	return s.keepResponse(c, resp.(proto.Message)), nil
}

// whileServed returns the context of a call that has no end of its own. It ends when the server drains or the caller loses its rights,
// and its cause is then the error for the client. The caller must call stop when the call has ended.
func (s *Server) whileServed(c *call, m *method) (ctx context.Context, stop func()) {
	ctx, end := context.WithCancelCause(c)
	stopDrain, stopRights := context.AfterFunc(s.draining, func() { end(etcdpb.ErrStopped) }), func() {}
	if !m.public {
		stopRights = c.caller.WhileAllowed(m.call, c.name, m.needs, c.credentials.GetNeedsUser(), func(why error) { end(endOfRights(why)) })
	}
	return ctx, func() {
		stopRights()
		stopDrain()
		end(nil)
	}
}

// waiting wraps the handler of a unary call that may wait without limit.
func (s *Server) waiting(c *call, m *method, handler grpc.UnaryHandler) grpc.UnaryHandler {
	return func(_ context.Context, req any) (any, error) {
		req.(proto.Message).ProtoReflect().SetUnknown(nil) // no budget would count those fields during the wait
		s.metrics.waiters.Inc()
		defer s.metrics.waiters.Dec()
		ctx, stop := s.whileServed(c, m)
		defer stop()
		resp, err := handler(ctx, req)
		if err != nil && ctx.Err() != nil && c.Err() == nil {
			err = c.whyEnded(ctx, m)
		}
		return resp, err
	}
}

// stream is the interceptor of streams.
func (s *Server) stream(service any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) (err error) {
	m := cmp.Or(s.methods[info.FullMethod], s.unknown)
	defer func() { m.metrics.count(err) }()
	c, err := s.enter(ss.Context(), m, nil)
	if err != nil {
		return m.clientError(ss.Context(), err)
	}
	defer c.done()
	defer func() { c.series.count(m, nil, 0, err) }()
	s.metrics.streams.Inc()
	defer s.metrics.streams.Dec()

	ctx, stop := s.whileServed(c, m)
	defer stop()
	out := &admittedStream{ServerStream: ss, server: s, call: c, ctx: ctx, mixed: mixedCallOf(c)}
	sendUncompressed(c)
	if m.audited {
		out.unrecorded = m
	}
	err = handler(service, out)
	if err != nil && ctx.Err() != nil && c.Err() == nil {
		err = c.whyEnded(ctx, m)
		if users.IsDenial(err) { // package authz has recorded it
			return err
		}
	}
	if err != nil {
		c.record(m, nil, err)
	}
	return c.blameToken(err)
}

// admittedStream is the stream that a handler sees.
type admittedStream struct {
	grpc.ServerStream
	server     *Server
	call       *call
	ctx        context.Context
	mixed      *mixedCall // may be nil
	begun      bool       // a message was received
	unrecorded *method    // set until an audited call sends its first message
}

// Context implements grpc.ServerStream.
func (s *admittedStream) Context() context.Context { return s.ctx }

// RecvMsg implements grpc.ServerStream.
func (s *admittedStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	s.mixed.taken()
	if err := s.call.checkSize(decoding.MessageOf(m)); err != nil {
		return err
	}
	if s.begun { // the first message was counted with the stream
		s.call.counted.Pace(s.ctx)
		if s.call.user != "" {
			s.call.keyspaces.RenewToken(s.call.name, s.call.token)
		}
	}
	s.begun = true
	return context.Cause(s.ctx)
}

// SendMsg implements grpc.ServerStream.
func (s *admittedStream) SendMsg(m any) error {
	if s.unrecorded != nil { // the record follows all checks but precedes the data, because the node may not see the end of the stream
		s.call.record(s.unrecorded, nil, nil)
		s.unrecorded = nil
	}
	if spooled, ok := m.(*spool.Message); ok {
		return s.sendSpooled(spooled)
	}
	if s.ctx.Err() != nil {
		return context.Cause(s.ctx)
	}
	if w, ok := m.(*etcdpb.WatchResponse); ok && w.Canceled && w.CancelReason == etcdpb.ErrPermissionDenied.Error() {
		w.CancelReason = s.call.blameToken(etcdpb.ErrPermissionDenied).Error()
	}
	held, err := s.server.keepMessage(s.ctx, s.call, m.(proto.Message))
	if err != nil {
		return err
	}
	return s.ServerStream.SendMsg(held)
}

func (s *admittedStream) sendSpooled(m *spool.Message) error {
	if s.ctx.Err() != nil {
		m.Close()
		return context.Cause(s.ctx)
	}
	return s.ServerStream.SendMsg(s.server.keepSpooled(s.call, m))
}
