package engine

import (
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// PutSession stores a client's session record in a shard.
func (b *Batch) PutSession(shard base.ShardID, s Session) {
	k, v := b.set(layout.SessionKeyLen, layout.SessionLen(s))
	layout.PutSessionKey(k, shard, s.ID)
	layout.PutSession(v, s)
}

// DeleteSession removes a session record.
func (b *Batch) DeleteSession(shard base.ShardID, id uint64) {
	var k [layout.SessionKeyLen]byte
	layout.PutSessionKey(k[:], shard, id)
	b.deleteLocal(k[:])
}

// PutPart stores a part record.
func (b *Batch) PutPart(shard base.ShardID, name PartName, record []byte) {
	key := layout.PartKey(shard, name)
	k, v := b.set(len(key), len(record))
	copy(k, key[:])
	copy(v, record)
}

// DeletePart removes a part record.
func (b *Batch) DeletePart(shard base.ShardID, name PartName) {
	key := layout.PartKey(shard, name)
	b.deleteLocal(key[:])
}

// CopySessions copies the committed session records of one shard to another one, as they are. Nobody may write either
// span meanwhile. The copies belong in the boundary step that makes the other shard, or makes it wider.
func (b *Batch) CopySessions(from, to base.ShardID) { b.copySessions(from, to, 0) }

// copySessions leaves out the records that are not born above floor, unless that is 0.
func (b *Batch) copySessions(from, to base.ShardID, floor uint64) {
	err := eachSession(b.e.db, from, func(key, value []byte) error {
		if floor > 0 {
			if s, err := layout.DecodeSession(key, value); err != nil || s.Born <= floor {
				return err
			}
		}
		k, v := b.set(len(key), len(value))
		copy(k, key)
		layout.PutShardKey(k, layout.SpanSession, to)
		copy(v, value)
		return b.err
	})
	if err != nil {
		b.invalid(fmt.Errorf("copy sessions to %s: %w", to, err))
	}
}

// eachSession calls f for every session record of a shard; f must not keep its arguments.
func eachSession(db *pebble.DB, shard base.ShardID, f func(key, value []byte) error) error {
	lo, hi := layout.ShardSpan(layout.SpanSession, shard)
	partsLo, partsHi := layout.PartSpan(shard) // not walked over: every batch leaves a tombstone there
	if err := eachRecord(db, shard, lo, partsLo, f); err != nil {
		return err
	}
	return eachRecord(db, shard, partsHi, hi, f)
}

func eachRecord(db *pebble.DB, shard base.ShardID, lo, hi []byte, f func(key, value []byte) error) (err error) {
	it, err := db.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err == nil {
		defer func() { err = errors.Join(err, storeerr.FromPebble(it.Close())) }()
		for ok := it.First(); ok && err == nil; ok = it.Next() {
			var v []byte
			if v, err = it.ValueAndErr(); err == nil {
				err = f(it.Key(), v)
			}
		}
		if err == nil {
			err = it.Error()
		}
	}
	if err != nil {
		return fmt.Errorf("sessions of %s: %w", shard, storeerr.FromPebble(err))
	}
	return nil
}
