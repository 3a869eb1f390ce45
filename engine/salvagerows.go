package engine

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
)

// SalvageRows reads the rows of a store that does not start. Survey: it makes a manifest in memory from what is left of the real
// one, and finds the damaged blocks of all tables (salvagetables.go). Replay: it puts the readable batches of the write-ahead log
// over those tables, in memory (salvagelog.go). Read: it walks over the keys. One damaged block fails Pebble's iterator over all
// tables, so the keys of such a block are read from a second database that lacks the damaged tables.

// Loss is a range of routing keys, [Lo, Hi), in which salvaged rows may be missing, may have an earlier value, or may have been deleted.
type Loss struct {
	Lo, Hi []byte
	Reason string
}

// SalvageRows passes the user rows that can be read in o.Dir to visit, in key order, and everything that it cannot vouch for to
// lost. It changes nothing in the directory, which no process may have open. Each value was written to its key at some time,
// and outside the losses the rows are exactly those that the store had applied. Memory use is the block cache plus up to twice
// the rows in the write-ahead log. Of the options only Dir, FS, Logger and CacheBytes count.
//
// It fails with the error of visit, or with an *OpenError if the directory is in use, holds no store, or has a newer format.
func SalvageRows(o Options, visit RowFunc, lost func(Loss)) error {
	if err := o.Validate(); err != nil {
		return err
	}
	o = o.withDefaults()
	o.ProbeInterval, o.OnCorrupt, o.damageHold = -1, nil, time.Nanosecond
	e := assemble(o)
	e.useFS(readOnlyFS{storefs.Raw(o.FS)})
	defer e.events.Close()
	s := &rowSalvage{e: e, visit: visit, lost: lost}
	err := s.run()
	if s.visitErr != nil {
		return s.visitErr
	}
	return storeerr.Classify(o.Dir, err)
}

// rowSalvage is one call of SalvageRows.
type rowSalvage struct {
	e        *Engine
	visit    RowFunc
	visitErr error
	lost     func(Loss)
	values   *Loss // consecutive rows whose values cannot be read, not yet reported
}

// lose reports the user keys in [lo, hi).
func (s *rowSalvage) lose(lo, hi []byte, format string, args ...any) {
	lo = slices.MaxFunc([][]byte{lo, base.UserStart()}, bytes.Compare)
	hi = slices.MinFunc([][]byte{hi, base.UserEnd()}, bytes.Compare)
	if bytes.Compare(lo, hi) < 0 {
		s.lost(Loss{bytes.Clone(lo), bytes.Clone(hi), storeerr.OneLine(fmt.Sprintf(format, args...))})
	}
}

// loseAny reports a loss whose keys are not known.
func (s *rowSalvage) loseAny(format string, args ...any) {
	s.lose(base.UserStart(), base.UserEnd(), format, args...)
}

func keyAfter(key []byte) []byte { return append(bytes.Clone(key), 0) }

func (s *rowSalvage) run() (err error) {
	c := &s.e.core
	names, err := c.fs.List(c.opts.Dir)
	if err != nil {
		return err
	}
	slices.Sort(names)
	if !slices.ContainsFunc(names, isStoreFile) {
		return errors.New("there is no store in it")
	}
	lock, err := precheck.LockDir(c.fs, c.opts.Dir)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, lock.Close()) }()
	_, _, _, err = precheck.ReadMarker(c.fs, c.opts.Dir) // a damaged one does not matter here
	if err = errors.Join(err, precheck.CheckPebbleFormat(c.fs, c.opts.Dir)); errors.Is(err, base.ErrNewer) {
		return err
	}
	seen, _ := wal.ReadWitness(s.e.walFiles()) // it only says what is lost
	log := newLogSalvage(s, names, &seen)
	tables := surveyTables(s, names, seen.Manifest)
	all, closer, err := tables.open(false)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, closer.Close()) }()
	if err := log.run(all, tables); err != nil {
		return err
	}
	if err := s.checkShards(all, log.own.LastEntries()); err != nil {
		s.loseAny("the records of the replicas cannot be read, so their latest writes may be missing: %v", err)
	}
	return s.copyAround(all, tables)
}

func isStoreFile(name string) bool {
	_, table := layout.TableNumber(name)
	_, segment := wal.SegmentNumber(name)
	return table || segment || name == layout.MarkerName
}

// checkShards reports the keys of which the store has no replica, and the replicas that hold writes outside their rows.
func (s *rowSalvage) checkShards(r pebble.Reader, lastEntry map[base.ShardID]uint64) error {
	var descs []*base.Descriptor
	err := replicas.ScanSpan(r, layout.SpanDesc, func(shard base.ShardID, v []byte) error {
		d, err := layout.DecodeDescriptor(shard, bytes.Clone(v))
		descs = append(descs, d)
		return err
	})
	if err != nil {
		return err
	}
	slices.SortFunc(descs, func(a, b *base.Descriptor) int { return bytes.Compare(a.Start, b.Start) })
	const noReplica = "no replica of these keys was found on this node"
	covered := base.UserStart()
	for _, d := range descs {
		s.lose(covered, d.Start, noReplica)
		covered = d.End
		if err := s.checkReplica(r, d, lastEntry[d.Shard]); err != nil {
			s.lose(d.Start, d.End, "the state of %s cannot be read, so its latest writes may be missing: %v", d.Shard, storeerr.FromPebble(err))
		}
	}
	s.lose(covered, base.UserEnd(), noReplica)
	return nil
}

