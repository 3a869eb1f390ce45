package wire

import (
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/internal/base"
)

// Reader reads the fields of a record one after the other. It keeps the first error and returns zeros from then on, so a caller
// can read all fields and check Err once. Its own errors wrap base.ErrCorrupt. It allocates only when it fails.
type Reader struct {
	What string // names the record in errors
	Rest []byte // the bytes that have not been read
	Err  error
}

// Fail records that the record is corrupt, unless there already is an error. problem continues a sentence that begins with What.
func (r *Reader) Fail(problem string) {
	if r.Err == nil {
		r.Err = fmt.Errorf("%s %s: %w", r.What, problem, base.ErrCorrupt)
	}
	r.Rest = nil
}

// Take returns the next n bytes, without copying them.
func (r *Reader) Take(n int) (b []byte) {
	if r.Err != nil || n < 0 || n > len(r.Rest) {
		r.Fail(fmt.Sprintf("is truncated: %d bytes are left, but %d are needed", len(r.Rest), n))
		return nil
	}
	b, r.Rest = r.Rest[:n:n], r.Rest[n:]
	return b
}

// Fixed reads a big-endian number of up to eight bytes.
func (r *Reader) Fixed(bytes int) (v uint64) {
	for _, b := range r.Take(bytes) {
		v = v<<8 | uint64(b)
	}
	return v
}

// Uvarint reads what binary.AppendUvarint has written.
func (r *Reader) Uvarint() uint64 {
	v, n := binary.Uvarint(r.Rest)
	if n <= 0 {
		r.Fail("has an invalid number")
		return 0
	}
	r.Rest = r.Rest[n:]
	return v
}

// Varint reads what binary.AppendVarint has written.
func (r *Reader) Varint() int64 {
	v := r.Uvarint()
	return int64(v>>1) ^ -int64(v&1)
}

// Bytes reads a length as a Uvarint, and returns that many bytes without copying them.
func (r *Reader) Bytes() []byte { return r.Take(int(r.Uvarint())) }
