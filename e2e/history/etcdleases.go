package history

import (
	"errors"
	"fmt"
	"slices"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// leaseLifetime is what clients know of a lease whose grant was acknowledged. Clients use no other leases.
type leaseLifetime struct {
	granted   time.Duration // when the grant returned
	promised  time.Duration // the TTL after the start of the last acknowledged grant or renewal
	revoked   time.Duration // the start of the first revocation that may have happened, or never
	lastAlive time.Duration // the start of the last call that found the lease
	lastPut   int64         // the last revision that attached a key

	revocations int         // that were acknowledged
	ended       []*EtcdCall // the calls that found the lease gone, or ended it
}

// mayEnd returns nil if the lease may have ended by a time.
func (l *leaseLifetime) mayEnd(by time.Duration) error {
	switch {
	case by < min(l.promised, l.revoked):
		return fmt.Errorf("has ended early: by %s, although it was promised until %s", by, l.promised)
	case by < l.lastAlive:
		return fmt.Errorf("has come back: it had ended by %s, and was found after %s", by, l.lastAlive)
	}
	return nil
}

// leaseOf returns the id of the lease that a request names, or 0. A transaction names at most one.
func leaseOf(call *EtcdCall) int64 {
	if req, ok := call.Request.(interface{ GetID() int64 }); ok {
		return req.GetID()
	}
	for _, op := range operations(call.Request) {
		if id := op.GetRequestPut().GetLease(); id != 0 {
			return id
		}
	}
	return 0
}

func (c *etcdChecker) collectLeases() {
	c.leases = map[int64]*leaseLifetime{}
	for _, call := range c.calls {
		if resp, ok := call.Response.(*etcdpb.LeaseGrantResponse); ok && call.Err == nil {
			c.leases[resp.ID] = &leaseLifetime{granted: call.Return, promised: call.Call + time.Duration(resp.TTL)*time.Second, revoked: never}
		}
	}
	for _, call := range c.calls {
		if l := c.leases[leaseOf(call)]; l != nil {
			l.note(call)
		}
	}
	for rev, events := range c.events {
		for _, e := range events {
			if l := c.leases[e.Kv.Lease]; l != nil {
				l.lastPut = int64(rev)
			}
		}
	}
}

func (l *leaseLifetime) note(call *EtcdCall) {
	if _, ok := call.Request.(*etcdpb.LeaseRevokeRequest); ok && EtcdOutcome(call.Err) != Aborted {
		l.revoked = min(l.revoked, call.Call)
	}
	alive, ended := false, errors.Is(call.Err, etcdpb.ErrLeaseNotFound)
	if call.Err == nil {
		switch resp := call.Response.(type) {
		case *etcdpb.LeaseKeepAliveResponse:
			if alive, ended = resp.TTL > 0, resp.TTL <= 0; alive {
				l.promised = max(l.promised, call.Call+time.Duration(resp.TTL)*time.Second)
			}
		case *etcdpb.LeaseTimeToLiveResponse:
			alive, ended = resp.TTL >= 0, resp.TTL < 0
		case *etcdpb.LeaseRevokeResponse:
			alive, ended = true, true
			l.revocations++
		case *etcdpb.TxnResponse:
			alive = len(call.Request.(*etcdpb.TxnRequest).Compare) == 0 && resp.Responses[0].GetResponsePut() != nil
		}
	}
	if alive {
		l.lastAlive = max(l.lastAlive, call.Call)
	}
	if ended && call.Call > l.granted {
		l.ended = append(l.ended, call)
	}
}

// checkEndOfLease returns nil if the expiry or the revocation of a lease explains a revision that has only deletions.
func (c *etcdChecker) checkEndOfLease(rev int64) error {
	id := c.store.get(string(c.events[rev][0].Kv.Key), rev-1).GetLease()
	l := c.leases[id]
	if l == nil {
		return errors.New("its first key had no lease")
	}
	step := c.store.step(rev - 1)
	if step.endLease(id); !sameEvents(step.events, c.events[rev]) {
		return fmt.Errorf("they are not exactly the keys of lease %d", id)
	}
	if l.lastPut > rev {
		return fmt.Errorf("lease %d got another key at revision %d", id, l.lastPut)
	}
	if err := l.mayEnd(c.seen[rev]); err != nil {
		return fmt.Errorf("lease %d %w", id, err)
	}
	return nil
}

// checkLeases checks the calls that have told of the end of a lease, or have listed its keys.
func (c *etcdChecker) checkLeases() error {
	for id, l := range c.leases {
		if l.revocations > 1 {
			return fmt.Errorf("lease %d was revoked %d times", id, l.revocations)
		}
		for _, call := range l.ended {
			if err := l.mayEnd(call.Return); err != nil {
				return fmt.Errorf("lease %d %w\nthe call: %s", id, err, call)
			}
			rev := c.lastRevision()
			if call.Err == nil {
				rev = call.Response.GetHeader().GetRevision()
			}
			if l.lastPut > rev || len(c.store.at(rev).leased(id)) > 0 {
				return fmt.Errorf("lease %d has ended, but it has keys at revision %d or later\nthe call: %s", id, rev, call)
			}
		}
	}
	for _, call := range c.calls {
		if req, ok := call.Request.(*etcdpb.LeaseTimeToLiveRequest); ok && req.Keys && call.Err == nil {
			var got, want []string
			for _, key := range call.Response.(*etcdpb.LeaseTimeToLiveResponse).Keys {
				got = append(got, string(key))
			}
			for _, kv := range c.store.at(call.Response.GetHeader().GetRevision()).leased(req.ID) {
				want = append(want, string(kv.Key))
			}
			if slices.Sort(got); !slices.Equal(got, want) {
				return fmt.Errorf("lease %d has the keys %.40q in the model\nthe call: %s", req.ID, want, call)
			}
		}
	}
	return nil
}
