package node

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/memnet"
)

// slowCommits makes each commit of a leader take a round trip of rtt. Its reads stay fast, because it has a lease.
func (p *etcdProc) slowCommits(followers []*etcdProc, rtt time.Duration) {
	p.changeLinks(followers, func(l *memnet.Link) { l.Latency = rtt / 2 })
	if len(followers) > 1 { // the others become as slow, or the leader would give up its leaderships
		followers[0].slowCommits(followers[1:], rtt)
	}
}

// startBacklog sends puts that each fill a group of the sequencer.
func (p *etcdProc) startBacklog(groups int) (wait func()) {
	var puts sync.WaitGroup
	value := make([]byte, 1<<20)
	for range groups {
		puts.Go(func() {
			if _, err := p.Put(testContext(p.t), &etcdpb.PutRequest{Key: []byte("backlog"), Value: value}); err != nil {
				p.t.Error(err)
			}
		})
	}
	time.Sleep(50 * time.Millisecond)
	return puts.Wait
}

// freezeAll shows all nodes what they see after their machines were suspended for d. It takes no virtual time.
func freezeAll(t *testing.T, d time.Duration) {
	synctest.Wait() // no node sees that the clocks jump one by one
	for _, m := range clusterOf(t).Machines() {
		m.Clock.Suspend(d)
	}
}

func (p *etcdProc) hasKey(key string) bool {
	p.t.Helper()
	p.countKeys() // waits for a leader
	resp, err := p.Range(testContext(p.t), &etcdpb.RangeRequest{Key: []byte(key), CountOnly: true})
	if err != nil {
		p.t.Fatal(err)
	}
	return resp.Count == 1
}

func TestALongLeaseDoesNotHoldUpTheOtherRenewalsOfItsStream(t *testing.T) {
	for _, forwarded := range []bool{false, true} {
		runInVirtualTime(t, fmt.Sprint("forwarded ", forwarded), func(t *testing.T) {
			sequencer, others := sequencerOf(startEtcd(t, 3, nil))
			port := sequencer
			if forwarded {
				port = others[0]
			}
			const ttl, rounds = 3, 14
			long, short := port.mustGrant(600), port.mustGrant(ttl)
			stream, err := port.LeaseKeepAlive(testContext(t))
			if err != nil {
				t.Fatal(err)
			}
			sequencer.slowCommits(others, 300*time.Millisecond)
			defer sequencer.startBacklog(12)()
			var client sync.WaitGroup
			defer client.Wait()
			client.Go(func() {
				for range rounds {
					// Recv reports a failure.
					_ = stream.Send(&etcdpb.LeaseKeepAliveRequest{ID: long})
					_ = stream.Send(&etcdpb.LeaseKeepAliveRequest{ID: short})
					time.Sleep(time.Second)
				}
			})
			began, firstResponse := time.Now(), map[int64]time.Duration{}
			for range 2 * rounds {
				resp, err := stream.Recv()
				if err != nil || resp.TTL <= 0 {
					t.Fatalf("after %s, a renewal returns %v, %v", time.Since(began), resp, err)
				}
				if _, seen := firstResponse[resp.ID]; !seen {
					firstResponse[resp.ID] = time.Since(began)
				}
			}
			if firstResponse[long] < ttl*time.Second {
				t.Errorf("the backlog has held the long lease for only %s, which proves nothing", firstResponse[long])
			}
		})
	}
}

func TestALeaseDoesNotAgeWhileItsRenewalWaitsForASlowRead(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startEtcd(t, 3, func(c *Config) { c.Settings.NoLeases = true }))
		const ttl, read = 2, 600 * time.Millisecond
		lease := sequencer.mustGrant(ttl)
		sequencer.slowCommits(others, read) // without leases, reads take a round trip too
		for range 3 {
			if got := sequencer.renewLease(lease); got != ttl {
				t.Fatalf("a renewal returns %d", got)
			}
			time.Sleep(ttl*time.Second - read/2)
		}
	})
}

func TestALongLeaseDoesNotEndWhileItsRenewalWaitsForTheWrites(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startEtcd(t, 3, nil))
		const ttl, left = 301, 2 * time.Second
		lease := sequencer.mustGrant(ttl)
		time.Sleep(ttl*time.Second - left)
		sequencer.slowCommits(others, 300*time.Millisecond)
		defer sequencer.startBacklog(12)()
		began := time.Now()
		if got := sequencer.renewLease(lease); got != ttl {
			t.Errorf("the renewal returns %d", got)
		}
		if took := time.Since(began); took < left {
			t.Errorf("the backlog has held the renewal for only %s, which proves nothing", took)
		}
	})
}

