package base

import (
	"bytes"
	"strconv"
	"unicode/utf16"
	"unicode/utf8"
)

// HasLoneSurrogate reports whether JSON has an escape for half of a surrogate pair, which encoding/json would replace by U+FFFD.
func HasLoneSurrogate(text []byte) bool {
	const size = len(`\u0000`)
	escaped := func(b []byte) rune { // -1 unless b begins with \uXXXX
		if len(b) >= size && b[0] == '\\' && b[1] == 'u' {
			if r, err := strconv.ParseUint(string(b[2:size]), 16, 16); err == nil {
				return rune(r)
			}
		}
		return -1
	}
	for {
		at := bytes.IndexByte(text, '\\')
		if at < 0 || at == len(text)-1 {
			return false
		}
		switch text = text[at:]; {
		case !utf16.IsSurrogate(escaped(text)):
			text = text[2:]
		case utf16.DecodeRune(escaped(text), escaped(text[size:])) == utf8.RuneError:
			return true
		default:
			text = text[2*size:]
		}
	}
}
