package engine

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// Log is the raft log of one replica; it implements raft.Storage. It belongs to the replica's worker, except for Bytes
// and Bounds, which anybody may call. First and last index live in memory, so that no read ever seeks over the
// tombstones of truncated entries.
//
// INVARIANT(log): entries first..last exist without a gap, first-1 is the truncated index, applied >= first-1.
type Log struct {
	e     *Engine
	shard base.ShardID
	ring  ring

	first, last atomic.Uint64 // bounds; last == first-1 for an empty log
	bytes       atomic.Uint64

	worker struct {
		initial   *initialState // nil once raft has it
		truncTerm uint64
		lastTerm  uint64
		sizes     []uint32 // of the entries that this life wrote: the last len(sizes) ones
		dropped   int      // sizes in the array in front of those, at most
		oldBytes  uint64   // estimate for those before them
		snapshot  func() (raftpb.SnapshotMetadata, bool)
	}
}

var _ raft.Storage = (*Log)(nil)

// initialState is what InitialState answers.
type initialState struct {
	hard raftpb.HardState // as loaded
	conf raftpb.ConfState
}

// OpenLog opens the log of a replica that LoadReplicas has returned, or that has just been created. It costs a few
// seeks whatever the log's length. It fails with ExitCorrupt if the log ends before what is applied or committed. The
// log of an uninitialised replica is empty: its first index is 1, its last 0, and its configuration lists nobody.
func (e *Engine) OpenLog(st ReplicaState) (*Log, error) {
	name := base.ReplicaName(st.Shard, st.Mark.ReplicaID)
	l := &Log{e: e, shard: st.Shard}
	l.ring.cache = &e.cache
	if st.Damage != "" { // it has none: an empty one, which nobody may write to
		l.first.Store(1)
		l.worker.initial = &initialState{}
		return l, nil
	}
	first := st.Truncated.Index + 1
	recent, last, term, recentBytes := e.wal.recentBounds(st.Shard) // first: a checkpoint may move them to Pebble
	var stored, counted uint64                                      // the last entry in Pebble, and the bytes there
	if recent != first {
		var storedTerm uint64
		var err error
		if stored, storedTerm, counted, err = lastEntry(e.db, st.Shard, first); err != nil {
			return nil, storeerr.Classify(e.opts.Dir, fmt.Errorf("open log of %s: %w", name, err))
		}
		if recent == 0 {
			last, term = stored, storedTerm
		}
	}
	if last > 0 && st.Desc == nil {
		return nil, &OpenError{Code: ExitCorrupt, Dir: e.opts.Dir, Err: fmt.Errorf(
			"log of %s, which is uninitialised, has entry %d: %w", name, last, ErrCorrupt)}
	}
	if last == 0 {
		last, term = st.Truncated.Index, st.Truncated.Term
	}
	hard := st.Hard
	hard.Commit = max(hard.Commit, st.Applied.Index) // rule R3: applied is written without a HardState
	if hard.Commit > last {
		return nil, &OpenError{Code: ExitCorrupt, Dir: e.opts.Dir, Err: fmt.Errorf(
			"log of %s ends at %d, but %d is committed and %d applied: %w",
			name, last, st.Hard.Commit, st.Applied.Index, ErrCorrupt)}
	}
	l.first.Store(first)
	l.last.Store(last)
	w := &l.worker
	w.initial = &initialState{hard, st.Applied.Conf}
	w.truncTerm, w.lastTerm = st.Truncated.Term, term
	if last >= first {
		if counted == 0 && stored > 0 {
			var err error
			counted, err = e.db.EstimateDiskUsage(layout.LogKey(st.Shard, first), layout.LogKey(st.Shard, stored+1))
			if err != nil {
				return nil, storeerr.Classify(e.opts.Dir, fmt.Errorf("size of the log of %s: %w", name, storeerr.FromPebble(err)))
			}
		}
		w.oldBytes = max(counted+recentBytes, (last-first+1)*layout.EntryHeaderLen)
		l.bytes.Store(w.oldBytes)
	}
	return l, nil
}

