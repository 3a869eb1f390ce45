package watch

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/rpc"
)

// session is a stream with watches. One goroutine sends the queues of the watchers that are due, and those that become due during
// a send form the next message.
type session struct {
	s    *Service
	out  outlet
	wake chan struct{}

	mu  sync.Mutex
	due []*watcher
}

func (s *Service) newSession(stream grpc.ServerStream, allowed func() error) *session {
	return &session{s: s, out: outlet{stream: stream, allowed: allowed}, wake: make(chan struct{}, 1)}
}

func (ss *session) markDue(w *watcher) {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	if !w.isDue {
		w.isDue, ss.due = true, append(ss.due, w)
	}
}

func (ss *session) takeDue() (due []*watcher) {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	due, ss.due = ss.due, nil
	for _, w := range due {
		w.isDue = false
	}
	return due
}

// Watch serves a call of WatchService.Watch.
func (s *Service) Watch(req *pb.WatchRequest, stream grpc.ServerStreamingServer[pb.WatchResponse], caller Caller) error {
	ss := s.newSession(stream, caller.Allowed)
	return s.runStream(&ss.out, func(ctx context.Context, end context.CancelCauseFunc) {
		w, err := ss.open(ctx, 0, req, caller, func() {})
		if err == nil {
			err = ss.serveOne(ctx, w)
			w.close()
		}
		end(err)
	})
}

