package watch

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// heartbeat is the longest time without a response, and the wait of a poll. markEvery is the shortest between two marks.
	heartbeat = time.Second
	markEvery = 100 * time.Millisecond
	// standbyWait is the wait of a poll without pieces. It stays open so that a restart of its node shows at once.
	standbyWait = 20 * time.Second
	// pollTimeout is what a poll may take beyond its wait.
	pollTimeout = confirmTimeout + 2*time.Second
	// retryPause lies between two rounds over the replicas of a shard, and between two calls of a node that is down.
	retryPause = 100 * time.Millisecond
	// stallAfter is how long keys may go without a replica. Then the client is sent to another node: this one may be cut off.
	stallAfter = 5 * time.Second
	// lostAfter is how long keys wait for a silent replica when another one lacks their changes.
	lostAfter = 15 * time.Second
	// pacePerPiece is what each piece adds to the pause between two polls.
	pacePerPiece = 20 * time.Microsecond
)

// nodeSet is the nodes with replicas of a shard, and zeros behind them. It is an array so that pieces can be compared.
type nodeSet [12]base.StoreID

func setOf(nodes []uint64) (set nodeSet) {
	for i, n := range nodes[:min(len(nodes), len(set))] {
		set[i] = base.StoreID(n)
	}
	return set
}

func nodesOf(d *base.Descriptor) []uint64 {
	nodes := make([]uint64, len(d.Replicas))
	for i, r := range d.Replicas {
		nodes[i] = uint64(r.Store)
	}
	return nodes
}

// piece is what a watch knows of some keys.
type piece struct {
	feed.Position
	node     base.StoreID // that is polled for them; 0: the directory is asked first
	offset   uint64
	replicas nodeSet
	served   bool    // by the last poll
	search   *search // nil: no node has failed since they were served
}

// search is the state of keys that look for a replica. A value never changes.
type search struct {
	since       time.Time
	tried, gaps []base.StoreID // in this round; in any round
	reason      string
	gapReason   string
}

// peer is a node that a watch polls, with one call at a time.
type peer struct {
	call      *call
	contacted bool // a call has ended, so the node stands by if it can
	notBefore time.Time
	need      int   // bytes for which the next poll must have room when it begins
	waiting   bool  // for that room, in place of a call
	room      *room // that the wait has brought
	backlog   backlog
}

type call struct {
	req      *pb.PollChangesRequest
	cancel   context.CancelFunc
	deadline time.Time
	narrow   bool // see start.go
}

// watcher is one watch. Its fields belong to run, but for those that ListWatches reads.
type watcher struct {
	s      *Service
	req    *pb.WatchRequest
	span   wire.Span
	origin uint32 // of the cluster
	caller Caller
	began  time.Time
	out    sender
	state  atomic.Value // string

	pieces    feed.Map[piece]
	peers     map[base.StoreID]*peer
	results   chan func() error // of calls, to be run by run
	calls     sync.WaitGroup
	lookingUp bool
	marked    time.Time // zero: no mark was sent yet
	moved     bool      // there is news for a mark
	warned    time.Time
}

