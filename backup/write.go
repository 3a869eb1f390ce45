package backup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"path"
	"slices"
	"sync"
)

// FileBytes ends a file, counted before compression. A Writer holds one in memory.
const FileBytes = 16 << 20

// Source passes the rows of a span to visit in key order, the same ones every time, and returns visit's first error.
type Source func(span Span, visit func(Row) error) error

// Writer writes the files of a backup. It is not safe for concurrent use.
type Writer struct {
	Storage Storage
	ID      string // of the backup
	// FileBytes is the size of files. 0: the constant.
	FileBytes int
	// Stored, if set, is told of each object.
	Stored func(Object)
	// Lists gives a shard with several files a folder and a list (index.go), which needs cluster version 9.
	Lists bool

	rows, sums encoder
	folder     string // of the present shard; empty until that is known to have several files
}

// WriteShard is WriteChanged for a shard that has the files and lists of an earlier backup. It replaces them with the new ones.
func (w *Writer) WriteShard(ctx context.Context, sh *Shard, rows Source, changed []Span) error {
	earlier := slices.Clone(sh.Files)
	for _, l := range sh.Lists {
		files, err := l.read(ctx, w.Storage)
		if err != nil && !errors.Is(err, ErrDamaged) { // the rows of a damaged list are written again
			return err
		}
		earlier = append(earlier, files...)
	}
	slices.SortFunc(earlier, func(a, b File) int { return bytes.Compare(a.Start, b.Start) })
	files, err := w.WriteChanged(ctx, sh.Span, rows, earlier, changed)
	if err != nil {
		return err
	}
	if !w.Lists || len(files) <= 1 {
		sh.Files, sh.Lists = files, nil
		return nil
	}
	l, err := w.writeList(ctx, sh.Span, files)
	sh.Files, sh.Lists = nil, []FileList{l}
	return err
}

// Write stores the rows of a span. Of the files of an earlier backup, in key order, it builds on those that lie within the span.
func (w *Writer) Write(ctx context.Context, span Span, rows Source, earlier []File) ([]File, error) {
	return w.WriteChanged(ctx, span, rows, earlier, []Span{span})
}

// WriteChanged is Write for a caller who knows that the earlier files are up to date outside some spans, which ascend and do not
// overlap. It reads those, and the keys for which it has no file to build on.
func (w *Writer) WriteChanged(ctx context.Context, span Span, rows Source, earlier []File, changed []Span) ([]File, error) {
	w.folder = ""
	if len(earlier) > 1 {
		w.useFolder()
	}
	files := []File{}
	at := span.Start
	for _, old := range earlier {
		if !span.Covers(old.Span) {
			continue
		}
		f, err := w.update(ctx, old, rows, changed)
		if errors.Is(err, errRewrite) || errors.Is(err, ErrDamaged) {
			continue
		} else if err != nil {
			return nil, err
		}
		if !bytes.Equal(at, f.Start) {
			if files, err = w.appendFull(ctx, files, Span{at, f.Start}, rows); err != nil {
				return nil, err
			}
		}
		if files, at = append(files, f), f.End; bytes.Equal(at, span.End) {
			return files, nil
		}
	}
	return w.appendFull(ctx, files, Span{at, span.End}, rows)
}

// useFolder gives the present shard its own folder for all further objects.
func (w *Writer) useFolder() {
	if w.Lists && w.folder == "" {
		w.folder = newShardFolder(w.ID)
	}
}

func (w *Writer) newPath() string {
	return path.Join(cmp.Or(w.folder, w.ID+"/"+dataDir), randomName())
}

func (w *Writer) put(ctx context.Context, o Object, e *encoder) error {
	err := w.Storage.Put(ctx, o.Path, e.out)
	if err == nil && w.Stored != nil {
		w.Stored(o)
	}
	return err
}

// appendFull writes all rows of a span.
func (w *Writer) appendFull(ctx context.Context, files []File, span Span, rows Source) ([]File, error) {
	var f File
	begin := func(start Key) {
		f = File{Span: Span{Start: start}}
		w.rows.reset()
		w.sums.reset()
	}
	finish := func(end Key) error {
		name := w.newPath()
		f.End, f.Data, f.Sums = end, w.rows.finish(name+".rows"), w.sums.finish(name+".sums")
		files = append(files, f)
		if err := w.put(ctx, f.Data, &w.rows); err != nil {
			return err
		}
		return w.put(ctx, f.Sums, &w.sums)
	}
	begin(span.Start)
	err := rows(span, func(r Row) error {
		if w.rows.size >= cmp.Or(w.FileBytes, FileBytes) {
			w.useFolder()
			if err := finish(bytes.Clone(r.Key)); err != nil {
				return err
			}
			begin(f.End)
		}
		f.add(r.totals())
		w.rows.add(r)
		w.sums.addSum(r)
		return nil
	})
	if err == nil && f.Rows > 0 {
		err = finish(span.End)
	}
	return files, err
}

// WriteBehind is a Storage whose Put returns early, so that the next file is read while the last one is stored. Only Flush says
// that the objects are durable. It belongs to one goroutine, and keeps copies of one large and one small object.
type WriteBehind struct {
	Storage
	large, small pendingPut
}

type pendingPut struct {
	done sync.WaitGroup
	data []byte
	err  error // stays, since a Put that has failed may still read data
}

// Put begins to store an object, or returns why an earlier one was not stored.
func (w *WriteBehind) Put(ctx context.Context, name string, data []byte) error {
	p := &w.small
	if len(data) > FileBytes/16 {
		p = &w.large
	}
	if p.done.Wait(); p.err != nil {
		return p.err
	}
	if cap(p.data) < len(data) {
		p.data = make([]byte, 0, len(data)+len(data)/8)
	}
	p.data = appendInSteps(p.data[:0], data)
	p.done.Go(func() { p.err = w.Storage.Put(ctx, name, p.data) })
	return nil
}

// Flush waits until every Put has ended.
func (w *WriteBehind) Flush() error {
	w.large.done.Wait()
	w.small.done.Wait()
	return cmp.Or(w.large.err, w.small.err)
}
