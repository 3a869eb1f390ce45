package watch

import (
	"context"
	"maps"
	"time"

	"golang.org/x/time/rate"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/shard/changelog"
)

// All replicas of a watched range keep its changes, so that a watch can go on at any of them (N4). A node has one stream to each
// node that keeps changes for it, and sends only which ranges were added or dropped. If that node restarts, the stream breaks, and the
// next one begins with all ranges.

const (
	// rangesPerRequest bounds the size of a KeepChangesRequest.
	rangesPerRequest = 128
	// A request costs more than the start of a watch, so there are at most requestsAtOnce in each period of requestsEvery. No watch
	// waits for them: the other node has the recent changes of all keys anyway.
	requestsAtOnce, requestsEvery = 10, markEvery
)

// keeper is the ranges that another node keeps for this one. Service.mu guards the maps.
type keeper struct {
	ranges map[bounds]bool
	unsent map[bounds]bool // were added or dropped since the last request
	wake   chan struct{}
}

// keepLocked tells a node to keep the changes of a range, or to drop them.
func (s *Service) keepLocked(node base.StoreID, b bounds, keep bool) {
	sb := s.keepers[node]
	if sb == nil {
		sb = &keeper{ranges: map[bounds]bool{}, unsent: map[bounds]bool{}, wake: make(chan struct{}, 1)}
		s.keepers[node] = sb
		s.running.Go(func() { s.runKeeper(node, sb) })
	}
	if sb.unsent[b] = true; keep {
		sb.ranges[b] = true
	} else {
		delete(sb.ranges, b)
	}
	ctxutil.Poke(sb.wake)
}

// runKeeper returns when the node has no ranges left to keep.
func (s *Service) runKeeper(node base.StoreID, sb *keeper) {
	for pause := time.Duration(0); ctxutil.Sleep(s.ctx, pause) && s.resend(node, sb); pause = retryPause {
		s.sendRanges(node, sb)
	}
}

// resend makes all ranges unsent. If there are none, it removes the keeper and returns false.
func (s *Service) resend(node base.StoreID, sb *keeper) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if sb.unsent = maps.Clone(sb.ranges); len(sb.ranges) == 0 {
		delete(s.keepers, node)
	}
	return len(sb.ranges) > 0
}

// sendRanges serves one stream, until it breaks or has had no ranges for a heartbeat.
func (s *Service) sendRanges(node base.StoreID, sb *keeper) {
	cc, err := s.cfg.Dial(node)
	if err != nil {
		return
	}
	ctx, end := context.WithCancel(s.ctx)
	defer end()
	stream, err := pb.NewWatchPeerServiceClient(cc).KeepChanges(ctx)
	if err != nil {
		return
	}
	// Context ends gRPC's own retries, during which a Send would block on a lock until there is a new connection.
	_ = stream.Context()
	s.running.Go(func() {
		defer end()
		_ = stream.RecvMsg(&pb.KeepChangesResponse{}) // returns when the stream breaks
	})
	limiter := rate.NewLimiter(rate.Every(requestsEvery/requestsAtOnce), requestsAtOnce)
	for isIdle := false; ctx.Err() == nil; {
		req := &pb.KeepChangesRequest{}
		s.mu.Lock()
		for b := range sb.unsent {
			delete(sb.unsent, b)
			req.Ranges = append(req.Ranges, &pb.KeepChangesRequest_Range{Start: []byte(b.start), End: []byte(b.end), Drop: !sb.ranges[b]})
			if len(req.Ranges) == rangesPerRequest {
				break
			}
		}
		isEmpty := len(sb.ranges) == 0
		s.mu.Unlock()
		switch {
		case len(req.Ranges) > 0:
			isIdle = false
			_ = stream.Send(req) // RecvMsg notices a failure
			if len(req.Ranges) < rangesPerRequest {
				_ = limiter.Wait(ctx)
			}
		case isIdle && isEmpty:
			return
		default:
			select {
			case <-time.After(heartbeat):
				isIdle = true
			case <-sb.wake:
			case <-ctx.Done():
			}
		}
	}
}

// KeepChanges serves a call of WatchPeerService.KeepChanges.
func (s *Service) KeepChanges(stream pb.WatchPeerService_KeepChangesServer) error {
	return s.runStream(&outlet{stream: stream}, func(_ context.Context, end context.CancelCauseFunc) { end(s.keepRanges(stream)) })
}

func (s *Service) keepRanges(stream pb.WatchPeerService_KeepChangesServer) error {
	kept := map[bounds]*changelog.History{}
	defer func() {
		for _, h := range kept {
			h.Close()
		}
	}()
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		for _, r := range req.Ranges {
			b := bounds{string(r.Start), string(r.End)}
			h := kept[b]
			if h == nil { // even if it is dropped already, because its watcher may come back
				if h, err = s.openFor(&pb.FollowChangesRequest{Start: r.Start, End: r.End}); err != nil {
					return err
				}
			}
			if kept[b] = h; r.Drop {
				h.Close()
				delete(kept, b)
			}
		}
	}
}
