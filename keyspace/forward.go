package keyspace

import (
	"cmp"
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/internal/sequencer"
	"github.com/shardd/shardd/keyspace/internal/shares"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/users"
)

type kind = pb.SequencerCall_Kind

// messagesOf returns an empty request and an empty response of a kind, or nils if the kind is unknown.
func messagesOf(k kind) (request, response proto.Message) {
	switch k {
	case pb.SequencerCall_KIND_TXN:
		return &etcdpb.TxnRequest{}, &etcdpb.TxnResponse{}
	case pb.SequencerCall_KIND_COMPACT:
		return &etcdpb.CompactionRequest{}, &etcdpb.CompactionResponse{}
	case pb.SequencerCall_KIND_GRANT:
		return &etcdpb.LeaseGrantRequest{}, &etcdpb.LeaseGrantResponse{}
	case pb.SequencerCall_KIND_REVOKE:
		return &etcdpb.LeaseRevokeRequest{}, &etcdpb.LeaseRevokeResponse{}
	case pb.SequencerCall_KIND_RENEW, pb.SequencerCall_KIND_RENEW_AT_ONCE:
		return &etcdpb.LeaseKeepAliveRequest{}, &etcdpb.LeaseKeepAliveResponse{}
	case pb.SequencerCall_KIND_TIME_TO_LIVE:
		return &etcdpb.LeaseTimeToLiveRequest{}, &etcdpb.LeaseTimeToLiveResponse{}
	case pb.SequencerCall_KIND_LEASES:
		return &etcdpb.LeaseLeasesRequest{}, &etcdpb.LeaseLeasesResponse{}
	case pb.SequencerCall_KIND_CONFIGURE:
		return &pb.KeyspaceLimits{}, &pb.KeyspaceLimits{}
	case pb.SequencerCall_KIND_FOLLOW:
		return &pb.FollowRequest{}, &pb.FollowResponse{}
	case pb.SequencerCall_KIND_LEASE_SILENCES:
		return &pb.LeaseSilencesRequest{}, &pb.LeaseSilencesResponse{}
	case pb.SequencerCall_KIND_HOLD_HISTORY:
		return &pb.HistoryHold{}, &pb.HistoryHold{}
	case pb.SequencerCall_KIND_SET_USERS:
		return &pb.KeyspaceUsers{}, &etcdpb.AuthStatusResponse{}
	}
	return nil, nil
}

const (
	// findTimeout is how long a request looks for a sequencer. It is the time after which etcd gives up too.
	findTimeout = 7 * time.Second
	// The pause between two attempts to find the sequencer doubles from firstPause to lastPause.
	firstPause, lastPause = 2 * time.Millisecond, 100 * time.Millisecond
	// requestOverhead estimates the memory of a request in flight beside its message, which includes the stack of its handler.
	requestOverhead = 8 << 10
	// deposedCheck is how often a forwarded call checks whether its node still leads.
	deposedCheck = 500 * time.Millisecond
	// greetingTimeout bounds the opening of a stream to another node.
	greetingTimeout = 2 * time.Second
	// frameBytes is the size at which a frame is sent although more calls or replies are waiting.
	frameBytes = (rpc.MaxMessageSize - reads.MaxReplyBytes) / 2
)

// sequence has the sequencer of a keyspace serve a request, on whichever node it runs.
func sequence[R proto.Message](ctx context.Context, s *Service, name string, kind kind, req proto.Message) (R, error) {
	return with(ctx, s, name, func(k *Keyspace) (none R, err error) {
		size := rpc.Size(req)
		if err := k.admitSize(ctx, size); err != nil {
			return none, err
		}
		resp, err := k.sequence(ctx, kind, req, size)
		if err != nil {
			return none, err
		}
		if r, ok := resp.(interface{ GetHeader() *etcdpb.ResponseHeader }); ok {
			r.GetHeader().MemberId = uint64(s.cfg.Node)
			raise(&k.seen.revision, r.GetHeader().Revision)
		}
		if c, ok := req.(*etcdpb.CompactionRequest); ok {
			raise(&k.seen.compacted, c.Revision)
		}
		return resp.(R), nil
	})
}

