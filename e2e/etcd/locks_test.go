package etcd

import (
	"bytes"
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// routeOfLocks is route for the Lock and Election services.
func routeOfLocks(req proto.Message) (method, path string, resp proto.Message) {
	switch req.(type) {
	case *lockpb.LockRequest:
		return lockpb.Lock_Lock_FullMethodName, "/v3/lock/lock", &lockpb.LockResponse{}
	case *lockpb.UnlockRequest:
		return lockpb.Lock_Unlock_FullMethodName, "/v3/lock/unlock", &lockpb.UnlockResponse{}
	case *electionpb.CampaignRequest:
		return electionpb.Election_Campaign_FullMethodName, "/v3/election/campaign", &electionpb.CampaignResponse{}
	case *electionpb.ProclaimRequest:
		return electionpb.Election_Proclaim_FullMethodName, "/v3/election/proclaim", &electionpb.ProclaimResponse{}
	case *electionpb.ResignRequest:
		return electionpb.Election_Resign_FullMethodName, "/v3/election/resign", &electionpb.ResignResponse{}
	case *electionpb.LeaderRequest:
		return electionpb.Election_Leader_FullMethodName, "/v3/election/leader", &electionpb.LeaderResponse{}
	}
	return routeOfAuth(req)
}

// compareLocks sends the requests of the Lock and Election services that do not wait, as gRPC and as JSON.
func compareLocks(p *pair) {
	const lease, negative, unknown = 0xab, -0xcd, 9
	p.mustCall(&pb.LeaseGrantRequest{ID: lease, TTL: 7200})
	p.mustCall(&pb.LeaseGrantRequest{ID: negative, TTL: 7200})
	asJSON := func(req proto.Message) {
		_, path, _ := route(req)
		p.post(path, req)
	}
	for _, send := range []func(proto.Message){func(req proto.Message) { p.call(req) }, asJSON} {
		for _, name := range []string{"", "a", "a/", "\xff\x00"} {
			for _, id := range []int64{lease, negative, unknown} {
				name, key := []byte(name), fmt.Appendf(nil, "%s/%x", name, id)
				send(&lockpb.LockRequest{Name: name, Lease: id})
				send(&lockpb.LockRequest{Name: name, Lease: id})
				send(&electionpb.LeaderRequest{Name: name})
				send(&lockpb.UnlockRequest{Key: key})
				send(&lockpb.UnlockRequest{Key: key})
				send(&electionpb.LeaderRequest{Name: name})

				leader := &electionpb.LeaderKey{Name: name, Key: key, Rev: p.revision() + 1, Lease: id}
				former := &electionpb.LeaderKey{Name: name, Key: key, Rev: 1, Lease: id}
				for _, value := range []string{"1", "1", "2"} {
					send(&electionpb.CampaignRequest{Name: name, Lease: id, Value: []byte(value)})
				}
				for _, l := range []*electionpb.LeaderKey{nil, {Lease: id}, former, leader, leader} {
					send(&electionpb.ProclaimRequest{Leader: l, Value: []byte("3")})
					send(&electionpb.LeaderRequest{Name: name})
					send(&electionpb.ResignRequest{Leader: l})
				}
			}
		}
		send(&lockpb.UnlockRequest{})
	}
	// As JSON, a campaign has a lower limit than in etcd.
	p.call(&electionpb.CampaignRequest{Name: []byte("a"), Lease: lease, Value: bytes.Repeat([]byte{'x'}, 1537<<10)})
	p.mustCall(&electionpb.CampaignRequest{Name: []byte("a"), Lease: lease, Value: []byte("1")})
	p.postText("/v3/election/observe", []byte(`{"name": "YQ=="}`), 1)
	p.finish()

	// Each server chooses another id for a new lease, so nothing is compared after this.
	for _, e := range []endpoint{p.reference, p.nodes[0]} {
		ctx := p.t.Context()
		leader := must(electionpb.NewElectionClient(e.conn).Campaign(ctx, &electionpb.CampaignRequest{Name: []byte("b")}))(p.t).Leader
		life := must(pb.NewLeaseClient(e.conn).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: leader.Lease, Keys: true}))(p.t)
		if life.GrantedTTL != 60 || len(life.Keys) != 1 || !bytes.Equal(life.Keys[0], leader.Key) {
			p.t.Errorf("%s: a campaign without a lease has the key %s and the lease %v", e.host, leader.Key, life)
		}
	}
}

// waiter is a call that waits at etcd and at a node.
type waiter struct {
	p      *pair
	req    proto.Message
	cancel context.CancelFunc
	calls  sync.WaitGroup
	resps  [2]proto.Message // of etcd and of the node
	errs   [2]error
}

// enqueue begins a call that waits, and returns once both servers have its key.
func (p *pair) enqueue(req proto.Message) *waiter {
	ctx, cancel := context.WithTimeout(p.t.Context(), requestLimit)
	w, next := &waiter{p: p, req: req, cancel: cancel}, p.revision()+1
	for i, e := range []endpoint{p.reference, oneOf(p.gen, p.nodes...)} {
		w.calls.Go(func() {
			method, _, resp := route(req)
			w.resps[i], w.errs[i] = resp, e.conn.Invoke(ctx, method, req, resp)
		})
	}
	p.awaitRevision(next)
	return w
}

