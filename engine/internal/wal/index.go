package wal

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2/batchrepr"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// The recent entries of a Raft log are only in the segments, and an index in memory locates them. The older entries are in
// Pebble. A commit turns each batch.LogOp into a record, an update of the index, and deletions of entries in Pebble.

// walEntry says where a raft entry is.
type walEntry struct {
	pos       Pos
	term      uint64
	size, crc uint32
}

// recentLog is the part of a raft log that is in the segments only. It is never empty.
type recentLog struct {
	first   uint64
	entries []walEntry
}

func (l *recentLog) end() uint64 { return l.first + uint64(len(l.entries)) }

// recentLogs is the index of the recent entries of all shards.
type recentLogs map[base.ShardID]*recentLog

// replaceFrom cuts the entries from index on, and returns the log to append to. It fails if that would leave a hole.
func (m recentLogs) replaceFrom(shard base.ShardID, index uint64) (*recentLog, error) {
	l := m[shard]
	switch {
	case l == nil || index <= l.first:
		l = &recentLog{first: index}
		m[shard] = l
	case index > l.end():
		return nil, fmt.Errorf("the Raft log of %s: entry %d does not follow entry %d: %w", shard, index, l.end()-1, storeerr.ErrCorrupt)
	default:
		l.entries = l.entries[:index-l.first]
	}
	return l, nil
}

// dropTo forgets the entries up to and including index.
func (m recentLogs) dropTo(shard base.ShardID, index uint64) {
	switch l := m[shard]; {
	case l == nil || index < l.first:
	case index+1 >= l.end():
		delete(m, shard)
	default:
		n := int(index + 1 - l.first)
		if l.first, l.entries = index+1, l.entries[n:]; n > 4*len(l.entries) {
			l.entries = slices.Clone(l.entries) // or a log that was long would keep its array
		}
	}
}

// at returns the entry at index, nil if it is not recent.
func (m recentLogs) at(shard base.ShardID, index uint64) *walEntry {
	if l := m[shard]; l != nil && index >= l.first && index < l.end() {
		return &l.entries[index-l.first]
	}
	return nil
}

// partOverhead is the most that a part of a record has beside its bytes or entries.
const partOverhead = 1 + 3*binary.MaxVarintLen64

// appendLogOpLocked logs one change and updates the index. It adds deletions to b for the affected entries that are in Pebble.
func (w *Log) appendLogOpLocked(b *batch.Writes, op *batch.LogOp) error {
	f, logs := &w.mu.open, w.mu.logs
	stored := op.To
	if l := logs[op.Shard]; l != nil {
		stored = min(stored, l.first-1)
	}
	f.buf = binary.AppendUvarint(append(f.buf, op.Kind), uint64(op.Shard))
	switch op.Kind {
	case partClear:
		delete(logs, op.Shard)
		return nil
	case partTruncate:
		f.buf = binary.AppendUvarint(f.buf, op.To)
		logs.dropTo(op.Shard, op.To)
	case partEntries:
		l, err := logs.replaceFrom(op.Shard, op.Entries[0].Index)
		if err != nil {
			return err
		}
		f.buf = binary.AppendUvarint(binary.AppendUvarint(f.buf, op.Entries[0].Index), uint64(len(op.Entries)))
		for i := range op.Entries {
			e := &op.Entries[i]
			f.buf = binary.AppendUvarint(f.buf, uint64(layout.EntryHeaderLen+len(e.Data)))
			pos, at := f.end(), len(f.buf)
			f.buf = append(f.buf[:at+layout.EntryHeaderLen], e.Data...)
			layout.PutEntryHeader(f.buf[at:], e.Type, e.Term)
			l.entries = append(l.entries, walEntry{pos: pos, term: e.Term, size: uint32(len(f.buf) - at), crc: layout.Checksum(f.buf[at:])})
		}
	}
	b.DeleteEntries(op.Shard, op.From, stored)
	return nil
}

