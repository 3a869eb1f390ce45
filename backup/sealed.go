package backup

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"io"
	"slices"

	"github.com/shardd/shardd/internal/keyfile"
)

// An encrypted object is a header and one or more sealed blocks. Numbers are big-endian.
//
//	header  "SHARDENC" | u8 version | 8 bytes key id | 32 bytes salt | u32 CRC-32C of all that and of the object's name
//	block   64 KiB of the content, encrypted with AES-256-GCM | 16 bytes tag
//
// The last block, and only that one, has less than 64 KiB of content, perhaps none. Block i therefore begins at a fixed offset, and
// can be read with the header alone. Its nonce is i. The object's key is derived with HKDF-SHA256 from the master key, the salt
// and the object's name. So a block is accepted only at its own position, and an object only under its own name.
//
// The CRC tells a damaged or misplaced object from one whose key the reader lacks. Later versions must keep the header's layout.

const (
	sealMagic   = "SHARDENC"
	sealVersion = 1
	saltBytes   = 32

	keyIDAt    = len(sealMagic) + 1
	saltAt     = keyIDAt + keyfile.IDBytes
	headerCRC  = saltAt + saltBytes
	sealHeader = headerCRC + 4

	sealContent = 64 << 10
	sealTag     = 16
	sealBlock   = sealContent + sealTag
)

// contentSize returns the size of the content of an encrypted object, or -1 if no such object has the stored size.
func contentSize(stored int64) int64 {
	blocks := stored - int64(sealHeader)
	if last := blocks%sealBlock - sealTag; last >= 0 {
		return blocks/sealBlock*sealContent + last
	}
	return -1
}

func headerSum(name string, header []byte) uint32 {
	return crc(slices.Concat(header[:headerCRC], []byte(name)))
}

func objectCipher(key keyfile.Key, salt []byte, name string) (cipher.AEAD, error) {
	derived, err := key.Derive(salt, "shardd backup object 1 "+name)
	if err != nil {
		return nil, err
	}
	block, err := aes.NewCipher(derived)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCM(block)
}

// nonce counts the blocks of an object.
type nonce [12]byte

func (n *nonce) increment() { binary.BigEndian.PutUint64(n[4:], binary.BigEndian.Uint64(n[4:])+1) }

// seal returns an encrypted object. It uses the memory of buf if that is large enough.
func seal(buf []byte, key keyfile.Key, name string, content []byte) ([]byte, error) {
	out := slices.Grow(buf[:0], sealHeader+len(content)+(len(content)/sealContent+1)*sealTag)
	out, err := hex.AppendDecode(append(append(out, sealMagic...), sealVersion), []byte(key.ID))
	if err != nil {
		return nil, err
	}
	out = out[:headerCRC]
	_, _ = rand.Read(out[saltAt:]) // never fails
	aead, err := objectCipher(key, out[saltAt:], name)
	if err != nil {
		return nil, err
	}
	out = binary.BigEndian.AppendUint32(out, headerSum(name, out))
	var next nonce
	for at := 0; at <= len(content); at += sealContent {
		out = aead.Seal(out, next[:], content[at:min(at+sealContent, len(content))], nil)
		next.increment()
	}
	return out, nil
}

func damaged(name, format string, args ...any) error {
	return fmt.Errorf("%s is %w: %s", name, ErrDamaged, fmt.Sprintf(format, args...))
}

// parseHeader returns the key id and the salt in the first bytes of an object.
func parseHeader(name string, header []byte) (keyID string, salt []byte, _ error) {
	switch {
	case !bytes.HasPrefix(header, []byte(sealMagic)):
		return "", nil, damaged(name, "it lacks the header of an encrypted file")
	case len(header) < sealHeader || headerSum(name, header) != binary.BigEndian.Uint32(header[headerCRC:]):
		return "", nil, damaged(name, "its header does not match its checksum, or it was written under another name")
	case header[len(sealMagic)] != sealVersion:
		return "", nil, fmt.Errorf("%w: %s has encryption format %d, which needs a newer release", ErrLocation, name, header[len(sealMagic)])
	}
	return hex.EncodeToString(header[keyIDAt:saltAt]), header[saltAt:headerCRC], nil
}

// unsealer reads the content of an encrypted object. It returns only bytes that it has authenticated, and io.EOF only after the
// last block.
type unsealer struct {
	io.Closer
	in          io.Reader // behind the header
	name, keyID string
	aead        cipher.AEAD

	next        nonce
	offset      int64 // of the next block
	block, rest []byte
	err         error
}

func (u *unsealer) Read(p []byte) (int, error) {
	for len(u.rest) == 0 {
		if u.err != nil {
			return 0, u.err
		}
		u.rest, u.err = u.readBlock()
	}
	n := copy(p, u.rest)
	u.rest = u.rest[n:]
	return n, nil
}

// readBlock returns io.EOF together with the last block.
func (u *unsealer) readBlock() ([]byte, error) {
	n, err := readUpTo(u.in, u.block)
	if err != nil {
		return nil, err
	}
	content, err := u.aead.Open(u.block[:0], u.next[:], u.block[:n], nil)
	if err != nil {
		return nil, damaged(u.name, "the encrypted block at byte %d fails authentication", u.offset)
	}
	u.next.increment()
	u.offset += sealBlock
	if n < sealBlock {
		return content, io.EOF
	}
	return content, nil
}

// readUpTo fills p, unless the object ends first.
func readUpTo(r io.Reader, p []byte) (int, error) {
	n, err := io.ReadFull(r, p)
	if err == io.EOF || err == io.ErrUnexpectedEOF { // a Storage wraps the errors of a broken connection
		return n, nil
	}
	return n, err
}
