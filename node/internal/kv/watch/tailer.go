package watch

import (
	"context"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/changelog"
)

// bounds is a range as the key of a map.
type bounds struct{ start, end string }

// watchedRange is a range that clients of this node watch.
type watchedRange struct {
	bounds
	span     wire.Span
	watchers int // guarded by Service.mu

	mu      sync.Mutex         // also guards the tailers and watchers of the range
	history *changelog.History // set before the first tailer begins
	main    *tailer            // the one that the others join, or nil
	keeper  []base.StoreID     // the other nodes that have had replicas
}

// openRange returns the range of a span, which the caller must close.
func (s *Service) openRange(span wire.Span) *watchedRange {
	s.mu.Lock()
	defer s.mu.Unlock()
	b := bounds{string(span.Start), string(span.End)}
	if s.ranges[b] == nil {
		s.ranges[b] = &watchedRange{bounds: b, span: span}
	}
	s.ranges[b].watchers++
	return s.ranges[b]
}

func (s *Service) closeRangeLocked(r *watchedRange) {
	s.mu.Lock()
	defer s.mu.Unlock()
	r.watchers--
	if r.watchers > 0 {
		return
	}
	delete(s.ranges, r.bounds)
	for _, node := range r.keeper {
		s.keepLocked(node, r.bounds, false)
	}
	if r.history != nil {
		r.history.Close()
	}
}

// tailer reads a range from one replica of each shard, and puts the same responses into the queues of all its watchers.
//
// Watchers of one range begin at different positions, and read at different speeds. So each begins with a tailer of its own,
// which reads its rows and the changes that it lacks. Once that has caught up, it hands its watcher to the range's main tailer,
// and ends. The main tailer does not stop for this:
//
//	main tailer      ----- meeting ---- A ---- B ---- C --->
//	its own          ------------------------ skip
//
// The joining tailer notes the main tailer's positions, the meeting point, and collects its batches from then on. When it has
// passed the meeting point itself, its watcher takes those batches, without the changes up to skip that it has got already.
//
// A tailer reads on as soon as one watcher has been sent the last batch and one can take more, so it keeps the pace of the fastest.
// A watcher that lags by more than maxQueued loses its queue, and gets a tailer of its own again. Nobody else waits for it, and that
// tailer reads nothing until the watcher goes on.
//
// Each principal pays for a batch as long as its own watchers hold it, and the first watcher's principal pays for reading it. If one
// has no memory, its watchers and the others part, so that nobody waits for the memory of another.
type tailer struct {
	s      *Service
	r      *watchedRange
	origin uint32
	ctx    context.Context
	cancel context.CancelFunc

	watchers    []*watcher
	pieces      feed.Map[piece]
	links       map[base.StoreID]context.CancelFunc
	behind      map[base.StoreID]bool // the node's last response has left changes unread
	lookingUp   bool
	starving    atomic.Int32  // links that wait for memory
	last        *batch        // nil once it has been sent
	pausedSince time.Time     // when it began to wait for its watchers; zero: it may read
	turn        chan struct{} // closed when it may read again; nil if no link waits
	marked      time.Time
	moved       bool // there is news for a mark
	markTimer   *time.Timer
	message     message // the last one that a watcher has encoded

	joiners []*tailer
	joins   *tailer // whose joiner this one is, or nil
	meeting feed.Map[feed.Position]
	early   queue // the batches of joins since the meeting
}

// newTailerLocked gives a watcher a tailer of its own, which the caller must link.
func (w *watcher) newTailerLocked() *tailer {
	s := w.session.s
	f := &tailer{s: s, r: w.r, origin: w.origin, watchers: []*watcher{w}, moved: true}
	f.ctx, f.cancel = context.WithCancel(scanqueue.Forward(context.WithoutCancel(w.session.out.stream.Context()), w.caller.Name))
	f.links, f.behind = map[base.StoreID]context.CancelFunc{}, map[base.StoreID]bool{}
	for _, p := range w.at {
		f.pieces = f.pieces.Add(p.Start, p.End, piece{Position: p.Value, node: s.cfg.Node})
	}
	w.tailer = f
	return f
}

