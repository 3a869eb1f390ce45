package storefs

import (
	"errors"
	"fmt"
	"strings"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/keyfile"
)

// Encrypted is the innermost file system of a store that has a key file. It encrypts the files that can hold rows, and the layers
// above see only their content. Each file names its key in its own header (cipher.go). So there is no registry that a crash or a full
// disk could damage, and links and renames need nothing.
//
// CTR gives away the XOR of two contents that share a key and a counter, and the logs overwrite old files. Two rules prevent that:
//
// INVARIANT(salt): every handle that writes draws a new salt, and begins by writing its header.
// INVARIANT(once): a handle writes only forwards. A write that is repeated after a failure continues behind the bytes that were written.
//
// So the old content of a recycled log turns into noise, and so do the zeros of a sector that a crash has lost. The logs already expect
// any bytes behind their end. Only the manifest expects zeros; see precheck.ReadManifest. Nothing here detects damage or tampering.
// One flipped bit on the disk is one flipped bit in the content, whose checksums find it as they do in clear.
//
// The keys are fixed while the store is open, and a store never appends to a file of an earlier process run. So a file under another
// key than the first is immutable, and Replace can exchange it for a copy while Pebble reads it.
type Encrypted struct {
	vfs.FS
	keys   keyfile.Ring
	tables map[string]uint64 // see ExpectTables

	// names is held exclusively by Replace, and shared by all that open a file or give a name to another file.
	names sync.RWMutex
	mu    struct { // taken after names
		sync.Mutex
		outdated map[*replaceable]string // the paths of the open tables that Replace may exchange
	}
}

// Encrypt returns a file system that writes with the first of the keys, and reads with all. There must be at least one.
func Encrypt(fs vfs.FS, keys keyfile.Ring) *Encrypted {
	e := &Encrypted{FS: fs, keys: keys}
	e.mu.outdated = make(map[*replaceable]string)
	return e
}

// Unwrap is part of vfs.FS.
func (e *Encrypted) Unwrap() vfs.FS { return e.FS }

func (e *Encrypted) covers(path string) bool {
	name := e.PathBase(path)
	return layout.IsTable(name) || layout.HoldsRows(name) || strings.HasPrefix(name, layout.ScratchPrefix)
}

// KeyOf returns the id of the key of a file, or keyfile.None, and the size of the file with its header. fs must not be an Encrypted.
func KeyOf(fs vfs.FS, path string) (id string, size int64, err error) {
	file, err := fs.Open(path)
	if err != nil {
		return "", 0, err
	}
	info, err := file.Stat() // first, because a file that is still empty may get its header at any time
	if err != nil {
		return "", 0, errors.Join(err, file.Close())
	}
	h, err := readHeader(file)
	return h.keyID, info.Size(), errors.Join(err, file.Close())
}

func (e *Encrypted) keystream(path string, h header) (keystream, error) {
	key, ok := e.keys.Find(h.keyID)
	if !ok {
		return nil, fmt.Errorf("%s needs the key %s: %w", e.PathBase(path), h.keyID, storeerr.ErrKey)
	}
	return newKeystream(key, h)
}

func (e *Encrypted) Open(path string, opts ...vfs.OpenOption) (vfs.File, error) {
	if !e.covers(path) {
		return e.FS.Open(path, opts...)
	}
	e.names.RLock()
	defer e.names.RUnlock()
	file, current, err := e.open(path, opts)
	if err != nil || current || !layout.IsTable(path) {
		return file, err
	}
	r := &replaceable{File: file, fs: e, opts: opts}
	r.mu.file = file
	e.mu.Lock()
	defer e.mu.Unlock()
	e.mu.outdated[r] = path
	return r, nil
}

// open opens a file for reading, and reports whether it is known to have the current key.
func (e *Encrypted) open(path string, opts []vfs.OpenOption) (_ vfs.File, current bool, err error) {
	file, err := e.FS.Open(path, opts...)
	if err != nil {
		return nil, false, err
	}
	f := &decryptingFile{File: file, fs: e, path: path}
	h, err := readHeader(file)
	switch {
	case BadSector(err):
		return f, false, nil // the reads try again, because their callers know how to tell a brief failure from damage
	case err == nil && !h.encrypted():
		return file, h.keyID == e.keys.Current(), nil
	case err == nil:
		err = f.use(h)
	}
	if err != nil {
		return nil, false, errors.Join(err, file.Close())
	}
	return f, h.keyID == e.keys.Current(), nil
}

// contentInfo describes an encrypted file without its header. A file that is shorter than its header is empty.
type contentInfo struct{ vfs.FileInfo }

func (i contentInfo) Size() int64 { return max(i.FileInfo.Size()-HeaderLen, 0) }

// IsEncrypted reports whether a result of Stat describes an encrypted file.
func IsEncrypted(info vfs.FileInfo) bool {
	_, ok := info.(contentInfo)
	return ok
}

