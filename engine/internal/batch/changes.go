package batch

import (
	"unsafe"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
)

// minReference is the smallest value that is logged by reference. A replay reads each such value separately.
const minReference = 128

// offsetIn returns where a value lies in the data of an entry. ok is false if the value is elsewhere, or too small for a reference.
func offsetIn(e *raftpb.Entry, value []byte) (offset int, ok bool) {
	if len(value) < minReference || len(value) > len(e.Data) {
		return 0, false
	}
	distance := uintptr(unsafe.Pointer(&value[0])) - uintptr(unsafe.Pointer(&e.Data[0]))
	return int(distance), distance <= uintptr(len(e.Data)-len(value))
}

// ChangedValue is a value in a change record whose bytes are part of a Raft entry. At is its place in Writes.Changes, which lacks it.
type ChangedValue struct {
	ValueRef
	Bytes []byte
	CRC   uint32
}

// RecordChanges appends bytes to the batch's change records. They go only to the write-ahead log; see Engine.ReadChanges.
func (b *Batch) RecordChanges(data []byte) { b.w.Changes = append(b.w.Changes, data...) }

// RecordValue is RecordChanges for a value that may be a subslice of e.Data, as in PutFrom. The value must not change before the commit.
func (b *Batch) RecordValue(shard base.ShardID, e *raftpb.Entry, value []byte) {
	offset, ok := offsetIn(e, value)
	if !ok {
		b.RecordChanges(value)
		return
	}
	ref := ValueRef{shard, e.Index, e.Term, offset, len(b.w.Changes), len(value)}
	b.w.ChangedValues = append(b.w.ChangedValues, ChangedValue{ref, value, layout.Checksum(value)})
}
