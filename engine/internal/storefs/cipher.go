package storefs

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"io"
	"reflect"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/keyfile"
)

// An encrypted file is a header of one page, and then its content in AES-256-CTR:
//
//	"shardd encrypted" | 2 x { u8 version | 8 bytes key id | 32 bytes salt | u32 crc } | zeros
//
// The file's key is HKDF-SHA256 of the master key and the salt. The counter is the number of the 16-byte block within the content.
// A whole page keeps the content aligned for direct I/O, and keeps its sectors where they would be in clear.
//
// The second copy of the record keeps one flipped bit from costing the whole file, and so does accepting one wrong byte in the magic.
// No client can make a file in clear look encrypted, because every such file begins with at least four bytes of ours or Pebble's.
const (
	HeaderLen = 4096

	headerMagic     = "shardd encrypted"
	saltLen         = 32
	headerRecordLen = 1 + keyfile.IDBytes + saltLen + layout.CRCLen
	headerUsedLen   = len(headerMagic) + 2*headerRecordLen
	fileKeyInfo     = "shardd store file 1"
)

// header describes an encrypted file. A file in clear has the key id keyfile.None.
type header struct {
	keyID string
	salt  [saltLen]byte
}

func (h header) encrypted() bool { return h.keyID != keyfile.None }

// newHeader draws a salt, and thus a key that has never been used.
func newHeader(keyID string) header {
	h := header{keyID: keyID}
	_, _ = rand.Read(h.salt[:]) // it never fails
	return h
}

// put fills a page with the header.
func (h header) put(page []byte) {
	record, _ := hex.AppendDecode([]byte{layout.V1}, []byte(h.keyID)) // package keyfile has made the id
	record = layout.SealCRC(append(record, h.salt[:]...))
	clear(page)
	n := copy(page, headerMagic)
	copy(page[n:], bytes.Repeat(record, 2))
}

// readHeader takes a file without an intact header for one in clear. If it was encrypted, its content then fails its own checksums.
func readHeader(file vfs.File) (header, error) {
	h, b := header{keyID: keyfile.None}, make([]byte, headerUsedLen)
	if _, err := file.ReadAt(b, 0); err != nil && err != io.EOF {
		return h, err
	}
	wrong := 0
	for i := range len(headerMagic) {
		if b[i] != headerMagic[i] {
			wrong++
		}
	}
	if wrong > 1 {
		return h, nil
	}
	for b = b[len(headerMagic):]; len(b) > 0; b = b[headerRecordLen:] {
		if record, err := layout.OpenCRC("header", b[:headerRecordLen]); err == nil {
			h.keyID = hex.EncodeToString(record[1:][:keyfile.IDBytes])
			copy(h.salt[:], record[1+keyfile.IDBytes:])
			return h, base.CheckLayout("header of an encrypted file", record[0], layout.V1, layout.V1)
		}
	}
	return h, nil
}

// BadSector reports whether the disk cannot read some bytes of a file, now or for good.
func BadSector(err error) bool { return errors.Is(err, syscall.EIO) || errors.Is(err, syscall.EBADMSG) }

// keystream is AES-CTR at any offset. It is safe for concurrent use.
type keystream interface {
	XORKeyStreamAt(dst, src []byte, offset uint64)
}

// newKeystream expands the key of a file.
//
// cipher.NewCTR can only start a stream, for which it allocates a copy of the expanded key. But the value that it wraps can seek, and
// reflection reaches it. If a release of Go changes that, reads become slower and stay correct, and TestDecryptingDoesNotAllocate fails.
func newKeystream(master keyfile.Key, h header) (keystream, error) {
	key, err := master.Derive(h.salt[:], fileKeyInfo)
	if err != nil {
		return nil, err
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	wrapper := reflect.ValueOf(cipher.NewCTR(block, make([]byte, aes.BlockSize)))
	if wrapper.Kind() == reflect.Struct && wrapper.NumField() == 1 && wrapper.Field(0).Kind() == reflect.Pointer {
		inner := wrapper.Field(0)
		if s, ok := reflect.NewAt(inner.Type().Elem(), inner.UnsafePointer()).Interface().(keystream); ok {
			return s, nil
		}
	}
	return restartedCTR{block}, nil
}

// restartedCTR is a keystream that needs only the public API.
type restartedCTR struct{ block cipher.Block }

func (c restartedCTR) XORKeyStreamAt(dst, src []byte, offset uint64) {
	var counter, skipped [aes.BlockSize]byte
	binary.BigEndian.PutUint64(counter[8:], offset/aes.BlockSize)
	stream := cipher.NewCTR(c.block, counter[:])
	stream.XORKeyStream(skipped[:], skipped[:offset%aes.BlockSize])
	stream.XORKeyStream(dst, src)
}
