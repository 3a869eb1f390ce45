package engine

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

// Damaged tables of data. An install cuts the data of the replica that it replaces out of all tables; where a damaged one
// also has keys of a neighbour, Pebble has to read it for that, and may not be able to. So a start rewrites what an earlier
// life has noted: rows that can be read are copied, and the replicas that have lost some are marked like those that have lost
// records of their own. The only voter of a shard keeps its damaged table: what can be read of it may be all there is, and
// a read of the rest has to fail.

// keyRangeOf is the range of one table.
type keyRangeOf struct{ lo, hi []byte }

// tablesOf returns the ranges of the tables that lie in a file, or that refer to it.
func tablesOf(db *pebble.DB, name string) ([]keyRangeOf, error) {
	inv, err := takeInventory(db)
	if err != nil {
		return nil, err
	}
	return inv.rangesOf(name), nil
}

// endOf returns the exclusive end of the keys of a table. Its largest key may be one already: that of a deletion.
func endOf(t *pebble.SSTableInfo) []byte {
	end := bytes.Clone(t.Largest.UserKey)
	if !t.Largest.IsExclusiveSentinel() {
		end = append(end, 0)
	}
	return end
}

// data rewrites the damaged tables of data among the files, and returns how many replicas have lost rows.
func (s *salvager) data(names []string) (lost int, err error) {
	for _, name := range names {
		ranges, err := tablesOf(s.e.db, name)
		if err != nil {
			return lost, err
		}
		for _, r := range ranges {
			if r.lo[0] < layout.DataStart {
				continue // a table of the local space ends with that
			}
			if r, err = s.widen(r); err != nil {
				return lost, fmt.Errorf("damaged file %s: %w", name, err)
			}
			n, err := s.dataRange(name, r.lo, r.hi)
			if errors.Is(err, ErrCorrupt) { // the replicas beside the damage can still run
				s.e.events.Log(slog.LevelWarn, "a damaged file stays", slog.String("file", name), slog.String("error", err.Error()))
				continue
			}
			if err != nil {
				return lost, fmt.Errorf("damaged file %s: %w", name, err)
			}
			lost += n
		}
	}
	return lost, nil
}

// widen extends a range until no damaged table lies across one of its ends. Such a table cannot be cut, so two that overlap
// can only go together.
func (s *salvager) widen(r keyRangeOf) (keyRangeOf, error) {
	tables, release, err := pinTables(s.e.db)
	if err != nil {
		return r, err
	}
	defer release()
	for grown := true; grown; {
		grown = false
		for i := range tables {
			t := &tables[i]
			if t.Smallest.UserKey[0] < layout.DataStart || !straddles(t, r.lo, r.hi) {
				continue
			}
			switch err := s.checkFile(fmt.Sprintf("%s.sst", t.BackingSSTNum)); {
			case errors.Is(err, ErrCorrupt):
				r.lo = slices.MinFunc([][]byte{r.lo, t.Smallest.UserKey}, bytes.Compare)
				r.hi = slices.MaxFunc([][]byte{r.hi, endOf(t)}, bytes.Compare)
				grown = true
			case err != nil:
				return r, err
			}
		}
	}
	return r, nil
}

// straddles reports whether the range of a table reaches both into [lo, hi) and out of it.
func straddles(t *pebble.SSTableInfo, lo, hi []byte) bool {
	start, end := t.Smallest.UserKey, endOf(t)
	return bytes.Compare(lo, end) < 0 && bytes.Compare(start, hi) < 0 && (bytes.Compare(start, lo) < 0 || bytes.Compare(hi, end) < 0)
}

