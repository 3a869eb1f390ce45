package watch

import (
	"bytes"
	"cmp"
	"container/list"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/spool"
)

const (
	// progressInterval is how often a watcher that has asked for it is told of revisions that had no events for it.
	progressInterval = 5 * time.Second
	// quietIntervals is the number of such intervals after which it is told even if there are no new revisions. That makes etcd's
	// ten minutes.
	quietIntervals = 120
	// noWatch is the id in a response that belongs to no single watch.
	noWatch = -1
	// fragmentBytes bounds a fragment of a response. As in etcd, it is the limit of a request.
	fragmentBytes = 1536 << 10
	// memoryRetry is how long a watcher waits when the node has no memory for its events.
	memoryRetry = 100 * time.Millisecond
)

// errSilent ends the streams of a node that cannot reach the keyspace.
var errSilent = errors.New("the head cannot be read")

var errTooManyWatchers = status.Error(codes.ResourceExhausted,
	"the keyspace has all the watches that this node allows for this caller: close some, connect to other nodes too, or give the node "+
		"more memory")

// watcher is one watch. It is only a range and the next revision. A watcher that is due reads its events from the feed, or from
// the change rows if it is far behind, so no events ever queue up for a slow client.
type watcher struct {
	stream *watchStream
	id     int64
	keys   rows.KeyRange
	start  int64 // as requested; 0 means after the revision at which the watcher was created

	noPut, noDelete, prevKV, fragment, progress bool

	created   int64 // the revision at which the watcher was created
	compacted int64 // the events up to this revision have no previous values
	told      int64 // the last revision that the client knows the watcher to have reached
	quiet     int   // the progress intervals since the last response
	canceled  bool

	// The feed's lock guards these fields. Unless the watcher is due, the feed has no unsent events for it.
	next  int64
	due   bool
	index int // in the feed's list

	// The feed's lock guards these fields too. A suspended watcher is due, but its stream leaves it alone.
	suspended *list.Element // in Feed.parked; nil unless the watcher waits for the search
	returned  bool          // the search has handed it back, so its stream serves it even if it is behind
	searched  rows.Position // it wants no change from the start of this revision up to here
}

// wakeLocked tells the watcher that a revision may have events for it.
func (w *watcher) wakeLocked(rev int64) {
	if !w.due {
		w.due, w.next = true, max(w.next, rev)
		w.stream.due = append(w.stream.due, w)
		ctxutil.Poke(w.stream.wake)
	}
}

func (w *watcher) wants(c *rows.Change) bool {
	return w.keys.Contains(c.Key) && (c.Live() && !w.noPut || !c.Live() && !w.noDelete)
}

// Client is the sending side of a stream of etcd's Watch RPC.
type Client interface {
	Send(*etcdpb.WatchResponse) error
	// SendMsg must accept a *spool.Message that holds a WatchResponse, and must close it sooner or later, even after an error.
	SendMsg(any) error
}

// watchStream serves the watchers of one stream on one goroutine.
type watchStream struct {
	feed   *Feed
	owner  string // see budget.OwnerOf
	client Client
	ctx    context.Context
	end    context.CancelCauseFunc
	wake   chan struct{}

	watchers map[int64]*watcher
	nextID   int64
	ticks    <-chan time.Time // nil until a watcher asks for progress notifications

	built builtEvents

	// The feed's lock guards these fields.
	due        []*watcher
	progressAt int64 // the revision that a progress request waits for; 0 if there is none
}

// builtEvents is the last events that a round of deliveries has taken from the feed. The next watcher shares them if it is alike.
type builtEvents struct {
	watcher *watcher // nil if there are none
	from    int64
	through int64
	events  []*etcdpb.Event
}

func (b *builtEvents) suits(w *watcher) bool {
	other := b.watcher
	return other != nil && b.from == w.next && !w.prevKV && other.noPut == w.noPut && other.noDelete == w.noDelete &&
		bytes.Equal(other.keys.Key, w.keys.Key) && bytes.Equal(other.keys.End, w.keys.End)
}

