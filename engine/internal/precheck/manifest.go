package precheck

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/wire"
)

// Pebble's manifest, which the engine reads before Pebble does. Each record is an edit: a list of fields, each with a tag in
// front. Numbers are unsigned varints, and bytes have their length in front. These are the fields that Pebble 2.1 writes for
// a database without range keys. Pebble's own decoder is not exported.
const (
	tagComparer       = 1   // bytes
	tagFirstLog       = 2   // number
	TagNextFile       = 3   // number
	TagLastSequence   = 4   // number
	tagDeletedTable   = 6   // level | table
	tagPreviousLog    = 9   // number
	tagTable          = 100 // level | table | size | smallest key | largest key | two sequence numbers
	TagTableWithMore  = 103 // the same | further fields | moreEnd
	tagBacking        = 105 // file | size: a file of which tables are parts
	tagDeletedBacking = 106 // file
	TagBlob           = 107 // id | file | size | size of the values | time
	tagDeletedBlob    = 108 // id | file

	// Further fields of a table. All others are bytes.
	MoreEnd     = 1
	moreBacking = 66 // file
	MoreBlobs   = 69 // depth | count | count x { id | size of the values }

	KeyTrailerLen = 8 // sequence number and kind, behind a key
)

// Manifest is the state that the intact records of Pebble's manifest describe.
type Manifest struct {
	wal.FileEnd
	FirstLog uint64 // Pebble's logs before this one are flushed
	Tables   map[uint64]ManifestTable
	backings map[uint64]uint64 // sizes, by file number
	Blobs    map[uint64]uint64 // sizes, by file number
}

// ManifestTable has the keys in [lo, hi), and lies in a file that it may share with others.
type ManifestTable struct {
	Bytes  uint64
	File   uint64
	Lo, Hi []byte
}

func NewManifest(num uint64) *Manifest {
	return &Manifest{
		FileEnd: wal.FileEnd{Num: num}, Tables: map[uint64]ManifestTable{}, backings: map[uint64]uint64{}, Blobs: map[uint64]uint64{},
	}
}

// checkManifest reads the manifest in use, and refuses a damaged one. Every edit in it is synced before the next is written, so
// a crash tears at most the last. A directory without a database has an empty one with the number 0.
func checkManifest(fs vfs.FS, dir string) (*Manifest, error) {
	desc, err := pebble.Peek(dir, fs)
	if err != nil || !desc.Exists {
		return NewManifest(0), err
	}
	name := fs.PathBase(desc.ManifestFilename)
	num, _ := layout.FileNumber(name, layout.ManifestPrefix, "")
	m := NewManifest(num)
	b, err := ReadManifest(fs, desc.ManifestFilename)
	if err == nil {
		err = CheckRecords(b)
	}
	if err == nil {
		m.Size = uint64(WalkRecords(b, 0, 0, func(edit []byte) { err = errors.Join(err, m.Apply(edit)) }))
	}
	if err != nil {
		return nil, fmt.Errorf("manifest %s: %w", name, err)
	}
	return m, nil
}

// ReadManifest returns the content of a manifest. A sector that a crash has lost is stored as zeros, which an encrypted file would turn
// into noise. So behind the intact records, stored zeros are returned as zeros, and a torn end looks as it does in clear.
func ReadManifest(fs vfs.FS, path string) ([]byte, error) {
	b, err := storefs.ReadFile(fs, path)
	if err != nil {
		return nil, err
	}
	at, _ := intactChunks(b)
	if at >= len(b) {
		return b, nil
	}
	stored, err := storefs.ReadFile(vfs.Root(fs), path)
	if err != nil || len(stored) != storefs.HeaderLen+len(b) {
		return b, err
	}
	for stored = stored[storefs.HeaderLen:]; at < len(b); at += sector - at%sector {
		if end := min(len(b), at+sector-at%sector); isZero(stored[at:end]) {
			clear(b[at:end])
		}
	}
	return b, nil
}

// editReader decodes the fields of an edit.
type editReader struct{ wire.Reader }

func (r *editReader) skip(numbers uint64) {
	for ; numbers > 0 && r.Err == nil; numbers-- {
		r.Uvarint()
	}
}

func (r *editReader) key() []byte {
	b := r.Bytes()
	return bytes.Clone(b[:max(0, len(b)-KeyTrailerLen)])
}

