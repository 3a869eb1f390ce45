package backup

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"path"
	"slices"
	"sort"
	"strings"
	"sync"
)

// A petabyte has 67 million files, in up to half a million shards. No object could name them all, and no node could keep them in
// memory. So a manifest is the root of a tree (B10):
//
//	manifest.json ─── page ─┬─ shard ─── list ─── files
//	              └── page  └─ shard ─── its only file
//
// Each reference has the checksum of what it names, so the manifest's checksum still fixes all rows. It also has the keys and the
// totals of everything below it. A reader thus opens only the pages and lists of the keys that it wants, and a listing opens none.
//
// A level exists only where it saves something. A shard with one file has no list, and a manifest with few shards has no pages. A
// backup without either has format 1, which every release reads.
//
// The node that writes a shard also writes its list, so the coordinator never sees the files. An unchanged shard keeps the list of
// the earlier backup. A list and the new objects that it names have a folder to themselves, so no listing grows with the backup, and
// all objects of a folder are needed while its list is.
//
// A page or a list is JSON, cut into the values of rows (blocks.go).

const (
	// pageEntries ends a page. It counts the shards, and the files that are in no list.
	pageEntries = 512
	pagesDir    = "pages"
	// requestsAtOnce is how many objects or folders one task reads or deletes at the same time.
	requestsAtOnce = 16
)

// Summary sums up files.
type Summary struct {
	Totals
	Files int64 `json:"files"`
	// RestoreBytes is the size of the objects that a restore reads, and StoredBytes that of all.
	RestoreBytes int64 `json:"restore_bytes"`
	StoredBytes  int64 `json:"stored_bytes"`
	// AddedBytes is the part of StoredBytes that the backup with this summary has written.
	AddedBytes int64 `json:"added_bytes"`
}

// Index names a page or a list.
type Index struct {
	Object
	Span
	Summary
}

// FileList names the files of a shard.
type FileList struct {
	Index
	// Folders has the folders of the files, except that of the list itself.
	Folders []string `json:"folders,omitempty"`
}

// The methods that add to a summary take the id of the backup that it belongs to.

func (s *Summary) addObject(id string, o Object) {
	s.StoredBytes += o.Size
	if o.Backup() == id {
		s.AddedBytes += o.Size
	}
}

func (s *Summary) addFile(id string, f File) {
	s.add(f.Totals)
	s.Files++
	s.RestoreBytes += f.Data.Size + f.Diff.Size
	for _, o := range f.objects() {
		s.addObject(id, o)
	}
}

func (s *Summary) addIndex(id string, x Index) {
	s.add(x.Totals)
	s.Files += x.Files
	s.RestoreBytes += x.RestoreBytes
	s.StoredBytes += x.StoredBytes
	if x.Backup() == id {
		s.AddedBytes += x.AddedBytes
	}
}

func (s *Summary) addShards(id string, shards ...Shard) {
	for _, sh := range shards {
		for _, f := range sh.Files {
			s.addFile(id, f)
		}
		for _, l := range sh.Lists {
			s.addIndex(id, l.Index)
		}
	}
}

// Sum sums up the files of a shard, including those in its lists. It leaves out AddedBytes.
func (sh *Shard) Sum() (sum Summary) {
	sum.addShards("", *sh)
	return sum
}

func (m *Manifest) summary() (sum Summary) {
	sum.addShards(m.ID, m.Shards...)
	for _, page := range m.Pages {
		sum.addIndex(m.ID, page)
	}
	return sum
}

// Sum sums up the files that overlap a span. It reads only the pages and lists at the ends of the span.
func (m *Manifest) Sum(ctx context.Context, s Storage, span Span) (sum Summary, _ error) {
	err := m.walk(ctx, s, span, visitor{
		skip: func(x Index) bool {
			sum.addIndex(m.ID, x)
			return true
		},
		file: func(f File) error {
			sum.addFile(m.ID, f)
			return nil
		},
	})
	return sum, err
}

// randomName returns a name that no other attempt has used, so a node that was given up on overwrites nothing.
func randomName() string { return strings.ToLower(rand.Text()[:16]) }

// newShardFolder returns a new folder for the objects of one shard. Its first letter is a level of its own, which keeps the listing
// of the folders short.
func newShardFolder(id string) string {
	name := randomName()
	return path.Join(id, dataDir, name[:1], name[1:])
}

// inShardFolder reports whether an object lies in a folder from newShardFolder.
func (o Object) inShardFolder() bool { return strings.Count(o.Path, "/") == 4 }

// encodeIndex builds a page or a list in e.
func encodeIndex(e *encoder, name string, content any) Object {
	text, _ := json.Marshal(content) // every field can be encoded
	e.reset()
	for part := range slices.Chunk(text, blockBytes) {
		e.add(Row{Value: part})
	}
	return e.finish(name)
}

