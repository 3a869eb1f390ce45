package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
)

// ErrWatchLost means that no node has the next changes of a watch. This happens if the reader was too slow or resumed too late,
// if all replicas of a shard restarted, if a restore replaced the rows, or if the cluster was recovered or rebuilt. Start a new
// watch that reads the current rows, or use ResetIfLost.
var ErrWatchLost = errors.New("the watch is lost")

// EventKind is the type of an Event.
type EventKind uint8

const (
	// EventRow is the initial value of a key. Later events report the key's changes.
	EventRow EventKind = iota + 1
	// EventPut is a write of a key.
	EventPut
	// EventDelete is a deletion or the expiry of a key. The key need not have existed.
	EventDelete
	// EventDeleteRange is a deletion of [Key, End). One deletion may come as several events, each for a part of its keys.
	EventDeleteRange
	// EventMark is a progress notification, or watermark: all initial rows have been delivered, and so have all changes up to
	// Version. Version comes from the least recently written shard; Cursor.Version gives a more exact version for each key. A
	// watch delivers one to ten marks a second.
	EventMark
	// EventReset means that changes in [Key, End) were missed. Discard these keys: their current rows follow. A watch delivers
	// it only with ResetIfLost.
	EventReset
	// EventStalled means that no node has served some of the keys for the time of WithTimeout. Err gives the reason. No changes
	// are lost so far. The watch keeps trying, and the next EventMark shows that it has recovered.
	EventStalled
)

// String returns the lower-case name.
func (k EventKind) String() string {
	if k < EventRow || k > EventStalled {
		return fmt.Sprintf("kind(%d)", uint8(k))
	}
	return [...]string{"row", "put", "delete", "delete-range", "mark", "reset", "stalled"}[k-1]
}

// Event is one event of a Watch. Events that arrive together share memory, so clone any event that you keep for long.
type Event struct {
	Kind    EventKind
	Expired bool // the row was deleted because its TTL ended
	Key     []byte
	End     []byte // exclusive end of a deleted or reset range; nil is the end of the key space
	Value   []byte
	Version uint64    // increases for each key; the changes of one batch have the same version
	Expires time.Time // zero for a row without a TTL
	Cursor  *Cursor   // set for EventMark
	Err     error     // set for EventStalled
}

// Cursor is the position of an EventMark in the changes of a Range. It is immutable, and valid on every node.
type Cursor struct{ c feed.Cursor }

// ParseCursor reads the result of Cursor.String, or fails with ErrInvalid.
func ParseCursor(text string) (*Cursor, error) {
	c, err := feed.ParseCursor(text)
	if err != nil {
		return nil, fmt.Errorf("cursor: %w: %w", err, ErrInvalid)
	}
	return &Cursor{c}, nil
}

// String encodes the cursor as text without spaces. The text contains the start keys of the range's shards.
func (c *Cursor) String() string { return c.c.String() }

// Version returns the version up to which all changes of a key were delivered before the cursor. It returns 0 for a key outside
// the cursor's range.
func (c *Cursor) Version(key []byte) uint64 {
	if p := c.c.Positions.At(base.UserKey(key)); p != nil && p.Value.Phase == feed.Following {
		return p.Value.Mark
	}
	return 0
}

// WatchOption changes where a Watch starts, or how it ends. If several options set the start, the last one applies.
type WatchOption func(*watch)

// FromNow skips the initial rows. The watch delivers every write that begins after the first EventMark.
func FromNow() WatchOption { return FromVersion(math.MaxUint64) }

// FromVersion is like FromNow, but also delivers earlier changes with a version above v. The nodes keep the changes of all keys
// for 10 seconds, within a memory limit, and those of a watched Range for longer. If a change above v may be older than that,
// the watch fails with ErrWatchLost. How old v itself is does not matter.
//
// Use FromVersion to watch a key (DB.Key) that you have just read, with v = 0 if the key was absent. With v = 0, the watch starts
// after the key's last deletion, so a key that was created and deleted again since the read counts as unchanged.
//
// After a Scan, pass the highest version of its rows. That watch is also lost if the Range may have lost a row between v and the
// last 10 seconds. Each shard has its own versions, so a later change in another shard can have a version below v. To read and
// follow a Range over several shards, use a watch with the initial rows. To resume a watch, use FromCursor.
func FromVersion(v uint64) WatchOption {
	return func(w *watch) { w.beginAt(feed.Position{Phase: feed.NeedsStart, Mark: v}) }
}

