package keyspace

import (
	"cmp"
	"context"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/sequencer"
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
	for i, resp := range resps {
		if resp.TTL == sequencer.TTLNeedsQueue {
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
		forward := func() (err error) {
			resps[i], err = sequence[*etcdpb.LeaseKeepAliveResponse](ctx, s, name, kind, &etcdpb.LeaseKeepAliveRequest{ID: id})
			return err
		}
		switch {
		case resps[i] != nil:
		case i == len(ids)-1: // most streams renew one lease at a time, which thus needs no goroutine
			err = forward()
		default:
			others.Go(forward)
		}
	}
	if err := cmp.Or(others.Wait(), err); err != nil {
		return nil, err
	}
	return resps, nil
}

// renewHere has the local sequencer renew leases. A response is nil if this node was not the sequencer for that renewal.
func (k *Keyspace) renewHere(ctx context.Context, kind kind, ids []int64) ([]*etcdpb.LeaseKeepAliveResponse, error) {
	resps := make([]*etcdpb.LeaseKeepAliveResponse, len(ids))
	if !k.writes.Leads() {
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