// readIndex returns the entries of a page or a list. s comes from WithKey.
func readIndex[T any](ctx context.Context, s Storage, x Index, validate func(Span, []T) error) (entries []T, _ error) {
	d := openObject(ctx, s, x.Object)
	defer d.close()
	var text []byte
	for ; d.valid; d.next() {
		text = append(text, d.row.Value...)
	}
	if d.err != nil {
		return nil, d.err
	}
	err := json.Unmarshal(text, &entries)
	if err == nil {
		err = validate(x.Span, entries)
	}
	if err != nil {
		return nil, damaged(x.Path, "%v", err)
	}
	return entries, nil
}

func (l FileList) read(ctx context.Context, s Storage) ([]File, error) {
	return readIndex(ctx, s, l.Index, validateFiles)
}

func (m *Manifest) readPage(ctx context.Context, s Storage, page Index) ([]Shard, error) {
	return readIndex(ctx, WithKey(s, m.KeyID), page, func(span Span, shards []Shard) error {
		if !m.complete { // a checkpoint has gaps
			return nil
		}
		return validateShards(span, shards)
	})
}

// readFiles returns the files of a shard of a backup with this key.
func (sh *Shard) readFiles(ctx context.Context, s Storage, keyID string) ([]File, error) {
	if len(sh.Lists) == 0 {
		return sh.Files, nil
	}
	return sh.Lists[0].read(ctx, WithKey(s, keyID))
}

// writeList stores the list of a shard's files in the shard's folder.
func (w *Writer) writeList(ctx context.Context, span Span, files []File) (FileList, error) {
	w.useFolder()
	l := FileList{Index: Index{Object: encodeIndex(&w.sums, w.newPath()+".list", files), Span: span}}
	l.addObject(w.ID, l.Object)
	for _, f := range files {
		l.addFile(w.ID, f)
		for _, o := range f.objects() {
			if dir := path.Dir(o.Path); dir != w.folder && !slices.Contains(l.Folders, dir) {
				l.Folders = append(l.Folders, dir)
			}
		}
	}
	return l, w.put(ctx, l.Object, &w.sums)
}

// firstPage returns as many of the first shards as one page takes.
func firstPage(shards []Shard) []Shard {
	entries := 0
	for i, sh := range shards {
		if entries >= pageEntries {
			return shards[:i]
		}
		entries += 1 + len(sh.Files)
	}
	return shards
}

// writePages moves the shards of a manifest to pages, unless one page would have them all.
func (m *Manifest) writePages(ctx context.Context, s Storage) error {
	if len(firstPage(m.Shards)) == len(m.Shards) {
		return nil
	}
	var pages []Index
	var e encoder
	for rest := m.Shards; len(rest) > 0; {
		shards := firstPage(rest)
		rest = rest[len(shards):]
		page := Index{
			Object: encodeIndex(&e, path.Join(m.ID, pagesDir, randomName()+".page"), shards),
			Span:   Span{shards[0].Start, shards[len(shards)-1].End},
		}
		page.addShards(m.ID, shards...)
		if err := s.Put(ctx, page.Path, e.out); err != nil {
			return err
		}
		pages = append(pages, page)
	}
	m.View, m.Pages, m.Shards = m.Shards[0].View, pages, nil
	return nil
}

func (s Span) bounds() Span { return s }

// spanned is a file, a shard or an index.
type spanned interface{ bounds() Span }

// overlapping returns those of some ascending entries that share keys with a span.
func overlapping[T spanned](entries []T, span Span) []T {
	rest := entries[sort.Search(len(entries), func(i int) bool { return entries[i].bounds().endsAbove(span.Start) }):]
	return rest[:sort.Search(len(rest), func(i int) bool { return !span.endsAbove(rest[i].bounds().Start) })]
}

// ShardsIn returns the shards that overlap a span, in key order. It holds one page in memory, and reads no list.
func (m *Manifest) ShardsIn(ctx context.Context, s Storage, span Span) iter.Seq2[Shard, error] {
	return func(yield func(Shard, error) bool) {
		for _, sh := range overlapping(m.Shards, span) {
			if !yield(sh, nil) {
				return
			}
		}
		for _, page := range overlapping(m.Pages, span) {
			shards, err := m.readPage(ctx, s, page)
			if err != nil {
				yield(Shard{}, err)
				return
			}
			for _, sh := range overlapping(shards, span) {
				if !yield(sh, nil) {
					return
				}
			}
		}
	}
}

// EachShard passes all files of each shard that overlaps a span to visit, in key order. It reads several lists at a time.
func (m *Manifest) EachShard(ctx context.Context, s Storage, span Span, visit func(Shard, []File) error) error {
	read := func(sh Shard) ([]File, error) { return sh.readFiles(ctx, s, m.KeyID) }
	return readInBatches(ctx, requestsAtOnce, m.ShardsIn(ctx, s, span), read, visit)
}

