package replicas

import (
	"bytes"
	"fmt"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/wire"
)

// RequestReader reads request records as they were at its first Get. It is not safe for concurrent use.
//
// Nearly every record that is looked up does not exist. So the reader uses an iterator, which unlike Pebble's Get can consult the
// bloom filters of the last level.
type RequestReader struct {
	db  *pebble.DB
	it  *pebble.Iterator // nil until the first Get
	key []byte
}

// NewRequestReader returns a reader, which costs nothing until it is used. The caller must close it.
func NewRequestReader(db *pebble.DB) RequestReader { return RequestReader{db: db} }

// Get returns a copy of a request record, or nil if there is none.
func (r *RequestReader) Get(generation uint8, anchor []byte, id wire.RequestID) ([]byte, error) {
	r.key = layout.AppendRequestKey(r.key[:0], generation, anchor, id)
	record, err := r.seek()
	if err != nil {
		return nil, fmt.Errorf("request record %x: %w", r.key, err)
	}
	return record, nil
}

func (r *RequestReader) seek() (_ []byte, err error) {
	if r.it == nil {
		lo, hi := layout.SpanBounds(layout.SpanRequest)
		if r.it, err = r.db.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi, UseL6Filters: true}); err != nil {
			return nil, storeerr.FromPebble(err)
		}
	}
	if !r.it.SeekPrefixGE(r.key) { // all of a key is its prefix
		return nil, storeerr.FromPebble(r.it.Error())
	}
	value, err := r.it.ValueAndErr()
	if err != nil {
		return nil, storeerr.FromPebble(err)
	}
	if err := layout.Check("request record", value, 1, false); err != nil {
		return nil, err
	}
	return bytes.Clone(value[1:]), nil
}

// Close releases the files that the reader holds.
func (r *RequestReader) Close() {
	if r.it != nil {
		_ = r.it.Close() // Get has returned every error
		r.it = nil
	}
}