func (r *editReader) table(more bool) (num uint64, t ManifestTable) {
	r.skip(1)
	num = r.Uvarint()
	t = ManifestTable{File: num, Bytes: r.Uvarint(), Lo: r.key(), Hi: append(r.key(), 0)}
	r.skip(2)
	for more && r.Err == nil {
		switch r.Uvarint() {
		case MoreEnd:
			more = false
		case moreBacking:
			t.File = r.Uvarint()
		case MoreBlobs:
			r.skip(1)
			r.skip(2 * r.Uvarint())
		default:
			r.Bytes()
		}
	}
	return num, t
}

// Apply takes one edit.
func (m *Manifest) Apply(edit []byte) error {
	r := editReader{wire.Reader{Rest: edit}}
	for len(r.Rest) > 0 {
		switch tag := r.Uvarint(); tag {
		case tagComparer:
			r.Bytes()
		case tagFirstLog:
			m.FirstLog = r.Uvarint()
		case TagNextFile, TagLastSequence, tagPreviousLog:
			r.skip(1)
		case tagDeletedTable:
			r.skip(1)
			delete(m.Tables, r.Uvarint())
		case tagTable, TagTableWithMore:
			num, t := r.table(tag == TagTableWithMore)
			m.Tables[num] = t
		case tagBacking:
			file := r.Uvarint()
			m.backings[file] = r.Uvarint()
		case tagDeletedBacking:
			delete(m.backings, r.Uvarint())
		case TagBlob:
			r.skip(1)
			file := r.Uvarint()
			m.Blobs[file] = r.Uvarint()
			r.skip(2)
		case tagDeletedBlob:
			r.skip(1)
			delete(m.Blobs, r.Uvarint())
		default:
			return fmt.Errorf("a manifest record has the unknown field %d: %w", tag, storeerr.ErrCorrupt)
		}
	}
	if r.Err != nil {
		return fmt.Errorf("a manifest record is malformed: %w", storeerr.ErrCorrupt)
	}
	return nil
}

// Files returns the names of the tables and the blob files that are in use.
func (m *Manifest) Files() map[string]bool {
	names := make(map[string]bool)
	for _, t := range m.Tables {
		names[layout.TableName(t.File)] = true
	}
	for num := range m.backings {
		names[layout.TableName(num)] = true
	}
	for num := range m.Blobs {
		names[layout.BlobName(num)] = true
	}
	return names
}

// tableSizes returns the sizes of the sstables that are in use, by name.
func (m *Manifest) tableSizes() map[string]uint64 {
	sizes := make(map[string]uint64)
	for _, t := range m.Tables {
		sizes[layout.TableName(t.File)] = t.Bytes
	}
	for num, size := range m.backings { // their tables are only parts
		sizes[layout.TableName(num)] = size
	}
	return sizes
}

// StoreBytes returns the size of the tables and the blob files that are in use.
func (m *Manifest) StoreBytes() (n int64) {
	for _, t := range m.Tables {
		n += int64(t.Bytes)
	}
	for _, size := range m.Blobs {
		n += int64(size)
	}
	return n
}

// Reaches fails if the manifest has less than was once synced.
func (m *Manifest) Reaches(synced wal.FileEnd) error {
	switch {
	case !m.Before(synced):
		return nil
	case m.Num == synced.Num:
		return fmt.Errorf("manifest %s has lost its end: %d bytes are intact, but %d were synced: %w",
			layout.ManifestName(m.Num), m.Size, synced.Size, storeerr.ErrCorrupt)
	}
	return fmt.Errorf("manifest %s was in use, but no file marker.manifest.* names it: %w",
		layout.ManifestName(synced.Num), storeerr.ErrCorrupt)
}

// CheckBlobs fails if a blob file is missing or truncated. Pebble checks only sstables against its manifest, and would panic
// later.
func (m *Manifest) CheckBlobs(dir storefs.Dir) error {
	for _, num := range slices.Sorted(maps.Keys(m.Blobs)) {
		switch info, err := dir.Stat(dir.File(layout.BlobName(num))); {
		case errors.Is(err, os.ErrNotExist):
			return fmt.Errorf("the blob file %s is missing: %w", layout.BlobName(num), storeerr.ErrCorrupt)
		case err != nil:
			return err
		case uint64(info.Size()) < m.Blobs[num]:
			return fmt.Errorf("the blob file %s has only %d of %d bytes: %w",
				layout.BlobName(num), info.Size(), m.Blobs[num], storeerr.ErrCorrupt)
		}
	}
	return nil
}