// readInBatches calls read for atOnce items at a time, and passes the results to visit in order.
func readInBatches[T, R any](
	ctx context.Context, atOnce int, items iter.Seq2[T, error], read func(T) (R, error), visit func(T, R) error,
) error {
	var batch []T
	flush := func() error {
		results, errs := make([]R, len(batch)), make([]error, len(batch))
		var reads sync.WaitGroup
		for i, item := range batch {
			reads.Go(func() { results[i], errs[i] = read(item) })
		}
		reads.Wait()
		for i, item := range batch {
			if errs[i] != nil {
				return errs[i]
			}
			if err := visit(item, results[i]); err != nil {
				return err
			}
		}
		batch = batch[:0]
		return ctx.Err()
	}
	for item, err := range items {
		if err != nil {
			return err
		}
		batch = append(batch, item)
		if len(batch) == atOnce {
			if err := flush(); err != nil {
				return err
			}
		}
	}
	return flush()
}

// listed returns the items of a slice for readInBatches.
func listed[T any](items []T) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		for _, item := range items {
			if !yield(item, nil) {
				return
			}
		}
	}
}

// visitor is the callbacks of a walk.
type visitor struct {
	// skip is asked before a page or a list is opened that lies wholly within the span. If it returns true, that stays closed.
	skip func(Index) bool
	file func(File) error
	// lost, if set, is told of a damaged page or list. The walk goes on if it returns nil.
	lost func(Index, error) error
}

// errWalkEnds is for a visitor that has seen enough.
var errWalkEnds = errors.New("the walk ends early")

// walk visits the files that overlap a span, in key order. It holds one page and one list in memory.
func (m *Manifest) walk(ctx context.Context, s Storage, span Span, v visitor) error {
	skips := func(x Index) bool { return span.Covers(x.Span) && v.skip(x) }
	unlessLost := func(x Index, err error) error {
		if v.lost != nil && errors.Is(err, ErrDamaged) {
			return v.lost(x, err)
		}
		return err
	}
	walkShard := func(sh Shard) error {
		if len(sh.Lists) > 0 && skips(sh.Lists[0].Index) {
			return nil
		}
		files, err := sh.readFiles(ctx, s, m.KeyID)
		if err != nil {
			return unlessLost(sh.Lists[0].Index, err)
		}
		return each(overlapping(files, span), v.file)
	}
	walkPage := func(page Index) error {
		if skips(page) {
			return nil
		}
		shards, err := m.readPage(ctx, s, page)
		if err != nil {
			return unlessLost(page, err)
		}
		return each(overlapping(shards, span), walkShard)
	}
	err := each(overlapping(m.Shards, span), walkShard)
	if err == nil {
		err = each(overlapping(m.Pages, span), walkPage)
	}
	if errors.Is(err, errWalkEnds) {
		return nil
	}
	return err
}

// each calls f for items until it fails.
func each[T any](items []T, f func(T) error) error {
	for _, item := range items {
		if err := f(item); err != nil {
			return err
		}
	}
	return nil
}

// Files returns the files that overlap a span, in key order. It holds one page and one list in memory.
func (m *Manifest) Files(ctx context.Context, s Storage, span Span) iter.Seq2[File, error] {
	return m.filesAfter(ctx, s, span, 0)
}

// filesAfter is Files without the first n. It opens no page or list that has only those.
func (m *Manifest) filesAfter(ctx context.Context, s Storage, span Span, n uint64) iter.Seq2[File, error] {
	return func(yield func(File, error) bool) {
		var seen uint64
		err := m.walk(ctx, s, span, visitor{
			skip: func(x Index) bool {
				if seen+uint64(x.Files) > n {
					return false
				}
				seen += uint64(x.Files)
				return true
			},
			file: func(f File) error {
				seen++
				if seen > n && !yield(f, nil) {
					return errWalkEnds
				}
				return nil
			},
		})
		if err != nil {
			yield(File{}, err)
		}
	}
}

// validateTiling fails unless some entries cover a span exactly, in key order.
func validateTiling[T spanned](span Span, entries []T) error {
	at := span.Start
	for i, entry := range entries {
		if !bytes.Equal(entry.bounds().Start, at) || i > 0 && len(at) == 0 {
			return fmt.Errorf("its shards have a gap or an overlap at %q", at)
		}
		at = entry.bounds().End
	}
	if len(entries) == 0 || !bytes.Equal(at, span.End) {
		return fmt.Errorf("its shards end at %q", at)
	}
	return nil
}

func validateShards(span Span, shards []Shard) error {
	if err := validateTiling(span, shards); err != nil {
		return err
	}
	return each(shards, func(sh Shard) error {
		switch {
		case len(sh.Lists) == 0:
			return validateFiles(sh.Span, sh.Files)
		case len(sh.Lists) > 1 || len(sh.Files) > 0 || !sh.Equal(sh.Lists[0].Span):
			return fmt.Errorf("shard %d does not have one list for all its files", sh.ID)
		}
		return sh.Lists[0].validate()
	})
}

func validateFiles(span Span, files []File) error {
	for i, f := range files {
		if !span.Covers(f.Span) || i > 0 && files[i-1].endsAbove(f.Start) {
			return fmt.Errorf("the keys of %s are out of order or outside the range", f.Data.Path)
		}
		if err := each(f.objects(), Object.validate); err != nil {
			return err
		}
	}
	return nil
}