// linkLocked gives each node a link with its keys, and looks up the keys that have no node.
func (f *tailer) linkLocked() {
	if f.ctx.Err() != nil {
		return
	}
	own, gains := map[base.StoreID][]*pb.WatchPiece{}, map[base.StoreID]bool{}
	var since time.Time // of the first keys without a node
	for i := range f.pieces {
		p := &f.pieces[i]
		node := p.Value.node
		if node == 0 && since.IsZero() {
			since = p.Value.search.since
		}
		own[node] = append(own[node], pieceAt([]byte(p.Start), []byte(p.End), p.Value.Position, 0))
		if node != 0 && !p.Value.linked {
			gains[node], p.Value.linked = true, true
		}
	}
	for node, cancel := range f.links {
		if gains[node] || own[node] == nil {
			cancel()
			delete(f.links, node)
			delete(f.behind, node)
		}
	}
	for node := range gains {
		ctx, cancel := context.WithCancel(f.ctx)
		f.links[node] = cancel
		req := &pb.FollowChangesRequest{Start: f.r.span.Start, End: f.r.span.End, Pieces: own[node]}
		f.s.running.Go(func() { f.read(ctx, node, req) })
	}
	if lost := own[0]; lost != nil && !f.lookingUp {
		f.lookingUp = true
		f.s.running.Go(func() {
			// The pauses double, even if the rounds take no time.
			f.lookUp(string(lost[0].Start), string(lost[len(lost)-1].End), min(time.Since(since)+time.Millisecond, retryPause))
		})
	}
}

// read passes on the responses of one link, until ctx ends.
func (f *tailer) read(ctx context.Context, node base.StoreID, req *pb.FollowChangesRequest) {
	fail := func(err error) { f.locked(ctx, func() { f.takeLocked(f.failureLocked(node, err)) }) } // which ends ctx
	// The timer does not wait for next, because no context interrupts a read of a stalled disk.
	silent := time.AfterFunc(heartbeat+linkTimeout, func() { fail(context.DeadlineExceeded) })
	silent.Stop()
	next := f.s.connect(ctx, node, f.r.history, req)
	for need, pool := 0, f.s.forCatchUp; f.awaitTurn(ctx); {
		r := f.reserve(ctx, pool, need)
		if r == nil {
			return
		}
		silent.Reset(heartbeat + linkTimeout)
		p, err := next(r, need == 0) // idle links hold no memory
		silent.Stop()
		if err == nil {
			need = p.need
			if !p.resp.More {
				pool = f.s.forCurrent
			}
			f.locked(ctx, func() {
				f.behind[node] = p.resp.More
				f.takeLocked(p)
			})
		} else {
			fail(err)
		}
		r.release()
	}
}

// reserve returns a reservation for the next response. It returns nil if ctx has ended, or if it has ended the tailer for lack of memory.
func (f *tailer) reserve(ctx context.Context, pool *pool, bytes int) (r *reservation) {
	var address string
	f.locked(ctx, func() {
		address = f.watchers[0].session.out.address
		if slices.ContainsFunc(f.watchers, func(w *watcher) bool { return w.session.out.address != address }) {
			address = ""
		}
		r = f.s.newReservation(pool, f.watchers[0].caller.Principal, address)
	})
	if r == nil || r.fit(bytes) {
		return r
	}
	f.starving.Add(1) // so that nobody joins
	defer f.starving.Add(-1)
	if isOwnFault := r.principal == "" && address != "" && pool.Account(address).HoldsMost(); !isOwnFault {
		pool.addWaiters(address, 1)
		defer pool.addWaiters(address, -1)
	}
	f.locked(ctx, func() { f.keepOnlyLocked(r.principal) })
	if r.wait(ctx, bytes, stallAfter) {
		return r
	}
	f.locked(ctx, func() { f.failLocked(f.s.noMemory()) })
	return nil
}

// keepOnlyLocked gives the watchers of all other principals tailers of their own.
func (f *tailer) keepOnlyLocked(principal string) {
	f.watchers = slices.DeleteFunc(f.watchers, func(w *watcher) bool {
		isOther := w.caller.Principal != principal
		if isOther {
			w.goAloneLocked()
		}
		return isOther
	})
	if len(f.watchers) == 0 {
		f.stopLocked()
	}
}

// locked calls do with the lock, unless ctx has ended. A link that was replaced thus has no effect.
func (f *tailer) locked(ctx context.Context, do func()) {
	f.r.mu.Lock()
	defer f.r.mu.Unlock()
	if ctx.Err() == nil {
		do()
	}
}

// awaitTurn waits until the tailer may read. It returns false if ctx has ended.
func (f *tailer) awaitTurn(ctx context.Context) bool {
	f.r.mu.Lock()
	if !f.pausedSince.IsZero() && f.turn == nil {
		f.turn = make(chan struct{})
	}
	turn := f.turn
	f.r.mu.Unlock()
	return (turn == nil || ctxutil.Await(ctx, turn)) && ctx.Err() == nil
}

// offerLocked reads on if the last batch has been sent, and a watcher can take another.
func (f *tailer) offerLocked() {
	if f.last == nil && !f.pausedSince.IsZero() && slices.ContainsFunc(f.watchers, func(w *watcher) bool { return !w.isFull }) {
		f.readOnLocked()
	}
}