// appendReprLocked logs the batch's writes to Pebble and its late records, as one Pebble batch. It replaces a value by a reference
// if the index has an entry with the same index and term, because Raft guarantees that such an entry has the same bytes.
func (w *Log) appendReprLocked(b *batch.Writes) {
	f, repr := &w.mu.open, b.Keys.Repr()
	batchrepr.SetCount(repr, b.Keys.Count()+b.LateCount)
	defer batchrepr.SetCount(repr, b.Keys.Count())
	f.buf = f.grow(len(repr) + len(b.Late) + 2*partOverhead) // a reference is shorter than its value
	done, saved := 0, 0
	literal := func(to int) {
		f.buf = append(binary.AppendUvarint(append(f.buf, partBytes), uint64(to-done)), repr[done:to]...)
	}
	for i := range b.Refs {
		r := &b.Refs[i]
		e := w.mu.logs.at(r.Shard, r.Index)
		if e == nil || e.term != r.Term || layout.EntryHeaderLen+r.Offset+r.Length > int(e.size) {
			continue
		}
		literal(r.At)
		f.buf = binary.AppendUvarint(append(f.buf, partReference), uint64(r.Length))
		f.buf = binary.AppendUvarint(f.buf, uint64(e.pos)+uint64(layout.EntryHeaderLen+r.Offset))
		done, saved = r.At+r.Length, saved+r.Length
	}
	literal(len(repr))
	if b.LateCount > 0 {
		f.buf = append(binary.AppendUvarint(append(f.buf, partBytes), uint64(len(b.Late))), b.Late...)
	}
	w.cfg.Metrics.ReferencedBytes.Add(float64(saved))
}

// RecentTerm returns the term of a recent entry.
func (w *Log) RecentTerm(shard base.ShardID, index uint64) (term uint64, ok bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if e := w.mu.logs.at(shard, index); e != nil {
		return e.term, true
	}
	return 0, false
}

// RecentBounds returns the indexes, the last term and the bytes of a log's recent entries; first is 0 if it has none.
func (w *Log) RecentBounds(shard base.ShardID) (first, last, term, bytes uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	l := w.mu.logs[shard]
	if l == nil {
		return 0, 0, 0, 0
	}
	for i := range l.entries {
		bytes += uint64(l.entries[i].size)
	}
	return l.first, l.end() - 1, l.entries[len(l.entries)-1].term, bytes
}

// hasRecent reports whether a shard has recent entries.
func (w *Log) hasRecent(shard base.ShardID) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.mu.logs[shard] != nil
}

// recentBytes returns at most how much all recent entries take in tables.
func (w *Log) recentBytes() (bytes uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, l := range w.mu.logs {
		for i := range l.entries {
			bytes += uint64(l.entries[i].size) + layout.LogKeyLen + keyOverhead
		}
	}
	return bytes
}

// ReadRecent returns the encoded entries of [lo, hi), up to and including the first entry that exceeds limit bytes. If lo is not
// a recent entry, it returns no entries, and the caller must read [lo, storedBelow) from Pebble.
func (w *Log) ReadRecent(shard base.ShardID, lo, hi, limit uint64) (stored [][]byte, storedBelow uint64, err error) {
	w.readers.RLock()
	defer w.readers.RUnlock()
	w.mu.Lock()
	l := w.mu.logs[shard]
	if l == nil || lo < l.first || lo >= l.end() {
		if l != nil && lo < l.first {
			hi = min(hi, l.first)
		}
		w.mu.Unlock()
		return nil, hi, nil
	}
	var onDisk []walEntry // the first ones
	for i, size := lo, uint64(0); i < min(hi, l.end()) && size <= limit; i++ {
		e := l.entries[i-l.first]
		size += uint64(e.size)
		b := w.unwrittenLocked(e)
		if b == nil {
			onDisk = append(onDisk, e)
		}
		stored = append(stored, slices.Clone(b))
	}
	w.mu.Unlock()
	r := segmentReader{Files: w.cfg.Files}
	defer r.close()
	for i, e := range onDisk {
		stored[i] = make([]byte, e.size)
		if err := r.readEntry(stored[i], e); err != nil {
			return nil, 0, fmt.Errorf("entry %d: %w", lo+uint64(i), err)
		}
	}
	return stored, lo, nil
}

// unwrittenLocked returns the bytes of an entry that may not be in its file yet, otherwise nil.
func (w *Log) unwrittenLocked(e walEntry) []byte {
	for _, f := range [...]*frame{&w.mu.open, &w.mu.writing} {
		if len(f.buf) > 0 && e.pos >= f.pos {
			return f.buf[e.pos-f.pos:][:e.size]
		}
	}
	return nil
}

// readEntry reads an entry into p, which has its size, and checks it.
func (r *segmentReader) readEntry(p []byte, e walEntry) error {
	if err := r.readAt(p, e.pos); err != nil {
		return err
	}
	return r.checkEntry(p, e)
}

func (r *segmentReader) checkEntry(p []byte, e walEntry) error {
	if layout.Checksum(p) != e.crc {
		r.Corruptions.Inc()
		return fmt.Errorf("%s is damaged: %w", e.pos, storeerr.ErrCorrupt)
	}
	return nil
}
