package etcdapi

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sync/semaphore"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// A client sends the renewals of all its leases on one stream. The stream takes the requests that have arrived as a batch, and renews
// their leases concurrently, so that they share a read of the head or a commit. Requests for the same lease share one renewal, but only
// one that has begun after they arrived.
//
// Most renewals are served at once. That of a long or unknown lease waits in the sequencer's queue, behind any backlog of writes. It
// does so in the background, or the client would lose its other leases.
//
// etcd responds in the order of the requests. So does this stream, unless a renewal takes longer than orderTimeout. The responses for
// other leases then overtake it. Every request gets one response, and those for one lease always keep their order.

const (
	// orderTimeout is how long requests may be held up, so that the responses keep their order.
	orderTimeout = 250 * time.Millisecond
	// maxWaitingLeases bounds the leases of a stream that wait for the queue, which take about 40 bytes each. At that number, the
	// stream takes no further batch.
	maxWaitingLeases = 4096
	// renewalBatch bounds the requests of a batch, and the concurrent renewals of each kind that a stream has.
	renewalBatch = 256
	// sharedRenewals is the number of slots of each kind. A forwarded renewal takes about 8 KiB, for the stack of its goroutine.
	sharedRenewals = 512
)

// renewalSlots bounds the concurrent renewals of all streams of a node. A stream needs no slot for its first renewal of each kind, so
// it never waits for other streams. The kinds have separate slots, because a backlog of writes may hold those of the queue for long.
type renewalSlots struct{ atOnce, queued *semaphore.Weighted }

func newRenewalSlots() renewalSlots {
	return renewalSlots{semaphore.NewWeighted(sharedRenewals), semaphore.NewWeighted(sharedRenewals)}
}

// renewer is the part of keyspace.Service that renews leases.
type renewer interface {
	RenewLeasesAtOnce(ctx context.Context, name string, ids []int64) ([]*etcdpb.LeaseKeepAliveResponse, error)
	RenewLeases(ctx context.Context, name string, ids []int64) ([]*etcdpb.LeaseKeepAliveResponse, error)
}

// renewFunc is a method of a renewer.
type renewFunc func(context.Context, string, []int64) ([]*etcdpb.LeaseKeepAliveResponse, error)

// renewalStream serves one stream of renewals. It has at most one round of renewals in the sequencer's queue.
type renewalStream struct {
	leases renewer
	slots  renewalSlots
	name   string // of the keyspace
	send   func(*etcdpb.LeaseKeepAliveResponse) error

	waiting  []int64       // the leases that need the queue; the round in flight renews the first of them
	owed     map[int64]int // for each of them, the requests that have no response yet
	covered  []int         // for each lease of that round, the requests that arrived before it began, and that it thus answers
	finished chan renewalRound
}

// renewalRound is the result of concurrent renewals.
type renewalRound struct {
	resps []*etcdpb.LeaseKeepAliveResponse // in the order of the leases
	err   error
}

