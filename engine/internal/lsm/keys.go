package lsm

import (
	"bytes"
	"cmp"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/storeerr"
)

// Range is the keys in [Lo, Hi).
type Range struct{ Lo, Hi []byte }

// KeyAfter returns the smallest key above key, in new memory.
func KeyAfter(key []byte) []byte { return append(bytes.Clone(key), 0) }

// Overlaps reports whether the ranges share a key.
func (r Range) Overlaps(o Range) bool {
	return bytes.Compare(r.Lo, o.Hi) < 0 && bytes.Compare(o.Lo, r.Hi) < 0
}

// Contains reports whether all of o lies in r.
func (r Range) Contains(o Range) bool {
	return bytes.Compare(r.Lo, o.Lo) <= 0 && bytes.Compare(o.Hi, r.Hi) <= 0
}

// Straddles reports whether r has keys both inside and outside o.
func (r Range) Straddles(o Range) bool { return r.Overlaps(o) && !o.Contains(r) }

// Hull returns the smallest range that contains both. r may be the zero value.
func (r Range) Hull(o Range) Range {
	if r.Hi == nil || bytes.Compare(o.Lo, r.Lo) < 0 {
		r.Lo = o.Lo
	}
	if bytes.Compare(o.Hi, r.Hi) > 0 {
		r.Hi = o.Hi
	}
	return r
}

// Iterate calls use with an unpositioned iterator over [lo, hi), and closes the iterator. It returns the error of use, or else
// the error of the iterator. An error that was caused by damage matches ErrCorrupt.
func Iterate(r pebble.Reader, lo, hi []byte, use func(*pebble.Iterator) error) error {
	it, err := r.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err == nil {
		err = cmp.Or(use(it), it.Close())
	}
	return storeerr.FromPebble(err)
}

// FirstKey returns a copy of the first key in [lo, hi), or nil if the range is empty.
func FirstKey(r pebble.Reader, lo, hi []byte) (key []byte, err error) {
	err = Iterate(r, lo, hi, func(it *pebble.Iterator) error {
		if it.First() {
			key = bytes.Clone(it.Key())
		}
		return nil
	})
	return key, err
}

// ApproxBytes estimates the disk space of [lo, hi) from Pebble's metadata. It includes blob files, but not memtables.
func ApproxBytes(db *pebble.DB, lo, hi []byte) uint64 {
	n, _ := db.EstimateDiskUsage(lo, hi) // 0 if the bounds are inverted
	return n
}
