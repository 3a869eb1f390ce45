package rowguard

import (
	"bytes"
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/node/internal/kv/serve"
)

// Ranges are read as they are, and the rows of keyspaces are then taken out of the result. A page that ends within a keyspace
// continues behind it, so a keyspace costs one page whatever its size.

// rangeRead is the passage of a scan or a watch.
type rangeRead struct {
	passage
	span  wire.Span
	named bool // the client's range names a keyspace
}

func (g Gate) read(call string, span wire.Span, named bool) *rangeRead {
	return &rangeRead{passage: passage{Gate: g, call: call}, span: span, named: named && span.NamesKeyspace()}
}

// hides returns the region of a key if the result must leave it out, and otherwise the zero region.
func (r *rangeRead) hides(ctx context.Context, key []byte) (region, error) {
	in, err := r.regionOf(ctx, key)
	if in.exists() && r.named {
		return region{}, r.reach(ctx, in.name, false, r.span)
	}
	return in, err
}

// FilterPage implements serve.RowGuard.
func (g Gate) FilterPage(ctx context.Context, op *wire.Op, resp wire.Response) wire.Response {
	page := resp
	var timestamps []byte
	if op.Flags&wire.FlagTimestamps != 0 {
		timestamps = page.CutTimestamps().Append(nil)
	}
	found, next := page.Page()
	read := g.read(op.Code.CallName(), wire.Span{Start: op.Key, End: op.Value}, op.Named)
	var shown []byte
	var row wire.Row
	var hidden region // of the last row
	for rest := found; len(rest) > 0; {
		after, err := wire.DecodeRow(rest, &row)
		if err == nil {
			hidden, err = read.hides(ctx, row.Key)
		}
		if err != nil {
			return refusal(err)
		}
		if !hidden.exists() {
			shown = append(shown, rest[:len(rest)-len(after)]...)
		}
		rest = after
	}
	if len(shown) == len(found) {
		return resp
	}
	if hidden.exists() && resp.Flags&wire.FlagMore != 0 {
		next = behind(hidden, row.Key, next, op.Flags&wire.FlagReverse != 0)
		if !read.span.Contains(next) {
			next, resp.Flags = nil, resp.Flags&^wire.FlagMore
		}
	}
	resp.Flags, resp.Arg, resp.Payload = resp.Flags&^wire.FlagNext, uint64(len(next)), slices.Concat(shown, next, timestamps)
	if len(next) > 0 {
		resp.Flags |= wire.FlagNext
	}
	return resp
}

// behind returns the key at which a page ends whose last row lies in a region; see wire.Response.Page. next is that key so far, or nil.
func behind(r region, last, next []byte, reverse bool) []byte {
	if reverse {
		if next != nil && bytes.Compare(next, r.Start) < 0 {
			return next
		}
		return r.Start
	}
	return slices.MaxFunc([][]byte{append(slices.Clip(r.Start), 0xff), last, next}, bytes.Compare)
}

// statusOf returns the status of a call that the row guard has stopped.
func statusOf(err error) error {
	if isDenial(err) {
		return rpc.WithOutcome(codes.PermissionDenied, rpc.NotDone, err.Error())
	}
	return rpc.WithOutcome(codes.Unavailable, rpc.NotDone, lookUpFailed(err))
}

// Unary runs a call that reads or writes keys. Read snapshots do not use the router, so it guards their reads itself.
func (g Gate) Unary(ctx context.Context, req any, next grpc.UnaryHandler) (any, error) {
	switch req := req.(type) {
	case *pb.GetInViewRequest:
		if err := g.guard.checkMember(); err != nil {
			return nil, err
		}
		if err := g.checkViewKeys(ctx, req.Keys); err != nil {
			return nil, statusOf(err)
		}
		return next(ctx, req)
	case *pb.ScanViewRequest:
		resp, err := next(ctx, req)
		if err != nil {
			return nil, err
		}
		page, release := resp, func() {}
		if held, ok := resp.(*rpc.Held); ok { // a large page counts against the budget of responses
			page, release = held.Message, held.Gone
		}
		if err := g.filterViewPage(ctx, req, page.(*pb.ScanViewResponse)); err != nil {
			release()
			return nil, statusOf(err)
		}
		return resp, nil
	}
	return next(serve.WithRowGuard(ctx, g), req)
}