// serve serves requests until their channel or broken is closed, and then sends the remaining responses.
func (s *renewalStream) serve(ctx context.Context, requests <-chan *etcdpb.LeaseKeepAliveRequest, broken <-chan struct{}) error {
	s.owed, s.finished = map[int64]int{}, make(chan renewalRound, 1)
	ctx, cancel := context.WithCancel(ctx)
	defer func() {
		cancel()
		if s.covered != nil {
			<-s.finished
		}
	}()
	var orderUntil time.Time // the requests that have arrived together share one orderTimeout
	for open := true; open || len(s.waiting) > 0; {
		from, end := requests, broken
		if !open || len(s.waiting) >= maxWaitingLeases {
			from, end = nil, nil
		}
		idleSince := time.Now()
		var err error
		select {
		case req, ok := <-from:
			if now := time.Now(); orderUntil.IsZero() || now.Sub(idleSince) > time.Millisecond {
				orderUntil = now.Add(orderTimeout)
			}
			if ok {
				err = s.renew(ctx, takeBatch(req, requests), orderUntil)
			}
			open = ok
		case round := <-s.finished:
			err = s.respond(ctx, round)
		case <-end:
			open = len(requests) > 0 // the requests before the bad one are still served
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// takeBatch returns the leases of a request, and of those that have arrived behind it.
func takeBatch(first *etcdpb.LeaseKeepAliveRequest, more <-chan *etcdpb.LeaseKeepAliveRequest) []int64 {
	ids := []int64{first.ID}
	for range min(len(more), renewalBatch-1) {
		ids = append(ids, (<-more).ID)
	}
	return ids
}

// renew serves a batch of requests. It leaves those to the background that are not finished by orderUntil.
func (s *renewalStream) renew(ctx context.Context, ids []int64, orderUntil time.Time) error {
	resps, err := s.renewAtOnce(ctx, ids)
	if err != nil {
		return err
	}
	idle := len(s.waiting) == 0
	for _, id := range ids {
		if resps[id] != nil {
			continue
		}
		if s.owed[id] == 0 {
			s.waiting = append(s.waiting, id)
		}
		s.owed[id]++
	}
	if idle {
		if err := s.awaitQueue(ctx, resps, orderUntil); err != nil {
			return err
		}
	}
	for _, id := range ids {
		if resps[id] == nil {
			continue
		}
		if err := s.send(resps[id]); err != nil {
			return err
		}
	}
	return nil
}

// renewAtOnce returns the responses for those leases of a batch that do not need the queue.
func (s *renewalStream) renewAtOnce(ctx context.Context, ids []int64) (map[int64]*etcdpb.LeaseKeepAliveResponse, error) {
	// A lease that waits already is left out. etcd's Go client repeats a request twice a second until it has a response.
	left := slices.DeleteFunc(slices.Clone(ids), func(id int64) bool { return s.owed[id] > 0 })
	slices.Sort(left)
	left = slices.Compact(left)
	resps := make(map[int64]*etcdpb.LeaseKeepAliveResponse, len(left))
	for len(left) > 0 {
		n := takeSlots(s.slots.atOnce, len(left))
		round := s.runRound(ctx, s.leases.RenewLeasesAtOnce, left[:n], s.slots.atOnce)
		if round.err != nil {
			return nil, round.err
		}
		for i, resp := range round.resps {
			resps[left[i]] = resp
		}
		left = left[n:]
	}
	return resps, nil
}

// awaitQueue renews the waiting leases, which must all belong to one batch. It adds the responses that arrive in time to resps.
func (s *renewalStream) awaitQueue(ctx context.Context, resps map[int64]*etcdpb.LeaseKeepAliveResponse, until time.Time) error {
	for len(s.waiting) > 0 {
		s.startRound(ctx)
		select {
		case round := <-s.finished:
			ids, _ := s.endRound()
			if round.err != nil {
				return round.err
			}
			for i, id := range ids {
				resps[id] = round.resps[i]
			}
		case <-time.After(time.Until(until)):
			return nil
		}
	}
	return nil
}

// respond sends the responses that a round in the background covers, and begins the next round.
func (s *renewalStream) respond(ctx context.Context, round renewalRound) error {
	_, covered := s.endRound()
	if round.err != nil {
		return round.err
	}
	if len(s.waiting) > 0 {
		s.startRound(ctx)
	}
	for i, resp := range round.resps {
		for range covered[i] {
			if err := s.send(resp); err != nil {
				return err
			}
		}
	}
	return nil
}

// startRound begins the renewals of the first waiting leases.
func (s *renewalStream) startRound(ctx context.Context) {
	ids := slices.Clone(s.waiting[:takeSlots(s.slots.queued, len(s.waiting))])
	for _, id := range ids {
		s.covered = append(s.covered, s.owed[id])
	}
	go func() { s.finished <- s.runRound(ctx, s.leases.RenewLeases, ids, s.slots.queued) }()
}

// endRound returns the leases of the round that has finished, and how many requests it answers for each. A lease with later requests
// waits again.
func (s *renewalStream) endRound() (ids []int64, covered []int) {
	ids, covered = s.waiting[:len(s.covered)], s.covered
	s.waiting, s.covered = s.waiting[len(ids):], nil
	for i, id := range ids {
		s.owed[id] -= covered[i]
		if s.owed[id] > 0 {
			s.waiting = append(s.waiting, id)
		} else {
			delete(s.owed, id)
		}
	}
	return ids, covered
}

// takeSlots returns how many of the wanted renewals may run now, which is at least one. It takes a slot for each but the first.
func takeSlots(slots *semaphore.Weighted, wanted int) int {
	extra := min(wanted, renewalBatch) - 1
	for extra > 0 && !slots.TryAcquire(int64(extra)) {
		extra /= 2
	}
	return 1 + extra
}

// runRound renews leases concurrently, and then releases the slots that takeSlots has taken for them.
func (s *renewalStream) runRound(ctx context.Context, renew renewFunc, ids []int64, slots *semaphore.Weighted) renewalRound {
	defer slots.Release(int64(len(ids) - 1))
	resps, err := renew(ctx, s.name, ids)
	return renewalRound{resps, err}
}
