package watch

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
)

// The states of WatchInfo.
const (
	stateStarting  = "starting"
	stateFollowing = "following"
	stateSearching = "searching"
	stateFeeding   = "feeding"
	stateBlocked   = "blocked"
)

// Caller is who watches.
type Caller struct {
	Name      string // for people
	Principal string // "" if the caller has no name
	// Allowed is asked before each response. Its error ends the watch.
	Allowed func() error
	// Fence keeps the watch away from the rows of keyspaces. It may be nil.
	Fence Fence
}

// Watch serves a call of WatchService.Watch.
func (s *Service) Watch(req *pb.WatchRequest, stream grpc.ServerStreamingServer[pb.WatchResponse], caller Caller) error {
	span, cursor, err := s.startOf(req)
	if err != nil {
		return status.Error(codes.InvalidArgument, err.Error())
	}
	if err := s.takeSlot(caller); err != nil {
		return err
	}
	defer s.open.Release(caller.Principal)
	begin, err := s.checkOrigin(stream.Context(), span, cursor)
	if err != nil {
		return err
	}
	w := &watcher{s: s, req: req, span: span, origin: begin.origin, caller: caller, began: time.Now(), moved: true,
		peers: make(map[base.StoreID]*peer), results: make(chan func() error)}
	for _, p := range cursor.Positions {
		w.pieces = w.pieces.Add(p.Start, p.End, piece{Position: p.Value, node: s.cfg.Node})
	}
	w.out = sender{outlet: outlet{stream: stream, allowed: caller.Allowed}, w: w, lastCursor: w.began}
	w.state.Store(stateStarting)
	return s.runStream(scanqueue.Forward(stream.Context(), caller.Name), &w.out.outlet, w, func(ctx context.Context, end context.CancelCauseFunc) {
		end(w.serve(ctx, begin.lost))
		w.calls.Wait()
	})
}

// takeSlot counts a watch or a feed in s.open, or fails with a status.
func (s *Service) takeSlot(caller Caller) error {
	switch held, free, ok := s.open.Take(caller.Principal, s.cfg.MaxWatches); {
	case ok:
		return nil
	case free > 0:
		return status.Errorf(codes.ResourceExhausted, "%s has %d watches at %s, and the remaining watches are reserved for other "+
			"callers: watch a prefix instead of many keys, and see `shardctl watches`", caller.Principal, held, s.cfg.Node)
	default:
		return status.Errorf(codes.ResourceExhausted, "%s serves %d watches, which is the limit for its memory: watch a prefix "+
			"instead of many keys, and see `shardctl watches`", s.cfg.Node, s.cfg.MaxWatches)
	}
}

// listed is a watch or a feed, as ListWatches sees it.
type listed interface{ info() *pb.WatchInfo }

// runStream runs serve, and returns what that passes to end. It returns earlier if the reader is gone or too slow, or the node stops.
func (s *Service) runStream(ctx context.Context, out *outlet, l listed, serve func(ctx context.Context, end context.CancelCauseFunc)) error {
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	out.tooSlow = time.AfterFunc(sendTimeout, func() {
		end(status.Errorf(codes.Unavailable, "the watcher has read nothing for %s: resume from the last cursor", sendTimeout))
	})
	defer out.tooSlow.Stop()
	if err := s.enter(); err != nil {
		return err
	}
	s.watches.Store(l, nil)
	defer s.watches.Delete(l)
	go func() { // only the return of the handler ends a Send that its reader blocks
		defer s.running.Done()
		serve(ctx, end)
	}()
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-s.ctx.Done():
		return s.stopping()
	}
}

// serve sends the responses of a watch, and returns what the reader has to hear at its end. lost is why the reader has to begin
// anew, or nil.
func (w *watcher) serve(ctx context.Context, lost error) error {
	if lost != nil {
		// No cursor may follow a failure here: it would put this cluster's origin on the positions of another.
		if err := w.lose(string(w.span.Start), string(w.span.End), lost.Error()); err != nil {
			return err
		}
	}
	if err := w.skipKeyspaces(ctx); err != nil {
		return err
	}
	err := w.run(ctx)
	if ctx.Err() == nil && !w.out.failed {
		_ = w.out.sendCursor(nil) // so that nothing is repeated
	}
	return err
}

