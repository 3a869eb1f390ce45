// Package yamlfile reads and writes the YAML files that people edit: settings, contexts, placement rules and the access
// document. It decodes their text, parses a single document, and finds repeated keys. It knows no schema, and each
// caller words its own errors.
//
// The cluster stores rules and access documents as text, and nodes of the last release must be able to read them. Parse must
// therefore accept no more than it did in that release. Only Text may accept new forms, because its result is what is stored.
package yamlfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"iter"
	"regexp"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/shardd/shardd/internal/userfile"
)

var (
	// ErrManyDocuments means that a text has a second document.
	ErrManyDocuments = errors.New("more than one YAML document")
	// ErrAlias means that a value is an alias. A change of the anchor's value would silently change the alias too.
	ErrAlias = errors.New("YAML aliases are not supported: write the value out")
)

// Text returns the text of a YAML file as editors, shells and web pages leave it: in an encoding that userfile.Decode
// knows, and with the line ends of any system. YAML allows only spaces for indentation. Text replaces a non-breaking space
// there by one space, and a tab by two, which indents as far as the "- " of a list.
func Text(file []byte) (string, error) {
	b, err := userfile.Decode(file)
	if err != nil {
		return "", err
	}
	lines := strings.Split(strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(string(b)), "\n")
	spaces := strings.NewReplacer("\t", "  ", "\u00a0", " ")
	for i, line := range lines {
		if strings.ContainsRune(line, utf8.RuneError) { // also finds U+FFFD, which stands for a character that was lost earlier
			return "", fmt.Errorf("line %d has characters that are not UTF-8: save the file as UTF-8, and write binary keys in "+
				"hex (0x...)", i+1)
		}
		rest := strings.TrimLeft(line, " \t\u00a0")
		lines[i] = spaces.Replace(line[:len(line)-len(rest)]) + rest
	}
	return strings.Join(lines, "\n"), nil
}

// CheckedText is Text, but also fails for the mistakes that Pasted finds.
func CheckedText(file []byte) (string, error) {
	text, err := Text(file)
	if line, problem := Pasted(text); line > 0 {
		return "", fmt.Errorf("line %d %s", line, problem)
	}
	return text, err
}

// keyAndNBSP matches a key that a non-breaking space follows, at the start of a line or inside braces.
var keyAndNBSP = regexp.MustCompile(`^( *(- +)?|[^#"']*\{([^#"']*,)? *)[\w-]+:\x{a0}`)

// Pasted returns the first line that copying from a web page has spoiled, or 0. The YAML parser's own errors for such a line name
// another line or none, and a non-breaking space cannot be seen.
func Pasted(text string) (line int, problem string) {
	for i, l := range strings.Split(text, "\n") {
		switch {
		case strings.HasPrefix(l, "```"):
			return i + 1, "is a Markdown code fence: remove it"
		case keyAndNBSP.MatchString(l):
			return i + 1, "has a non-breaking space after the colon: replace it with a normal space"
		}
	}
	return 0, ""
}

// Parse returns the document of a text, whose only content is the root node. It returns nil if the text has nothing but comments
// or a null. The error is ErrManyDocuments, or the YAML parser's error.
func Parse(text string) (*yaml.Node, error) {
	dec := yaml.NewDecoder(strings.NewReader(text))
	var doc yaml.Node
	err := dec.Decode(&doc)
	if errors.Is(err, io.EOF) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	switch err := dec.Decode(new(yaml.Node)); {
	case err == nil:
		return nil, ErrManyDocuments
	case !errors.Is(err, io.EOF):
		return nil, err
	case IsNull(doc.Content[0]):
		return nil, nil
	}
	return &doc, nil
}

// IsNull reports whether a value is missing, as in `key:` with nothing after it.
func IsNull(n *yaml.Node) bool { return n.Kind == yaml.ScalarNode && n.Tag == "!!null" }

// Field is one key of a map, with its value.
type Field struct {
	Key, Value *yaml.Node
	// Repeats is the line on which the map already has this key, or 0.
	Repeats int
}

// Fields returns the fields of a map in the order of the text.
func Fields(m *yaml.Node) iter.Seq[Field] {
	return func(yield func(Field) bool) {
		seen := make(map[string]int)
		for i := 0; i+1 < len(m.Content); i += 2 {
			key := m.Content[i]
			if !yield(Field{key, m.Content[i+1], seen[key.Value]}) {
				return
			}
			seen[key.Value] = key.Line
		}
	}
}

// Items returns the items of a list. Any other value counts as a list of one.
func Items(n *yaml.Node) []*yaml.Node {
	if n.Kind == yaml.SequenceNode {
		return n.Content
	}
	return []*yaml.Node{n}
}

// String returns the node for a string.
func String(s string) *yaml.Node {
	n := &yaml.Node{}
	n.SetString(s)
	return n
}

// Strings returns a list that is written on one line.
func Strings(items []string) *yaml.Node {
	list := &yaml.Node{Kind: yaml.SequenceNode, Style: yaml.FlowStyle}
	for _, item := range items {
		list.Content = append(list.Content, String(item))
	}
	return list
}

// Put appends a key and its value to a map.
func Put(m *yaml.Node, key string, value *yaml.Node) {
	m.Content = append(m.Content, String(key), value)
}

// Encode returns the text of a node, indented by two spaces.
func Encode(n *yaml.Node) ([]byte, error) {
	var out bytes.Buffer
	enc := yaml.NewEncoder(&out)
	enc.SetIndent(2)
	err := errors.Join(enc.Encode(n), enc.Close())
	return out.Bytes(), err
}

// MustEncode is Encode for nodes that the caller has built from String and constants, which cannot fail.
func MustEncode(n *yaml.Node) []byte {
	text, err := Encode(n)
	if err != nil {
		panic(err)
	}
	return text
}
