package watch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/changelog"
)

// A poll is one look at the replicas of this node, with which a tail begins or confirms some keys.
//
//	Cut      The pieces are cut along the local replicas.
//	Confirm  Each replica proves that it is up to date, and names its position.
//	Changes  The history supplies what follows the reader's positions.
//	Rows     Keys that have no position yet get a page of rows. So do keys that the history does not reach back to (past.go).

const (
	// pollBytes is the size at which the changes of a response end, and its rows too.
	pollBytes = 256 << 10
	// maxLag is how far a replica may be behind before its watches go elsewhere (N5).
	maxLag = 2 * time.Second
	// confirmTimeout bounds the wait for leaders and for open batches.
	confirmTimeout = time.Second
	// maxStarts bounds the shards that one poll begins. Each costs a request to its leader, which is wasted if the response has no
	// memory for its rows.
	maxStarts = 128
	// rowsTime bounds the time in which one poll opens pages.
	rowsTime = 50 * time.Millisecond

	served      = pb.WatchPiece_OUTCOME_SERVED
	later       = pb.WatchPiece_OUTCOME_LATER
	unavailable = pb.WatchPiece_OUTCOME_UNAVAILABLE
	gap         = pb.WatchPiece_OUTCOME_GAP
)

var (
	errNoReplica = errors.New("this node has no replica of the shard")
	errNotKept   = errors.New("the changes are older than the watch history that the nodes keep")
	errRecovered = errors.New("the shard was recovered from a lost quorum")
	errRestoring = errors.New(wire.RestoringText)
	errDiverged  = errors.New("the watcher has seen writes that the cluster no longer has")
)

func positionOf(p *pb.WatchPiece) feed.Position {
	return feed.Position{Phase: feed.Phase(p.Phase), Timestamp: p.Stamp, Mark: p.Mark, Epoch: p.Epoch}
}

func pieceAt(start, end []byte, p feed.Position, offset uint64) *pb.WatchPiece {
	return &pb.WatchPiece{Start: start, End: end, Phase: uint32(p.Phase), Stamp: p.Timestamp, Mark: p.Mark, Epoch: p.Epoch, Offset: offset}
}

// poll collects a response.
type poll struct {
	builder
	resp   *pb.FollowChangesResponse // without the events
	offset uint64                    // in the history, behind what was read
}

// source is keys at one position in one replica.
type source struct {
	shard.Feed
	reader, replica feed.Position
	offset          uint64
	caughtUp        func(context.Context) error
}

// respond says where the reader stands with the keys of src.
func (p *poll) respond(src source, outcome pb.WatchPiece_Outcome, why error) {
	out := pieceAt(src.Span.Start, src.Span.End, src.reader, 0)
	switch out.Outcome = outcome; outcome {
	case served:
		out.Offset = p.offset
	case later:
		p.resp.More = true
	default:
		out.Reason = why.Error()
	}
	if src.Desc != nil {
		out.Nodes = nodesOf(src.Desc)
	}
	p.resp.Pieces = append(p.resp.Pieces, out)
}

func (p *poll) divide(store watchedStore, pieces []*pb.WatchPiece) []source {
	out := make([]source, 0, len(pieces))
	p.resp.Pieces = slices.Grow(p.resp.Pieces, len(pieces))
	for _, piece := range pieces {
		at, reader := piece.Start, positionOf(piece)
		absentUntil := func(end []byte) {
			if string(at) < string(end) {
				p.respond(source{Feed: shard.Feed{Span: wire.Span{Start: at, End: end}}, reader: reader}, unavailable, errNoReplica)
			}
		}
		for _, f := range store.Feeds(wire.Span{Start: piece.Start, End: piece.End}) {
			absentUntil(f.Span.Start)
			out, at = append(out, source{Feed: f, reader: reader, offset: piece.Offset}), f.Span.End
		}
		absentUntil(piece.End)
	}
	return out
}

// confirm returns the sources whose replicas may be read.
func (p *poll) confirm(ctx context.Context, sources []source) []source {
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()
	starts := 0
	for i := range sources {
		src := &sources[i]
		if now, _ := src.Position(); src.reader.Phase == feed.Following && src.reader.Timestamp <= now.Timestamp {
			src.caughtUp = src.CatchUp(maxLag)
		} else if starts++; starts <= maxStarts {
			src.caughtUp = src.CatchUp(0)
		}
	}
	out := sources[:0]
	for _, src := range sources {
		if src.caughtUp == nil {
			p.respond(src, later, nil)
		} else if err := src.locate(ctx); err != nil {
			p.respond(src, unavailable, err)
		} else if err := src.diverged(); err != nil {
			p.respond(src, gap, err)
		} else {
			out = append(out, src)
		}
	}
	return out
}

