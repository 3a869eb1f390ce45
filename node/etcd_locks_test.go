package node

import (
	"bufio"
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
)

// lockName is the name of the lock and of the election in these tests.
var lockName = []byte("job")

// lockCall is a call of Lock or Campaign that runs in the background.
type lockCall struct {
	t      *testing.T
	lease  int64
	cancel context.CancelFunc
	done   chan struct{}
	key    []byte
	err    error
}

// startLockCall returns after a second, which is enough for a call to join the queue.
func startLockCall(ctx context.Context, t *testing.T, lease int64, call func(context.Context) (key []byte, err error)) *lockCall {
	c := &lockCall{t: t, lease: lease, done: make(chan struct{})}
	ctx, c.cancel = context.WithCancel(ctx)
	go func() {
		defer close(c.done)
		c.key, c.err = call(ctx)
	}()
	time.Sleep(time.Second)
	return c
}

func (c *portClient) lock(ctx context.Context, t *testing.T, lease int64) *lockCall {
	return startLockCall(ctx, t, lease, func(ctx context.Context) ([]byte, error) {
		resp, err := etcdpb.NewLockClient(c.conn).Lock(ctx, &etcdpb.LockRequest{Name: lockName, Lease: lease})
		return resp.GetKey(), err
	})
}

func (c *portClient) campaign(ctx context.Context, t *testing.T, lease int64) *lockCall {
	return startLockCall(ctx, t, lease, func(ctx context.Context) ([]byte, error) {
		resp, err := etcdpb.NewElectionClient(c.conn).Campaign(ctx, &etcdpb.CampaignRequest{Name: lockName, Lease: lease})
		return resp.GetLeader().GetKey(), err
	})
}

// lock calls Lock on a new connection, with a new lease of an hour.
func (p *etcdProc) lock() *lockCall {
	return dialPort(p.t, p.etcdAddr, nil).lock(p.t.Context(), p.t, p.mustGrant(3600))
}

func (p *etcdProc) unlock(holder *lockCall) {
	p.t.Helper()
	locks := etcdpb.NewLockClient(dialPort(p.t, p.etcdAddr, nil).conn)
	if _, err := locks.Unlock(testContext(p.t), &etcdpb.UnlockRequest{Key: holder.key}); err != nil {
		p.t.Fatal(err)
	}
}

// wantQueue fails unless the queue has the keys of these calls, in this order.
func (p *etcdProc) wantQueue(calls ...*lockCall) {
	p.t.Helper()
	p.countKeys() // waits for a leader
	resp := testutil.Result(p.Range(testContext(p.t), &etcdpb.RangeRequest{
		Key: []byte("job/"), RangeEnd: []byte("job0"), SortTarget: etcdpb.RangeRequest_CREATE, SortOrder: etcdpb.RangeRequest_ASCEND,
	}))(p.t)
	var got, want []string
	for _, kv := range resp.Kvs {
		got = append(got, fmt.Sprintf("%s of %d", kv.Key, kv.Lease))
	}
	for _, c := range calls {
		want = append(want, fmt.Sprintf("job/%x of %[1]d", c.lease))
	}
	if !slices.Equal(got, want) {
		p.t.Fatalf("the queue is %q, want %q", got, want)
	}
}

// result waits for the call.
func (c *lockCall) result() error {
	c.t.Helper()
	select {
	case <-c.done:
	case <-time.After(waitTimeout):
		c.t.Fatalf("the call with lease %x still waits", c.lease)
	}
	return c.err
}

func (c *lockCall) wantHeld() *lockCall {
	c.t.Helper()
	if err := c.result(); err != nil {
		c.t.Fatalf("the call with lease %x: %v", c.lease, err)
	}
	return c
}

func (c *lockCall) wantWaiting() {
	c.t.Helper()
	time.Sleep(time.Second)
	if ctxutil.IsClosed(c.done) {
		c.t.Fatalf("the call with lease %x has returned %q, %v", c.lease, c.key, c.err)
	}
}

