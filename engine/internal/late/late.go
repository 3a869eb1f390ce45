// Package late keeps the applied states and session records of recent commits out of Pebble's memtable.
//
// Every apply rewrites the applied state of its shard, and usually a session record. With many shards an apply has a single row,
// so these records would be two of every three keys in the memtable. They are written to the write-ahead log with their rows, as
// all keys are, but only the newest value of each enters the memtable, and it does so late. A replay needs to know nothing of this.
//
// INVARIANT(late): Pebble together with Records holds what the write-ahead log holds, and a record in Records is newer than the
// same record in Pebble. Records are therefore drained into the memtable (rule D7):
//
//   - before a checkpoint begins, because no start replays the batches before it;
//   - before they are read from Pebble;
//   - before a batch or an ingestion changes the records of their shard in Pebble, because a later drain would undo that change.
//
// TestLateRecordsAreNeverMissedAndNeverComeBack in package engine tests all three cases.
//
// The lock order is wal.Log.Commits, Records.commits, Records.mu. The package never syncs, and never decodes a value.
package late

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"iter"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/internal/base"
)

const (
	// maxListBytes bounds the records of one shard, which are searched one by one.
	maxListBytes = 8 << 10
	// shardOverhead is about what a shard takes in the map.
	shardOverhead = 64
	// drainShards is how many shards DrainAll writes at a time. Applies wait meanwhile.
	drainShards = 256
)

// List is a sequence of records whose keys begin with a shard key. It has the encoding of the sets in a Pebble batch:
//
//	u8 kind | u8 length of the key | key | uvarint length of the value | value
type List []byte

// Add appends a record, and returns its key and value for the caller to fill. keyLen must be below 128.
func (l *List) Add(keyLen, valueLen int) (key, value []byte) {
	b := append(slices.Grow(*l, 2+keyLen+binary.MaxVarintLen32+valueLen), byte(pebble.InternalKeyKindSet), byte(keyLen))
	key = b[len(b) : len(b)+keyLen]
	b = binary.AppendUvarint(b[:len(b)+keyLen], uint64(valueLen))
	*l = b[:len(b)+valueLen]
	return key, (*l)[len(b):]
}

// first returns the first record and its encoded size.
func (l List) first() (key, value []byte, size int) {
	keyEnd := 2 + int(l[1])
	valueLen, n := binary.Uvarint(l[keyEnd:])
	size = keyEnd + n + int(valueLen)
	return l[2:keyEnd], l[keyEnd+n : size], size
}

// All returns the keys and values in order.
func (l List) All() iter.Seq2[[]byte, []byte] {
	return func(yield func(key, value []byte) bool) {
		for rest := l; len(rest) > 0; {
			key, value, size := rest.first()
			if !yield(key, value) {
				return
			}
			rest = rest[size:]
		}
	}
}

// find returns the bounds of the record with a key. If there is none, both bounds are the length of the list.
func (l List) find(key []byte) (from, to int) {
	for from < len(l) {
		have, _, size := l[from:].first()
		if bytes.Equal(have, key) {
			return from, from + size
		}
		from += size
	}
	return from, from
}

// ShardOf returns the shard of a record's key.
func ShardOf(key []byte) base.ShardID { return base.ShardID(layout.U64At(key, 2)) }

// Records holds the late records of a store. It is safe for concurrent use, but the commits of one shard must not overlap.
// A nil *Records is empty, and supports Drain, DrainAll and Pinned.
type Records struct {
	db       *pebble.DB
	state    *lifecycle.State
	maxBytes int
	inserted prometheus.Counter
	bytes    atomic.Int64 // changes under mu

	// commits is held shared from before a batch's rows become visible until its late records are here.
	commits sync.RWMutex
	mu      struct { // held over a drain, so that each record is always here or in Pebble
		sync.Mutex
		byShard map[base.ShardID]List
	}
}

// New returns Records that drain themselves when they take more than maxBytes of memory. inserted counts the drained keys.
func New(db *pebble.DB, state *lifecycle.State, maxBytes int, inserted prometheus.Counter) *Records {
	return &Records{db: db, state: state, maxBytes: maxBytes, inserted: inserted}
}

// Commit calls apply, which makes the other writes of a batch visible, and then takes a copy of the batch's late records. The
// batch must already be in the write-ahead log.
func (r *Records) Commit(l List, apply func() error) error {
	if len(l) == 0 {
		return apply()
	}
	r.commits.RLock()
	defer r.commits.RUnlock() // also if Pebble calls Fatalf, which ends this goroutine
	if err := apply(); err != nil {
		return err
	}
	full, err := r.put(l)
	if full && err == nil {
		err = r.DrainAll()
	}
	return err
}

