package rowsalvage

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
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/clusterversion"
)

// Pebble reads the tables through a directory in memory. That directory has a generated manifest, no write-ahead logs, and an
// empty table in place of each unusable table.
//
// If the real manifest has lost edits, the tables that it does not list are added, and Pebble orders their rows by sequence number.
// Only the manifest says which blob files hold the values of a table. So the separated values of an added table are lost, unless
// the write-ahead log still has them.

// A real store never reaches these numbers.
const (
	highestSequence = 1 << 50
	firstUnusedFile = 1 << 40
)

// tableSurvey describes the tables of the store and their damage.
type tableSurvey struct {
	s        *salvager
	manifest *precheck.Manifest
	edits    [][]byte
	complete bool // no edit of the manifest is lost

	unusable map[string]bool // files whose index or footer cannot be read
	damaged  map[string]bool // files with damaged blocks of rows
	blocks   []Loss          // the keys of those blocks
}

func surveyTables(s *salvager, names []string, synced wal.FileEnd) *tableSurvey {
	t := &tableSurvey{s: s, unusable: map[string]bool{}, damaged: map[string]bool{}}
	err := t.readManifest(names, synced)
	if t.complete = err == nil; !t.complete {
		s.loseAny("cannot tell which tables are current: %v", err)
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
				keys, _ := userKeys(b.Lo, b.Hi)
				if keys, ok := keys.Within(table.Lo, table.Hi); ok {
					t.blocks = append(t.blocks, Loss{keys.Start, keys.End, b.Reason})
				}
			}
		}
	}
	return t
}

// gaps returns the keys of the damaged blocks as ascending ranges that do not touch.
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

// readManifest keeps the edits that precede the first lost edit. It returns an error if any edit may be lost.
func (t *tableSurvey) readManifest(names []string, synced wal.FileEnd) error {
	dir := t.s.Files.Dir
	var num uint64
	for _, name := range names { // take the newest manifest, unless the marker names another that is recent enough
		if n, ok := layout.FileNumber(name, layout.ManifestPrefix, ""); ok {
			num = max(num, n)
		}
	}
	if desc, err := pebble.Peek(dir.Path, dir.FS); err == nil && desc.Exists {
		if named, _ := layout.FileNumber(dir.PathBase(desc.ManifestFilename), layout.ManifestPrefix, ""); named >= synced.Num {
			num = named
		}
	}
	t.manifest = precheck.NewManifest(num)
	if num == 0 {
		return errors.New("the manifest is gone")
	}
	b, err := precheck.ReadManifest(dir.FS, dir.File(layout.ManifestName(num)))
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

// repairManifest undoes one flipped bit per chunk, and restores a missing last byte. The checksums show when a repair is right.
// The search is slow, but all rows depend on this one file.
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

// addUnlisted adds the tables that the manifest does not list. It leaves out an unreadable table, which may have been unfinished.
func (t *tableSurvey) addUnlisted(names []string) {
	listed, blobs := t.manifest.Files(), uint64(0)
	for _, name := range names {
		num, ok := layout.FileNumber(name, "", ".sst")
		if !ok || listed[name] {
			continue
		}
		var d tableDescription
		if err := sst.Read(t.s.Files.Dir.FS, t.s.Files.Dir.File(name), d.read); err != nil || d.lo == nil {
			continue
		}
		var edit []byte
		for ; blobs < d.blobs; blobs++ { // files that do not exist, so that each read of such a value fails
			edit = appendNumbers(edit, precheck.TagBlob, firstUnusedFile+blobs, firstUnusedFile+blobs, 1, firstUnusedFile, 0)
		}
		_ = t.add(d.appendEdit(edit, num)) // the edit is well-formed
	}
}

// tableDescription is the manifest's record of a table.
type tableDescription struct {
	lo, hi      []byte // both inclusive
	first, last uint64 // sequence numbers
	size, blobs uint64 // blobs is the number of blob files that the table refers to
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
func observeHandles[V any](
	f func(blob.InlineHandlePreface, []byte) V, see func(blob.ReferenceID),
) func(blob.InlineHandlePreface, []byte) V {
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

// appendEdit appends a manifest edit that adds the table to L0.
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

// damagedBlocks returns the keys of the data blocks that cannot be read. It fails if the whole table is unusable.
func (t *tableSurvey) damagedBlocks(name string) (damaged []Loss, err error) {
	err = sst.Read(t.s.Files.Dir.FS, t.s.Files.Dir.File(name), func(r *sstable.Reader) error {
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
				to := lsm.KeyAfter(it.Separator())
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

// open returns an empty indexed batch on top of the tables. With intactOnly, it leaves out the tables that have damaged blocks.
func (t *tableSurvey) open(intactOnly bool) (*pebble.Batch, io.Closer, error) {
	dir := t.s.Files.Dir
	fs := &salvageFS{FS: vfs.NewMem(), disk: dir.FS, onDisk: t.manifest.Files()}
	made := map[string][]byte{
		fmt.Sprintf("marker.format-version.000001.%03d", layout.FormatMajor): nil,
		"marker.manifest.000001." + layout.ManifestName(1):                   nil,
	}
	var manifest bytes.Buffer
	w := record.NewWriter(&manifest)
	last := appendNumbers(nil, precheck.TagNextFile, 2*firstUnusedFile, precheck.TagLastSequence, highestSequence)
	for _, edit := range append(slices.Clip(t.edits), last) {
		if _, err := w.WriteRecord(edit); err != nil {
			return nil, nil, err
		}
	}
	empty, err := sst.Build(clusterversion.Latest, 0, func(*sstable.Writer) error { return nil })
	if err = errors.Join(err, w.Close(), fs.MkdirAll(dir.Path, 0o755)); err != nil {
		return nil, nil, err
	}
	made[layout.ManifestName(1)] = manifest.Bytes()
	for name := range fs.onDisk {
		if t.unusable[name] || intactOnly && t.damaged[name] {
			made[name] = empty
			delete(fs.onDisk, name)
		}
	}
	for name, content := range made {
		if err := storefs.WriteFile(fs, dir.File(name), bytes.Clone(content)); err != nil {
			return nil, nil, err
		}
	}
	db, err := t.s.Open(fs)
	if err != nil {
		return nil, nil, err
	}
	return db.NewIndexedBatch(), db, nil
}

// salvageFS is a directory in memory in which some names lead to files on disk. It lists those names even if the files are gone,
// because Pebble panics at a blob file that it has not seen.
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
		return nil, errors.New("the part of the manifest that names the blob file is lost")
	}
	if f.onDisk[name] {
		return f.disk.Open(path, opts...)
	}
	return f.FS.Open(path, opts...)
}
