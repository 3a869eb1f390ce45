package input

import (
	"bufio"
	"bytes"
	"io"
)

// MaxLine is the longest row of a file: a value of the largest size, each byte escaped.
const MaxLine = 16 << 20

// ScanLines returns a scanner of lines that end with LF, CR LF or CR. It fails with bufio.ErrTooLong at a line of more than limit
// bytes. It looks at each byte once, however small the pieces are in which a long line arrives.
func ScanLines(text io.Reader, limit int) *bufio.Scanner {
	lines := bufio.NewScanner(text)
	lines.Buffer(make([]byte, min(limit, 64<<10)), limit)
	searched := 0 // bytes of the present line that are known not to end it
	lines.Split(func(data []byte, atEOF bool) (int, []byte, error) {
		end := len(data)
		if at := bytes.IndexAny(data[searched:], "\r\n"); at >= 0 {
			end = searched + at
		}
		rest := data[end:]
		if len(data) == 0 || !atEOF && (len(rest) == 0 || string(rest) == "\r") { // a line feed may follow
			searched = end
			return 0, nil, nil
		}
		searched = 0
		if bytes.HasPrefix(rest, []byte("\r\n")) {
			return end + 2, data[:end], nil
		}
		return min(end+1, len(data)), data[:end], nil
	})
	return lines
}
