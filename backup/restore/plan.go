package restore

import (
	"bytes"
	"context"
	"iter"
	"slices"

	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// maxIngestBytes bounds what one failed try costs. A larger piece takes several ingestions.
const maxIngestBytes = 256 << 20

// plan says where the rows of a backup go. Its spans are of routing keys in this cluster. It keeps no files, because there may be
// millions, so each use reads the pages and lists of its keys.
type plan struct {
	manifest *backup.Manifest
	from, to []byte // prefixes of user keys
	target   wire.Span
	pieces   []wire.Span // cover what is restored of the target; each becomes a shard; set by divide
}

type plannedFile struct {
	backup.File
	target wire.Span
}

// newPlan returns nil if the backup does not cover any key with the prefix.
func newPlan(m *backup.Manifest, from, to []byte) *plan {
	p := &plan{manifest: m, from: from, to: to}
	var ok bool
	if p.target, ok = p.translate(m.Span); !ok {
		return nil
	}
	return p
}

// divide sets the pieces. It keeps the shards of the backup, which tell of the load too, and cuts those that would soon be split. If
// there are many small shards, it joins them as a backup does.
func (p *plan) divide(ctx context.Context, s backup.Storage, rulesAfter func(restored uint64) SplitRules) error {
	source, shards := p.sourceOf(p.target), 0
	for sh, err := range p.manifest.ShardsIn(ctx, s, source) {
		if err != nil {
			return err
		}
		if sh.Sum().Files > 0 {
			shards++
		}
	}
	var pieces []wire.Span
	start, rules := p.target.Start, rulesAfter(0)
	var size, restored uint64 // of the last piece, and of those before it
	members := 0              // shards that begin in the last piece
	err := p.manifest.EachShard(ctx, s, source, func(_ backup.Shard, files []backup.File) error {
		apart := members >= backup.RunLength(shards) || size+storedBytes(files...) > backup.RunBytes
		for i, f := range files {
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
				pieces = append(pieces, wire.Span{Start: start, End: cut})
				restored += size
				start, size, members, rules = cut, 0, 0, rulesAfter(restored)
			}
			size += storedBytes(f)
		}
		if len(files) > 0 {
			members++
		}
		return nil
	})
	p.pieces = append(pieces, wire.Span{Start: start, End: p.target.End})
	return err
}

// translate returns where the keys of a span of the backup go, if any of them have the prefix.
func (p *plan) translate(s backup.Span) (wire.Span, bool) {
	from, to := base.UserKey(p.from), base.UserKey(p.to)
	span, ok := wire.UserSpan(s.Start, s.End).Within(from, base.PrefixEnd(from))
	return replacePrefix(span, from, to), ok
}

// sourceOf is the reverse of translate, for a part of the target that is not empty.
func (p *plan) sourceOf(span wire.Span) backup.Span {
	span = replacePrefix(span, base.UserKey(p.to), base.UserKey(p.from))
	return backup.Span{Start: span.Start[1:], End: span.End[1:]}
}

// replacePrefix moves a span of keys that begin with from.
func replacePrefix(span wire.Span, from, to []byte) wire.Span {
	move := func(key []byte) []byte {
		if rest, ok := bytes.CutPrefix(key, from); ok {
			return slices.Concat(to, rest)
		}
		return base.PrefixEnd(to)
	}
	return wire.Span{Start: move(span.Start), End: move(span.End)}
}

// files returns the files that may have rows for a span, in key order.
func (p *plan) files(ctx context.Context, s backup.Storage, span wire.Span) iter.Seq2[plannedFile, error] {
	return func(yield func(plannedFile, error) bool) {
		span, ok := span.Within(p.target.Start, p.target.End)
		if !ok {
			return
		}
		for f, err := range p.manifest.Files(ctx, s, p.sourceOf(span)) {
			target, _ := p.translate(f.Span)
			if !yield(plannedFile{f, target}, err) {
				return
			}
		}
	}
}

// firstIngestion returns as much of the beginning of a span as one ingestion takes, and the files that it reads.
func (p *plan) firstIngestion(ctx context.Context, s backup.Storage, span wire.Span) (_ wire.Span, files []backup.File, _ error) {
	var size uint64
	for f, err := range p.files(ctx, s, span) {
		if err != nil {
			return span, nil, err
		}
		size += storedBytes(f.File)
		if len(files) > 0 && size > maxIngestBytes {
			return wire.Span{Start: span.Start, End: f.target.Start}, files, nil
		}
		files = append(files, f.File)
	}
	return span, files, nil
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