// serveOne sends the responses of a stream's only watch, and returns what the reader has to hear at its end.
func (ss *session) serveOne(ctx context.Context, w *watcher) error {
	const silence = heartbeat + markEvery // a mark normally comes first
	quiet := time.NewTimer(silence)
	var taken queue
	defer taken.clear()
	for {
		select {
		case <-ss.wake:
		case <-quiet.C:
			if err := ss.sendCursor(w, nil); err != nil {
				return err
			}
			quiet.Reset(silence)
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		// gRPC has the flow control. A cursor must be that of its own response, so they are taken one by one.
		for more := true; more; taken.clear() {
			w.credit = 1
			end := w.take(&taken)
			if more = len(taken) > 0; more {
				if err := ss.sendOne(w, taken[0]); err != nil {
					return err
				}
				if taken[0].own.mark != nil {
					quiet.Reset(silence)
				}
			}
			if end != nil {
				_ = ss.sendCursor(w, nil) // so that nothing is repeated
				return end
			}
		}
	}
}

func (ss *session) sendOne(w *watcher, item queued) (err error) {
	if item.reservation.isReserved() {
		ss.out.holds.Store(item.reservation.pool)
		defer ss.out.holds.Store(nil)
	}
	if r := item.own; w.req.Packed {
		resp := &pb.WatchResponse{PackedProgress: r.packed, Mark: r.mark}
		err = ss.out.sendHeld(func(gone func()) any {
			return &rpc.Spliced{Message: resp, Field: packedEvents, Parts: r.parts, Gone: gone}
		}, item.reservation)
	} else if shared := w.sharedMessage(item); shared != nil {
		err = ss.out.send(shared)
	} else if err = ss.out.sendPublic(r.parts, item.reservation, w.cursorForEvents(r)); err == nil && r.mark != nil {
		err = ss.sendCursor(w, r.mark)
	}
	item.batch.markSent()
	return err
}

// sendCursor tells the reader where it stands. mark may be nil.
func (ss *session) sendCursor(w *watcher, mark *uint64) error {
	resp := &pb.WatchResponse{Mark: mark}
	if !w.req.Packed {
		if resp.Cursor = w.cursor(); resp.Cursor == "" {
			return nil
		}
	}
	return ss.out.send(resp)
}

// Admit authorizes a watch, which counts against its caller's quota until done is called.
type Admit func(*pb.WatchRequest) (who Caller, done func(), err error)

// sharedSession is a session of the Go client. Each watch has a credit, so that a slow one does not hold up the others.
type sharedSession struct {
	*session
	admit    Admit
	watchers map[uint64]*watcher

	// The message that is being built.
	resp   *pb.WatchesResponse
	places map[*response]int // in resp.Deliveries
	parts  [][]byte
	cost   int
	taken  queue // one for each delivery
}

// Watches serves a call of SharedWatchService.Watches.
func (s *Service) Watches(stream pb.SharedWatchService_WatchesServer, admit Admit) error {
	ss := &sharedSession{session: s.newSession(stream, nil), admit: admit, watchers: map[uint64]*watcher{}}
	ss.resp, ss.places = &pb.WatchesResponse{}, map[*response]int{}
	return s.runStream(&ss.out, func(ctx context.Context, end context.CancelCauseFunc) {
		requests := make(chan *pb.WatchesRequest)
		s.running.Go(func() {
			for {
				req, err := stream.Recv()
				if err != nil {
					end(err)
					return
				}
				select {
				case requests <- req:
				case <-ctx.Done():
				}
			}
		})
		end(ss.serve(ctx, requests))
		ss.taken.clear()
		for _, w := range ss.watchers {
			w.close()
		}
	})
}

func (ss *sharedSession) serve(ctx context.Context, requests <-chan *pb.WatchesRequest) (err error) {
	ticks := time.Tick(heartbeat)
	for err == nil {
		select {
		case req := <-requests:
			for i := 0; i < len(req.Commands) && err == nil; i++ {
				err = ss.obey(ctx, req.Commands[i])
			}
		case <-ss.wake:
			err = ss.deliverDue()
		case <-ticks:
			for _, w := range ss.watchers {
				if since := w.starved.Load(); since != nil && time.Since(*since) >= sendTimeout {
					ss.end(w.id, errTooSlow)
				} else if since != nil && time.Since(*since) >= markEvery {
					w.giveMemoryBack()
				}
			}
			err = ss.flush()
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
		if err == nil && len(ss.resp.Deliveries) > 0 {
			err = ss.flush()
		}
	}
	return err
}

func (ss *sharedSession) obey(ctx context.Context, c *pb.WatchCommand) error {
	w := ss.watchers[c.Id]
	switch {
	case c.Start != nil && w != nil:
		return status.Errorf(codes.InvalidArgument, "the stream has a watch with the id %d already", c.Id)
	case c.Start != nil:
		caller, done, err := ss.admit(c.Start)
		if err != nil {
			return ss.refuse(c.Id, err)
		}
		if w, err = ss.open(ctx, c.Id, c.Start, caller, done); err != nil {
			done()
			ss.end(c.Id, err)
			return nil
		}
		ss.watchers[c.Id], w.credit = w, int(c.Credit)
	case w == nil: // it has ended meanwhile
	case c.Cancel:
		ss.close(w)
	default:
		w.credit += int(c.Credit)
		if c.Credit > 0 && w.starved.Swap(nil) != nil {
			w.wake()
		}
	}
	return nil
}

func (ss *sharedSession) close(w *watcher) {
	delete(ss.watchers, w.id)
	w.close()
}

// end closes a watch if it is open, and tells the client why.
func (ss *sharedSession) end(id uint64, why error) {
	if w := ss.watchers[id]; w != nil {
		ss.close(w)
	}
	st := status.Convert(why)
	ss.resp.Deliveries = append(ss.resp.Deliveries, &pb.WatchDelivery{Ids: []uint64{id}, Code: uint32(st.Code()), Message: st.Message()})
}

// refuse ends a watch that its caller may not have. If the credentials of the stream have expired, it ends the stream, because only
// a new one can bring newer credentials.
func (ss *sharedSession) refuse(id uint64, why error) error {
	if status.Code(why) == codes.Unavailable {
		return why
	}
	ss.end(id, why)
	return nil
}

func (ss *sharedSession) deliverDue() error {
	var own queue
	for _, w := range ss.takeDue() {
		if ss.watchers[w.id] != w {
			continue
		}
		if err := w.caller.Allowed(); err != nil {
			if err := ss.refuse(w.id, err); err != nil {
				return err
			}
			continue
		}
		end := w.take(&own)
		if w.credit <= 0 && w.starved.Load() == nil {
			w.starved.Store(new(time.Now()))
		}
		err := ss.deliver(w, own)
		own.clear()
		if err != nil {
			return err
		}
		if end != nil {
			ss.end(w.id, end)
		}
	}
	return nil
}

// deliver adds a watcher's responses to the message. It only adds the id to a response that is there already, if that keeps the order.
func (ss *sharedSession) deliver(w *watcher, responses queue) error {
	last := -1
	for _, item := range responses {
		r := item.own
		if place, ok := ss.places[r]; ok && place > last {
			d := ss.resp.Deliveries[place]
			d.Ids, last = append(d.Ids, w.id), place
			continue
		}
		if ss.cost > 0 && ss.cost+r.cost() > pollBytes {
			if err := ss.flush(); err != nil {
				return err
			}
		}
		last = len(ss.resp.Deliveries)
		ss.resp.Deliveries = append(ss.resp.Deliveries, &pb.WatchDelivery{
			Ids: []uint64{w.id}, EventBytes: uint32(r.bytes), PackedProgress: r.packed, Mark: r.mark, Cost: uint32(r.cost()),
		})
		ss.places[r], ss.parts, ss.cost = last, append(ss.parts, r.parts...), ss.cost+r.cost()
		ss.taken.push(item)
	}
	return nil
}

// flush sends the message, even if it is empty.
func (ss *sharedSession) flush() error {
	reservations := make([]*reservation, len(ss.taken))
	for i, item := range ss.taken {
		reservations[i] = item.reservation
	}
	err := ss.out.sendHeld(func(gone func()) any {
		return &rpc.Spliced{Message: ss.resp, Field: sharedEvents, Parts: ss.parts, Gone: gone}
	}, reservations...)
	for _, item := range ss.taken {
		item.batch.markSent()
	}
	ss.taken.clear()
	clear(ss.places)
	ss.resp, ss.parts, ss.cost = &pb.WatchesResponse{}, nil, 0
	return err
}
