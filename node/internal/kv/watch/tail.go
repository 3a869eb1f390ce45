package watch

import (
	"context"
	"math"
	"slices"
	"strings"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/changelog"
)

// tail reads the changes of some keys from the replicas of this node, for one tailer.
//
// A change in the history is committed, so it can be sent without asking its replica anything. Only the absence of changes needs
// proof (N5), and so does a watermark. A tail therefore has two kinds of responses:
//
//   - A push has the changes that the history has gained. It is sent as soon as apply has woken the tail, and costs nothing for the
//     shards that have not changed.
//   - A confirmation polls every replica for its position. It follows a push within markEvery, and otherwise comes every heartbeat.
//
// Keys are pending until a poll has served them. Each response polls a few of them, so the start of a watch is linear in its
// shards, and the keys that have started get their changes meanwhile.
type tail struct {
	s       *Service
	history *changelog.History
	at      feed.Map[feed.Position] // of the whole range
	offset  uint64                  // in the history, behind what the keys in at have got
	pending []*pb.WatchPiece
	width   int // how many of them the next response polls

	changed   <-chan struct{} // nil: there is more to read already
	confirmed time.Time
	moved     bool // the history has woken the tail since then
	timer     *time.Timer
}

// idleGrid makes idle tails wake in groups, whose marks share a message. A much coarser grid would delay changes behind those marks.
const idleGrid = markEvery / 10

// notPushed is the position of keys that are pending or served elsewhere. No change follows it.
var notPushed = feed.Position{Timestamp: math.MaxUint64}

func (s *Service) newTail(history *changelog.History, req *pb.FollowChangesRequest) *tail {
	at := feed.Map[feed.Position]{{Start: string(req.Start), End: string(req.End), Value: notPushed}}
	return &tail{s: s, history: history, at: at, pending: slices.Clone(req.Pieces), width: len(req.Pieces), timer: time.NewTimer(heartbeat)}
}

// next returns the next response, with the events that fit into r and into most bytes, unless that is 0. If wait is set, it waits
// for news, which takes a heartbeat at most.
func (t *tail) next(ctx context.Context, r *reservation, most int, wait bool) (*poll, error) {
	for {
		confirm := t.await(ctx, wait)
		if ctx.Err() != nil {
			return nil, context.Cause(ctx)
		}
		p := &poll{resp: &pb.FollowChangesResponse{}, builder: builder{reservation: r, most: most}}
		if err := t.read(ctx, p, confirm); err != nil {
			return nil, err
		}
		r.shrink(p.held)
		if !wait || confirm || len(p.resp.Pieces) > 0 || p.need > 0 {
			p.resp.Events, p.resp.NeedBytes = p.count, uint32(p.need)
			return p, nil
		}
	}
}

// await waits for work, and reports whether that is a confirmation.
func (t *tail) await(ctx context.Context, wait bool) (confirm bool) {
	left := heartbeat - time.Since(t.confirmed)
	if t.moved {
		left -= heartbeat - markEvery
	}
	if t.confirmed.IsZero() || left <= 0 {
		return true
	}
	if !wait || t.changed == nil {
		return false
	}
	if !t.moved {
		left += idleGrid - (time.Since(t.s.began)+left)%idleGrid
	}
	t.timer.Reset(left)
	select {
	case <-t.timer.C:
		return true
	case <-t.changed:
	case <-ctx.Done():
	}
	return false
}

func (t *tail) read(ctx context.Context, p *poll, confirm bool) error {
	t.moved = !confirm && (t.moved || t.changed == nil || ctxutil.IsClosed(t.changed))
	t.changed = t.history.Changed()
	n := min(t.width, len(t.pending))
	pieces := slices.Clone(t.pending[:n])
	if confirm {
		for _, piece := range t.at {
			if piece.Value != notPushed {
				pieces = append(pieces, pieceAt([]byte(piece.Start), []byte(piece.End), piece.Value, t.offset))
			}
		}
	} else {
		t.push(p)
	}
	if p.resp.Pushed = len(pieces) == 0; !p.resp.Pushed {
		pushed := len(p.resp.Pieces)
		sortPieces(pieces)
		needRows := p.readChanges(t.history, p.confirm(ctx, p.divide(t.s.cfg.Store, pieces)))
		if err := p.readRowsInTurn(ctx, t.s.cfg.Scans, needRows); err != nil {
			return err
		}
		t.note(p.resp.Pieces[pushed:], n)
		if confirm || p.offset < t.offset {
			t.offset = p.offset
		}
	}
	if confirm {
		t.confirmed = time.Now()
	}
	if p.resp.More || len(t.pending) > 0 {
		t.changed = nil
	}
	return nil
}

func sortPieces(pieces []*pb.WatchPiece) {
	slices.SortFunc(pieces, func(a, b *pb.WatchPiece) int { return slices.Compare(a.Start, b.Start) })
}

// note takes in the responses of a poll that had the first n pending pieces. The next poll tries twice as many as this one has started.
func (t *tail) note(responses []*pb.WatchPiece, n int) {
	var again []*pb.WatchPiece
	for _, a := range responses {
		at := notPushed
		if a.Outcome == served {
			at = positionOf(a)
		} else if a.Outcome == later {
			again = append(again, pieceAt(a.Start, a.End, positionOf(a), 0))
		}
		t.at.Set(string(a.Start), string(a.End), at)
	}
	sortPieces(again)
	t.pending = slices.Replace(t.pending, 0, n, again...)
	t.width = min(max(2*(n-len(again)), 1), maxStarts)
}

// push adds the chunks that the history has gained. It leaves one that does not simply continue its keys to a confirmation.
func (t *tail) push(p *poll) {
	excerpt := t.history.Read([]uint64{t.offset})
	t.offset, p.resp.More = excerpt.Offset, excerpt.More
	n := 0
	for _, c := range excerpt.Chunks {
		isChecked := n > 0 && c.Start == excerpt.Chunks[n-1].Start && c.End == excerpt.Chunks[n-1].End
		if !isChecked && !t.continues(c, excerpt.Floor) {
			t.confirmed = time.Time{}
			break
		}
		if p.bytes >= pollBytes || !p.readChunk(c, &t.at) {
			p.resp.More = true
			break
		}
		n++
	}
	t.offset += uint64(n)
	read, done := slices.Clone(excerpt.Chunks[:n]), ""
	slices.SortFunc(read, func(a, b *changelog.Chunk) int { return strings.Compare(a.Start, b.Start) })
	for _, c := range read {
		for _, piece := range t.at.Within(max(c.Start, done), c.End) {
			if piece.Value != notPushed {
				response := pieceAt([]byte(piece.Start), []byte(piece.End), piece.Value, t.offset)
				response.Outcome = served
				p.resp.Pieces = append(p.resp.Pieces, response)
			}
		}
		done = max(done, c.End)
	}
}

// continues reports whether the history has all that the keys of a chunk lack (N1), and no restore is replacing their rows.
func (t *tail) continues(c *changelog.Chunk, floor feed.Map[uint64]) bool {
	for _, piece := range t.at.Within(c.Start, c.End) {
		if piece.Value == notPushed {
			continue
		}
		src := source{Feed: shard.Feed{Span: wire.Span{Start: []byte(piece.Start), End: []byte(piece.End)}}, reader: piece.Value}
		if !src.reachedBy(floor) || slices.ContainsFunc(t.s.cfg.Store.Feeds(src.Span), shard.Feed.Restoring) {
			return false
		}
	}
	return true
}
