package etcdapi

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/api/etcdserverpb"
)

// slowQueue renews the leases from firstLong on only in its queue, which takes delay. The revision of a response counts such renewals.
type slowQueue struct {
	delay    time.Duration
	renewals int64
}

const firstLong = 100

func (*slowQueue) LeaseRenewAtOnce(_ context.Context, _ string, r *etcdpb.LeaseKeepAliveRequest) (*etcdpb.LeaseKeepAliveResponse, error) {
	if r.ID >= firstLong {
		return nil, nil
	}
	return &etcdpb.LeaseKeepAliveResponse{ID: r.ID}, nil
}

func (q *slowQueue) LeaseRenew(ctx context.Context, _ string, r *etcdpb.LeaseKeepAliveRequest) (*etcdpb.LeaseKeepAliveResponse, error) {
	ctxutil.Sleep(ctx, q.delay)
	q.renewals++
	return &etcdpb.LeaseKeepAliveResponse{ID: r.ID, Header: &etcdpb.ResponseHeader{Revision: q.renewals}}, ctx.Err()
}

// renewAll serves a stream whose client sends all requests at once, and then closes its side.
func renewAll(t *testing.T, q *slowQueue, ids []int64, send func(*etcdpb.LeaseKeepAliveResponse) error) error {
	requests := make(chan *etcdpb.LeaseKeepAliveRequest, len(ids))
	for _, id := range ids {
		requests <- &etcdpb.LeaseKeepAliveRequest{ID: id}
	}
	close(requests)
	return (&renewalStream{leases: q, send: send}).serve(t.Context(), requests, nil)
}

func TestResponsesToRenewalsKeepTheirOrderUnlessTheQueueIsSlow(t *testing.T) {
	ids := []int64{100, 1, 101, 100, 100, 2}
	for _, c := range []struct {
		delay           time.Duration
		order, renewals []int64
	}{
		{10 * time.Millisecond, ids, []int64{1, 0, 2, 3, 4, 0}},
		// The repeated requests share a renewal, but not one that began before they arrived.
		{time.Minute, []int64{1, 2, 100, 101, 100, 100}, []int64{0, 0, 1, 2, 3, 3}},
	} {
		synctest.Test(t, func(t *testing.T) {
			var order, renewals []int64
			err := renewAll(t, &slowQueue{delay: c.delay}, ids, func(r *etcdpb.LeaseKeepAliveResponse) error {
				order, renewals = append(order, r.ID), append(renewals, r.Header.GetRevision())
				return nil
			})
			if err != nil || !slices.Equal(order, c.order) || !slices.Equal(renewals, c.renewals) {
				t.Errorf("with a queue of %s, the responses are for %d, from the renewals %d: %v", c.delay, order, renewals, err)
			}
		})
	}
}

func TestManyLongLeasesTogetherHoldUpAShortOneOnlyBriefly(t *testing.T) {
	for _, delay := range []time.Duration{orderTimeout / 2, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			var ids []int64
			for i := range int64(2000) {
				ids = append(ids, firstLong+i)
			}
			began, errGone := time.Now(), errors.New("the client has gone")
			err := renewAll(t, &slowQueue{delay: delay}, append(ids, 1), func(r *etcdpb.LeaseKeepAliveResponse) error {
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
