// Package raftlog implements raft.Storage for the replicas of a store. It reads an entry from the entry cache, from the
// write-ahead log or from Pebble, in that order. It writes only by adding to a batch, which the caller commits, and it never
// decides when to truncate.
package raftlog

import (
	"errors"
	"fmt"
	"math"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
)

// Log is the Raft log of one replica. It implements raft.Storage. Only the replica's worker may use it, except for Bytes and
// Bounds. The first and last index are kept in memory, so that no read seeks over the tombstones of truncated entries.
//
// INVARIANT(log): entries first..last exist without a gap, first-1 is the truncated index, applied >= first-1.
// TestACrashAroundTruncationLeavesALogThatStartsAtOrBelowWhatIsApplied in package engine tests this.
type Log struct {
	logs  *Logs
	shard base.ShardID
	ring  ring

	first, last atomic.Uint64 // bounds; last == first-1 for an empty log
	bytes       atomic.Uint64

	worker struct {
		initial   *initialState // nil once raft has it
		truncTerm uint64
		lastTerm  uint64
		// The entries from termStart on have lastTerm. The one before them has priorTerm, which is 0 if it is unknown. Terms never fall, so
		// Term seldom has to read the disk for a follower that lags.
		termStart, priorTerm uint64

		sizes    sizes
		snapshot func() (raftpb.SnapshotMetadata, bool)
	}
}

var _ raft.Storage = (*Log)(nil)

// initialState is what InitialState answers.
type initialState struct {
	hard raftpb.HardState // as loaded
	conf raftpb.ConfState
}

// Metrics count the reads of Raft entries that hit and that miss the entry cache.
type Metrics struct{ Hits, Misses, MissBytes prometheus.Counter }

// Logs is what the Raft logs of one store share: their storage and the entry cache.
type Logs struct {
	db        *pebble.DB
	wal       *wal.Log
	readError func(error) error
	cache     entryCache
	metrics   Metrics
}

// NewLogs returns a Logs whose entry cache holds at most cacheBytes. readError converts the error of a read from Pebble, and
// reports a damaged blob file (rule S7).
func NewLogs(db *pebble.DB, recent *wal.Log, readError func(error) error, cacheBytes int64, m Metrics) *Logs {
	return &Logs{db: db, wal: recent, readError: readError, cache: entryCache{budget: cacheBytes}, metrics: m}
}

// CacheBytes returns the size of the cached entries.
func (s *Logs) CacheBytes() int64 { return s.cache.bytes.Load() }

// Open opens the log of a replica with the stored state st. It fails with ErrCorrupt if the log ends before the applied or
// committed index.
func (s *Logs) Open(st layout.ReplicaState) (*Log, error) {
	name := base.ReplicaName(st.Shard, st.IDs.ReplicaID)
	l := &Log{logs: s, shard: st.Shard}
	l.ring.cache = &s.cache
	if st.Damage != "" { // its log is lost: return an empty log, which must not be written to
		l.first.Store(1)
		l.worker.initial = &initialState{}
		return l, nil
	}
	first := st.Truncated.Index + 1
	recent, last, term, recentBytes := s.wal.RecentBounds(st.Shard) // first: a checkpoint may move them to Pebble
	var stored, counted uint64                                      // the last entry in Pebble, and the bytes there
	if recent != first {
		var storedTerm uint64
		var err error
		if stored, storedTerm, counted, err = LastEntry(s.db, st.Shard, first); err != nil {
			return nil, fmt.Errorf("open Raft log of %s: %w", name, err)
		}
		if recent == 0 {
			last, term = stored, storedTerm
		}
	}
	if last > 0 && st.Desc == nil {
		return nil, fmt.Errorf("the replica %s is uninitialised, but its Raft log has entry %d: %w", name, last, storeerr.ErrCorrupt)
	}
	if last == 0 {
		last, term = st.Truncated.Index, st.Truncated.Term
	}
	hard := st.Hard
	hard.Commit = max(hard.Commit, st.Applied.Index) // rule R3: applied is written without a HardState
	if hard.Commit > last {
		return nil, fmt.Errorf("the Raft log of %s ends at index %d, but the commit index is %d and the applied index is %d: %w",
			name, last, st.Hard.Commit, st.Applied.Index, storeerr.ErrCorrupt)
	}
	l.first.Store(first)
	l.last.Store(last)
	w := &l.worker
	w.initial = &initialState{hard, st.Applied.Conf}
	w.truncTerm, w.lastTerm, w.termStart = st.Truncated.Term, term, last
	if last >= first {
		if counted == 0 && stored > 0 {
			var err error
			counted, err = s.db.EstimateDiskUsage(layout.LogKey(st.Shard, first), layout.LogKey(st.Shard, stored+1))
			if err != nil {
				return nil, fmt.Errorf("size of the Raft log of %s: %w", name, storeerr.FromPebble(err))
			}
		}
		entries := last - first + 1
		l.bytes.Store(max(counted+recentBytes, entries*layout.EntryHeaderLen))
		w.sizes = sizes{{entries, l.bytes.Load()}}
	}
	return l, nil
}

