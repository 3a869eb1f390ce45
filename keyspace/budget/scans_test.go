package budget

import "testing"

func TestRangeReadsLeaveMemoryForTheOtherRequestsOfEveryKeyspace(t *testing.T) {
	const limit, piece = 64 << 20, 1 << 20
	b := New(limit, limit)
	var held []*Reservation
	fill := func(a *Account, scanning bool) (pieces int) {
		for ; ; pieces++ {
			r := &Reservation{}
			r.SetScanning(scanning)
			if r.Take(a, piece) != nil {
				return pieces
			}
			held = append(held, r)
		}
	}
	busy, other := b.NewAccount(), b.NewAccount()
	if got, want := [3]int{fill(busy, true), fill(other, true), fill(busy, false)}, [3]int{36, 9, 5}; got != want {
		t.Errorf("the lists of two keyspaces and the puts of the first got %v MiB, want %v", got, want)
	}
	for i, r := range held {
		r.SetScanning(i%2 == 0)
		r.Release()
	}
	var single Reservation
	single.SetScanning(true)
	if err := single.Take(busy, 48*piece); err != nil {
		t.Errorf("a single large list: %v", err)
	}
}
