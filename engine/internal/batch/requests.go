package batch

import (
	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// PutRequest stores the record of a write that had a request id. The record belongs to the shard that owns the key anchor.
func (b *Batch) PutRequest(generation uint8, anchor []byte, id wire.RequestID, record []byte) {
	var buf [128]byte
	key := layout.AppendRequestKey(buf[:0], generation, anchor, id)
	k, v := b.w.Set(len(key), 1+len(record))
	copy(k, key)
	v[0] = layout.V1
	copy(v[1:], record)
}

// DeleteRequests removes one generation of the request records of a shard.
func (b *Batch) DeleteRequests(generation uint8, d *base.Descriptor) {
	span := layout.RequestSpans(d.Start, d.End)[generation]
	b.w.DeleteRange(span.Start, span.End)
}

// DropRange removes the rows and the committed request records of [lo, hi), a range that the store gives up.
func (b *Batch) DropRange(lo, hi []byte) {
	b.DeleteRange(lo, hi)
	b.w.ClearRequests(lo, hi)
}

// ClearRequests deletes the committed request records whose anchors lie in [lo, hi).
func (w *Writes) ClearRequests(lo, hi []byte) {
	for _, span := range layout.RequestSpans(lo, hi) {
		if MayHaveKeys(w.pool.db, span) {
			w.DeleteRange(span.Start, span.End)
		}
	}
}

// MayHaveKeys reports whether a span has a key or cannot be read. Most shards have no request records, and should not pay for
// range tombstones over them.
func MayHaveKeys(db pebble.Reader, span wire.Span) bool {
	key, err := lsm.FirstKey(db, span.Start, span.End)
	return key != nil || err != nil
}