// countedEntries is up to how many entries a log's bytes are counted one by one when it is opened. Pebble's estimate reads
// and decodes the properties of every table that the log lies in, once for each log.
const countedEntries = 32

// lastEntry finds the last log entry at or above first by a reverse seek; 0 if there is none. bytes is the size of all that
// there are, 0 if they are too many to be counted.
func lastEntry(db *pebble.DB, shard base.ShardID, first uint64) (index, term, bytes uint64, err error) {
	it, err := db.NewIter(&pebble.IterOptions{
		LowerBound: layout.LogKey(shard, first), UpperBound: layout.StateKey(shard, layout.RaftLog+1),
	})
	if err != nil {
		return 0, 0, 0, storeerr.FromPebble(err)
	}
	defer func() { err = errors.Join(err, storeerr.FromPebble(it.Close())) }()
	if !it.Last() {
		return 0, 0, 0, storeerr.FromPebble(it.Error())
	}
	if len(it.Key()) != layout.LogKeyLen {
		return 0, 0, 0, fmt.Errorf("log key %x: %w", it.Key(), ErrCorrupt)
	}
	v, err := it.ValueAndErr()
	if err != nil {
		return 0, 0, 0, storeerr.FromPebble(err)
	}
	ent, err := layout.DecodeEntry(layout.U64At(it.Key(), layout.StateKeyLen), v)
	if err != nil {
		return 0, 0, 0, err
	}
	for more := ent.Index-first < countedEntries; more; more = it.Prev() {
		v := it.LazyValue()
		bytes += uint64(v.Len())
	}
	return ent.Index, ent.Term, bytes, nil
}

// Close drops the log's entries from the cache. The log must not be used afterwards.
func (l *Log) Close() { l.ring.truncate(math.MaxUint64) }

// Uncache drops the log's entries from the cache: for a log of which nobody needs any soon. They are read from disk then.
func (l *Log) Uncache() { l.UncacheTo(math.MaxUint64) }

// UncacheTo is Uncache for the entries up to and including index.
func (l *Log) UncacheTo(index uint64) { l.ring.truncate(index) }

// Append adds entries to the log and to the batch, whose commit makes them durable. They are consecutive and start at
// or before last+1; from their first index on they replace what the log has, and entries of the old log beyond the new
// end are deleted in the same batch. The entries must not change until the batch is committed, and their data never:
// it is kept, not copied.
func (l *Log) Append(b *Batch, ents []raftpb.Entry) {
	first, last := l.first.Load(), l.last.Load()
	if len(ents) > 0 && ents[0].Index < first { // already truncated: those are applied and cannot differ
		ents = ents[min(uint64(len(ents)), first-ents[0].Index):]
	}
	if len(ents) == 0 {
		return
	}
	if ents[0].Index > last+1 {
		batch.Raw(b).Invalid(fmt.Errorf("append to log of %s: entry %d does not follow %d", l.shard, ents[0].Index, last))
		return
	}
	size := l.bytes.Load() - l.cut(ents[0].Index)
	for i := range ents {
		n := layout.EntryHeaderLen + len(ents[i].Data)
		l.worker.sizes = append(l.worker.sizes, uint32(n))
		size += uint64(n)
		batch.Raw(b).LogBytes += layout.LogKeyLen + n
	}
	batch.Raw(b).LogOps = append(batch.Raw(b).LogOps, batch.LogOp{Kind: batch.OpAppend, Shard: l.shard, Entries: ents, From: ents[0].Index, To: last})
	newLast := ents[len(ents)-1].Index
	l.worker.lastTerm = ents[len(ents)-1].Term
	l.last.Store(newLast)
	l.bytes.Store(size)
	l.ring.append(ents)
}

