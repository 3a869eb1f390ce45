// Package locks implements etcd's Lock and Election services as a client of keyspaces would. It keeps no state of its own.
//
// A lock or an election is a queue of ordinary keys. Each contender has the key NAME/LEASE, which is attached to its lease, and the
// key with the lowest create revision holds the lock. etcd's package clientv3/concurrency uses the same keys, so its clients and the
// callers of these services exclude each other. The node that a client has called runs these stages with transactions and watches:
//
//	Join:     A transaction creates the key unless it exists, and reads the first key of the queue.
//	Wait:     One read finds the own key and the key just before it. The node watches both for a deletion, and then reads again.
//	Withdraw: If the call fails or is canceled while it waits, a transaction deletes the key.
//
// Only a read grants the lock, and never an event. A compaction or a broken watch therefore just causes another read. If the node
// crashes between the stages, the key stays until its lease ends, and a new call with that lease takes its place in the queue.
package locks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/watch"
	"github.com/shardd/shardd/keyspace/users"
	"log/slog"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/spool"
)

const (
	// sessionTTL is the TTL in seconds of the lease that a request gets if it names none. Nobody renews that lease, as in etcd.
	sessionTTL = 60
	// settleTimeout bounds the attempts to join or to leave a queue. It outlasts a failover of the sequencer.
	settleTimeout = 15 * time.Second
	// queueRetry is the pause after a step that has failed because the keyspace was unavailable or busy.
	queueRetry = 250 * time.Millisecond
)

// errSessionExpired has the code and the text of etcd.
var errSessionExpired = status.Error(codes.Unknown, "mutex: session is expired")

// Keyspaces serves the requests from which locks are built. Its errors are statuses.
type Keyspaces interface {
	SmallTxn(ctx context.Context, name string, t *etcdpb.TxnRequest) (*etcdpb.TxnResponse, error)
	LeaseGrant(ctx context.Context, name string, r *etcdpb.LeaseGrantRequest) (*etcdpb.LeaseGrantResponse, error)
	Watch(ctx context.Context, name string, requests <-chan *etcdpb.WatchRequest, client watch.Client) error
}

// Service serves the locks and elections of all keyspaces.
type Service struct {
	Keyspaces Keyspaces
	Running   context.Context // ends when the node stops
	Logger    *slog.Logger
}

// Lock waits until the caller holds a lock. The revision of the response is one at which it held the lock, so it rises from each
// holder to the next.
func (s *Service) Lock(ctx context.Context, name string, r *etcdpb.LockRequest) (*etcdpb.LockResponse, error) {
	c, err := queue{s, name, r.Name}.join(ctx, r.Lease, nil)
	if err != nil {
		return nil, err
	}
	header, err := c.awaitTurn(ctx, errSessionExpired)
	if err != nil {
		return nil, err
	}
	return &etcdpb.LockResponse{Header: header, Key: c.key}, nil
}

// Unlock deletes the key of a lock. Like etcd, it accepts any key.
func (s *Service) Unlock(ctx context.Context, name string, r *etcdpb.UnlockRequest) (*etcdpb.UnlockResponse, error) {
	resp, err := s.Keyspaces.SmallTxn(ctx, name, &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{deleteKeyOp(r.Key)}})
	if err != nil {
		return nil, err
	}
	return &etcdpb.UnlockResponse{Header: resp.Header}, nil
}

// queue is a lock or an election.
type queue struct {
	service  *Service
	keyspace string
	name     []byte
}

// bounds returns the range of the keys that begin with the name and a slash.
func (q queue) bounds() (key, end []byte) {
	return slices.Concat(q.name, []byte{'/'}), slices.Concat(q.name, []byte{'/' + 1})
}

// first returns a request for the key that holds the lock.
func (q queue) first() *etcdpb.RangeRequest {
	key, end := q.bounds()
	return &etcdpb.RangeRequest{
		Key: key, RangeEnd: end, Limit: 1, SortTarget: etcdpb.RangeRequest_CREATE, SortOrder: etcdpb.RangeRequest_ASCEND,
	}
}

// contender is a call that has a key in a queue.
type contender struct {
	queue
	key     []byte
	lease   int64
	created int64                  // the create revision of the key
	joined  *etcdpb.ResponseHeader // of the transaction that created or found the key
	won     bool                   // that transaction has found no older key
	stale   bool                   // the key existed already, with another value
}