func TestALockPassesThroughItsWaitersInOrder(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 3, nil)
		p := ps[0]
		first := p.lock().wantHeld()
		second, impatient := ps[1].lock(), ps[2].lock()
		third := dialPort(t, ps[2].etcdAddr, nil).campaign(t.Context(), t, p.mustGrant(3600))
		p.wantQueue(first, second, impatient, third)
		dialPort(t, ps[1].etcdAddr, nil).lock(t.Context(), t, first.lease).wantHeld() // the holder may ask again

		impatient.cancel()
		time.Sleep(2 * time.Minute) // no timeout of the node ends a wait
		third.wantWaiting()
		p.wantQueue(first, second, third)
		if got := testutil.Metric(t, ps[2].n.reg, "shardd_etcd_lock_waiters"); got != 1 {
			t.Errorf("the node counts %v waiters", got)
		}

		p.unlock(first)
		second.wantHeld()
		third.wantWaiting()
		testutil.Result(p.LeaseRevoke(testContext(t), &etcdpb.LeaseRevokeRequest{ID: second.lease}))(t)
		third.wantHeld()
		for _, p := range ps {
			p.wantNothingHeld()
			if got := testutil.Metric(t, p.n.reg, "shardd_keyspace_node_watchers"); got != 0 {
				t.Errorf("%s still has %v watchers", p.name, got)
			}
		}
	})
}

func TestAWaiterFailsWhenItsLeaseEnds(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		c, ctx := dialPort(t, p.etcdAddr, nil), t.Context()
		holder := p.lock().wantHeld()
		expiring, revoked, last := c.lock(ctx, t, p.mustGrant(5)), c.campaign(ctx, t, p.mustGrant(3600)), p.lock()
		wantPortError(t, "an expired lease", expiring.result(), codes.Unknown, "mutex: session is expired")
		testutil.Result(p.LeaseRevoke(ctx, &etcdpb.LeaseRevokeRequest{ID: revoked.lease}))(t)
		wantPortError(t, "a revoked lease", revoked.result(), codes.Unknown, "election: not leader")
		wantPortError(t, "an unknown lease", c.lock(ctx, t, revoked.lease).result(), codes.Unknown, "etcdserver: requested lease not found")
		last.wantWaiting()
		p.wantQueue(holder, last)
	})
}

func TestALockWithoutALeaseLastsAMinute(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		dialPort(t, p.etcdAddr, nil).lock(t.Context(), t, 0).wantHeld()
		next := p.lock()
		time.Sleep(55 * time.Second)
		next.wantWaiting()
		p.wantQueue(next.wantHeld())
	})
}

func TestWaitersKeepTheirPlacesThroughAFailover(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startEtcd(t, 3, nil))
		p := others[0]
		holder := sequencer.lock().wantHeld()
		orphan, impatient, last := sequencer.lock(), p.lock(), others[1].lock()
		sequencer.kill(0, 0)
		impatient.cancel() // its key can be deleted only after the election
		wantPortError(t, "a waiter at the dead node", orphan.result(), codes.Unavailable, "")
		time.Sleep(15 * time.Second)
		p.wantQueue(holder, orphan, last)

		again := dialPort(t, p.etcdAddr, nil).lock(t.Context(), t, orphan.lease)
		again.wantWaiting()
		p.unlock(holder)
		again.wantHeld()
		last.wantWaiting()
		p.unlock(again)
		last.wantHeld()
	})
}

func TestALockIsTakenOnceAlthoughTheSequencersReplyIsLost(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startEtcd(t, 3, nil))
		p := others[0]
		lease := p.mustGrant(3600)
		_, before := p.countKeys()
		clusterOf(t).Net.ChangeLink(sequencer.Host, p.Host, func(l *memnet.Link) { l.Latency = time.Minute })
		call := dialPort(t, p.etcdAddr, nil).lock(t.Context(), t, lease)
		others[1].wantQueue(call)
		if ctxutil.IsClosed(call.done) {
			t.Fatalf("the reply was not lost: %v", call.err)
		}
		sequencer.kill(0, 0)
		call.wantHeld()
		if count, revision := p.countKeys(); count != 1 || revision != before+1 {
			t.Errorf("%d keys at revision %d after %d", count, revision, before)
		}
	})
}

func TestACallThatIsCanceledWhileItJoinsLeavesNoKey(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startEtcd(t, 3, nil))
		sequencer.lock().wantHeld()
		lease := sequencer.mustGrant(3600)
		_, before := sequencer.countKeys()
		sequencer.slowCommits(others, 300*time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		wantPortError(t, "the call", dialPort(t, sequencer.etcdAddr, nil).lock(ctx, t, lease).result(), codes.DeadlineExceeded, "")
		time.Sleep(time.Second)
		if count, revision := sequencer.countKeys(); count != 1 || revision != before+2 {
			t.Errorf("%d keys at revision %d after %d", count, revision, before)
		}
	})
}

