package engine

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// Salvage. The tables of the local space hold the raft logs and states of many replicas. A damaged one concerns those whose
// records were in the damaged blocks, and no others; but Pebble can neither compact it nor cut a part out of it, and every
// reader of keys around the damage meets it again. So the store is rewritten without it before any replica runs: Look: what
// cannot be read, and whose it is. Copy: everything else, into new tables. A replica that may have lost a record gets a mark
// in the place of its raft state instead, since what it has promised is not known any more: it stays stopped, over restarts,
// until it is removed and made anew. Swap: one ingest takes the tables in and the old ones out. A crash before that leaves
// the store as it was. The data of the shards is not touched.

// salvageTable is about how large the tables are that salvage builds, in bytes.
const salvageTable = 4 << 20

// unread is a part of the local space that cannot be read: behind the key after, up to the key to.
type unread struct {
	span      byte
	after, to []byte // after nil: from the start of the span on
	err       error
}

// Salvage rewrites the local space without its damaged tables, and marks the replicas that have lost records: LoadReplicas
// returns them with Damage. It fails if the ident or the marks are among what cannot be read. Nobody else may write meanwhile:
// it is for the start, when LoadReplicas or OpenLog has failed with ErrCorrupt. With nothing unreadable it does nothing.
func (e *Engine) Salvage() (lost int, err error) {
	defer e.identity.Pause()()
	e.damage.salvage.Lock()
	defer e.damage.salvage.Unlock()
	s := &salvager{e: e, checked: make(map[string]error)}
	if err = e.checkpoints.SpillAll(); err == nil { // or the copy of the local space would lack them
		lost, err = s.local()
	}
	if err == nil {
		var more int
		more, err = s.data(e.damage.known())
		lost += more
	}
	if err == nil {
		err = e.damage.settle()
	}
	if err != nil {
		return 0, storeerr.Classify(e.opts.Dir, fmt.Errorf("rewrite what is damaged: %w", err))
	}
	return lost, nil
}

// salvager is one call of Salvage.
type salvager struct {
	e       *Engine
	shards  []base.ShardID        // that have a mark, ascending
	live    map[base.ShardID]bool // those whose mark is of a replica
	checked map[string]error      // results of checkFile
}

// local salvages the local space.
func (s *salvager) local() (lost int, err error) {
	s.live = make(map[base.ShardID]bool)
	err = replicas.ScanSpan(s.e.db, layout.SpanMark, func(shard base.ShardID, v []byte) error {
		m, err := layout.DecodeMark(v)
		s.shards = append(s.shards, shard)
		s.live[shard] = m.ReplicaID != 0
		return err
	})
	if err != nil {
		return 0, fmt.Errorf("which replicas are here is not known: %w", err)
	}
	var gaps []unread
	for _, span := range [...]byte{layout.SpanApplied, layout.SpanSession, layout.SpanDesc, layout.SpanExpiry, layout.SpanMark, layout.SpanRaft, layout.SpanStore} {
		gaps = append(gaps, s.findUnread(span)...)
	}
	if len(gaps) == 0 {
		// A damaged filter fails reads of single records only. The tables that are written have filters of their own.
		why := s.checkLocal()
		if !errors.Is(why, ErrCorrupt) {
			return 0, why
		}
		s.e.events.Log(slog.LevelWarn, "a damaged file is rewritten; no record is lost", slog.String("reason", why.Error()))
		return 0, s.rewriteLocal(nil, nil)
	}
	damaged := make(map[base.ShardID]string)
	for i := range gaps {
		g := &gaps[i]
		if g.span == layout.SpanStore || g.span == layout.SpanMark {
			return 0, fmt.Errorf("the records of the store itself: %w", g.err)
		}
		if g.span == layout.SpanExpiry {
			continue // RepairExpiries makes it anew
		}
		first, end := g.shards()
		for _, shard := range s.shards {
			if s.live[shard] && shard >= first && uint64(shard) < end && damaged[shard] == "" {
				damaged[shard] = g.err.Error()
			}
		}
	}
	if err := s.rewriteLocal(gaps, damaged); err != nil {
		return 0, err
	}
	for shard, why := range damaged {
		s.e.events.Log(slog.LevelError, "a replica has lost records; it stays stopped until it is replaced",
			slog.String("shard", shard.String()), slog.String("reason", why))
	}
	s.e.metrics.salvaged.Add(float64(len(damaged)))
	return len(damaged), nil
}