// join adds a key to the queue, unless the lease has one there.
func (q queue) join(ctx context.Context, lease int64, value []byte) (*contender, error) {
	lease, err := q.service.leaseOrNew(ctx, q.keyspace, lease)
	if err != nil {
		return nil, err
	}
	key, holder := fmt.Appendf(nil, "%s/%x", q.name, lease), q.first()
	holder.KeysOnly = true
	resp, err := q.settle(users.CallerOf(ctx), budget.OwnerOf(ctx), &etcdpb.TxnRequest{
		Compare: createdAt(key, 0),
		Success: []*etcdpb.RequestOp{putKeyOp(key, value, lease), rangeOp(holder)},
		Failure: []*etcdpb.RequestOp{rangeOp(&etcdpb.RangeRequest{Key: key}), rangeOp(holder)},
	}, false)
	if err != nil {
		return nil, err
	}
	c := &contender{queue: q, key: key, lease: lease, created: resp.Header.Revision, joined: resp.Header}
	if own := keyIn(resp, 0); own != nil {
		c.created, c.stale = own.CreateRevision, !slices.Equal(own.Value, value)
	}
	c.won = keyIn(resp, 1).GetCreateRevision() == c.created
	// A caller that has left will never release the lock. But another call with the same lease may hold it, if the key is the first
	// or is older than this call.
	if ctx.Err() != nil && resp.Succeeded && !c.won {
		c.withdraw()
		return nil, etcdpb.ContextError(ctx)
	}
	return c, nil
}

// awaitTurn waits until the queue has no older key, and returns the header of the read that has shown this. It returns the error lost
// if the key is deleted first. After any other error, it withdraws the key.
func (c *contender) awaitTurn(ctx context.Context, lost error) (*etcdpb.ResponseHeader, error) {
	if c.won {
		return c.joined, nil
	}
	previous := c.first()
	previous.SortOrder, previous.MaxCreateRevision, previous.KeysOnly = etcdpb.RangeRequest_DESCEND, c.created-1, true
	read := &etcdpb.TxnRequest{Compare: createdAt(c.key, c.created), Success: []*etcdpb.RequestOp{rangeOp(previous)}}
	for {
		resp, err := c.service.Keyspaces.SmallTxn(ctx, c.keyspace, read)
		switch {
		case ctx.Err() != nil:
			err = etcdpb.ContextError(ctx)
		case err != nil:
		case !resp.Succeeded:
			return nil, lost
		case keyIn(resp, 0) == nil:
			return resp.Header, nil
		default:
			err = c.awaitDeletion(ctx, resp.Header.Revision, keyIn(resp, 0).Key)
		}
		if err == nil {
			continue
		}
		// A waiter keeps its place while the keyspace is unavailable, unless its client would rather go to another node.
		giveUp := !mayRecover(err) || errors.Is(err, etcdpb.ErrNoLeader) && etcdpb.RequiresLeader(ctx)
		if giveUp || !ctxutil.Sleep(ctx, queueRetry) {
			c.withdraw()
			return nil, cmp.Or(etcdpb.ContextError(ctx), err)
		}
	}
}

// awaitDeletion returns nil once the contender's key or the previous one may have been deleted after a revision.
func (c *contender) awaitDeletion(ctx context.Context, after int64, previous []byte) error {
	noPuts := []etcdpb.WatchCreateRequest_FilterType{etcdpb.WatchCreateRequest_NOPUT}
	return c.watch(ctx, after, func(*etcdpb.ResponseHeader, *etcdpb.Event) error { return errWatchDone },
		&etcdpb.WatchCreateRequest{Key: previous, Filters: noPuts}, &etcdpb.WatchCreateRequest{Key: c.key, Filters: noPuts})
}

// withdraw deletes the key, even if the caller has lost its permissions. If that fails, the key stays until its lease ends.
func (c *contender) withdraw() {
	if _, err := c.settle(nil, "", deleteIfCreatedAt(c.key, c.created), true); err != nil {
		c.service.Logger.Debug("cannot remove a waiter from the queue of a lock", "keyspace", c.keyspace, "err", err)
	}
}

