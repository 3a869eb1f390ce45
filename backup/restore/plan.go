package restore

import (
	"bytes"
	"slices"
	"sort"

	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// maxIngestBytes bounds what one failed try costs. A larger piece takes several ingestions.
const maxIngestBytes = 256 << 20

// plan says where the rows of a backup go. Its spans are of routing keys in this cluster.
type plan struct {
	from, to []byte // prefixes of user keys
	target   wire.Span
	files    []plannedFile // in key order
	pieces   []wire.Span   // cover what is restored of the target; each becomes a shard
}

type plannedFile struct {
	backup.File
	target wire.Span
}

// newPlan keeps the shards of the backup, which tell of the load too, and cuts those that would soon be split. If there are many
// small shards, it joins them as a backup does. It returns nil if the backup does not cover any key with the prefix.
func newPlan(m *backup.Manifest, from, to []byte, rulesAfter func(restored uint64) SplitRules) *plan {
	p := &plan{from: from, to: to}
	var ok bool
	if p.target, ok = p.translate(m.Span); !ok {
		return nil
	}
	shards := slices.DeleteFunc(slices.Clone(m.Shards), func(sh backup.Shard) bool {
		_, ok := p.translate(sh.Span)
		return !ok || len(sh.Files) == 0
	})
	start, rules := p.target.Start, rulesAfter(0)
	var size, restored uint64 // of the last piece, and of those before it
	members := 0              // shards that begin in the last piece
	for _, sh := range shards {
		apart := members >= backup.RunLength(len(shards)) || size+storedBytes(sh.Files...) > backup.RunBytes
		for i, f := range sh.Files {
			span, ok := p.translate(f.Span)
			if !ok {
				continue
			}
			cut, splitBytes := rules(span.Start)
			limit := splitBytes / 4 * 3
			if keyspace := base.KeyspaceOf(cut); i > 0 && keyspace != nil { // it is cut only if it does not fit in a shard of its own
				if bytes.Compare(keyspace, start) > 0 {
					cut, _ = rules(keyspace)
				} else {
					cut, limit = base.KeyspaceSplitKey(cut), splitBytes
				}
			}
			if size > 0 && bytes.Compare(cut, start) > 0 && (i == 0 && apart || size+storedBytes(f) > limit) {
				p.pieces = append(p.pieces, wire.Span{Start: start, End: cut})
				restored += size
				start, size, members, rules = cut, 0, 0, rulesAfter(restored)
			}
			p.files, size = append(p.files, plannedFile{f, span}), size+storedBytes(f)
		}
		members++
	}
	p.pieces = append(p.pieces, wire.Span{Start: start, End: p.target.End})
	return p
}

// translate returns where the keys of a span of the backup go, if any of them have the prefix.
func (p *plan) translate(s backup.Span) (wire.Span, bool) {
	from, to := base.UserKey(p.from), base.UserKey(p.to)
	span, ok := wire.UserSpan(s.Start, s.End).Within(from, base.PrefixEnd(from))
	move := func(key []byte) []byte {
		if rest, ok := bytes.CutPrefix(key, from); ok {
			return slices.Concat(to, rest)
		}
		return base.PrefixEnd(to)
	}
	return wire.Span{Start: move(span.Start), End: move(span.End)}, ok
}

// overlapping returns the files that may have rows for a span.
func (p *plan) overlapping(span wire.Span) []plannedFile {
	from := sort.Search(len(p.files), func(i int) bool { return bytes.Compare(p.files[i].target.End, span.Start) > 0 })
	rest := p.files[from:]
	return rest[:sort.Search(len(rest), func(i int) bool { return bytes.Compare(rest[i].target.Start, span.End) >= 0 })]
}

// filesOf is overlapping, without the targets.
func (p *plan) filesOf(span wire.Span) (files []backup.File) {
	for _, f := range p.overlapping(span) {
		files = append(files, f.File)
	}
	return files
}

// firstIngestion returns as much of the beginning of a span as one ingestion takes.
func (p *plan) firstIngestion(span wire.Span) wire.Span {
	var size uint64
	for i, f := range p.overlapping(span) {
		size += storedBytes(f.File)
		if i > 0 && size > maxIngestBytes {
			return wire.Span{Start: span.Start, End: f.target.Start}
		}
	}
	return span
}

// storedBytes estimates the size of files as tables, which are compressed much like them.
func storedBytes(files ...backup.File) (n uint64) {
	for _, f := range files {
		n += uint64(f.Data.Size + f.Diff.Size)
	}
	return n
}

// without returns the parts of a span that are not in done.
func without(span wire.Span, done wire.Spans) wire.Spans { return wire.Spans{span}.Without(done) }