func (k *Keyspace) sequence(ctx context.Context, kind kind, req proto.Message, size int) (proto.Message, error) {
	clock := k.service.cfg.Clock
	giveUp := clock.Boot() + findTimeout
	pauses := ctxutil.Backoff{First: firstPause, Most: lastPause}
	for {
		resp, err := k.attempt(ctx, kind, req, size)
		if err != errNotSequencer || clock.Boot() > giveUp {
			return resp, err
		}
		// Reading the head waits for an election, teaches the router the new leader, and notices if the keyspace was replaced.
		if _, err := k.head(ctx); err != nil {
			return nil, err
		}
		ctxutil.Sleep(ctx, pauses.Next())
	}
}

// attempt sends a request once. It returns errNotSequencer only if the request has had no effect.
func (k *Keyspace) attempt(ctx context.Context, kind kind, req proto.Message, size int) (proto.Message, error) {
	memory := budget.Reservation{Owner: budget.OwnerOf(ctx)}
	if err := k.reserveCall(&memory, kind, size+requestOverhead); err != nil {
		return nil, err
	}
	to := k.leader(ctx)
	if to != k.service.cfg.Node {
		defer memory.Release()
		return k.forward(ctx, to, kind, req)
	}
	return k.callHere(ctx, kind, req, size, memory).wait(ctx)
}

// localCall is a request of a client of this node to the local sequencer.
type localCall struct {
	request *sequencer.Request
	done    <-chan struct{}
}

// callHere submits a request, which takes over the memory. It does not block.
func (k *Keyspace) callHere(ctx context.Context, kind kind, req proto.Message, size int, memory budget.Reservation) localCall {
	done := make(chan struct{})
	r := &sequencer.Request{
		Kind: kind, Message: req, Caller: users.CallerOf(ctx), Owner: budget.OwnerOf(ctx), Size: size, Memory: memory, Timeout: timeoutOf(ctx),
		Done: func(r *sequencer.Request) {
			r.Memory.Release()
			close(done)
		},
	}
	k.writes.Submit(r)
	return localCall{r, done}
}

func (c localCall) wait(ctx context.Context) (proto.Message, error) {
	select {
	case <-c.done:
		return c.request.Response, c.request.Err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// reserveCall reserves the memory of a request. The calls that time leases or ask for changes are exempt, because a backlog of
// writes must neither disturb leases nor stop watches. The port bounds how many of them are in flight. Holds of the history are exempt
// too, because puts may depend on their release.
func (k *Keyspace) reserveCall(r *budget.Reservation, kind kind, bytes int) error {
	if sequencer.IsRenewal(kind) || kind == pb.SequencerCall_KIND_FOLLOW || kind == pb.SequencerCall_KIND_LEASE_SILENCES ||
		kind == pb.SequencerCall_KIND_HOLD_HISTORY {
		return nil
	}
	return r.Take(k.memory, bytes)
}

// timeoutOf returns how long a caller still waits, or 0 if it has no deadline.
func timeoutOf(ctx context.Context) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return max(time.Until(deadline), time.Millisecond)
	}
	return 0
}

