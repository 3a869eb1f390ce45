package etcdapi

import (
	"context"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/api/etcdserverpb"
)

// A client sends the renewals of all its leases on one stream. Most renewals are served at once. That of a long or unknown lease
// waits in the sequencer's queue, behind any backlog of writes. It does so in the background, or the client would lose its other leases.
//
// etcd responds in the order of the requests. So does this stream, unless a renewal takes longer than orderTimeout. The responses for
// other leases then overtake it. Every request gets one response, and those for one lease always keep their order.

const (
	// orderTimeout is how long requests may be held up, so that the responses keep their order.
	orderTimeout = 250 * time.Millisecond
	// maxWaitingLeases bounds the leases of a stream that wait for the queue, which take about 40 bytes each. At that number, the
	// stream reads no further requests.
	maxWaitingLeases = 4096
)

// renewer is the part of keyspace.Service that renews leases.
type renewer interface {
	LeaseRenewAtOnce(ctx context.Context, name string, r *etcdpb.LeaseKeepAliveRequest) (*etcdpb.LeaseKeepAliveResponse, error)
	LeaseRenew(ctx context.Context, name string, r *etcdpb.LeaseKeepAliveRequest) (*etcdpb.LeaseKeepAliveResponse, error)
}

// renewalStream serves one stream of renewals. It has at most one renewal in the sequencer's queue.
type renewalStream struct {
	leases renewer
	name   string // of the keyspace
	send   func(*etcdpb.LeaseKeepAliveResponse) error

	waiting  []int64       // the leases that need the queue; the renewal of the first one is in flight
	owed     map[int64]int // for each of them, the requests that have no response yet
	covered  int           // the requests that arrived before the renewal in flight began, and that it thus answers
	finished chan renewalResult
}

type renewalResult struct {
	resp *etcdpb.LeaseKeepAliveResponse
	err  error
}

// serve serves requests until their channel or broken is closed, and then sends the remaining responses.
func (s *renewalStream) serve(ctx context.Context, requests <-chan *etcdpb.LeaseKeepAliveRequest, broken <-chan struct{}) error {
	s.owed, s.finished = map[int64]int{}, make(chan renewalResult, 1)
	ctx, cancel := context.WithCancel(ctx)
	defer func() {
		cancel()
		if s.covered > 0 {
			<-s.finished
		}
	}()
	var orderUntil time.Time // the requests that have arrived together share one orderTimeout
	for open := true; open || len(s.waiting) > 0; {
		from := requests
		if !open || len(s.waiting) >= maxWaitingLeases {
			from = nil
		}
		idleSince := time.Now()
		var err error
		select {
		case req, ok := <-from:
			if now := time.Now(); orderUntil.IsZero() || now.Sub(idleSince) > time.Millisecond {
				orderUntil = now.Add(orderTimeout)
			}
			if ok {
				err = s.renew(ctx, req, orderUntil)
			}
			open = ok
		case result := <-s.finished:
			err = s.respond(ctx, result)
		case <-broken:
			open, broken = false, nil
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// renew serves one request, or leaves it to the background if it is not finished by orderUntil.
func (s *renewalStream) renew(ctx context.Context, req *etcdpb.LeaseKeepAliveRequest, orderUntil time.Time) error {
	if s.owed[req.ID] > 0 { // etcd's Go client repeats a request twice a second until it has a response
		s.owed[req.ID]++
		return nil
	}
	resp, err := s.leases.LeaseRenewAtOnce(ctx, s.name, req)
	if err != nil {
		return err
	}
	if resp != nil {
		return s.send(resp)
	}
	s.waiting, s.owed[req.ID] = append(s.waiting, req.ID), 1
	if len(s.waiting) > 1 {
		return nil
	}
	s.startNext(ctx)
	select {
	case result := <-s.finished:
		return s.respond(ctx, result)
	case <-time.After(time.Until(orderUntil)):
		return nil
	}
}

// startNext begins the renewal of the first waiting lease.
func (s *renewalStream) startNext(ctx context.Context) {
	id := s.waiting[0]
	s.covered = s.owed[id]
	go func() {
		resp, err := s.leases.LeaseRenew(ctx, s.name, &etcdpb.LeaseKeepAliveRequest{ID: id})
		s.finished <- renewalResult{resp, err}
	}()
}

// respond sends the responses that a finished renewal covers, and begins the next renewal.
func (s *renewalStream) respond(ctx context.Context, result renewalResult) error {
	id, covered := s.waiting[0], s.covered
	s.waiting, s.covered = s.waiting[1:], 0
	if result.err != nil {
		return result.err
	}
	for range covered {
		if err := s.send(result.resp); err != nil {
			return err
		}
	}
	s.owed[id] -= covered
	if s.owed[id] > 0 {
		s.waiting = append(s.waiting, id)
	} else {
		delete(s.owed, id)
	}
	if len(s.waiting) > 0 {
		s.startNext(ctx)
	}
	return nil
}
