// Package userfile reads files that a user has named. The user may name a huge file or an endless device by mistake, so the
// package never reads more than a given limit into memory. It does not parse file formats.
package userfile

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"io/fs"
	"os"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// Limit is the most bytes that Read and ReadAll return. It is more than any file of settings, rules or credentials needs, a
// bundle of all public CAs included.
const Limit = 4 << 20

// ErrTooLarge says that a file has more than Limit bytes.
var ErrTooLarge = fmt.Errorf("has more than %d MiB, which is too large for this kind of file", Limit>>20)

// Read returns the content of a small file. Its errors are *fs.PathError.
func Read(name string) ([]byte, error) {
	f, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	b, err := ReadAll(f)
	if err == ErrTooLarge {
		err = &fs.PathError{Op: "read", Path: name, Err: err}
	}
	return b, err
}

// ReadAll is Read for an open file or a stream.
func ReadAll(r io.Reader) ([]byte, error) {
	b, err := io.ReadAll(io.LimitReader(r, Limit+1))
	if len(b) > Limit {
		return nil, ErrTooLarge
	}
	return b, err
}

// ReadText is Read for a text in any of the encodings that Text knows.
func ReadText(name string) ([]byte, error) {
	b, err := Read(name)
	if err != nil {
		return nil, err
	}
	return io.ReadAll(decode(bufio.NewReaderSize(bytes.NewReader(b), 16)))
}

// Text returns a text in UTF-8 or UTF-16 as UTF-8 without a byte order mark. Bytes of a UTF-8 file are passed on as they are, even
// invalid ones, so that the caller can refuse them. The caller may peek at the first 64 KiB.
func Text(r io.Reader) *bufio.Reader {
	const size = 64 << 10
	return bufio.NewReaderSize(decode(bufio.NewReaderSize(r, size)), size)
}

func decode(r *bufio.Reader) io.Reader {
	head, _ := r.Peek(4) // the next read meets the error again
	fromUTF16 := func(order unicode.Endianness) io.Reader {
		return transform.NewReader(r, unicode.UTF16(order, unicode.UseBOM).NewDecoder())
	}
	// Without a mark, UTF-16 shows in the zero bytes of its first two characters.
	zeros := func(at int) bool {
		return len(head) == 4 && head[at] == 0 && head[at+2] == 0 && head[1-at] != 0 && head[3-at] != 0
	}
	switch {
	case bytes.HasPrefix(head, []byte("\xef\xbb\xbf")):
		_, _ = r.Discard(3) // they are buffered
	case bytes.HasPrefix(head, []byte("\xff\xfe")), zeros(1):
		return fromUTF16(unicode.LittleEndian)
	case bytes.HasPrefix(head, []byte("\xfe\xff")), zeros(0):
		return fromUTF16(unicode.BigEndian)
	}
	return r
}
