package salvage

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// Damaged tables of data. Installing a Raft snapshot cuts the old replica's data out of all tables. If a damaged table also has
// keys of a neighbouring shard, Pebble must read the table for that, and may fail. So each start rewrites the tables that an
// earlier process run has recorded as damaged. The only voter of a shard keeps its damaged table: the readable rows may be the
// last copy, and a read of the lost rows has to fail.

// data rewrites the damaged tables of data in the named files, and returns how many replicas have lost rows.
func (s *salvager) data(names []string) (lost int, err error) {
	for _, name := range names {
		inv, err := lsm.Take(s.DB)
		if err != nil {
			return lost, err
		}
		for _, r := range inv.RangesOf(name) {
			if r.Lo[0] < layout.DataStart {
				continue // a table of the local space holds no data
			}
			if r, err = s.widen(r); err != nil {
				return lost, fmt.Errorf("damaged file %s: %w", name, err)
			}
			n, err := s.dataRange(name, r.Lo, r.Hi)
			if errors.Is(err, storeerr.ErrCorrupt) { // the replicas that are not affected can still run
				s.Events.Log(slog.LevelWarn, "a damaged file stays because it cannot be rewritten", slog.String("file", name),
					slog.String("error", err.Error()))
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

// widen extends a range until no damaged table crosses one of its ends. Pebble cannot cut a damaged table, so damaged tables
// that overlap must be replaced together.
func (s *salvager) widen(r lsm.Range) (lsm.Range, error) {
	inv, release, err := lsm.Pin(s.DB)
	if err != nil {
		return r, err
	}
	defer release()
	for grown := true; grown; {
		grown = false
		for i := range inv.Tables {
			t := &inv.Tables[i]
			if t.Lo[0] < layout.DataStart || !t.Straddles(r) {
				continue
			}
			if err := s.checkFile(t.File); errors.Is(err, storeerr.ErrCorrupt) {
				r, grown = r.Hull(t.Range), true
			} else if err != nil {
				return r, err
			}
		}
	}
	return r, nil
}

// dataRange rewrites the data in [lo, hi), which covers whole damaged tables, and returns how many replicas have lost rows.
func (s *salvager) dataRange(name string, lo, hi []byte) (lost int, err error) {
	last, err := readTo(s.DB, lo, hi)
	if err == nil {
		return 0, s.rewriteIfDamaged(name, lo, hi)
	}
	why := err.Error()
	to := readableFrom(s.DB, lo, hi)
	from := lo
	if last != nil {
		from = lsm.KeyAfter(last)
	}
	if bytes.Compare(to, from) < 0 {
		to = from
	}
	if bytes.Compare(to, hi) < 0 {
		// Pebble skips deleted ranges by different seeks in each direction, so a forward scan may meet another damaged block.
		if _, err := readTo(s.DB, to, hi); err != nil {
			to = hi
		}
	}
	lostKeys := keysWithin(s.DB, from, to)
	var marked []base.ShardID
	soleVoter := base.ShardID(0)
	err = replicas.ScanSpan(s.DB, layout.SpanDesc, func(shard base.ShardID, v []byte) error {
		d, err := layout.DecodeDescriptor(shard, v)
		if err != nil || bytes.Compare(d.Start, lostKeys.Hi) >= 0 || bytes.Compare(lostKeys.Lo, d.End) >= 0 {
			return err
		}
		if voters := layout.ConfStateOf(d).Voters; len(voters) == 1 {
			soleVoter = shard
		}
		marked = append(marked, shard)
		return nil
	})
	if err != nil {
		return 0, err
	}
	if soleVoter != 0 {
		s.Events.Log(slog.LevelWarn, "a damaged file stays because the only voter of a shard needs its readable rows",
			slog.String("file", name), slog.String("shard", soleVoter.String()))
		return 0, nil
	}
	err = s.replace(lo, hi, func(w *ingest.Writer) error {
		for _, shard := range marked { // a table for each shard, so that no table overlaps the records of other shards
			if err := errors.Join(w.Set(layout.StateKey(shard, layout.RaftTruncated), layout.DamageRecord(why)), w.EndTable()); err != nil {
				return err
			}
		}
		if last != nil {
			if err := copyRows(s.DB, stretch{lo: lo, hi: from, last: last}, w.Set); err != nil {
				return err
			}
		}
		if bytes.Compare(to, hi) >= 0 {
			return nil
		}
		return copyRows(s.DB, stretch{lo: to, hi: hi}, w.Set)
	})
	if err != nil {
		return 0, err
	}
	s.Events.Log(slog.LevelWarn, "a damaged file was rewritten", slog.String("file", name),
		slog.String("lost_keys", fmt.Sprintf("[%x, %x)", from, to)), slog.Int("replicas", len(marked)))
	return len(marked), nil
}

// rewriteIfDamaged rewrites a range whose rows can all be read, if another part of the named file is damaged. Point reads consult
// the bloom filter and compactions read old values, so both would keep failing.
func (s *salvager) rewriteIfDamaged(name string, lo, hi []byte) error {
	why := s.checkFile(name)
	if !errors.Is(why, storeerr.ErrCorrupt) {
		return why
	}
	err := s.replace(lo, hi, func(w *ingest.Writer) error { return copyRows(s.DB, stretch{lo: lo, hi: hi}, w.Set) })
	if err == nil {
		s.Events.Log(slog.LevelWarn, "a damaged file was rewritten; no row is lost", slog.String("file", name),
			slog.String("reason", why.Error()))
	}
	return err
}

// keysWithin narrows [lo, hi) to its first and last key, if these can be read. When only values are damaged, this keeps the shard
// of the next readable row from being counted as damaged.
func keysWithin(db *pebble.DB, lo, hi []byte) lsm.Range {
	r := lsm.Range{Lo: lo, Hi: hi}
	if bytes.Compare(lo, hi) >= 0 {
		return r
	}
	_ = lsm.Iterate(db, lo, hi, func(it *pebble.Iterator) error { // after an error the range stays wide
		if it.First() {
			r.Lo = bytes.Clone(it.Key())
		}
		if it.Last() {
			r.Hi = lsm.KeyAfter(it.Key())
		}
		return nil
	})
	return r
}

// readableFrom reads [lo, hi) backwards up to the first error. It returns the key of the last row that it could read, or hi.
func readableFrom(db *pebble.DB, lo, hi []byte) []byte {
	from := hi
	_ = lsm.Iterate(db, lo, hi, func(it *pebble.Iterator) error {
		for ok := it.Last(); ok; ok = it.Prev() {
			if _, err := it.ValueAndErr(); err != nil {
				return err
			}
			from = bytes.Clone(it.Key())
		}
		return nil
	})
	return from
}
