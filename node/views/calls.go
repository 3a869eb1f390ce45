package views

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// callTimeout bounds a call to another node.
const callTimeout = 2 * time.Second

type peerClient = pb.ViewPeerServiceClient

// method calls one method of ViewPeerService at any node. Its errors are statuses that name the node.
type method[Q, R any] func(context.Context, base.StoreID, *Q) (*R, error)

func bind[Q, R any](
	s *Service, local func(context.Context, *Q) (*R, error), remote func(peerClient, context.Context, *Q, ...grpc.CallOption) (*R, error),
) method[Q, R] {
	return func(ctx context.Context, node base.StoreID, req *Q) (resp *R, err error) {
		var cc grpc.ClientConnInterface
		if node == s.cfg.Node {
			resp, err = local(ctx, req)
		} else if cc, err = s.cfg.Dial(node); err == nil {
			resp, err = remote(pb.NewViewPeerServiceClient(cc), ctx, req)
		}
		if err != nil {
			return nil, status.Errorf(status.Code(err), "%s: %s", node, textOf(err))
		}
		return resp, nil
	}
}

func textOf(err error) string { return status.Convert(err).Message() }

type reply[R any] struct {
	node base.StoreID
	resp *R
	err  error
}

// replies are the answers to calls that are under way.
type replies[R any] struct {
	ch   chan reply[R]
	left int
}

// callAll calls nodes at the same time. The calls go on when nobody waits for them any more.
func callAll[Q, R any](s *Service, m method[Q, R], reqs map[base.StoreID]*Q) *replies[R] {
	rs := newReplies[R](len(reqs))
	callInto(rs, s, m, reqs)
	return rs
}

// newReplies returns replies for at most n calls in flight.
func newReplies[R any](n int) *replies[R] { return &replies[R]{ch: make(chan reply[R], n)} }

// callInto is callAll with replies that may already wait for other calls. It leaves out the calls for which they have no room.
func callInto[Q, R any](rs *replies[R], s *Service, m method[Q, R], reqs map[base.StoreID]*Q) {
	for node, req := range reqs {
		if rs.left == cap(rs.ch) {
			return
		}
		rs.left++
		if err := s.enter(); err != nil {
			rs.ch <- reply[R]{node: node, err: err}
			continue
		}
		go func() {
			defer s.running.Done()
			ctx, cancel := context.WithTimeout(s.ctx, callTimeout)
			defer cancel()
			resp, err := m(ctx, node, req)
			rs.ch <- reply[R]{node, resp, err}
		}()
	}
}

// until passes answers to done until that returns true, and reports whether it did before the answers or ctx ended.
func (rs *replies[R]) until(ctx context.Context, done func(reply[R]) bool) bool {
	for rs.left > 0 {
		select {
		case r := <-rs.ch:
			if rs.left--; done(r) {
				return true
			}
		case <-ctx.Done():
			return false
		}
	}
	return false
}

// each passes all answers to f, and stops at the first error.
func (rs *replies[R]) each(ctx context.Context, f func(base.StoreID, *R) error) (err error) {
	rs.until(ctx, func(r reply[R]) bool {
		if err = r.err; err == nil {
			err = f(r.node, r.resp)
		}
		return err != nil
	})
	if err == nil && rs.left > 0 {
		return status.Errorf(codes.Unavailable, "%d nodes did not respond in time", rs.left)
	}
	return err
}

// within passes to f the answers that come within d.
func (rs *replies[R]) within(ctx context.Context, d time.Duration, f func(reply[R])) {
	ctx, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	rs.until(ctx, func(r reply[R]) bool {
		f(r)
		return false
	})
}

// toEach addresses one request to several nodes.
func toEach[Q any](nodes []base.StoreID, req *Q) map[base.StoreID]*Q {
	reqs := make(map[base.StoreID]*Q)
	for _, n := range nodes {
		reqs[n] = req
	}
	return reqs
}

func (s *Service) allNodes() []base.StoreID { return distinct(append(s.cfg.Peers(), s.cfg.Node)) }

func distinct(nodes []base.StoreID) []base.StoreID {
	slices.Sort(nodes)
	return slices.Compact(nodes)
}
