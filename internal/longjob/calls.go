// Package longjob has what views, backups and restores share: calls to nodes, retries and progress. It knows no stage of
// any job. Each job passes its timeouts and its final errors as values.
package longjob

import (
	"cmp"
	"context"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
)

// Peers reaches the gRPC service with the client type C. A node's calls to itself stay in the process, because a firewall may block
// its own address.
type Peers[C any] struct {
	Self      base.StoreID
	Dial      func(base.StoreID) (grpc.ClientConnInterface, error)
	NewClient func(grpc.ClientConnInterface) C
}

// Method calls one method at any node.
type Method[Q, R any] func(context.Context, base.StoreID, *Q) (*R, error)

// Bind joins the two forms of a unary method.
func Bind[C, Q, R any](
	p Peers[C], local func(context.Context, *Q) (*R, error), remote func(C, context.Context, *Q, ...grpc.CallOption) (*R, error),
) Method[Q, R] {
	return func(ctx context.Context, node base.StoreID, req *Q) (*R, error) {
		if node == p.Self {
			return local(ctx, req)
		}
		cc, err := p.Dial(node)
		if err != nil {
			return nil, status.Error(codes.Unavailable, err.Error())
		}
		return remote(p.NewClient(cc), ctx, req)
	}
}

// Stream calls one streaming method at any node, and passes each response to take.
type Stream[Q, R any] func(ctx context.Context, node base.StoreID, req *Q, take func(*R) error) error

// BindStream joins the two forms of a streaming method. A call fails if another node sends nothing for the time silence.
func BindStream[C, Q, R any](
	p Peers[C], silence time.Duration, local func(context.Context, *Q, func(*R) error) error,
	remote func(C, context.Context, *Q, ...grpc.CallOption) (grpc.ServerStreamingClient[R], error),
) Stream[Q, R] {
	return func(ctx context.Context, node base.StoreID, req *Q, take func(*R) error) error {
		if node == p.Self {
			return local(ctx, req, take)
		}
		cc, err := p.Dial(node)
		if err != nil {
			return status.Error(codes.Unavailable, err.Error())
		}
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		timer := time.AfterFunc(silence, func() { cancel(status.Errorf(codes.Unavailable, "no response for %s", silence)) })
		defer timer.Stop()
		stream, err := remote(p.NewClient(cc), ctx, req)
		for err == nil {
			var resp *R
			resp, err = stream.Recv()
			if err == io.EOF {
				return nil
			} else if err == nil {
				timer.Reset(silence)
				err = take(resp)
			}
		}
		return cmp.Or(context.Cause(ctx), err)
	}
}

// Reply is the outcome of a call at a node.
type Reply[R any] struct {
	Node base.StoreID
	Resp *R
	Err  error
}

// Replies collects calls that are in flight. One goroutine uses it.
type Replies[R any] struct {
	ch   chan Reply[R]
	left int
}

// NewReplies returns Replies for at most n calls in flight.
func NewReplies[R any](n int) *Replies[R] { return &Replies[R]{ch: make(chan Reply[R], n)} }

// Full reports whether no further call may be started.
func (rs *Replies[R]) Full() bool { return rs.left == cap(rs.ch) }

// Go starts a call. The caller must join it, by Wait or by its own means.
func (rs *Replies[R]) Go(node base.StoreID, call func() (*R, error)) {
	rs.left++
	go func() {
		resp, err := call()
		rs.ch <- Reply[R]{node, resp, err}
	}()
}

// Until passes replies to done until that returns true, and reports whether it did before the replies or ctx ended.
func (rs *Replies[R]) Until(ctx context.Context, done func(Reply[R]) bool) bool {
	for rs.left > 0 {
		select {
		case r := <-rs.ch:
			rs.left--
			if done(r) {
				return true
			}
		case <-ctx.Done():
			return false
		}
	}
	return false
}

// Each passes all responses to f, and stops at the first error.
func (rs *Replies[R]) Each(ctx context.Context, f func(base.StoreID, *R) error) (err error) {
	rs.Until(ctx, func(r Reply[R]) bool {
		err = r.Err
		if err == nil {
			err = f(r.Node, r.Resp)
		}
		return err != nil
	})
	if err == nil && rs.left > 0 {
		return status.Errorf(codes.Unavailable, "%d nodes did not respond in time", rs.left)
	}
	return err
}

// Within passes to f the replies that come within d.
func (rs *Replies[R]) Within(ctx context.Context, d time.Duration, f func(Reply[R])) {
	ctx, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	rs.Until(ctx, func(r Reply[R]) bool {
		f(r)
		return false
	})
}

// Wait returns all remaining replies, ordered by node.
func (rs *Replies[R]) Wait() (all []Reply[R]) {
	for ; rs.left > 0; rs.left-- {
		all = append(all, <-rs.ch)
	}
	slices.SortFunc(all, func(a, b Reply[R]) int { return cmp.Compare(a.Node, b.Node) })
	return all
}

// CallAll starts a call for each node.
func CallAll[R any](nodes []base.StoreID, call func(base.StoreID) (*R, error)) *Replies[R] {
	rs := NewReplies[R](len(nodes))
	for _, node := range nodes {
		rs.Go(node, func() (*R, error) { return call(node) })
	}
	return rs
}

// AskAll sends one request to several nodes, and returns their replies, ordered by node.
func (m Method[Q, R]) AskAll(ctx context.Context, timeout time.Duration, nodes []base.StoreID, req *Q) []Reply[R] {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return CallAll(nodes, func(node base.StoreID) (*R, error) { return m(ctx, node, req) }).Wait()
}
