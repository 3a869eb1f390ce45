package watch

import (
	"errors"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

// A reader may be older than the history of its range, usually because it starts from a version that it has just read. It can go
// on in two ways, page by page. Either the current rows prove that nothing has changed. Or the rows that the store has pinned some
// seconds ago prove that nothing had changed until then, and the store's recent changes lead from there to the present.

// firstTimestamp is the highest timestamp of a shard that was never written to. No row can have been removed at it.
const firstTimestamp = 1

func (src *source) isOneKey() bool { return string(src.Span.End) == string(src.Span.Start)+"\x00" }

// fromAbsent reports whether the reader knows only that its one key was absent, and not when.
func (src *source) fromAbsent() bool {
	return src.reader.Timestamp == 0 && src.reader.Mark == 0 && src.isOneKey()
}

// proveUnchanged bridges a gap in the history for one page of rows in which nothing has happened. A newer row cannot stand in for
// its changes, since there may have been several (N3).
func (src *source) proveUnchanged(rows func(func(*feed.Event) bool) (shard.Page, error)) (shard.Page, error) {
	var newest uint64
	page, err := rows(func(e *feed.Event) bool {
		newest = max(newest, e.Version)
		return newest <= src.reader.Mark
	})
	// The only key still has the reader's version, so removals were of other rows. A reader who has found it absent names no
	// moment, so earlier removals of the key itself do not count either.
	same := (newest != 0 || src.fromAbsent()) && newest == src.reader.Mark && src.isOneKey()
	if err == nil && !same && (newest > src.reader.Mark || page.Removed > max(src.reader.Timestamp, firstTimestamp)) {
		err = errNotKept
	}
	return page, err
}

// readPast serves one page of a source from the store's recent changes (N8), while the response has less than limit bytes.
func (p *poll) readPast(src source, limit int) {
	past := src.Past()
	if past == nil {
		p.respond(src, gap, errNotKept)
		return
	}
	defer past.Close()
	from := src
	if src.fromAbsent() {
		if timestamp, version, ok := past.LastAbsence(); ok {
			from.reader.Timestamp, from.reader.Mark = timestamp, version
		}
	}
	page, err := from.proveUnchanged(func(visit func(*feed.Event) bool) (shard.Page, error) { return src.PastRows(past, visit) })
	switch {
	case errors.Is(err, errNotKept), errors.Is(err, engine.ErrViewClosed):
		p.respond(src, gap, errNotKept)
		return
	case err != nil:
		p.respond(src, unavailable, err)
		return
	}
	at, outcome := feed.Map[feed.Position]{}.Add(string(src.Span.Start), string(page.End), from.reader), served
	for c := range past.Chunks(from.reader.Timestamp) {
		if p.bytes >= limit || !p.readChunk(c, &at) {
			outcome = later
			break
		}
	}
	for _, piece := range at {
		from.Span, from.reader = wire.Span{Start: []byte(piece.Start), End: []byte(piece.End)}, piece.Value
		if now := &from.reader; outcome == served {
			now.Timestamp, now.Mark, now.Epoch = max(now.Timestamp, src.replica.Timestamp), max(now.Mark, src.replica.Mark), src.replica.Epoch
		}
		p.respond(from, outcome, nil)
	}
	if src.Span.Start = page.End; string(src.Span.Start) < string(src.Span.End) {
		p.respond(src, later, nil)
	}
}
