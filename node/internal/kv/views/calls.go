package views

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
)

// callTimeout bounds a call to another node.
const callTimeout = 2 * time.Second

type peerClient = pb.ViewPeerServiceClient

// bind returns a method of ViewPeerService that ends within callTimeout, and whose errors name the node.
func bind[Q, R any](
	s *Service, local func(context.Context, *Q) (*R, error), remote func(peerClient, context.Context, *Q, ...grpc.CallOption) (*R, error),
) longjob.Method[Q, R] {
	call := longjob.Bind(longjob.Peers[peerClient]{Self: s.cfg.Node, Dial: s.cfg.Dial, NewClient: pb.NewViewPeerServiceClient}, local, remote)
	return func(ctx context.Context, node base.StoreID, req *Q) (*R, error) {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		resp, err := call(ctx, node, req)
		if err != nil {
			return nil, longjob.AtNode(node, err)
		}
		return resp, nil
	}
}

// callAll calls nodes at the same time. The calls go on when nobody waits for them any more.
func callAll[Q, R any](s *Service, m longjob.Method[Q, R], reqs map[base.StoreID]*Q) *longjob.Replies[R] {
	rs := longjob.NewReplies[R](len(reqs))
	callInto(rs, s, m, reqs)
	return rs
}

// callInto is callAll with replies that may already wait for other calls. It leaves out the calls for which they have no room.
func callInto[Q, R any](rs *longjob.Replies[R], s *Service, m longjob.Method[Q, R], reqs map[base.StoreID]*Q) {
	for node, req := range reqs {
		if rs.Full() {
			return
		}
		stopping := s.enter()
		rs.Go(node, func() (*R, error) {
			if stopping != nil {
				return nil, stopping
			}
			defer s.running.Done()
			return m(s.ctx, node, req)
		})
	}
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
