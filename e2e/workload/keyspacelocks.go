package workload

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// A lock is a key with a short lease. The checks in this file say when a lock must last and when it must end, so they need a cluster
// that has no other faults than theirs. They belong on the goroutine of the test. A round may be running.

const (
	// lockTTL is in seconds.
	lockTTL = 4
	// lockEndsWithin bounds the time from the last renewal of a lock to its end. It allows for a new sequencer, which gives the
	// lease its full TTL again.
	lockEndsWithin = 2*lockTTL*time.Second + 5*time.Second
	// renewalPause is the time between two renewals of a lock.
	renewalPause = 500 * time.Millisecond
)

func lockKey() []byte { return slices.Concat(leasedKeys, []byte("lock")) }

// mustGrant returns a new lease.
func (c *etcdClient) mustGrant(ttl int64) (id int64) {
	c.until("a lease is granted", WaitTimeout, func() error {
		if id = c.grant(ttl); id == 0 {
			return errors.New("the grant has failed")
		}
		return nil
	})
	return id
}

// lock puts lockKey with a new lease, and returns the lease.
func (c *etcdClient) lock() (id int64) {
	c.until("a lock is taken", WaitTimeout, func() error {
		id = c.mustGrant(lockTTL)
		return c.put(lockKey(), id).Err
	})
	return id
}

// HoldLock renews a lock while disturb runs, and fails the test if the lock ends. The same stream also renews a long lease, as
// with etcd's Go client. HoldLock then abandons the lock, which must end in time.
func (k *Keyspace) HoldLock(during string, disturb func()) {
	c := k.newClient(k.t.Context())
	long := c.mustGrant(longTTL)
	id := c.lock()
	ctx, renewing := newClientGroup(c.ctx, k.t)
	defer renewing.stop()
	holder := k.newClient(ctx)
	renewing.Go(func() {
		for holder.keepAlive(long, id) && ctxutil.Sleep(ctx, renewalPause/5) {
			holder.reconnect()
		}
	})
	time.Sleep(2 * renewalPause)
	disturb()
	time.Sleep(4 * renewalPause)
	c.until("the lock is read", WaitTimeout, func() error {
		call := c.one("range", getOp(lockKey()))
		if call.Err == nil && len(rangeOf(call).Kvs) == 0 {
			k.t.Fatalf("the %s: lease %d of %d s has ended during %s, although it was being renewed", k.name, id, lockTTL, during)
		}
		return call.Err
	})
	renewing.stop()
	c.awaitExpiry(lockEndsWithin, func(lease int64) bool { return lease == id })
	c.revoke(long) // it expires if that fails
	k.count("lock held during "+during, true)
}

// keepAlive renews leases on one stream, without waiting for the responses. It returns true when the stream fails, and false when a
// lease has ended. The renewals are not recorded, so the checker expects less of these leases than HoldLock does.
func (c *etcdClient) keepAlive(ids ...int64) (alive bool) {
	var sender sync.WaitGroup
	defer sender.Wait()
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	stream, err := etcdpb.NewLeaseClient(c.conn).LeaseKeepAlive(ctx)
	if err != nil {
		return true
	}
	sender.Go(func() {
		for more := true; more; more = ctxutil.Sleep(ctx, renewalPause) {
			for _, id := range ids {
				_ = stream.Send(&etcdpb.LeaseKeepAliveRequest{ID: id}) // Recv returns the reason of a failure
			}
		}
	})
	for {
		if resp, err := stream.Recv(); err != nil || resp.TTL <= 0 {
			return err != nil
		}
	}
}

// SendBacklog sends writes that take one batch each, and waits for them. A long comparison makes each request as large as a batch
// may be, which costs much less CPU time than to store as many bytes.
func (k *Keyspace) SendBacklog(batches int) {
	compare := &etcdpb.Compare{Key: lockKey(), Target: etcdpb.Compare_VALUE, TargetUnion: &etcdpb.Compare_Value{Value: make([]byte, 1<<20)}}
	var writers sync.WaitGroup
	for range batches {
		c := k.newClient(k.t.Context())
		writers.Go(func() {
			c.txn("write of a backlog", &etcdpb.TxnRequest{Compare: []*etcdpb.Compare{compare}, Failure: ops(c.putOp(c.key(), 0))})
		})
	}
	writers.Wait()
}

// AbandonLockOnFullDisks takes a lock, and renews it until fill has made the keyspace refuse puts for lack of space. The lock must
// then end in time, while puts are still refused.
func (k *Keyspace) AbandonLockOnFullDisks(fill func()) {
	c := k.newClient(k.t.Context())
	id := c.lock()
	refused := func() error {
		if err := c.put(c.key(), 0).Err; !errors.Is(err, etcdpb.ErrNoSpace) {
			return fmt.Errorf("a put returns the error %v", err)
		}
		return nil
	}
	fill()
	c.until("puts are refused for lack of space", WaitTimeout, func() error {
		c.renew(id)
		return refused()
	})
	c.awaitExpiry(lockEndsWithin, func(lease int64) bool { return lease == id })
	c.until("puts are still refused", WaitTimeout, refused)
	k.count("lock abandoned on full disks", true)
}