// forward sends a request to another node.
func (k *Keyspace) forward(ctx context.Context, to base.StoreID, kind kind, req proto.Message) (proto.Message, error) {
	if to == 0 {
		return nil, errNotSequencer
	}
	encoded, err := rpc.Marshal(req)
	if err != nil {
		return nil, err
	}
	// A node that is frozen neither replies nor closes the stream. Once another node leads, a renewal is sent again at once. A
	// write waits a little longer, because after a transfer of the leadership its reply is probably on the way.
	strikes := 0
	deposed := func() bool {
		if kind == pb.SequencerCall_KIND_LEASE_SILENCES { // it is meant for a node that no longer leads
			return false
		}
		if k.localLeader() == 0 {
			_, _ = k.head(ctx) // teaches the router who leads; after an error the next check tries again
		}
		strikes += int(rows.Flag(k.leader(ctx) != to))
		return strikes > 2 || strikes > 0 && sequencer.IsRenewal(kind)
	}
	reply, err := k.service.linkTo(to).call(ctx, deposed, &pb.SequencerCall{
		Kind: kind, Keyspace: k.name, Birth: k.birth, Request: encoded, TimeoutMs: uint32(min(timeoutOf(ctx).Milliseconds(), math.MaxUint32)),
		Caller: users.CallerOf(ctx), Owner: budget.OwnerOf(ctx),
	})
	switch {
	case errors.Is(err, errLinkBroken) && sequencer.IsRenewal(kind): // a second renewal does no harm
		return nil, errNotSequencer
	case err != nil:
		return nil, err
	case reply.NotSequencer:
		return nil, errNotSequencer
	case reply.Code != 0:
		return nil, budget.FromSequencer(status.New(codes.Code(reply.Code), reply.Message))
	}
	_, resp := messagesOf(kind)
	return resp, proto.Unmarshal(reply.Response, resp)
}

// remoteSequencer is how a feed reaches the sequencer.
type remoteSequencer struct{ k *Keyspace }

func (s remoteSequencer) Leader(ctx context.Context) base.StoreID { return s.k.leader(ctx) }
func (s remoteSequencer) LocalLeader() base.StoreID               { return s.k.localLeader() }

func (s remoteSequencer) Follow(ctx context.Context, node base.StoreID, after int64) (*pb.FollowResponse, error) {
	reply, err := s.k.forward(ctx, node, pb.SequencerCall_KIND_FOLLOW, &pb.FollowRequest{After: after})
	resp, _ := reply.(*pb.FollowResponse)
	return resp, err
}

// errLinkBroken means that a call was sent, but its reply will never come.
var errLinkBroken = etcdpb.ErrTimeoutDueToConnectionLost

// links holds the open link to each node.
type links struct {
	mu   sync.Mutex
	open map[base.StoreID]*link
}

// link is one stream to another node, which carries the calls of all keyspaces. Once it has ended, a new link replaces it.
type link struct {
	wake chan struct{}

	mu     sync.Mutex
	ended  bool
	lastID uint64
	queue  callQueue[*pendingCall] // not sent yet
	sent   map[uint64]*pendingCall // by id
}

// callQueue holds the calls or replies that wait for a stream between two nodes. Renewals overtake the others, because a slow link may
// take seconds to carry a backlog of writes.
type callQueue[T any] struct{ renewals, others shares.Queue[T] }

func (q *callQueue[T]) push(k kind, owner string, item T) {
	if sequencer.IsRenewal(k) {
		q.renewals.Push(owner, item)
	} else {
		q.others.Push(owner, item)
	}
}

func (q *callQueue[T]) pop() (item T, ok bool) {
	if q.renewals.Len() > 0 {
		return q.renewals.Pop()
	}
	return q.others.Pop()
}

// drain empties the queue, and returns what it held.
func (q *callQueue[T]) drain() []T { return slices.Concat(q.renewals.Drain(), q.others.Drain()) }

type pendingCall struct {
	call  *pb.SequencerCall
	done  chan struct{}
	reply *pb.SequencerReply
	err   error

	abandoned bool // guarded by link.mu
}

func (p *pendingCall) finish(reply *pb.SequencerReply, err error) {
	p.reply, p.err = reply, err
	close(p.done)
}

func (s *Service) linkTo(to base.StoreID) *link {
	s.links.mu.Lock()
	defer s.links.mu.Unlock()
	if l := s.links.open[to]; l != nil {
		return l
	}
	l := &link{wake: make(chan struct{}, 1), sent: map[uint64]*pendingCall{}}
	run := func() {
		if err := l.run(s.ctx, func() (grpc.ClientConnInterface, error) { return s.cfg.Dial(to) }); s.ctx.Err() == nil {
			s.cfg.Logger.Debug("the stream to a sequencer has ended", "to", to.String(), "err", err)
		}
		s.links.mu.Lock()
		delete(s.links.open, to)
		s.links.mu.Unlock()
		l.end()
	}
	if !s.tasks.start(run) {
		l.end()
		return l
	}
	if s.links.open == nil {
		s.links.open = map[base.StoreID]*link{}
	}
	s.links.open[to] = l
	return l
}