// spanOf returns the routing keys of a request's range.
func spanOf(start, end []byte) (wire.Span, error) {
	if n := max(len(start), len(end)); n > base.MaxKeySize+1 {
		return wire.Span{}, fmt.Errorf("a range bound has %d bytes, but the limit is %d", n, base.MaxKeySize+1)
	}
	span := wire.UserSpan(start, end)
	if string(span.Start) >= string(span.End) {
		return span, fmt.Errorf("range %s: the start must be less than the end", rangeText(string(span.Start), string(span.End)))
	}
	return span, nil
}

// startOf returns the keys of a request, and where it begins with them.
func (s *Service) startOf(req *pb.WatchRequest) (wire.Span, feed.Cursor, error) {
	span, err := spanOf(req.Start, req.End)
	if err != nil {
		return span, feed.Cursor{}, err
	}
	start, end := string(span.Start), string(span.End)
	var at feed.Position
	switch from := req.From.(type) {
	case *pb.WatchRequest_Now:
		if from.Now {
			at = feed.Position{Phase: feed.NeedsStart, Mark: math.MaxUint64}
		}
	case *pb.WatchRequest_Version:
		at = feed.Position{Phase: feed.NeedsStart, Mark: from.Version}
	case *pb.WatchRequest_Cursor:
		c, err := feed.ParseCursor(from.Cursor)
		switch {
		case err != nil:
			err = fmt.Errorf("cursor: %w; pass the cursor unchanged, or start without one", err)
		case !c.Cluster.IsZero() && c.Cluster != s.cfg.Cluster:
			err = fmt.Errorf("the cursor belongs to cluster %s, but this is cluster %s: start without a cursor",
				c.Cluster, s.cfg.Cluster)
		case !c.Positions.Tiles(start, end):
			err = fmt.Errorf("the cursor belongs to a range other than %s: watch the original range, or start without a cursor",
				rangeText(start, end))
		}
		return span, c, err
	}
	return span, feed.Cursor{Positions: feed.Map[feed.Position]{{Start: start, End: end, Value: at}}}, nil
}

// listTimeout bounds the wait for the watches of other nodes.
const listTimeout = time.Second

// ListWatches serves a call of WatchService.ListWatches.
func (s *Service) ListWatches(ctx context.Context, req *pb.ListWatchesRequest) *pb.ListWatchesResponse {
	resp := &pb.ListWatchesResponse{}
	for w := range s.watches.Range {
		info := w.(listed).info()
		info.NodeId = uint64(s.cfg.Node)
		resp.Watches = append(resp.Watches, info)
	}
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, node := range s.cfg.Peers() {
		if req.Local || node == s.cfg.Node {
			continue
		}
		wg.Go(func() {
			var there *pb.ListWatchesResponse
			cc, err := s.cfg.Dial(node)
			if err == nil {
				there, err = pb.NewWatchServiceClient(cc).ListWatches(ctx, &pb.ListWatchesRequest{Local: true})
			}
			mu.Lock()
			defer mu.Unlock()
			if resp.Watches = append(resp.Watches, there.GetWatches()...); err != nil {
				resp.SilentNodes = append(resp.SilentNodes, uint64(node))
			}
		})
	}
	wg.Wait()
	slices.Sort(resp.SilentNodes)
	slices.SortFunc(resp.Watches, func(a, b *pb.WatchInfo) int { return cmp.Compare(b.AgeMs, a.AgeMs) })
	return resp
}

func (w *watcher) info() *pb.WatchInfo {
	return w.out.describe(&pb.WatchInfo{Owner: w.caller.Name, Start: w.req.Start, End: w.req.End, State: w.state.Load().(string)}, w.began)
}

// describe adds what the outlet knows to the description of its watch or feed.
func (o *outlet) describe(info *pb.WatchInfo, began time.Time) *pb.WatchInfo {
	info.AgeMs, info.Events = uint64(time.Since(began).Milliseconds()), o.events.Load()
	if since := o.sending.Load(); since != nil && time.Since(*since) > markEvery {
		info.State = stateBlocked
	}
	return info
}