// shards returns whose records are in the gap: from first to below end.
func (g *unread) shards() (first base.ShardID, end uint64) {
	if len(g.after) >= layout.ShardKeyLen {
		first = base.ShardID(layout.U64At(g.after, 2)) // it may have had more
	}
	if len(g.to) < layout.ShardKeyLen {
		return first, math.MaxUint64
	}
	return first, layout.U64At(g.to, 2)
}

// findUnread reads a span to its end, values included, and returns the parts that cannot be read. They end at the first
// record of a shard that can: where a block is damaged, a seek fails for all keys that it may have held.
func (s *salvager) findUnread(span byte) (gaps []unread) {
	lo, hi := layout.SpanBounds(span)
	from := lo
	for from != nil {
		last, err := readTo(s.e.db, from, hi)
		if err == nil {
			return gaps
		}
		g := unread{span: span, after: last, to: hi, err: err}
		if last == nil && !bytes.Equal(from, lo) {
			g.after = from // the seek went well, what follows does not
		}
		from = nil
		if span != layout.SpanStore && span != layout.SpanMark && span != layout.SpanExpiry {
			first, _ := g.shards()
			at, _ := slices.BinarySearch(s.shards, first+1)
			rest := s.shards[at:]
			// Each try reads the damaged block again, which Pebble makes expensive: few of them.
			n := firstWhole(len(rest), func(i int) bool {
				key, _ := layout.ShardSpan(span, rest[i])
				return canSeek(s.e.db, key, hi)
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

// firstWhole returns an index below n for which ok holds though it does not for the one before; n if there is none. It goes from
// the start in growing steps before it halves: what is whole between this damage and the next must not be taken for damaged.
func firstWhole(n int, ok func(int) bool) int {
	lo, hi := 0, n
	for step := 0; lo+step < n; step = 2*step + 1 {
		if ok(lo + step) {
			hi = lo + step
			break
		}
		lo += step + 1
	}
	for lo < hi {
		if mid := (lo + hi) / 2; ok(mid) {
			hi = mid
		} else {
			lo = mid + 1
		}
	}
	return lo
}

// readTo reads all rows of [lo, hi), and returns the key of the last one that could be read, nil if none could.
func readTo(db *pebble.DB, lo, hi []byte) (last []byte, err error) {
	it, err := db.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err != nil {
		return nil, storeerr.FromPebble(err)
	}
	defer func() { err = errors.Join(err, storeerr.FromPebble(it.Close())) }()
	for ok := it.First(); ok; ok = it.Next() {
		if _, err := it.ValueAndErr(); err != nil {
			return last, storeerr.FromPebble(err)
		}
		last = append(last[:0], it.Key()...)
	}
	return last, storeerr.FromPebble(it.Error())
}

func canSeek(db *pebble.DB, key, hi []byte) bool {
	it, err := db.NewIter(&pebble.IterOptions{LowerBound: key, UpperBound: hi})
	if err != nil {
		return false
	}
	ok := it.First() || it.Error() == nil
	return errors.Join(it.Close()) == nil && ok
}

// rewriteLocal copies the local space but for the gaps and the raft records of damaged replicas, and swaps it.
func (s *salvager) rewriteLocal(gaps []unread, damaged map[base.ShardID]string) (err error) {
	w, err := newRewrite(s.e)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, w.close()) }()
	marks := make([]base.ShardID, 0, len(damaged))
	for shard := range damaged {
		marks = append(marks, shard)
	}
	slices.Sort(marks)
	// markTo writes the marks of the damaged replicas that come before a key.
	markTo := func(key []byte) {
		for len(marks) > 0 && bytes.Compare(layout.StateKey(marks[0], layout.RaftTruncated), key) < 0 {
			w.set(layout.StateKey(marks[0], layout.RaftTruncated), layout.DamageRecord(damaged[marks[0]]))
			marks = marks[1:]
		}
	}
	incomplete := s.e.version.marked >= clusterversion.V2 && slices.ContainsFunc(gaps, func(g unread) bool { return g.span == layout.SpanExpiry })
	row := func(k, v []byte) error {
		if incomplete && k[1] >= layout.SpanExpiry {
			if incomplete = false; !bytes.Equal(k, layout.ExpiryIncompleteKey()) {
				w.set(layout.ExpiryIncompleteKey(), nil)
			}
		}
		if k[1] >= layout.SpanRaft {
			markTo(k)
		}
		if len(k) >= layout.StateKeyLen && k[1] == layout.SpanRaft && damaged[base.ShardID(layout.U64At(k, 2))] != "" {
			return nil
		}
		return w.row(k, v)
	}
	end := []byte{layout.DataStart}
	for _, part := range readable(gaps) {
		if err := copyRows(s.e.db, part, row); err != nil {
			return err
		}
	}
	markTo(end)
	if err := w.cut(); err != nil {
		return err
	}
	return s.e.ingester.ingest(w.files, pebble.KeyRange{Start: []byte{layout.SpaceLocal}, End: end})
}

// rewrite collects rows in tables that are about to be ingested.
type rewrite struct {
	s     *Staging
	t     *tableBuilder // nil: nothing is in it
	size  int           // bytes of keys and values in t, whose buffer belongs to Pebble's goroutine until it is finished
	files []string
}

func newRewrite(e *Engine) (*rewrite, error) {
	fs := e.fs
	s := &Staging{e: e, fs: fs, dir: fs.PathJoin(e.opts.Dir, stagingDir, "salvage")}
	return &rewrite{s: s}, errors.Join(fs.RemoveAll(s.dir), fs.MkdirAll(s.dir, 0o755))
}

func (w *rewrite) set(k, v []byte) {
	if w.t == nil {
		w.t = w.s.newTable(salvageTable)
	}
	w.t.set(k, v)
	w.size += len(k) + len(v)
}

func (w *rewrite) row(k, v []byte) error {
	w.set(k, v)
	if w.size >= salvageTable {
		return w.cut()
	}
	return nil
}

// cut writes the table at hand.
func (w *rewrite) cut() error {
	if w.t == nil {
		return nil
	}
	b, err := w.t.finish()
	w.t, w.size = nil, 0
	if err != nil {
		return err
	}
	path, err := w.s.write(fmt.Sprintf("%06d.sst", len(w.files)), b)
	w.files = append(w.files, path)
	return err
}

// close removes what the ingest has linked, or what came to nothing.
func (w *rewrite) close() (err error) {
	if w.t != nil {
		_, err = w.t.finish()
	}
	return errors.Join(err, w.s.fs.RemoveAll(w.s.dir))
}

// stretch is a part of the local space that can be read, up to the key last, or to hi if that is nil.
type stretch struct{ lo, hi, last []byte }

// readable returns what lies between the gaps, which are in order.
func readable(gaps []unread) (parts []stretch) {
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

// copyRows calls f for the rows of a part that could be read before.
func copyRows(db *pebble.DB, p stretch, f func(k, v []byte) error) (err error) {
	it, err := db.NewIter(&pebble.IterOptions{LowerBound: p.lo, UpperBound: p.hi})
	if err != nil {
		return storeerr.FromPebble(err)
	}
	defer func() {
		if cerr := it.Close(); p.last == nil {
			err = errors.Join(err, storeerr.FromPebble(cerr))
		}
	}()
	for ok := it.First(); ok; ok = it.Next() {
		v, err := it.ValueAndErr()
		if err != nil {
			return storeerr.FromPebble(err)
		}
		if err := f(it.Key(), v); err != nil {
			return err
		}
		if p.last != nil && bytes.Equal(it.Key(), p.last) {
			return nil // the next step would meet the damage
		}
	}
	return storeerr.FromPebble(it.Error())
}
