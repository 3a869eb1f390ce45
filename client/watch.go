package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/transport"
)

// ErrWatchLost says that no node has the next changes of a watch: its reader was too slow or too late, all replicas of a shard
// have restarted, a restore has replaced the rows, or the cluster was recovered or built again. Begin anew with the rows, or see
// ResetIfLost.
var ErrWatchLost = errors.New("the watch is lost")

// EventKind says what an Event tells.
type EventKind uint8

const (
	// EventRow is what a key held when the watch reached it. Its changes follow.
	EventRow EventKind = iota + 1
	// EventPut is a write of a key.
	EventPut
	// EventDelete is a deletion or the expiry of a key. The key need not have existed.
	EventDelete
	// EventDeleteRange is a deletion of [Key, End). One deletion may come as several events, each for a part of its keys.
	EventDeleteRange
	// EventMark says that all rows have been delivered, and all changes up to Version. That is the version of the shard which was
	// written longest ago; Cursor.Version knows more of each key. Marks come one to ten times a second.
	EventMark
	// EventReset says that changes of [Key, End) are lost. Forget these keys: their rows follow. It needs ResetIfLost.
	EventReset
	// EventStalled says that some keys have not been served for the time of WithTimeout, and Err why. Nothing is lost so far.
	// The watch keeps trying, and the next mark says that it has succeeded.
	EventStalled
)

// String returns the lower-case name.
func (k EventKind) String() string {
	if k < EventRow || k > EventStalled {
		return fmt.Sprintf("kind(%d)", uint8(k))
	}
	return [...]string{"row", "put", "delete", "delete-range", "mark", "reset", "stalled"}[k-1]
}

// Event is one step of a Watch. Events that arrive together share memory: clone what is kept for long.
type Event struct {
	Kind    EventKind
	Expired bool // the deletion is the end of the row's TTL
	Key     []byte
	End     []byte // of a range, exclusive; nil is the end of the key space
	Value   []byte
	Version uint64    // grows for each key, but the changes of one batch share it
	Expires time.Time // zero for a row without a TTL
	Cursor  *Cursor   // of a mark
	Err     error     // of EventStalled
}

// Cursor is the place of a mark in the changes of a Range. It never changes, and is valid at every node.
type Cursor struct{ c feed.Cursor }

// ParseCursor reads the result of Cursor.String, or fails with ErrInvalid.
func ParseCursor(text string) (*Cursor, error) {
	c, err := feed.ParseCursor(text)
	if err != nil {
		return nil, fmt.Errorf("cursor: %w: %w", err, ErrInvalid)
	}
	return &Cursor{c}, nil
}

// String returns the cursor as one word. It holds the keys at which the shards of the range begin.
func (c *Cursor) String() string { return c.c.String() }

// Version returns the version up to which all changes of a key lie before the cursor, and 0 for a key outside its range.
func (c *Cursor) Version(key []byte) uint64 {
	if p := c.c.Positions.At(base.UserKey(key)); p != nil && p.Value.Phase == feed.Following {
		return p.Value.Mark
	}
	return 0
}

// WatchOption changes where a Watch begins, or how it ends. Of several beginnings the last one counts.
type WatchOption func(*watch)

// FromNow leaves the rows out. Every write that begins after the first mark is delivered.
func FromNow() WatchOption { return FromVersion(math.MaxUint64) }

// FromVersion is FromNow, and also delivers the earlier changes with a version above v. Nodes have those only if the same
// Range was being watched then. Otherwise the watch is lost, unless they can tell that there were none.
//
// It suits the Range of one key (DB.Key) that was just read, with 0 for a key that was found absent. If the key has changed
// since the read, the watch may be lost; with ResetIfLost it delivers the key's present state instead. Version 0 names no moment,
// so a key that is absent again counts as unchanged.
//
// Each shard counts its own versions, so use FromCursor to go on with a watch.
func FromVersion(v uint64) WatchOption {
	return func(w *watch) { w.beginAt(feed.Position{Phase: feed.NeedsStart, Mark: v}) }
}

