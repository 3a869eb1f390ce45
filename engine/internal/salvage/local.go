package salvage

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"slices"
	"sort"

	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// gap is a part of one span of the local space that cannot be read. It lies between the keys after and to.
type gap struct {
	span      byte
	after, to []byte // after is nil if the gap begins at the start of the span
	err       error
}

// local salvages the local space, and returns how many replicas have lost records.
func (s *salvager) local() (lost int, err error) {
	err = replicas.ScanSpan(s.DB, layout.SpanMark, func(shard base.ShardID, v []byte) error {
		m, err := layout.DecodeMark(v)
		s.shards = append(s.shards, shard)
		s.live[shard] = m.ReplicaID != 0
		return err
	})
	if err != nil {
		return 0, fmt.Errorf("cannot read the list of this store's replicas: %w", err)
	}
	var gaps []gap
	for _, span := range [...]byte{layout.SpanApplied, layout.SpanSession, layout.SpanDesc, layout.SpanExpiry, layout.SpanMark, layout.SpanRaft, layout.SpanStore} {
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
		if g.span == layout.SpanStore || g.span == layout.SpanMark {
			return 0, fmt.Errorf("cannot read the store's own records: %w", g.err)
		}
		if g.span == layout.SpanExpiry {
			continue // RepairExpiries rebuilds the index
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
		s.Events.Log(slog.LevelError, "a replica has lost records; it stays stopped until it is replaced",
			slog.String("shard", shard.String()), slog.String("reason", why))
	}
	s.Lost.Add(float64(len(damaged)))
	return len(damaged), nil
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
		if span != layout.SpanStore && span != layout.SpanMark && span != layout.SpanExpiry {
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
	inv, release, err := lsm.Pin(s.DB)
	if err != nil {
		return err
	}
	defer release()
	for i := range inv.Tables {
		if t := &inv.Tables[i]; t.Lo[0] < layout.DataStart {
			if err := s.checkFile(t.File); err != nil {
				return err
			}
		}
	}
	return nil
}

// rewriteLocal replaces the local space by a copy without the gaps and without the Raft records of the damaged replicas.
func (s *salvager) rewriteLocal(gaps []gap, damaged map[base.ShardID]string) error {
	var added []layout.KV // ascending
	if s.HasExpiries && slices.ContainsFunc(gaps, func(g gap) bool { return g.span == layout.SpanExpiry }) {
		added = append(added, layout.KV{Key: layout.ExpiryIncompleteKey()})
	}
	for _, shard := range slices.Sorted(maps.Keys(damaged)) {
		added = append(added, layout.KV{Key: layout.StateKey(shard, layout.RaftTruncated), Value: layout.DamageRecord(damaged[shard])})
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
				if err != nil || replaced || len(k) >= layout.StateKeyLen && k[1] == layout.SpanRaft && damaged[base.ShardID(layout.U64At(k, 2))] != "" {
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
