package admin

import (
	"cmp"
	"slices"
	"testing"
)

func TestABoundedListKeepsTheFirstElements(t *testing.T) {
	for most, want := range map[int][]int{1: {1}, 3: {1, 2, 4}, 9: {1, 2, 4, 5, 7, 9}} {
		var list []int
		for _, v := range []int{5, 9, 2, 7, 1, 4} {
			list = insertBounded(list, v, most, cmp.Compare)
		}
		if !slices.Equal(list, want) {
			t.Errorf("at most %d: %v, want %v", most, list, want)
		}
	}
}