func (r *Records) put(l List) (full bool, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.mu.byShard == nil {
		r.mu.byShard = make(map[base.ShardID]List)
	}
	for len(l) > 0 && err == nil {
		key, _, size := l.first()
		err = r.putLocked(key, l[:size])
		l = l[size:]
	}
	return r.Bytes() > r.maxBytes, err
}

func (r *Records) putLocked(key, record []byte) error {
	shard := ShardOf(key)
	old := r.mu.byShard[shard]
	from, to := old.find(key)
	if to-from == len(record) {
		copy(old[from:], record)
		return nil
	}
	l := slices.Replace(old, from, to, record...)
	r.mu.byShard[shard] = l
	r.bytes.Add(memoryOf(l) - memoryOf(old))
	if len(l) > maxListBytes {
		return r.drainLocked([]base.ShardID{shard})
	}
	return nil
}

func memoryOf(l List) int64 {
	if l == nil {
		return 0
	}
	return int64(cap(l) + shardOverhead)
}

// Bytes returns the memory that the records take. It does not wait for a drain, which a write stall may block.
func (r *Records) Bytes() int { return int(r.bytes.Load()) }

// Session returns a late session record. If there is none, Pebble has the newest value.
func (r *Records) Session(shard base.ShardID, id uint64) (key, value []byte, ok bool) {
	var k [layout.SessionKeyLen]byte
	layout.PutSessionKey(k[:], shard, id)
	r.mu.Lock()
	defer r.mu.Unlock()
	l := r.mu.byShard[shard]
	from, to := l.find(k[:])
	if from == to {
		return nil, nil, false
	}
	key, value, _ = slices.Clone(l[from:to]).first()
	return key, value, true
}

// Drain writes the records of some shards to the memtable. It works on a store that has stopped, as reads do, unless Pebble is dead.
func (r *Records) Drain(shards ...base.ShardID) error {
	if r == nil || len(shards) == 0 {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.drainLocked(shards)
}

// DrainAll writes the records of all commits that ended before the call to the memtable.
func (r *Records) DrainAll() error {
	if r == nil {
		return nil
	}
	r.mu.Lock()
	shards := slices.AppendSeq(make([]base.ShardID, 0, len(r.mu.byShard)), maps.Keys(r.mu.byShard))
	r.mu.Unlock()
	slices.Sort(shards)
	for some := range slices.Chunk(shards, drainShards) {
		if err := r.Drain(some...); err != nil {
			return err
		}
	}
	return nil
}

func (r *Records) drainLocked(shards []base.ShardID) error {
	if !slices.ContainsFunc(shards, func(shard base.ShardID) bool { return r.mu.byShard[shard] != nil }) {
		return nil
	}
	if r.state.PebbleDead() {
		return r.state.StopErr()
	}
	b := r.db.NewBatch()
	defer b.Close()
	for _, span := range [...]byte{layout.SpanApplied, layout.SpanSession} { // the memtable inserts ascending keys fastest
		for _, shard := range shards {
			for key, value := range r.mu.byShard[shard].All() {
				if key[1] == span {
					_ = b.Set(key, value, nil) // cannot fail without an index
				}
			}
		}
	}
	r.inserted.Add(float64(b.Count()))
	if err := r.db.Apply(b, pebble.NoSync); err != nil {
		return fmt.Errorf("write applied states and session records to the memtable: %w", err)
	}
	for _, shard := range shards {
		r.bytes.Add(-memoryOf(r.mu.byShard[shard]))
		delete(r.mu.byShard, shard)
	}
	return nil
}

// Pinned calls open at a moment when Pebble has the records of a shard that belong to its rows (rule W2). Shard 0 stands for all
// shards. Applies wait meanwhile, so open should only create an iterator or a snapshot.
func (r *Records) Pinned(shard base.ShardID, open func() error) error {
	if r == nil {
		return open()
	}
	drain := func() error { return r.Drain(shard) }
	if shard == 0 {
		drain = r.DrainAll
		if err := drain(); err != nil { // most of the work, while applies go on
			return err
		}
	}
	r.commits.Lock()
	defer r.commits.Unlock()
	if err := drain(); err != nil {
		return err
	}
	return open()
}
