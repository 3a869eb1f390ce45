package watch

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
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

var (
	errTooSlow  = status.Errorf(codes.Unavailable, "the watcher has read nothing for %s: resume from the last cursor", sendTimeout)
	errInTheWay = status.Error(codes.Unavailable, "the watcher reads too slowly, and others need its memory: resume from the last cursor")
)

// Caller is who watches.
type Caller struct {
	Name      string // for people
	Principal string // "" if the caller has no name
	// Allowed is asked before each response. Its error ends the watch.
	Allowed func() error
	// RowGuard keeps the watch away from the rows of keyspaces. It may be nil.
	RowGuard RowGuard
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
func (s *Service) runStream(out *outlet, serve func(ctx context.Context, end context.CancelCauseFunc)) error {
	ctx, end := context.WithCancelCause(out.stream.Context())
	defer end(nil)
	if p, ok := grpcpeer.FromContext(ctx); ok {
		out.address = p.Addr.String()
	}
	out.tooSlow = time.AfterFunc(sendTimeout, func() {
		if err := out.slowness(); err != nil {
			end(err)
		}
	})
	out.tooSlow.Stop()
	if err := s.enter(); err != nil {
		return err
	}
	go func() { // only the return of the handler ends a Send or Recv that the other side blocks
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

func rangeText(start, end string) string {
	if len(end) == 1 {
		return fmt.Sprintf("[%.64q, end)", start[1:])
	}
	return fmt.Sprintf("[%.64q, %.64q)", start[1:], end[1:])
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