// Serve serves a stream until it fails or ctx ends. h is the present head. The watches go on after requests is closed.
func (f *Feed) Serve(ctx context.Context, h *rows.Head, requests <-chan *etcdpb.WatchRequest, client Client) error {
	owner := budget.OwnerOf(ctx)
	if !f.takeWatcher(owner) {
		return errTooManyWatchers
	}
	s := &watchStream{feed: f, owner: owner, client: client, wake: make(chan struct{}, 1), watchers: map[int64]*watcher{}}
	s.ctx, s.end = context.WithCancelCause(ctx)
	f.addStream(s, h)
	defer s.close()
	return s.run(requests)
}

// Limit bounds the watchers of all keyspaces of a node. A stream counts as one too.
type Limit struct {
	most int
	used atomic.Int64
}

// NewLimit returns a limit of so many watchers.
func NewLimit(most int) *Limit { return &Limit{most: most} }

// Count returns the number of watchers and streams.
func (l *Limit) Count() int64 { return l.used.Load() }

// WatcherCount returns the number of the keyspace's watchers and streams.
func (f *Feed) WatcherCount() int64 { return f.watchers.Held() }

// takeWatcher counts a watcher or a stream, unless the owner or the keyspace has its share of the node's limit.
func (f *Feed) takeWatcher(owner string) bool {
	free := int64(f.cfg.Watchers.most) - f.cfg.Watchers.used.Add(1)
	taken := f.watchers.Take(owner, free)
	if !taken {
		f.cfg.Watchers.used.Add(-1)
	}
	return taken
}

func (f *Feed) releaseWatcher(owner string) {
	f.watchers.Release(owner)
	f.cfg.Watchers.used.Add(-1)
}

func (s *watchStream) close() {
	s.end(nil)
	for _, w := range s.watchers {
		s.remove(w)
	}
	s.feed.removeStream(s)
	s.feed.releaseWatcher(s.owner)
}

func (s *watchStream) run(requests <-chan *etcdpb.WatchRequest) error {
	defer context.AfterFunc(s.feed.cfg.Open, func() { s.end(s.feed.cfg.WhyClosed()) })()
	var err error
	for err == nil {
		select {
		case req, open := <-requests:
			if open {
				err = s.handle(req)
			} else {
				requests = nil
			}
		case <-s.wake:
			err = s.deliver()
		case <-s.ticks:
			err = s.notifyProgress()
		case <-s.ctx.Done():
			err = s.ctx.Err()
		}
	}
	if err = cmp.Or(context.Cause(s.ctx), err); err == errSilent {
		return etcdpb.ErrNoLeader
	}
	return err
}

func (s *watchStream) header(rev int64) *etcdpb.ResponseHeader {
	_, term := s.feed.Position()
	return s.feed.cfg.Header(rev, term)
}

func (s *watchStream) handle(req *etcdpb.WatchRequest) error {
	switch r := req.RequestUnion.(type) {
	case *etcdpb.WatchRequest_CreateRequest:
		if r.CreateRequest != nil {
			return s.create(r.CreateRequest)
		}
	case *etcdpb.WatchRequest_CancelRequest:
		if w := s.watchers[r.CancelRequest.GetWatchId()]; w != nil {
			return s.cancel(w, &etcdpb.WatchResponse{})
		}
	case *etcdpb.WatchRequest_ProgressRequest:
		h, err := s.feed.cfg.Head(s.ctx)
		if err != nil {
			return err
		}
		f := s.feed
		f.mu.Lock()
		s.progressAt = cmp.Or(s.progressAt, h.Revision)
		f.mu.Unlock()
		return s.deliver()
	}
	return nil
}

