package views

import (
	"bytes"
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/apply"
)

// A node's side of a cut and of the copies that are made from it. PublishPlan or DropCopy ends the node's reservation.

const (
	// maxReservation ends a reservation whose coordinator has died.
	maxReservation = 2 * surveyTimeout
	// maxFollowerWait ends it sooner once followers wait, which they do for the pause and then for their copy.
	maxFollowerWait = 2 * shard.MaxPause
	// maxExtra bounds the time that the coordinator of a large cluster adds to the survey, and to the followers' wait.
	maxExtra = 5 * time.Second
)

// reservation returns the node's reservation for an attempt, which it makes if there is none.
func (s *Service) reservation(id string, extra time.Duration) (*reservation, error) {
	if err := checkID(id); err != nil {
		return nil, err
	}
	if err := s.enter(); err != nil {
		return nil, err
	}
	s.mu.Lock()
	h, known := s.mu.reservations[id]
	if !known {
		h = &reservation{shards: s.cfg.Store.Reserve(), number: rand.Uint64(), over: make(chan struct{}),
			locked: map[base.ShardID]shard.HeldShard{}}
		h.extra = min(extra, maxExtra)
		h.ctx, h.end = context.WithTimeout(s.ctx, maxReservation+2*h.extra)
		s.mu.reservations[id] = h
	}
	s.mu.Unlock()
	if known {
		s.running.Done()
	} else {
		context.AfterFunc(h.ctx, func() {
			defer s.running.Done()
			h.shards.End(s.ctx)
			s.finishReservation(id, h, h.shards.Paused())
		})
	}
	if s.table.hasEnded(id) { // DropCopy has overtaken this call
		h.end()
	}
	if h.ctx.Err() != nil {
		return nil, status.Error(codes.Unavailable, "the reservation of the shards has ended")
	}
	return h, nil
}

// SurveyShards implements ViewPeerService.
func (s *Service) SurveyShards(_ context.Context, req *pb.SurveyShardsRequest) (*pb.SurveyShardsResponse, error) {
	h, err := s.reservation(req.ViewId, time.Duration(req.ExtraMs)*time.Millisecond)
	if err != nil {
		return nil, err
	}
	shards, coolDown, err := h.shards.Add(h.ctx, spansOf(req.Missing))
	if err != nil {
		return nil, err
	}
	s.keepParticipants(h, shards)
	return &pb.SurveyShardsResponse{
		Shards: describeHeld(shards, spansOf(req.Ranges)), RestUs: uint64(coolDown.Microseconds()),
		Refusal: longjob.Text(s.table.checkLimit(req.Principal)), Reservation: h.number,
	}, nil
}

// DrainShards implements ViewPeerService.
func (s *Service) DrainShards(_ context.Context, req *pb.DrainShardsRequest) (*pb.DrainShardsResponse, error) {
	h, err := s.reservation(req.ViewId, 0)
	if err != nil {
		return nil, err
	}
	return &pb.DrainShardsResponse{}, h.shards.Drain(h.ctx, spansOf(req.Ranges), req.Refuse)
}

// HoldShards implements ViewPeerService.
func (s *Service) HoldShards(_ context.Context, req *pb.HoldShardsRequest) (*pb.HoldShardsResponse, error) {
	if err := s.enter(); err != nil {
		return nil, err
	}
	defer s.running.Done()
	h, err := s.reservation(req.ViewId, 0)
	if err != nil {
		return nil, err
	}
	limit := limitOf(req)
	ctx, cancel := context.WithTimeout(h.ctx, limit)
	defer cancel()
	resume := time.AfterFunc(limit, func() { _ = h.shards.Resume(h.ctx) }) // ReleaseShards learns whether that did harm
	abandon := time.AfterFunc(maxFollowerWait+h.extra, h.end)
	context.AfterFunc(h.ctx, func() {
		resume.Stop()
		abandon.Stop()
	})
	spans := spansOf(req.Ranges)
	followed := spans
	if !req.Copy {
		followed = nil
	}
	shards, err := h.shards.Pause(ctx, followed)
	if err != nil {
		h.end()
		return nil, status.Errorf(codes.Unavailable, "the committed writes were not applied in time: %v", err)
	}
	s.keepParticipants(h, shards)
	resp := &pb.HoldShardsResponse{Shards: describeHeld(shards, spans), Reservation: h.number, Due: h.shards.Due()}
	if err := s.checkStandby(ctx, h, req); err != nil {
		h.end()
		return nil, err
	}
	if !req.Copy {
		return resp, nil
	}
	// The followers' copies may be enough for a majority, so a failure here does not end the attempt.
	data, err := h.shards.OpenView(spans)
	if err == nil {
		err = s.table.addCopy(req.ViewId, req.Principal, data)
	}
	if err != nil && data != nil {
		_ = data.Close() // PinShards reports the refusal
	}
	resp.Copied = err == nil
	return resp, nil
}

