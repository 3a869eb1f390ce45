// Package salvage rewrites the damaged tables of a store at its start, before any replica runs. Pebble can neither compact a
// damaged table nor cut a range out of it, and every reader of the keys around the damage meets it again.
//
//	Find  The salvage finds the keys that cannot be read, and the replicas that own them.
//	Copy  It copies everything else into new tables. If a replica may have lost a record or a row, a damage record replaces its
//	      TruncatedState. Such a replica stays stopped, across restarts, until it is removed and created again.
//	Swap  One ingestion adds the new tables and removes the old ones. A crash before that leaves the store as it was.
//
// The local space, which holds the Raft logs and states of many replicas, is rewritten as a whole. Data is rewritten only
// where a table is known to be damaged. The salvage never invents or guesses a record.
package salvage

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"slices"
	"sort"

	"github.com/cockroachdb/pebble/v2"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

// Config has the dependencies of a salvage.
type Config struct {
	DB     *pebble.DB
	Dir    storefs.Dir
	Events *eventlog.Log
	Ingest func(files []string, span pebble.KeyRange) error
	Known  func() []string    // the names of the files that are known to be damaged
	Lost   prometheus.Counter // replicas that have lost records of the local space

	Tables ingest.TableOptions // of the new tables
}

// salvager is the state of one call of Run.
type salvager struct {
	Config
	shards  []base.ShardID        // the shards that have an IDRecord, ascending
	live    map[base.ShardID]bool // whether the id record names a replica
	checked map[string]error      // results of checkFile
}

// Run rewrites everything that is damaged, and returns how many replicas have lost records or rows. Nothing else may write
// meanwhile, and all Raft entries must be in Pebble.
func Run(cfg Config) (lost int, err error) {
	s := &salvager{Config: cfg, live: make(map[base.ShardID]bool), checked: make(map[string]error)}
	if lost, err = s.local(); err != nil {
		return 0, err
	}
	more, err := s.data(s.Known())
	return lost + more, err
}

// replace replaces the keys in [lo, hi) by the rows that fill writes.
func (s *salvager) replace(lo, hi []byte, fill func(w *ingest.Writer) error) error {
	dir := storefs.Dir{FS: s.Dir.FS, Path: s.Dir.PathJoin(s.Dir.Path, ingest.StagingDir, "salvage")}
	if err := errors.Join(dir.RemoveAll(dir.Path), dir.MkdirAll(dir.Path, 0o755)); err != nil {
		return err
	}
	w := &ingest.Writer{Dir: dir, Options: s.Tables}
	err := errors.Join(fill(w), w.EndTable())
	if err == nil {
		err = s.Ingest(w.Files, pebble.KeyRange{Start: lo, End: hi})
	}
	return errors.Join(err, dir.RemoveAll(dir.Path))
}

// checkFile verifies all blocks of a table or a blob file. A file that a compaction has deleted meanwhile counts as intact.
func (s *salvager) checkFile(name string) error {
	err, known := s.checked[name]
	if known {
		return err
	}
	err = sst.CheckFile(context.Background(), s.Dir.FS, s.Dir.File(name), nil)
	if err = storefs.IgnoreMissing(err); err != nil {
		err = fmt.Errorf("file %s: %w", name, err)
	}
	s.checked[name] = err
	return err
}

// stretch is a readable range of keys. If last is not nil, the range ends with that key, and damage follows it.
type stretch struct{ lo, hi, last []byte }

// copyRows calls f for each row of a stretch.
func copyRows(db *pebble.DB, p stretch, f func(k, v []byte) error) error {
	return lsm.Iterate(db, p.lo, p.hi, func(it *pebble.Iterator) error {
		for ok := it.First(); ok; ok = it.Next() {
			v, err := it.ValueAndErr()
			if err == nil {
				err = f(it.Key(), v)
			}
			if err != nil || p.last != nil && bytes.Equal(it.Key(), p.last) { // after last, Next would meet the damage
				return err
			}
		}
		return nil
	})
}

// readTo reads the rows of [lo, hi) up to the first error. It returns the key of the last row that it could read, or nil.
func readTo(db *pebble.DB, lo, hi []byte) (last []byte, err error) {
	err = copyRows(db, stretch{lo: lo, hi: hi}, func(k, _ []byte) error {
		last = append(last[:0], k...)
		return nil
	})
	return last, err
}

// gap is a part of one span of the local space that cannot be read. It lies between the keys after and to.
type gap struct {
	span      byte
	after, to []byte // after is nil if the gap begins at the start of the span
	err       error
}

