package sequencer

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/rows"
)

// unconfirmed holds the renewals that have bypassed the queue, until the sequencer has confirmed its term.
type unconfirmed struct {
	mu         sync.Mutex
	requests   []*Request // with their responses
	confirming bool       // a goroutine will take them
}

// finishOnceConfirmed finishes a request with a response after a read of the head that begins later has confirmed the sequencer's
// term. It returns false and leaves the request alone if the node is stopping.
func (s *sequencer) finishOnceConfirmed(r *Request, response proto.Message, term uint64) bool {
	u := &s.leases.unconfirmed
	u.mu.Lock()
	defer u.mu.Unlock()
	if !u.confirming {
		u.confirming = s.host.Go(func() { s.confirmRenewals(term) })
	}
	if u.confirming {
		r.Response, u.requests = response, append(u.requests, r)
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
		release := s.keepLeasesAlive(requests, term)
		err := s.confirm(s.host.Open, term)
		release()
		for _, r := range requests {
			if err != nil {
				r.Finish(nil, ErrNotSequencer)
			} else {
				r.Done(r)
			}
		}
	}
}

// keepAliveInterval is how often keepLeasesAlive restarts the timers.
const keepAliveInterval = 250 * time.Millisecond

// keepLeasesAlive keeps the leases of these renewals, and of those behind them, from ageing until release is called. A stream takes no
// further renewal meanwhile, and on slow disks a read of the head can take longer than a TTL.
func (s *sequencer) keepLeasesAlive(requests []*Request, term uint64) (release func()) {
	ctx, cancel := context.WithCancel(s.host.Open)
	u, ended := &s.leases.unconfirmed, make(chan struct{})
	timer := time.AfterFunc(keepAliveInterval, func() {
		defer close(ended)
		for more := true; more; more = ctxutil.Sleep(ctx, keepAliveInterval) {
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

func (t *leaseTable) restartTimers(renewals []*Request, term uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.clock.now()
	for _, r := range renewals {
		l, ok := t.byID[r.Response.(*etcdpb.LeaseKeepAliveResponse).ID]
		if ok && t.term == term && now < l.expiry && !l.ending && !l.long() {
			l.heard, l.expiry = now, rows.After(now, l.ttl)
			t.setLocked(l)
		}
	}
}
