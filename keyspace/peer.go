package keyspace

import (
	"context"
	"runtime"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/sequencer"
)

// Sequence implements KeyspacePeerService: it passes the calls of another node to the local sequencers. It never waits for a
// keyspace, because the stream also carries the calls of other keyspaces.
func (s *Service) Sequence(stream pb.KeyspacePeerService_SequenceServer) error {
	if err := stream.Send(&pb.SequenceResponse{}); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(stream.Context())
	out := &outbox{wake: make(chan struct{}, 1)}
	var sender sync.WaitGroup
	defer out.close()
	defer sender.Wait()
	defer cancel()
	sender.Go(func() {
		for ctx.Err() == nil {
			if frame := out.nextFrame(); len(frame.Replies) == 0 {
				awaitMore(ctx, out.wake)
			} else if stream.Send(frame) != nil {
				return // Recv returns the reason
			}
		}
	})
	for {
		frame, err := stream.Recv()
		if err != nil {
			return err
		}
		for _, call := range frame.Calls {
			s.serveCall(ctx, call, out)
		}
	}
}

// awaitMore waits for a wake-up. It then yields once, so that the goroutines that are ready can add to the same frame.
func awaitMore(ctx context.Context, wake <-chan struct{}) {
	select {
	case <-wake:
		runtime.Gosched()
	case <-ctx.Done():
	}
}

func (s *Service) serveCall(ctx context.Context, call *pb.SequencerCall, out *outbox) {
	id := call.Id
	r := &sequencer.Request{
		Kind: call.Kind, Caller: call.Caller, Owner: call.Owner, Size: len(call.Request), Timeout: time.Duration(call.TimeoutMs) * time.Millisecond,
		Memory: budget.Reservation{Owner: call.Owner}, Done: func(r *sequencer.Request) { out.add(id, r) },
	}
	if r.Message, _ = messagesOf(call.Kind); r.Message == nil || proto.Unmarshal(call.Request, r.Message) != nil {
		r.Finish(nil, status.Errorf(codes.Unimplemented, "%s cannot decode a request of %s", s.cfg.Node, call.Kind))
		return
	}
	k := s.lookUp(call.Keyspace)
	if k == nil || k.birth != call.Birth {
		// Open the keyspace, or notice that it was replaced, and let the caller try again.
		reopen := func() {
			_, _ = s.Status(ctx, call.Keyspace) // the caller reads the head too, and reports any error
			r.Finish(nil, errNotSequencer)
		}
		if !s.tasks.start(reopen) {
			r.Finish(nil, errNotSequencer)
		}
		return
	}
	if err := k.reserveCall(&r.Memory, call.Kind, r.Size+budget.ItemOverhead); err != nil {
		r.Finish(nil, err)
		return
	}
	k.writes.Submit(r)
}

// outbox holds the finished requests whose replies have not been sent. They keep their memory reserved until then.
type outbox struct {
	wake chan struct{}

	mu     sync.Mutex
	closed bool
	queue  callQueue[finishedCall]
}

type finishedCall struct {
	id uint64
	*sequencer.Request
}

func (o *outbox) add(id uint64, r *sequencer.Request) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.closed {
		r.Memory.Release()
		return
	}
	o.queue.push(r.Kind, r.Owner, finishedCall{id, r})
	ctxutil.Poke(o.wake)
}

func (o *outbox) pop() (c finishedCall, ok bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.queue.pop()
}

func (o *outbox) nextFrame() *pb.SequenceResponse {
	frame := &pb.SequenceResponse{}
	for size := 0; size < frameBytes; {
		c, ok := o.pop()
		if !ok {
			break
		}
		reply := c.reply()
		c.Memory.Release()
		frame.Replies, size = append(frame.Replies, reply), size+len(reply.Response)+len(reply.Message)+16
	}
	return frame
}

func (c finishedCall) reply() *pb.SequencerReply {
	reply, err := &pb.SequencerReply{Id: c.id}, c.Err
	if err == nil {
		reply.Response, err = rpc.Marshal(c.Response)
	}
	if reply.NotSequencer = err == errNotSequencer; err != nil && !reply.NotSequencer {
		s := status.Convert(toStatus(context.Background(), err))
		reply.Code, reply.Message = uint32(s.Code()), s.Message()
	}
	return reply
}

func (o *outbox) close() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, c := range o.queue.drain() {
		c.Memory.Release()
	}
	o.closed = true
}