// CountedEntries is up to how many entries a log's bytes are counted one by one when it is opened. Pebble's estimate reads
// and decodes the properties of every table that the log lies in, once for each log.
const CountedEntries = 32

// LastEntry finds the last log entry at or above first by a reverse seek; 0 if there is none. bytes is the size of all that
// there are, 0 if they are too many to be counted.
func LastEntry(db *pebble.DB, shard base.ShardID, first uint64) (index, term, bytes uint64, err error) {
	var ent raftpb.Entry
	err = lsm.Iterate(db, layout.LogKey(shard, first), layout.StateKey(shard, layout.RaftLog+1), func(it *pebble.Iterator) error {
		if !it.Last() {
			return nil
		}
		if len(it.Key()) != layout.LogKeyLen {
			return fmt.Errorf("invalid Raft log key %x: %w", it.Key(), storeerr.ErrCorrupt)
		}
		v, err := it.ValueAndErr()
		if err == nil {
			ent, err = layout.DecodeEntry(layout.U64At(it.Key(), layout.StateKeyLen), v)
		}
		for more := err == nil && ent.Index-first < CountedEntries; more; more = it.Prev() {
			v := it.LazyValue()
			bytes += uint64(v.Len())
		}
		return err
	})
	return ent.Index, ent.Term, bytes, err
}

// Close drops the log's entries from the cache. The log must not be used afterwards.
func (l *Log) Close() { l.ring.truncate(math.MaxUint64) }

// UncacheTo drops the entries up to and including index from the cache. Later reads of them go to disk.
func (l *Log) UncacheTo(index uint64) { l.ring.truncate(index) }

// Append adds entries to the log and to the batch, whose commit makes them durable. They are consecutive and start at
// or before last+1; from their first index on they replace what the log has, and entries of the old log beyond the new
// end are deleted in the same batch. The entries must not change until the batch is committed, and their data never:
// it is kept, not copied.
func (l *Log) Append(b *batch.Batch, ents []raftpb.Entry) {
	first, last := l.first.Load(), l.last.Load()
	if len(ents) > 0 && ents[0].Index < first { // already truncated: those are applied and cannot differ
		ents = ents[min(uint64(len(ents)), first-ents[0].Index):]
	}
	if len(ents) == 0 {
		return
	}
	if ents[0].Index > last+1 {
		batch.Raw(b).Invalid(fmt.Errorf("append to Raft log of %s: entry %d does not follow entry %d", l.shard, ents[0].Index, last))
		return
	}
	w := &l.worker
	size := l.bytes.Load() - w.sizes.dropNewest(last+1-ents[0].Index)
	if ents[0].Index <= last {
		w.termStart, w.priorTerm, w.lastTerm = ents[0].Index, 0, ents[0].Term
	}
	for i := range ents {
		if ents[i].Term != w.lastTerm {
			w.termStart, w.priorTerm, w.lastTerm = ents[i].Index, w.lastTerm, ents[i].Term
		}
		n := layout.EntryHeaderLen + len(ents[i].Data)
		w.sizes.add(uint64(n))
		size += uint64(n)
		batch.Raw(b).LogBytes += layout.LogKeyLen + n
	}
	batch.Raw(b).LogOps = append(batch.Raw(b).LogOps,
		batch.LogOp{Kind: batch.OpAppend, Shard: l.shard, Entries: ents, From: ents[0].Index, To: last})
	newLast := ents[len(ents)-1].Index
	l.last.Store(newLast)
	l.bytes.Store(size)
	l.ring.append(ents)
}

