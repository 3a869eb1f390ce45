package engine

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/record"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/sstable/blob"
	"github.com/cockroachdb/pebble/v2/sstable/block"
	"github.com/cockroachdb/pebble/v2/sstable/block/blockkind"
	"github.com/cockroachdb/pebble/v2/sstable/colblk"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// The tables of a store whose rows are salvaged. Pebble reads them through a directory in memory that has a manifest of our
// making, no logs, and an empty table in the place of each one that cannot be used.
//
// If the manifest has lost edits, the tables that it does not list are added to it, and Pebble orders their rows by sequence
// numbers. Only the manifest says in which files the separated values of a table are. They are never guessed, so they are lost
// for such tables unless the write-ahead log still has them.

const (
	// Both are above all that a store reaches.
	highestSequence = 1 << 50
	firstUnusedFile = 1 << 40
)

// tableSurvey is what is known about the tables.
type tableSurvey struct {
	s        *rowSalvage
	manifest *precheck.Manifest
	edits    [][]byte
	complete bool // the manifest has lost nothing

	unusable map[string]bool // files whose index or footer cannot be read
	damaged  map[string]bool // files with damaged blocks of rows
	blocks   []Loss          // the keys of those blocks
}

func surveyTables(s *rowSalvage, names []string, synced wal.FileEnd) *tableSurvey {
	t := &tableSurvey{s: s, unusable: map[string]bool{}, damaged: map[string]bool{}}
	err := t.readManifest(names, synced)
	if t.complete = err == nil; !t.complete {
		s.loseAny("it is not known which tables are current: %v", err)
		t.addUnlisted(names)
	}
	byFile := make(map[string][]precheck.ManifestTable)
	for _, table := range t.manifest.Tables {
		byFile[layout.TableName(table.File)] = append(byFile[layout.TableName(table.File)], table)
	}
	for _, name := range slices.Sorted(maps.Keys(byFile)) {
		blocks, err := t.damagedBlocks(name)
		t.unusable[name], t.damaged[name] = err != nil, len(blocks) > 0
		for _, table := range byFile[name] {
			if err != nil {
				s.lose(table.Lo, table.Hi, "table %s cannot be read: %v", name, err)
				continue
			}
			for _, b := range blocks {
				b.Lo = slices.MaxFunc([][]byte{b.Lo, table.Lo, base.UserStart()}, bytes.Compare)
				b.Hi = slices.MinFunc([][]byte{b.Hi, table.Hi, base.UserEnd()}, bytes.Compare)
				if bytes.Compare(b.Lo, b.Hi) < 0 {
					t.blocks = append(t.blocks, b)
				}
			}
		}
	}
	return t
}

// gaps returns the keys of the damaged blocks as ranges that ascend and do not touch.
func (t *tableSurvey) gaps() (gaps []Loss) {
	slices.SortFunc(t.blocks, func(a, b Loss) int { return bytes.Compare(a.Lo, b.Lo) })
	for _, b := range t.blocks {
		if n := len(gaps); n == 0 || bytes.Compare(gaps[n-1].Hi, b.Lo) < 0 {
			gaps = append(gaps, b)
		} else if bytes.Compare(gaps[n-1].Hi, b.Hi) < 0 {
			gaps[n-1].Hi = b.Hi
		}
	}
	return gaps
}