func (s *watchStream) create(r *etcdpb.WatchCreateRequest) error {
	h, err := s.feed.cfg.Head(s.ctx)
	if err != nil {
		return err
	}
	w := &watcher{
		stream: s, id: r.WatchId, keys: rows.KeyRange{Key: r.Key, End: r.RangeEnd}, start: r.StartRevision, prevKV: r.PrevKv, fragment: r.Fragment,
		progress: r.ProgressNotify, created: h.Revision, compacted: h.Compacted, next: cmp.Or(r.StartRevision, h.Revision+1),
	}
	if len(r.Key) == 0 {
		w.keys.Key = []byte{0}
	}
	denial, err := s.feed.cfg.Denial(s.ctx, h, w.keys)
	if err != nil {
		return err
	}
	resp := &etcdpb.WatchResponse{Header: s.feed.cfg.Header(h.Revision, h.Term), WatchId: noWatch, Created: true}
	switch {
	case r.StartRevision < 0:
		resp.CancelReason = etcdpb.Text(etcdpb.ErrCompacted)
	case denial != "":
		resp.CancelReason = denial
	case !w.keys.Single() && !w.keys.ToEnd() && bytes.Compare(w.keys.Key, w.keys.End) >= 0:
		resp.CancelReason = "mvcc: watcher range is empty"
	case r.WatchId != 0 && s.watchers[r.WatchId] != nil:
		resp.CancelReason = "mvcc: duplicate watch ID provided on the WatchStream"
	case !s.feed.takeWatcher(s.owner):
		resp.CancelReason = status.Convert(errTooManyWatchers).Message()
	}
	if resp.Canceled = resp.CancelReason != ""; resp.Canceled {
		return s.client.Send(resp)
	}
	// Bounds beyond the longest key make no difference, and would only take memory.
	w.keys = rows.KeyRange{Key: shorten(w.keys.Key), End: shorten(w.keys.End)}
	for _, filter := range r.Filters {
		w.noPut = w.noPut || filter == etcdpb.WatchCreateRequest_NOPUT
		w.noDelete = w.noDelete || filter == etcdpb.WatchCreateRequest_NODELETE
	}
	if r.WatchId == 0 {
		for s.watchers[s.nextID] != nil {
			s.nextID++
		}
		w.id, s.nextID = s.nextID, s.nextID+1
	}
	if w.progress && s.ticks == nil {
		s.ticks = time.Tick(progressInterval)
	}
	resp.WatchId, s.watchers[w.id] = w.id, w
	w.next = max(w.next, h.Origin+1)
	s.feed.addWatcher(w)
	if err := s.client.Send(resp); err != nil {
		return err
	}
	if w.start != 0 && w.start < h.Compacted {
		return s.cancel(w, &etcdpb.WatchResponse{CompactRevision: h.Compacted})
	}
	return nil
}

func shorten(bound []byte) []byte {
	if len(bound) > rows.MaxKeyBytes+1 {
		return bytes.Clone(bound[:rows.MaxKeyBytes+1])
	}
	return bound
}

func (s *watchStream) remove(w *watcher) {
	w.canceled = true
	delete(s.watchers, w.id)
	s.feed.removeWatcher(w)
	s.feed.releaseWatcher(s.owner)
}

// cancel ends a watcher, and tells the client with resp.
func (s *watchStream) cancel(w *watcher, resp *etcdpb.WatchResponse) error {
	s.remove(w)
	rev, _ := s.feed.Position()
	resp.Header, resp.WatchId, resp.Canceled = s.header(max(rev, w.created)), w.id, true
	return s.client.Send(resp)
}

// deliver gives each watcher that is due one response, and answers a progress request once all watchers have reached its revision.
func (s *watchStream) deliver() error {
	f := s.feed
	f.mu.Lock()
	due, upTo := slices.DeleteFunc(s.due, func(w *watcher) bool { return w.canceled || f.suspendLocked(w) }), f.revision
	s.due = nil
	reached := upTo
	if s.progressAt != 0 {
		for _, w := range s.watchers {
			if w.suspended != nil {
				reached = min(reached, w.next-1)
			}
		}
	}
	f.mu.Unlock()
	defer func() { s.built = builtEvents{} }()
	for _, w := range due {
		through, err := s.advance(w, upTo)
		if err != nil {
			return err
		}
		reached = min(reached, through)
		f.mu.Lock()
		if w.due, w.next = false, max(w.next, through+1); w.next <= f.revision && !w.canceled {
			w.wakeLocked(w.next)
		}
		f.mu.Unlock()
	}
	// Every watcher has now got its events up to reached.
	f.mu.Lock()
	respond := s.progressAt != 0 && s.progressAt <= reached
	f.mu.Unlock()
	if !respond {
		return nil
	}
	return s.respondToProgressRequest(reached)
}

