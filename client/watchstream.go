package client

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/rpc"
)

const (
	// watchCredit is about how many bytes a node may send for a watch that its caller has not read yet.
	watchCredit = 1 << 20
	// sharedEvents is the number of that field in WatchesResponse.
	sharedEvents = 1
)

// watchStreams has the streams that the watches of a client share. The zero value has none.
type watchStreams struct {
	mu   sync.Mutex // also guards the streams and their inboxes
	open map[watchStreamKey]*watchStream
}

type watchStreamKey struct {
	addr  string
	isLow bool // the priority belongs to a stream
}

// watchStream carries all watches at one node. One goroutine sends their commands. Another puts the responses into their inboxes,
// and never waits for a watch, because the node keeps to each one's credit.
type watchStream struct {
	all      *watchStreams
	key      watchStreamKey
	inboxes  map[uint64]*inbox
	lastID   uint64
	commands []*sharddv1.WatchCommand
	wake     chan struct{}
}

// inbox is the responses of one watch.
type inbox struct {
	stream    *watchStream
	id        uint64
	responses []*watchResponse
	err       error // follows them
	wake      chan struct{}
}

// watchResponse is a decoded response, which several watches may share.
type watchResponse struct {
	events   []byte
	progress feed.Cursor
	mark     *uint64
	cost     uint32
	isShared bool
}

func decodeWatchResponse(events, progress []byte, mark *uint64) (r *watchResponse, err error) {
	r = &watchResponse{events: events, mark: mark}
	if len(progress) > 0 {
		if r.progress, err = feed.DecodeCursor(progress); err != nil {
			return nil, status.Errorf(codes.OutOfRange, "progress: %v", err)
		}
	}
	return r, nil
}

// start starts a watch on the stream to a node. A new stream fails if the node sends nothing for the time of silence.
func (all *watchStreams) start(ctx context.Context, n *nodes, addr string, silence time.Duration, req *sharddv1.WatchRequest) *inbox {
	md, _ := metadata.FromOutgoingContext(ctx)
	key := watchStreamKey{addr, slices.Contains(md[rpc.PriorityKey], "low")}
	all.mu.Lock()
	defer all.mu.Unlock()
	s := all.open[key]
	if s == nil {
		s = &watchStream{all: all, key: key, inboxes: map[uint64]*inbox{}, wake: make(chan struct{}, 1)}
		if all.open == nil {
			all.open = map[watchStreamKey]*watchStream{}
		}
		all.open[key] = s
		go func() { s.fail(s.run(n, silence)) }() // it ends with its connection at the latest
	}
	s.lastID++
	in := &inbox{stream: s, id: s.lastID, wake: make(chan struct{}, 1)}
	s.inboxes[in.id] = in
	s.commandLocked(&sharddv1.WatchCommand{Id: in.id, Start: req, Credit: watchCredit})
	return in
}

func (s *watchStream) commandLocked(c *sharddv1.WatchCommand) {
	s.commands = append(s.commands, c)
	ctxutil.Poke(s.wake)
}

