package config

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// YAMLText returns the text of a YAML file as editors, shells and web pages leave it: in UTF-8 or UTF-16, with or without a
// byte order mark, with the line ends of any system. A tab at the beginning of a line, which YAML forbids, counts as two
// blanks, and so indents as far as the "- " of a list.
func YAMLText(file []byte) (string, error) {
	s := string(bytes.TrimPrefix(file, []byte("\xef\xbb\xbf")))
	if order := utf16Order(file); order != nil {
		var err error
		if s, err = fromUTF16(file, order); err != nil {
			return "", err
		}
	}
	s = strings.ReplaceAll(strings.ReplaceAll(s, "\r\n", "\n"), "\r", "\n")
	// A character that was lost on the way stands as U+FFFD in some files.
	if at := strings.IndexRune(s, utf8.RuneError); at >= 0 {
		return "", fmt.Errorf("line %d has characters that are not UTF-8: save the file as UTF-8, and write binary keys in "+
			"hex (0x...)", 1+strings.Count(s[:at], "\n"))
	}
	return expandIndents(s), nil
}

// CheckPasted names the first line of a YAML text that copying from a web page has spoiled. The parser's own errors for these
// name another line or none, and a non-breaking space cannot be seen.
func CheckPasted(text string) error {
	for i, line := range strings.Split(text, "\n") {
		switch {
		case strings.HasPrefix(line, "```"):
			return fmt.Errorf("line %d is a Markdown code fence: remove it", i+1)
		case keyAndNBSP.MatchString(line):
			return fmt.Errorf("line %d has a non-breaking space after the colon: replace it with a normal space", i+1)
		}
	}
	return nil
}

var keyAndNBSP = regexp.MustCompile(`^ *(- +)?[\w-]+:\x{a0}`)

// utf16Order returns the byte order of a text in UTF-16, nil if it is not. Without a mark the first character tells, since
// a document begins with one from ASCII.
func utf16Order(b []byte) binary.ByteOrder {
	switch {
	case len(b) < 2:
		return nil
	case b[0] == 0xff && b[1] == 0xfe, b[0] != 0 && b[0] < utf8.RuneSelf && b[1] == 0:
		return binary.LittleEndian
	case b[0] == 0xfe && b[1] == 0xff, b[0] == 0 && b[1] != 0 && b[1] < utf8.RuneSelf:
		return binary.BigEndian
	}
	return nil
}

func fromUTF16(b []byte, order binary.ByteOrder) (string, error) {
	if len(b)%2 != 0 {
		return "", errors.New("the file is UTF-16 and ends in the middle of a character: save it again as UTF-8")
	}
	units := make([]uint16, 0, len(b)/2)
	for ; len(b) > 0; b = b[2:] {
		units = append(units, order.Uint16(b))
	}
	return strings.TrimPrefix(string(utf16.Decode(units)), "\ufeff"), nil
}

// expandIndents replaces what YAML does not take for blanks at the beginning of lines: tabs, and the non-breaking blanks of
// texts that were copied from web pages.
func expandIndents(s string) string {
	if !strings.ContainsAny(s, "\t\u00a0") {
		return s
	}
	lines := strings.Split(s, "\n")
	for i, l := range lines {
		rest := strings.TrimLeft(l, " \t\u00a0")
		indent := strings.NewReplacer("\t", "  ", "\u00a0", " ").Replace(l[:len(l)-len(rest)])
		lines[i] = indent + rest
	}
	return strings.Join(lines, "\n")
}
