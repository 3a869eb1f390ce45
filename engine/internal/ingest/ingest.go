// Package ingest replaces a range of keys by tables that were written outside the database. Raft snapshots, restores and the
// salvage all use it. The tables are first written below StagingDir, within a Quota, and then ingested in one durable step.
// The package does not look at the rows in the tables.
package ingest

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/reclaim"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/engine/internal/scanskip"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/tracker"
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
	// Announce keeps views from being opened over a span until done is called. flushed waits until the open views are safe.
	Announce func(pebble.KeyRange) (flushed, done func())
}

// Ingest deletes all keys in span and adds the tables, atomically. The change is durable when Ingest returns.
//
// It flushes first, for the write-ahead log and for the views. Also, Pebble would queue tables that overlap the memtable for a later
// flush. If the excise then met a damaged table, Pebble would retry that flush for ever, and writes would stop.
func (g *Ingester) Ingest(files []string, span pebble.KeyRange) error {
	done := make(chan error, 1)
	go func() { done <- g.exciseAndIngest(files, span) }() // a fatal error of Pebble ends the goroutine that it happens on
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

func (g *Ingester) exciseAndIngest(files []string, span pebble.KeyRange) error {
	defer g.Reclaimer.BeginIngest()()
	flushed, done := g.Announce(span)
	defer done()
	if err := g.FlushAll(); err != nil {
		return fmt.Errorf("flush: %w", err)
	}
	flushed()
	if err := g.checkEdges(lsm.Range{Lo: span.Start, Hi: span.End}); err != nil {
		return err
	}
	all := rowcache.Changes{All: true}
	turn, tracked := g.Gaps.BeginAll(), g.Trackers.BeginSpan(span)
	g.Rows.Begin(&all)
	_, err := g.DB.IngestAndExcise(context.Background(), files, nil, nil, span)
	g.Rows.End(&all) // not deferred: after a fatal error of Pebble, the cache must stay disabled
	g.Gaps.End(turn)
	g.Trackers.End(tracked)
	return err
}

// checkEdges reads the keys next to span in each table that the excise will cut. Pebble reads the same blocks, but it takes a
// damaged block for the end of the table, which would silently drop the rows of neighbouring shards. If a table is damaged,
// checkEdges registers it and fails. The salvage at the next start rewrites the table.
func (g *Ingester) checkEdges(span lsm.Range) error {
	inv, release, err := lsm.Pin(g.DB)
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
