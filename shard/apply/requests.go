package apply

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Request ids (docs/design/atomic.md#request-ids). The shard that owns the lowest key of a write keeps the write's response in a
// request record, and gives it to every repeat (A6). New records go into the current one of two generations. A Rotate deletes the
// other generation and makes it the current one. Nothing else deletes a record, so neither the number of records nor the
// timestamps of entries can shorten its lifetime (A7). A record is:
//
//	u8 code | u64 arg | payload

const requestFixedSize = 1 + 8

// requests holds the changes that one Apply call makes to the request records.
type requests struct {
	stored  engine.RequestReader
	added   []requestRecord        // in the order of the log
	index   map[wire.RequestID]int // into added; an id determines its anchor
	deleted uint8                  // a bit for each generation that the call has deleted
}

type requestRecord struct {
	generation uint8
	anchor     []byte
	id         wire.RequestID
	data       []byte // nil if a later Rotate of the call has deleted the record
}

// currentGeneration returns the generation that takes new records.
func currentGeneration(a *engine.Atomic) uint8 { return uint8(a.Rotations % engine.RequestGenerations) }

// refuseRepeat answers a write with a request id that has happened before, or is being committed.
func (r *run) refuseRepeat(op *wire.Op, anchor []byte, s wire.Session) (refused bool, err error) {
	data, err := r.findRequest(anchor, s.RequestID())
	switch {
	case err != nil:
		return false, err
	case data == nil:
		primary := r.m.participants.primaryOf(s)
		if primary != nil {
			r.respond(op, Locked(primary)) // A4
		}
		return primary != nil, nil
	case len(data) < requestFixedSize:
		return false, fmt.Errorf("a request record has only %d bytes: %w", len(data), base.ErrCorrupt)
	}
	resp := wire.Response{Code: wire.Code(data[0]), Flags: wire.FlagRecorded, Arg: binary.BigEndian.Uint64(data[1:])}
	if len(data) > requestFixedSize {
		resp.Payload = bytes.Clone(data[requestFixedSize:])
	}
	r.respond(op, resp)
	return true, nil
}

// findRequest returns a request record, or nil.
func (r *run) findRequest(anchor []byte, id wire.RequestID) (data []byte, err error) {
	q := &r.requests
	if i, ok := q.index[id]; ok && q.added[i].data != nil {
		return q.added[i].data, nil
	}
	for g := uint8(0); g < engine.RequestGenerations && data == nil && err == nil; g++ {
		if (r.m.state.Atomic.Generations&^q.deleted)&(1<<g) != 0 {
			data, err = q.stored.Get(g, anchor, id)
		}
	}
	return data, err
}

// recordRequest keeps the response to a write with a request id.
func (r *run) recordRequest(anchor []byte, s wire.Session, resp wire.Response) {
	q, g := &r.requests, currentGeneration(&r.m.state.Atomic)
	data := append(make([]byte, 0, requestFixedSize+len(resp.Payload)), byte(resp.Code))
	data = append(binary.BigEndian.AppendUint64(data, resp.Arg), resp.Payload...)
	if q.index == nil {
		q.index = make(map[wire.RequestID]int)
	}
	q.index[s.RequestID()] = len(q.added)
	q.added = append(q.added, requestRecord{g, anchor, s.RequestID(), data})
	r.m.state.Atomic.Generations |= 1 << g
	r.m.requestBytes += uint64(len(anchor) + len(wire.RequestID{}) + len(data))
}

// TakeRequestBytes returns the size of the request records that were written since the last call. It is no part of the state.
func (m *Machine) TakeRequestBytes() uint64 {
	n := m.requestBytes
	m.requestBytes = 0
	return n
}

// rotate deletes the older generation, unless the shard has rotated since the leader decided to.
func (r *run) rotate(op *wire.Op) {
	if q, a := &r.requests, &r.m.state.Atomic; op.Arg == uint64(a.Rotations) {
		a.Rotations++
		g := currentGeneration(a)
		q.deleted |= a.Generations & (1 << g)
		a.Generations &^= 1 << g
		for i := range q.added {
			if q.added[i].generation == g {
				q.added[i].data = nil
			}
		}
	}
	r.ok(op)
}

// emit writes the changes. The deletions come first, so that they spare the records which were added after them.
func (q *requests) emit(b *engine.Batch, d *base.Descriptor) {
	for g := range uint8(engine.RequestGenerations) {
		if q.deleted&(1<<g) != 0 {
			b.DeleteRequests(g, d)
		}
	}
	for i := range q.added {
		if rec := &q.added[i]; rec.data != nil {
			b.PutRequest(rec.generation, rec.anchor, rec.id, rec.data)
		}
	}
}

// reset ends a call. It keeps the memory of a small one.
func (q *requests) reset() {
	q.stored.Close()
	if len(q.added) > maxKeptSteps {
		q.added, q.index = nil, nil
	}
	clear(q.added)
	clear(q.index)
	*q = requests{added: q.added[:0], index: q.index}
}
