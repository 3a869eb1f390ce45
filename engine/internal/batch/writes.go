package batch

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/late"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/internal/base"
)

// Writes is the content of a Batch. It is for the commit path and for other parts of the engine, which may write any key.
type Writes struct {
	pool *Pool

	Keys     *pebble.Batch      // the writes to Pebble; nil until the first one
	Err      error              // the first invalid write
	Changed  rowcache.Changes   // the rows that the commit must drop from the row cache
	Deleted  int                // how many rows are deleted
	Expired  []ExpiredRange     // the rows among them that have expired
	Removed  []*base.Descriptor // the replicas whose rows are deleted
	Earliest uint64             // the earliest expiry added to the expiry index; 0 if none
	LogOps   []LogOp            // changes of Raft logs, which take effect after all other writes
	LogBytes int                // the size of the entries in LogOps, including the keys that they would have in Pebble
	Refs     []ValueRef         // in ascending order of position

	// A batch has either late records or direct ones, so the order of its writes to one record is kept.
	Late      late.List      // applied states and session records that are logged with Keys, and enter the memtable later
	LateCount uint32         // of the records in Late
	Direct    []base.ShardID // the shards whose applied state or session records Keys may change

	Changes       []byte         // change records for an archive, which go only to the write-ahead log
	ChangedValues []ChangedValue // in ascending order of position

	DeletesRange bool // the batch deletes a range of keys, other than to shorten a Raft log
	HasRoom      bool // the caller has waited for room in the write-ahead log, so the commit does not
}

// Raw returns the content of b. It is a function because the methods of Batch are public API.
func Raw(b *Batch) *Writes { return &b.w }

// The kinds of LogOp. The write-ahead log stores these bytes.
const (
	OpAppend   byte = 'e'
	OpTruncate byte = 't'
	OpClear    byte = 'c'
)

// LogOp is a change to a Raft log. It stays abstract until the commit, because a checkpoint may move entries from the write-ahead
// log to Pebble at any time.
type LogOp struct {
	Kind     byte // OpAppend, OpTruncate or OpClear
	Shard    base.ShardID
	Entries  []raftpb.Entry
	From, To uint64 // the entries that are overwritten or truncated; none if To < From
}

// ValueRef is a value in a batch whose bytes are part of a raft entry.
type ValueRef struct {
	Shard       base.ShardID
	Index, Term uint64
	Offset      int // in the entry's data
	At, Length  int // in the batch
}

// ExpiredRange is a range of keys, with both bounds included, in which rows of a shard have expired.
type ExpiredRange struct {
	Shard       base.ShardID
	First, Last []byte
	Rows, Bytes uint64
	At          time.Duration
}

func (r *ExpiredRange) Add(o ExpiredRange) {
	if r.Rows == 0 || bytes.Compare(o.First, r.First) < 0 {
		r.First = append(r.First[:0], o.First...)
	}
	if bytes.Compare(o.Last, r.Last) > 0 {
		r.Last = append(r.Last[:0], o.Last...)
	}
	r.Rows, r.Bytes = r.Rows+o.Rows, r.Bytes+o.Bytes
}

// Pebble returns Keys, and creates it if necessary.
func (w *Writes) Pebble() *pebble.Batch {
	if w.Keys == nil {
		w.Keys = w.pool.db.NewBatch(pebble.WithInitialSizeBytes(batchInitialBytes),
			pebble.WithMaxRetainedSizeBytes(batchRetainedBytes))
	}
	return w.Keys
}

// HasKeys reports whether the batch changes anything in Pebble.
func (w *Writes) HasKeys() bool { return w.Keys != nil && w.Keys.Count() > 0 }

// Invalid makes the commit fail with err, unless an earlier write was invalid.
func (w *Writes) Invalid(err error) {
	w.Err = cmp.Or(w.Err, err)
}

// Set reserves a record and returns its key and value, to be filled before the next write to the batch.
func (w *Writes) Set(keyLen, valueLen int) (key, value []byte) {
	op := w.Pebble().SetDeferred(keyLen, valueLen)
	key, value = op.Key, op.Value
	if err := op.Finish(); err != nil { // cannot happen without an index
		w.Invalid(err)
	}
	return key, value
}

