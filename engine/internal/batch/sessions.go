package batch

import (
	"fmt"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/internal/base"
)

// PutSession stores a client's session record in a shard.
func (b *Batch) PutSession(shard base.ShardID, s layout.Session) {
	k, v := b.w.Set(layout.SessionKeyLen, layout.SessionLen(s))
	layout.PutSessionKey(k, shard, s.ID)
	layout.PutSession(v, s)
}

// DeleteSession removes a session record.
func (b *Batch) DeleteSession(shard base.ShardID, id uint64) {
	var k [layout.SessionKeyLen]byte
	layout.PutSessionKey(k[:], shard, id)
	b.w.DeleteLocal(k[:])
}

// PutPart stores a participant record of a cross-shard batch.
func (b *Batch) PutPart(shard base.ShardID, name layout.PartName, record []byte) {
	key := layout.PartKey(shard, name)
	b.w.SetRecord(key[:], record)
}

// DeletePart removes a participant record of a cross-shard batch.
func (b *Batch) DeletePart(shard base.ShardID, name layout.PartName) {
	key := layout.PartKey(shard, name)
	b.w.DeleteLocal(key[:])
}

// CopySessions copies the committed session records of one shard to another. The caller must prevent concurrent writes to the
// sessions of both shards, and use the batch that creates or widens the other shard.
func (b *Batch) CopySessions(from, to base.ShardID) { b.copySessions(from, to, 0) }

// copySessions skips the sessions that were born at or below floor, unless floor is 0.
func (b *Batch) copySessions(from, to base.ShardID, floor uint64) {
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
