package node

import (
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/memnet"
)

type claimingListener struct{ net.Listener }

func (claimingListener) ClaimsLeadership() bool { return true }

// withTwoSequencers runs a test with two nodes that both believe that they lead the head. Each of them is in turn the one whose
// sequencer has just written, and which the test then deposes by a write at the other.
func withTwoSequencers(t *testing.T, test func(t *testing.T, deposed, other *etcdProc)) {
	inVirtualTime(t, func(t *testing.T) {
		leader, others := sequencerOf(startEtcd(t, 3, nil))
		usurper := others[0]
		usurper.made = func(n *Node) { n.cfg.Etcd.Listener = claimingListener{n.cfg.Etcd.Listener} }
		usurper.kill(100, 0)
		usurper.start()
		usurper.countKeys()
		for _, pair := range [][2]*etcdProc{{leader, usurper}, {usurper, leader}} {
			pair[0].mustPut("k", "old", 0)
			test(t, pair[0], pair[1])
		}
	})
}

func TestK1ADeposedSequencerCannotTakeTheRevisionBack(t *testing.T) {
	withTwoSequencers(t, func(t *testing.T, deposed, other *etcdProc) {
		want := other.mustPut("k", "new", 0)
		deposed.mustGrant(60)
		if got := other.keyspaceInfo().Revision; got != want {
			t.Errorf("a grant at a deposed sequencer leaves revision %d, want %d", got, want)
		}
	})
}

func TestK2ADeposedSequencerAnswersNothingFromItsCache(t *testing.T) {
	withTwoSequencers(t, func(t *testing.T, deposed, other *etcdProc) {
		revision := other.mustPut("k", "new", 0)
		resp, err := deposed.Txn(testContext(t), &etcdpb.TxnRequest{
			Compare: []*etcdpb.Compare{{Key: []byte("k"), Target: etcdpb.Compare_MOD, TargetUnion: &etcdpb.Compare_ModRevision{ModRevision: revision}}},
			Success: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: []byte("k")}}}},
		})
		if !resp.GetSucceeded() {
			t.Errorf("a deposed sequencer does not see revision %d: %v, %v", revision, resp, err)
		}
	})
}

func TestK3ADeposedSequencerRenewsNoLease(t *testing.T) {
	withTwoSequencers(t, func(t *testing.T, deposed, other *etcdProc) {
		lease := deposed.mustGrant(60)
		if _, err := other.LeaseRevoke(testContext(t), &etcdpb.LeaseRevokeRequest{ID: lease}); err != nil {
			t.Fatal(err)
		}
		if ttl := deposed.renewLease(lease); ttl != 0 {
			t.Errorf("a deposed sequencer renews a revoked lease for %d s", ttl)
		}
	})
}

// changeLinks changes the links between a node and some others, in both directions.
func (p *etcdProc) changeLinks(others []*etcdProc, change func(*memnet.Link)) {
	for _, other := range others {
		clusterOf(p.t).Net.ChangeLink(p.Host, other.Host, change)
		clusterOf(p.t).Net.ChangeLink(other.Host, p.Host, change)
	}
}

func TestK4AReadThatThePurgeOvertakesFailsAsCompacted(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const latency = 100 * time.Millisecond
		sequencer, others := sequencerOf(startEtcd(t, 3, nil))
		reader, ctx := others[0], testContext(t)
		past := reader.mustPut("gone", "", 0)
		if _, err := reader.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: []byte("gone")}); err != nil {
			t.Fatal(err)
		}
		last := reader.mustPut("other", "", 0)
		reader.changeLinks([]*etcdProc{sequencer, others[1]}, func(l *memnet.Link) { l.Latency = latency })
		compacted := make(chan error, 1)
		go func() {
			time.Sleep(latency * 5 / 4) // the reader has read the head, and has not scanned the keys yet
			_, err := sequencer.Compact(ctx, &etcdpb.CompactionRequest{Revision: last})
			compacted <- err
		}()
		resp, err := reader.Range(ctx, &etcdpb.RangeRequest{Key: allKeys, RangeEnd: allKeys, Revision: past, CountOnly: true})
		if !errors.Is(err, etcdpb.ErrCompacted) {
			t.Errorf("the read returns %v, %v", resp, err)
		}
		if err := <-compacted; err != nil {
			t.Error(err)
		}
	})
}

func TestAPhysicalCompactionThatHasHappenedGetsNoDefiniteError(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startEtcd(t, 3, nil))
		// With long keys, the purge takes several batches and pauses between them.
		others[0].putMany(300, func(i int) string { return fmt.Sprint(i, strings.Repeat("k", 3000)) }, "", 0)
		last := others[0].mustPut("k", "", 0)
		time.AfterFunc(10*time.Millisecond, func() {
			others[0].changeLinks([]*etcdProc{sequencer, others[1]}, func(l *memnet.Link) { l.Cut = true })
		})
		_, err := others[0].Compact(testContext(t), &etcdpb.CompactionRequest{Revision: last, Physical: true})
		if got := sequencer.keyspaceInfo().Compacted; got != last || !errors.Is(err, etcdpb.ErrTimeout) {
			t.Errorf("a compaction to %d returns %v, and the keyspace is compacted to %d", last, err, got)
		}
		clusterOf(t).Net.Heal()
	})
}