func (w *watcher) run(ctx context.Context) error {
	timer := time.NewTimer(heartbeat)
	defer timer.Stop()
	defer func() {
		for _, p := range w.peers {
			p.dropRoom()
		}
	}()
	for {
		if err := w.startCalls(ctx); err != nil {
			return err
		}
		next, err := w.mark()
		if err != nil {
			return err
		}
		timer.Reset(next)
		select {
		case take := <-w.results:
			if err := take(); err != nil {
				return err
			}
		case <-timer.C:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// startCalls sees to it that every node with a replica has a poll.
func (w *watcher) startCalls(ctx context.Context) error {
	for node, p := range w.peers {
		if p.call != nil && time.Now().After(p.call.deadline.Add(w.out.blocked)) {
			if err := w.take(ctx, node, p.call, polled{err: context.DeadlineExceeded}); err != nil {
				return err
			}
		}
	}
	own := make(map[base.StoreID][]*feed.Piece[piece])
	for i := range w.pieces {
		p := &w.pieces[i]
		own[p.Value.node] = append(own[p.Value.node], p)
		for _, node := range p.Value.replicas {
			if node != 0 && own[node] == nil {
				own[node] = nil // it stands by (N4)
			}
		}
	}
	for node, pieces := range own {
		if node == 0 {
			w.lookUp(ctx, pieces)
		} else {
			w.poll(ctx, node, pieces)
		}
	}
	for _, p := range w.peers {
		p.dropRoom() // its keys have gone elsewhere during the wait
	}
	return nil
}

func (w *watcher) poll(ctx context.Context, node base.StoreID, pieces []*feed.Piece[piece]) {
	p := w.peers[node]
	if p == nil {
		p = &peer{}
		w.peers[node] = p
	}
	if p.waiting {
		return
	}
	wait := heartbeat
	if !p.contacted || slices.ContainsFunc(pieces, func(p *feed.Piece[piece]) bool { return !p.Value.served }) {
		wait = 0
	} else if len(pieces) == 0 {
		wait = standbyWait
	}
	if p.call != nil {
		if wait > 0 || p.call.req.WaitMs == 0 {
			return
		}
		p.call.cancel() // it lacks keys that have come to this node since
	}
	r := p.room
	if p.room = nil; r == nil {
		r = w.s.newRoom(ctx, w.s.forClients, w.caller.Principal)
	}
	if len(pieces) == 0 {
		r.shrink(0)
	} else if !r.fit(p.need) {
		w.awaitRoom(ctx, p, r)
		return
	} else if p.need > 0 {
		wait = 0 // idle watches hold no room
	}
	pause := max(time.Until(p.notBefore), 0)
	c := &call{
		req:      &pb.PollChangesRequest{Start: w.span.Start, End: w.span.End, WaitMs: uint32(wait.Milliseconds())},
		deadline: time.Now().Add(pause + wait + pollTimeout - w.out.blocked), // time in which the reader blocks run does not count
	}
	if few := p.backlog.narrow(pieces); few != nil {
		pieces, c.narrow = few, true
	}
	for _, p := range pieces {
		c.req.Pieces = append(c.req.Pieces, pieceAt([]byte(p.Start), []byte(p.End), p.Value.Position, p.Value.offset))
	}
	watching := ctx
	ctx, c.cancel = context.WithCancel(ctx)
	p.call, p.need = c, 0
	w.calls.Go(func() {
		if pause > 0 && !ctxutil.Sleep(ctx, pause) {
			r.release()
			return
		}
		got := w.s.pollNode(ctx, node, c.req, r)
		if !w.post(ctx, func() error {
			defer r.release()
			return w.take(watching, node, c, got)
		}) {
			r.release()
		}
	})
}

// awaitRoom gets the room that the next poll of a node needs. Marks and other polls go on meanwhile.
func (w *watcher) awaitRoom(ctx context.Context, p *peer, r *room) {
	p.waiting = true
	need := p.need
	w.calls.Go(func() {
		ok := r.wait(ctx, need, stallAfter)
		if !w.post(ctx, func() error {
			if p.waiting, p.room = false, r; !ok {
				return w.s.noMemory()
			}
			return nil
		}) {
			r.release()
		}
	})
}

func (p *peer) dropRoom() {
	if p.room != nil {
		p.room.release()
		p.room = nil
	}
}

// post reports whether run has taken f.
func (w *watcher) post(ctx context.Context, f func() error) bool {
	select {
	case w.results <- f:
		return true
	case <-ctx.Done():
		return false
	}
}

// polled is the outcome of a poll. With neither response nor error, the response was dropped for lack of memory.
type polled struct {
	resp   *pb.PollChangesResponse // without the events
	events events
	room   *room
	need   int // for the next poll
	err    error
}

// pollNode polls a node for the events that fit into r.
func (s *Service) pollNode(ctx context.Context, node base.StoreID, req *pb.PollChangesRequest, r *room) (got polled) {
	defer func() { r.shrink(got.events.held) }()
	if node == s.cfg.Node {
		p, err := s.pollHere(ctx, req, r)
		if err != nil {
			return polled{err: err}
		}
		return polled{resp: p.resp, events: p.events, room: r, need: p.need}
	}
	req.MaxBytes = uint32(r.size())
	resp := &pb.PollChangesResponse{}
	reply := &rpc.Spliced{Message: resp, Field: polledEvents}
	cc, err := s.cfg.Dial(node)
	if err == nil {
		err = cc.Invoke(ctx, pb.WatchPeerService_PollChanges_FullMethodName, req, reply)
	}
	if err != nil {
		return polled{err: err}
	}
	size := 0
	for _, part := range reply.Parts {
		size += len(part)
	}
	if !r.fit(size) { // the node is of a release that does not know max_bytes
		return polled{need: size + pollBytes}
	}
	need := int(resp.NeedBytes)
	if size > smallResponse { // probably the next is as large, and would take a call just to say so
		need = max(need, min(2*size, 2*pollBytes))
	}
	return polled{resp: resp, events: events{parts: reply.Parts, count: resp.Events, bytes: size, held: size}, room: r, need: need}
}

// take passes the outcome of a poll on.
func (w *watcher) take(ctx context.Context, node base.StoreID, c *call, got polled) error {
	p, resp, err := w.peers[node], got.resp, got.err
	if p.call != c {
		return nil
	}
	c.cancel()
	*p = peer{contacted: true, need: got.need, backlog: p.backlog}
	pieces := resp.GetPieces()
	if err != nil {
		p.notBefore = time.Now().Add(retryPause)
	} else if resp != nil && !resp.More && !c.narrow {
		p.notBefore = time.Now().Add(w.pace())
	}
	if err != nil {
		for _, asked := range c.req.Pieces {
			failed := pieceAt(asked.Start, asked.End, positionOf(asked), 0)
			failed.Outcome, failed.Reason = unavailable, status.Convert(err).Message()
			pieces = append(pieces, failed)
		}
	}
	shown, err := w.withoutKeyspaces(ctx, got.events)
	if err != nil {
		return err
	}
	slices.SortFunc(pieces, func(a, b *pb.WatchPiece) int { return slices.Compare(a.Start, b.Start) })
	if c.narrow && got.err == nil {
		p.backlog = p.backlog.afterNarrow(pieces)
	} else {
		p.backlog = afterFull(pieces, got.events)
	}
	var progress feed.Map[feed.Position]
	for _, answer := range pieces {
		start, end, moved := string(answer.Start), string(answer.End), false
		w.pieces.Update(start, end, func(old piece) piece {
			moved = moved || old.Position != positionOf(answer)
			return w.answered(old, answer)
		})
		if moved {
			progress, w.moved = progress.Add(start, end, positionOf(answer)), true
		}
	}
	if len(progress) > 0 {
		if err := w.out.sendEvents(shown, got.room, progress); err != nil {
			return err
		}
	}
	return w.giveUp()
}

// pace is the pause between two polls of a node, in which changes gather. A poll costs as much as hundreds of changes, and more
// with each shard. A change that comes alone does not wait.
func (w *watcher) pace() time.Duration {
	return min(time.Duration(w.s.open.Taken())*time.Millisecond, 25*time.Millisecond) + time.Duration(len(w.pieces))*pacePerPiece
}

// answered returns a piece after its node's answer.
func (w *watcher) answered(p piece, answer *pb.WatchPiece) piece {
	if p.served && (answer.Outcome == unavailable || answer.Outcome == gap) {
		w.s.failovers.Inc()
	}
	p.Position, p.offset, p.served = positionOf(answer), answer.Offset, answer.Outcome == served
	// A replica that is not up to date may name nodes that have none any more.
	if len(answer.Nodes) > 0 && (answer.Outcome != unavailable || p.replicas[0] == 0) {
		p.replicas = setOf(answer.Nodes)
	}
	if p.served || answer.Outcome == later && p.search == nil {
		p.search = nil
		return p
	}
	next := *cmp.Or(p.search, &search{since: time.Now()})
	p.search = &next
	switch answer.Outcome {
	case later:
		next.since = time.Now()
		return p
	case gap:
		next.gaps, next.gapReason = append(slices.Clip(next.gaps), p.node), answer.Reason
	default:
		next.reason = fmt.Sprintf("%s: %s", p.node, answer.Reason)
	}
	next.tried = append(slices.Clip(next.tried), p.node)
	p.node = w.choose(p.replicas, next.tried)
	return p
}

// choose returns a node that was not tried, this one if possible, or 0.
func (w *watcher) choose(replicas nodeSet, tried []base.StoreID) (chosen base.StoreID) {
	for _, node := range replicas {
		if !slices.Contains(tried, node) && (chosen == 0 || node == w.s.cfg.Node) {
			chosen = node
		}
	}
	return chosen
}

// giveUp ends the searches that have no hope, at the end of their rounds.
func (w *watcher) giveUp() error {
	var lost feed.Map[string]
	for i := range w.pieces {
		p := &w.pieces[i]
		s := p.Value.search
		if p.Value.node != 0 {
			continue
		}
		waited := time.Since(s.since)
		if len(s.gaps) > 0 && (waited > lostAfter || w.choose(p.Value.replicas, s.gaps) == 0) {
			lost = lost.Add(p.Start, p.End, s.gapReason)
		} else if len(s.gaps) == 0 && waited > stallAfter {
			return status.Errorf(codes.Unavailable, "no replica serves %s; see `shardctl health`: %s", rangeText(p.Start, p.End), s.reason)
		}
	}
	for _, p := range lost {
		if err := w.lose(p.Start, p.End, p.Value); err != nil {
			return err
		}
	}
	return nil
}

// lose tells the reader that changes of [start, end) are missing: by an error, or by a reset after which the rows follow.
func (w *watcher) lose(start, end, why string) error {
	w.s.lost.Inc()
	if time.Since(w.warned) > time.Minute {
		w.warned = time.Now()
		w.s.cfg.Logger.Info("a watcher missed changes and must read the rows again", "who", w.caller.Name, "why", why)
	}
	if !w.req.ResetIfLost {
		return status.Errorf(codes.OutOfRange, "changes of %s are missing: %s; start again by reading the current rows",
			rangeText(start, end), why)
	}
	w.pieces.Update(start, end, func(old piece) piece {
		return piece{node: cmp.Or(w.choose(old.replicas, nil), w.s.cfg.Node), replicas: old.replicas}
	})
	reset := feed.Event{Kind: feed.Reset, Key: []byte(start), Value: []byte(end)}
	ev := events{parts: [][]byte{reset.Append(nil)}, count: 1}
	return w.out.sendEvents(ev, nil, feed.Map[feed.Position]{{Start: start, End: end}})
}

func rangeText(start, end string) string {
	if len(end) == 1 {
		return fmt.Sprintf("[%.64q, end)", start[1:])
	}
	return fmt.Sprintf("[%.64q, %.64q)", start[1:], end[1:])
}

// lookUp asks the directory where pieces are, and begins their next round. Without an answer it tries the known replicas.
func (w *watcher) lookUp(ctx context.Context, pieces []*feed.Piece[piece]) {
	if w.lookingUp {
		return
	}
	w.lookingUp = true
	start, end := pieces[0].Start, pieces[len(pieces)-1].End
	pause := min(time.Since(pieces[0].Value.search.since), retryPause)
	w.calls.Go(func() {
		ctxutil.Sleep(ctx, pause)
		limited, cancel := context.WithTimeout(ctx, pollTimeout)
		defer cancel()
		routes, _ := w.s.cfg.Router.Shards(limited, []byte(start), []byte(end))
		w.post(ctx, func() error {
			w.lookingUp = false
			for _, r := range routes {
				w.nextRound(string(r.Desc.Start), string(r.Desc.End), setOf(nodesOf(r.Desc)))
			}
			w.nextRound(start, end, nodeSet{})
			return nil
		})
	})
}

func (w *watcher) nextRound(start, end string, replicas nodeSet) {
	w.pieces.Update(start, end, func(p piece) piece {
		if p.node == 0 {
			next := *p.search
			next.tried, p.replicas = nil, cmp.Or(replicas, p.replicas)
			p.search, p.node = &next, cmp.Or(w.choose(p.replicas, nil), w.s.cfg.Node)
		}
		return p
	})
}

// mark sends a mark or a heartbeat if one is due, and returns when to look again.
func (w *watcher) mark() (next time.Duration, err error) {
	version, state := uint64(math.MaxUint64), stateFollowing
	for i := range w.pieces {
		p := &w.pieces[i].Value
		if version = min(version, p.Mark); p.search != nil {
			state = stateSearching
		} else if !p.served && state == stateFollowing {
			state = stateStarting
		}
	}
	for _, p := range w.peers {
		// From its first mark on, a watch should survive this node.
		if !p.contacted && w.marked.IsZero() && time.Since(w.began) < heartbeat {
			state = stateStarting
		}
	}
	w.state.Store(state)
	due, mark := w.out.lastCursor.Add(heartbeat), &version
	if state != stateFollowing {
		mark = nil
	} else if w.moved {
		due = w.marked.Add(markEvery)
	}
	if wait := time.Until(due); wait > 0 {
		return wait, nil
	}
	if mark != nil {
		w.marked, w.moved = time.Now(), false
	}
	return heartbeat, w.out.sendCursor(mark)
}
