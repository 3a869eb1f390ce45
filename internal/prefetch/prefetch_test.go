package prefetch

import (
	"slices"
	"testing"
	"unsafe"
)

// holds reports whether one of the ranges has the first byte of what p points to.
func holds[T any](ranges []Range, p *T) bool {
	address := uintptr(unsafe.Pointer(p))
	return slices.ContainsFunc(ranges, func(r Range) bool {
		first, lines := uintptr(r)&^(lineBytes-1), uintptr(r)%lineBytes
		return first <= address && address < first+lines*lineBytes
	})
}

func TestARangeHasExactlyTheLinesOfItsBytes(t *testing.T) {
	for _, c := range []struct {
		address, size uintptr
		want          Range
	}{
		{0, 8, 0},
		{4096, 0, 0},
		{4096, 64, 4096 + 1},
		{4096, 65, 4096 + 2},
		{4096 + 63, 2, 4096 + 2},
		{4096, 1 << 20, 4096 + maxLines},
	} {
		if got := rangeOf(c.address, c.size); got != c.want {
			t.Errorf("%d bytes at %d: got %d, want %d", c.size, c.address, got, c.want)
		}
	}
}

func TestLoadAcceptsAnyAddress(t *testing.T) {
	var none []int
	ranges := []Range{Of[int](nil), Slice(none), Start(none), End(none), maxLines, ^Range(0)}
	if allocs := testing.AllocsPerRun(1, func() { Load(); Load(ranges...) }); allocs > 0 {
		t.Errorf("%g allocations", allocs)
	}
}

func TestAheadGivesEachItemEachStepOnceAndInTime(t *testing.T) {
	for _, n := range []int{2, 3, 7, 20} {
		steps := make([]*int, n)
		for i := range steps {
			steps[i] = new(int)
		}
		step := func(number int) func(*int) {
			return func(done *int) {
				if *done != number {
					t.Fatalf("%d items: step %d comes after %d steps", n, number, *done)
				}
				*done++
			}
		}
		for i := range steps {
			Ahead(steps, i, step(0), step(1), step(2))
			if *steps[i] != 3 {
				t.Fatalf("%d items: the loop reaches item %d after %d steps", n, i, *steps[i])
			}
		}
	}
}

type leaf struct{ _ [256]byte }

type tree struct {
	near   *leaf
	byName [2]map[uint64]*leaf
	none   *leaf
	self   *tree
}

var kept *tree // the objects must be on the heap, because a stack can move

func TestAppendReachableFollowsPointersAndMapsToADepth(t *testing.T) {
	far := new(leaf)
	kept = &tree{near: new(leaf), none: nil, byName: [2]map[uint64]*leaf{{7: far}}}
	kept.self = kept
	for depth, want := range [][2]bool{{false, false}, {true, false}, {true, true}} {
		ranges := AppendReachable(nil, kept, depth)
		if got := [2]bool{holds(ranges, kept.near), holds(ranges, far)}; got != want || !holds(ranges, kept) {
			t.Errorf("depth %d: the near and the far leaf are found: %v, want %v", depth, got, want)
		}
	}
}

// A failure means that the runtime has changed its maps, and that mapHeader must follow.
func TestTheSlotsOfASmallMapAreWhereTheHeaderSays(t *testing.T) {
	const key = 0x1234567890abcdef
	kept = &tree{byName: [2]map[uint64]*leaf{{key: nil}}}
	header := *(**mapHeader)(unsafe.Pointer(&kept.byName[0]))
	group := *(**[2]uint64)(unsafe.Pointer(&header.group))
	if group[1] != key {
		t.Errorf("the group begins with %x", *group)
	}
}
