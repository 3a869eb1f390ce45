package cluster

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/shardd/shardd/internal/base"
)

func TestANodeWatchesFewLinksWhateverFails(t *testing.T) {
	book := newBook(t)
	for id := base.StoreID(2); id <= 100; id++ {
		book.setAddr(id, fmt.Sprint(id, ":1"), 0)
	}
	down := make(map[base.StoreID]bool)
	none := func() []base.StoreID { return nil }
	ps := NewPeers(PeersConfig{
		Self: Self{Store: 1}, Book: book, Conns: NewConnPool(nil), Sharing: none, Silent: none,
		IsDown: func(id base.StoreID) bool { return down[id] }, OnRetired: func(base.StoreID) {},
	})
	neighbours := ps.Neighbours()
	if got := ps.Watched(); !maps.Equal(got, neighbours) {
		t.Errorf("without a fault it watches %v, want %v", got, neighbours)
	}

	for id := range ps.Others() {
		ps.noteFailure(id)
	}
	if got := ps.failing(); len(got) != fewestNeighbours {
		t.Errorf("in a partition it probes %v", got)
	}
	for id := range ps.Others() {
		down[id] = id != 99
	}
	if got := ps.failing(); !slices.Equal(got, []NodeAddr{{99, "n99:1"}}) {
		t.Errorf("beside nodes that are down it probes %v", got)
	}
	ps.ForgetRetired(99)
	if got := ps.failing(); len(got) > 0 || ps.Conns.failed.all()["n99:1"] {
		t.Errorf("the link to a retired node is kept: %v", got)
	}

	clear(down)
	clear(ps.Conns.failed.addrs)
	for id := range ps.Neighbours() {
		down[id] = true
	}
	watched := ps.Watched()
	maps.DeleteFunc(watched, func(id base.StoreID, _ string) bool { return down[id] })
	if len(watched) != fewestNeighbours {
		t.Errorf("with all its neighbours down it watches %v", watched)
	}
}