// advance sends a watcher that is due its next events up to a revision, and returns the revision that it has reached.
func (s *watchStream) advance(w *watcher, upTo int64) (through int64, err error) {
	memory := budget.ForWatch()
	memory.Owner = s.owner
	defer memory.Release()
	if w.next > upTo {
		return upTo, nil
	}
	memory.Spillable = true
	events, through, err := s.nextEvents(w, upTo, &memory)
	var spooled *spooledEvents
	if err == budget.ErrSpool {
		memory.Release()
		memory.Spillable = false
		spooled, through, err = s.spoolEvents(w, upTo, &memory)
	}
	if noDisk, ok := errors.AsType[spool.DiskError](err); ok { // the events may still fit in the keyspace's share of the memory
		memory.Release()
		events, through, err = s.nextEvents(w, upTo, &memory)
		if budget.NeverFits(err) {
			err = noDisk
		}
	}
	switch compacted, isCompacted := errors.AsType[errCompacted](err); {
	case isCompacted:
		return upTo, s.cancel(w, &etcdpb.WatchResponse{CompactRevision: compacted.compacted})
	case err == etcdpb.ErrTooManyRequests:
		memory.Release()
		ctxutil.Sleep(s.ctx, memoryRetry)
		return w.next - 1, nil
	case status.Code(err) == codes.ResourceExhausted, rows.IsDamage(err):
		return upTo, s.cancel(w, &etcdpb.WatchResponse{CancelReason: status.Convert(err).Message()})
	case err != nil || len(events) == 0 && spooled == nil:
		return through, err
	}
	w.told, w.quiet = through, 0
	if spooled != nil {
		return through, s.sendSpooled(w, through, spooled, &memory)
	}
	return through, s.sendEvents(w, through, events, true)
}

// nextEvents returns the next events of a watcher up to a revision, and the last revision that they cover.
func (s *watchStream) nextEvents(w *watcher, upTo int64, memory *budget.Reservation) (events []*etcdpb.Event, through int64, err error) {
	if s.built.suits(w) {
		return s.built.events, s.built.through, nil
	}
	changes, _, ok := s.feed.recentFrom(w.next)
	load := s.feed.cfg.Versions.LoadValues
	if ok {
		changes, through = firstRevisions(changes[:indexOf(changes, upTo+1)], upTo, w.wants)
	} else {
		changes, through, err = s.feed.readChanges(s.ctx, w, upTo, memory)
		load = s.feed.cfg.Versions.LoadShared
	}
	if err == nil {
		events, err = s.events(w, changes, load, memory)
	}
	if ok && err == nil && !w.prevKV { // other events need the memory of their watcher
		s.built = builtEvents{watcher: w, from: w.next, through: through, events: events}
	}
	return events, through, err
}

// versionBefore returns the version of a key before the revision of a change. It is not live if that may have been purged (K4).
func (s *watchStream) versionBefore(c *rows.Change) (rows.Entry, error) {
	e, err := s.feed.cfg.Versions.Seek(s.ctx, c.Key, c.At.Rev-1)
	if err != nil || !e.Live() {
		return e, err
	}
	if h, err := s.feed.cfg.Head(s.ctx); err != nil || h.Compacted >= c.At.Rev {
		return rows.Entry{}, err
	}
	return e, nil
}

