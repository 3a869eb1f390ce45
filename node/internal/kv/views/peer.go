package views

import (
	"cmp"
	"context"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

// reservation is what this node holds for one attempt.
type reservation struct {
	shards *shard.Reservation
	number uint64                           // of the reservation
	extra  time.Duration                    // see maxExtra
	locked map[base.ShardID]shard.HeldShard // the described shards that had unresolved batches; guarded by Service.mu

	ctx  context.Context
	end  context.CancelFunc
	over chan struct{} // closed once the shards are released, and took is set
	took time.Duration
}

func limitOf(req *pb.HoldShardsRequest) time.Duration {
	return min(cmp.Or(time.Duration(req.LimitUs)*time.Microsecond, shard.MaxPause), shard.MaxPause)
}

// finishReservation records a reservation that has ended, and for how long it has paused writes.
func (s *Service) finishReservation(id string, h *reservation, took time.Duration) {
	h.took = took
	close(h.over)
	time.AfterFunc(callTimeout+h.extra, func() { // the coordinator may yet ask how long it took
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.mu.reservations, id)
	})
	if took > 0 {
		s.metrics.pauseSeconds.Observe(took.Seconds())
	}
	if took >= shard.MaxPause*9/10 { // the limit begins a little before the pause
		s.cfg.Logger.Warn("the write pause for a view reached its time limit: a node is slow or down", "view", id, "limit", shard.MaxPause)
	}
}

func describeHeld(shards []shard.HeldShard, spans wire.Spans) []*pb.HeldShard {
	all := make([]*pb.HeldShard, len(shards))
	for i, h := range shards {
		out := &pb.HeldShard{EncodedDescriptor: h.Desc.Append(nil), Index: h.Index, Stamp: h.Timestamp, CaughtUp: make([]uint64, len(h.CaughtUp))}
		for n, node := range h.CaughtUp {
			out.CaughtUp[n] = uint64(node)
		}
		for _, p := range h.Participants.All() {
			record := p.Participant
			record.Steps, record.Client = nil, ""
			held := &pb.HeldPart{Record: record.Encode(), Writes: p.Locks.Writes.Meets(spans), Stamped: p.Locks.Stamps.Meets(spans)}
			if held.Writes && string(p.Locks.Writes[0].Start) < string(p.Span().Start) {
				held.Start = p.Locks.Writes[0].Start
			}
			out.Parts = append(out.Parts, held)
		}
		all[i] = out
	}
	return all
}

// endReservation releases the shards of an attempt, and returns for how long they were held.
func (s *Service) endReservation(ctx context.Context, id string) time.Duration {
	s.mu.Lock()
	h := s.mu.reservations[id]
	s.mu.Unlock()
	if h == nil {
		return 0
	}
	h.end()
	select {
	case <-h.over:
		return h.took
	case <-ctx.Done():
		return shard.MaxPause
	}
}

func positionsOf(shards []*pb.ShardPosition) []shard.Position {
	out := make([]shard.Position, len(shards))
	for i, p := range shards {
		out[i] = shard.Position{Shard: base.ShardID(p.ShardId), Index: p.Index, Wait: p.Wait}
	}
	return out
}

// PublishPlan implements ViewPeerService.
func (s *Service) PublishPlan(ctx context.Context, req *pb.PublishPlanRequest) (*pb.PublishPlanResponse, error) {
	if err := checkID(req.Plan.GetViewId()); err != nil {
		return nil, err
	}
	p, err := decodePlan(req)
	if err != nil {
		return nil, err
	}
	s.table.addPlan(p)
	s.endReservation(ctx, req.Plan.ViewId)
	_, err = s.table.copyOf(req.Plan.ViewId)
	return &pb.PublishPlanResponse{}, err
}

// FetchPlan implements ViewPeerService.
func (s *Service) FetchPlan(_ context.Context, req *pb.FetchPlanRequest) (*pb.FetchPlanResponse, error) {
	c, err := s.table.copyOf(req.ViewId)
	if err != nil {
		return nil, err
	}
	switch p := c.plan; {
	case !p.isPart():
		return &pb.FetchPlanResponse{Plan: p.ViewPlan}, nil
	case req.Limit == 0:
		return &pb.FetchPlanResponse{Plan: p.header()}, nil
	}
	shards := overlapping(c.plan.Shards, wire.Span{Start: req.Start, End: req.End})
	n := min(uint32(len(shards)), req.Limit)
	if req.Reverse {
		shards = shards[len(shards)-int(n):]
	}
	return &pb.FetchPlanResponse{Plan: &pb.ViewPlan{Shards: shards[:n]}}, nil
}

