package cluster

import (
	"errors"
	"log/slog"
	"maps"
	"slices"
	"testing"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/transport"
)

// newBook returns the address book of n1, which knows n2 at "b:1".
func newBook(t *testing.T) *AddressBook {
	t.Helper()
	log := slog.New(slog.DiscardHandler)
	eng, err := engine.Open(engine.Options{Dir: "d", FS: engine.NewMemFS(), Logger: log})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { eng.Close() })
	id := engine.Ident{Cluster: base.ClusterID{1}, Store: 1, Peers: []engine.PeerRecord{{Store: 2, Addr: "b:1"}}}
	if err := eng.WriteIdent(id); err != nil {
		t.Fatal(err)
	}
	return NewAddressBook(eng, log)
}

func TestAnOlderIncarnationIsRejectedAfterARestart(t *testing.T) {
	b := newBook(t)
	if err := b.Hello(2, "b:2", 5); err != nil {
		t.Fatal(err)
	}
	b = NewAddressBook(b.eng, b.log)
	if err := b.Hello(2, "b:3", 4); !errors.Is(err, transport.ErrStale) {
		t.Errorf("Hello of incarnation 4 after 5: %v, want ErrStale", err)
	}
	b.relocate(2, 4, "b:4")
	if addr, _ := b.Addr(2); addr != "b:2" {
		t.Errorf("n2 is at %q, want the address of incarnation 5", addr)
	}
}

func TestAnotherBookAddsAddressesButReplacesNone(t *testing.T) {
	b := newBook(t)
	conflicting := b.learn(map[base.StoreID]string{2: "b:9", 3: "c:1"})
	if want := map[base.StoreID]string{2: "b:1", 3: "c:1"}; !maps.Equal(b.All(), want) {
		t.Errorf("the book has %v, want %v", b.All(), want)
	}
	if !slices.Equal(conflicting, []string{"b:9"}) {
		t.Errorf("conflicting addresses %v, want b:9", conflicting)
	}
}

func TestARemovedNodeIsFencedOnceAndStaysFenced(t *testing.T) {
	b, changes := newBook(t), 0
	f := Fences{
		Peers:    NewPeers(PeersConfig{Self: Self{Store: 1}, Book: b, Logger: b.log}),
		OnChange: func(engine.FenceChange) { changes++ },
	}
	f.Learn(engine.Fence{Store: 1}, engine.Fence{Store: 2})
	f.Learn(engine.Fence{Store: 2})
	b = NewAddressBook(b.eng, b.log)
	if changes != 1 || b.IsFenced(1) || len(b.All()) != 0 {
		t.Errorf("%d changes, n1 fenced: %t, addresses %v; want one change that fences only n2", changes, b.IsFenced(1), b.All())
	}
	if err := b.Hello(2, "b:1", 9); !errors.Is(err, transport.ErrRemoved) {
		t.Errorf("Hello of the removed node: %v, want ErrRemoved", err)
	}
	if addr, _ := b.LastAddr(2); addr != "b:1" {
		t.Errorf("the last address of the removed node is %q", addr)
	}
}
