package access

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/shardd/shardd/internal/base"
)

func (p *parser) keys(n *yaml.Node) (out Keys) {
	if n.Kind == yaml.ScalarNode {
		if n.Value != "all" {
			p.fail(n.Line, "on: %s: want {prefix: ...}, {key: ...}, {from: ..., to: ...} or all", shown(n.Value))
		}
		return Keys{}
	}
	before := len(p.problems)
	var said []string
	read := func(name string, set func([]byte)) func(*yaml.Node) {
		return func(v *yaml.Node) {
			said = append(said, name)
			k, err := p.key(v)
			if err != nil {
				p.fail(v.Line, "%s: %v", name, err)
				return
			}
			set(k)
		}
	}
	p.fields(n, "on", map[string]func(*yaml.Node){
		"prefix": read("prefix", func(k []byte) { out = Prefix(k) }),
		"key":    read("key", func(k []byte) { out = OneKey(k) }),
		"from":   read("from", func(k []byte) { out.From = k }),
		"to":     read("to", func(k []byte) { out.To = k }),
	})
	switch {
	case len(p.problems) > before:
	case len(said) == 0:
		p.fail(n.Line, "on: names no keys: want {prefix: ...}, {key: ...}, {from: ..., to: ...} or all")
	case len(said) > 1 && (slices.Contains(said, "prefix") || slices.Contains(said, "key")):
		p.fail(n.Line, "on: has %s: want prefix alone, key alone, or from and to", strings.Join(said, " and "))
	case out.Empty() && bytes.Equal(out.From, out.To):
		p.fail(n.Line, "on: the range from %s to %s is empty, because its end is exclusive; for one key write {key: ...}",
			keyText(out.From), keyText(out.To))
	case out.Empty():
		p.fail(n.Line, "on: from %s is greater than to %s: swap them", keyText(out.From), keyText(out.To))
	}
	return out
}

// highEscape finds an escape that Go and shardctl take for a byte, and YAML for a character, which has two bytes then. octal
// finds one that has another meaning in each of them.
var (
	highEscape = regexp.MustCompile(`\\x[89a-fA-F]`)
	octal      = regexp.MustCompile(`\\[0-7]`)
)

// key reads a key or prefix: text, 0x and hex digits, or a text in double quotes with the escapes that shardctl prints. YAML
// would read "\xff" as the character ÿ, hence the look at the source.
func (p *parser) key(v *yaml.Node) ([]byte, error) {
	if v.Kind != yaml.ScalarNode {
		return nil, errors.New("want a single string, quoted if it contains any of : , { } [ ] #")
	}
	k := []byte(v.Value)
	source := ""
	if v.Style&yaml.DoubleQuotedStyle != 0 {
		source = p.quoted(v.Line, v.Column)
	}
	switch digits, isHex := strings.CutPrefix(v.Value, "0x"); {
	case highEscape.MatchString(source):
		u, err := strconv.Unquote(source)
		if err != nil || octal.MatchString(source) {
			return nil, fmt.Errorf("%s mixes byte escapes with other escapes: write it in hex (0x...)", shown(source))
		}
		k = []byte(u)
	case isHex:
		var err error
		if k, err = hex.DecodeString(digits); err != nil {
			return nil, fmt.Errorf("%s is not hex: want an even number of the digits 0-9a-f after 0x", shown(v.Value))
		}
	case strings.HasPrefix(v.Value, `"`): // as shardctl prints it, in single quotes of YAML
		u, err := strconv.Unquote(v.Value)
		if err != nil {
			return nil, fmt.Errorf("%s is not a quoted key", shown(v.Value))
		}
		k = []byte(u)
	case typographic(v.Value):
		return nil, fmt.Errorf("%s begins with a typographic quote: use \" or none", shown(v.Value))
	}
	switch {
	case len(k) == 0:
		return nil, errors.New("is empty; for all keys write on: all, and leave out from or to for an open end")
	case len(k) > base.MaxKeySize:
		return nil, fmt.Errorf("has %d bytes, but the limit for a key is %d", len(k), base.MaxKeySize)
	}
	return k, nil
}

// quoted returns the source of a text in double quotes, quotes included, that begins at a place as YAML counts it. It
// returns "" if there is none on that line.
func (p *parser) quoted(line, column int) string {
	at := p.offset(line, column)
	if at < 0 || p.text[at] != '"' {
		return ""
	}
	for i := at + 1; i < len(p.text); i++ {
		switch p.text[i] {
		case '\\':
			i++
		case '"':
			return p.text[at : i+1]
		}
	}
	return ""
}

// offset returns the place in the text of a character that YAML has at a line and column, both from 1; -1 if there is none.
func (p *parser) offset(line, column int) int {
	c := &p.place
	if c.line == 0 || line < c.line || line == c.line && column < c.column {
		c.at, c.line, c.column = 0, 1, 1
	}
	for c.at < len(p.text) && (c.line < line || c.line == line && c.column < column) {
		r, n := utf8.DecodeRuneInString(p.text[c.at:])
		c.at += n
		c.column++
		switch r {
		case '\n', '\u0085', '\u2028', '\u2029': // the line ends of YAML
			c.line, c.column = c.line+1, 1
		}
	}
	if c.at == len(p.text) || c.line != line || c.column != column {
		return -1
	}
	return c.at
}