// readOnLocked ends the wait of the links.
func (f *tailer) readOnLocked() {
	if f.turn != nil {
		close(f.turn)
	}
	f.last, f.turn, f.pausedSince = nil, nil, time.Time{}
}

// failureLocked returns a response which says that all keys of a node are unavailable.
func (f *tailer) failureLocked(node base.StoreID, err error) *poll {
	resp := &pb.FollowChangesResponse{}
	for _, p := range f.pieces {
		if p.Value.node == node {
			failed := pieceAt([]byte(p.Start), []byte(p.End), p.Value.Position, 0)
			failed.Outcome, failed.Reason = unavailable, status.Convert(err).Message()
			resp.Pieces = append(resp.Pieces, failed)
		}
	}
	return &poll{resp: resp}
}

// takeLocked passes a response on to the watchers.
func (f *tailer) takeLocked(p *poll) {
	b, searches := &batch{response: response{events: p.events}, reservation: p.reservation}, false
	sortPieces(p.resp.Pieces)
	for _, response := range p.resp.Pieces {
		start, end, moved := string(response.Start), string(response.End), false
		f.pieces.Update(start, end, func(old piece) piece {
			moved = moved || old.Position != positionOf(response)
			return f.afterResponse(old, response)
		})
		if moved {
			b.progress, f.moved = b.progress.Add(start, end, positionOf(response)), true
		}
		searches = searches || response.Outcome == unavailable || response.Outcome == gap
		f.keepAtLocked(response.Nodes)
	}
	if !p.resp.Pushed {
		b.mark = f.markLocked()
	}
	f.publishLocked(b)
	if !searches {
		return
	}
	if err := f.giveUpLocked(); err != nil {
		f.failLocked(err)
	}
	f.linkLocked()
}

// keepAtLocked makes the nodes with replicas keep the changes of the range (N4).
func (f *tailer) keepAtLocked(nodes []uint64) {
	for _, id := range nodes {
		if node := base.StoreID(id); node != f.s.cfg.Node && !slices.Contains(f.r.keeper, node) {
			f.r.keeper = append(f.r.keeper, node)
			f.s.mu.Lock()
			f.s.keepLocked(node, f.r.bounds, true)
			f.s.mu.Unlock()
		}
	}
}

// stateLocked returns the state of WatchInfo, and the watermark of the whole range.
func (f *tailer) stateLocked() (state string, version uint64) {
	state, version = stateFollowing, math.MaxUint64
	for i := range f.pieces {
		p := &f.pieces[i].Value
		if version = min(version, p.Mark); p.search != nil {
			state = stateSearching
		} else if !p.served && state == stateFollowing {
			state = stateStarting
		}
	}
	return state, version
}

// markLocked returns the watermark if a mark is due after a confirmation. If that has come too soon, a timer publishes the mark.
func (f *tailer) markLocked() *uint64 {
	state, version := f.stateLocked()
	if state != stateFollowing {
		return nil
	}
	due := f.marked.Add(heartbeat)
	if f.moved {
		due = f.marked.Add(markEvery)
	}
	if f.markTimer != nil {
		f.markTimer.Stop()
	}
	if wait := time.Until(due); wait > 0 {
		f.markTimer = time.AfterFunc(wait, func() {
			f.locked(f.ctx, func() { f.publishLocked(&batch{response: response{mark: f.markLocked()}}) })
		})
		return nil
	}
	f.marked, f.moved = time.Now(), false
	return &version
}

// publishLocked queues a batch for the watchers and the joiners, unless it is empty.
func (f *tailer) publishLocked(b *batch) {
	if len(b.progress) == 0 && b.mark == nil {
		return
	}
	b.tailer, f.pausedSince, f.last, f.message = f, time.Now(), b, message{}
	b.mayHide = f.r.span.MeetsKeyspaceRoot() && slices.ContainsFunc(b.parts, namesKeyspace)
	b.pack(f.s.cfg.Cluster, f.origin)
	// A queue that lags may grow only by batches that the pool counts. The reservation must not change once a watcher has it.
	lags := len(f.joiners) > 0 || slices.ContainsFunc(f.watchers, func(w *watcher) bool { return w.queue.lag() > 0 })
	isCounted := !lags || b.reservation.reserve()
	fits := func(q queue) bool {
		lag := q.lag()
		return lag == 0 || isCounted && lag <= maxQueued
	}
	for _, j := range slices.Clone(f.joiners) {
		if fits(j.early) && b.lost == "" {
			j.early.push(queued{batch: b, reservation: b.reservation})
		} else {
			j.stopJoiningLocked()
		}
	}
	f.enqueueLocked(b, func(w *watcher) bool {
		isAheadOfLoss := b.lost != "" && w.skip != nil
		return fits(w.queue) && !isAheadOfLoss
	})
	for _, w := range f.watchers { // only now, so that a session finds all its watchers due, and sends the batch once
		ctxutil.Poke(w.session.wake)
	}
	if len(f.watchers) == 0 {
		f.stopLocked()
	} else if b.mark != nil {
		f.joinLocked()
	}
}

