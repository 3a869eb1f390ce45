package access

import (
	"fmt"
	"strings"

	"go.yaml.in/yaml/v3"
)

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
	for i := 0; i+1 < len(root.Content); i += 2 {
		if v := root.Content[i+1]; root.Content[i].Value == "version" {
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
