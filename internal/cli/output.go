package cli

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"regexp"
	"strings"
	"text/tabwriter"
	"unicode"
	"unicode/utf8"
)

// Table returns rows under a header, columns aligned by spaces, no trailing blanks.
func Table(header []string, rows [][]string) string {
	return aligned(append([][]string{header}, rows...))
}

// Width is how wide text for people may be.
const Width = 100

// Wrapped is like Table, but wraps the last column to fit into Width. The last column gets at least a third of Width.
func Wrapped(header []string, rows [][]string) string {
	last := len(header) - 1
	left := Width
	for i := range last {
		widest := len(header[i])
		for _, r := range rows {
			widest = max(widest, utf8.RuneCountInString(r[i]))
		}
		left -= widest + 2
	}
	var out [][]string
	for _, r := range rows {
		for i, line := range Wrap(r[last], max(left, Width/3)) {
			next := make([]string, len(header))
			if i == 0 {
				copy(next, r)
			}
			next[last] = line
			out = append(out, next)
		}
	}
	return Table(header, out)
}

// wordOrCommand matches what Wrap keeps on one line: a word, or a command in backquotes, which users copy.
var wordOrCommand = regexp.MustCompile("(?:`[^`\n]*`|\\S)+")

// Wrap breaks text into lines of at most width characters. A word or a command that is longer gets its own line.
func Wrap(text string, width int) []string {
	lines := []string{""}
	for _, word := range wordOrCommand.FindAllString(text, -1) {
		switch l := &lines[len(lines)-1]; {
		case *l == "":
			*l = word
		case utf8.RuneCountInString(*l)+1+utf8.RuneCountInString(word) <= width:
			*l += " " + word
		default:
			lines = append(lines, word)
		}
	}
	return lines
}

// Fields returns name: value lines with the values aligned; pairs with an empty value are left out.
func Fields(pairs ...string) string {
	var rows [][]string
	for i := 0; i+1 < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			rows = append(rows, pairs[i:i+2])
		}
	}
	return aligned(rows)
}

func aligned(rows [][]string) string {
	var b strings.Builder
	tw := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	for _, r := range rows {
		fmt.Fprintln(tw, strings.Join(r, "\t"))
	}
	_ = tw.Flush() // writing to a strings.Builder never fails
	lines := strings.Split(b.String(), "\n")
	for i, l := range lines {
		lines[i] = strings.TrimRight(l, " ")
	}
	return strings.Join(lines, "\n")
}

// Bytes shows a size for people: 512 B, 3.4 MiB.
func Bytes(n uint64) string {
	const k = 1024
	if n < k {
		return fmt.Sprintf("%d B", n)
	}
	f, units := float64(n), []string{"KiB", "MiB", "GiB", "TiB", "PiB", "EiB"}
	i := -1
	for f >= k && i < len(units)-1 {
		f /= k
		i++
	}
	return fmt.Sprintf("%.1f %s", f, units[i])
}

// JSON writes one value, indented.
func JSON(w io.Writer, v any) error {
	enc := NewJSONEncoder(w)
	enc.SetIndent("", "  ")
	return enc.Encode(v)
}

// NewJSONEncoder returns an encoder whose output cannot control a terminal.
func NewJSONEncoder(w io.Writer) *json.Encoder {
	enc := json.NewEncoder(controlEscaper{w})
	enc.SetEscapeHTML(false)
	return enc
}

// IsControl reports whether a character controls a terminal or changes the direction of text.
func IsControl(r rune) bool {
	return unicode.IsControl(r) || r > unicode.MaxLatin1 && unicode.Is(unicode.Bidi_Control, r)
}

// controlEscaper escapes the control characters that encoding/json leaves as they are. They occur only within strings, and the
// encoder writes each value in one piece.
type controlEscaper struct{ w io.Writer }

// Write implements io.Writer.
func (e controlEscaper) Write(p []byte) (int, error) {
	var escaped []byte
	for rest := p; ; {
		at := bytes.IndexFunc(rest, func(r rune) bool { return r > '~' && IsControl(r) })
		if at < 0 {
			if escaped != nil {
				rest = append(escaped, rest...)
			}
			if _, err := e.w.Write(rest); err != nil {
				return 0, err
			}
			return len(p), nil
		}
		r, size := utf8.DecodeRune(rest[at:])
		escaped, rest = fmt.Appendf(escaped, `%s\u%04x`, rest[:at], r), rest[at+size:]
	}
}