// dataRange rewrites the data in [lo, hi), all of one damaged table or more, unless all of it can be read.
func (s *salvager) dataRange(name string, lo, hi []byte) (lost int, err error) {
	last, err := readTo(s.e.db, lo, hi)
	if err == nil {
		return 0, s.renew(name, lo, hi)
	}
	why := err.Error()
	to := readableFrom(s.e.db, lo, hi)
	from := lo
	if last != nil {
		from = append(bytes.Clone(last), 0)
	}
	if bytes.Compare(to, from) < 0 {
		to = from
	}
	if bytes.Compare(to, hi) < 0 {
		// Going up, Pebble skips deleted ranges by other seeks than going down, and may meet a block that it did not before.
		if _, err := readTo(s.e.db, to, hi); err != nil {
			to = hi
		}
	}
	lostKeys := keysWithin(s.e.db, from, to)
	var marked []base.ShardID
	alone := base.ShardID(0)
	err = replicas.ScanSpan(s.e.db, layout.SpanDesc, func(shard base.ShardID, v []byte) error {
		d, err := layout.DecodeDescriptor(shard, v)
		if err != nil || bytes.Compare(d.Start, lostKeys.hi) >= 0 || bytes.Compare(lostKeys.lo, d.End) >= 0 {
			return err
		}
		if voters := ConfStateOf(d).Voters; len(voters) == 1 {
			alone = shard
		}
		marked = append(marked, shard)
		return nil
	})
	if err != nil {
		return 0, err
	}
	if alone != 0 {
		s.e.events.Log(slog.LevelWarn, "a damaged file stays: the only voter of a shard needs what can be read of it",
			slog.String("file", name), slog.String("shard", alone.String()))
		return 0, nil
	}
	w, err := newRewrite(s.e)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, w.close()) }()
	for _, shard := range marked {
		w.set(layout.StateKey(shard, layout.RaftTruncated), layout.DamageRecord(why))
		if err := w.cut(); err != nil { // each within its shard: see install.go
			return 0, err
		}
	}
	parts := []stretch{{lo: to, hi: hi}}
	if last != nil {
		parts = []stretch{{lo: lo, hi: from, last: last}, parts[0]}
	}
	for _, part := range parts {
		if bytes.Compare(part.lo, part.hi) >= 0 {
			continue
		}
		if err := copyRows(s.e.db, part, w.row); err != nil {
			return 0, err
		}
	}
	if err := w.cut(); err != nil {
		return 0, err
	}
	if err := s.e.ingester.ingest(w.files, pebble.KeyRange{Start: lo, End: hi}); err != nil {
		return 0, err
	}
	s.e.events.Log(slog.LevelWarn, "a damaged file was rewritten", slog.String("file", name),
		slog.String("lost_keys", fmt.Sprintf("[%x, %x)", from, to)), slog.Int("replicas", len(marked)))
	return len(marked), nil
}

// renew rewrites a table all of whose rows can be read, should another part of it be damaged: reads of single rows consult its
// filter, compactions read its old values, and both would go on failing.
func (s *salvager) renew(name string, lo, hi []byte) (err error) {
	why := s.checkFile(name)
	if !errors.Is(why, ErrCorrupt) {
		return why
	}
	w, err := newRewrite(s.e)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, w.close()) }()
	if err := errors.Join(copyRows(s.e.db, stretch{lo: lo, hi: hi}, w.row), w.cut()); err != nil {
		return err
	}
	if err := s.e.ingester.ingest(w.files, pebble.KeyRange{Start: lo, End: hi}); err != nil {
		return err
	}
	s.e.events.Log(slog.LevelWarn, "a damaged file was rewritten; no row is lost", slog.String("file", name),
		slog.String("reason", why.Error()))
	return nil
}

// checkFile compares all blocks of a table or a file of values with their checksums, also those that hold no live row. A file
// that has been compacted away meanwhile passes.
func (s *salvager) checkFile(name string) error {
	err, known := s.checked[name]
	if known {
		return err
	}
	err = checkStored(context.Background(), s.e.fs, s.e.path(name), nil)
	if err = storefs.IgnoreMissing(err); err != nil {
		err = fmt.Errorf("file %s: %w", name, err)
	}
	s.checked[name] = err
	return err
}

// checkLocal is checkFile for all tables of the local space.
func (s *salvager) checkLocal() error {
	tables, release, err := pinTables(s.e.db)
	if err != nil {
		return err
	}
	defer release()
	for i := range tables {
		if t := &tables[i]; t.Smallest.UserKey[0] < layout.DataStart {
			if err := s.checkFile(fmt.Sprintf("%s.sst", t.BackingSSTNum)); err != nil {
				return err
			}
		}
	}
	return nil
}

// keysWithin narrows [lo, hi) to its first and last key, where those can be read. If only values are damaged, the shard of the
// readable row beside them has lost nothing.
func keysWithin(db *pebble.DB, lo, hi []byte) keyRangeOf {
	r := keyRangeOf{lo, hi}
	if bytes.Compare(lo, hi) >= 0 {
		return r
	}
	it, err := db.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err != nil {
		return r
	}
	defer func() { _ = it.Close() }() // after an error the range stays wide
	if it.First() {
		r.lo = bytes.Clone(it.Key())
	}
	if it.Last() {
		r.hi = keyAfter(it.Key())
	}
	return r
}

// readableFrom returns the lowest key from which on all rows up to hi can be read, going down; hi if the last one cannot.
func readableFrom(db *pebble.DB, lo, hi []byte) (from []byte) {
	from = hi
	it, err := db.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err != nil {
		return from
	}
	defer func() { _ = it.Close() }() // it repeats what ended the walk
	for ok := it.Last(); ok; ok = it.Prev() {
		if _, err := it.ValueAndErr(); err != nil {
			return from
		}
		from = bytes.Clone(it.Key())
	}
	return from
}
