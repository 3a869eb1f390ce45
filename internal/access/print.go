package access

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/shardd/shardd/internal/yamlfile"
)

// Marshal returns the canonical text: principals, revocations and keys by name, grants in the order of their keys. Two
// documents with the same text allow the same.
func (d *Document) Marshal() []byte {
	root := &yaml.Node{Kind: yaml.MappingNode}
	if d.Version != 0 {
		yamlfile.Put(root, "version", &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!int", Value: strconv.FormatUint(d.Version, 10)})
	}
	if d.Limits != (Limits{}) {
		yamlfile.Put(root, "limits", d.Limits.node())
	}
	principals := slices.Clone(d.Principals)
	slices.SortStableFunc(principals, func(a, b Principal) int { return cmp.Compare(a.Name, b.Name) })
	list := &yaml.Node{Kind: yaml.SequenceNode}
	for _, p := range principals {
		n := &yaml.Node{Kind: yaml.MappingNode}
		yamlfile.Put(n, "name", yamlfile.String(p.Name))
		if len(p.Grants) > 0 {
			grants := &yaml.Node{Kind: yaml.SequenceNode}
			for _, g := range p.sorted() {
				grants.Content = append(grants.Content, g.node())
			}
			yamlfile.Put(n, "grants", grants)
		}
		if p.Limits != (Limits{}) {
			yamlfile.Put(n, "limits", p.Limits.node())
		}
		list.Content = append(list.Content, n)
	}
	yamlfile.Put(root, "principals", list)
	if len(d.Revoked) > 0 {
		list := &yaml.Node{Kind: yaml.SequenceNode}
		for _, r := range d.revocations() {
			n := &yaml.Node{Kind: yaml.MappingNode, Style: yaml.FlowStyle}
			if r.Serial != "" {
				// In quotes, since some programs would take 123 or 1e5 for numbers.
				yamlfile.Put(n, "serial", &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: serialText(r.Serial), Style: yaml.DoubleQuotedStyle})
			} else {
				yamlfile.Put(n, "principal", yamlfile.String(r.Principal))
			}
			list.Content = append(list.Content, n)
		}
		yamlfile.Put(root, "revoked", list)
	}
	if len(d.TokenKeys) > 0 {
		keys := slices.Clone(d.TokenKeys)
		slices.SortStableFunc(keys, func(a, b TokenKey) int { return cmp.Compare(a.Name, b.Name) })
		list := &yaml.Node{Kind: yaml.SequenceNode}
		for _, k := range keys {
			n := &yaml.Node{Kind: yaml.MappingNode, Style: yaml.FlowStyle}
			yamlfile.Put(n, "name", yamlfile.String(k.Name))
			yamlfile.Put(n, "key", yamlfile.String(k.Key))
			list.Content = append(list.Content, n)
		}
		yamlfile.Put(root, "tokenKeys", list)
	}
	return yamlfile.MustEncode(root)
}

// revocations returns each revocation once, principals first.
func (d *Document) revocations() []Revocation {
	out := slices.Clone(d.Revoked)
	slices.SortFunc(out, func(a, b Revocation) int {
		return cmp.Or(cmp.Compare(a.Serial, b.Serial), cmp.Compare(a.Principal, b.Principal))
	})
	return slices.Compact(out)
}

// sorted returns the grants in the order of their keys, each once.
func (p *Principal) sorted() []Grant {
	out := slices.Clone(p.Grants)
	compare := func(a, b Grant) int {
		switch {
		case a.Admin && !b.Admin:
			return -1
		case b.Admin && !a.Admin:
			return 1
		}
		return cmp.Or(a.On.compare(b.On), cmp.Compare(a.May, b.May))
	}
	slices.SortFunc(out, compare)
	return slices.CompactFunc(out, func(a, b Grant) bool { return compare(a, b) == 0 })
}

