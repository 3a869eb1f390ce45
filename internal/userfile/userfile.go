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

// ReadText is Read and Decode.
func ReadText(name string) ([]byte, error) {
	b, err := Read(name)
	if err != nil {
		return nil, err
	}
	text, err := Decode(b)
	if err != nil {
		return nil, &fs.PathError{Op: "read", Path: name, Err: err}
	}
	return text, nil
}

// Decode returns a text as UTF-8 without a byte order mark. The text is UTF-16 if it begins with such a mark, and otherwise UTF-8.
// Invalid UTF-8 is passed on, so that the caller can name its line.
func Decode(b []byte) ([]byte, error) {
	text, _, err := transform.Bytes(newDecoder(), b)
	return text, err
}

// Text is Decode for a stream. The caller may peek at the first 64 KiB.
func Text(r io.Reader) *bufio.Reader {
	return bufio.NewReaderSize(transform.NewReader(r, newDecoder()), 64<<10)
}

var (
	errNUL      = errors.New("it has a zero byte, so it is not text, or is UTF-16 without a byte order mark: save it as UTF-8")
	errBadUTF16 = errors.New("it is UTF-16 with an incomplete character: save it as UTF-8")
)

// decoder refuses what would otherwise become a wrong key or value without an error.
type decoder struct{ transform.Transformer }

func newDecoder() decoder { return decoder{unicode.BOMOverride(transform.Nop)} }

func (d decoder) Transform(dst, src []byte, atEOF bool) (nDst, nSrc int, err error) {
	nDst, nSrc, err = d.Transformer.Transform(dst, src, atEOF)
	// The text ends before the line with the fault, so that a reader of lines reports this error and not a line that is cut short.
	lineOf := func(at int) int { return bytes.LastIndexByte(dst[:at], '\n') + 1 }
	if at := bytes.IndexByte(dst[:nDst], 0); at >= 0 {
		return lineOf(at), nSrc, errNUL
	}
	replacement := []byte("\ufffd")
	if at := bytes.Index(dst[:nDst], replacement); at >= 0 && !bytes.Contains(src[:nSrc], replacement) {
		return lineOf(at), nSrc, errBadUTF16
	}
	return nDst, nSrc, err
}
