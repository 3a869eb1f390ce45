package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/engine/internal/scanskip"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/wal"
)

// ingester replaces all that a range of keys holds by tables, in one step that is durable when it returns. Whatever else
// knows of keys hears of it first: the views that are open, the cached rows, the gaps and the trackers.
type ingester struct {
	*core
	damage      *damage
	checkpoints *wal.Checkpoints
	views       *views
	rows        *rowcache.Cache
	gaps        *scanskip.Gaps
	tracked     *trackers
	mover       *mover
	reclaimer   *reclaimer
}

// ingest runs IngestAndExcise on a goroutine of its own: Fatalf ends the goroutine that it is on. It flushes first: for
// the write-ahead log, for the views, and because Pebble would put what overlaps the memtable on top of it, which
// flushes as well, but later: if the excise then met a damaged table, that flush would be tried again for ever, and writes
// stop. So the error comes back from here.
func (g *ingester) ingest(files []string, span pebble.KeyRange) error {
	done := make(chan error, 1)
	go func() { done <- g.exciseAndIngest(files, span) }()
	var err error
	select {
	case err = <-done:
	case <-g.state.Dead():
		return g.state.StopErr()
	}
	if g.state.Stopped() { // Pebble was told that all went well
		return g.state.StopErr()
	}
	if err != nil {
		return fmt.Errorf("ingest %d tables: %w", len(files), storeerr.FromPebble(err))
	}
	return nil
}

func (g *ingester) exciseAndIngest(files []string, span pebble.KeyRange) error {
	g.mover.ingests.RLock()
	defer g.mover.ingests.RUnlock()
	defer g.reclaimer.noteWrite()
	flushed, end := g.views.announce(span)
	defer end()
	if err := g.checkpoints.FlushAll(); err != nil {
		return fmt.Errorf("flush: %w", err)
	}
	flushed()
	if err := g.checkEdges(span); err != nil {
		return err
	}
	all := rowcache.Changes{All: true}
	turn, tracked := g.gaps.BeginAll(), g.tracked.beginSpan(span)
	g.rows.Begin(&all)
	_, err := g.db.IngestAndExcise(context.Background(), files, nil, nil, span)
	g.rows.End(&all) // not if Pebble gave up, which ends this goroutine
	g.gaps.End(turn)
	g.tracked.end(tracked)
	return err
}

// checkEdges reads what Pebble will read to cut a range out of the tables that hold keys beside it as well: the last key
// before it and the first one behind. Pebble takes a block that it cannot read there for the end of the table, so the rows of
// the neighbours would be gone without a word. A damaged table is reported and nothing is cut; the next start rewrites it.
func (g *ingester) checkEdges(span pebble.KeyRange) error {
	tables, release, err := pinTables(g.db)
	if err != nil {
		return err
	}
	defer release()
	for i := range tables {
		t := &tables[i]
		if !straddles(t, span.Start, span.End) {
			continue
		}
		name := fmt.Sprintf("%s.sst", t.BackingSSTNum)
		if err := g.readEdges(name, span); errors.Is(err, ErrCorrupt) {
			g.damage.found(g.path(name), &pebble.KeyRange{Start: t.Smallest.UserKey, End: endOf(t)}, err.Error())
			return fmt.Errorf("a damaged table has keys beside [%x, %x) too: file %s: %w", span.Start, span.End, name, err)
		} else if err != nil {
			return err
		}
	}
	return nil
}

// pinTables lists the tables and keeps their files until release. Otherwise a compaction may delete one before it is opened, and a
// missing table counts as damage. Those that are written during the call are left out.
func pinTables(db *pebble.DB) (tables []pebble.SSTableInfo, release func(), err error) {
	before, err := db.SSTables()
	if err != nil {
		return nil, nil, err
	}
	// An iterator keeps the files of its moment, and a file that is listed before and after that moment is one of them.
	it, err := db.NewIter(nil)
	if err != nil {
		return nil, nil, err
	}
	release = func() { _ = it.Close() } // it has read nothing
	after, err := db.SSTables()
	if err != nil {
		release()
		return nil, nil, err
	}
	listed := make(map[uint64]bool)
	for _, t := range slices.Concat(before...) {
		listed[uint64(t.BackingSSTNum)] = true
	}
	return slices.DeleteFunc(slices.Concat(after...), func(t pebble.SSTableInfo) bool { return !listed[uint64(t.BackingSSTNum)] }), release, nil
}

func (g *ingester) readEdges(name string, span pebble.KeyRange) (err error) {
	file, err := g.fs.Open(g.path(name))
	if err != nil {
		return err
	}
	readable, err := sstable.NewSimpleReadable(file)
	if err != nil {
		return errors.Join(err, file.Close())
	}
	r, err := sstable.NewReader(context.Background(), readable, sstable.ReaderOptions{Comparer: pebble.DefaultComparer})
	if err != nil {
		return errors.Join(storeerr.FromPebble(err), readable.Close())
	}
	defer func() { err = errors.Join(err, r.Close()) }()
	it, err := r.NewIter(sstable.NoTransforms, nil, nil, sstable.DebugHandlesBlobContext) // no values are wanted
	if err != nil {
		return storeerr.FromPebble(err)
	}
	defer func() { err = errors.Join(err, storeerr.FromPebble(it.Close())) }()
	if it.SeekLT(span.Start, 0) == nil && it.Error() != nil {
		return storeerr.FromPebble(it.Error())
	}
	if it.SeekGE(span.End, 0) == nil && it.Error() != nil {
		return storeerr.FromPebble(it.Error())
	}
	return nil
}
