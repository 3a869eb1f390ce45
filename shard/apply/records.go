package apply

import (
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// Change records (docs/design/backup.md). While an archive covers a shard, every step that raises the shard's timestamp writes a
// record, even if no row changes. The archive takes a missing record for a hole (H2). Records are no part of the shard's state.

// timelineOf returns the timeline of the archive that covers some of a span, or 0.
func (m *Machine) timelineOf(start, end []byte) uint64 {
	r := m.engine.Recording()
	if r == nil || string(end) <= r.Start || r.End <= string(start) {
		return 0
	}
	return r.Timeline
}

// RecordJump records that the keys of a span have gone from one timestamp to another without a change, as in a merge.
func (m *Machine) RecordJump(b *engine.Batch, span wire.Span, from, to uint64) {
	if timeline := m.timelineOf(span.Start, span.End); timeline != 0 && string(span.Start) < string(span.End) {
		record := feed.Record{Timeline: timeline, From: from, To: to, Start: span.Start, End: span.End}
		b.RecordChanges(record.AppendHead(nil, 0))
	}
}

// recordEntry records the writes of an entry that has found the shard at the timestamp from.
func (r *run) recordEntry(b *engine.Batch, timeline uint64, e *raftpb.Entry, from uint64, writes []write) {
	d, size := r.m.desc, 0
	for i := range writes {
		r.events = append(r.events, writes[i].event())
	}
	events := feed.Collapse(r.events)
	for i := range events {
		size += events[i].Size()
	}
	record := feed.Record{Timeline: timeline, From: from, To: r.m.state.Timestamp, Start: d.Start, End: d.End}
	r.recordBuf = record.AppendHead(r.recordBuf[:0], size)
	b.RecordChanges(r.recordBuf)
	for i := range events {
		r.recordBuf = events[i].AppendHead(r.recordBuf[:0])
		b.RecordChanges(r.recordBuf)
		b.RecordValue(d.Shard, e, events[i].Value)
	}
	clear(r.events)
	r.events = r.events[:0]
}

// event returns the write as an archive needs it. An expiry is a plain deletion there.
func (w *write) event() feed.Event {
	e := feed.Event{Kind: feed.Delete, Key: w.key, Value: w.value, Version: w.timestamp, Timestamp: w.timestamp}
	switch w.kind {
	case writePut:
		e.Kind, e.Expiry = feed.Put, w.expiry
	case writeRange:
		e.Kind = feed.DeleteRange
	}
	return e
}
