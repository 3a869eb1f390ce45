package workload

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/e2e/history"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// KeyspaceName is the name with which a Keyspace calls its Pacer.
const KeyspaceName = "keyspace"

// Keyspace is a workload that uses etcd's API, and checks all that its clients see with history.CheckEtcd. It must be the only
// client of a new keyspace that has no limits. One of its watchers records every revision, and the workload never compacts
// beyond that watcher, so the checker has the whole history.
type Keyspace struct {
	t       testing.TB
	name    string // for the Pacer, and in messages
	pace    Pacer
	connect func(*rand.Rand) grpc.ClientConnInterface
	limits  history.EtcdLimits
	*stopwatch

	serials  atomic.Int64 // makes values and the ids of leases unique
	recorder *etcdWatcher
	watchers []*etcdWatcher

	mu        sync.Mutex
	seeds     *rand.Rand
	latest    int64 // the highest revision that a client has seen
	calls     []*history.EtcdCall
	watches   []*history.EtcdWatch
	succeeded map[string]int
}

// NewKeyspace returns a workload that is not running. connect returns a connection to the etcd port of a random node.
func NewKeyspace(t testing.TB, seed uint64, pace Pacer, connect func(*rand.Rand) grpc.ClientConnInterface) *Keyspace {
	k := &Keyspace{
		t: t, name: KeyspaceName, pace: pace, connect: connect, stopwatch: newStopwatch(), seeds: rand.New(rand.NewPCG(seed, 0)), latest: 1,
		succeeded: map[string]int{},
	}
	k.recorder, k.watchers = newEtcdWatchers()
	return k
}

// Run starts the clients. Call finish once all faults have ended. It stops the clients, checks that the keyspace serves requests
// and that leases expire, and then checks the history of all rounds so far.
func (k *Keyspace) Run(round int) (finish func()) {
	useLease := func(c *etcdClient) { c.useLease(round == 1) }
	ctx, clients := k.startClients((*etcdClient).useKeys, (*etcdClient).useKeys, (*etcdClient).useKeys, useLease, useLease)
	for _, w := range append([]*etcdWatcher{k.recorder}, k.watchers...) {
		c := k.newClient(ctx)
		clients.Go(func() { c.follow(w) })
	}
	return func() {
		clients.stop()
		c := k.newClient(k.t.Context())
		c.until("a put succeeds", WaitTimeout, func() error { return c.put(c.key(), 0).Err })
		c.awaitExpiry(WaitTimeout, func(id int64) bool { return !isLongLease(id) })
		k.check(c, k.watchers)
	}
}