// local salvages the local space, and returns how many replicas have lost records.
func (s *salvager) local() (lost int, err error) {
	err = replicas.ScanSpan(s.DB, layout.SpanIDRecord, func(shard base.ShardID, v []byte) error {
		m, err := layout.DecodeIDRecord(v)
		s.shards = append(s.shards, shard)
		s.live[shard] = m.ReplicaID != 0
		return err
	})
	if err != nil {
		return 0, fmt.Errorf("cannot read the list of this store's replicas: %w", err)
	}
	var gaps []gap
	for _, span := range [...]byte{
		layout.SpanApplied, layout.SpanSession, layout.SpanDesc, layout.SpanExpiry, layout.SpanRequest, layout.SpanIDRecord, layout.SpanRaft,
		layout.SpanStore,
	} {
		gaps = append(gaps, s.findGaps(span)...)
	}
	if len(gaps) == 0 {
		// A damaged bloom filter fails only point reads. The new tables get new filters.
		why := s.checkLocal()
		if !errors.Is(why, storeerr.ErrCorrupt) {
			return 0, why
		}
		s.Events.Log(slog.LevelWarn, "a damaged file is rewritten; no record is lost", slog.String("reason", why.Error()))
		return 0, s.rewriteLocal(nil, nil)
	}
	damaged := make(map[base.ShardID]string)
	for i := range gaps {
		g := &gaps[i]
		if g.span == layout.SpanStore || g.span == layout.SpanIDRecord {
			return 0, fmt.Errorf("cannot read the store's own records: %w", g.err)
		}
		if g.span == layout.SpanExpiry {
			continue // RepairExpiries rebuilds the index
		}
		for _, shard := range s.shards {
			if s.live[shard] && damaged[shard] == "" && s.mayHaveLost(shard, g) {
				damaged[shard] = g.err.Error()
			}
		}
	}
	if err := s.rewriteLocal(gaps, damaged); err != nil {
		return 0, err
	}
	for shard, why := range damaged {
		s.Events.Log(slog.LevelError, "a replica has lost records; it stays stopped until it is replaced",
			slog.String("shard", shard.String()), slog.String("reason", why))
	}
	s.Lost.Add(float64(len(damaged)))
	return len(damaged), nil
}

// mayHaveLost reports whether records of a replica may be in a gap.
func (s *salvager) mayHaveLost(shard base.ShardID, g *gap) bool {
	if g.span != layout.SpanRequest {
		first, end := g.shards()
		return shard >= first && uint64(shard) < end
	}
	// Request records are stored by key range. If the replica's range cannot be read, it is in a gap of its own.
	desc, _, _ := layout.GetRecord(s.DB, layout.ShardKey(layout.SpanDesc, shard))
	applied, _, _ := layout.GetRecord(s.DB, layout.ShardKey(layout.SpanApplied, shard))
	d, descErr := layout.DecodeDescriptor(shard, desc)
	st, appliedErr := layout.DecodeApplied(applied)
	if descErr != nil || appliedErr != nil {
		return false
	}
	for generation, span := range layout.RequestSpans(d.Start, d.End) {
		if _, meets := span.Within(g.after, g.to); meets && st.Atomic.Generations&(1<<generation) != 0 {
			return true
		}
	}
	return false
}

// shards returns the shards in [first, end) whose records may be in the gap.
func (g *gap) shards() (first base.ShardID, end uint64) {
	if len(g.after) >= layout.ShardKeyLen {
		first = base.ShardID(layout.U64At(g.after, 2)) // this shard may have had more records
	}
	if len(g.to) < layout.ShardKeyLen {
		return first, math.MaxUint64
	}
	return first, layout.U64At(g.to, 2)
}

// findGaps reads a whole span, including its values, and returns the parts that cannot be read. A gap ends at the first shard to
// which a seek succeeds, because a seek fails for all keys that a damaged block may have held.
func (s *salvager) findGaps(span byte) (gaps []gap) {
	lo, hi := layout.SpanBounds(span)
	from := lo
	for from != nil {
		last, err := readTo(s.DB, from, hi)
		if err == nil {
			return gaps
		}
		g := gap{span: span, after: last, to: hi, err: err}
		if last == nil && !bytes.Equal(from, lo) {
			g.after = from // the seek succeeded, but the first record cannot be read
		}
		from = nil
		if span == layout.SpanRequest {
			// As with data, the gap ends where a backward scan meets damage, if a forward scan from there succeeds.
			to := readableFrom(s.DB, lo, hi)
			if _, err := readTo(s.DB, to, hi); err == nil && bytes.Compare(g.after, to) < 0 {
				g.to = to
			}
		} else if span != layout.SpanStore && span != layout.SpanIDRecord && span != layout.SpanExpiry {
			first, _ := g.shards()
			at, _ := slices.BinarySearch(s.shards, first+1)
			rest := s.shards[at:]
			// Each failed seek reads the damaged block again, which is expensive in Pebble, so there must be few seeks.
			n := firstReadable(len(rest), func(i int) bool {
				key, _ := layout.ShardSpan(span, rest[i])
				_, err := lsm.FirstKey(s.DB, key, hi)
				return err == nil
			})
			if n < len(rest) {
				from, _ = layout.ShardSpan(span, rest[n])
				g.to = from
			}
		}
		gaps = append(gaps, g)
	}
	return gaps
}

