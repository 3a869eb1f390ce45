package keyspace

import (
	"context"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/node/internal/keyspace/budget"
	"github.com/shardd/shardd/node/internal/keyspace/rows"
)

// A client may renew thousands of leases at once. A renewal is so little work that a goroutine for each would be most of its cost, so
// the sequencer's node starts none: it submits the renewals one after the other, and confirms its term once for all of them.

// RenewLeases is LeaseRenew for several leases, which share a commit. The responses are in the order of the leases.
func (s *Service) RenewLeases(ctx context.Context, name string, ids []int64) ([]*etcdpb.LeaseKeepAliveResponse, error) {
	return s.renewAll(ctx, name, pb.SequencerCall_KIND_RENEW, ids)
}

// RenewLeasesAtOnce is like RenewLeases, but never waits for writes. A response is nil if the caller has to use RenewLeases, which is
// the case for a lease that is long, unknown or ending.
func (s *Service) RenewLeasesAtOnce(ctx context.Context, name string, ids []int64) ([]*etcdpb.LeaseKeepAliveResponse, error) {
	resps, err := s.renewAll(ctx, name, pb.SequencerCall_KIND_RENEW_AT_ONCE, ids)
	if status.Code(err) == codes.Unimplemented { // the sequencer may run an older release
		return make([]*etcdpb.LeaseKeepAliveResponse, len(ids)), nil
	}
	for i, resp := range resps {
		if resp.TTL == ttlNeedsQueue {
			resps[i] = nil
		}
	}
	return resps, err
}

func (s *Service) renewAll(ctx context.Context, name string, kind kind, ids []int64) ([]*etcdpb.LeaseKeepAliveResponse, error) {
	resps, err := with(ctx, s, name, func(k *Keyspace) ([]*etcdpb.LeaseKeepAliveResponse, error) { return k.renewHere(ctx, kind, ids) })
	if err != nil {
		return nil, err
	}
	var others errgroup.Group
	for i, id := range ids {
		if resps[i] == nil {
			others.Go(func() (err error) {
				resps[i], err = sequence[*etcdpb.LeaseKeepAliveResponse](ctx, s, name, kind, &etcdpb.LeaseKeepAliveRequest{ID: id})
				return err
			})
		}
	}
	if err := others.Wait(); err != nil {
		return nil, err
	}
	return resps, nil
}

// renewHere has the local sequencer renew leases. A response is nil if this node was not the sequencer for that renewal.
func (k *Keyspace) renewHere(ctx context.Context, kind kind, ids []int64) ([]*etcdpb.LeaseKeepAliveResponse, error) {
	resps := make([]*etcdpb.LeaseKeepAliveResponse, len(ids))
	if !k.leads() {
		return resps, nil
	}
	calls := make([]localCall, len(ids))
	for i, id := range ids {
		req := &etcdpb.LeaseKeepAliveRequest{ID: id}
		calls[i] = k.callHere(ctx, kind, req, proto.Size(req), budget.Reservation{}) // renewals reserve no memory
	}
	for i, call := range calls {
		resp, err := call.wait(ctx)
		if err == errNotSequencer {
			continue
		}
		if err != nil {
			return nil, err
		}
		resps[i] = resp.(*etcdpb.LeaseKeepAliveResponse)
		raise(&k.seen.revision, resps[i].Header.Revision)
	}
	return resps, nil
}

// unconfirmed holds the renewals that have bypassed the queue, until the sequencer has confirmed its term.
type unconfirmed struct {
	mu         sync.Mutex
	requests   []*request // with their responses
	confirming bool       // a goroutine will take them
}

// finishOnceConfirmed finishes a request with a response after a read of the head that begins later has confirmed the sequencer's
// term. It returns false and leaves the request alone if the node is stopping.
func (s *sequencer) finishOnceConfirmed(r *request, response proto.Message, term uint64) bool {
	u := &s.leases.unconfirmed
	u.mu.Lock()
	defer u.mu.Unlock()
	if !u.confirming {
		u.confirming = s.k.service.tasks.start(func() { s.confirmRenewals(term) })
	}
	if u.confirming {
		r.response, u.requests = response, append(u.requests, r)
	}
	return u.confirming
}

func (s *sequencer) confirmRenewals(term uint64) {
	u := &s.leases.unconfirmed
	for {
		u.mu.Lock()
		requests := u.requests
		u.requests, u.confirming = nil, len(requests) > 0
		u.mu.Unlock()
		if len(requests) == 0 {
			return
		}
		release := s.holdLeases(requests, term)
		err := s.confirm(s.k.ctx, term)
		release()
		for _, r := range requests {
			if err != nil {
				r.finish(nil, errNotSequencer)
			} else {
				r.done(r)
			}
		}
	}
}

// holdInterval is how often holdLeases restarts the timers.
const holdInterval = 250 * time.Millisecond

// holdLeases keeps the leases of these renewals, and of those behind them, from ageing until release is called. A stream takes no
// further renewal meanwhile, and on slow disks a read of the head can take longer than a TTL.
func (s *sequencer) holdLeases(requests []*request, term uint64) (release func()) {
	ctx, cancel := context.WithCancel(s.k.ctx)
	u, ended := &s.leases.unconfirmed, make(chan struct{})
	timer := time.AfterFunc(holdInterval, func() {
		defer close(ended)
		for more := true; more; more = ctxutil.Sleep(ctx, holdInterval) {
			u.mu.Lock()
			waiting := slices.Concat(requests, u.requests)
			u.mu.Unlock()
			s.leases.restartTimers(waiting, term)
		}
	})
	return func() {
		cancel()
		if !timer.Stop() {
			<-ended
		}
	}
}

func (t *leaseTable) restartTimers(renewals []*request, term uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.clock.now()
	for _, r := range renewals {
		l, ok := t.byID[r.response.(*etcdpb.LeaseKeepAliveResponse).ID]
		if ok && t.term == term && now < l.expiry && !l.ending && !l.long() {
			l.heard, l.expiry = now, rows.After(now, l.ttl)
			t.setLocked(l)
		}
	}
}