func TestACanceledCallDoesNotReleaseTheLockThatItsRetryHolds(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startEtcd(t, 3, nil))
		lease, client := sequencer.mustGrant(3600), dialPort(t, sequencer.etcdAddr, nil)
		sequencer.slowCommits(others, 300*time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		_, err := etcdpb.NewLockClient(client.conn).Lock(ctx, &etcdpb.LockRequest{Name: lockName, Lease: lease})
		wantPortError(t, "the first call", err, codes.DeadlineExceeded, "")
		holder := client.lock(t.Context(), t, lease).wantHeld()
		next := sequencer.lock()
		next.wantWaiting()
		sequencer.wantQueue(holder, next)
	})
}

// nextLeader fails unless the next response of an observer has a value.
func nextLeader(t *testing.T, observer etcdpb.Election_ObserveClient, value string) {
	t.Helper()
	if resp, err := observer.Recv(); err != nil || string(resp.Kv.Value) != value {
		t.Fatalf("the observer gets %v, %v, want the value %q", resp, err, value)
	}
}

func TestWaitersAndObserversOutlastAPartitionAndACompaction(t *testing.T) {
	// After the longer partition, the node has ended its watches.
	for _, partition := range []time.Duration{time.Second, time.Minute} {
		runInVirtualTime(t, partition.String(), func(t *testing.T) {
			sequencer, others := sequencerOf(startEtcd(t, 3, nil))
			p, ctx := others[0], t.Context()
			c := dialPort(t, p.etcdAddr, nil)
			holder := sequencer.lock().wantHeld()
			waiter := p.lock()
			hasLeader := metadata.AppendToOutgoingContext(ctx, etcdpb.RequireLeaderKey, etcdpb.RequireLeaderValue)
			demanding := c.lock(hasLeader, t, p.mustGrant(3600))
			observer := testutil.Result(etcdpb.NewElectionClient(c.conn).Observe(ctx, &etcdpb.LeaderRequest{Name: lockName}))(t)
			nextLeader(t, observer, "")

			peers := []*etcdProc{sequencer, others[1]}
			p.changeLinks(peers, func(l *memnet.Link) { l.Cut = true })
			sequencer.mustPut(fmt.Sprintf("job/%x", waiter.lease), "next", waiter.lease)
			sequencer.unlock(holder)
			sequencer.mustPut("other", "", 0)
			testutil.Result(sequencer.Compact(ctx, &etcdpb.CompactionRequest{Revision: sequencer.mustPut("other", "", 0), Physical: true}))(t)
			time.Sleep(partition)
			waiter.wantWaiting()
			p.changeLinks(peers, func(l *memnet.Link) { l.Cut = false })
			waiter.wantHeld()
			if partition < time.Minute {
				nextLeader(t, observer, "next")
				demanding.wantWaiting()
				return
			}
			_, err := observer.Recv()
			wantPortError(t, "the observer", err, codes.Unavailable, "")
			wantEtcdError(t, "a waiter that requires a leader", demanding.result(), etcdpb.ErrNoLeader)
		})
	}
}

func TestAnObserverSeesEachLeaderAndItsValues(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, ctx := startEtcd(t, 3, nil), testContext(t)
		elections, name := etcdpb.NewElectionClient(dialPort(t, ps[0].etcdAddr, nil).conn), &etcdpb.LeaderRequest{Name: lockName}
		observer := testutil.Result(etcdpb.NewElectionClient(dialPort(t, ps[1].etcdAddr, nil).conn).Observe(ctx, name))(t)
		_, err := elections.Leader(ctx, name)
		wantPortError(t, "no leader", err, codes.Unknown, "election: no leader")
		time.Sleep(time.Second)

		campaign := &etcdpb.CampaignRequest{Name: lockName, Lease: ps[0].mustGrant(3600), Value: []byte("a")}
		leader := testutil.Result(elections.Campaign(ctx, campaign))(t).Leader
		campaign.Value = []byte("b")
		testutil.Result(elections.Campaign(ctx, campaign))(t)
		next := ps[2].lock()
		proclaim := &etcdpb.ProclaimRequest{Leader: leader, Value: []byte("c")}
		testutil.Result(elections.Proclaim(ctx, proclaim))(t)
		if resp, err := elections.Leader(ctx, name); err != nil || string(resp.Kv.Value) != "c" || resp.Kv.CreateRevision != leader.Rev {
			t.Errorf("the leader is %v, %v", resp, err)
		}
		testutil.Result(elections.Resign(ctx, &etcdpb.ResignRequest{Leader: leader}))(t)
		next.wantHeld()
		for _, value := range []string{"a", "b", "c", ""} {
			nextLeader(t, observer, value)
		}
		_, err = elections.Proclaim(ctx, proclaim)
		wantPortError(t, "a former leader", err, codes.Unknown, "election: not leader")
	})
}