// call sends a call and waits for its reply. It asks giveUp now and then whether the reply can still be expected.
func (l *link) call(ctx context.Context, giveUp func() bool, call *pb.SequencerCall) (*pb.SequencerReply, error) {
	p := &pendingCall{call: call, done: make(chan struct{})}
	l.mu.Lock()
	if l.ended {
		l.mu.Unlock()
		return nil, errNotSequencer
	}
	l.lastID++
	call.Id = l.lastID
	l.queue.push(call.Kind, call.Owner, p)
	l.mu.Unlock()
	ctxutil.Poke(l.wake)
	check := time.NewTicker(deposedCheck)
	defer check.Stop()
	for waiting := true; waiting; {
		select {
		case <-p.done:
			return p.reply, p.err
		case <-check.C:
			waiting = !giveUp()
		case <-ctx.Done():
			waiting = false
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	p.abandoned, p.call = true, nil
	delete(l.sent, call.Id)
	return nil, cmp.Or(ctx.Err(), errLinkBroken)
}

// run opens the stream and serves it until it fails. No call is sent before the other node's greeting, so a call to a node that
// is down has a definite outcome.
func (l *link) run(ctx context.Context, dial func() (grpc.ClientConnInterface, error)) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	conn, err := dial()
	if err != nil {
		return err
	}
	slow := time.AfterFunc(greetingTimeout, cancel)
	stream, err := pb.NewKeyspacePeerServiceClient(conn).Sequence(ctx)
	if err == nil {
		_, err = stream.Recv()
	}
	if slow.Stop(); err != nil {
		return err
	}
	var sender sync.WaitGroup
	defer sender.Wait()
	defer cancel()
	sender.Go(func() {
		for ctx.Err() == nil {
			if frame := l.nextFrame(); len(frame.Calls) == 0 {
				awaitMore(ctx, l.wake)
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
		l.mu.Lock()
		for _, reply := range frame.Replies {
			if p := l.sent[reply.Id]; p != nil {
				delete(l.sent, reply.Id)
				p.finish(reply, nil)
			}
		}
		l.mu.Unlock()
	}
}

// nextFrame takes calls from the queue, and counts them as sent.
func (l *link) nextFrame() *pb.SequenceRequest {
	l.mu.Lock()
	defer l.mu.Unlock()
	frame := &pb.SequenceRequest{}
	for size := 0; size < frameBytes; {
		p, ok := l.queue.pop()
		if !ok {
			break
		}
		if !p.abandoned {
			frame.Calls, size = append(frame.Calls, p.call), size+len(p.call.Request)
			l.sent[p.call.Id] = p
		}
	}
	return frame
}

// end fails all calls.
func (l *link) end() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, p := range l.queue.drain() {
		p.finish(nil, errNotSequencer)
	}
	for _, p := range l.sent {
		p.finish(nil, errLinkBroken)
	}
	l.ended, l.sent = true, nil
}

// holdHistory keeps the sequencer from compacting beyond a revision for the quota. The caller must call release, even after an error. A
// compaction may be in flight, so the hold protects only revisions that are committed after it has begun.
func (k *Keyspace) holdHistory(ctx context.Context, revision int64) (release func(), err error) {
	id := rand.Uint64() | 1
	_, err = k.sequence(ctx, pb.SequencerCall_KIND_HOLD_HISTORY, &pb.HistoryHold{Id: id, Revision: revision}, 0)
	end := func() {
		ctx, cancel := context.WithTimeout(k.ctx, findTimeout)
		defer cancel()
		_, _ = k.sequence(ctx, pb.SequencerCall_KIND_HOLD_HISTORY, &pb.HistoryHold{Id: id}, 0) // otherwise the hold expires
	}
	return func() { k.service.tasks.start(end) }, err
}
