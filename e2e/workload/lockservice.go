package workload

import (
	"bytes"
	"context"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/e2e/history"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// LockServiceName is the name with which a LockService calls its Pacer.
const LockServiceName = "lock service"

const queueName, ownerKey = "queue", "owner"

// LockService is a workload whose clients contend for one queue, through etcd's Lock and Election services. It must be the only
// client of its keyspace.
//
// A lease may end at any time under faults, so a client cannot know that it still holds the lock. The workload therefore checks
// mutual exclusion in transactions that are conditional on the holder's key. While that key exists, it must be the oldest one of the
// queue, and nobody else may write the key "owner".
type LockService struct{ k *Keyspace }

// NewLockService returns a workload that is not running. connect is as for NewKeyspace.
func NewLockService(t testing.TB, seed uint64, pace Pacer, connect func(*rand.Rand) grpc.ClientConnInterface) *LockService {
	k := NewKeyspace(t, seed, pace, connect)
	k.name = LockServiceName
	return &LockService{k}
}

// Run starts the clients. Call finish once all faults have ended. It stops the clients, and checks that the lock can be taken.
func (l *LockService) Run() (finish func()) {
	contend := func(c *etcdClient) { _ = c.contend(oneOf[int64](c.rnd, 2, 8, 20)) } // it reports the errors that no fault explains
	_, clients := l.k.startClients(contend, contend, contend, (*etcdClient).observe)
	return func() {
		clients.stop()
		c := l.k.newClient(l.k.t.Context())
		c.until("the lock is taken", WaitTimeout, func() error { return c.contend(8) })
	}
}

// Succeeded is Keyspace.Succeeded.
func (l *LockService) Succeeded() map[string]int { return l.k.Succeeded() }

// callLockService makes a call with a random timeout, and reports an error that neither a fault nor the end of a lease explains.
func callLockService[Req, Resp any](c *etcdClient, name string, rpc func(context.Context, Req, ...grpc.CallOption) (Resp, error), req Req) (
	Resp, error) {
	ctx, cancel := context.WithTimeout(c.ctx, oneOf(c.rnd, time.Second, 3*time.Second, 10*time.Second))
	defer cancel()
	resp, err := rpc(ctx, req)
	c.count(name, err == nil)
	explained := []string{
		"mutex: session is expired", "election: not leader", "etcdserver: requested lease not found", "etcdserver: mvcc: database space exceeded",
	}
	if s := status.Convert(err); err != nil && !history.EtcdExcused(err) && (s.Code() != codes.Unknown || !slices.Contains(explained, s.Message())) {
		c.t.Errorf("the %s: %s of %v fails: %v", c.name, name, req, err)
	}
	return resp, err
}

// contend waits for the lock with a new lease, uses it, and then releases or abandons it. It returns nil if it has got the lock.
func (c *etcdClient) contend(ttl int64) error {
	lease, err := callLockService(c, "grant", etcdpb.NewLeaseClient(c.conn).LeaseGrant, &etcdpb.LeaseGrantRequest{TTL: ttl})
	if err != nil {
		return err
	}
	leader := &etcdpb.LeaderKey{Name: []byte(queueName), Lease: lease.ID}
	byLock := c.oneIn(2)
	if byLock {
		resp, err := callLockService(c, "lock", etcdpb.NewLockClient(c.conn).Lock, &etcdpb.LockRequest{Name: leader.Name, Lease: lease.ID})
		if err != nil {
			return err
		}
		leader.Key = resp.Key
		c.checkHeldAt(resp.Key, resp.Header.Revision)
	} else {
		resp, err := callLockService(c, "campaign", etcdpb.NewElectionClient(c.conn).Campaign,
			&etcdpb.CampaignRequest{Name: leader.Name, Lease: lease.ID, Value: []byte("elected")})
		if err != nil {
			return err
		}
		leader = resp.Leader
	}
	c.reconnect()
	c.useLock(leader.Key)
	// If the release fails, the lease expires.
	switch elections := etcdpb.NewElectionClient(c.conn); {
	case c.oneIn(8):
	case byLock:
		_, _ = callLockService(c, "unlock", etcdpb.NewLockClient(c.conn).Unlock, &etcdpb.UnlockRequest{Key: leader.Key})
	default:
		_, _ = callLockService(c, "proclaim", elections.Proclaim, &etcdpb.ProclaimRequest{Leader: leader, Value: []byte("leaving")})
		_, _ = callLockService(c, "resign", elections.Resign, &etcdpb.ResignRequest{Leader: leader})
	}
	return nil
}

// queueAt returns a request for all keys of the queue. Revision 0 is the present.
func queueAt(revision int64) *etcdpb.RequestOp {
	return rangeOp(&etcdpb.RangeRequest{Key: []byte(queueName + "/"), RangeEnd: []byte(queueName + "0"), Revision: revision})
}

// checkOldest reports an error unless a key is the oldest one in the response to queueAt.
func (c *etcdClient) checkOldest(key []byte, resp *etcdpb.ResponseOp) {
	queue := resp.GetResponseRange().Kvs
	own := slices.IndexFunc(queue, func(kv *etcdpb.KeyValue) bool { return bytes.Equal(kv.Key, key) })
	if own < 0 || slices.ContainsFunc(queue, func(kv *etcdpb.KeyValue) bool { return kv.CreateRevision < queue[own].CreateRevision }) {
		c.t.Errorf("the %s: %s has got the lock, but the queue is %v", c.name, key, queue)
	}
}

// checkHeldAt checks that a key held the lock at a revision.
func (c *etcdClient) checkHeldAt(key []byte, revision int64) {
	ctx, cancel := context.WithTimeout(c.ctx, 3*time.Second)
	defer cancel()
	resp, err := etcdpb.NewKVClient(c.conn).Txn(ctx, &etcdpb.TxnRequest{Success: ops(queueAt(revision))})
	c.count("read at the revision of a lock", err == nil)
	if err == nil {
		c.checkOldest(key, resp.Responses[0])
	}
}

// useLock writes ownerKey twice, with a pause in between. The second write must find the value of the first one.
func (c *etcdClient) useLock(key []byte) {
	exists := &etcdpb.Compare{Key: key, Target: etcdpb.Compare_VERSION, Result: etcdpb.Compare_GREATER, TargetUnion: &etcdpb.Compare_Version{}}
	put := &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: []byte(ownerKey), Value: key, PrevKv: true}}
	write := &etcdpb.TxnRequest{Compare: []*etcdpb.Compare{exists}, Success: ops(queueAt(0), &etcdpb.RequestOp{Request: put})}
	for _, second := range []bool{false, true} {
		if second && !ctxutil.Sleep(c.ctx, time.Duration(c.rnd.Int64N(int64(time.Second)))) {
			return
		}
		resp, err := callLockService(c, "write under the lock", etcdpb.NewKVClient(c.conn).Txn, write)
		if err != nil || !resp.Succeeded {
			return
		}
		c.checkOldest(key, resp.Responses[0])
		if last := resp.Responses[1].GetResponsePut().PrevKv.GetValue(); second && !bytes.Equal(last, key) {
			c.t.Errorf("the %s: %s has written while %s held the lock", c.name, last, key)
		}
	}
}

// observe follows the leaders for a while. Each response must have a later leader, or a later value of the same leader.
func (c *etcdClient) observe() {
	ctx, cancel := context.WithTimeout(c.ctx, 30*time.Second)
	defer cancel()
	stream, err := etcdpb.NewElectionClient(c.conn).Observe(ctx, &etcdpb.LeaderRequest{Name: []byte(queueName)})
	for last := (&etcdpb.KeyValue{}); err == nil; {
		var resp *etcdpb.LeaderResponse
		if resp, err = stream.Recv(); err != nil {
			break
		}
		if kv := resp.Kv; kv.CreateRevision < last.CreateRevision || kv.CreateRevision == last.CreateRevision && kv.Version != last.Version+1 {
			c.t.Errorf("the %s: an observer gets %v after %v", c.name, kv, last)
		}
		last = resp.Kv
		c.count("observed leader", true)
	}
	if !history.EtcdExcused(err) {
		c.t.Errorf("the %s: an observer fails: %v", c.name, err)
	}
}
