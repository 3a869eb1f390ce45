// Package ingest replaces a range of keys by tables that were written outside the database. Raft snapshots, restores and the
// salvage all use it. The tables are first written below StagingDir, within a Quota, and then ingested in one durable step.
// The package does not verify the rows in the tables.
package ingest

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/reclaim"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/engine/internal/scanskip"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/tracker"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Ingester replaces ranges of keys. Before it does, it tells every part of the engine that remembers something about keys.
type Ingester struct {
	DB        *pebble.DB
	Dir       storefs.Dir
	State     *lifecycle.State
	Damage    *damage.Registry
	Rows      *rowcache.Cache
	Gaps      *scanskip.Gaps
	Trackers  *tracker.Set
	Reclaimer *reclaim.Reclaimer

	// FlushAll moves everything in the memtables and the write-ahead log to tables.
	FlushAll func() error
	// Prepare ensures that no replay of the write-ahead log writes to the spans or to the Raft logs of the shards. It rarely flushes.
	Prepare func(spans []wire.Span, shards []base.ShardID) error
	// Announce keeps views from being opened over a span until done is called. flushed waits until the open views are safe after a
	// flush; it is nil if there are none.
	Announce func(pebble.KeyRange) (flushed, done func())
}

// Ingest deletes all keys in span and adds the tables, atomically. The change is durable when Ingest returns.
//
// It flushes first, for the write-ahead log and for the views. Also, Pebble would queue tables that overlap the memtable for a later
// flush. If the excise then met a damaged table, Pebble would retry that flush for ever, and writes would stop.
func (g *Ingester) Ingest(files []string, span pebble.KeyRange) error {
	return g.IngestWithin(files, span, nil)
}

// Extent is everything that an ingestion changes.
type Extent struct {
	Spans  []wire.Span    // cover the tables and the span that is excised
	Shards []base.ShardID // whose Raft logs are replaced
}

// IngestWithin is Ingest for tables within a known extent. It flushes only if the write-ahead log or a view needs that, and leaves
// other rows in the row cache. A nil extent stands for all keys.
func (g *Ingester) IngestWithin(files []string, span pebble.KeyRange, extent *Extent) error {
	done := make(chan error, 1)
	go func() { done <- g.exciseAndIngest(files, span, extent) }() // a fatal error of Pebble ends the goroutine that it happens on
	var err error
	select {
	case err = <-done:
	case <-g.State.Dead():
		return g.State.StopErr()
	}
	if g.State.Stopped() { // the guard hides the failure from Pebble
		return g.State.StopErr()
	}
	if err != nil {
		return fmt.Errorf("ingest %d tables: %w", len(files), storeerr.FromPebble(err))
	}
	return nil
}

func (g *Ingester) exciseAndIngest(files []string, span pebble.KeyRange, extent *Extent) error {
	defer g.Reclaimer.BeginIngest()()
	flushed, done := g.Announce(span)
	defer done()
	prepare := g.FlushAll
	if extent != nil && flushed == nil {
		prepare = func() error { return g.Prepare(extent.Spans, extent.Shards) }
	}
	if err := prepare(); err != nil {
		return fmt.Errorf("flush: %w", err)
	}
	if flushed != nil {
		flushed()
	}
	if err := g.checkEdges(lsm.Range{Lo: span.Start, Hi: span.End}); err != nil {
		return err
	}
	var rows rowcache.Changes
	if extent == nil {
		g.Rows.NoteRange(&rows, []byte{layout.DataStart}, []byte{layout.DataEnd})
	} else {
		for _, s := range extent.Spans {
			if layout.IsDataKey(s.Start) {
				g.Rows.NoteRange(&rows, s.Start, s.End)
			}
		}
	}
	turn, tracked := g.Gaps.BeginAll(), g.Trackers.BeginSpan(span)
	g.Rows.Begin(&rows)
	_, err := g.DB.IngestAndExcise(context.Background(), files, nil, nil, span)
	g.Rows.End(&rows) // not deferred: after a fatal error of Pebble, the cache must stay disabled
	g.Gaps.End(turn)
	g.Trackers.End(tracked)
	return err
}

