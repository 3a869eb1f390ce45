package watch

import (
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/feed"
)

// A poll costs time for each of its shards, but starts only a few of them, or reads one page of rows. If every poll named all shards,
// the start of a watch would be quadratic in them. So a full poll is followed by narrow polls, which name only the next shards
// that it has put off. Full polls keep the pace that they have after the start, and deliver the changes.

const (
	// narrowFrom is the number of pieces in a full poll from which narrow polls follow.
	narrowFrom = 128
	// manyChanges is the number of changes in a response from which more may be waiting.
	manyChanges = 1024
)

// backlog is what a node has put off. The zero value asks for a full poll.
type backlog struct {
	later []*pb.WatchPiece // in key order
	width int              // how many of them the next poll names
	until time.Time        // when the next full poll is due
}

// afterFull returns the backlog after a full poll, whose answers are in key order.
func afterFull(answers []*pb.WatchPiece, ev events) backlog {
	if len(answers) < narrowFrom || hasManyChanges(ev) {
		return backlog{}
	}
	return backlog{later: putOff(answers), until: time.Now().Add(time.Duration(len(answers)) * pacePerPiece)}.widthFor(minStarts)
}

// afterNarrow returns the backlog after the poll that narrow has prepared.
func (b backlog) afterNarrow(answers []*pb.WatchPiece) backlog {
	again := putOff(answers)
	if len(answers) == 0 || len(again) > b.width { // the response was dropped, or shards have split
		return backlog{}
	}
	b.later = b.later[b.width-len(again):]
	copy(b.later, again)
	return b.widthFor(2 * (len(answers) - len(again)))
}

// widthFor makes the next poll wide enough to start n shards.
func (b backlog) widthFor(n int) backlog {
	b.width = min(sourcesPerStart*min(max(n, 1), maxStarts), len(b.later))
	return b
}

// narrow returns the pieces for a narrow poll, or none if a full poll is due. own is all pieces of the node.
func (b backlog) narrow(own []*feed.Piece[piece]) (out []*feed.Piece[piece]) {
	if b.width == 0 || !time.Now().Before(b.until) {
		return nil
	}
	start, end := string(b.later[0].Start), string(b.later[b.width-1].End)
	for _, p := range own {
		if !p.Value.served && p.Start < end && p.End > start {
			out = append(out, &feed.Piece[piece]{Start: max(p.Start, start), End: min(p.End, end), Value: p.Value})
		}
	}
	return out
}

func putOff(answers []*pb.WatchPiece) []*pb.WatchPiece {
	return slices.DeleteFunc(slices.Clone(answers), func(a *pb.WatchPiece) bool { return a.Outcome != later })
}

// hasManyChanges reports whether the watch may be behind with its changes, which the history keeps only for a while.
func hasManyChanges(ev events) bool {
	count, size := 0, 0
	for _, part := range ev.parts {
		for len(part) > 0 {
			var e feed.Event
			rest, err := e.Decode(part)
			if err != nil || e.Kind == feed.Row { // rows come after the changes
				return false
			}
			count, size, part = count+1, size+len(part)-len(rest), rest
			if count >= manyChanges || size >= pollBytes/2 {
				return true
			}
		}
	}
	return false
}
