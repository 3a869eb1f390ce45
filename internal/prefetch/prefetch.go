// Package prefetch asks the CPU to load memory into its caches before that memory is needed.
//
// Code that follows pointers waits for one cache miss after the other. If the addresses are known in advance, the CPU can load
// dozens of cache lines at the same time. A prefetch is only a hint: it never faults, changes no result, and is not a memory
// access in the sense of the Go memory model. So an address may be out of date, and it keeps nothing alive.
package prefetch

import (
	"reflect"
	"unsafe"
)

const (
	lineBytes = 64
	// maxLines is the most cache lines of one Range.
	maxLines = lineBytes - 1
	// stepDistance is the number of items that a loop processes between two steps of Ahead for the same item.
	stepDistance = 2
)

// Range is a few consecutive cache lines. It holds the address of the first line, with the number of lines in the low bits.
type Range uintptr

func rangeOf(address, size uintptr) Range {
	if address == 0 || size == 0 {
		return 0
	}
	first := address &^ (lineBytes - 1)
	return Range(first | min((address+size-first+lineBytes-1)/lineBytes, maxLines))
}

// Of returns the memory that p points to. p may be nil.
func Of[T any](p *T) Range { return rangeOf(uintptr(unsafe.Pointer(p)), unsafe.Sizeof(*p)) }

// Between returns the memory from one field of a struct to the end of a later field.
func Between[A, B any](first *A, last *B) Range {
	from := uintptr(unsafe.Pointer(first))
	return rangeOf(from, uintptr(unsafe.Pointer(last))+unsafe.Sizeof(*last)-from)
}

// Slice returns the elements of s.
func Slice[T any](s []T) Range {
	return rangeOf(uintptr(unsafe.Pointer(unsafe.SliceData(s))), uintptr(len(s))*unsafe.Sizeof(s[0]))
}

// Start returns the first element of s.
func Start[T any](s []T) Range { return Slice(s[:min(len(s), 1)]) }

// End returns the last element of s, and the next one if s has the capacity for it.
func End[T any](s []T) Range { return Slice(s[max(len(s)-1, 0):min(len(s)+1, cap(s))]) }

// Load starts to load the ranges, and does not wait for them.
func Load(ranges ...Range) { load(ranges) }

// Ahead is called at each position i of a loop over items. It calls the steps for the items that come next, so that each item gets
// each step once, in order, and before the loop reaches it. A step may follow the pointers that the step before has loaded.
func Ahead[T any](items []T, i int, steps ...func(T)) {
	if len(items) == 1 {
		return // there is no other work to do while the memory is loaded
	}
	for s, step := range steps {
		last := i + (len(steps)-s)*stepDistance
		first := last
		if i == 0 {
			first = 0
		}
		for j := first; j <= last && j < len(items); j++ {
			step(items[j])
		}
	}
}

// AppendReachable appends the memory that p points to, and all memory that is at most depth references away from there. It follows
// pointers and maps, but not interfaces, and takes the first cache line of a slice. It is slow, so keep its result. Nothing may
// write to that memory meanwhile.
func AppendReachable[T any](ranges []Range, p *T, depth int) []Range {
	return appendReferenced(ranges, reflect.ValueOf(p), depth)
}

func appendReferenced(ranges []Range, v reflect.Value, depth int) []Range {
	if depth < 0 {
		return ranges
	}
	switch kind := v.Kind(); {
	case kind == reflect.Struct:
		for i := range v.NumField() {
			ranges = appendReferenced(ranges, v.Field(i), depth)
		}
	case kind == reflect.Array && v.Len() > 0:
		ranges = appendReferenced(ranges, v.Index(0), depth)
	case kind == reflect.Slice && v.Cap() > 0:
		ranges = append(ranges, rangeOf(v.Pointer(), 1))
	case kind == reflect.Pointer && !v.IsNil():
		ranges = append(ranges, rangeOf(v.Pointer(), v.Type().Elem().Size()))
		ranges = appendReferenced(ranges, v.Elem(), depth-1)
	case kind == reflect.Map && v.Len() > 0:
		header := (*mapHeader)(v.UnsafePointer())
		slots := uintptr(v.Len()) * (v.Type().Key().Size() + v.Type().Elem().Size())
		ranges = append(ranges, Of(header), rangeOf(header.group, 8+slots))
		for it := v.MapRange(); depth > 0 && it.Next(); {
			ranges = appendReferenced(ranges, it.Value(), depth-1)
		}
	}
	return ranges
}

// mapHeader is how the runtime's struct for a map begins. A small map has a single group of slots, which begins with a control
// word. If the runtime changes this layout, the wrong memory is prefetched, and nothing else happens.
type mapHeader struct {
	_     uint64
	_     uintptr
	group uintptr
	_     int
}
