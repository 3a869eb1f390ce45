package client_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testcluster"
)

// blackHole takes connections and never says a word.
func blackHole(t *testing.T, nw network) string { return nw.listen(t).Addr().String() }

func TestAnEndpointThatHangsCostsALookUpLittle(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		n := startFake(t)
		ctx, cancel := context.WithTimeout(t.Context(), 800*time.Millisecond) // below lookupAttemptTimeout
		defer cancel()
		db, err := n.net.open(ctx, []string{blackHole(t, n.net), blackHole(t, n.net), n.addr})
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		if _, err := db.All().Put(ctx, []byte("k"), nil); err != nil {
			t.Error(err)
		}
	})
}

// The other replicas go on naming the node as the leader, so the route is right and nobody has a reason to look it up again.
func TestALeaderThatHasMovedToAnotherAddressIsFound(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		nw := newNetwork()
		start := func() *fakeNode { return nw.startFake(t, nw.NewAddr(), "") }
		before, follower, after := start(), start(), start()
		for _, n := range []*fakeNode{before, follower, after} {
			n.shards[0].Replicas = []base.ReplicaDesc{{Replica: 1, Store: 1, Role: base.RoleVoter}, {Replica: 2, Store: 2, Role: base.RoleVoter}}
			n.shards[0].NextReplicaID = 3
		}
		follower.leader = 1
		follower.book = map[uint64]string{1: before.addr, 2: follower.addr}
		db, err := nw.open(t.Context(), []string{follower.addr}, client.WithTimeout(5*time.Second))
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		if _, err := db.All().Put(t.Context(), []byte("k"), []byte("1")); err != nil {
			t.Fatal(err)
		}
		follower.mu.Lock()
		follower.book = map[uint64]string{1: after.addr, 2: follower.addr}
		follower.mu.Unlock()
		before.server.Stop()
		if _, err := db.All().Get(t.Context(), []byte("k")); !errors.Is(err, client.ErrNotFound) { // not a write: one may break with the stream
			t.Fatal(err)
		}
		if after.ops.Load() == 0 {
			t.Error("the node was not asked at its new address")
		}
	})
}

// The other replicas name the new node as the leader, so the route stays valid and nothing else causes a lookup.
func TestALeaderThatHasJoinedSinceTheLastLookupIsFound(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		nw := newNetwork()
		leader, follower := nw.startFake(t, nw.NewAddr(), ""), nw.startFake(t, nw.NewAddr(), "")
		for _, n := range []*fakeNode{leader, follower} {
			n.shards[0].Replicas = []base.ReplicaDesc{{Replica: 1, Store: 1, Role: base.RoleVoter}, {Replica: 2, Store: 2, Role: base.RoleVoter}}
			n.shards[0].NextReplicaID = 3
		}
		follower.leader = 1
		follower.book = map[uint64]string{2: follower.addr}
		db, err := nw.open(t.Context(), []string{follower.addr}, client.WithTimeout(5*time.Second))
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		if _, err := db.All().Get(t.Context(), []byte("k")); !errors.Is(err, client.ErrUnavailable) {
			t.Fatalf("while nobody knows the leader's address: %v", err)
		}
		follower.mu.Lock()
		follower.book = map[uint64]string{1: leader.addr, 2: follower.addr}
		follower.mu.Unlock()
		if _, err := db.All().Put(t.Context(), []byte("k"), []byte("1")); err != nil {
			t.Fatal(err)
		}
	})
}