// FromCursor goes on behind a mark of an earlier watch of the same Range. Nodes keep its changes for a minute after its end, as
// far as their setting watch-history allows. A nil cursor begins with the rows.
func FromCursor(c *Cursor) WatchOption {
	return func(w *watch) {
		if w.beginAt(feed.Position{}); c != nil {
			w.cursor = c.c.Clone()
		}
	}
}

// ResetIfLost delivers an EventReset and the rows of the keys concerned, in place of ErrWatchLost.
func ResetIfLost() WatchOption { return func(w *watch) { w.reset = true } }

// Key returns the Range of one key.
func (db *DB) Key(key []byte) *Range {
	return db.newRange(bytes.Clone(key), append(bytes.Clone(key), 0))
}

// Watch delivers the rows of the Range and then every change, once and in order for each key. Different keys have no order, and
// changes of one may come before the row of another. The rows have every write that was acknowledged before the call, and the
// first mark says that they are complete.
//
// It goes on across failures of nodes, splits, merges and moves, until the caller breaks off or an error ends it: that of ctx,
// ErrWatchLost, ErrDenied, ErrClosed or ErrInvalid. Writers never wait for a watch.
//
//	for ev, err := range users.Watch(ctx) {
//		if err != nil {
//			return err
//		}
//		fmt.Printf("%s %s %s\n", ev.Kind, ev.Key, ev.Value)
//	}
func (r *Range) Watch(ctx context.Context, opts ...WatchOption) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		w := &watch{r: r, yield: yield, quietSince: time.Now()}
		w.beginAt(feed.Position{})
		for _, opt := range opts {
			opt(w)
		}
		if err := w.run(ctx); err != errBrokenOff {
			yield(Event{}, opError("watch", r.lo, err))
		}
	}
}

// watchSilence is how long a node may send nothing. It sends every second.
const watchSilence = 3 * time.Second

// packedEvents is the number of that field in WatchResponse.
const packedEvents = 4

var (
	errBrokenOff = errors.New("the caller has left the loop")
	errSilent    = errors.New("the node has stopped answering")
)

// watch is one run of Range.Watch.
type watch struct {
	r          *Range
	yield      func(Event, error) bool
	reset      bool
	cursor     feed.Cursor // behind the last response
	quietSince time.Time   // the last mark, row or EventStalled
}

func (w *watch) beginAt(p feed.Position) {
	w.cursor = feed.Cursor{Positions: feed.Map[feed.Position]{{Start: string(w.r.from), End: string(w.r.to), Value: p}}}
}

// run follows one node after the other.
func (w *watch) run(ctx context.Context) error {
	db := w.r.db
	for silence := watchSilence; ; ctxutil.Sleep(ctx, min(viewPause+time.Since(w.quietSince)/10, time.Second)) {
		addrs := db.nodes.candidates()
		var tooOld error // one node may not have heard of an upgrade yet
		var refused refusals
		for i, addr := range addrs {
			before := w.quietSince
			err := w.follow(ctx, addr, silence)
			if w.quietSince != before {
				silence, refused = watchSilence, refusals{}
			} else if err == errSilent {
				silence += time.Second // the link may be too slow for a response
			}
			switch {
			case err == errBrokenOff:
				return err
			case ctx.Err() != nil:
				return ctx.Err()
			case db.closed.Load():
				return ErrClosed
			}
			refused.note(addr, err)
			old := status.Code(err) == codes.FailedPrecondition
			final, err := watchError(err)
			if old {
				tooOld = err
			} else if final {
				return err
			}
			db.nodes.rank(addrs, len(addrs), map[int]bool{i: true})
			if time.Since(w.quietSince) > db.timeout {
				if w.quietSince = time.Now(); !w.yield(Event{Kind: EventStalled, Err: fmt.Errorf("%s: %w", addr, err)}, nil) {
					return errBrokenOff
				}
			}
		}
		if err := refused.denial(len(addrs)); err != nil {
			return err
		}
		if tooOld != nil && w.cursor.Cluster == (feed.Cursor{}).Cluster { // no node has ever served it
			return tooOld
		}
	}
}

