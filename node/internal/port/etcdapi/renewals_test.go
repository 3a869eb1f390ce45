package etcdapi

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// slowQueue renews the leases from firstLong on only in its queue, which takes delay. The revision of such a response says after
// how many delays its renewal has ended.
type slowQueue struct {
	delay time.Duration
	began time.Time

	mu                   sync.Mutex
	queued, most, served int
}

func newSlowQueue(delay time.Duration) *slowQueue { return &slowQueue{delay: delay, began: time.Now()} }

func (q *slowQueue) count(change int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.queued += change
	q.most, q.served = max(q.most, q.queued), q.served+max(change, 0)
}

const firstLong = 100

func (*slowQueue) RenewLeasesAtOnce(_ context.Context, _ string, ids []int64) ([]*etcdpb.LeaseKeepAliveResponse, error) {
	resps := make([]*etcdpb.LeaseKeepAliveResponse, len(ids))
	for i, id := range ids {
		if id < firstLong {
			resps[i] = &etcdpb.LeaseKeepAliveResponse{ID: id}
		}
	}
	return resps, nil
}

func (q *slowQueue) RenewLeases(ctx context.Context, _ string, ids []int64) (resps []*etcdpb.LeaseKeepAliveResponse, err error) {
	q.count(len(ids))
	defer q.count(-len(ids))
	ctxutil.Sleep(ctx, q.delay)
	for _, id := range ids {
		resps = append(resps, &etcdpb.LeaseKeepAliveResponse{ID: id, Header: &etcdpb.ResponseHeader{Revision: int64(time.Since(q.began) / q.delay)}})
	}
	return resps, ctx.Err()
}

// renewAll serves a stream whose client sends all requests at once, and then closes its side.
func renewAll(t *testing.T, q *slowQueue, slots renewalSlots, ids []int64, send func(*etcdpb.LeaseKeepAliveResponse) error) error {
	requests := requestsFor(ids...)
	close(requests)
	return (&renewalStream{leases: q, slots: slots, send: send}).serve(t.Context(), requests, nil)
}

func requestsFor(ids ...int64) chan *etcdpb.LeaseKeepAliveRequest {
	requests := make(chan *etcdpb.LeaseKeepAliveRequest, len(ids))
	for _, id := range ids {
		requests <- &etcdpb.LeaseKeepAliveRequest{ID: id}
	}
	return requests
}

func leasesFrom(first int64, count int) (ids []int64) {
	for i := range int64(count) {
		ids = append(ids, first+i)
	}
	return ids
}

func TestResponsesToRenewalsKeepTheirOrderUnlessTheQueueIsSlow(t *testing.T) {
	ids := []int64{100, 1, 101, 100, 100, 2}
	for _, c := range []struct {
		delay time.Duration
		order []int64
	}{
		{10 * time.Millisecond, ids},
		{time.Minute, []int64{1, 2, 100, 100, 100, 101}},
	} {
		synctest.Test(t, func(t *testing.T) {
			var order []int64
			q := newSlowQueue(c.delay)
			err := renewAll(t, q, newRenewalSlots(), ids, func(r *etcdpb.LeaseKeepAliveResponse) error {
				order = append(order, r.ID)
				return nil
			})
			if took := time.Since(q.began); err != nil || !slices.Equal(order, c.order) || q.served != 2 || took != c.delay {
				t.Errorf("with a queue of %s, the responses are for %d, from %d renewals in %s: %v", c.delay, order, q.served, took, err)
			}
		})
	}
}

func TestRepeatedRequestsShareOnlyARenewalThatBeganAfterThem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		requests := requestsFor(firstLong)
		go func() {
			defer close(requests)
			for range 2 {
				time.Sleep(time.Second)
				requests <- &etcdpb.LeaseKeepAliveRequest{ID: firstLong}
			}
		}()
		var rounds []int64
		s := &renewalStream{leases: newSlowQueue(time.Minute), slots: newRenewalSlots(), send: func(r *etcdpb.LeaseKeepAliveResponse) error {
			rounds = append(rounds, r.Header.Revision)
			return nil
		}}
		if err := s.serve(t.Context(), requests, nil); err != nil || !slices.Equal(rounds, []int64{1, 2, 2}) {
			t.Errorf("the responses are from the rounds %d: %v", rounds, err)
		}
	})
}

func TestTheStreamsOfANodeShareTheirSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const streams = 8
		q, slots, ids := newSlowQueue(time.Second), newRenewalSlots(), leasesFrom(firstLong, 2*maxWaitingLeases)
		var all sync.WaitGroup
		for range streams {
			all.Go(func() {
				var order []int64
				err := renewAll(t, q, slots, ids, func(r *etcdpb.LeaseKeepAliveResponse) error {
					order = append(order, r.ID)
					return nil
				})
				if err != nil || !slices.Equal(order, ids) {
					t.Errorf("%d responses, or not in order: %v", len(order), err)
				}
			})
		}
		all.Wait()
		if q.most < renewalBatch || q.most > sharedRenewals+streams {
			t.Errorf("%d renewals were in the queue at once", q.most)
		}
		if !slots.atOnce.TryAcquire(sharedRenewals) || !slots.queued.TryAcquire(sharedRenewals) {
			t.Error("not all slots were released")
		}
	})
}

func TestTheRequestsBeforeABadOneAreServed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ids, broken, responses := leasesFrom(1, 20*renewalBatch), make(chan struct{}), 0
		close(broken)
		s := &renewalStream{leases: newSlowQueue(time.Second), slots: newRenewalSlots(), send: func(*etcdpb.LeaseKeepAliveResponse) error {
			responses++
			return nil
		}}
		if err := s.serve(t.Context(), requestsFor(ids...), broken); err != nil || responses != len(ids) {
			t.Errorf("%d of %d requests were served: %v", responses, len(ids), err)
		}
	})
}

func TestManyLongLeasesTogetherHoldUpAShortOneOnlyBriefly(t *testing.T) {
	for _, delay := range []time.Duration{orderTimeout / 2, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			ids := leasesFrom(firstLong, 2000)
			began, errGone := time.Now(), errors.New("the client has gone")
			err := renewAll(t, newSlowQueue(delay), newRenewalSlots(), append(ids, 1), func(r *etcdpb.LeaseKeepAliveResponse) error {
				if r.ID == 1 {
					return errGone
				}
				return nil
			})
			if took := time.Since(began); err != errGone || took > orderTimeout {
				t.Errorf("with a queue of %s, the short lease is renewed after %s: %v", delay, took, err)
			}
		})
	}
}
