package watch

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/changelog"
)

// A link brings the responses of a tail to a tailer. The tailer reserves the memory for a response before it grants the next
// one, so nothing queues up between nodes, and the changes that arrive meanwhile form a batch.

// linkTimeout is what a response may take beyond a heartbeat.
const linkTimeout = confirmTimeout + 2*time.Second

// link is the tailer's end. It returns the next response, as tail.next does.
type link func(r *reservation, wait bool) (*poll, error)

// connect returns a link to the tail of some pieces on a node. It lasts until ctx ends.
func (s *Service) connect(ctx context.Context, node base.StoreID, history *changelog.History, req *pb.FollowChangesRequest) link {
	if node != s.cfg.Node {
		return (&remoteTail{s: s, ctx: ctx, node: node, first: req}).next
	}
	t := s.newTail(history, req)
	return func(r *reservation, wait bool) (*poll, error) { return t.next(ctx, r, 0, wait) }
}

// remoteTail is a tail on another node.
type remoteTail struct {
	s      *Service
	ctx    context.Context
	node   base.StoreID
	first  *pb.FollowChangesRequest
	stream grpc.ClientStream // nil until the first request
}

func (t *remoteTail) next(r *reservation, wait bool) (*poll, error) {
	req := &pb.FollowChangesRequest{}
	if t.stream == nil {
		req.Start, req.End, req.Pieces = t.first.Start, t.first.End, t.first.Pieces
	}
	req.MaxBytes = uint32(r.size())
	if wait && !slices.ContainsFunc(req.Pieces, func(p *pb.WatchPiece) bool { return p.Outcome != served }) {
		req.WaitMs = uint32(heartbeat.Milliseconds())
	}
	p := &poll{resp: &pb.FollowChangesResponse{}, builder: builder{reservation: r}}
	reply := &rpc.Spliced{Message: p.resp, Field: polledEvents}
	if err := t.exchange(req, reply); err != nil {
		return nil, err
	}
	for _, part := range reply.Parts {
		p.bytes += len(part)
	}
	p.parts, p.count, p.held, p.need = reply.Parts, p.resp.Events, p.bytes, int(p.resp.NeedBytes)
	if p.bytes > smallResponse { // probably the next is as large, and would take a round trip just to say so
		p.need = max(p.need, min(2*p.bytes, 2*pollBytes))
	}
	r.shrink(p.held)
	return p, nil
}

func (t *remoteTail) exchange(req *pb.FollowChangesRequest, reply *rpc.Spliced) error {
	if t.stream == nil {
		cc, err := t.s.cfg.Dial(t.node)
		if err != nil {
			return err
		}
		if t.stream, err = pb.NewWatchPeerServiceClient(cc).FollowChanges(t.ctx); err != nil {
			return err
		}
	}
	_ = t.stream.SendMsg(req) // RecvMsg has the reason
	return t.stream.RecvMsg(reply)
}

// openFor checks the first request of another node, and opens the history of its range.
func (s *Service) openFor(req *pb.FollowChangesRequest) (*changelog.History, error) {
	last, valid := req.Start, len(req.Start) > 0 && string(req.Start) < string(req.End)
	for _, p := range req.Pieces {
		valid = valid && string(last) <= string(p.Start) && string(p.Start) < string(p.End) && p.Phase <= uint32(feed.Following)
		last = p.End
	}
	if !valid || string(last) > string(req.End) {
		return nil, status.Error(codes.InvalidArgument, "the request needs a range, and its subranges in key order")
	}
	return s.cfg.Store.OpenHistory(wire.Span{Start: req.Start, End: req.End}), nil
}

// nextForNode is next for another node. It first waits for the bytes that the pool has refused the last response.
func (t *tail) nextForNode(ctx context.Context, r *reservation, refused int, most uint32, wait bool) (*poll, error) {
	if refused > 0 && !r.wait(ctx, refused, confirmTimeout) {
		return nil, t.s.noMemory()
	}
	return t.next(ctx, r, int(most), wait && refused == 0)
}

// FollowChanges serves a call of WatchPeerService.FollowChanges.
func (s *Service) FollowChanges(stream pb.WatchPeerService_FollowChangesServer) error {
	out := &outlet{stream: stream}
	return s.runStream(out, func(ctx context.Context, end context.CancelCauseFunc) { end(s.serveTail(ctx, stream, out)) })
}

func (s *Service) serveTail(ctx context.Context, stream pb.WatchPeerService_FollowChangesServer, out *outlet) error {
	req, err := stream.Recv()
	if err != nil {
		return err
	}
	history, err := s.openFor(req)
	if err != nil {
		return err
	}
	defer history.Close()
	t := s.newTail(history, req)
	for refused := 0; err == nil; req, err = stream.Recv() {
		r := s.newReservation(s.forNodes, "", "")
		p, err := t.nextForNode(ctx, r, refused, req.MaxBytes, req.WaitMs > 0)
		if err == nil {
			refused = p.refused
			err = out.sendHeld(func(gone func()) any {
				return &rpc.Spliced{Message: p.resp, Field: polledEvents, Parts: p.parts, Gone: gone}
			}, r)
		}
		r.release()
		if err != nil {
			return err
		}
	}
	return err
}
