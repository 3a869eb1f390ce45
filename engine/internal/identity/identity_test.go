package identity

import (
	"errors"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/enginetest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

func TestChangesAreLoadedAgainAndOnlyChangesSync(t *testing.T) {
	db, state, syncs := enginetest.NewDB(t), lifecycle.New(nil), 0
	cfg := Config{
		Gate: clusterversion.NewGate(clusterversion.Latest), State: state, Batches: batch.NewPool(db, rowcache.New(0), state),
		AwaitRoom: func() {},
		CommitSynced: func(b *batch.Batch, done func()) error {
			syncs++
			defer done()
			return db.Apply(batch.Raw(b).Keys, pebble.Sync)
		},
	}
	r, err := Load(db, cfg)
	if err != nil {
		t.Fatal(err)
	}
	peer := layout.PeerRecord{Store: 2, Addr: "b:1", Incarnation: 9}
	if err := r.RecordPeer(peer); err == nil {
		t.Error("a peer was recorded before the identity")
	}
	older := layout.PeerRecord{Store: 2, Addr: "old:1", Incarnation: 8}
	err = errors.Join(r.WriteIdent(layout.Ident{Cluster: base.ClusterID{1}, Store: 1}, nil), r.RecordPeer(peer), r.RecordPeer(peer),
		r.RecordPeer(older))
	if err != nil || syncs != 2 {
		t.Fatalf("%d syncs, %v", syncs, err)
	}
	if r, err = Load(db, cfg); err != nil {
		t.Fatal(err)
	}
	if id, ok := r.Ident(); !ok || id.Store != 1 || !slices.Equal(id.Peers, []layout.PeerRecord{peer}) {
		t.Errorf("loaded %+v", id)
	}
}

func TestAChangeWaitsForRoomWithoutBlockingReaders(t *testing.T) {
	db, state := enginetest.NewDB(t), lifecycle.New(nil)
	var r *Records
	waits := 0
	commit := func(b *batch.Batch) error {
		if !batch.Raw(b).HasRoom {
			t.Error("a commit may wait for room under the lock")
		}
		return nil
	}
	r, err := Load(db, Config{
		Gate: clusterversion.NewGate(clusterversion.Latest), State: state, Batches: batch.NewPool(db, rowcache.New(0), state),
		AwaitRoom: func() {
			if waits++; r.mu.TryLock() {
				r.mu.Unlock()
			} else {
				t.Error("a change waits for room under the lock")
			}
		},
		CommitSynced:   func(b *batch.Batch, done func()) error { done(); return commit(b) },
		CommitUnsynced: commit,
	})
	if err == nil {
		err = r.WriteIdent(layout.Ident{Cluster: base.ClusterID{1}, Store: 1}, nil)
	}
	if err == nil {
		err = r.RecordTally(layout.Tally{Store: 2, Count: 1})
	}
	if err != nil || waits != 2 {
		t.Errorf("two changes have waited %d times: %v", waits, err)
	}
}
