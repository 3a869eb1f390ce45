package engine

import (
	"context"

	"github.com/shardd/shardd/engine/internal/pebbleinternals"
	"github.com/shardd/shardd/engine/internal/read"
	"github.com/shardd/shardd/internal/base"
)

// This file has the API for reading rows (package read) and for the expiry index (package expiry).

type (
	// Iter iterates over a range of rows. It does not see later writes, and must be closed.
	Iter = read.Iter
	// Work bounds what a page may do before it stops by itself.
	Work = read.Work
	// Lookups reads many rows that are close to each other.
	Lookups = read.Lookups
	// Seeker reads many rows from one state of the engine.
	Seeker = read.Seeker
	// ShardView is the state of one shard at one applied index, for Raft snapshots and checksums.
	ShardView = read.ShardView
	// MultiView is a consistent view of many shards of a store.
	MultiView = read.MultiView
	// Pin keeps the rows of a store readable as they were at one instant.
	Pin = read.Pin
)

var (
	// ErrViewLost reports that a shard's range is being replaced or keeps changing. Nothing is damaged; try again shortly.
	ErrViewLost = read.ErrViewLost
	// ErrNoReplica reports that the store has no initialised replica of a shard.
	ErrNoReplica = read.ErrNoReplica
	// ErrViewClosed is returned by reads of a view that has been closed, perhaps after a timeout.
	ErrViewClosed = read.ErrViewClosed
)

// Get reads the row of a routing key and appends its value to buf. If the key does not exist, ok is false and value is buf. A
// corrupt block gives an error that wraps ErrCorrupt, never a wrong value.
func (e *Engine) Get(key, buf []byte) (h ValueHeader, value []byte, ok bool, err error) {
	return e.reader.Get(key, buf, true)
}

// GetOnce is Get for a row that will not be read again soon, such as one that is about to be overwritten. It does not add the row
// to the row cache.
func (e *Engine) GetOnce(key, buf []byte) (h ValueHeader, value []byte, ok bool, err error) {
	return e.reader.Get(key, buf, false)
}

// NewLookups returns a Lookups, which the caller must close.
func (e *Engine) NewLookups() Lookups { return e.reader.NewLookups() }

// NewSeeker returns a Seeker for keys within [lo, hi), which the caller must close.
func (e *Engine) NewSeeker(lo, hi []byte) (Seeker, error) { return e.reader.NewSeeker(lo, hi) }

// NewIter opens an iterator over [lo, hi), positioned at the first key, or at the last key if reverse is true. It copies the bounds.
func (e *Engine) NewIter(lo, hi []byte, reverse bool) (*Iter, error) {
	return e.reader.NewIter(lo, hi, reverse)
}

// NewPage is NewIter with a bound on its work. When the work is used up, Valid is false, Err is nil, and StoppedAt returns the position.
func (e *Engine) NewPage(lo, hi []byte, reverse bool, w Work) (*Iter, error) {
	return e.reader.NewPage(lo, hi, reverse, w)
}

// NewTimestampedPage is a forward NewPage within a shard. It also returns the shard's AppliedState.Timestamp as of the same instant.
func (e *Engine) NewTimestampedPage(shard base.ShardID, lo, hi []byte, w Work) (_ *Iter, timestamp uint64, err error) {
	return e.reader.NewTimestampedPage(shard, lo, hi, w)
}

// OpenShardView opens a view of the shard's current state, which costs a few reads. It fails with ErrNoReplica, ErrViewLost or ErrCorrupt.
func (e *Engine) OpenShardView(shard base.ShardID) (*ShardView, error) {
	return e.views.OpenShardView(shard)
}

// OpenMultiView opens a view of the rows of the given shards, and of the records of all shards. It fails with ErrViewLost.
func (e *Engine) OpenMultiView(shards []*base.Descriptor) (*MultiView, error) {
	return e.views.OpenMultiView(shards)
}

// Pin pins the current rows of the users, which costs about as much as opening an iterator. See Pin for what lasting means. The engine
// releases pins when it closes, and when they keep too much disk space or too many memtables: see Pin.Hold.
func (e *Engine) Pin(lasting bool) *Pin { return e.pins.Pin(e.views, lasting) }

// KeptBytes returns the size of the files that only open views and iterators still need.
func (e *Engine) KeptBytes() uint64 { return pebbleinternals.KeptBytes(e.db) }

// FreeKept makes Pebble delete the files that closed views have pinned. Pebble would wait for its next flush or compaction, which
// may never come on a store that rejects writes for lack of space.
func (e *Engine) FreeKept() error {
	_, err := e.db.AsyncFlush()
	return err
}

// Expiring returns, in order, about maxBytes of the expiry index entries that follow after and expire earlier than before. The
// index may list rows that are gone, but it never lacks a row.
func (e *Engine) Expiring(after Expiring, before uint64, maxBytes int) (out []Expiring, err error) {
	return e.expiries.Expiring(after, before, maxBytes)
}

// PruneExpiring removes the entries whose rows are gone or have another expiry, and returns the other entries. It stops after
// reading maxBytes of values; rest is the entries that it has not checked.
func (e *Engine) PruneExpiring(entries []Expiring, maxBytes int) (kept, rest []Expiring, err error) {
	return e.expiries.PruneExpiring(entries, maxBytes)
}

// TakeEarliestExpiry returns the earliest expiry added to the index since the last call, or math.MaxUint64. It is for one caller.
func (e *Engine) TakeEarliestExpiry() uint64 { return e.expiries.TakeEarliestExpiry() }

// ExpiryEntered returns a channel that receives a value when TakeEarliestExpiry has a new result.
func (e *Engine) ExpiryEntered() <-chan struct{} { return e.expiries.ExpiryEntered() }

// RepairExpiries rebuilds the expiry index from all rows if Salvage has dropped entries. Otherwise it does nothing.
func (e *Engine) RepairExpiries(ctx context.Context) error { return e.expiries.RepairExpiries(ctx) }
