package node

import (
	"sync"
	"testing"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// renewLease renews a lease once, and returns its TTL.
func (p *etcdProc) renewLease(id int64) int64 {
	p.t.Helper()
	stream, err := p.LeaseKeepAlive(testContext(p.t))
	if err == nil {
		err = stream.Send(&etcdpb.LeaseKeepAliveRequest{ID: id})
	}
	if err != nil {
		p.t.Fatal(err)
	}
	resp, err := stream.Recv()
	if err != nil {
		p.t.Fatal(err)
	}
	return resp.TTL
}

func TestALeaseExpiresAfterAFailoverWithoutAnyRequest(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startSplitEtcd(t, 3, nil))
		lease := sequencer.mustGrant(10)
		sequencer.mustPut("a", "", lease)
		before := sequencer.mustPut("b", "", lease)
		sequencer.kill(0, 0)
		time.Sleep(9 * time.Second)
		if info := others[0].keyspaceInfo(); info.Revision != before {
			t.Fatalf("the lease has ended early: %+v", info)
		}
		time.Sleep(15 * time.Second)
		if count, revision := others[0].countKeys(); count != 0 || revision != before+1 {
			t.Errorf("revision %d after %d has %d keys", revision, before, count)
		}
		if ttl := others[1].renewLease(lease); ttl != 0 {
			t.Errorf("a renewal of the expired lease returns %d", ttl)
		}
	})
}

func TestADeposedSequencerEndsNoLease(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startSplitEtcd(t, 3, nil))
		lease := sequencer.mustGrant(8)
		sequencer.mustPut("k", "", lease)
		sequencer.Host.Unplug()
		time.Sleep(5 * time.Second)
		for i := range 10 {
			if i == 5 {
				sequencer.Host.Plug()
			}
			if ttl := others[i%2].renewLease(lease); ttl != 8 {
				t.Fatalf("renewal %d returns %d", i, ttl)
			}
			time.Sleep(2 * time.Second)
		}
		if count, _ := others[0].countKeys(); count != 1 {
			t.Error("the key of a lease that was kept alive is gone")
		}
	})
}

func TestALongLeaseIsNeitherProlongedByRestartsNorUsedUpByOutages(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSplitEtcd(t, 1, nil)[0]
		lease := p.mustGrant(400)
		left := func() int64 {
			p.countKeys() // waits for the node
			resp, err := p.LeaseTimeToLive(testContext(t), &etcdpb.LeaseTimeToLiveRequest{ID: lease})
			if err != nil {
				t.Fatal(err)
			}
			return resp.TTL
		}
		restart := func() {
			p.kill(0, 0)
			time.Sleep(time.Hour)
			p.start()
		}
		time.Sleep(100 * time.Second)
		restart()
		if ttl := left(); ttl < 290 || ttl > 320 {
			t.Errorf("after 100 s and an outage, the lease has %d s left", ttl)
		}
		p.renewLease(lease)
		restart()
		if ttl := left(); ttl < 390 {
			t.Errorf("after a renewal and an outage, the lease has %d s left", ttl)
		}
	})
}

func TestRenewalsLeaveASequencerThatDoesNotRespond(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startSplitEtcd(t, 3, nil))
		lease := others[0].mustGrant(4)
		sequencer.Host.Unplug()
		if ttl := others[0].renewLease(lease); ttl != 4 {
			t.Errorf("the renewal returns %d", ttl)
		}
	})
}

func TestAnOutageEndsNoLeaseIfTheSameNodeLeadsAgain(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startSplitEtcd(t, 3, nil))
		lease := sequencer.mustGrant(4)
		for _, p := range others {
			p.kill(0, 0)
		}
		// The put keeps the sequencer in its batch, and gives its node the longest log, which wins the next election.
		var put sync.WaitGroup
		put.Go(func() { _, _ = sequencer.Put(testContext(t), &etcdpb.PutRequest{Key: []byte("k")}) }) // any outcome is right
		time.Sleep(4500 * time.Millisecond)
		others[0].start()
		put.Wait()
		sequencer.countKeys()
		if ttl := sequencer.renewLease(lease); ttl != 4 {
			t.Errorf("the renewal after the outage returns %d", ttl)
		}
	})
}