func TestARenewalDuringAFailoverDoesNotWaitForTheWrites(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const headShard = 2
		old, others := sequencerOf(startEtcd(t, 3, nil))
		next := others[0]
		lease := next.mustGrant(3)
		next.slowCommits([]*etcdProc{old, others[1]}, 300*time.Millisecond)
		var transfer sync.WaitGroup
		defer transfer.Wait()
		transfer.Go(func() {
			if _, err := old.admin().TransferLeader(testContext(t), &pb.TransferLeaderRequest{ShardId: headShard, ToNode: uint64(next.n.self())}); err != nil {
				t.Error(err)
			}
		})
		for ctx := testContext(t); !slices.Contains(next.leads(), headShard) && ctx.Err() == nil; {
			time.Sleep(10 * time.Millisecond)
		}
		defer next.startBacklog(12)()
		if ttl := next.renewLease(lease); ttl != 3 {
			t.Errorf("the renewal returns %d", ttl)
		}
	})
}

func TestAFreezeOfAllNodesEndsNoLease(t *testing.T) {
	for _, nodes := range []int{1, 3} {
		runInVirtualTime(t, fmt.Sprint(nodes, " nodes"), func(t *testing.T) {
			p := startEtcd(t, nodes, nil)[nodes-1]
			short, long := p.mustGrant(10), p.mustGrant(400)
			p.mustPut("lock", "", short)
			for range 3 {
				time.Sleep(3 * time.Second)
				freezeAll(t, time.Hour)
				time.Sleep(2 * time.Second)
				if ttl := p.renewLease(short); ttl != 10 {
					t.Fatalf("the renewal after a freeze returns %d", ttl)
				}
			}
			time.Sleep(11 * time.Second)
			if p.hasKey("lock") {
				t.Error("after the freezes, the lease does not expire")
			}
			// The next term takes the time that is left from the stored lease clock.
			p.kill(100, 0)
			p.start()
			p.countKeys()
			resp, err := p.LeaseTimeToLive(testContext(t), &etcdpb.LeaseTimeToLiveRequest{ID: long})
			if resp.GetTTL() < 350 {
				t.Errorf("the freezes have used up a long lease: %v, %v", resp, err)
			}
		})
	}
}

func TestRepeatedFreezesDoNotKeepAnAbandonedLease(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		p.mustPut("lock", "", p.mustGrant(6))
		// Each freeze counts for a quarter of a second, however little the node runs in between.
		for range 6*4 + 1 {
			freezeAll(t, 2*time.Second)
			time.Sleep(time.Millisecond)
			p.mustPut("other", "", 0)
		}
		if p.hasKey("lock") {
			t.Error("a lease of 6 s has outlasted 25 freezes without a renewal")
		}
	})
}

func TestRepeatedFailoversEndAnAbandonedLeaseAndNoOther(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 3, nil)
		abandoned, kept := ps[0].mustGrant(6), ps[0].mustGrant(4)
		ps[0].mustPut("abandoned", "", abandoned)
		for round := range 12 {
			p := ps[round%len(ps)]
			gather(t, p.proc, 1)
			time.Sleep(2 * time.Second)
			// Only every other sequencer sees a renewal.
			if round%2 == 0 && p.renewLease(kept) != 4 {
				t.Fatalf("in round %d, a lease that its client renews has ended", round)
			}
			// Twice the TTL is six rounds, and the end of each term does not count.
			switch alive := p.hasKey("abandoned"); {
			case round < 3 && !alive:
				t.Fatalf("in round %d, the failovers have given the abandoned lease no time back", round)
			case round >= 8 && alive:
				t.Fatalf("in round %d, the abandoned lease is still there", round)
			}
		}
	})
}

func TestExpiriesCatchUpWhenCommitsAreSlow(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startEtcd(t, 3, nil))
		var grants sync.WaitGroup
		for range 100 {
			grants.Go(func() {
				for range 15 {
					if _, err := sequencer.LeaseGrant(testContext(t), &etcdpb.LeaseGrantRequest{TTL: 6}); err != nil {
						t.Error(err)
					}
				}
			})
		}
		grants.Wait()
		sequencer.slowCommits(others, 400*time.Millisecond)
		time.Sleep(11 * time.Second)
		resp, err := sequencer.LeaseLeases(testContext(t), &etcdpb.LeaseLeasesRequest{})
		if err != nil || len(resp.Leases) > 0 {
			t.Errorf("5 s after their expiry, %d of 1,500 leases are left: %v", len(resp.GetLeases()), err)
		}
	})
}
