package node

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

func TestAKeyspaceWaitsForItsActivationAfterAQuorumRecovery(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startEtcd(t, 3, nil)
		survivor := ps[2]
		survivor.mustPut("kept", "v", 0)
		caughtUp(t, []*proc{ps[0].proc, ps[1].proc, ps[2].proc})
		var failed []uint64
		for _, p := range ps[:2] {
			failed = append(failed, p.id(t))
			clusterOf(t).Net.ChangeLink(p.Host, survivor.Host, func(l *memnet.Link) { l.Cut = true })
			clusterOf(t).Net.ChangeLink(survivor.Host, p.Host, func(l *memnet.Link) { l.Cut = true })
		}
		slices.Sort(failed)
		var lost int64
		eventually(t, "a write without the survivor", func(ctx context.Context) error {
			resp, err := ps[0].Put(ctx, &etcdpb.PutRequest{Key: []byte("lost")})
			lost = resp.GetHeader().GetRevision()
			return err
		})
		for _, p := range ps[:2] {
			p.kill(100, 1)
		}
		begin(t, survivor.proc, failed, planned(t, survivor.proc, failed))
		recovered(t, survivor.proc)
		settled(t, survivor.proc, 1)
		_, stale := survivor.Range(testContext(t), serializableGet("kept"))
		wantRefusal(t, stale, codes.FailedPrecondition, "may have lost writes")

		// The node that joins now has no record of the recovery on its disk.
		late := joinProc(t, "late", survivor.proc)
		for _, p := range []*proc{survivor.proc, late} {
			_, err := p.n.member.Load().keyspaces.Status(testContext(t), testKeyspace)
			wantRefusal(t, err, codes.FailedPrecondition, "may have lost writes")
		}
		_, err := survivor.Put(testContext(t), &etcdpb.PutRequest{Key: []byte("early")})
		wantRefusal(t, err, codes.FailedPrecondition, "shardctl keyspace activate test")
		eventually(t, "health names the remedy", func(context.Context) error {
			if got := keyspaceFindings(survivor, &etcdProc{proc: late}); !strings.Contains(got, "shardctl keyspace activate test") {
				return fmt.Errorf("health: %q", got)
			}
			return nil
		})

		if resp, err := late.activateKeyspace(testKeyspace, false); err != nil || !resp.Activated {
			t.Fatalf("activate: %v, %v", resp, err)
		}
		if revision := survivor.mustPut("new", "v", 0); revision <= lost {
			t.Errorf("revision %d is not above the lost revision %d", revision, lost)
		}
		if got := late.contents(testKeyspace); len(got) != 2 || got["kept"] != "v" || got["new"] != "v" {
			t.Errorf("the keyspace has %v", got)
		}
	})
}

// The meta shard and the shard of the keyspace keep their quorums here, so the new node can read the keyspace until it is told.
func TestANodeThatJoinsDuringARecoveryStopsServingKeyspaces(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 5, 5)
		if err := ps[0].member().keyspaceManager().Create(testContext(t), testKeyspace, catalog.Limits{}); err != nil {
			t.Fatal(err)
		}
		caughtUp(t, ps)
		failed := []uint64{ps[3].id(t), ps[4].id(t)}
		slices.Sort(failed)
		ps[3].kill(100, 1)
		ps[4].kill(100, 1)
		plan := planned(t, ps[0], failed)
		paused, resume := context.WithCancel(t.Context())
		defer resume()
		ps[0].n.crash = func(string) { <-paused.Done() }
		begin(t, ps[0], failed, plan)

		late := newProc(t, "late")
		late.join = addrs(ps[:1])
		late.start()
		read := func(ctx context.Context) error {
			_, err := late.member().keyspaces.Status(ctx, testKeyspace)
			return err
		}
		eventually(t, "a read before the recovery has changed anything", read)
		resume()
		recovered(t, ps[0])
		wantRefusal(t, read(testContext(t)), codes.FailedPrecondition, "may have lost writes")
	})
}

// The keyspace's own shard is healthy here, so its sequencer keeps its term and has no reason to read the head.
func TestASequencerStopsForARecoveryUnlessThatIsCancelled(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, nil)[0]
		m, ctx := p.n.member.Load(), testContext(t)
		announce := func(id uint64, stage engine.RecoveryStage) {
			_, err := m.recoverer.FenceStores(ctx, &pb.FenceStoresRequest{
				Nodes: []uint64{9}, RecoveryId: id, Coordinator: 2, Stage: stage.String(), Survivors: []uint64{1, 2},
				PlanToken: make([]byte, len(engine.Recovery{}.Token)),
			})
			if err != nil {
				t.Fatal(err)
			}
		}
		first := p.mustPut("a", "v", 0)
		announce(1, engine.RecoveryFence)
		announce(1, engine.RecoveryCancelled)
		if got := p.mustPut("a", "v", 0); got != first+1 {
			t.Errorf("after a cancelled recovery, the revision is %d, want %d", got, first+1)
		}

		stored := wire.Sub{Code: wire.OpPut, Key: placement.RecoveryKey(), Value: []byte{1, 0, 0, 0, 0, 0, 0, 0, 2}}
		if err := (cluster.MetaKV{Router: m.router}).Apply(ctx, []wire.Sub{stored}); err != nil {
			t.Fatal(err)
		}
		announce(2, engine.RecoveryShards)
		_, err := p.Put(ctx, &etcdpb.PutRequest{Key: []byte("a")})
		wantRefusal(t, err, codes.FailedPrecondition, "may have lost writes")

		announce(3, engine.RecoveryCancelled) // it replaces the node's record of the recovery before
		_, err = p.Put(ctx, &etcdpb.PutRequest{Key: []byte("a")})
		wantRefusal(t, err, codes.FailedPrecondition, "may have lost writes")
	})
}