// watchError reports whether every node would end the watch like this, and returns the public form of the error.
func watchError(err error) (final bool, _ error) {
	kind, text := ErrUnavailable, status.Convert(err).Message()
	switch status.Code(err) {
	case codes.OutOfRange:
		kind, final = ErrWatchLost, true
	case codes.InvalidArgument, codes.FailedPrecondition:
		kind, final = ErrInvalid, true
	case codes.Unimplemented:
		kind, final, text = ErrInvalid, true, "a node runs the first release, which has no watches: upgrade all nodes"
	case codes.PermissionDenied, codes.Unauthenticated:
		kind, final = ErrDenied, true
	case codes.ResourceExhausted:
		kind = ErrOverloaded
	}
	return final, fmt.Errorf("%w: %s", kind, text)
}

// follow delivers what one node sends.
func (w *watch) follow(ctx context.Context, addr string, silence time.Duration) error {
	n := w.r.db.nodes
	cc, err := n.conn(addr)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	silent := time.AfterFunc(silence, func() { cancel(errSilent) })
	defer silent.Stop()
	stream, err := sharddv1.NewWatchServiceClient(n.caller.To(cc, 0)).Watch(ctx, &sharddv1.WatchRequest{
		Start: w.r.lo, End: w.r.hi, From: &sharddv1.WatchRequest_Cursor{Cursor: w.cursor.String()}, ResetIfLost: w.reset, Packed: true,
	})
	for err == nil {
		resp := &sharddv1.WatchResponse{}
		message := &transport.Spliced{Message: resp, Field: packedEvents}
		if err = stream.RecvMsg(message); err == nil {
			if silent.Stop(); len(message.Parts) > 0 {
				resp.PackedEvents = message.Parts[0]
			}
			if err := w.deliver(resp); err != nil {
				return err
			}
			silent.Reset(silence)
		}
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// deliverEvents yields packed events. It fills one Event in place: copies of it were a tenth of a busy client's time.
func (w *watch) deliverEvents(packed []byte) error {
	var l feed.Layout
	var ev Event
	for ; len(packed) > 0; packed = packed[l.End:] {
		if !l.Locate(packed) {
			return status.Errorf(codes.OutOfRange, "event: %v", feed.ErrMalformed)
		}
		value := packed[l.Value:l.End:l.End]
		ev.Key, ev.End, ev.Value = packed[l.Key+1:l.KeyEnd:l.KeyEnd], nil, nil
		ev.Version, ev.Expires, ev.Expired = l.Version, expiresAt(l.Expiry), l.Kind == feed.Expire
		switch l.Kind {
		case feed.Row:
			ev.Kind, ev.Value = EventRow, value
		case feed.Put:
			ev.Kind, ev.Value = EventPut, value
		case feed.Delete, feed.Expire:
			ev.Kind = EventDelete
		case feed.DeleteRange:
			ev.Kind = EventDeleteRange
		case feed.Reset:
			ev.Kind = EventReset
		}
		if l.Kind.IsRange() && len(value) > 1 {
			ev.End = value[1:]
		}
		if !w.yield(ev, nil) {
			return errBrokenOff
		}
	}
	if ev.Kind == EventRow { // rows come last, and may take long until the first mark
		w.quietSince = time.Now()
	}
	return nil
}

func (w *watch) deliver(resp *sharddv1.WatchResponse) error {
	if err := w.deliverEvents(resp.PackedEvents); err != nil {
		return err
	}
	if len(resp.PackedProgress) > 0 {
		progress, err := feed.DecodeCursor(resp.PackedProgress)
		if err != nil {
			return status.Errorf(codes.OutOfRange, "progress: %v", err)
		}
		// A node of an older release names no origin.
		w.cursor.Cluster, w.cursor.Origin = progress.Cluster, cmp.Or(progress.Origin, w.cursor.Origin)
		for _, p := range progress.Positions {
			w.cursor.Positions.Set(p.Start, p.End, p.Value)
		}
	}
	if resp.Mark != nil {
		c := &Cursor{w.cursor.Clone()}
		if !w.yield(Event{Kind: EventMark, Version: *resp.Mark, Cursor: c}, nil) {
			return errBrokenOff
		}
		w.quietSince = time.Now()
	}
	return nil
}