// check lets watchers catch up, and checks the history.
func (k *Keyspace) check(c *etcdClient, watchers []*etcdWatcher) {
	for _, w := range append(slices.Clip(watchers), k.recorder) {
		c.catchUp(w)
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if err := history.CheckEtcd(k.calls, k.watches, k.limits); err != nil {
		k.t.Fatalf("the %s: %v", k.name, err)
	}
	k.t.Logf("the %s: %d calls, %d watches and %d revisions were checked", k.name, len(k.calls), len(k.watches), k.latest)
}

// Finish waits until all leases have expired, deletes the large keys, and compacts physically to a last revision that has one put.
// It checks the history, and returns the keys that are left.
func (k *Keyspace) Finish() (live []*etcdpb.KeyValue) {
	c := k.newClient(k.t.Context())
	c.awaitExpiry(longTTL*time.Second+WaitTimeout, func(int64) bool { return true })
	c.until("no lease is left", longTTL*time.Second+WaitTimeout, func() error {
		resp, err := etcdpb.NewLeaseClient(c.conn).LeaseLeases(c.ctx, &etcdpb.LeaseLeasesRequest{})
		if len(resp.GetLeases()) > 0 {
			return fmt.Errorf("these have not expired: %v", resp.Leases)
		}
		return err
	})
	c.until("the large keys are deleted", WaitTimeout, func() error { return c.one("delete", deleteOp(largeKeys, largeKeysEnd, false)).Err })
	c.until("the history is compacted", WaitTimeout, func() error {
		if call := c.put(c.key(), 0); call.Err != nil {
			return call.Err
		}
		c.catchUp(k.recorder)
		return c.compact(k.recorder.reached(), true).Err
	})
	live = c.readAll()
	k.check(c, nil)
	return live
}

func (c *etcdClient) readAll() (live []*etcdpb.KeyValue) {
	c.until("all keys are read", WaitTimeout, func() error {
		call := c.one("range", rangeOp(&etcdpb.RangeRequest{Key: allKeys, RangeEnd: allKeys}))
		live = rangeOf(call).GetKvs()
		return call.Err
	})
	return live
}

// Skip tells the workload that d has passed for the whole cluster, although Go's clock has not advanced.
func (k *Keyspace) Skip(d time.Duration) { k.skipped.Add(int64(d)) }

// Succeeded returns how often each kind of operation has succeeded, among those that were tried.
func (k *Keyspace) Succeeded() map[string]int {
	k.mu.Lock()
	defer k.mu.Unlock()
	return maps.Clone(k.succeeded)
}

func (k *Keyspace) count(name string, succeeded bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	name = k.name + ": " + name
	if k.succeeded[name] += 0; succeeded {
		k.succeeded[name]++
	}
}

// Revision returns the highest revision that a client has seen.
func (k *Keyspace) Revision() int64 {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.latest
}

// etcdClient is one client of a keyspace. It belongs to one goroutine.
type etcdClient struct {
	*Keyspace
	ctx  context.Context
	rnd  *rand.Rand
	conn grpc.ClientConnInterface
}

func (k *Keyspace) newClient(ctx context.Context) *etcdClient {
	k.mu.Lock()
	c := &etcdClient{Keyspace: k, ctx: ctx, rnd: rand.New(rand.NewPCG(k.seeds.Uint64(), 0))}
	k.mu.Unlock()
	c.reconnect()
	return c
}

// clientAt returns a client of one node.
func (k *Keyspace) clientAt(conn grpc.ClientConnInterface) *etcdClient {
	c := k.newClient(context.Background())
	c.conn = conn
	return c
}

func (c *etcdClient) reconnect()       { c.conn = c.connect(c.rnd) }
func (c *etcdClient) wait() bool       { return c.pace.wait(c.ctx, c.name) }
func (c *etcdClient) oneIn(n int) bool { return c.rnd.IntN(n) == 0 }

// startClients starts one client for each kind of work. A client picks a node before each turn.
func (k *Keyspace) startClients(works ...func(*etcdClient)) (context.Context, *clientGroup) {
	ctx, clients := newClientGroup(context.Background(), k.t)
	for _, work := range works {
		c := k.newClient(ctx)
		clients.Go(func() {
			for c.wait() {
				c.reconnect()
				work(c)
			}
		})
	}
	return ctx, clients
}

func oneOf[T any](rnd *rand.Rand, choices ...T) T { return choices[rnd.IntN(len(choices))] }

// until repeats try at random nodes until it succeeds, and fails the test after the limit. It belongs on the goroutine of the test.
func (c *etcdClient) until(what string, limit time.Duration, try func() error) {
	defer func(ctx context.Context) { c.ctx = ctx }(c.ctx)
	parent := c.ctx
	pauses := ctxutil.Backoff{First: 100 * time.Millisecond, Most: 5 * time.Second}
	for began := time.Now(); ; {
		var cancel context.CancelFunc
		c.ctx, cancel = context.WithTimeout(parent, WaitTimeout)
		c.reconnect()
		err := try()
		if cancel(); err == nil {
			return
		} else if time.Since(began) > limit {
			c.t.Fatalf("the %s: expected that %s within %s: %v", c.name, what, limit, err)
		}
		time.Sleep(pauses.Next())
	}
}

// recordCall is record for a unary call.
func recordCall[Req proto.Message, Resp history.EtcdResponse](c *etcdClient, name string,
	rpc func(context.Context, Req, ...grpc.CallOption) (Resp, error), req Req) *history.EtcdCall {
	return c.record(name, req, func(ctx context.Context) (history.EtcdResponse, error) { return rpc(ctx, req) })
}

// record makes a call, and adds it to the history.
func (c *etcdClient) record(name string, req proto.Message, do func(context.Context) (history.EtcdResponse, error)) *history.EtcdCall {
	timeout := oneOf(c.rnd, time.Second, 3*time.Second, 10*time.Second)
	if proto.Size(req) > 100<<10 { // such requests are rare, and slow links take seconds for them
		timeout = 10 * time.Second
	}
	ctx, cancel := context.WithTimeout(c.ctx, timeout)
	defer cancel()
	call := &history.EtcdCall{Call: c.now(), Request: req}
	call.Response, call.Err = do(ctx)
	call.Return = c.now()
	c.count(name, call.Err == nil)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.calls = append(c.calls, call); call.Err == nil {
		c.latest = max(c.latest, call.Response.GetHeader().GetRevision())
	}
	return call
}

// one makes the call for a single operation, and records it as a transaction.
func (c *etcdClient) one(name string, op *etcdpb.RequestOp) *history.EtcdCall {
	return c.record(name, &etcdpb.TxnRequest{Success: ops(op)}, func(ctx context.Context) (history.EtcdResponse, error) {
		kv, out := etcdpb.NewKVClient(c.conn), &etcdpb.ResponseOp{}
		var header *etcdpb.ResponseHeader
		var failure error
		switch op := op.Request.(type) {
		case *etcdpb.RequestOp_RequestRange:
			resp, err := kv.Range(ctx, op.RequestRange)
			out.Response, header, failure = &etcdpb.ResponseOp_ResponseRange{ResponseRange: resp}, resp.GetHeader(), err
		case *etcdpb.RequestOp_RequestPut:
			resp, err := kv.Put(ctx, op.RequestPut)
			out.Response, header, failure = &etcdpb.ResponseOp_ResponsePut{ResponsePut: resp}, resp.GetHeader(), err
		case *etcdpb.RequestOp_RequestDeleteRange:
			resp, err := kv.DeleteRange(ctx, op.RequestDeleteRange)
			out.Response, header, failure = &etcdpb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: resp}, resp.GetHeader(), err
		}
		return &etcdpb.TxnResponse{Header: header, Succeeded: true, Responses: []*etcdpb.ResponseOp{out}}, failure
	})
}

func (c *etcdClient) txn(name string, req *etcdpb.TxnRequest) *history.EtcdCall {
	return recordCall(c, name, etcdpb.NewKVClient(c.conn).Txn, req)
}

func (c *etcdClient) compact(rev int64, physical bool) *history.EtcdCall {
	req := &etcdpb.CompactionRequest{Revision: rev, Physical: physical}
	return recordCall(c, "compact", etcdpb.NewKVClient(c.conn).Compact, req)
}

// rangeOf returns the response to a call of one range, or nil after an error.
func rangeOf(call *history.EtcdCall) *etcdpb.RangeResponse {
	return call.Response.(*etcdpb.TxnResponse).Responses[0].GetResponseRange()
}