// cut forgets the sizes of the entries from index to the end and returns their sum.
func (l *Log) cut(index uint64) (freed uint64) {
	w := &l.worker
	last := l.last.Load()
	if index > last {
		return 0
	}
	n := last - index + 1
	known := min(n, uint64(len(w.sizes)))
	for _, s := range w.sizes[uint64(len(w.sizes))-known:] {
		freed += uint64(s)
	}
	w.sizes = w.sizes[:uint64(len(w.sizes))-known]
	l.shrinkSizes()
	return freed + l.cutOld(n-known, index-l.first.Load()+n-known)
}

// shrinkSizes gives back the array of sizes once most of it is unused: a log that was long keeps no memory for it.
func (l *Log) shrinkSizes() {
	const spare = 1024 // below which it is not worth the copy
	w := &l.worker
	if n := len(w.sizes); w.dropped+cap(w.sizes) > 4*n+spare {
		w.sizes, w.dropped = append(make([]uint32, 0, n+n/4), w.sizes...), 0
	}
}

// cutOld takes n of count entries of unknown size off the estimate.
func (l *Log) cutOld(n, count uint64) (freed uint64) {
	if n == 0 || count == 0 {
		return 0
	}
	freed = uint64(float64(l.worker.oldBytes) * float64(n) / float64(count))
	if n == count {
		freed = l.worker.oldBytes
	}
	l.worker.oldBytes -= freed
	return freed
}

// Truncate deletes the entries up to and including index to, whose term is given, and stores the TruncatedState with
// the configuration at that index, all in the batch. It needs no sync of its own: the log's order puts it behind the
// applied state that allows it (rule L4: to is never above what is applied, in this batch or an earlier one). Nothing
// happens if to is truncated already.
func (l *Log) Truncate(b *Batch, to, term uint64, conf raftpb.ConfState) {
	first, last := l.first.Load(), l.last.Load()
	if to < first {
		return
	}
	if to > last {
		batch.Raw(b).Invalid(fmt.Errorf("truncate log of %s: %d is beyond its end %d", l.shard, to, last))
		return
	}
	batch.Raw(b).LogOps = append(batch.Raw(b).LogOps, batch.LogOp{Kind: batch.OpTruncate, Shard: l.shard, From: first, To: to})
	b.SetTruncated(l.shard, TruncatedState{Index: to, Term: term, Conf: conf})

	w := &l.worker
	old := last - first + 1 - uint64(len(w.sizes))
	cutOld := min(old, to-first+1)
	freed := l.cutOld(cutOld, old)
	known := to - first + 1 - cutOld
	for _, s := range w.sizes[:known] {
		freed += uint64(s)
	}
	w.sizes, w.dropped = w.sizes[known:], w.dropped+int(known)
	l.shrinkSizes()
	w.truncTerm = term
	l.bytes.Store(l.bytes.Load() - freed)
	l.first.Store(to + 1)
	l.ring.truncate(to)
}

// Reset makes the log what Install has left on disk: empty, at st.Truncated. The next entry is the one after it. Like
// Append it is the worker's to call, while no Ready of the replica is in flight.
func (l *Log) Reset(st ReplicaState) {
	l.ring.truncate(math.MaxUint64)
	w := &l.worker
	w.initial = &initialState{st.Hard, st.Applied.Conf}
	w.initial.hard.Commit = max(st.Hard.Commit, st.Applied.Index)
	w.truncTerm, w.lastTerm = st.Truncated.Term, st.Truncated.Term
	w.sizes, w.dropped, w.oldBytes = nil, 0, 0
	l.first.Store(st.Truncated.Index + 1)
	l.last.Store(st.Truncated.Index)
	l.bytes.Store(0)
}

// SetSnapshot sets what Storage.Snapshot answers: the position of the snapshot that would be sent now, or false if none
// can be. f is called on the worker, and must return at once (rule R10). Until it is set there is none.
func (l *Log) SetSnapshot(f func() (raftpb.SnapshotMetadata, bool)) { l.worker.snapshot = f }

// Bytes returns the stored size of the log's entries. For entries that an earlier life of the process wrote it is an
// estimate. Anybody may call it.
func (l *Log) Bytes() uint64 { return l.bytes.Load() }

