// Package userfile reads files that a user has named. The user may name a huge file or an endless device by mistake, so the
// package never reads more than a given limit into memory. It does not parse file formats.
package userfile

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"

	"golang.org/x/text/encoding"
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

// ErrBadUTF16 says that a text looks like UTF-16, but is not valid.
var ErrBadUTF16 = errors.New("the text begins like UTF-16, but has an incomplete character: save it as UTF-8")

// Decode is Text for bytes that are already in memory, such as the body of a request. It does not copy UTF-8. It returns ErrBadUTF16
// where Text would replace a character.
func Decode(b []byte) ([]byte, error) {
	utf16, mark := detect(b)
	b = b[mark:]
	if utf16 == nil {
		return b, nil
	}
	text, err := utf16.NewDecoder().Bytes(b)
	if err != nil {
		return nil, ErrBadUTF16
	}
	if bytes.Contains(text, []byte("\ufffd")) { // the original may have had that character too
		if again, err := utf16.NewEncoder().Bytes(text); err != nil || !bytes.Equal(again, b) {
			return nil, ErrBadUTF16
		}
	}
	return text, nil
}

func decode(r *bufio.Reader) io.Reader {
	head, _ := r.Peek(4) // the next read meets the error again
	utf16, mark := detect(head)
	_, _ = r.Discard(mark) // they are buffered
	if utf16 == nil {
		return r
	}
	return transform.NewReader(r, utf16.NewDecoder())
}

// detect returns the encoding of a text, or nil for UTF-8, and the length of its byte order mark.
func detect(head []byte) (utf16 encoding.Encoding, mark int) {
	// Without a mark, UTF-16 shows in the zero bytes of its first two characters.
	zeros := func(at int) bool {
		return len(head) >= 4 && head[at] == 0 && head[at+2] == 0 && head[1-at] != 0 && head[3-at] != 0
	}
	in := func(order unicode.Endianness) encoding.Encoding { return unicode.UTF16(order, unicode.IgnoreBOM) }
	switch {
	case bytes.HasPrefix(head, []byte("\xef\xbb\xbf")):
		return nil, 3
	case bytes.HasPrefix(head, []byte("\xff\xfe")):
		return in(unicode.LittleEndian), 2
	case bytes.HasPrefix(head, []byte("\xfe\xff")):
		return in(unicode.BigEndian), 2
	case zeros(1):
		return in(unicode.LittleEndian), 0
	case zeros(0):
		return in(unicode.BigEndian), 0
	}
	return nil, 0
}
