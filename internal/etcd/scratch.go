package etcd

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"os"
)

// scratchFile is a temporary file for a snapshot, which has all keys, values and password hashes of an etcd. The temporary
// directory may lie on the volume of an encrypted node, where deleting a file would leave its blocks behind. So the file is
// encrypted with AES-CTR, under a key that exists only in this process. It has no name, so a killed process leaves no file either.
//
// Each byte is written once, so no part of the key stream is used twice. The snapshot's own hash detects any change.
type scratchFile struct {
	file *os.File
	key  cipher.Block
	size int64
}

func newScratchFile() (*scratchFile, error) {
	secret := make([]byte, 32)
	_, _ = rand.Read(secret) // never fails
	key, err := aes.NewCipher(secret)
	if err != nil {
		return nil, err
	}
	file, err := os.CreateTemp("", "etcd-snapshot-")
	if err != nil {
		return nil, err
	}
	err = os.Remove(file.Name())
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return &scratchFile{file: file, key: key}, nil
}

// Write appends to the file.
func (f *scratchFile) Write(p []byte) (int, error) {
	encrypted := make([]byte, len(p))
	f.streamAt(f.size).XORKeyStream(encrypted, p)
	n, err := f.file.Write(encrypted)
	f.size += int64(n)
	return n, err
}

// ReadAt implements io.ReaderAt.
func (f *scratchFile) ReadAt(p []byte, offset int64) (int, error) {
	n, err := f.file.ReadAt(p, offset)
	f.streamAt(offset).XORKeyStream(p[:n], p[:n])
	return n, err
}

// Close frees the file's space.
func (f *scratchFile) Close() error { return f.file.Close() }

// streamAt returns the key stream from an offset on.
func (f *scratchFile) streamAt(offset int64) cipher.Stream {
	var counter, skipped [aes.BlockSize]byte
	binary.BigEndian.PutUint64(counter[8:], uint64(offset)/aes.BlockSize)
	stream := cipher.NewCTR(f.key, counter[:])
	stream.XORKeyStream(skipped[:], skipped[:uint64(offset)%aes.BlockSize])
	return stream
}
