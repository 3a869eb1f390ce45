package quota

import (
	"slices"
	"testing"
)

func TestEachPrincipalLeavesSlotsForTheNext(t *testing.T) {
	for limit, want := range map[int][]int{64: {48, 12, 3, 1}, 2: {1, 1, 0, 0}, 1: {1, 0, 0, 0}} {
		var s Slots
		takeAll := func(principal string) int {
			for {
				if held, _, ok := s.Take(principal, limit); !ok {
					return held
				}
			}
		}
		got := []int{takeAll("a"), takeAll("b"), takeAll("c"), takeAll("d")}
		if !slices.Equal(got, want) || s.Taken() != int64(limit) {
			t.Errorf("of %d: %v, want %v", limit, got, want)
		}
		for range got[0] {
			s.Release("a")
		}
		if unnamed := takeAll(""); unnamed != want[0] {
			t.Errorf("of %d: callers without a name get %d of %d free slots", limit, unnamed, want[0])
		}
	}
}