// events turns changes into events. The previous value of an event is the one before its revision, and load reads it.
func (s *watchStream) events(w *watcher, changes []*rows.Change, load func(context.Context, []*rows.Entry) error,
	memory *budget.Reservation) (events []*etcdpb.Event, err error) {
	events = make([]*etcdpb.Event, len(changes))
	var previous []*rows.Entry
	var owners []*etcdpb.Event
	for i, c := range changes {
		if events[i] = (&etcdpb.Event{Kv: c.KeyValue()}); !c.Live() {
			events[i].Type = etcdpb.Event_DELETE
		}
		if !w.prevKV || c.PrevAt.Rev == 0 || c.Live() && c.Create == c.At.Rev || c.At.Rev <= w.compacted {
			continue
		}
		prev := rows.Entry{Key: c.Key, Meta: rows.Meta{At: c.PrevAt}}
		if c.PrevAt.Rev == c.At.Rev {
			if prev, err = s.versionBefore(c); err != nil {
				return nil, err
			} else if !prev.Live() {
				continue
			}
		}
		if err := memory.Take(s.feed.cfg.Memory, int(c.PrevSize)); err != nil {
			return nil, err
		}
		previous, owners = append(previous, &prev), append(owners, events[i])
	}
	if err = load(s.ctx, previous); errors.Is(err, rows.ErrVersionMissing) {
		// As in etcd, an event lacks its previous value if that was compacted.
		h, err := s.feed.cfg.Head(s.ctx)
		switch {
		case err != nil:
			return nil, err
		case h.Compacted <= w.compacted:
			return nil, rows.ErrVersionMissing
		}
		w.compacted = h.Compacted
		return s.events(w, changes, load, memory)
	}
	for i, prev := range previous {
		owners[i].PrevKv = prev.KeyValue()
	}
	return events, err
}

// eventsHeader returns the header of a response with events. The feed may be behind the revision that the creation has reported.
func (s *watchStream) eventsHeader(w *watcher, through int64) *etcdpb.ResponseHeader {
	return s.header(max(through, w.created))
}

// sendEvents sends events in one response, or in fragments if the watcher allows them. Unless last is set, further fragments follow.
func (s *watchStream) sendEvents(w *watcher, through int64, events []*etcdpb.Event, last bool) error {
	header := s.eventsHeader(w, through)
	for len(events) > 0 {
		n := len(events)
		if w.fragment {
			size := proto.Size(events[0])
			for n = 1; n < len(events); n++ {
				if size += proto.Size(events[n]) + 8; size > fragmentBytes {
					break
				}
			}
		}
		resp := &etcdpb.WatchResponse{Header: header, WatchId: w.id, Events: events[:n], Fragment: n < len(events) || !last}
		if err := s.client.Send(resp); err != nil {
			return err
		}
		events = events[n:]
	}
	return nil
}

// respondToProgressRequest tells all watchers of the stream that they have reached a revision. Like etcd, it stays silent if there
// are none, or if one of them starts later, because its client would resume at an earlier revision than it asked for.
func (s *watchStream) respondToProgressRequest(rev int64) error {
	silent := len(s.watchers) == 0
	for _, w := range s.watchers {
		if max(w.told, w.created) > rev {
			return nil // wait for a later revision
		}
		silent = silent || w.start > rev
	}
	s.feed.mu.Lock()
	s.progressAt = 0
	s.feed.mu.Unlock()
	if silent {
		return nil
	}
	return s.client.Send(&etcdpb.WatchResponse{Header: s.header(rev), WatchId: noWatch})
}

// notifyProgress sends the periodic progress notifications.
func (s *watchStream) notifyProgress() error {
	f := s.feed
	for _, w := range s.watchers {
		if w.quiet++; !w.progress || w.quiet < 2 && w.told != 0 {
			continue
		}
		f.mu.Lock()
		rev, due := f.revision, w.due
		f.mu.Unlock()
		if due || rev < max(w.start, w.created) || rev <= w.told && w.quiet <= quietIntervals {
			continue
		}
		w.told, w.quiet = rev, 1
		if err := s.client.Send(&etcdpb.WatchResponse{Header: s.header(rev), WatchId: w.id}); err != nil {
			return err
		}
	}
	return nil
}