// ExpectTables tells the Encrypted below fs, if there is one, the sizes that the manifest lists for the tables, by name. Call it
// before Pebble opens. Pebble would refuse the whole store for a table that has lost its header, and thus seems too long.
func ExpectTables(fs vfs.FS, sizes func() map[string]uint64) {
	for ; fs != nil; fs = fs.Unwrap() {
		if e, ok := fs.(*Encrypted); ok {
			e.tables = sizes()
		}
	}
}

func (e *Encrypted) Stat(path string) (vfs.FileInfo, error) {
	if !e.covers(path) {
		return e.FS.Stat(path)
	}
	file, err := e.FS.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close() // it is only read
	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	h, err := readHeader(file)
	if err != nil && !BadSector(err) { // the reader of the file will meet that error
		return nil, err
	}
	return e.describe(path, info, h.encrypted(), err != nil), nil
}

// describe leaves the header out of the size of a file. If the header is lost or unreadable, the manifest tells whether there is one. A
// table that it has not listed was written by this process run.
func (e *Encrypted) describe(path string, info vfs.FileInfo, encrypted, unreadable bool) vfs.FileInfo {
	listed, ok := e.tables[e.PathBase(path)]
	if encrypted || ok && uint64(info.Size()) == listed+HeaderLen || !ok && unreadable && e.keys.Current() != keyfile.None {
		return contentInfo{info}
	}
	return info
}

// forWriting opens a file, and wraps it if it is to be encrypted.
func (e *Encrypted) forWriting(path string, open func() (vfs.File, error)) (vfs.File, error) {
	e.names.RLock()
	defer e.names.RUnlock()
	if !e.covers(path) || e.keys.Current() == keyfile.None {
		return open()
	}
	f := &encryptingFile{decryptingFile: decryptingFile{fs: e, path: path}, header: newHeader(e.keys.Current())}
	err := f.use(f.header)
	if err == nil {
		f.File, err = open()
	}
	if err != nil {
		return nil, err
	}
	return f, nil
}

func (e *Encrypted) Create(path string, c vfs.DiskWriteCategory) (vfs.File, error) {
	return e.forWriting(path, func() (vfs.File, error) { return e.FS.Create(path, c) })
}

// OpenReadWrite can sync an encrypted file, or write it again from its start. It cannot read the old content.
func (e *Encrypted) OpenReadWrite(path string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	return e.forWriting(path, func() (vfs.File, error) { return e.FS.OpenReadWrite(path, c, opts...) })
}

// ReuseForWrite recycles only a file under the current key. The header would otherwise hide what is left of the old content.
func (e *Encrypted) ReuseForWrite(from, to string, c vfs.DiskWriteCategory) (vfs.File, error) {
	return e.forWriting(to, func() (vfs.File, error) {
		if id, _, err := KeyOf(e.FS, from); err == nil && id == e.keys.Current() {
			return e.FS.ReuseForWrite(from, to, c)
		}
		file, err := e.FS.Create(to, c)
		if err == nil {
			_ = e.FS.Remove(from) // if this fails, the file is converted, and the next start deletes it
		}
		return file, err
	})
}

func (e *Encrypted) Rename(from, to string) error {
	e.names.RLock()
	defer e.names.RUnlock()
	return e.FS.Rename(from, to)
}

func (e *Encrypted) Remove(path string) error {
	e.names.RLock()
	defer e.names.RUnlock()
	return e.FS.Remove(path)
}

func (e *Encrypted) RemoveAll(path string) error {
	e.names.RLock()
	defer e.names.RUnlock()
	return e.FS.RemoveAll(path)
}

// Replace renames a synced copy over its original, and moves the open readers of the original to the copy. Pebble's cache of files would
// otherwise keep the original on the disk. Replace does nothing if the original is gone, or has meanwhile been written again.
func (e *Encrypted) Replace(original, copied string) error {
	var spare []vfs.File // closed after the lock is released, because freeing the blocks of a large file takes time
	defer func() {
		for _, file := range spare {
			_ = file.Close() // it was only read
		}
	}()
	e.names.Lock()
	defer e.names.Unlock()
	id, size, err := KeyOf(e.FS, original)
	if err != nil || size == 0 || id == e.keys.Current() {
		return IgnoreMissing(err)
	}
	held, err := e.FS.Open(original)
	if err != nil {
		return err
	}
	spare = append(spare, held)
	readers := e.readersOf(original)
	for _, r := range readers {
		file, _, err := e.open(copied, r.opts)
		if err != nil {
			return err
		}
		spare = append(spare, file)
	}
	if err := e.FS.Rename(copied, original); err != nil {
		return err
	}
	for i, r := range readers {
		spare[1+i] = r.exchange(spare[1+i])
	}
	return nil
}

func (e *Encrypted) readersOf(path string) (readers []*replaceable) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for r, of := range e.mu.outdated {
		if of == path {
			readers = append(readers, r)
		}
	}
	return readers
}