// setLate is Set for the applied state or a session record of a shard.
func (w *Writes) setLate(shard base.ShardID, keyLen, valueLen int) (key, value []byte) {
	if len(w.Direct) > 0 || w.pool.Late == nil {
		w.direct(shard)
		return w.Set(keyLen, valueLen)
	}
	w.Pebble() // the log needs its header
	w.LateCount++
	return w.Late.Add(keyLen, valueLen)
}

// direct must be called before Keys changes the applied state or a session record of a shard (rule D7).
func (w *Writes) direct(shard base.ShardID) {
	w.WriteThrough()
	if n := len(w.Direct); n == 0 || w.Direct[n-1] != shard {
		w.Direct = append(w.Direct, shard)
	}
}

// WriteThrough moves the late records to Keys.
func (w *Writes) WriteThrough() {
	for key, value := range w.Late.All() {
		w.Direct = append(w.Direct, late.ShardOf(key))
		w.SetRecord(key, value)
	}
	w.Late, w.LateCount = w.Late[:0], 0
}

// DeleteLocal deletes a key without telling the row cache.
func (w *Writes) DeleteLocal(key []byte) {
	op := w.Pebble().DeleteDeferred(len(key))
	copy(op.Key, key)
	if err := op.Finish(); err != nil {
		w.Invalid(err)
	}
}

// DeleteRange deletes the keys in [lo, hi), which may be in any key space.
func (w *Writes) DeleteRange(lo, hi []byte) {
	if string(hi) > string([]byte{layout.DataStart}) {
		w.pool.rows.NoteRange(&w.Changed, lo, hi)
	}
	w.DeletesRange = true
	w.deleteRange(lo, hi)
}

func (w *Writes) deleteRange(lo, hi []byte) {
	op := w.Pebble().DeleteRangeDeferred(len(lo), len(hi))
	copy(op.Key, lo)
	copy(op.Value, hi)
	if err := op.Finish(); err != nil {
		w.Invalid(err)
	}
}

// SetRecord stores a value under a key of the local key space.
func (w *Writes) SetRecord(key, value []byte) {
	k, v := w.Set(len(key), len(value))
	copy(k, key)
	copy(v, value)
}

// ClearLocal deletes all records of a shard except its id record. The descriptor and the applied state are deleted as single keys,
// because range tombstones in their spans would slow down every start.
func (w *Writes) ClearLocal(shard base.ShardID) {
	w.direct(shard)
	w.DeleteLocal(layout.ShardKey(layout.SpanApplied, shard))
	lo, hi := layout.ShardSpan(layout.SpanSession, shard)
	w.DeleteRange(lo, hi)
	w.DeleteLocal(layout.ShardKey(layout.SpanDesc, shard))
	lo, hi = layout.ShardSpan(layout.SpanRaft, shard)
	w.DeleteRange(lo, hi)
	w.ClearLog(shard)
}

// ClearLog empties a raft log, also of what the batch has appended. The caller deletes Pebble's part.
func (w *Writes) ClearLog(shard base.ShardID) {
	w.LogOps = slices.DeleteFunc(w.LogOps, func(op LogOp) bool { return op.Shard == shard })
	w.LogOps = append(w.LogOps, LogOp{Kind: OpClear, Shard: shard})
}

// DeleteEntries deletes the entries from one index to another in Pebble.
func (w *Writes) DeleteEntries(shard base.ShardID, from, to uint64) {
	switch {
	case to < from:
	case to-from < PointDeletes:
		var key [layout.LogKeyLen]byte
		for i := from; i <= to; i++ {
			layout.PutLogKey(key[:], shard, i)
			w.DeleteLocal(key[:])
		}
	default:
		w.deleteRange(layout.LogKey(shard, from), layout.LogKey(shard, to+1))
	}
}

// pointDeletes is the largest number of entries that are truncated one by one. A point tombstone costs 0.12-0.6 us to write, and
// no read passes over it. A range tombstone is nearly free to write, but the next iterator, on any keys, sorts all range
// tombstones of the memtable again, at 0.05-0.1 us each. The costs are equal between 100 and 400 entries,
// as the benchmarks in engine/log_bench_test.go show.
const PointDeletes = 256

// Index adds an entry to the expiry index.
func (w *Writes) Index(x layout.Expiring) {
	k, _ := w.Set(layout.ExpiringFixedLen+len(x.Key), 0)
	copy(k, layout.ExpiryKey(x))
	if w.Earliest == 0 || x.Expiry < w.Earliest {
		w.Earliest = x.Expiry
	}
}