// checkReplica is given the last raft entry in the write-ahead log, or 0 if that has none.
func (s *rowSalvage) checkReplica(r pebble.Reader, d *base.Descriptor, last uint64) error {
	v, closer, err := r.Get(layout.ShardKey(layout.SpanApplied, d.Shard))
	if err != nil {
		return err
	}
	applied, err := layout.DecodeApplied(v)
	if err = errors.Join(err, closer.Close()); err != nil {
		return err
	}
	it, err := r.NewIter(nil)
	if err != nil {
		return err
	}
	finds := func(lo, hi []byte) bool {
		it.SetBounds(lo, hi)
		found := it.First()
		err = errors.Join(err, it.Error())
		return found
	}
	if last > applied.Index || last == 0 && finds(layout.LogKey(d.Shard, applied.Index+1), layout.LogKey(d.Shard, applied.Index+2)) {
		s.lose(d.Start, d.End, "%s had not applied its latest Raft entries, so their writes are missing", d.Shard)
	}
	if applied.Atomic.Parts > 0 {
		s.lose(d.Start, d.End, "%s took part in batches over several shards that were not over, so their writes may be missing", d.Shard)
	}
	if finds(layout.StateKey(d.Shard, layout.RaftTruncated), keyAfter(layout.StateKey(d.Shard, layout.RaftTruncated))) {
		if why, damaged := layout.DamageOf(it.Value()); damaged {
			s.lose(d.Start, d.End, "an earlier start has given up the replica of %s: %s", d.Shard, why)
		}
	}
	return errors.Join(err, it.Close())
}

// copyAround reads the rows between the damaged blocks from all tables, and the rest from the tables that are whole.
func (s *rowSalvage) copyAround(all *pebble.Batch, tables *tableSurvey) (err error) {
	var whole *pebble.Batch
	end := base.UserEnd()
	from := base.UserStart()
	for _, gap := range append(tables.gaps(), Loss{Lo: end, Hi: end}) {
		stopped, readErr := s.copy(all, from, gap.Lo)
		if s.visitErr != nil {
			return s.visitErr
		}
		if from = gap.Hi; bytes.Compare(stopped, gap.Hi) >= 0 {
			continue
		}
		if gap.Reason == "" {
			gap.Reason = readErr.Error()
		}
		s.lose(stopped, gap.Hi, "%s", gap.Reason)
		if whole == nil {
			var closer io.Closer
			if whole, closer, err = tables.open(true); err != nil {
				return err
			}
			defer func() { err = errors.Join(err, closer.Close()) }()
			if err := whole.Apply(all, nil); err != nil {
				return err
			}
		}
		_, _ = s.copy(whole, stopped, gap.Hi) // these keys have been reported
	}
	return s.visitErr
}

// copy visits the rows in [lo, hi), and returns the first key that it has not dealt with.
func (s *rowSalvage) copy(r pebble.Reader, lo, hi []byte) (stopped []byte, err error) {
	if bytes.Compare(lo, hi) >= 0 || s.visitErr != nil {
		return lo, nil
	}
	it, err := r.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err != nil {
		return lo, err
	}
	defer s.reportValues()
	stopped = bytes.Clone(lo)
	for ok := it.First(); ok && s.visitErr == nil; ok = it.Next() {
		if bytes.Compare(it.Key(), stopped) < 0 {
			continue // tables that no manifest lists may both have the key without a sequence number
		}
		stopped = append(append(stopped[:0], it.Key()...), 0)
		s.row(it.Key(), it.LazyValue())
	}
	if err := errors.Join(it.Error(), it.Close()); err != nil {
		return stopped, storeerr.FromPebble(err)
	}
	return hi, nil
}

// row visits one row. The value is fetched here, because an error in the iterator's own fetch would end the walk.
func (s *rowSalvage) row(key []byte, lazy pebble.LazyValue) {
	stored, _, err := lazy.Value(nil)
	var h ValueHeader
	var value []byte
	if err == nil {
		h, value, err = layout.DecodeValue(stored)
	}
	if err == nil {
		s.reportValues()
		s.visitErr = s.visit(key, value, h.Expiry)
		return
	}
	if s.values == nil {
		s.values = &Loss{Lo: bytes.Clone(key), Reason: "the values cannot be read: " + err.Error()}
	}
	s.values.Hi = keyAfter(key)
}

func (s *rowSalvage) reportValues() {
	if l := s.values; l != nil {
		s.lose(l.Lo, l.Hi, "%s", l.Reason)
		s.values = nil
	}
}