// enqueueLocked queues a batch for the watchers that accept it and have memory for it. The others get tailers of their own.
func (f *tailer) enqueueLocked(b *batch, accepts func(*watcher) bool) {
	reservations := copies{of: b.reservation}
	defer reservations.release()
	f.watchers = slices.DeleteFunc(f.watchers, func(w *watcher) bool {
		r, isPaid := reservations.get(w.caller.Principal)
		if isFree := b.held <= smallResponse && w.queue.lag() == 0; (isPaid || isFree) && accepts(w) {
			w.enqueueLocked(b, r)
			return false
		}
		w.goAloneLocked()
		return true
	})
}

func (f *tailer) positionsLocked() (at feed.Map[feed.Position]) {
	for i := range f.pieces {
		at = at.Add(f.pieces[i].Start, f.pieces[i].End, f.pieces[i].Value.Position)
	}
	return at
}

// hasPassedLocked reports whether the tailer has all that a reader at some positions has.
func (f *tailer) hasPassedLocked(positions feed.Map[feed.Position]) bool {
	for _, p := range positions {
		for _, own := range f.pieces.Within(p.Start, p.End) {
			if own.Value.Timestamp < p.Value.Timestamp || own.Value.Mark < p.Value.Mark {
				return false
			}
		}
	}
	return true
}

// lagsLocked reports whether the tailer has changes left to read, or waits for blocked watchers. Its marks do not show that.
func (f *tailer) lagsLocked() bool {
	isBlocked := !f.pausedSince.IsZero() && time.Since(f.pausedSince) > markEvery
	return isBlocked || slices.Contains(slices.Collect(maps.Values(f.behind)), true)
}

// wouldDelayLocked reports whether the watchers of another tailer would get their changes later from this one.
func (f *tailer) wouldDelayLocked(other *tailer) bool {
	state, _ := f.stateLocked()
	return state != stateFollowing || f.starving.Load() > 0 || time.Since(f.marked) >= 2*heartbeat || f.lagsLocked() && !other.lagsLocked()
}

// joinLocked takes the next step towards one tailer for the range (N9). It is called after a mark, when all keys have a position.
func (f *tailer) joinLocked() {
	isAhead := false
	for _, w := range f.watchers {
		if w.skip != nil && f.hasPassedLocked(w.skip) {
			w.skip = nil
		}
		isAhead = isAhead || w.skip != nil
	}
	main := f.r.main
	if main == f || main == nil || main.origin != f.origin || main.wouldDelayLocked(f) {
		f.stopJoiningLocked()
		f.r.main = f
		return
	}
	if f.joins != main {
		f.stopJoiningLocked()
		f.joins, f.meeting, main.joiners = main, main.positionsLocked(), append(main.joiners, f)
	}
	if isAhead || !f.hasPassedLocked(f.meeting) {
		return
	}
	skip := f.positionsLocked()
	for _, w := range f.watchers {
		w.tailer, w.skip = main, skip
	}
	for _, q := range f.early {
		f.enqueueLocked(q.batch, func(*watcher) bool { return true })
	}
	for _, w := range f.watchers {
		ctxutil.Poke(w.session.wake)
	}
	main.watchers, f.watchers = append(main.watchers, f.watchers...), nil
	main.readOnLocked() // its other watchers may all be slow
	f.stopLocked()
}

func (f *tailer) stopJoiningLocked() {
	if f.joins != nil {
		f.joins.joiners = slices.DeleteFunc(f.joins.joiners, func(j *tailer) bool { return j == f })
		f.joins, f.meeting = nil, nil
		f.early.clear()
	}
}

// failLocked ends all watchers with an error, once they have been sent their queues.
func (f *tailer) failLocked(err error) {
	for _, w := range f.watchers {
		w.failLocked(err)
	}
	f.watchers = nil
	f.stopLocked()
}

func (f *tailer) stopLocked() {
	f.cancel()
	f.stopJoiningLocked()
	for len(f.joiners) > 0 {
		f.joiners[0].stopJoiningLocked()
	}
	if f.r.main == f {
		f.r.main = nil
	}
}
