// Package expiry maintains the index of the rows that expire: an empty record per row, ordered by expiry time. The index belongs
// to the store and not to a shard, so splits and merges leave it alone. It may list rows that are gone, but it never lacks a row
// (rule E4). The package never deletes a row; the layers above do that through Raft.
package expiry

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/read"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Index is the expiry index of one store. It is safe for concurrent use.
type Index struct {
	db      *pebble.DB
	rows    *read.Reader
	batches *batch.Pool
	commit  func(b *batch.Batch, sync bool) error

	earliest atomic.Uint64 // of the entries since TakeEarliestExpiry
	earlier  chan struct{} // capacity 1

	mu struct {
		sync.Mutex
		staged map[*ingest.StagedKeys]bool
	}
}

// NewIndex returns the index in db. It reads rows through rows, and writes by passing batches to commit.
func NewIndex(db *pebble.DB, rows *read.Reader, batches *batch.Pool, commit func(b *batch.Batch, sync bool) error) *Index {
	x := &Index{db: db, rows: rows, batches: batches, commit: commit, earlier: make(chan struct{}, 1)}
	x.mu.staged = make(map[*ingest.StagedKeys]bool)
	x.earliest.Store(math.MaxUint64)
	return x
}

// Committed records the earliest expiry of a batch that has become visible. Zero means that the batch has none.
func (x *Index) Committed(earliest uint64) {
	for earliest != 0 {
		old := x.earliest.Load()
		if old <= earliest {
			return
		}
		if x.earliest.CompareAndSwap(old, earliest) {
			ctxutil.Poke(x.earlier)
			return
		}
	}
}

// TakeEarliestExpiry returns the earliest expiry added since the last call, or math.MaxUint64.
func (x *Index) TakeEarliestExpiry() uint64 { return x.earliest.Swap(math.MaxUint64) }

// ExpiryEntered returns a channel that receives a value when the result of TakeEarliestExpiry has become earlier.
func (x *Index) ExpiryEntered() <-chan struct{} { return x.earlier }

// Expiring returns about maxBytes of the entries that follow after and expire earlier than before.
func (x *Index) Expiring(after layout.Expiring, before uint64, maxBytes int) (out []layout.Expiring, err error) {
	if after.Expiry >= before {
		return nil, nil
	}
	it, err := x.db.NewIter(&pebble.IterOptions{LowerBound: append(layout.ExpiryKey(after), 0),
		UpperBound: layout.ExpiryKey(layout.Expiring{Expiry: before})})
	if err != nil {
		return nil, storeerr.FromPebble(err)
	}
	for ok := it.First(); ok; ok = maxBytes > 0 && it.Next() {
		k := it.Key()
		if len(k) <= layout.ExpiringFixedLen {
			return nil, errors.Join(fmt.Errorf("expiry index: invalid key %x: %w", k, storeerr.ErrCorrupt), it.Close())
		}
		out = append(out, layout.Expiring{Expiry: layout.U64At(k, 2), Key: bytes.Clone(k[layout.ExpiringFixedLen:])})
		maxBytes -= len(k)
	}
	return out, storeerr.FromPebble(it.Close())
}

// PruneExpiring removes the stale entries, and returns the others. rest is the entries left unchecked after maxBytes of values.
func (x *Index) PruneExpiring(entries []layout.Expiring, maxBytes int) (kept, rest []layout.Expiring, err error) {
	kept, stale := x.partition(entries, maxBytes)
	rest = entries[len(kept)+len(stale):]
	if len(stale) == 0 {
		return kept, rest, nil
	}
	b := x.batches.Get()
	defer b.Close()
	x.mu.Lock()
	for _, entry := range stale {
		if x.stagedLocked(entry.Key) {
			kept = append(kept, entry)
		} else {
			b.Unindex(entry)
		}
	}
	err = x.commit(b, false)
	x.mu.Unlock()
	if err != nil {
		return nil, nil, err
	}
	b.Reset()
	arrived, _ := x.partition(stale, math.MaxInt) // rows that were written in the meantime
	for _, entry := range arrived {
		batch.Raw(b).Index(entry)
	}
	return kept, rest, x.commit(b, false)
}

// partition tells the entries of rows that exist from the others. A row that cannot be read may exist.
func (x *Index) partition(entries []layout.Expiring, maxBytes int) (live, stale []layout.Expiring) {
	var buf []byte
	rows := x.rows.NewLookups()
	defer rows.Close()
	for _, entry := range entries {
		h, value, _, err := rows.Get(entry.Key, buf[:0])
		if buf = value; err != nil || h.Expiry == entry.Expiry {
			live = append(live, entry)
		} else {
			stale = append(stale, entry)
		}
		if maxBytes -= len(value); maxBytes <= 0 {
			break
		}
	}
	return live, stale
}

func (x *Index) stagedLocked(key []byte) bool {
	for s := range x.mu.staged {
		if bytes.Compare(s.First, key) <= 0 && bytes.Compare(key, s.Last) <= 0 {
			return true
		}
	}
	return false
}

// Stage enters rows that are about to be ingested, and keeps their entries until unstage. Keys ascend over all calls. It
// syncs, since an ingestion is not ordered with the write-ahead log.
func (x *Index) Stage(s *ingest.StagedKeys, entries []layout.Expiring) error {
	if len(entries) == 0 {
		return nil
	}
	x.mu.Lock()
	if !x.mu.staged[s] {
		x.mu.staged[s], s.First = true, entries[0].Key
	}
	s.Last = entries[len(entries)-1].Key
	x.mu.Unlock()
	b := x.batches.Get()
	defer b.Close()
	for _, entry := range entries {
		batch.Raw(b).Index(entry)
	}
	return x.commit(b, true)
}

// Unstage ends the protection that Stage gave to the entries of s.
func (x *Index) Unstage(s *ingest.StagedKeys) {
	x.mu.Lock()
	defer x.mu.Unlock()
	delete(x.mu.staged, s)
}

// RepairExpiries rebuilds the index from the rows if it is marked as incomplete.
func (x *Index) RepairExpiries(ctx context.Context) error {
	_, incomplete, err := layout.GetRecord(x.db, layout.ExpiryIncompleteKey())
	if err != nil || !incomplete {
		return err
	}
	b := x.batches.Get()
	defer b.Close()
	for from := []byte{layout.DataStart}; from != nil; b.Reset() {
		if from, err = x.indexPage(b, from); from == nil {
			batch.Raw(b).DeleteLocal(layout.ExpiryIncompleteKey())
		}
		if err = errors.Join(err, ctx.Err()); err == nil {
			err = x.commit(b, false)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// indexPage enters some rows, and returns the key to go on with, or nil.
func (x *Index) indexPage(b *batch.Batch, from []byte) (next []byte, err error) {
	it, err := x.rows.NewIter(from, []byte{layout.DataEnd}, false)
	if err != nil {
		return nil, err
	}
	for left := 256; it.Valid() && left > 0; left-- {
		if expiry := it.Header().Expiry; expiry != 0 {
			batch.Raw(b).Index(layout.Expiring{Expiry: expiry, Key: it.Key()})
		}
		it.Next()
	}
	if it.Valid() {
		next = bytes.Clone(it.Key())
	}
	return next, it.Close()
}
