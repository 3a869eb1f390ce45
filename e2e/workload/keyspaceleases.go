package workload

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/e2e/history"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// longTTL is the least TTL in seconds for which a keyspace stores the time that is left.
const longTTL = 301

// isLongLease reports whether grant has chosen an id for longTTL.
func isLongLease(id int64) bool { return id%1000 == longTTL }

// grant returns a new lease, or 0.
func (c *etcdClient) grant(ttl int64) (id int64) {
	req := &etcdpb.LeaseGrantRequest{ID: 1000*c.serials.Add(1) + ttl, TTL: ttl}
	if recordCall(c, "grant", etcdpb.NewLeaseClient(c.conn).LeaseGrant, req).Err != nil {
		return 0
	}
	return req.ID
}

func (c *etcdClient) revoke(id int64) *history.EtcdCall {
	req := &etcdpb.LeaseRevokeRequest{ID: id}
	return recordCall(c, "revoke", etcdpb.NewLeaseClient(c.conn).LeaseRevoke, req)
}

func (c *etcdClient) renew(id int64) *history.EtcdCall {
	req := &etcdpb.LeaseKeepAliveRequest{ID: id}
	return c.record("keep-alive", req, func(ctx context.Context) (history.EtcdResponse, error) {
		stream, err := etcdpb.NewLeaseClient(c.conn).LeaseKeepAlive(ctx)
		if err != nil {
			return nil, err
		}
		_ = stream.Send(req) // Recv returns the reason of a failure
		return stream.Recv()
	})
}

func (c *etcdClient) timeToLive(id int64) *history.EtcdCall {
	req := &etcdpb.LeaseTimeToLiveRequest{ID: id, Keys: true}
	return recordCall(c, "time to live", etcdpb.NewLeaseClient(c.conn).LeaseTimeToLive, req)
}

// useLease grants a lease, attaches keys and renews it for a while. It then revokes the lease or lets it expire. Some calls meet the
// lease at the moment of its expiry.
func (c *etcdClient) useLease(mayBeLong bool) {
	ttl := oneOf[int64](c.rnd, 2, 2, 3, 8)
	if mayBeLong && c.oneIn(6) {
		ttl = longTTL
	}
	id := c.grant(ttl)
	if id == 0 {
		return
	}
	renewed := time.Now()
	attach := func(id int64) *history.EtcdCall { return c.put(c.key(), id) }
	own := fmt.Appendf(nil, "%s%d/%d", leasedKeys, ttl, c.rnd.IntN(8))
	c.txn("put with a lease", &etcdpb.TxnRequest{Success: ops(c.putOp(own, id), c.putOp(c.key(), id))})
	for range c.rnd.IntN(4) {
		if !ctxutil.Sleep(c.ctx, time.Duration(c.rnd.Int64N(int64(min(ttl, 8)*int64(time.Second))))) {
			return
		}
		if oneOf(c.rnd, c.renew, c.renew, c.renew, c.timeToLive, attach)(id).Err != nil {
			c.reconnect()
		}
		renewed = time.Now()
	}
	switch n := c.rnd.IntN(3); {
	case ttl == longTTL:
	case n == 0:
		c.revoke(id)
	case n == 1:
		expiry := renewed.Add(time.Duration(ttl)*time.Second - time.Duration(c.rnd.Int64N(int64(10*time.Millisecond))))
		if ctxutil.Sleep(c.ctx, time.Until(expiry)) {
			oneOf(c.rnd, c.renew, c.renew, c.timeToLive, attach, c.revoke)(id)
		}
	}
}

// UseRevokedLease grants a lease at one node, and revokes it at another. The first node must then neither renew the lease nor show
// its key, even if it still takes itself for the sequencer.
func (k *Keyspace) UseRevokedLease(first, second grpc.ClientConnInterface) {
	c := k.clientAt(first)
	id, key := c.grant(8), c.key()
	if id == 0 || c.put(key, id).Err != nil || k.clientAt(second).revoke(id).Err != nil {
		return
	}
	if c.oneIn(2) {
		c.renew(id)
	} else {
		c.readAtSequencer(key)
	}
}

// awaitExpiry waits until no key has one of some leases. It only reads, so the keyspace has to end the leases of its own accord.
func (c *etcdClient) awaitExpiry(limit time.Duration, some func(id int64) bool) {
	c.until("the leases expire", limit, func() error {
		call := c.one("range", rangeOp(&etcdpb.RangeRequest{Key: leasedKeys, RangeEnd: sharedKeysEnd}))
		for _, kv := range rangeOf(call).GetKvs() {
			if kv.Lease != 0 && some(kv.Lease) {
				return fmt.Errorf("%q still has lease %d", kv.Key, kv.Lease)
			}
		}
		return call.Err
	})
}