func TestAGracefulStopRemovesTheWaitersOfItsNode(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startEtcd(t, 3, nil))
		holder := sequencer.lock().wantHeld()
		ending, staying := sequencer.lock(), others[0].lock()
		if err := sequencer.term(); err != nil {
			t.Fatal(err)
		}
		wantEtcdError(t, "the waiter", ending.result(), etcdpb.ErrStopped)
		others[0].wantQueue(holder, staying)
	})
}

func TestAWaiterThatLosesItsRightsLeavesTheQueue(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx := startSecuredPort(t, "require", testKeyspace), t.Context()
		p.grant("  - {name: app, grants: [{on: {prefix: _etcd/test/}, may: [read, write]}]}")
		ops := p.as("ops")
		p.KVClient, p.LeaseClient = ops.KVClient, ops.LeaseClient
		holder := ops.lock(ctx, t, p.mustGrant(3600)).wantHeld()
		waiter := p.as("app").lock(ctx, t, p.mustGrant(3600))
		p.wantQueue(holder, waiter)
		p.grant("  - {name: app, grants: [{on: {prefix: _etcd/test/}, may: read}]}")
		wantEtcdError(t, "the waiter", waiter.result(), etcdpb.ErrPermissionDenied)
		p.wantQueue(holder)
	})
}

func TestTheLimitOnWatchesBoundsTheWaiters(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcdWithLimits(t, func(m *memoryLimits) { m.keyspaceWatchers = 9 })
		holder := p.lock().wantHeld()
		first, second := p.lock(), p.lock()
		wantPortError(t, "a third waiter", p.lock().result(), codes.ResourceExhausted, "all the watches")
		p.wantQueue(holder, first, second)
	})
}

func TestALockIsReleasedAndHandedOnAtTheQuota(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		holder, waiter, late := p.lock().wantHeld(), p.lock(), p.mustGrant(3600)
		testutil.Result(p.keyspaces().Configure(testContext(t), testKeyspace, &pb.KeyspaceLimits{QuotaBytes: new(int64(1))}))(t)
		wantPortError(t, "a new waiter", dialPort(t, p.etcdAddr, nil).lock(t.Context(), t, late).result(), codes.Unknown, "database space exceeded")
		p.unlock(holder)
		p.wantQueue(waiter.wantHeld())
	})
}

func TestALockIsFoundAmongMoreKeysThanFitInMemory(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcdWithLimits(t, func(m *memoryLimits) { m.keyspaceRequests = 4 << 20 })
		holder, others := p.lock().wantHeld(), p.mustGrant(3600)
		p.putMany(400, func(i int) string { return fmt.Sprintf("job/%03000d", i) }, "", others)
		waiter := p.lock()
		p.unlock(holder)
		waiter.wantWaiting()
		testutil.Result(p.LeaseRevoke(testContext(t), &etcdpb.LeaseRevokeRequest{ID: others}))(t)
		waiter.wantHeld()
		p.wantNothingHeld()
	})
}

func TestAJSONClientWaitsForALockUntilItDisconnects(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		url, web := "http://"+p.etcdAddr, webClient(t, nil)
		post := func() *lockCall {
			lease := p.mustGrant(3600)
			return startLockCall(t.Context(), t, lease, func(ctx context.Context) ([]byte, error) {
				body := strings.NewReader(fmt.Sprintf(`{"name":"am9i","lease":"%d"}`, lease))
				req, _ := http.NewRequestWithContext(ctx, http.MethodPost, url+"/v3/lock/lock", body) // the URL is valid
				resp, err := web.Do(req)
				if err == nil {
					defer resp.Body.Close()
					wantHTTP(t, resp, http.StatusOK, `"key":`)
				}
				return nil, err
			})
		}
		holder := p.lock().wantHeld()
		impatient, patient := post(), post()
		leaders := bufio.NewReader(sendHTTP(t, web, url+"/v3/election/observe", strings.NewReader(`{"name":"am9i"}`)).Body)
		wantStreamed(t, leaders, fmt.Sprint(holder.lease))
		wait := 10 * time.Minute
		if testing.Short() {
			wait = 2 * time.Minute
		}
		time.Sleep(wait)
		p.wantQueue(holder, impatient, patient)
		impatient.cancel()
		patient.wantWaiting()
		p.wantQueue(holder, patient)
		p.unlock(holder)
		patient.wantHeld()
		wantStreamed(t, leaders, fmt.Sprint(patient.lease))
		padded := strings.NewReader(`{"name":"am9i"}` + strings.Repeat(" ", 16<<10))
		wantHTTP(t, sendHTTP(t, web, url+"/v3/election/observe", padded), http.StatusBadRequest, "request is too large")
	})
}