// locate finds the position of the replica, and that of a reader who begins without rows.
func (src *source) locate(ctx context.Context) (err error) {
	if err := src.caughtUp(ctx); err != nil {
		return err
	}
	src.replica, err = src.Position()
	if src.Restoring() {
		return errRestoring
	}
	// A batch is acknowledged before its rows are written. A new reader must not take it for a later one.
	for open := src.replica.Timestamp; err == nil && src.reader.Phase != feed.Following && src.replica.Mark < open; {
		if !ctxutil.Sleep(ctx, 2*time.Millisecond) {
			return fmt.Errorf("a batch keeps keys of %s locked; see `shardctl locks`", src.Desc.Shard)
		}
		src.replica, err = src.Position()
	}
	if err == nil && src.reader.Phase == feed.NeedsStart {
		from := min(src.reader.Mark, src.replica.Mark)
		src.reader = feed.Position{Phase: feed.Following, Timestamp: from, Mark: from, Epoch: src.replica.Epoch}
		if below, skipped := src.Skipped(from); skipped { // a version, unlike a position, may come from another shard
			src.reader.Timestamp = below
		}
	}
	return err
}

// diverged returns an error if the reader may have seen writes that the shard does not have (N7).
func (src *source) diverged() error {
	_, skipped := src.Skipped(src.reader.Timestamp)
	switch {
	case src.reader.Phase != feed.Following:
		return nil
	case src.replica.Epoch > src.reader.Epoch+base.RecoveryJump/2:
		return errRecovered
	case src.reader.Timestamp > src.replica.Timestamp || skipped:
		return errDiverged
	}
	return nil
}

// reachedBy reports whether a history with this floor has all that the reader lacks (N1). Floors only rise.
func (src *source) reachedBy(floor feed.Map[uint64]) bool {
	missing := func(p feed.Piece[uint64]) bool { return p.Value > src.reader.Timestamp }
	return src.reader.Phase == feed.Following && !slices.ContainsFunc(floor.Within(string(src.Span.Start), string(src.Span.End)), missing)
}

// readChanges serves the sources that the history reaches back to, and returns the others.
func (p *poll) readChanges(history *changelog.History, sources []source) (rest []source) {
	var offsets []uint64
	floor := history.Read(nil).Floor
	for _, src := range sources {
		if src.reachedBy(floor) { // the others would have every poll begin with the oldest chunk
			offsets = append(offsets, src.offset)
		}
	}
	excerpt := history.Read(offsets)
	var at feed.Map[feed.Position]
	sources = slices.DeleteFunc(sources, func(src source) bool {
		start, end := string(src.Span.Start), string(src.Span.End)
		if !src.reachedBy(excerpt.Floor) {
			rest = append(rest, src)
			return true
		}
		at = at.Add(start, end, src.reader)
		return false
	})
	p.offset = excerpt.Offset
	for _, c := range excerpt.Chunks {
		if p.bytes >= pollBytes || !p.readChunk(c, &at) {
			excerpt.More = true
			break
		}
		p.offset++
	}
	p.resp.More = p.resp.More || excerpt.More
	for _, src := range sources {
		for _, piece := range at.Within(string(src.Span.Start), string(src.Span.End)) {
			now := piece.Value
			if now.Epoch = src.replica.Epoch; !excerpt.More {
				now.Timestamp, now.Mark = max(now.Timestamp, src.replica.Timestamp), max(now.Mark, src.replica.Mark)
			}
			src.Span, src.reader = wire.Span{Start: []byte(piece.Start), End: []byte(piece.End)}, now
			p.respond(src, served, nil)
		}
	}
	return rest
}

// readChunk adds the events that lie behind the positions, and moves those on. Without memory for all it does nothing, and returns
// false.
func (p *poll) readChunk(c *changelog.Chunk, at *feed.Map[feed.Position]) bool {
	if piece := at.At([]byte(c.Start)); piece != nil && piece.End >= c.End && c.Follows(piece.Value) {
		if !p.take(len(c.Events)) {
			return false
		}
		if p.add(c.Events, c.Count); piece.Start == c.Start && piece.End == c.End {
			piece.Value.Timestamp = c.Timestamp // as below, without allocating
			return true
		}
	} else if !p.filterChunk(c, at.Within(c.Start, c.End)) {
		return false
	}
	at.Update(c.Start, c.End, func(pos feed.Position) feed.Position {
		pos.Timestamp = max(pos.Timestamp, c.Timestamp)
		return pos
	})
	return true
}