// firstReadable returns an index below n for which ok is true and for whose predecessor it is false, or n if there is none. It
// takes growing steps from 0 before it bisects, so that it does not skip intact records between two damaged blocks.
func firstReadable(n int, ok func(int) bool) int {
	lo, hi := 0, n
	for step := 0; lo+step < n; step = 2*step + 1 {
		if ok(lo + step) {
			hi = lo + step
			break
		}
		lo += step + 1
	}
	return lo + sort.Search(hi-lo, func(i int) bool { return ok(lo + i) })
}

// checkLocal calls checkFile for all tables of the local space.
func (s *salvager) checkLocal() error {
	inv, release, err := lsm.PinWithin(s.DB, lsm.Range{Lo: []byte{layout.SpaceLocal}, Hi: []byte{layout.DataStart}})
	if err != nil {
		return err
	}
	defer release()
	for i := range inv.Tables {
		if err := s.checkFile(inv.Tables[i].File); err != nil {
			return err
		}
	}
	return nil
}

// rewriteLocal replaces the local space by a copy without the gaps and without the Raft records of the damaged replicas.
func (s *salvager) rewriteLocal(gaps []gap, damaged map[base.ShardID]string) error {
	var added []layout.KV // ascending
	if slices.ContainsFunc(gaps, func(g gap) bool { return g.span == layout.SpanExpiry }) {
		added = append(added, layout.KV{Key: layout.ExpiryIncompleteKey()})
	}
	for _, shard := range slices.Sorted(maps.Keys(damaged)) {
		key := layout.StateKey(shard, layout.RaftTruncated)
		added = append(added, layout.KV{Key: key, Value: layout.DamageRecord(damaged[shard])})
	}
	end := []byte{layout.DataStart}
	return s.replace([]byte{layout.SpaceLocal}, end, func(w *ingest.Writer) error {
		addBelow := func(key []byte) (err error) {
			for ; err == nil && len(added) > 0 && bytes.Compare(added[0].Key, key) < 0; added = added[1:] {
				err = w.Set(added[0].Key, added[0].Value)
			}
			return err
		}
		for _, part := range readable(gaps) {
			err := copyRows(s.DB, part, func(k, v []byte) error {
				err := addBelow(k)
				replaced := len(added) > 0 && bytes.Equal(added[0].Key, k)
				isRaft := len(k) >= layout.StateKeyLen && k[1] == layout.SpanRaft
				if err != nil || replaced || isRaft && damaged[base.ShardID(layout.U64At(k, 2))] != "" {
					return err
				}
				return w.Set(k, v)
			})
			if err != nil {
				return err
			}
		}
		return addBelow(end)
	})
}

// readable returns the parts of the local space between the gaps, which must be in ascending order.
func readable(gaps []gap) (parts []stretch) {
	from := []byte{layout.SpaceLocal}
	for i := range gaps {
		g := &gaps[i]
		lo, _ := layout.SpanBounds(g.span)
		if bytes.Compare(from, lo) < 0 {
			parts = append(parts, stretch{lo: from, hi: lo})
			from = lo
		}
		if g.after != nil && bytes.Compare(from, g.after) <= 0 {
			parts = append(parts, stretch{lo: from, hi: g.to, last: g.after})
		}
		from = g.to
	}
	return append(parts, stretch{lo: from, hi: []byte{layout.DataStart}})
}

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
	inv, release, err := lsm.PinWithin(s.DB, lsm.Range{Lo: []byte{layout.DataStart}, Hi: []byte{layout.DataEnd}})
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
		if err != nil || !lostKeys.Overlaps(lsm.Range{Lo: d.Start, Hi: d.End}) {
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
			key := layout.StateKey(shard, layout.RaftTruncated)
			if err := errors.Join(w.Set(key, layout.DamageRecord(why)), w.EndTable()); err != nil {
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