// readManifest keeps the edits up to the first one that is lost, and says why if there may have been more.
func (t *tableSurvey) readManifest(names []string, synced wal.FileEnd) error {
	c := &t.s.e.core
	var num uint64
	for _, name := range names { // the newest is whole before the marker names it, unless a crash came between
		if n, ok := layout.FileNumber(name, layout.ManifestPrefix, ""); ok {
			num = max(num, n)
		}
	}
	if desc, err := pebble.Peek(c.opts.Dir, c.fs); err == nil && desc.Exists {
		if named, _ := layout.FileNumber(c.fs.PathBase(desc.ManifestFilename), layout.ManifestPrefix, ""); named >= synced.Num {
			num = named
		}
	}
	t.manifest = precheck.NewManifest(num)
	if num == 0 {
		return errors.New("the manifest is gone")
	}
	b, err := storefs.ReadFile(c.fs, c.path(layout.ManifestName(num)))
	if err != nil {
		return err
	}
	b = repairManifest(b)
	t.manifest.Size = uint64(precheck.WalkRecords(b, 0, 0, func(edit []byte) {
		if err == nil {
			err = t.add(bytes.Clone(edit))
		}
	}))
	if err == nil {
		err = precheck.CheckRecords(b)
	}
	if err != nil {
		return fmt.Errorf("manifest %s: %w", layout.ManifestName(num), err)
	}
	return t.manifest.Reaches(synced)
}

func (t *tableSurvey) add(edit []byte) error {
	err := t.manifest.Apply(edit)
	if err == nil {
		t.edits = append(t.edits, edit)
	}
	return err
}

// repairManifest undoes a flipped bit in each chunk, and adds a last byte that is missing. The checksums tell when it has
// succeeded. All rows depend on this one file, which is worth the search.
func repairManifest(b []byte) []byte {
	for at := 0; at < len(b); {
		if n := precheck.Padding(b, at); n > 0 {
			at += n
		} else if c, ok := precheck.ChunkAt(b, at); ok {
			at = c.End
		} else if b, ok = repairChunk(b, at); !ok {
			break
		}
	}
	return b
}

func repairChunk(b []byte, at int) (repaired []byte, ok bool) {
	if at+precheck.ChunkHeader > len(b) {
		return b, false
	}
	end := min(len(b), at+precheck.ChunkHeader+int(binary.LittleEndian.Uint16(b[at+4:])))
	for bit := 8 * at; bit < 8*end; bit++ {
		b[bit/8] ^= 1 << (bit % 8)
		if _, ok := precheck.ChunkAt(b, at); ok {
			return b, true
		}
		b[bit/8] ^= 1 << (bit % 8)
	}
	for last := range 256 {
		b = append(b, byte(last))
		if _, ok := precheck.ChunkAt(b, at); ok {
			return b, true
		}
		b = b[:len(b)-1]
	}
	return b, false
}

func appendNumbers(b []byte, numbers ...uint64) []byte {
	for _, n := range numbers {
		b = binary.AppendUvarint(b, n)
	}
	return b
}

// addUnlisted adds the tables that the manifest does not list. One that cannot be read may have been unfinished, and is left out.
func (t *tableSurvey) addUnlisted(names []string) {
	listed, blobs := t.manifest.Files(), uint64(0)
	for _, name := range names {
		num, ok := layout.FileNumber(name, "", ".sst")
		if !ok || listed[name] {
			continue
		}
		var d tableDescription
		if err := t.withReader(name, d.read); err != nil || d.lo == nil {
			continue
		}
		var edit []byte
		for ; blobs < d.blobs; blobs++ { // files that do not exist, so that each read of such a value fails
			edit = appendNumbers(edit, precheck.TagBlob, firstUnusedFile+blobs, firstUnusedFile+blobs, 1, firstUnusedFile, 0)
		}
		_ = t.add(d.appendEdit(edit, num)) // it follows the layout
	}
}

// tableDescription is what a manifest has to say about a table.
type tableDescription struct {
	lo, hi      []byte // both inclusive
	first, last uint64 // sequence numbers
	size, blobs uint64 // blobs counts the files of values that it refers to
}

func (d *tableDescription) note(key []byte, seq uint64) {
	if d.lo == nil {
		d.first = seq
	}
	if d.lo == nil || bytes.Compare(key, d.lo) < 0 {
		d.lo = bytes.Clone(key)
	}
	if bytes.Compare(key, d.hi) > 0 {
		d.hi = append(d.hi[:0], key...)
	}
	d.first, d.last = min(d.first, seq), max(d.last, seq)
}