// filterChunk copies the events of a chunk that a reader lacks, if there is memory.
func (p *poll) filterChunk(c *changelog.Chunk, own feed.Map[feed.Position]) bool {
	if !slices.ContainsFunc(own, func(piece feed.Piece[feed.Position]) bool { return piece.Value.Timestamp < c.Timestamp }) {
		return true
	}
	size, count := 0, uint32(0)
	eachNew(c, own, func(e *feed.Event) { size, count = size+e.Size(), count+1 })
	if !p.take(size) {
		return false
	}
	if count > 0 {
		part := make([]byte, 0, size)
		eachNew(c, own, func(e *feed.Event) { part = e.Append(part) })
		p.add(part, count)
	}
	return true
}

// eachNew visits the events of a chunk that lie behind the positions. It cuts range deletions along those.
func eachNew(c *changelog.Chunk, own feed.Map[feed.Position], visit func(*feed.Event)) {
	var e feed.Event
	isNew := func(pos feed.Position) bool { return e.Timestamp > pos.Timestamp && e.Version > pos.Mark }
	for rest := c.Events; len(rest) > 0; {
		if rest, _ = e.Decode(rest); !e.IsRange() { // encoded by this process
			if piece := own.At(e.Key); piece != nil && isNew(piece.Value) {
				visit(&e)
			}
			continue
		}
		for _, piece := range own.Within(string(e.Key), string(e.Value)) {
			if e.Key, e.Value = []byte(piece.Start), []byte(piece.End); isNew(piece.Value) {
				visit(&e)
			}
		}
	}
}

// readRowsInTurn is readRows once the node's queue of range reads allows it. Changes never wait in that queue by themselves.
func (p *poll) readRowsInTurn(ctx context.Context, scans *scanqueue.Queue, sources []source) error {
	if len(sources) == 0 {
		return nil
	}
	first := sources[0]
	page := scanqueue.Page{Caller: scanqueue.CallerOf(ctx), From: first.Span.Start}
	page.Wide = len(sources) > 1 || wire.Spans{first.Span}.Covers(wire.Span{Start: first.Desc.Start, End: first.Desc.End})
	page.Read = func(maxBytes int) scanqueue.Result {
		rows, size, answered := p.count, p.bytes, len(p.resp.Pieces)
		p.readRows(sources, cmp.Or(maxBytes, pollBytes))
		result := scanqueue.Result{Rows: int(p.count - rows), Bytes: p.bytes - size}
		if i := slices.IndexFunc(p.resp.Pieces[answered:], func(piece *pb.WatchPiece) bool { return piece.Outcome == later }); i >= 0 {
			result.Next = p.resp.Pieces[answered+i].Start
		}
		return result
	}
	return scans.Do(ctx, page)
}

// readRows reads a page of each source while there is memory, up to maxBytes in all. It comes after readChanges, so a page has all
// that lies before p.offset.
func (p *poll) readRows(sources []source, maxBytes int) {
	began, limit := time.Now(), p.bytes+maxBytes
	for i, src := range sources {
		if p.need > 0 || i > 0 && (p.bytes >= limit || time.Since(began) > rowsTime) {
			p.respond(src, later, nil)
			continue
		}
		read := func() (shard.Page, error) { return src.proveUnchanged(src.Rows) }
		if src.reader.Phase == feed.NeedsRows {
			read = func() (shard.Page, error) { return p.emitPage(src, limit) }
		}
		switch page, err := read(); {
		case errors.Is(err, errNotKept):
			p.readPast(src, limit)
		case err != nil:
			p.respond(src, unavailable, err)
		case string(page.End) == string(src.Span.Start): // the first row has found no memory
			p.respond(src, later, nil)
		default:
			done := src
			done.Span.End, done.reader = page.End, src.replica
			done.reader.Timestamp, done.reader.Mark = page.Timestamp, max(src.reader.Mark, src.replica.Mark)
			p.respond(done, served, nil)
			if src.Span.Start = page.End; string(src.Span.Start) < string(src.Span.End) {
				p.respond(src, later, nil)
			}
		}
	}
}

func (p *poll) emitPage(src source, limit int) (shard.Page, error) {
	undo := p.undo()
	var refused []byte
	page, err := src.Rows(func(e *feed.Event) bool {
		if !p.addRow(e) {
			refused = slices.Clone(e.Key)
		}
		return refused == nil && p.bytes < limit
	})
	if err == nil && src.Restoring() {
		err = errRestoring
	}
	if err != nil {
		undo()
	} else if refused != nil {
		page.End = refused
	}
	return page, err
}