// ReadCopy implements ViewPeerService.
func (s *Service) ReadCopy(ctx context.Context, req *pb.ReadCopyRequest) (*pb.ReadCopyResponse, error) {
	if err := s.enter(); err != nil {
		return nil, err
	}
	defer s.running.Done()
	id := cmp.Or(req.Get.GetViewId(), req.Scan.GetViewId(), req.Walk.GetViewId(), req.Describe.GetViewId())
	c, err := s.table.copyOf(id)
	if err != nil {
		return nil, err
	}
	resp := &pb.ReadCopyResponse{}
	switch {
	case len(req.Get.GetKeys()) > 0:
		s.cfg.Scans.NoteGet()
		resp.Get, err = c.get(req.Get.Keys)
	case req.Scan != nil:
		resp.Scan, err = s.scanInTurn(ctx, c, req.Scan)
	case req.Walk != nil:
		resp.Rows, resp.Next, err = c.walkPage(wire.UserSpan(req.Walk.Start, req.Walk.End), func() error { return s.mayGoOn(ctx, id) })
	case req.Describe != nil:
		resp.Shards, err = s.describeCopy(c, req.Describe.Positions)
	}
	return resp, err
}

// scanInTurn reads one page of a copy once the node's queue of range reads allows it.
func (s *Service) scanInTurn(ctx context.Context, c *viewCopy, req *pb.ScanViewRequest) (resp *pb.ScanViewResponse, err error) {
	if req.Count && !s.cfg.Engine.Allows(clusterversion.V9) { // the row guard of an older node would let all counts pass
		req = proto.CloneOf(req)
		req.Count = false
	}
	p := scanqueue.Page{Caller: scanqueue.CallerOf(ctx), From: req.Start, Limit: int(req.Limit), Recoded: true}
	if req.Reverse {
		p.From = req.End
	}
	asked := wire.UserSpan(req.Start, req.End)
	if sh := c.plan.first(asked, req.Reverse); sh != nil {
		p.Wide = wire.Spans{asked}.Covers(wire.Span{Start: sh.Start, End: sh.End})
	}
	p.Read = func(maxBytes int) scanqueue.Result {
		resp, err = c.scan(req, cmp.Or(maxBytes, pageBytes))
		return scanqueue.Result{Rows: len(resp.GetRows()), Bytes: proto.Size(resp), Next: resp.GetNext()}
	}
	if ended := s.cfg.Scans.Do(ctx, p); ended != nil {
		return nil, status.FromContextError(ended).Err()
	}
	return resp, err
}

// RenewCopy implements ViewPeerService.
func (s *Service) RenewCopy(_ context.Context, req *pb.RenewCopyRequest) (*pb.RenewCopyResponse, error) {
	c, err := s.table.copyOf(req.ViewId)
	if err != nil {
		return nil, err
	}
	s.table.addPlan(c.plan)
	resp := &pb.RenewCopyResponse{}
	if req.WithPositions {
		for _, sh := range c.plan.Shards {
			resp.Positions = append(resp.Positions, sh.Position)
		}
	}
	return resp, nil
}

// DropCopy implements ViewPeerService.
func (s *Service) DropCopy(ctx context.Context, req *pb.DropCopyRequest) (*pb.DropCopyResponse, error) {
	if id, ok := readerID(req.ViewId); ok {
		s.cfg.Store.History().End(id)
		return &pb.DropCopyResponse{}, nil
	}
	if err := checkID(req.ViewId); err != nil {
		return nil, err
	}
	if err := s.enter(); err != nil {
		return nil, err
	}
	defer s.running.Done()
	if req.ClosedBy == "" {
		s.table.end(req.ViewId, ending{reasonUnused, "the node has no copy of the view"})
	} else {
		s.table.end(req.ViewId, ending{reasonClosed, "it was closed by " + req.ClosedBy})
	}
	return &pb.DropCopyResponse{HeldUs: uint64(s.endReservation(ctx, req.ViewId).Microseconds())}, nil
}

// ListCopies implements ViewPeerService.
func (s *Service) ListCopies(context.Context, *pb.ListCopiesRequest) (*pb.ListCopiesResponse, error) {
	if err := s.enter(); err != nil {
		return nil, err
	}
	defer s.running.Done()
	return &pb.ListCopiesResponse{Views: append(s.table.list(), s.listReaders()...)}, nil
}