// observeHandles wraps a function whose result has a type that Pebble does not export.
func observeHandles[V any](f func(blob.InlineHandlePreface, []byte) V, see func(blob.ReferenceID)) func(blob.InlineHandlePreface, []byte) V {
	return func(p blob.InlineHandlePreface, rest []byte) V {
		see(p.ReferenceID)
		return f(p, rest)
	}
}

func (d *tableDescription) read(r *sstable.Reader) error {
	d.size = uint64(r.BlockReader().Readable().Size())
	handles := sstable.DebugHandlesBlobContext
	handles.BlobHandleFn = observeHandles(handles.BlobHandleFn, func(id blob.ReferenceID) { d.blobs = max(d.blobs, uint64(id)+1) })
	it, err := r.NewIter(sstable.NoTransforms, nil, nil, handles)
	if err != nil {
		return err
	}
	for kv := it.First(); kv != nil; kv = it.Next() {
		d.note(kv.K.UserKey, uint64(kv.K.SeqNum()))
	}
	if err := errors.Join(it.Error(), it.Close()); err != nil {
		return err
	}
	deletions, err := r.NewRawRangeDelIter(context.Background(), sstable.NoFragmentTransforms, sstable.NoReadEnv)
	if deletions == nil || err != nil {
		return err
	}
	defer deletions.Close()
	span, err := deletions.First()
	for ; span != nil; span, err = deletions.Next() {
		d.note(span.Start, uint64(span.SmallestSeqNum()))
		d.note(span.End, uint64(span.LargestSeqNum()))
	}
	return err
}

// appendEdit adds the table to level 0.
func (d *tableDescription) appendEdit(b []byte, num uint64) []byte {
	appendKey := func(key []byte, trailer uint64) {
		b = binary.LittleEndian.AppendUint64(append(appendNumbers(b, uint64(len(key)+precheck.KeyTrailerLen)), key...), trailer)
	}
	b = appendNumbers(b, precheck.TagTableWithMore, 0, num, d.size)
	appendKey(d.lo, highestSequence<<8|uint64(pebble.InternalKeyKindSet))
	appendKey(d.hi, uint64(pebble.InternalKeyKindDelete))
	b = appendNumbers(b, d.first, d.last)
	if d.blobs > 0 {
		b = appendNumbers(b, precheck.MoreBlobs, 1, d.blobs)
		for i := range d.blobs {
			b = appendNumbers(b, firstUnusedFile+i, 1)
		}
	}
	return appendNumbers(b, precheck.MoreEnd)
}

func (t *tableSurvey) withReader(name string, read func(*sstable.Reader) error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("pebble found the table inconsistent: %v: %w", p, ErrCorrupt)
		}
	}()
	file, err := t.s.e.fs.Open(t.s.e.path(name))
	if err != nil {
		return err
	}
	readable, err := sstable.NewSimpleReadable(file)
	if err != nil {
		return errors.Join(err, file.Close())
	}
	r, err := sstable.NewReader(context.Background(), readable, sstable.ReaderOptions{Comparer: pebble.DefaultComparer})
	if err != nil {
		return errors.Join(err, readable.Close())
	}
	return errors.Join(read(r), r.Close())
}

