package watch

import (
	"context"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/shard/changelog"
)

const (
	// maxQueued is the cost by which a watcher may lag behind the fastest watcher of its tailer.
	maxQueued = 2 * pollBytes
	// responseOverhead is about the memory of a response beside its events and positions.
	responseOverhead = 512
)

// response is what a watcher is sent at once. It is immutable, so all watchers that lack the same share it.
type response struct {
	events
	progress feed.Map[feed.Position] // the positions that the response changes
	packed   []byte                  // progress as a cursor
	mark     *uint64                 // may be nil
}

func (r *response) pack(cluster base.ClusterID, origin uint32) {
	if len(r.progress) > 0 {
		r.packed = feed.Cursor{Cluster: cluster, Origin: origin, Positions: r.progress}.Encode()
	}
}

func (r *response) cost() int { return r.bytes + len(r.packed) + responseOverhead }

// after returns the response for a watcher that has everything up to some positions.
func (r *response) after(skip feed.Map[feed.Position]) *response {
	own := &response{progress: slices.Clone(r.progress)}
	for _, part := range r.parts {
		var kept []byte
		eachNew(&changelog.Chunk{Events: part}, skip, func(e *feed.Event) { kept, own.count = e.Append(kept), own.count+1 })
		if string(kept) == string(part) {
			kept = part
		}
		if len(kept) > 0 {
			own.parts, own.bytes = append(own.parts, kept), own.bytes+len(kept)
		}
	}
	version := uint64(math.MaxUint64)
	for _, p := range skip {
		version = min(version, p.Value.Mark)
		own.progress.Update(p.Start, p.End, func(at feed.Position) feed.Position {
			at.Timestamp, at.Mark, at.Epoch = max(at.Timestamp, p.Value.Timestamp), max(at.Mark, p.Value.Mark), max(at.Epoch, p.Value.Epoch)
			return at
		})
	}
	if r.mark != nil {
		own.mark = new(max(*r.mark, version))
	}
	return own
}

// batch is a response as its tailer has published it.
type batch struct {
	response
	reservation *reservation // of the principal that has paid for reading it
	tailer      *tailer
	mayHide     bool   // a row guard may hide some of its events
	lost        string // why the response is a reset; "" if it is not
	sent        bool   // to some watcher; guarded by watchedRange.mu
}

// markSent lets the tailer read on.
func (b *batch) markSent() {
	f := b.tailer
	f.r.mu.Lock()
	defer f.r.mu.Unlock()
	if b.sent = true; f.last == b {
		f.last = nil
		f.offerLocked()
	}
}

// queued is a batch, and what one watcher gets of it.
type queued struct {
	batch       *batch
	reservation *reservation // of the watcher's principal; the item is one of its users
	own         *response
	unfiltered  bool // it has yet to pass the watcher's row guard
}

type queue []queued

func (q *queue) push(item queued) {
	item.reservation.share()
	*q = append(*q, item)
}

func (q *queue) clear() {
	for _, item := range *q {
		item.reservation.release()
	}
	clear(*q)
	*q = (*q)[:0]
}

// lag returns the cost of the batches that another watcher has been sent.
func (q queue) lag() (cost int) {
	for _, item := range q {
		if item.batch.sent {
			cost += item.batch.cost()
		}
	}
	return cost
}

// watcher is one watch.
type watcher struct {
	session *session
	id      uint64
	req     *pb.WatchRequest
	caller  Caller
	done    func() // ends its admission
	r       *watchedRange
	began   time.Time
	events  atomic.Uint64
	starved atomic.Pointer[time.Time] // since when a shared session has had no credit for it; nil: it has some

	credit int  // owned by the session
	isDue  bool // guarded by session.mu

	// watchedRange.mu guards these fields.
	tailer      *tailer // nil before it has begun, and after it has failed
	origin      uint32
	at          feed.Map[feed.Position] // behind the responses that the session has taken
	hasCursor   bool                    // at is a position in this cluster (N6)
	skip        feed.Map[feed.Position] // see tailer; nil once that has passed it
	queue       queue
	isFull      bool  // the session has not asked for another response yet
	isFiltering bool  // see filterLocked
	err         error // ends the watch after its queue
	closed      bool
	warned      time.Time
}

