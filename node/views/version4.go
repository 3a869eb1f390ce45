package views

import (
	"cmp"
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// Below cluster version 5, some nodes may know no reservations. All shards are then described, copied and confirmed during the
// write pause, and a node has one copy for its leaders and its followers.

func (t *try) version4Phases() []phase {
	return []phase{{"survey", t.surveyRested}, {"hold", t.holdAll}, {"pin", t.pinAll}, {"release", t.releaseAll}, {"publish", t.publish}}
}

func (t *try) holdAll(ctx context.Context) error {
	s, req := t.s, t.newHoldRequest(ctx)
	t.asked = t.leaders
	t.forgetShards()
	err := callAll(s, bind(s, s.HoldShards, peerClient.HoldShards), toEach(t.asked, req)).Each(ctx,
		func(node base.StoreID, resp *pb.HoldShardsResponse) error {
			shards, err := decodeShards(node, resp.Shards)
			t.learn(node, shards)
			return err
		})
	return cmp.Or(err, t.settle())
}

// pinAll has the nodes make their copies, and decides the open batches meanwhile.
func (t *try) pinAll(ctx context.Context) error {
	t.callPin()
	if err := t.countParts(ctx); err != nil {
		return err
	}
	return t.awaitPins(ctx)
}

func (t *try) releaseAll(ctx context.Context) error {
	reqs := make(map[base.StoreID]*pb.ReleaseShardsRequest)
	for _, h := range t.shards {
		if reqs[h.leader] == nil {
			reqs[h.leader] = &pb.ReleaseShardsRequest{ViewId: t.id}
		}
		reqs[h.leader].Shards = append(reqs[h.leader].Shards, &pb.ShardPosition{ShardId: uint64(h.desc.Shard), Index: h.Index})
	}
	return t.callRelease(ctx, reqs)
}

// holdUnreserved is a node's side of holdAll.
func (s *Service) holdUnreserved(req *pb.HoldShardsRequest) (*pb.HoldShardsResponse, error) {
	if err := checkID(req.ViewId); err != nil {
		return nil, err
	}
	if err := s.enter(); err != nil {
		return nil, err
	}
	h := &hold{over: make(chan struct{})}
	h.ctx, h.end = context.WithTimeout(s.ctx, limitOf(req))
	s.mu.Lock()
	s.mu.holds[req.ViewId] = h
	s.mu.Unlock()
	if s.table.hasEnded(req.ViewId) { // DropCopy has overtaken this call
		h.end()
	}
	spans, began := spansOf(req.Ranges), s.cfg.Clock.Boot()
	shards, release, err := s.cfg.Store.Hold(h.ctx, spans)
	context.AfterFunc(h.ctx, func() {
		defer s.running.Done()
		release(s.ctx)
		s.finishHold(req.ViewId, h, s.cfg.Clock.Boot()-began)
	})
	if err != nil {
		h.end()
		return nil, status.Errorf(codes.Unavailable, "the committed writes were not applied in time: %v", err)
	}
	return &pb.HoldShardsResponse{Shards: describeHeld(shards, spans)}, nil
}

// pinUnreserved is a node's side of pinAll.
func (s *Service) pinUnreserved(ctx context.Context, req *pb.PinShardsRequest) ([]base.ShardID, error) {
	data, pinned, err := s.cfg.Store.Pin(ctx, positionsOf(req.Shards))
	if err != nil {
		return nil, err
	}
	if err := s.table.addCopy(req.ViewId, req.Principal, data); err != nil {
		_ = data.Close() // the refusal is the error to report
		return nil, err
	}
	return pinned, nil
}