// run serves the stream until it fails, or has no watch left at a heartbeat.
func (s *watchStream) run(n *nodes, silence time.Duration) error {
	cc, err := n.conn(s.key.addr)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(context.Background())
	var sender sync.WaitGroup
	defer sender.Wait()
	defer cancel(nil)
	if s.key.isLow {
		ctx = metadata.AppendToOutgoingContext(ctx, rpc.PriorityKey, "low")
	}
	silent := time.AfterFunc(silence, func() { cancel(errSilent) })
	defer silent.Stop()
	stream, err := sharddv1.NewSharedWatchServiceClient(n.caller.To(cc, 0)).Watches(ctx)
	if err == nil {
		// Context ends gRPC's own retries, during which a Send would block on a lock until there is a new connection.
		_ = stream.Context()
		sender.Go(func() { s.sendCommands(ctx, stream) })
	}
	for err == nil {
		resp := &sharddv1.WatchesResponse{}
		message := &rpc.Spliced{Message: resp, Field: sharedEvents}
		if err = stream.RecvMsg(message); err == nil {
			silent.Reset(silence)
			if len(message.Parts) > 0 {
				resp.PackedEvents = message.Parts[0]
			}
			err = s.distribute(resp)
		}
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

func (s *watchStream) sendCommands(ctx context.Context, stream sharddv1.SharedWatchService_WatchesClient) {
	for ctxutil.Await(ctx, s.wake) {
		s.all.mu.Lock()
		commands := s.commands
		s.commands = nil
		s.all.mu.Unlock()
		for len(commands) > 0 {
			n := 1
			for size := 0; n < len(commands) && size < watchCredit/4; n++ { // a cursor may have megabytes
				size += rpc.Size(commands[n-1])
			}
			_ = stream.Send(&sharddv1.WatchesRequest{Commands: commands[:n]}) // RecvMsg has the reason
			commands = commands[n:]
		}
	}
}

// distribute puts the deliveries of a message into their inboxes.
func (s *watchStream) distribute(resp *sharddv1.WatchesResponse) error {
	s.all.mu.Lock()
	defer s.all.mu.Unlock()
	if len(resp.Deliveries) == 0 && len(s.inboxes) == 0 {
		delete(s.all.open, s.key)
		return context.Canceled
	}
	rest := resp.PackedEvents
	for _, d := range resp.Deliveries {
		if int(d.EventBytes) > len(rest) {
			return status.Errorf(codes.OutOfRange, "events: %v", feed.ErrMalformed)
		}
		events := rest[:d.EventBytes]
		if rest = rest[d.EventBytes:]; len(events) < len(resp.PackedEvents)/2 {
			events = bytes.Clone(events) // a slow watch must not keep the events of others in memory
		}
		r, err := decodeWatchResponse(events, d.PackedProgress, d.Mark)
		if err != nil {
			return err
		}
		r.cost, r.isShared = d.Cost, len(d.Ids) > 1
		for _, id := range d.Ids {
			if in := s.inboxes[id]; in != nil && d.Code != 0 {
				in.failLocked(status.Error(codes.Code(d.Code), d.Message))
			} else if in != nil {
				in.responses = append(in.responses, r)
				ctxutil.Poke(in.wake)
			}
		}
	}
	return nil
}

func (s *watchStream) fail(err error) {
	s.all.mu.Lock()
	defer s.all.mu.Unlock()
	if s.all.open[s.key] == s {
		delete(s.all.open, s.key)
	}
	for _, in := range s.inboxes {
		in.failLocked(err)
	}
}

func (in *inbox) failLocked(err error) {
	delete(in.stream.inboxes, in.id)
	in.err = err
	ctxutil.Poke(in.wake)
}

// each calls deliver for the responses, until that or the watch fails, or ctx ends. Then it ends the watch.
func (in *inbox) each(ctx context.Context, deliver func(*watchResponse) error) error {
	defer in.command(&sharddv1.WatchCommand{Id: in.id, Cancel: true})
	var taken []*watchResponse
	for used := uint32(0); ctxutil.Await(ctx, in.wake); clear(taken) {
		in.stream.all.mu.Lock()
		taken, in.responses = in.responses, taken[:0]
		end := in.err
		in.stream.all.mu.Unlock()
		for _, r := range taken {
			if err := deliver(r); err != nil {
				return err
			}
			if ctx.Err() != nil {
				return ctx.Err()
			}
			used += r.cost
			if used >= watchCredit/8 {
				in.command(&sharddv1.WatchCommand{Id: in.id, Credit: used})
				used = 0
			}
		}
		if end != nil {
			return end
		}
	}
	return ctx.Err()
}

// command sends a command, unless the watch has ended.
func (in *inbox) command(c *sharddv1.WatchCommand) {
	s := in.stream
	s.all.mu.Lock()
	defer s.all.mu.Unlock()
	if in.err == nil {
		s.commandLocked(c)
	}
	if c.Cancel {
		delete(s.inboxes, in.id)
	}
}