func (g Gate) checkViewKeys(ctx context.Context, keys [][]byte) error {
	w := &rewriter{passage: passage{Gate: g, call: "GetInView"}}
	for _, key := range keys {
		if !base.IsKeyspaceRow(key) {
			continue
		}
		if err := w.checkKey(ctx, &wire.Sub{Code: wire.OpGet, Key: base.UserKey(key)}); err != nil {
			return err
		}
	}
	return nil
}

func (g Gate) filterViewPage(ctx context.Context, req *pb.ScanViewRequest, page *pb.ScanViewResponse) error {
	read := g.read("ScanView", wire.UserSpan(req.Start, req.End), true)
	var err error
	hides := func(key []byte) bool {
		var hidden region
		if err == nil && base.IsKeyspaceRow(key) {
			hidden, err = read.hides(ctx, base.UserKey(key))
		}
		return hidden.exists()
	}
	page.Rows = slices.DeleteFunc(page.Rows, func(row *pb.Row) bool { return hides(row.Key) })
	page.Counts = slices.DeleteFunc(page.Counts, func(c *pb.RowCount) bool { return hides(c.LastKey) })
	if err != nil {
		return err
	}
	if read.named || !base.IsKeyspaceRow(page.Next) {
		return nil
	}
	in, err := read.regionOf(ctx, base.UserKey(page.Next))
	if !in.exists() {
		return err
	}
	left, more := read.span.Within(in.End, read.span.End)
	page.Next = left.Start[1:]
	if req.Reverse {
		left, more = read.span.Within(read.span.Start, in.Start)
		page.Next = left.End[1:]
	}
	if !more {
		page.Next = nil
	}
	return nil
}

// Watch is the row guard as one watch meets it. It implements watch.RowGuard.
type Watch struct{ read *rangeRead }

// Watch returns the row guard of a watch of user keys.
func (g Gate) Watch(start, end []byte) Watch {
	return Watch{g.read("Watch", wire.UserSpan(start, end), true)}
}

// Changes returns the row guard of a feed of user keys. A feed reads the past, and the cluster no longer knows the keyspaces that were
// deleted since. So this row guard goes by the form of a key alone, and also hides a user's own keys of that form.
func (g Gate) Changes(start, end []byte) Watch {
	read := g.read("Changes", wire.UserSpan(start, end), true)
	read.byForm = true
	return Watch{read}
}

// Skipped implements watch.RowGuard.
func (w Watch) Skipped(ctx context.Context) (spans []wire.Span, _ error) {
	l, _ := w.read.survey(ctx, w.read.span, rows.AnyAge) // Filter covers the keyspaces that are missing after an error
	for _, r := range l.keyspaces {
		if w.read.named {
			if err := w.read.reach(ctx, r.name, false, w.read.span); err != nil {
				return nil, statusOf(err)
			}
			continue
		}
		spans = append(spans, r.Span)
	}
	return spans, nil
}

// Filter implements watch.RowGuard.
func (w Watch) Filter(ctx context.Context) func(wire.Span) (bool, error) {
	// Since the last response, own keys may have become a keyspace, and a keyspace may have enabled authentication.
	w.read.last, w.read.withoutPasswords = region{}, ""
	return func(keys wire.Span) (bool, error) {
		hidden, err := w.read.hides(ctx, wire.SpanOf(keys.Start).End)
		if err != nil {
			return false, statusOf(err)
		}
		return hidden.exists() && bytes.Compare(keys.End, hidden.End) <= 0, nil
	}
}
