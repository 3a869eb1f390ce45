package cli

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"unicode"
	"unicode/utf8"
)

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