func (g Grant) node() *yaml.Node {
	n := &yaml.Node{Kind: yaml.MappingNode, Style: yaml.FlowStyle}
	if g.Admin {
		yamlfile.Put(n, "admin", &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!bool", Value: "true"})
		return n
	}
	yamlfile.Put(n, "on", g.On.node())
	yamlfile.Put(n, "may", yamlfile.Strings(g.May.names()))
	return n
}

// String returns the grant as it stands in a document: {on: {prefix: shop/}, may: [read]}.
func (g Grant) String() string { return strings.TrimSpace(string(yamlfile.MustEncode(g.node()))) }

func (k Keys) node() *yaml.Node {
	if k.all() {
		return yamlfile.String("all")
	}
	n := &yaml.Node{Kind: yaml.MappingNode, Style: yaml.FlowStyle}
	if one, ok := k.one(); ok {
		yamlfile.Put(n, "key", yamlfile.String(keyText(one)))
		return n
	}
	if p, ok := k.prefix(); ok {
		yamlfile.Put(n, "prefix", yamlfile.String(keyText(p)))
		return n
	}
	if !k.open() {
		yamlfile.Put(n, "from", yamlfile.String(keyText(k.From)))
	}
	if len(k.To) > 0 {
		yamlfile.Put(n, "to", yamlfile.String(keyText(k.To)))
	}
	return n
}

// String names the keys for people: all keys, key a, keys with prefix a, keys from a to b.
func (k Keys) String() string {
	one, isOne := k.one()
	prefix, isPrefix := k.prefix()
	switch {
	case k.all():
		return "all keys"
	case isOne:
		return "key " + short(one)
	case isPrefix:
		return "keys with prefix " + short(prefix)
	case len(k.To) == 0:
		return "keys from " + short(k.From)
	case k.open():
		return "keys below " + short(k.To)
	}
	return fmt.Sprintf("keys from %s to below %s", short(k.From), short(k.To))
}

// maxShown is how much of a key a sentence has, in bytes.
const maxShown = 64

// short returns a key for a sentence, quoted as shardctl prints keys.
func short(key []byte) string {
	text := string(key[:min(len(key), maxShown)])
	if !utf8.ValidString(text) || strings.ContainsFunc(text, func(r rune) bool {
		return !unicode.IsPrint(r) || unicode.IsSpace(r) || r == '"' || r == '\\'
	}) {
		text = strconv.Quote(text)
	}
	if len(key) > maxShown {
		text += fmt.Sprintf("... (%d bytes)", len(key))
	}
	return text
}

// keyText returns a key in a form that the document takes and that no other YAML program misreads: as text if all of it can
// be printed, else in hex.
func keyText(b []byte) string {
	s := string(b)
	if utf8.ValidString(s) && !strings.HasPrefix(s, "0x") && !strings.HasPrefix(s, `"`) && !typographic(s) &&
		!strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) || r == utf8.RuneError }) {
		return s
	}
	return "0x" + hex.EncodeToString(b)
}

// Text returns the text of a document as the cluster keeps it, from the bytes of a file; see yamlfile.Text.
func Text(file []byte) (string, error) {
	if len(file) > 2*MaxText+4 { // UTF-16 has two bytes for most characters
		return "", fmt.Errorf("%d bytes, but the limit is %d", len(file), MaxText)
	}
	s, err := yamlfile.Text(file)
	if err == nil && len(s) > MaxText {
		err = fmt.Errorf("%d bytes, but the limit is %d", len(s), MaxText)
	}
	return s, err
}

// WithVersion returns the text of a valid document with another version in it, and otherwise as it is: comments and the
// order of things are the author's.
func WithVersion(text string, version uint64) (string, error) {
	d, err := Parse("access document", []byte(text))
	if err != nil {
		return "", err
	}
	var root yaml.Node
	if err := yaml.Unmarshal([]byte(text), &root); err != nil {
		return "", err
	}
	d.Version = version
	if len(text)+len("version: ")+20 > MaxText {
		return "", fmt.Errorf("%d bytes, but the limit is %d including the version line", len(text), MaxText)
	}
	if out, ok := replaceVersion(text, root.Content[0], version); ok {
		// A layout that replaceVersion does not know must not change what the document says.
		if again, err := Parse("access document", []byte(out)); err == nil && string(again.Marshal()) == string(d.Marshal()) {
			return out, nil
		}
	}
	return string(d.Marshal()), nil
}

func replaceVersion(text string, root *yaml.Node, version uint64) (string, bool) {
	p := &parser{text: text}
	for f := range yamlfile.Fields(root) {
		if v := f.Value; f.Key.Value == "version" {
			at := p.offset(v.Line, v.Column)
			if at < 0 || !strings.HasPrefix(text[at:], v.Value) {
				return "", false // in quotes
			}
			return text[:at] + fmt.Sprint(version) + text[at+len(v.Value):], true
		}
	}
	at := p.offset(root.Line, root.Column)
	if at < 0 || root.Style&yaml.FlowStyle != 0 || root.Column != 1 {
		return "", false
	}
	return text[:at] + fmt.Sprintf("version: %d\n", version) + text[at:], true
}