// checkEdges reads the keys next to span in each table that the excise will cut. Pebble reads the same blocks, but it takes a
// damaged block for the end of the table, which would silently drop the rows of neighbouring shards. If a table is damaged,
// checkEdges registers it and fails. The salvage at the next start rewrites the table.
func (g *Ingester) checkEdges(span lsm.Range) error {
	inv, release, err := lsm.PinWithin(g.DB, span)
	if err != nil {
		return err
	}
	defer release()
	for i := range inv.Tables {
		t := &inv.Tables[i]
		if !t.Straddles(span) {
			continue
		}
		err := sst.Read(g.Dir.FS, g.Dir.File(t.File), func(r *sstable.Reader) error { return readEdges(r, span) })
		if errors.Is(err, storeerr.ErrCorrupt) {
			g.Damage.Found(g.Dir.File(t.File), t.Range, err.Error())
			return fmt.Errorf("cannot remove [%x, %x) from a damaged table that also holds other keys: file %s: %w",
				span.Lo, span.Hi, t.File, err)
		} else if err != nil {
			return err
		}
	}
	return nil
}

func readEdges(r *sstable.Reader, span lsm.Range) error {
	it, err := r.NewIter(sstable.NoTransforms, nil, nil, sstable.DebugHandlesBlobContext) // values are not read
	if err != nil {
		return err
	}
	if it.SeekLT(span.Lo, 0); it.Error() == nil {
		it.SeekGE(span.Hi, 0)
	}
	return cmp.Or(it.Error(), it.Close())
}

// StagingDir is the directory, inside the data directory, of tables that are not ingested yet. Open empties it.
const StagingDir = "staging"

// StagingFullError reports that staging more bytes would exceed Options.StagingBytes.
type StagingFullError struct {
	Want, Used, Limit uint64 // in bytes; Used includes the announced sizes of all transfers in progress
}

// Error names the sizes and the remedy.
func (e *StagingFullError) Error() string {
	return fmt.Sprintf("cannot stage %d more bytes, because %d of %d are in use: wait, or raise the store's limit of staging bytes",
		e.Want, e.Used, e.Limit)
}

// Quota bounds the bytes in StagingDir. It is safe for concurrent use.
type Quota struct {
	Limit uint64
	mu    sync.Mutex
	used  uint64
}

// Reserve takes n bytes of the quota, or fails with a *StagingFullError.
func (q *Quota) Reserve(n uint64) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	if n > q.Limit || q.used > q.Limit-n {
		return &StagingFullError{Want: n, Used: q.used, Limit: q.Limit}
	}
	q.used += n
	return nil
}

// Release gives n reserved bytes back.
func (q *Quota) Release(n uint64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.used -= n
}

// Used returns the reserved bytes.
func (q *Quota) Used() uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.used
}

// Expiries adds staged rows to the expiry index, which must have them before they are ingested.
type Expiries struct {
	// Stage adds entries durably and extends the StagedKeys over them. Keys must ascend over all calls.
	Stage func(*StagedKeys, []layout.Expiring) error
	// Unstage allows the index to drop those entries again if their rows do not exist.
	Unstage func(*StagedKeys)
}

// StagedKeys is the range of keys, from First to Last, whose rows are in tables that have not been ingested yet.
type StagedKeys struct{ First, Last []byte }

// Index adds the rows with an expiry to the index. walk must pass stored rows to its argument, in key order.
func (x Expiries) Index(keys *StagedKeys, walk func(visit func(key, stored []byte) error) error) error {
	const batchBytes = 1 << 20
	var entries []layout.Expiring
	size := 0
	err := walk(func(key, stored []byte) error {
		h, _, err := layout.DecodeValue(stored)
		if err != nil || h.Expiry == 0 {
			return err
		}
		entries = append(entries, layout.Expiring{Expiry: h.Expiry, Key: bytes.Clone(key)})
		size += layout.ExpiringFixedLen + len(key)
		if size >= batchBytes {
			err = x.Stage(keys, entries)
			entries, size = entries[:0], 0
		}
		return err
	})
	if err != nil || len(entries) == 0 {
		return err
	}
	return x.Stage(keys, entries)
}