// open starts a watch, or fails with a status. Unless it fails, the session must close the watcher.
func (ss *session) open(ctx context.Context, id uint64, req *pb.WatchRequest, caller Caller, done func()) (*watcher, error) {
	s := ss.s
	span, cursor, err := s.startOf(req)
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	if err := s.takeSlot(caller); err != nil {
		return nil, err
	}
	w := &watcher{session: ss, id: id, req: req, caller: caller, done: done, r: s.openRange(span), began: time.Now()}
	s.watches.Store(w, nil)
	s.running.Go(func() { w.begin(ctx, cursor) })
	return w, nil
}

// begin gives the watcher its first tailer. The checks before that may need other nodes.
func (w *watcher) begin(ctx context.Context, cursor feed.Cursor) {
	s, r := w.session.s, w.r
	b, err := s.checkOrigin(ctx, r.span, cursor)
	at := cursor.Positions
	if b.lost != nil {
		at = feed.Map[feed.Position]{{Start: r.start, End: r.end}}
	}
	if err == nil {
		err = w.skipKeyspaces(ctx, &at)
	}
	// OpenHistory waits for apply, which may wait for a stalled disk. The heartbeats of the stream would keep the client here.
	stalled := time.AfterFunc(linkTimeout, func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		w.failLocked(status.Errorf(codes.Unavailable, "%s is too slow to start a watch; see `shardctl health`", s.cfg.Node))
	})
	history := s.cfg.Store.OpenHistory(r.span)
	if !stalled.Stop() {
		history.Close()
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.history == nil && !w.closed {
		r.history = history
	} else {
		history.Close()
	}
	if w.closed || err != nil {
		w.failLocked(err)
		return
	}
	w.origin, w.at, w.hasCursor = b.origin, at, b.lost == nil
	f := w.newTailerLocked()
	if b.lost != nil {
		f.publishLocked(resetOf(r.start, r.end, b.lost.Error()))
	}
	f.linkLocked()
}

func (w *watcher) close() {
	s := w.session.s
	w.r.mu.Lock()
	w.leaveLocked()
	w.closed = true
	s.closeRangeLocked(w.r)
	w.r.mu.Unlock()
	s.watches.Delete(w)
	s.open.Release(w.caller.Principal)
	w.done()
}

// leaveLocked drops the queue, and removes the watcher from its tailer. That ends with its last watcher.
func (w *watcher) leaveLocked() {
	if f := w.tailer; f != nil {
		f.watchers = slices.DeleteFunc(f.watchers, func(other *watcher) bool { return other == w })
		if len(f.watchers) == 0 {
			f.stopLocked()
		}
	}
	w.queue.clear()
	w.tailer = nil
}

// goAloneLocked drops the queue, and has a new tailer read it again once the session asks for more. The caller must remove the
// watcher from the old one.
func (w *watcher) goAloneLocked() {
	w.queue.clear()
	w.skip, w.isFull = nil, true
	f := w.newTailerLocked()
	f.pausedSince = time.Now()
	f.linkLocked()
	w.wake()
}

// giveMemoryBack drops a queue that takes memory from a pool.
func (w *watcher) giveMemoryBack() {
	w.r.mu.Lock()
	defer w.r.mu.Unlock()
	if w.tailer != nil && w.hasCursor && slices.ContainsFunc(w.queue, func(item queued) bool { return item.reservation.isReserved() }) {
		w.leaveLocked()
		w.goAloneLocked()
	}
}

