// Package batch builds atomic writes: rows, sessions, the state of replicas, and the steps that create, split, merge and remove a
// replica. A Batch validates and encodes its writes, and notes what the commit must tell the caches and indexes. The package
// never commits anything; the engine does.
package batch

import (
	"fmt"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/late"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

const (
	batchInitialBytes  = 64 << 10 // one pass of a worker, usually
	batchRetainedBytes = 8 << 20  // larger buffers are left to the GC
)

// Batch collects writes that become visible together and survive a crash together. A later write to a key wins over an earlier
// one. A Batch belongs to one goroutine at a time; from CommitAsync until its done callback it belongs to the engine. The
// first invalid write is remembered: the commit then returns that error and writes nothing.
type Batch struct{ w Writes }

// Pool makes and recycles the batches of one database.
type Pool struct {
	// Late holds the late records of the database. If it is nil, batches have none. Set it before the first Get.
	Late *late.Records

	db    *pebble.DB
	rows  *rowcache.Cache
	state *lifecycle.State
	free  sync.Pool
}

// NewPool returns a Pool for db. Its batches track their changes for rows.
func NewPool(db *pebble.DB, rows *rowcache.Cache, state *lifecycle.State) *Pool {
	p := &Pool{db: db, rows: rows, state: state}
	p.free.New = func() any { return &Batch{Writes{pool: p}} }
	return p
}

// Get returns an empty batch. Batch.Close puts it back.
func (p *Pool) Get() *Batch { return p.free.Get().(*Batch) }

// Len returns the size of the batch in bytes, raft entries included; a small number for an empty one.
func (b *Batch) Len() int {
	if b.w.Keys == nil {
		return b.w.LogBytes
	}
	return b.w.LogBytes + b.w.Keys.Len() + len(b.w.Late)
}

// Empty reports whether nothing has been written to the batch.
func (b *Batch) Empty() bool {
	return len(b.w.LogOps) == 0 && len(b.w.Late) == 0 && len(b.w.Changes) == 0 && (b.w.Keys == nil || b.w.Keys.Empty())
}

// Err returns the first invalid write.
func (b *Batch) Err() error { return b.w.Err }

// Reset empties the batch for its next use and keeps its memory, up to 8 MiB.
func (b *Batch) Reset() {
	b.w.Err, b.w.Deleted, b.w.Expired, b.w.Earliest = nil, 0, nil, 0
	b.w.Removed, b.w.DeletesRange, b.w.HasRoom = nil, false, false
	b.w.Late, b.w.LateCount, b.w.Direct = b.w.Late[:0], 0, b.w.Direct[:0]
	if cap(b.w.Late) > batchRetainedBytes/8 {
		b.w.Late = nil
	}
	clear(b.w.ChangedValues)
	b.w.Changes, b.w.ChangedValues = b.w.Changes[:0], b.w.ChangedValues[:0]
	if cap(b.w.Changes) > batchRetainedBytes/8 {
		b.w.Changes = nil
	}
	b.w.Changed.Reset()
	clear(b.w.LogOps)
	b.w.LogOps, b.w.LogBytes, b.w.Refs = b.w.LogOps[:0], 0, b.w.Refs[:0]
	if b.w.Keys != nil {
		b.w.Keys.Reset()
	}
}

// Close resets the batch and puts it back into the pool. It must not be used afterwards.
func (b *Batch) Close() {
	if b.w.pool.state.Stopped() {
		return // Pebble may still have it
	}
	b.Reset()
	b.w.pool.free.Put(b)
}

// Put stores a value under a routing key. The top bit of h.Flags must be clear.
func (b *Batch) Put(key []byte, h layout.ValueHeader, value []byte) { b.put(key, h, value) }

// put returns where the value ends in the batch, 0 if the write is invalid.
func (b *Batch) put(key []byte, h layout.ValueHeader, value []byte) (end int) {
	if !layout.IsDataKey(key) || h.Flags&layout.FlagExpiry != 0 {
		b.w.Invalid(fmt.Errorf("put %x, flags %#x: %w", key, h.Flags, storeerr.ErrInvalidKey))
		return 0
	}
	b.w.pool.rows.NoteKey(&b.w.Changed, key)
	k, v := b.w.Set(len(key), layout.ValueLen(h, len(value)))
	copy(k, key)
	layout.PutValue(v, h, value)
	end = b.w.Keys.Len()
	if h.Expiry != 0 {
		b.w.Index(layout.Expiring{Expiry: h.Expiry, Key: key})
	}
	return end
}

// Delete removes a routing key, whether it exists or not.
func (b *Batch) Delete(key []byte) {
	if !layout.IsDataKey(key) {
		b.w.Invalid(fmt.Errorf("delete %x: %w", key, storeerr.ErrInvalidKey))
		return
	}
	b.w.pool.rows.NoteKey(&b.w.Changed, key)
	b.w.Deleted++
	b.w.DeleteLocal(key)
}

// DeleteRange removes the routing keys in [lo, hi), both in one data family; hi may be the family's end.
func (b *Batch) DeleteRange(lo, hi []byte) {
	if !layout.IsDataKey(lo) || string(lo) >= string(hi) || string(hi) > string([]byte{lo[0] + 1}) {
		b.w.Invalid(fmt.Errorf("delete range [%x, %x): %w", lo, hi, storeerr.ErrInvalidKey))
		return
	}
	if len(hi) == len(lo)+1 && hi[len(lo)] == 0 && string(hi[:len(lo)]) == string(lo) {
		b.Delete(lo) // one key: this avoids a range tombstone, which slows reads
		return
	}
	b.w.DeleteRange(lo, hi)
}

// SetHardState stores a replica's term, vote and commit index.
func (b *Batch) SetHardState(shard base.ShardID, h raftpb.HardState) {
	k, v := b.w.Set(layout.StateKeyLen, layout.HardLen)
	layout.PutStateKey(k, shard, layout.RaftHard)
	layout.PutHard(v, h)
}

// SetTruncated stores where a replica's log starts. It deletes nothing; Log.Truncate does both.
func (b *Batch) SetTruncated(shard base.ShardID, t layout.TruncatedState) {
	if err := layout.CheckConf(&t.Conf); err != nil {
		b.w.Invalid(fmt.Errorf("truncated state of %s: %w", shard, err))
		return
	}
	k, v := b.w.Set(layout.StateKeyLen, layout.TruncLen(&t))
	layout.PutStateKey(k, shard, layout.RaftTruncated)
	layout.PutTruncated(v, &t)
}

// SetApplied stores a replica's applied state; it must be in the same batch as the effects of the applied entries.
func (b *Batch) SetApplied(shard base.ShardID, a *layout.AppliedState) {
	if err := layout.CheckApplied(a); err != nil {
		b.w.Invalid(fmt.Errorf("applied state of %s: %w", shard, err))
		return
	}
	k, v := b.w.setLate(shard, layout.ShardKeyLen, layout.AppliedLen(a))
	layout.PutShardKey(k, layout.SpanApplied, shard)
	layout.PutApplied(v, a)
}

// SetIDRecord stores an id record.
func (b *Batch) SetIDRecord(shard base.ShardID, m layout.IDRecord) {
	if err := layout.CheckIDRecord(m); err != nil {
		b.w.Invalid(fmt.Errorf("shard %s: %w", shard, err))
		return
	}
	k, v := b.w.Set(layout.ShardKeyLen, layout.IDRecordLen)
	layout.PutShardKey(k, layout.SpanIDRecord, shard)
	layout.PutIDRecord(v, m)
}

// SetDescriptor stores the descriptor of a shard with a replica here.
func (b *Batch) SetDescriptor(d *base.Descriptor) {
	if err := d.Validate(); err != nil {
		b.w.Invalid(err)
		return
	}
	enc := d.Append(make([]byte, 0, 128)) // rare: splits, merges and conf changes
	b.w.direct(d.Shard)                   // so that the tables never have a descriptor without its applied state
	k, v := b.w.Set(layout.ShardKeyLen, len(enc))
	layout.PutShardKey(k, layout.SpanDesc, d.Shard)
	copy(v, enc)
}

// PutFrom is Put for a value that may be a subslice of e.Data, where e is an entry of the shard's Raft log. The write-ahead log
// already holds those bytes, and logs a reference to them. Any other value is logged in full.
func (b *Batch) PutFrom(shard base.ShardID, e *raftpb.Entry, key []byte, h layout.ValueHeader, value []byte) {
	end := b.put(key, h, value)
	if offset, ok := offsetIn(e, value); ok && end != 0 {
		b.w.Refs = append(b.w.Refs, ValueRef{shard, e.Index, e.Term, offset, end - len(value), len(value)})
	}
}

// Unindex removes the expiry index entry of a row that the batch replaces. Call it before Put.
func (b *Batch) Unindex(x layout.Expiring) { b.w.DeleteLocal(layout.ExpiryKey(x)) }

// Expired is Unindex for a row that the batch deletes because the row has expired. It also counts the row.
func (b *Batch) Expired(shard base.ShardID, x layout.Expiring, valueBytes int) {
	b.Unindex(x)
	if n := len(b.w.Expired); n == 0 || b.w.Expired[n-1].Shard != shard {
		b.w.Expired = append(b.w.Expired, ExpiredRange{Shard: shard})
	}
	size := layout.ValueLen(layout.ValueHeader{Expiry: x.Expiry}, valueBytes) + len(x.Key)
	b.w.Expired[len(b.w.Expired)-1].Add(ExpiredRange{First: x.Key, Last: x.Key, Rows: 1, Bytes: uint64(size)})
}

// PutSession stores a client's session record in a shard.
func (b *Batch) PutSession(shard base.ShardID, s layout.Session) {
	k, v := b.w.setLate(shard, layout.SessionKeyLen, layout.SessionLen(s))
	layout.PutSessionKey(k, shard, s.ID)
	layout.PutSession(v, s)
}

// DeleteSession removes a session record.
func (b *Batch) DeleteSession(shard base.ShardID, id uint64) {
	var k [layout.SessionKeyLen]byte
	layout.PutSessionKey(k[:], shard, id)
	b.w.direct(shard)
	b.w.DeleteLocal(k[:])
}

// PutParticipant stores a participant record of a cross-shard batch.
func (b *Batch) PutParticipant(shard base.ShardID, name layout.ParticipantName, record []byte) {
	key := layout.ParticipantKey(shard, name)
	b.w.SetRecord(key[:], record)
}

// DeleteParticipant removes a participant record of a cross-shard batch.
func (b *Batch) DeleteParticipant(shard base.ShardID, name layout.ParticipantName) {
	key := layout.ParticipantKey(shard, name)
	b.w.DeleteLocal(key[:])
}

// CopySessions copies the committed session records of one shard to another. The caller must prevent concurrent writes to the
// sessions of both shards, and use the batch that creates or widens the other shard.
func (b *Batch) CopySessions(from, to base.ShardID) { b.copySessions(from, to, 0) }

// copySessions skips the sessions that were born at or below floor, unless floor is 0.
func (b *Batch) copySessions(from, to base.ShardID, floor uint64) {
	b.w.direct(to)
	if err := b.w.pool.Late.Drain(from); err != nil {
		b.w.Invalid(err)
		return
	}
	err := replicas.EachSession(b.w.pool.db, from, func(key, value []byte) error {
		if floor > 0 {
			if s, err := layout.DecodeSession(key, value); err != nil || s.Born <= floor {
				return err
			}
		}
		k, v := b.w.Set(len(key), len(value))
		copy(k, key)
		layout.PutShardKey(k, layout.SpanSession, to)
		copy(v, value)
		return b.w.Err
	})
	if err != nil {
		b.w.Invalid(fmt.Errorf("copy sessions to %s: %w", to, err))
	}
}