// Truncate adds to b the deletion of the entries up to and including index to, and the new TruncatedState with the given term and
// configuration. to must not exceed the index that is applied in this batch or an earlier one (rule L4), so the batch needs no
// sync. Truncate does nothing if to is already truncated.
func (l *Log) Truncate(b *batch.Batch, to, term uint64, conf raftpb.ConfState) {
	first, last := l.first.Load(), l.last.Load()
	if to < first {
		return
	}
	if to > last {
		batch.Raw(b).Invalid(fmt.Errorf("truncate Raft log of %s: index %d is beyond the last index %d", l.shard, to, last))
		return
	}
	batch.Raw(b).LogOps = append(batch.Raw(b).LogOps, batch.LogOp{Kind: batch.OpTruncate, Shard: l.shard, From: first, To: to})
	b.SetTruncated(l.shard, layout.TruncatedState{Index: to, Term: term, Conf: conf})

	w := &l.worker
	freed := w.sizes.dropOldest(to - first + 1)
	w.truncTerm = term
	l.bytes.Store(l.bytes.Load() - freed)
	l.first.Store(to + 1)
	l.ring.truncate(to)
}

// SetSnapshot sets the source of Snapshot's result. f returns the position of the Raft snapshot that would be sent now, or false
// if none can be sent. It is called on the worker and must not block (rule R10).
func (l *Log) SetSnapshot(f func() (raftpb.SnapshotMetadata, bool)) { l.worker.snapshot = f }

// Bytes returns the stored size of the entries. It is an estimate after a restart, and after a long log has been truncated. It is safe
// for concurrent use.
func (l *Log) Bytes() uint64 { return l.bytes.Load() }

// Bounds returns the first and last index; last is first-1 for an empty log. It is safe for concurrent use, but the two results
// may then come from before and after an append or a truncation.
func (l *Log) Bounds() (first, last uint64) { return l.first.Load(), l.last.Load() }

// InitialState implements raft.Storage: the HardState as loaded, its commit at least what is applied (rule R3), and the
// configuration at the applied index. It is for the start of raft, and fails after Started.
func (l *Log) InitialState() (raftpb.HardState, raftpb.ConfState, error) {
	s := l.worker.initial
	if s == nil {
		return raftpb.HardState{}, raftpb.ConfState{}, fmt.Errorf("the Raft log of %s: the initial state is gone once Raft has started", l.shard)
	}
	return s.hard, s.conf, nil
}

// Started frees the InitialState. Call it once Raft has started.
func (l *Log) Started() { l.worker.initial = nil }

// FirstIndex implements raft.Storage.
func (l *Log) FirstIndex() (uint64, error) { return l.first.Load(), nil }

// LastIndex implements raft.Storage.
func (l *Log) LastIndex() (uint64, error) { return l.last.Load(), nil }

// Snapshot implements raft.Storage: metadata only, from what SetSnapshot has set. It never waits (rule R10): the
// snapshotter sends the data.
func (l *Log) Snapshot() (raftpb.Snapshot, error) {
	if f := l.worker.snapshot; f != nil {
		// Raft panics at a snapshot without an index.
		if m, ok := f(); ok && m.Index > 0 {
			return raftpb.Snapshot{Metadata: m}, nil
		}
	}
	return raftpb.Snapshot{}, raft.ErrSnapshotTemporarilyUnavailable
}

// Term implements raft.Storage.
func (l *Log) Term(index uint64) (uint64, error) {
	first, last := l.first.Load(), l.last.Load()
	switch {
	case index+1 < first:
		return 0, raft.ErrCompacted
	case index+1 == first:
		return l.worker.truncTerm, nil
	case index > last:
		return 0, raft.ErrUnavailable
	case index >= l.worker.termStart:
		return l.worker.lastTerm, nil
	case l.worker.priorTerm != 0 && l.worker.priorTerm == l.worker.truncTerm:
		return l.worker.priorTerm, nil
	}
	if t, ok := l.ring.term(index); ok {
		return t, nil
	}
	if t, ok := l.logs.wal.RecentTerm(l.shard, index); ok {
		return t, nil
	}
	var key [layout.LogKeyLen]byte
	layout.PutLogKey(key[:], l.shard, index)
	v, closer, err := l.logs.db.Get(key[:])
	if errors.Is(err, pebble.ErrNotFound) {
		return 0, fmt.Errorf("the Raft log of %s: entry %d in [%d, %d] is missing: %w", l.shard, index, first, last, storeerr.ErrCorrupt)
	}
	if err != nil {
		return 0, fmt.Errorf("term of entry %d of %s: %w", index, l.shard, l.logs.readError(err))
	}
	ent, err := layout.DecodeEntry(index, v)
	return ent.Term, errors.Join(err, storeerr.FromPebble(closer.Close()))
}