// FromCursor resumes after an EventMark of an earlier watch of the same Range. The nodes keep the changes for a minute after a
// watch ends, within the memory limit of the setting watch-history. A nil cursor starts with the initial rows.
func FromCursor(c *Cursor) WatchOption {
	return func(w *watch) {
		if w.beginAt(feed.Position{}); c != nil {
			w.cursor = c.c.Clone()
		}
	}
}

// ResetIfLost makes a watch that has missed changes deliver an EventReset and the current rows of the affected keys, instead of
// failing with ErrWatchLost.
func ResetIfLost() WatchOption { return func(w *watch) { w.reset = true } }

// Key returns the Range of one key.
func (db *DB) Key(key []byte) *Range {
	return db.newRange(bytes.Clone(key), append(bytes.Clone(key), 0))
}

// Watch delivers the current rows of the Range and then every change, exactly once and in order for each key. Events of
// different keys are not ordered, so changes of one key may arrive before the initial row of another key. The initial rows
// include every write that was acknowledged before the call. The first EventMark shows that they are complete.
//
// The watch continues across node failures, splits, merges and moves. It ends when the caller leaves the loop, or with one of
// these errors: the error of ctx, ErrWatchLost, ErrDenied, ErrClosed or ErrInvalid. Writers never wait for a watch.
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

var (
	errBrokenOff = errors.New("the caller has left the loop")
	errSilent    = errors.New("the node has stopped responding")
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
		w.preferLeader(ctx, addrs)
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
			final, err := watchError(err)
			if final {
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
	case codes.PermissionDenied, codes.Unauthenticated:
		kind, final = ErrDenied, true
	case codes.ResourceExhausted:
		kind = ErrOverloaded
	}
	return final, fmt.Errorf("%w: %s", kind, text)
}

// preferLeader moves the leader of the range's shard to the front, if the range has only one. That node knows of a change first,
// and starts a watch without asking another node.
func (w *watch) preferLeader(ctx context.Context, addrs []string) {
	ctx, cancel := context.WithTimeout(ctx, lookupHedge)
	defer cancel()
	route, err := w.r.db.router.Locate(ctx, w.r.from)
	if err != nil || bytes.Compare(w.r.to, route.Desc.End) > 0 {
		return
	}
	if i := slices.Index(addrs, w.r.db.nodes.reachedAt(route.Leader)); i > 0 {
		addrs[0], addrs[i] = addrs[i], addrs[0]
	}
}

// follow delivers what one node sends.
func (w *watch) follow(ctx context.Context, addr string, silence time.Duration) error {
	db := w.r.db
	req := &sharddv1.WatchRequest{
		Start: w.r.lo, End: w.r.hi, From: &sharddv1.WatchRequest_Cursor{Cursor: w.cursor.String()}, ResetIfLost: w.reset, Packed: true,
	}
	return db.watches.start(ctx, db.nodes, addr, silence, req).each(ctx, w.deliver)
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

func (w *watch) deliver(r *watchResponse) error {
	events := r.events
	if r.isShared {
		events = bytes.Clone(events) // they belong to the caller
	}
	if err := w.deliverEvents(events); err != nil {
		return err
	}
	for _, p := range r.progress.Positions {
		w.cursor.Cluster, w.cursor.Origin = r.progress.Cluster, r.progress.Origin
		w.cursor.Positions.Set(p.Start, p.End, p.Value)
	}
	if r.mark != nil {
		c := &Cursor{w.cursor.Clone()}
		if !w.yield(Event{Kind: EventMark, Version: *r.mark, Cursor: c}, nil) {
			return errBrokenOff
		}
		w.quietSince = time.Now()
	}
	return nil
}
