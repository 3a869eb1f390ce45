package recovery

import (
	"log/slog"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
)

// newSurvivor returns the Recoverer of n1, without a store.
func newSurvivor(t *testing.T) *Recoverer {
	t.Helper()
	log := slog.New(slog.DiscardHandler)
	eng, err := engine.Open(engine.Options{Dir: "d", FS: engine.NewMemFS(), Logger: log})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { eng.Close() })
	if err := eng.WriteIdent(engine.Ident{Cluster: base.ClusterID{1}, Store: 1}); err != nil {
		t.Fatal(err)
	}
	peers := cluster.NewPeers(cluster.PeersConfig{Self: cluster.Self{Store: 1}, Book: cluster.NewAddressBook(eng, log)})
	fences := &cluster.Fences{Peers: peers, OnChange: func(engine.FenceChange) {}}
	return New(Config{Peers: peers, Fences: fences, Engine: eng, Logger: log})
}

// announcement returns the request by which a coordinator announces a stage of the recovery from the loss of n4.
func announcement(id uint64, coordinator base.StoreID, stage engine.RecoveryStage) *pb.FenceStoresRequest {
	return &pb.FenceStoresRequest{
		Nodes: []uint64{4}, Survivors: []uint64{1, 2, 3}, RecoveryId: id, Coordinator: uint64(coordinator),
		Stage: stage.String(), PlanToken: make([]byte, 32),
	}
}

func TestASurvivorObeysOnlyTheLatestCoordinator(t *testing.T) {
	r, ctx := newSurvivor(t), t.Context()
	first := nextRecovery(0, 3)
	second := nextRecovery(first, 2)
	for _, req := range []*pb.FenceStoresRequest{
		announcement(first, 3, engine.RecoveryFence), announcement(second, 2, engine.RecoveryFence),
	} {
		if _, err := r.FenceStores(ctx, req); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := r.FenceStores(ctx, announcement(first, 3, engine.RecoveryMeta)); status.Code(err) != codes.Aborted {
		t.Errorf("a stage from the first coordinator: %v, want Aborted", err)
	}
	_, err := r.RecoverReplica(ctx, &pb.RecoverReplicaRequest{RecoveryId: first, ShardId: 2, Action: recoverDrop})
	if status.Code(err) != codes.Aborted {
		t.Errorf("a step from the first coordinator: %v, want Aborted", err)
	}
}

func TestACancelledRecoveryLiftsItsFences(t *testing.T) {
	r, id := newSurvivor(t), nextRecovery(0, 2)
	for _, stage := range []engine.RecoveryStage{engine.RecoveryFence, engine.RecoveryCancelled} {
		if _, err := r.FenceStores(t.Context(), announcement(id, 2, stage)); err != nil {
			t.Fatal(err)
		}
		if got, want := r.cfg.Peers.Book.IsFenced(4), stage == engine.RecoveryFence; got != want {
			t.Errorf("at stage %s the lost node is fenced: %t, want %t", stage, got, want)
		}
	}
}