// enqueueLocked adds a batch to the queue. The caller must wake the session.
func (w *watcher) enqueueLocked(b *batch, r *reservation) {
	own := &b.response
	if w.skip != nil {
		own = b.after(w.skip)
		own.pack(w.session.s.cfg.Cluster, w.origin)
	}
	w.queue.push(queued{b, r, own, b.mayHide && w.caller.RowGuard != nil})
	w.session.markDue(w)
}

func (w *watcher) failLocked(err error) {
	w.tailer, w.err = nil, err
	w.wake()
}

// wake has the session look at the watcher.
func (w *watcher) wake() {
	w.session.markDue(w)
	ctxutil.Poke(w.session.wake)
}

// take moves the responses that the credit allows from the queue to out. The error ends the watch after them.
func (w *watcher) take(out *queue) (err error) {
	w.r.mu.Lock()
	defer w.r.mu.Unlock()
	n := 0
	for ; n < len(w.queue) && w.credit > 0; n++ {
		item := w.queue[n]
		if item.unfiltered {
			if !w.isFiltering {
				w.filterLocked(item)
			}
			break
		}
		if item.batch.lost != "" {
			if err = w.loseLocked(item.batch.lost); err != nil {
				break
			}
		}
		for _, p := range item.own.progress {
			w.at.Set(p.Start, p.End, p.Value)
		}
		w.credit, w.hasCursor = w.credit-item.own.cost(), true
		w.events.Add(uint64(item.own.count))
		w.session.s.events.Add(float64(item.own.count))
	}
	*out = append(*out, w.queue[:n]...)
	w.queue = slices.Delete(w.queue, 0, n)
	w.isFull = w.credit <= 0
	if !w.isFull && w.tailer != nil {
		w.tailer.offerLocked()
	}
	if len(w.queue) == 0 {
		return w.err
	}
	return err
}

// loseLocked reports that the watcher has missed changes. It returns an error unless the watcher accepts a reset.
func (w *watcher) loseLocked(why string) error {
	s := w.session.s
	s.lost.Inc()
	if time.Since(w.warned) > time.Minute {
		w.warned = time.Now()
		s.cfg.Logger.Info("a watcher missed changes and must read the rows again", "who", w.caller.Name, "why", why)
	}
	if w.req.ResetIfLost {
		return nil
	}
	return status.Errorf(codes.OutOfRange, "%s; start again by reading the current rows", why)
}

// cursor returns the positions behind the responses that the session has taken, or "" if there are none yet.
func (w *watcher) cursor() string {
	w.r.mu.Lock()
	defer w.r.mu.Unlock()
	return w.cursorLocked()
}

func (w *watcher) cursorLocked() string {
	if !w.hasCursor {
		return ""
	}
	return feed.Cursor{Cluster: w.session.s.cfg.Cluster, Origin: w.origin, Positions: w.at}.String()
}

// cursorForEvents returns the cursor that goes with the events of a response, or "". A reader that must not see an event twice holds
// it back until the next cursor, and should not have to wait for a mark. But a cursor over very many shards would dwarf the events.
func (w *watcher) cursorForEvents(r *response) string {
	w.r.mu.Lock()
	isSmall := len(w.at) <= publicEvents
	w.r.mu.Unlock()
	if r.count == 0 || r.mark != nil || !isSmall {
		return ""
	}
	return w.cursor()
}

func (w *watcher) info() *pb.WatchInfo {
	info := &pb.WatchInfo{Owner: w.caller.Name, Start: w.req.Start, End: w.req.End, State: stateStarting}
	info.AgeMs, info.Events = uint64(time.Since(w.began).Milliseconds()), w.events.Load()
	w.r.mu.Lock()
	defer w.r.mu.Unlock()
	if w.session.out.isBlocked() || w.starved.Load() != nil {
		info.State = stateBlocked
	} else if w.tailer != nil {
		info.State, _ = w.tailer.stateLocked()
	}
	return info
}
