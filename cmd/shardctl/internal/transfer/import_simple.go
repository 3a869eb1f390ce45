package transfer

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"encoding/json/jsontext"
	"unicode/utf8"
)

// simpleRows parses the usual lines of JSON without allocating: objects that have only the fields of an export, with strings as key
// and value. It leaves all other lines, and every error, to parseRow. BenchmarkParse compares the two.
type simpleRows struct {
	decoded []byte // the strings of the last line that had escapes or base64
}

// parse returns what parseRow would, or false. The row is valid until the line changes or the next call.
func (s *simpleRows) parse(line []byte) (row importRow, expires string, ok bool) {
	rest, ok := cutByte(line, '{')
	if !ok || !utf8.Valid(line) {
		return row, "", false
	}
	s.decoded = s.decoded[:0]
	var hasKey, hasValue bool
	for more := true; more; rest, more = cutByte(rest, ',') {
		var name, text []byte
		if name, rest, ok = s.cutString(rest); ok {
			rest, ok = cutByte(rest, ':')
		}
		if !ok {
			return row, "", false
		}
		if string(name) == "version" {
			rest, ok = cutNumber(rest)
		} else {
			text, rest, ok = s.cutString(rest)
		}
		if ok && (string(name) == "key_base64" || string(name) == "value_base64") {
			text, ok = s.decode(base64.StdEncoding.AppendDecode, text)
		}
		switch string(name) {
		case "key", "key_base64":
			row.key, ok, hasKey = text, ok && !hasKey, true
		case "value", "value_base64":
			row.value, ok, hasValue = text, ok && !hasValue, true
		case expiresColumn:
			expires = string(text)
		case "version":
		default:
			ok = false
		}
		if !ok {
			return row, "", false
		}
	}
	rest, ok = cutByte(rest, '}')
	return row, expires, ok && hasKey && hasValue && len(skipSpaces(rest)) == 0
}

func skipSpaces(text []byte) []byte { return bytes.TrimLeft(text, " ") }

// cutByte returns the text after c, if it begins with that.
func cutByte(text []byte, c byte) (rest []byte, ok bool) {
	if text = skipSpaces(text); len(text) == 0 || text[0] != c {
		return text, false
	}
	return text[1:], true
}

// cutNumber returns the text after a positive integer, if it begins with one.
func cutNumber(text []byte) (rest []byte, ok bool) {
	text = skipSpaces(text)
	rest = bytes.TrimLeft(text, "0123456789")
	return rest, len(rest) < len(text) && text[0] != '0'
}

// cutString returns the content of a string and the text after it, if the text begins with one.
func (s *simpleRows) cutString(text []byte) (content, rest []byte, ok bool) {
	if text = skipSpaces(text); len(text) == 0 || text[0] != '"' {
		return nil, nil, false
	}
	hasEscapes := false
	for i := 1; i < len(text); i++ {
		switch i += plainBytes(text[i : len(text)-1]); {
		case text[i] == '"' && hasEscapes:
			content, ok = s.decode(jsontext.AppendUnquote[[]byte], text[:i+1])
			return content, text[i+1:], ok
		case text[i] == '"':
			return text[1:i], text[i+1:], true
		case text[i] == '\\':
			hasEscapes = true
			i++
		default:
			return nil, nil, false
		}
	}
	return nil, nil, false
}

func (s *simpleRows) decode(appendDecoded func(to, from []byte) ([]byte, error), text []byte) (_ []byte, ok bool) {
	var err error
	at := len(s.decoded)
	s.decoded, err = appendDecoded(s.decoded, text)
	return s.decoded[at:], err == nil
}

// plainBytes returns the number of bytes before the first quote, backslash or control character. It tests eight bytes at a time.
func plainBytes(text []byte) (n int) {
	const ones, highs = 0x0101010101010101, 0x8080808080808080
	for ; n+8 <= len(text); n += 8 {
		word := binary.LittleEndian.Uint64(text[n:])
		// Subtracting c sets the high bit of an ASCII byte that is below c, and the XOR turns a wanted byte into 0.
		if ((word-ones*' ')|((word^ones*'"')-ones)|((word^ones*'\\')-ones))&^word&highs != 0 {
			break
		}
	}
	for n < len(text) && text[n] >= ' ' && text[n] != '"' && text[n] != '\\' {
		n++
	}
	return n
}