// damagedBlocks returns the keys of the blocks of rows that cannot be read. It fails if the table as a whole is of no use.
func (t *tableSurvey) damagedBlocks(name string) (damaged []Loss, err error) {
	err = t.withReader(name, func(r *sstable.Reader) error {
		read := func(h block.Handle, use func([]byte) error) error {
			b, err := r.BlockReader().Read(context.Background(), block.NoReadEnv, nil, h, blockkind.Unknown,
				func(*block.Metadata, []byte) error { return nil })
			if err != nil {
				return err
			}
			defer b.Release()
			return use(b.BlockData())
		}
		ignore := func([]byte) error { return nil }
		layout, err := r.Layout()
		if err == nil && layout.RangeDel.Length > 0 {
			err = read(layout.RangeDel, ignore)
		}
		if err != nil {
			return err
		}
		var from []byte
		readIndex := func(index []byte) error {
			var it colblk.IndexIter
			err := it.Init(pebble.DefaultComparer, index, block.NoTransforms)
			for ok := err == nil && it.First(); ok; ok = it.Next() {
				h, err := it.BlockHandleWithProperties()
				if err != nil {
					return err
				}
				to := keyAfter(it.Separator())
				if read(h.Handle, ignore) != nil {
					damaged = append(damaged, Loss{from, to, fmt.Sprintf("table %s is damaged at byte %d", name, h.Offset)})
				}
				from = to
			}
			return err
		}
		for _, h := range layout.Index {
			if err := read(h, readIndex); err != nil {
				return err
			}
		}
		return nil
	})
	return damaged, err
}

// open returns an empty batch that reads through to the tables, if asked to without those that have damaged blocks.
func (t *tableSurvey) open(wholeOnly bool) (*pebble.Batch, io.Closer, error) {
	e := t.s.e
	fs := &salvageFS{FS: vfs.NewMem(), disk: e.fs, onDisk: t.manifest.Files()}
	made := map[string][]byte{
		fmt.Sprintf("marker.format-version.000001.%03d", FormatMajor): nil,
		"marker.manifest.000001." + layout.ManifestName(1):            nil,
	}
	var manifest bytes.Buffer
	w := record.NewWriter(&manifest)
	last := appendNumbers(nil, precheck.TagNextFile, 2*firstUnusedFile, precheck.TagLastSequence, highestSequence)
	for _, edit := range append(slices.Clip(t.edits), last) {
		if _, err := w.WriteRecord(edit); err != nil {
			return nil, nil, err
		}
	}
	empty, err := newTableBuilder(clusterversion.Latest, 0).finish()
	if err = errors.Join(err, w.Close(), fs.MkdirAll(e.opts.Dir, 0o755)); err != nil {
		return nil, nil, err
	}
	made[layout.ManifestName(1)] = manifest.Bytes()
	for name := range fs.onDisk {
		if t.unusable[name] || wholeOnly && t.damaged[name] {
			made[name] = empty
			delete(fs.onDisk, name)
		}
	}
	for name, content := range made {
		file, err := fs.Create(e.path(name), vfs.WriteCategoryUnspecified)
		if err != nil {
			return nil, nil, err
		}
		if _, err := file.Write(bytes.Clone(content)); err != nil {
			return nil, nil, err
		}
		_ = file.Close() // it is in memory
	}
	po := e.opts.pebbleOptions()
	po.FS, po.ReadOnly, po.DisableConsistencyCheck, po.CacheSize = fs, true, true, e.opts.CacheBytes/2
	po.Logger = pebbleLogger{e.events, e.state}
	po.EventListener = &pebble.EventListener{DataCorruption: func(pebble.DataCorruptionInfo) {}} // the default ends the process
	db, err := e.openPebble(po)
	if err != nil {
		return nil, nil, err
	}
	return db.NewIndexedBatch(), db, nil
}

// salvageFS is a directory in memory in which some names lead to the disk. They are listed even if the files are gone, because
// Pebble panics at a file of values that it has not seen.
type salvageFS struct {
	vfs.FS
	disk   vfs.FS
	onDisk map[string]bool
}

func (f *salvageFS) List(dir string) ([]string, error) {
	names, err := f.FS.List(dir)
	return slices.AppendSeq(names, maps.Keys(f.onDisk)), err
}

func (f *salvageFS) Open(path string, opts ...vfs.OpenOption) (vfs.File, error) {
	name := f.PathBase(path)
	if num, _ := layout.TableNumber(name); num >= firstUnusedFile {
		return nil, errors.New("only the lost part of the manifest said in which file they are")
	}
	if f.onDisk[name] {
		return f.disk.Open(path, opts...)
	}
	return f.FS.Open(path, opts...)
}