// awaitRevision waits until both servers have reached a revision.
func (p *pair) awaitRevision(revision int64) {
	ctx, cancel := context.WithTimeout(p.t.Context(), requestLimit)
	defer cancel()
	for _, e := range []endpoint{p.reference, p.nodes[0]} {
		for must(pb.NewKVClient(e.conn).Range(ctx, &pb.RangeRequest{Key: []byte{0}}))(p.t).Header.Revision < revision {
			time.Sleep(5 * time.Millisecond)
		}
	}
}

// wins compares the responses to a call whose turn has come.
func (w *waiter) wins() {
	defer w.cancel()
	w.calls.Wait()
	w.p.requireEqual(w.req, must(w.resps[0], w.errs[0])(w.p.t), must(w.resps[1], w.errs[1])(w.p.t))
}

// leaves cancels the call, and waits until both servers have deleted its key.
func (w *waiter) leaves() {
	next := w.p.revision() + 1
	w.cancel()
	w.calls.Wait()
	w.p.awaitRevision(next)
}

// compareQueues compares waiters and observers. The final comparison of all events shows that both servers have written the same keys.
func compareQueues(p *pair) {
	for id := range int64(5) {
		p.mustCall(&pb.LeaseGrantRequest{ID: id + 1, TTL: 7200})
	}
	name := []byte("queue")
	ctx, cancel := context.WithTimeout(p.t.Context(), requestLimit)
	defer cancel()
	p.mustCall(&lockpb.LockRequest{Name: name, Lease: 5})
	observe := &electionpb.LeaderRequest{Name: name}
	ofEtcd := must(electionpb.NewElectionClient(p.reference.conn).Observe(ctx, observe))(p.t)
	ofNode := must(electionpb.NewElectionClient(p.nodes[1].conn).Observe(ctx, observe))(p.t)
	observed := func() { p.requireEqual(observe, must(ofEtcd.Recv())(p.t), must(ofNode.Recv())(p.t)) }
	observed()

	second := p.enqueue(&lockpb.LockRequest{Name: name, Lease: 4})
	impatient := p.enqueue(&lockpb.LockRequest{Name: name, Lease: 3})
	third := p.enqueue(&electionpb.CampaignRequest{Name: name, Lease: 2, Value: []byte("third")})
	p.enqueue(&electionpb.CampaignRequest{Name: name, Lease: 1}).leaves()
	impatient.leaves()

	p.mustCall(&lockpb.UnlockRequest{Key: []byte("queue/5")})
	second.wins()
	observed()
	p.mustCall(&pb.LeaseRevokeRequest{ID: 4})
	third.wins()
	observed()
	leader := third.resps[0].(*electionpb.CampaignResponse).Leader
	p.mustCall(&electionpb.ProclaimRequest{Leader: leader, Value: []byte("again")})
	observed()
	p.mustCall(&electionpb.ResignRequest{Leader: leader})
	p.mustCall(&electionpb.CampaignRequest{Name: name, Lease: 1, Value: []byte("last")})
	observed()
	p.finish()
}

func TestTheLockServiceAndEtcdsMutexExcludeEachOther(t *testing.T) {
	const contenders, turns, name = 6, 20, "shared"
	c := startSteadyCluster(t)
	host := hostOf(createKeyspace(t, c))
	ctx, cancel := context.WithTimeout(t.Context(), requestLimit)
	defer cancel()
	var holders, fence atomic.Int64
	hold := func(revision int64) {
		if n, last := holders.Add(1), fence.Swap(revision); n != 1 || revision <= last {
			t.Errorf("%d clients hold the lock, at revision %d after %d", n, revision, last)
		}
		time.Sleep(2 * time.Millisecond)
		holders.Add(-1)
	}
	var clients sync.WaitGroup
	defer clients.Wait()
	for i := range contenders {
		addr := c.EtcdAddrs()[i%len(c.EtcdAddrs())]
		client := must(clientv3.New(clientv3.Config{
			Endpoints: []string{addr}, Logger: zap.NewNop(), DialOptions: []grpc.DialOption{grpc.WithAuthority(host), grpc.WithNoProxy()},
		}))(t)
		t.Cleanup(func() { _ = client.Close() })
		session := must(concurrency.NewSession(client))(t)
		mutex, service := concurrency.NewMutex(session, name), lockpb.NewLockClient(client.ActiveConnection())
		turn := func() error {
			if err := mutex.Lock(ctx); err != nil {
				return err
			}
			hold(mutex.Header().Revision)
			return mutex.Unlock(ctx)
		}
		if i%2 == 0 {
			turn = func() error {
				resp, err := service.Lock(ctx, &lockpb.LockRequest{Name: []byte(name), Lease: int64(session.Lease())})
				if err != nil {
					return err
				}
				hold(resp.Header.Revision)
				_, err = service.Unlock(ctx, &lockpb.UnlockRequest{Key: resp.Key})
				return err
			}
		}
		clients.Go(func() {
			for range turns {
				if err := turn(); err != nil {
					t.Errorf("client %d: %v", i, err)
					return
				}
			}
		})
	}
}