// codeInStep refuses a write pause that has met a step of a standby.
const codeInStep = codes.Aborted

// checkStandby fails if paused shards of a standby may be no state of its source (C8). A step that has written to one of them cannot
// end while another that it has yet to write is paused, so the last node to pause sees the step.
func (s *Service) checkStandby(ctx context.Context, h *reservation, req *pb.HoldShardsRequest) error {
	if !h.shards.OnStandby() {
		return nil
	}
	spans := spansOf(req.Ranges)
	if !req.Copy && h.shards.Seeding(spans) { // a view refuses the reads of those keys instead (G4)
		return status.Error(codes.Unavailable, "this standby has not reached its first restore point")
	}
	switch step, err := s.cfg.Router.ReadStep(ctx, 0, 0); {
	case err != nil:
		return status.Error(codes.Unavailable, err.Error())
	case step.Keys.Meets(spans):
		return status.Error(codeInStep, router.ErrInStep.Error())
	}
	return nil
}

// keepParticipants keeps the unresolved batches of shards for Overlay.
func (s *Service) keepParticipants(h *reservation, shards []shard.HeldShard) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, described := range shards {
		if id := described.Desc.Shard; len(described.Participants.Locked()) > 0 && described.Index >= h.locked[id].Index {
			h.locked[id] = described
		}
	}
}

// Overlay returns the writes of a shard's counted participants, with their versions. This node must have led the shard in the cut
// with that id. It knows the participants for only two seconds after the cut.
func (s *Service) Overlay(id string, sh *pb.ViewShard) (writes []feed.Event, _ error) {
	var participants []*apply.Participant
	s.mu.Lock()
	if h := s.mu.reservations[id]; h != nil {
		participants = h.locked[base.ShardID(sh.ShardId)].Participants.Locked()
	}
	s.mu.Unlock()
	for _, counted := range sh.Parts {
		i := slices.IndexFunc(participants, func(p *apply.Participant) bool {
			name := apply.ParticipantName(p.ID, p.Number)
			return bytes.Equal(name[:], counted.Name)
		})
		if i < 0 {
			return nil, status.Error(codes.Unavailable, "the node no longer has the unresolved batches of the cut")
		}
		for _, step := range wire.Steps(participants[i].Steps) {
			step = step.Committed(counted.Version)
			e := feed.Event{Kind: feed.Put, Key: step.Key, Value: step.Value, Version: counted.Version}
			switch step.Code {
			case wire.OpPut:
			case wire.OpPutUntil:
				e.Expiry = step.Arg
			case wire.OpDelete:
				e.Kind = feed.Delete
			case wire.OpDeleteRange:
				e.Kind = feed.DeleteRange
			default:
				continue
			}
			writes = append(writes, e)
		}
	}
	return feed.Collapse(writes), nil
}

// ReleaseShards implements ViewPeerService.
func (s *Service) ReleaseShards(_ context.Context, req *pb.ReleaseShardsRequest) (*pb.ReleaseShardsResponse, error) {
	h, err := s.reservation(req.ViewId, 0)
	if err != nil {
		return nil, err
	}
	if err := h.shards.Resume(h.ctx); err != nil {
		return nil, err
	}
	if err := h.shards.Confirm(h.ctx); err != nil {
		return nil, err
	}
	return &pb.ReleaseShardsResponse{HeldUs: uint64(h.shards.Paused().Microseconds())}, nil
}

// PinShards implements ViewPeerService.
func (s *Service) PinShards(_ context.Context, req *pb.PinShardsRequest) (*pb.PinShardsResponse, error) {
	if err := s.enter(); err != nil {
		return nil, err
	}
	defer s.running.Done()
	h, err := s.reservation(req.ViewId, 0)
	if err != nil {
		return nil, err
	}
	data, pinned, err := h.shards.Pin(h.ctx, positionsOf(req.Shards))
	if err != nil {
		return nil, err
	}
	if err := s.table.addFollowers(req.ViewId, req.Principal, &followerCopy{data: data, shards: pinned}, req.LeadersCopied); err != nil {
		_ = data.Close() // the refusal is the error to report
		return nil, err
	}
	resp := &pb.PinShardsResponse{HeedsDue: true}
	for _, id := range pinned {
		resp.ShardIds = append(resp.ShardIds, uint64(id))
	}
	return resp, nil
}
