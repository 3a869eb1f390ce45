package sequencer

import (
	"cmp"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/users"
)

// maxQueue bounds the requests that wait for one sequencer. Renewals may take as many places again.
const maxQueue = 10_000

// ErrNotSequencer means that a request has had no effect, and may be sent to the sequencer again.
var ErrNotSequencer = errors.New("this node is not the sequencer")

// Request is one request to a sequencer.
type Request struct {
	Kind    pb.SequencerCall_Kind // unspecified for the sequencer's own requests
	Message proto.Message
	Caller  *pb.KeyspaceCaller // nil if the users of the keyspace do not apply
	Owner   string             // whose shares the request uses; see budget.OwnerOf
	Size    int
	Timeout time.Duration // how long the caller waits; 0 means no limit
	Memory  budget.Reservation
	// Done is called once, from any goroutine, after Response or Err is set. It must not block, and it must release Memory sooner or later.
	Done     func(*Request)
	Response proto.Message
	Err      error

	expiry     bool          // the sequencer itself revokes a lease that has expired
	deadline   time.Duration // on the boot clock; 0 means none
	asideUntil time.Duration // likewise; 0 unless the request has waited for a stalled shard
	permitted  bool          // the renewal has passed permitLater
	effect     tail.Effect   // as of its last evaluation
	needs      int64         // of memory in the tail; likewise
	divisible  bool          // it is relief that deletes several keys; likewise
	user       *users.User   // nil unless permissions restrict the caller
}

// Finish ends the request.
func (r *Request) Finish(response proto.Message, err error) {
	r.Response, r.Err = response, err
	r.Done(r)
}

// IsRenewal reports whether requests of a kind renew leases.
func IsRenewal(k pb.SequencerCall_Kind) bool {
	return k == pb.SequencerCall_KIND_RENEW || k == pb.SequencerCall_KIND_RENEW_AT_ONCE
}

// withinShare reports whether an owner that holds some slots may take one of the free ones. Callers without a name may take all.
func withinShare(owner string, held, free int) bool {
	return free > 0 && (owner == "" || quota.WithinShare(held, free))
}

// enqueue adds a request to the queue, or finishes it with an error.
func (s *sequencer) enqueue(r *Request) {
	limit := maxQueue
	if IsRenewal(r.Kind) { // a refusal would end the client's stream, which carries the renewals of its other leases too
		limit *= 2
	}
	var err error
	s.mu.Lock()
	held, free := s.mu.queue.Held(r.Owner), limit-s.queueLengthLocked()
	for e := range tail.Effects {
		held += s.mu.waiters[e].queue.Held(r.Owner)
		free -= s.mu.waiters[e].queue.Len()
	}
	switch {
	case s.mu.ended:
		err = ErrNotSequencer
	case !withinShare(r.Owner, held, free):
		err = etcdpb.ErrTooManyRequests
	default:
		s.mu.queue.Push(r.Owner, r)
		before := s.mu.bytes
		s.mu.bytes += r.Size
		if s.queueLengthLocked() >= s.mu.wakeAt || (before < overlapBytes && s.mu.bytes >= overlapBytes) {
			ctxutil.Poke(s.wake)
		}
	}
	s.mu.Unlock()
	if err != nil {
		r.Finish(nil, err)
	}
}

// dequeue takes about as many requests as one group can hold. Their owners take turns, and those that have waited for room go first.
func (s *sequencer) dequeue() []*Request {
	s.mu.Lock()
	defer s.mu.Unlock()
	taken, size := s.mu.first, 0
	s.mu.first = nil
	for _, r := range taken {
		size += r.Size + changeOverhead
	}
	take := func(r *Request) (more bool) {
		s.mu.bytes -= r.Size
		taken, size = append(taken, r), size+r.Size+changeOverhead
		return size < groupBytes
	}
	if size < groupBytes {
		s.resumeLocked(take)
	}
	for size < groupBytes && s.mu.queue.Len() > 0 {
		r, _ := s.mu.queue.Pop()
		take(r)
	}
	return taken
}

// requeue puts requests back at the front of the queue.
func (s *sequencer) requeue(requests []*Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.first = slices.Insert(s.mu.first, 0, requests...)
}

// stalledRequests holds the requests that need a stalled shard. They wait aside, so that the others can go on.
type stalledRequests struct {
	requests []*Request
	bytes    int64
	until    time.Duration // when the first of them gives up
	retry    atomic.Bool   // a stall has ended
}

// setAside sets a request aside, or fails it if it has waited long enough. Such requests must leave most of the memory to the others.
func (s *sequencer) setAside(r *Request) {
	p, now := &s.aside, s.now()
	r.asideUntil = cmp.Or(r.asideUntil, now+commitTimeout)
	if now >= r.asideUntil || len(p.requests) >= maxQueue/4 || p.bytes > s.keys.Memory.Limit()/8 {
		s.giveUp(r, tail.ErrStalled)
		return
	}
	if len(p.requests) == 0 || r.asideUntil < p.until {
		p.until = max(r.asideUntil, now+failurePause)
	}
	p.requests = append(p.requests, r)
	p.bytes += r.Memory.Size()
}

// requeueStalled puts the requests that were set aside back into the queue once a stall has ended, or one of them has to fail.
func (s *sequencer) requeueStalled() {
	p := &s.aside
	if len(p.requests) > 0 && (p.retry.Swap(false) || s.now() >= p.until) {
		s.requeue(p.requests)
		p.requests = nil
		p.bytes = 0
	}
}