// Bounds returns the first and last index; last is first-1 for an empty log. Anybody may call it; the two may be from
// either side of an append or truncation under way.
func (l *Log) Bounds() (first, last uint64) { return l.first.Load(), l.last.Load() }

// InitialState implements raft.Storage: the HardState as loaded, its commit at least what is applied (rule R3), and the
// configuration at the applied index. It is for the start of raft, and fails after Started.
func (l *Log) InitialState() (raftpb.HardState, raftpb.ConfState, error) {
	s := l.worker.initial
	if s == nil {
		return raftpb.HardState{}, raftpb.ConfState{}, fmt.Errorf("log of %s: raft has started from it", l.shard)
	}
	return s.hard, s.conf, nil
}

// Started says that raft has been started, so that nobody asks for the InitialState any more: it is forgotten.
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
	case index == last:
		return l.worker.lastTerm, nil
	}
	if t, ok := l.ring.term(index); ok {
		return t, nil
	}
	if t, ok := l.e.wal.recentTerm(l.shard, index); ok {
		return t, nil
	}
	var key [layout.LogKeyLen]byte
	layout.PutLogKey(key[:], l.shard, index)
	v, closer, err := l.e.db.Get(key[:])
	if errors.Is(err, pebble.ErrNotFound) {
		return 0, fmt.Errorf("log of %s: entry %d in [%d, %d] is missing: %w", l.shard, index, first, last, ErrCorrupt)
	}
	if err != nil {
		return 0, fmt.Errorf("term of entry %d of %s: %w", index, l.shard, storeerr.FromPebble(err))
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
		l.e.metrics.cacheHits.Inc()
		return limitEntries(cached, maxSize), nil
	}
	l.e.metrics.cacheMisses.Inc()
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
		l.e.metrics.cacheMissBytes.Add(float64(len(stored)))
		size += uint64(ent.Size())
		if full = len(ents) > 0 && size > maxSize; !full {
			ents = append(ents, ent)
		}
		return !full, nil
	}
	for next := lo; next < hi && !full; next = lo + uint64(len(ents)) {
		recent, below, err := l.e.wal.readRecent(l.shard, next, hi, maxSize-min(size, maxSize))
		if err == nil && next < below {
			err = l.readStored(next, below, take)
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

// readStored passes copies of the entries [lo, hi) in Pebble to take, until that wants no more.
func (l *Log) readStored(lo, hi uint64, take func([]byte) (more bool, err error)) (err error) {
	it, err := l.e.db.NewIter(&pebble.IterOptions{LowerBound: layout.LogKey(l.shard, lo), UpperBound: layout.LogKey(l.shard, hi)})
	if err != nil {
		return storeerr.FromPebble(err)
	}
	defer func() { err = errors.Join(err, storeerr.FromPebble(it.Close())) }()
	next := lo
	for ok := it.First(); ok && layout.U64At(it.Key(), layout.StateKeyLen) == next; ok = it.Next() {
		v, err := it.ValueAndErr()
		if err != nil {
			return storeerr.FromPebble(err)
		}
		if more, err := take(append(make([]byte, 0, len(v)), v...)); !more {
			return err
		}
		next++
	}
	if err := it.Error(); err != nil {
		return storeerr.FromPebble(err)
	}
	if next != hi {
		return fmt.Errorf("entry %d is missing: %w", next, ErrCorrupt)
	}
	return nil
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

// The entry cache keeps the newest raft entries of all replicas in memory, so that sending and applying them reads
// nothing back. Each log has a ring of consecutive entries that ends at its last index; all rings share one budget.
//
// A ring is cut into runs of about runBytes. The store-wide list of runs is in the order of their making; past the
// budget the oldest whole runs go, whichever log they are of. So an append takes its own ring's lock, which only an
// eviction contends for, and the list's lock once per run, not per entry. A run also ends when it has grown old: among a
// thousand logs that grow slowly, its eviction would otherwise take entries that are not even applied.
//
// Slices handed out stay valid: entries in a ring's array are never written twice. Dropping from the front moves the
// slice, cutting from the back caps it, so that the next append moves to a new array.
const (
	runBytes      = 64 << 10
	entryOverhead = 56 // bytes of a raftpb.Entry itself
	minSweep      = 1024
)

type entryCache struct {
	budget int64
	bytes  atomic.Int64 // of all rings
	added  atomic.Int64 // ever: the clock of the runs
	stale  atomic.Int64 // runs in the list that are in no ring any more

	mu struct { // taken before a ring's lock, never after
		sync.Mutex
		runs []cacheRun // oldest first
		head int        // runs[:head] are gone
	}
}

// cacheRun names a run by its first index.
type cacheRun struct {
	ring  *ring
	start uint64
}

func (c *entryCache) init(budget int64) { c.budget = budget }

func (c *entryCache) push(r cacheRun) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := int64(len(c.mu.runs) - c.mu.head); n > minSweep && c.stale.Load() > n/2 {
		c.sweepLocked()
	}
	c.mu.runs = append(c.mu.runs, r)
}

// sweepLocked drops the runs that truncations and closed logs have left behind.
func (c *entryCache) sweepLocked() {
	kept := c.mu.runs[:0]
	for _, r := range c.mu.runs[c.mu.head:] {
		if r.ring.has(r.start) {
			kept = append(kept, r)
		} else {
			c.stale.Add(-1)
		}
	}
	clear(c.mu.runs[len(kept):])
	c.mu.runs, c.mu.head = kept, 0
}

func (c *entryCache) popOldest() (cacheRun, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.head == len(c.mu.runs) {
		return cacheRun{}, false
	}
	r := c.mu.runs[c.mu.head]
	c.mu.runs[c.mu.head] = cacheRun{}
	c.mu.head++
	if c.mu.head >= minSweep && c.mu.head > len(c.mu.runs)/2 {
		n := copy(c.mu.runs, c.mu.runs[c.mu.head:])
		clear(c.mu.runs[n:])
		c.mu.runs, c.mu.head = c.mu.runs[:n], 0
	}
	return r, true
}

// charge accounts for new bytes and evicts until the budget holds.
func (c *entryCache) charge(n int64) {
	for total := c.bytes.Add(n); total > c.budget; total = c.bytes.Load() {
		r, ok := c.popOldest()
		if !ok {
			return
		}
		r.ring.evict(r.start)
	}
}

// ring is one log's part of the cache.
type ring struct {
	cache *entryCache

	mu struct {
		sync.Mutex
		ents    []raftpb.Entry // consecutive, the last is the log's last
		starts  []uint64       // first index of each run in it, ascending
		open    int64          // bytes of the newest run
		opened  int64          // entryCache.added when it began
		dropped int            // entries of the array in front of ents, at most
	}
}

func entryCost(e *raftpb.Entry) int64 { return int64(len(e.Data)) + entryOverhead }

// append adds entries behind the index before ents[0], replacing what the ring has from there on.
func (r *ring) append(ents []raftpb.Entry) {
	first := ents[0].Index
	var added int64
	for i := range ents {
		added += entryCost(&ents[i])
	}
	now := r.cache.added.Add(added)
	r.mu.Lock()
	freed := r.cutLocked(first)
	if n := len(r.mu.ents); n > 0 && r.mu.ents[n-1].Index+1 != first {
		freed += r.dropLocked(len(r.mu.ents)) // a hole, after a snapshot: start anew
	}
	newRun := len(r.mu.starts) == 0 || r.mu.open >= runBytes || now-r.mu.opened > r.cache.budget/4
	if newRun {
		r.mu.starts = append(r.mu.starts, first)
		r.mu.open, r.mu.opened = 0, now
	}
	r.mu.open += added
	r.mu.ents = append(r.mu.ents, ents...)
	r.mu.Unlock()
	if newRun {
		r.cache.push(cacheRun{ring: r, start: first})
	}
	r.cache.charge(added - freed)
}

// cutLocked removes the entries from index on and returns their cost.
func (r *ring) cutLocked(index uint64) (freed int64) {
	n := len(r.mu.ents)
	if n == 0 || r.mu.ents[n-1].Index < index {
		return 0
	}
	k := 0
	if first := r.mu.ents[0].Index; index > first {
		k = int(index - first)
	}
	for i := k; i < n; i++ {
		freed += entryCost(&r.mu.ents[i])
	}
	r.mu.ents = r.mu.ents[:k:k]
	for s := len(r.mu.starts); s > 0 && (k == 0 || r.mu.starts[s-1] >= index); s-- {
		r.mu.starts = r.mu.starts[:s-1]
		r.cache.stale.Add(1)
	}
	if k == 0 {
		r.mu.ents, r.mu.dropped = nil, 0
	}
	r.mu.open = runBytes // size unknown now: the next append starts a run
	return freed
}

// dropLocked removes the oldest k entries and returns their cost.
func (r *ring) dropLocked(k int) (freed int64) {
	for i := range k {
		freed += entryCost(&r.mu.ents[i])
	}
	r.mu.ents = r.mu.ents[k:]
	r.mu.dropped += k
	switch n := len(r.mu.ents); {
	case n == 0:
		r.mu.ents, r.mu.dropped = nil, 0
		r.cache.stale.Add(int64(len(r.mu.starts)))
		r.mu.starts = r.mu.starts[:0]
	default:
		if r.mu.dropped > n+64 { // the array in front holds more than the ring
			r.mu.ents = append(make([]raftpb.Entry, 0, n+n/4), r.mu.ents...)
			r.mu.dropped = 0
		}
		first := r.mu.ents[0].Index
		gone := 0
		for gone+1 < len(r.mu.starts) && r.mu.starts[gone+1] <= first {
			gone++
		}
		r.cache.stale.Add(int64(gone))
		r.mu.starts = append(r.mu.starts[:0], r.mu.starts[gone:]...)
	}
	return freed
}

// evict removes the run that starts at start, and all older runs of the ring. There are older ones if another worker has taken
// them from the list and has not evicted them yet. Skipping this run for their sake would leave it without a place in the list,
// and nothing behind it could be evicted again.
func (r *ring) evict(start uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	older := slices.Index(r.mu.starts, start)
	if older < 0 {
		r.cache.stale.Add(-1)
		return
	}
	k := len(r.mu.ents)
	if len(r.mu.starts) > older+1 {
		k = int(r.mu.starts[older+1] - r.mu.ents[0].Index)
	}
	r.cache.stale.Add(int64(older))
	// The run's own place in the list is gone already: take it out first, so that it does not count as stale.
	r.mu.starts = slices.Delete(r.mu.starts, 0, older+1)
	r.cache.bytes.Add(-r.dropLocked(k))
}

// truncate removes the entries up to index.
func (r *ring) truncate(index uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if n := len(r.mu.ents); n > 0 && r.mu.ents[0].Index <= index {
		k := n
		if index < r.mu.ents[n-1].Index {
			k = int(index-r.mu.ents[0].Index) + 1
		}
		r.cache.bytes.Add(-r.dropLocked(k))
	}
}

func (r *ring) has(start uint64) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, s := range r.mu.starts {
		if s == start {
			return true
		}
	}
	return false
}

// entries returns the cached part of [lo, hi) that ends at hi-1, and the index it starts at, hi if there is none. The
// slice is shared: read only.
func (r *ring) entries(lo, hi uint64) (ents []raftpb.Entry, from uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.mu.ents) == 0 {
		return nil, hi
	}
	first := r.mu.ents[0].Index
	if first >= hi {
		return nil, hi
	}
	from = max(lo, first)
	a, b := int(from-first), int(hi-first)
	return r.mu.ents[a:b:b], from
}

// term returns the term of a cached entry.
func (r *ring) term(index uint64) (uint64, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if n := len(r.mu.ents); n > 0 && index >= r.mu.ents[0].Index && index <= r.mu.ents[n-1].Index {
		return r.mu.ents[index-r.mu.ents[0].Index].Term, true
	}
	return 0, false
}