// Entries implements raft.Storage: the entries of [lo, hi), at least one, and no more than maxSize bytes of raft's
// encoding otherwise. The result is shared with the cache: read only. Entries that are not in the cache are read from
// disk and not added to it: a follower that catches up must not push out what the others need.
func (l *Log) Entries(lo, hi, maxSize uint64) ([]raftpb.Entry, error) {
	if lo < l.first.Load() {
		return nil, raft.ErrCompacted
	}
	if lo >= hi || hi > l.last.Load()+1 {
		return nil, raft.ErrUnavailable
	}
	cached, from := l.ring.entries(lo, hi)
	if from == lo {
		l.logs.metrics.Hits.Inc()
		return limitEntries(cached, maxSize), nil
	}
	l.logs.metrics.Misses.Inc()
	ents, size, err := l.read(lo, from, maxSize)
	if err != nil {
		return nil, fmt.Errorf("entries [%d, %d) of %s: %w", lo, hi, l.shard, err)
	}
	if uint64(len(ents)) < from-lo {
		return ents, nil // the limit is reached
	}
	for i := range cached {
		if size += uint64(cached[i].Size()); size > maxSize {
			break
		}
		ents = append(ents, cached[i])
	}
	return ents, nil
}

// read takes entries from disk and returns their size in raft's encoding: the older ones from Pebble, the recent ones from
// the write-ahead log.
func (l *Log) read(lo, hi, maxSize uint64) (ents []raftpb.Entry, size uint64, err error) {
	full := false
	// take adds the next entry, whose bytes it keeps, and reports whether there is room for another.
	take := func(stored []byte) (more bool, err error) {
		ent, err := layout.DecodeEntry(lo+uint64(len(ents)), stored)
		if err != nil {
			return false, err
		}
		l.logs.metrics.MissBytes.Add(float64(len(stored)))
		size += uint64(ent.Size())
		if full = len(ents) > 0 && size > maxSize; !full {
			ents = append(ents, ent)
		}
		return !full, nil
	}
	for next := lo; next < hi && !full; next = lo + uint64(len(ents)) {
		recent, below, err := l.logs.wal.ReadRecent(l.shard, next, hi, maxSize-min(size, maxSize))
		if err == nil && next < below {
			err = l.logs.readError(ReadStored(l.logs.db, l.shard, next, below, take))
		}
		for i := 0; i < len(recent) && !full && err == nil; i++ {
			_, err = take(recent[i])
		}
		if err != nil {
			return nil, 0, err
		}
	}
	return ents, size, nil
}

// ReadStored passes copies of the entries [lo, hi) in Pebble to take, until that wants no more.
func ReadStored(db *pebble.DB, shard base.ShardID, lo, hi uint64, take func([]byte) (more bool, err error)) error {
	return lsm.Iterate(db, layout.LogKey(shard, lo), layout.LogKey(shard, hi), func(it *pebble.Iterator) error {
		next := lo
		for ok := it.First(); ok && layout.U64At(it.Key(), layout.StateKeyLen) == next; ok = it.Next() {
			v, err := it.ValueAndErr()
			if err != nil {
				return err
			}
			if more, err := take(append(make([]byte, 0, len(v)), v...)); !more {
				return err
			}
			next++
		}
		if it.Error() == nil && next != hi {
			return fmt.Errorf("entry %d is missing: %w", next, storeerr.ErrCorrupt)
		}
		return it.Error()
	})
}

// limitEntries cuts at maxSize bytes of raft's encoding, but never below one entry.
func limitEntries(ents []raftpb.Entry, maxSize uint64) []raftpb.Entry {
	if maxSize == math.MaxUint64 {
		return ents
	}
	var size uint64
	for i := range ents {
		if size += uint64(ents[i].Size()); size > maxSize && i > 0 {
			return ents[:i:i]
		}
	}
	return ents
}
