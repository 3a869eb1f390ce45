package reclaim

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"log/slog"
	"slices"
	"sort"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/splitkeys"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

// This file chooses the edges of the stripes, keeps them across restarts, and decides when new files end at them.
//
// Cutting multiplies the number of blob files. Repacks merge them again, so a store that is being overwritten is cut at any size. A
// store that only grows would keep all those files, so it is cut only while they can stay open.
//
// The STRIPES file is only a hint, because any edges are correct. A store without it chooses new edges.
// The file has a version byte, a byte that is 1 if the store is being overwritten, each key after its length, and a checksum.

// planCuts keeps the stripes even, and decides whether new files end at their edges.
func (r *Reclaimer) planCuts(ctx context.Context, u usage, files int64) {
	s := &r.repacker
	if u.live < float64(stripedFrom*r.MemTableBytes) {
		s.cuts.Store(nil)
		return
	}
	written := float64(u.flushed-s.checked.flushed) * u.expansion
	if written >= s.checked.live/stripes {
		before := s.encode()
		if s.checked.live > 0 {
			grown := u.live - s.checked.live
			s.overwritten = written-grown > repackFrom*grown
		}
		s.edges = s.edges.adjusted(ctx, r.DB)
		s.checked = u
		if !s.saved || !bytes.Equal(before, s.encode()) {
			r.saveStripes()
		}
	}
	r.setCuts(files, s.overwritten || u.garbage >= repackFrom*u.scale)
}

func (r *Reclaimer) setCuts(files int64, repacksAreComing bool) {
	if repacksAreComing || files < r.MostBlobFiles() {
		r.repacker.cuts.Store(new(r.repacker.edges.withKeyspaceTables()))
	} else {
		r.repacker.cuts.Store(nil)
	}
}

// LoadStripes restores the edges of the last process run, in a store with so many blob files. It must be called before Run.
func (r *Reclaimer) LoadStripes(files int) {
	b, err := storefs.ReadFile(r.Unguarded, r.Dir.File(layout.StripesName))
	if err == nil {
		err = r.repacker.decode(b)
	}
	if storefs.IgnoreMissing(err) != nil {
		r.lines.Log(r.Events, slog.LevelWarn, "cannot read the STRIPES file; the store will write a new one", err)
	}
	r.repacker.saved = err == nil
	r.setCuts(int64(files), r.repacker.overwritten)
}

// saveStripes replaces the file. After a failure, the next check of the edges tries again.
func (r *Reclaimer) saveStripes() {
	if r.State.Stopped() {
		return
	}
	path := r.Dir.File(layout.StripesName)
	err := storefs.WriteFile(r.Unguarded, path+".tmp", r.repacker.encode())
	if err == nil {
		err = r.Unguarded.Rename(path+".tmp", path) // the next flush syncs the directory
	}
	if err != nil {
		r.lines.Log(r.Events, slog.LevelWarn, "cannot write the STRIPES file; the store will try again", err)
	}
	r.repacker.saved = err == nil
}

func (s *repacker) encode() []byte {
	b := []byte{layout.V1, 0}
	if s.overwritten {
		b[1] = 1
	}
	for _, key := range s.edges {
		b = binary.AppendUvarint(b, uint64(len(key)))
		b = append(b, key...)
	}
	return binary.BigEndian.AppendUint32(b, layout.Checksum(b))
}

var errBadStripes = errors.New("the file is damaged, or has a newer format")

// decode changes nothing if it fails.
func (s *repacker) decode(b []byte) error {
	const header = 2
	end := len(b) - layout.CRCLen
	if end < header || b[0] != layout.V1 || binary.BigEndian.Uint32(b[end:]) != layout.Checksum(b[:end]) {
		return errBadStripes
	}
	var keys edges
	for rest := b[header:end]; len(rest) > 0; {
		size, n := binary.Uvarint(rest)
		if n <= 0 || size > uint64(len(rest)-n) {
			return errBadStripes
		}
		keys = append(keys, slices.Clip(rest[n:][:size]))
		rest = rest[n:][size:]
	}
	s.edges, s.overwritten = keys, b[1] == 1
	return nil
}

// CutAtStripes makes flushes and compactions end their files at the edges of the stripes, and of a repack's step.
func (r *Reclaimer) CutAtStripes(po *pebble.Options) {
	usual := po.Experimental.SpanPolicyFunc
	po.Experimental.SpanPolicyFunc = func(start []byte) (pebble.SpanPolicy, []byte, error) {
		policy, end, err := usual(start)
		for _, cuts := range []*edges{r.repacker.cuts.Load(), r.repacker.step.Load()} {
			if cuts == nil {
				continue
			}
			later := (*cuts)[cuts.stripeOf(start):]
			if len(later) > 0 && (end == nil || bytes.Compare(later[0], end) < 0) {
				end = later[0]
			}
		}
		return policy, end, err
	}
}

// edges are the first keys of all stripes but the first, in ascending order. They are never changed in place.
type edges [][]byte

func (e edges) stripeOf(key []byte) int {
	return sort.Search(len(e), func(i int) bool { return bytes.Compare(key, e[i]) < 0 })
}

// withKeyspaceTables adds the keys between the tables of each keyspace that is large enough to have an edge. Every write touches all of
// its tables, so a file that spanned two of them would make compactions rewrite the older rows in between. In the load of
// `peers keyspaces --only million`, these keys cut the share of compactions in the CPU time from 18 to 7 %.
func (e edges) withKeyspaceTables() edges {
	all := slices.Clone(e)
	for _, key := range e {
		all = append(all, keyspaceTableStarts(key)...)
	}
	slices.SortFunc(all, bytes.Compare)
	return slices.CompactFunc(all, bytes.Equal)
}

// keyspaceTableStarts returns where the current rows, the versions, the changes and the log of a row's keyspace begin, if it has one.
func keyspaceTableStarts(key []byte) (starts edges) {
	prefix := base.KeyspaceOf(key)
	id, _, isRow := bytes.Cut(key[len(prefix):], []byte("/"))
	if prefix == nil || !isRow {
		return nil
	}
	for _, table := range []byte("cvxy") {
		starts = append(starts, slices.Concat(prefix, id, []byte{'/', table}))
	}
	return starts
}

func (e edges) keysOf(i int) lsm.Range {
	keys := allData()
	if i > 0 {
		keys.Lo = e[i-1]
	}
	if i < len(e) {
		keys.Hi = e[i]
	}
	return keys
}

// adjusted divides the stripes that have become too large, and joins neighbours that have become small. The other edges stay,
// because all older files cross a new edge.
func (e edges) adjusted(ctx context.Context, db *pebble.DB) (next edges) {
	sizes, total := make([]uint64, len(e)+1), uint64(0)
	for i := range sizes {
		keys := e.keysOf(i)
		sizes[i] = lsm.ApproxBytes(db, keys.Lo, keys.Hi)
		total += sizes[i]
	}
	share := max(total/stripes, 1)
	var last uint64 // the size of the last stripe so far
	for i, size := range sizes {
		keys := e.keysOf(i)
		if i > 0 && last+size > share {
			next, last = append(next, keys.Lo), 0
		}
		last += size
		if size <= 2*share {
			continue
		}
		if i == len(e) {
			keys.Hi = base.UserEnd() // Find takes one data family, and the system's rows are few
		}
		d, err := splitkeys.Find(ctx, db, keys.Lo, keys.Hi, splitkeys.SplitOptions{Parts: int(size / share)})
		if err == nil { // otherwise the stripe stays whole until the next check
			next = append(next, d.Keys...)
		}
	}
	return next
}