// settle runs an idempotent transaction, and repeats it for up to settleTimeout until its outcome is known. It goes on if the caller
// leaves, because a key that nobody knows of would block the queue for as long as its lease is renewed. If insist is set, it also
// repeats a transaction that has had no effect because the keyspace was unavailable or busy.
func (q queue) settle(caller *pb.KeyspaceCaller, owner string, t *etcdpb.TxnRequest, insist bool) (*etcdpb.TxnResponse, error) {
	ctx, cancel := context.WithTimeout(users.WithCaller(budget.WithOwner(q.service.Running, owner), caller), settleTimeout)
	defer cancel()
	for ; ; insist = true {
		resp, err := q.service.Keyspaces.SmallTxn(ctx, q.keyspace, t)
		switch {
		case err == nil:
			return resp, nil
		case !insist && (errors.Is(err, etcdpb.ErrNoLeader) || errors.Is(err, etcdpb.ErrTooManyRequests)):
			return nil, err
		case ctx.Err() == nil && !mayRecover(err):
			return nil, err
		case !ctxutil.Sleep(ctx, queueRetry):
			return nil, etcdpb.ErrTimeout // any of the attempts may have had an effect
		}
	}
}

// mayRecover reports whether an error only means that the keyspace is unavailable or busy for now.
func mayRecover(err error) bool {
	return status.Code(err) == codes.Unavailable && !errors.Is(err, etcdpb.ErrStopped) || errors.Is(err, etcdpb.ErrTooManyRequests)
}

// errWatchDone ends queue.watch without an error.
var errWatchDone = errors.New("the watch has served its purpose")

// watch calls visit with the events after a revision, until visit returns an error. It returns nil after errWatchDone, and if the
// events are compacted. Its watches count against the limit of the node, which thus bounds the waiters too.
func (q queue) watch(ctx context.Context, after int64, visit eventVisitor, watches ...*etcdpb.WatchCreateRequest) error {
	requests := make(chan *etcdpb.WatchRequest, len(watches))
	for _, w := range watches {
		w.StartRevision, w.Fragment = after+1, true
		requests <- &etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: w}}
	}
	client := &eventReader{visit: visit}
	// The read that has found the revision has covered the whole queue, so the caller is permitted.
	err := q.service.Keyspaces.Watch(users.WithCaller(ctx, nil), q.keyspace, requests, client)
	if client.done {
		return nil
	}
	return err
}

type eventVisitor func(*etcdpb.ResponseHeader, *etcdpb.Event) error

// eventReader is the watch.Client of a queue.
type eventReader struct {
	visit eventVisitor
	done  bool
}

func (r *eventReader) Send(resp *etcdpb.WatchResponse) (err error) {
	switch {
	case resp.CompactRevision != 0:
		err = errWatchDone
	case resp.Canceled:
		err = status.Error(codes.ResourceExhausted, resp.CancelReason)
	}
	for i := 0; err == nil && i < len(resp.Events); i++ {
		err = r.visit(resp.Header, resp.Events[i])
	}
	r.done = err == errWatchDone
	return err
}

// SendMsg is not called for watches that allow fragments.
func (r *eventReader) SendMsg(m any) error {
	m.(*spool.Message).Close()
	return errors.New("the watch of a queue has got its events in a file")
}

// leaseOrNew returns id, or a new lease if id is 0.
func (s *Service) leaseOrNew(ctx context.Context, name string, id int64) (int64, error) {
	if id != 0 {
		return id, nil
	}
	resp, err := s.Keyspaces.LeaseGrant(ctx, name, &etcdpb.LeaseGrantRequest{TTL: sessionTTL})
	return resp.GetID(), err
}

// keyIn returns the first key that an operation of a transaction has read, or nil.
func keyIn(resp *etcdpb.TxnResponse, op int) *etcdpb.KeyValue {
	if kvs := resp.Responses[op].GetResponseRange().GetKvs(); len(kvs) > 0 {
		return kvs[0]
	}
	return nil
}

// createdAt returns the condition that a key has a create revision. That of a missing key is 0.
func createdAt(key []byte, revision int64) []*etcdpb.Compare {
	return []*etcdpb.Compare{{Key: key, Target: etcdpb.Compare_CREATE, TargetUnion: &etcdpb.Compare_CreateRevision{CreateRevision: revision}}}
}

func deleteIfCreatedAt(key []byte, revision int64) *etcdpb.TxnRequest {
	return &etcdpb.TxnRequest{Compare: createdAt(key, revision), Success: []*etcdpb.RequestOp{deleteKeyOp(key)}}
}

func rangeOp(r *etcdpb.RangeRequest) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestRange{RequestRange: r}}
}

func putKeyOp(key, value []byte, lease int64) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: key, Value: value, Lease: lease}}}
}

func deleteKeyOp(key []byte) *etcdpb.RequestOp {
	return &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: &etcdpb.DeleteRangeRequest{Key: key}}}
}
