package engine

import (
	"fmt"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
)

// singleLookups is how many rows are read one by one before an iterator pays.
const singleLookups = 3

// Lookups is GetOnce for many rows that lie near each other. It keeps tables and blob files open from one to the next
// (BenchmarkLookups). It may miss what is committed after its first Get, and belongs to one goroutine.
type Lookups struct {
	e     *Engine
	it    *pebble.Iterator
	calls int
}

// NewLookups returns Lookups, which the caller has to Close.
func (e *Engine) NewLookups() Lookups { return Lookups{e: e} }

// Get is Engine.GetOnce.
func (l *Lookups) Get(key, buf []byte) (h ValueHeader, value []byte, ok bool, err error) {
	if l.calls++; l.calls <= singleLookups || !layout.IsDataKey(key) {
		return l.e.GetOnce(key, buf)
	}
	if l.it == nil {
		l.it, err = l.e.db.NewIter(&pebble.IterOptions{LowerBound: []byte{layout.DataStart}, UpperBound: []byte{layout.DataEnd}, UseL6Filters: true})
	}
	if err == nil {
		if h, value, ok, err = l.seek(key); err == nil {
			return h, append(buf, value...), ok, nil
		}
		l.Close() // an iterator may keep its error, and the next row may be whole
	}
	return ValueHeader{}, buf, false, fmt.Errorf("get %x: %w", key, l.e.damage.ReadError(err))
}

func (l *Lookups) seek(key []byte) (h ValueHeader, value []byte, ok bool, err error) {
	if !l.it.SeekPrefixGE(key) { // all of a key is its prefix
		return h, nil, false, l.it.Error()
	}
	if value, err = l.it.ValueAndErr(); err == nil {
		h, value, err = layout.DecodeValue(value)
	}
	return h, value, err == nil, err
}

// Close lets go of the files.
func (l *Lookups) Close() {
	if l.it != nil {
		_ = l.it.Close() // Get has returned its errors
		l.it = nil
	}
}
