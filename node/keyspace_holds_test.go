package node

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/memnet"
)

// startWithFarNode starts three nodes with little memory, and writes the secrets. It returns the sequencer, and a node that is so far
// from it that reading the secrets takes a while.
func startWithFarNode(t *testing.T) (sequencer, far *etcdProc) {
	ps := startEtcd(t, 3, nil)
	for _, p := range ps {
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
		p.made = func(n *Node) { littleMemory(&n.memory) }
		p.start().ready()
		p.countKeys()
	}
	for i := range secretCount {
		ps[0].mustPut(string(nthSecret(i)), strings.Repeat("v", secretBytes), 0)
	}
	sequencer, others := sequencerOf(ps)
	others[0].changeLinks([]*etcdProc{sequencer, others[1]}, func(l *memnet.Link) { l.Latency = 40 * time.Millisecond })
	return sequencer, others[0]
}

func TestALargeListCompletesWhileTheKeyspaceCompactsForItsQuota(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, far := startWithFarNode(t)
		busy := strings.Repeat("v", 10_000)
		sequencer.setKeyspaceLimits(&pb.KeyspaceLimits{QuotaBytes: new(sequencer.keyspaceInfo().Bytes + 35_000)})
		writing, stop := context.WithCancel(t.Context())
		var writers sync.WaitGroup
		defer writers.Wait()
		defer stop()
		writers.Go(func() {
			for ctxutil.Sleep(writing, 10*time.Millisecond) {
				if err := sequencer.tryPut("busy", busy); err != nil && !errors.Is(err, etcdpb.ErrNoSpace) {
					t.Errorf("put: %v", err)
					return
				}
			}
		})
		time.Sleep(2 * time.Second)
		for _, p := range []*etcdProc{far, sequencer} {
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			resp, err := p.Range(ctx, listSecrets(&etcdpb.RangeRequest{Limit: 10_000}))
			cancel()
			if len(resp.GetKvs()) != secretCount {
				t.Fatalf("%s lists %d keys: %v", p.name, len(resp.GetKvs()), err)
			}
			time.Sleep(time.Second)
			if compacted := sequencer.keyspaceInfo().Compacted; compacted <= resp.Header.Revision {
				t.Errorf("after a list of revision %d, the keyspace stays compacted at %d", resp.Header.Revision, compacted)
			}
		}
	})
}

func TestALargeDeletionAtTheQuotaReturnsItsValues(t *testing.T) {
	if testing.Short() {
		t.Skip("needs a response that does not fit in memory")
	}
	for _, at := range []string{"the sequencer", "another node"} {
		runInVirtualTime(t, at, func(t *testing.T) {
			p, far := startWithFarNode(t)
			p.setKeyspaceLimits(&pb.KeyspaceLimits{QuotaBytes: new(p.keyspaceInfo().Bytes - 100)})
			time.Sleep(5 * time.Second)
			if at == "another node" {
				p = far
			}
			resp, err := p.DeleteRange(testContext(t), &etcdpb.DeleteRangeRequest{Key: secretsFrom, RangeEnd: secretsTo, PrevKv: true})
			if got := resp.GetPrevKvs(); len(got) != secretCount || len(got[secretCount-1].Value) != secretBytes {
				t.Fatalf("the deletion returns %d keys: %v", len(got), err)
			}
			time.Sleep(2 * time.Second)
			p.mustPut("room", "again", 0)
		})
	}
}

func TestALargeDeletionIsRefusedIfTheDiskHasNoRoomForItsValues(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startWithSecrets(t, 1, littleMemory)
		p.Disk().SetFree(1 << 40)
		_, _, low, critical := p.n.eng.Space()
		setFreeSpace([]*etcdProc{p}, low/2+critical/2+5<<20, engine.SpaceLow)
		all := &etcdpb.DeleteRangeRequest{Key: secretsFrom, RangeEnd: secretsTo, PrevKv: true}
		_, err := p.DeleteRange(testContext(t), all)
		wantPortError(t, "the deletion", err, codes.ResourceExhausted, "in smaller parts or without prev_kv")
		if count, _ := p.countKeys(); count != secretCount {
			t.Fatalf("%d keys are left", count)
		}
		setFreeSpace([]*etcdProc{p}, low/2+critical/2+15<<20, engine.SpaceLow)
		if resp, err := p.DeleteRange(testContext(t), all); len(resp.GetPrevKvs()) != secretCount {
			t.Errorf("with room for the values, the deletion returns %d keys: %v", len(resp.GetPrevKvs()), err)
		}
	})
}
