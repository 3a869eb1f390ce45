package locks

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/rows"
)

// An election is a lock whose keys have values; see locks.go. The holder of the lock is the leader.

// These errors have the codes and the texts of etcd.
var (
	errNotElected    = status.Error(codes.Unknown, "election: not leader")
	errNobodyElected = status.Error(codes.Unknown, "election: no leader")
	errNoLeaderKey   = status.Error(codes.Unknown, `"leader" field must be provided`)
)

// Campaign waits until the caller leads an election. It removes the value from the request, so that a waiter holds little memory.
func (s *Service) Campaign(ctx context.Context, name string, r *etcdpb.CampaignRequest) (*etcdpb.CampaignResponse, error) {
	c, err := queue{s, name, r.Name}.join(ctx, r.Lease, r.Value)
	if err != nil {
		return nil, err
	}
	leader := &etcdpb.LeaderKey{Name: r.Name, Key: c.key, Rev: c.created, Lease: c.lease}
	if c.stale {
		if _, err := s.Proclaim(ctx, name, &etcdpb.ProclaimRequest{Leader: leader, Value: r.Value}); err != nil {
			if !c.won { // otherwise an earlier call may lead with this key
				c.withdraw()
			}
			return nil, err
		}
	}
	r.Value = nil
	if _, err := c.awaitTurn(ctx, errNotElected); err != nil {
		return nil, err
	}
	return &etcdpb.CampaignResponse{Header: c.joined, Leader: leader}, nil
}

// Proclaim changes the value of a leader. Like etcd, it only checks that the key still has its create revision.
func (s *Service) Proclaim(ctx context.Context, name string, r *etcdpb.ProclaimRequest) (*etcdpb.ProclaimResponse, error) {
	if r.Leader == nil {
		return nil, errNoLeaderKey
	}
	lease, err := s.leaseOrNew(ctx, name, r.Leader.Lease)
	if err != nil {
		return nil, err
	}
	resp, err := s.Keyspaces.SmallTxn(ctx, name, &etcdpb.TxnRequest{
		Compare: createdAt(r.Leader.Key, r.Leader.Rev), Success: []*etcdpb.RequestOp{putKeyOp(r.Leader.Key, r.Value, lease)},
	})
	switch {
	case err != nil:
		return nil, err
	case !resp.Succeeded:
		return nil, errNotElected
	}
	return &etcdpb.ProclaimResponse{Header: resp.Header}, nil
}

// Resign deletes the key of a leader. It also succeeds if that key is gone already.
func (s *Service) Resign(ctx context.Context, name string, r *etcdpb.ResignRequest) (*etcdpb.ResignResponse, error) {
	if r.Leader == nil {
		return nil, errNoLeaderKey
	}
	resp, err := s.Keyspaces.SmallTxn(ctx, name, deleteIfCreatedAt(r.Leader.Key, r.Leader.Rev))
	if err != nil {
		return nil, err
	}
	return &etcdpb.ResignResponse{Header: resp.Header}, nil
}

// Leader returns the key of the leader.
func (s *Service) Leader(ctx context.Context, name string, r *etcdpb.LeaderRequest) (*etcdpb.LeaderResponse, error) {
	resp, err := queue{s, name, r.Name}.leader(ctx)
	if err == nil && resp.Kv == nil {
		return nil, errNobodyElected
	}
	return resp, err
}

// leader reads the first key of the queue. The response has no key if the queue is empty.
func (q queue) leader(ctx context.Context) (*etcdpb.LeaderResponse, error) {
	resp, err := q.service.Keyspaces.SmallTxn(ctx, q.keyspace, &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{rangeOp(q.first())}})
	if err != nil {
		return nil, err
	}
	return &etcdpb.LeaderResponse{Header: resp.Header, Kv: keyIn(resp, 0)}, nil
}

// Observe sends the key of the leader whenever the leader or its value changes, until it fails or ctx ends. As in etcd, it may skip a
// leader that is gone before its turn has been noticed.
func (s *Service) Observe(ctx context.Context, name string, r *etcdpb.LeaderRequest,
	send func(*etcdpb.LeaderResponse) error) error {
	if !rows.KeyFits(r.Name) { // nobody could ever lead, and the name would hold memory
		return rows.ErrKeyTooLong
	}
	o := &observer{queue: queue{s, name, r.Name}, send: send}
	for {
		if err := o.followLeader(ctx); err != nil {
			return err
		}
	}
}

// observer serves one call of Observe.
type observer struct {
	queue
	send func(*etcdpb.LeaderResponse) error

	// These describe the last response.
	key      []byte
	modified int64
}

// followLeader waits for a leader, and reports its values. It returns nil when that leader is gone, or its changes are compacted.
func (o *observer) followLeader(ctx context.Context) error {
	leader, err := o.leader(ctx)
	if err == nil && leader.Kv == nil {
		err = o.awaitFirstPut(ctx, leader)
		if err == nil {
			_, err = o.leader(ctx) // the caller may have lost its permission during the wait
		}
	}
	if err != nil || leader.Kv == nil {
		return err
	}
	if err := o.report(leader.Header, leader.Kv); err != nil {
		return err
	}
	return o.watch(ctx, leader.Header.Revision, func(header *etcdpb.ResponseHeader, e *etcdpb.Event) error {
		if e.Type == etcdpb.Event_DELETE {
			return errWatchDone
		}
		return o.report(header, e.Kv)
	}, &etcdpb.WatchCreateRequest{Key: leader.Kv.Key})
}

// awaitFirstPut fills the response for an empty queue with the next key that joins it, unless that change is compacted.
func (o *observer) awaitFirstPut(ctx context.Context, empty *etcdpb.LeaderResponse) error {
	key, end := o.bounds()
	return o.watch(ctx, empty.Header.Revision, func(header *etcdpb.ResponseHeader, e *etcdpb.Event) error {
		empty.Header, empty.Kv = proto.CloneOf(header), e.Kv // in an empty queue, the first event is a put
		empty.Header.Revision = e.Kv.ModRevision
		return errWatchDone
	}, &etcdpb.WatchCreateRequest{Key: key, RangeEnd: end})
}

// report sends a key, unless the client has it already.
func (o *observer) report(header *etcdpb.ResponseHeader, kv *etcdpb.KeyValue) error {
	if kv.ModRevision == o.modified && slices.Equal(kv.Key, o.key) {
		return nil
	}
	o.key, o.modified = kv.Key, kv.ModRevision
	return o.send(&etcdpb.LeaderResponse{Header: header, Kv: kv})
}
