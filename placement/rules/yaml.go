package rules

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/yamlfile"
)

// BadRuleError is an error in a zones file.
type BadRuleError struct {
	File    string
	Line    int
	Key     string
	Nearest string // the known key that is closest, if the key is unknown
	Err     error  // what is wrong with the value; nil if the key is unknown
}

// Error names the place, the key and the remedy.
func (e *BadRuleError) Error() string {
	if e.Err != nil {
		return fmt.Sprintf("%s:%d: %s: %v", e.File, e.Line, e.Key, e.Err)
	}
	return fmt.Sprintf("%s:%d: unknown key %q; did you mean %q?", e.File, e.Line, e.Key, e.Nearest)
}

// Unwrap returns what is wrong with the value.
func (e *BadRuleError) Unwrap() error { return e.Err }

// Parse reads a zones file. name is the name of the file in errors. An error in a line is a *BadRuleError. An empty
// file stands for the built-in defaults.
func Parse(name string, text []byte) (*Set, error) {
	if len(text) > MaxText {
		return nil, fmt.Errorf("%s has %d bytes, but the limit is %d", name, len(text), MaxText)
	}
	doc, err := yamlfile.Parse(string(text))
	switch {
	case errors.Is(err, yamlfile.ErrManyDocuments):
		return nil, fmt.Errorf("%s contains %w", name, err)
	case err != nil:
		return nil, fmt.Errorf("%s: %w", name, err)
	case doc == nil:
		return Default(), nil
	}
	p := &parser{file: name}
	s := p.set(doc.Content[0])
	if p.err != nil {
		return nil, p.err
	}
	s.sortRules()
	// The canonical text is what the cluster stores, and it may be longer than the text that was read.
	if n := len(s.Marshal()); n > MaxText {
		return nil, fmt.Errorf("%s has %d bytes in its canonical form, but the limit is %d", name, n, MaxText)
	}
	return s, nil
}

// parser keeps the first error. After an error its results are meaningless.
type parser struct {
	file string
	err  error
}

func (p *parser) fail(n *yaml.Node, key string, format string, args ...any) {
	if p.err == nil {
		p.err = &BadRuleError{File: p.file, Line: n.Line, Key: key, Err: fmt.Errorf(format, args...)}
	}
}

// fields calls the function in read for each key of a map. An unknown key is an error.
func (p *parser) fields(n *yaml.Node, what string, read map[string]func(k string, v *yaml.Node)) {
	if yamlfile.IsNull(n) {
		return
	}
	if n.Kind != yaml.MappingNode {
		p.fail(n, what, "expected `key: value` lines")
		return
	}
	for f := range yamlfile.Fields(n) {
		switch k := f.Key.Value; {
		case p.err != nil:
			return
		case read[k] == nil:
			p.err = &BadRuleError{File: p.file, Line: f.Key.Line, Key: k, Nearest: config.Nearest(slices.Sorted(maps.Keys(read)), k)}
		case f.Repeats > 0:
			p.fail(f.Key, k, "the key appears twice")
		case f.Value.Kind == yaml.AliasNode:
			p.fail(f.Value, k, "%w", yamlfile.ErrAlias)
		case !yamlfile.IsNull(f.Value): // `key:` with nothing after it says nothing
			read[k](k, f.Value)
		}
	}
}

func (p *parser) set(n *yaml.Node) *Set {
	s := &Set{}
	p.fields(n, "file", map[string]func(string, *yaml.Node){
		"defaults": func(k string, v *yaml.Node) { p.fields(v, k, p.settings(&s.Defaults)) },
		"rules": func(k string, v *yaml.Node) {
			for _, item := range p.list(k, v, MaxRules) {
				s.Rules = append(s.Rules, p.rule(item))
			}
		},
	})
	if p.err != nil {
		return s
	}
	names, prefixes := map[string]int{DefaultsName: 0}, map[string]*Rule{}
	for i := range s.Rules {
		r := &s.Rules[i]
		at := &yaml.Node{Line: r.line}
		if line, ok := names[r.Name]; ok && line == 0 {
			p.fail(at, "name", "%q is reserved for the defaults", r.Name)
		} else if ok {
			p.fail(at, "name", "%q is already the name of the rule on line %d", r.Name, line)
		}
		names[r.Name] = r.line
		if o := prefixes[string(r.Prefix)]; o != nil {
			p.fail(at, r.Name, "the rule covers the same keys as rule %s", o.Name)
		}
		prefixes[string(r.Prefix)] = r
	}
	p.checkGroups(DefaultsName, 0, s.Rule(-1))
	for i := range s.Rules {
		p.checkGroups(s.Rules[i].Name, s.Rules[i].line, s.Rule(i))
	}
	return s
}

// checkGroups checks the groups of a rule after the defaults are filled in.
func (p *parser) checkGroups(name string, line int, e Effective) {
	voters := 0
	for _, g := range e.Groups {
		if !g.Learner {
			voters += g.Replicas
		}
	}
	if voters > e.Replicas {
		p.fail(&yaml.Node{Line: line}, name, "the rule's groups need %d voters, but replicas is %d", voters, e.Replicas)
	}
}

func (p *parser) rule(n *yaml.Node) Rule {
	r := Rule{line: n.Line}
	read := p.settings(&r.Settings)
	read["name"] = func(k string, v *yaml.Node) { r.Name = p.word(k, v) }
	where := func(k string, v *yaml.Node, prefix []byte) {
		if r.Prefix != nil {
			p.fail(v, k, "a rule can have prefix or shards, but not both")
		}
		r.Prefix = prefix
	}
	read["prefix"] = func(k string, v *yaml.Node) {
		prefix, err := parsePrefix(p.text(k, v))
		if err != nil {
			p.fail(v, k, "%w", err)
		}
		where(k, v, prefix)
	}
	read["shards"] = func(k string, v *yaml.Node) {
		if t := p.text(k, v); t != "system" {
			p.fail(v, k, "unknown value %q: the only valid value is system", t)
		}
		where(k, v, base.SystemStart())
	}
	p.fields(n, "rule", read)
	switch {
	case r.Name == "":
		p.fail(n, "rule", "the rule has no name")
	case r.Prefix == nil:
		p.fail(n, r.Name, "the rule has neither prefix nor shards: add one of them to select its keys")
	case r.system() && (r.Split != nil || r.SplitSize != nil || r.Merge != nil):
		p.fail(n, r.Name, "the meta shard is never split or merged: remove split, split-size and merge from this rule")
	}
	return r
}

// parsePrefix returns the routing key for a prefix of user keys. The prefix is text, or hex digits after 0x.
func parsePrefix(text string) ([]byte, error) {
	key := []byte(text)
	if digits, ok := strings.CutPrefix(text, "0x"); ok {
		var err error
		if key, err = hex.DecodeString(digits); err != nil {
			return nil, fmt.Errorf("%q is not hexadecimal: write an even number of the digits 0-9a-f after 0x", text)
		}
	}
	switch {
	case len(key) == 0:
		return nil, errors.New("the prefix is empty: put settings for all keys under defaults")
	case len(key) > MaxPrefix:
		return nil, fmt.Errorf("the prefix has %d bytes, but the limit is %d", len(key), MaxPrefix)
	}
	return base.UserKey(key), nil
}

func (p *parser) settings(s *Settings) map[string]func(string, *yaml.Node) {
	return map[string]func(string, *yaml.Node){
		"replicas": func(k string, v *yaml.Node) { s.Replicas = p.number(k, v, 1, MaxReplicas) },
		"learners": func(k string, v *yaml.Node) { s.Learners = p.number(k, v, 0, MaxLearners) },
		"spread": func(k string, v *yaml.Node) {
			s.Spread = []string{}
			for _, item := range p.list(k, v, MaxLevels) {
				l := p.text(k, item)
				if !isWord(l) || slices.Contains(s.Spread, l) {
					p.fail(item, k, "%q is invalid or repeated: list each label name once, the widest failure domain first", l)
				}
				s.Spread = append(s.Spread, l)
			}
		},
		"constraints": func(k string, v *yaml.Node) {
			s.Constraints = &Constraints{}
			p.fields(v, k, map[string]func(string, *yaml.Node){
				"required":   func(k string, v *yaml.Node) { s.Constraints.Required = p.selectors(k, v) },
				"prohibited": func(k string, v *yaml.Node) { s.Constraints.Prohibited = p.selectors(k, v) },
				"preferred":  func(k string, v *yaml.Node) { s.Constraints.Preferred = p.selectors(k, v) },
			})
		},
		"groups": func(k string, v *yaml.Node) {
			s.Groups = []Group{}
			for _, item := range p.list(k, v, MaxGroups) {
				s.Groups = append(s.Groups, p.group(item))
			}
		},
		"leaders": func(k string, v *yaml.Node) {
			s.Leaders = &Leaders{}
			p.fields(v, k, map[string]func(string, *yaml.Node){
				"prefer": func(k string, v *yaml.Node) { s.Leaders.Prefer = p.selectors(k, v) },
				"avoid":  func(k string, v *yaml.Node) { s.Leaders.Avoid = p.selectors(k, v) },
			})
		},
		"split": func(k string, v *yaml.Node) { s.Split = p.split(k, v) },
		"split-size": func(k string, v *yaml.Node) {
			n, err := config.ParseBytes(p.text(k, v))
			if err == nil && (n < minSplitSize || n > maxSplitSize) {
				err = fmt.Errorf("%s is not between %s and %s", config.FormatBytes(n),
					config.FormatBytes(minSplitSize), config.FormatBytes(maxSplitSize))
			}
			if err != nil {
				p.fail(v, k, "%w", err)
			}
			s.SplitSize = &n
		},
		"merge": func(k string, v *yaml.Node) {
			auto := p.either(k, v, "auto", "never") == "auto"
			s.Merge = &auto
		},
	}
}

// A smaller shard costs more to run than it holds. A larger one takes hours to move.
const (
	minSplitSize = 1 << 20
	maxSplitSize = 64 << 30
)

func (p *parser) split(k string, v *yaml.Node) *Split {
	s := &Split{}
	p.fields(v, k, map[string]func(string, *yaml.Node){
		"delimiter": func(k string, v *yaml.Node) {
			t := p.text(k, v)
			s.Delimiter = []byte(t)
			if digits, ok := strings.CutPrefix(t, "0x"); ok {
				b, err := hex.DecodeString(digits)
				if err != nil {
					p.fail(v, k, "%q is not hexadecimal", t)
				}
				s.Delimiter = b
			}
			if len(s.Delimiter) == 0 || len(s.Delimiter) > 16 {
				p.fail(v, k, "the delimiter must have 1 to 16 bytes")
			}
		},
		"count": func(k string, v *yaml.Node) { s.Count = *p.number(k, v, 0, 64) },
	})
	if (len(s.Delimiter) > 0) != (s.Count > 0) {
		p.fail(v, k, "key groups need both delimiter and count")
	}
	return s
}

func (p *parser) group(n *yaml.Node) Group {
	g := Group{Replicas: 1}
	p.fields(n, "group", map[string]func(string, *yaml.Node){
		"name":     func(k string, v *yaml.Node) { g.Name = p.word(k, v) },
		"replicas": func(k string, v *yaml.Node) { g.Replicas = *p.number(k, v, 1, MaxReplicas) },
		"role":     func(k string, v *yaml.Node) { g.Learner = p.either(k, v, "voter", "learner") == "learner" },
		"required": func(k string, v *yaml.Node) { g.Required = p.selectors(k, v) },
	})
	if len(g.Required) == 0 {
		p.fail(n, "group", "the group has no required list: add the labels of the nodes that may hold its replicas")
	}
	return g
}

// list returns the items of a sequence. A single scalar counts as a list of one.
func (p *parser) list(k string, v *yaml.Node, most int) []*yaml.Node {
	switch {
	case v.Kind == yaml.ScalarNode:
		return []*yaml.Node{v}
	case v.Kind != yaml.SequenceNode:
		p.fail(v, k, "expected a list")
		return nil
	case len(v.Content) > most:
		p.fail(v, k, "the list has %d entries, but the limit is %d", len(v.Content), most)
		return nil
	}
	return v.Content
}

func (p *parser) selectors(k string, v *yaml.Node) []Selector {
	out := []Selector{}
	for _, item := range p.list(k, v, MaxSelectors) {
		s, err := ParseSelector(p.text(k, item))
		if err != nil {
			p.fail(item, k, "%w", err)
		}
		out = append(out, s)
	}
	return out
}

func (p *parser) text(k string, v *yaml.Node) string {
	if v.Kind != yaml.ScalarNode {
		p.fail(v, k, "expected a single value; quote it if it contains spaces or any of : , { } [ ] ! #")
	}
	return v.Value
}

func (p *parser) word(k string, v *yaml.Node) string {
	if !isWord(p.text(k, v)) {
		p.fail(v, k, "%q must be one word without spaces", v.Value)
	}
	return v.Value
}

func (p *parser) either(k string, v *yaml.Node, a, b string) string {
	if t := p.text(k, v); t != a && t != b {
		p.fail(v, k, "%q is neither %s nor %s", t, a, b)
	}
	return v.Value
}

func (p *parser) number(k string, v *yaml.Node, lo, hi int) *int {
	n, err := strconv.Atoi(p.text(k, v))
	switch {
	case err != nil:
		p.fail(v, k, "%q is not a whole number", v.Value)
	case n < lo || n > hi:
		p.fail(v, k, "%d is not between %d and %d", n, lo, hi)
	}
	return &n
}

// Marshal returns the canonical text of the set. Rules are in key order, their fields in a fixed order, and fields
// that are not set are left out. Parse reads the text back, and two sets are equal if their texts are.
func (s *Set) Marshal() []byte {
	root := &yaml.Node{Kind: yaml.MappingNode}
	if d := s.Defaults.node(); len(d.Content) > 0 {
		yamlfile.Put(root, "defaults", d)
	}
	if len(s.Rules) > 0 {
		list := &yaml.Node{Kind: yaml.SequenceNode}
		for i := range s.Rules {
			list.Content = append(list.Content, s.Rules[i].node())
		}
		yamlfile.Put(root, "rules", list)
	}
	if len(root.Content) == 0 {
		return nil
	}
	return yamlfile.MustEncode(root)
}

// equal reports whether both sets have the same canonical text.
func (s *Set) equal(o *Set) bool { return bytes.Equal(s.Marshal(), o.Marshal()) }

func (r *Rule) node() *yaml.Node {
	n := &yaml.Node{Kind: yaml.MappingNode}
	yamlfile.Put(n, "name", yamlfile.String(r.Name))
	if r.system() {
		yamlfile.Put(n, "shards", yamlfile.String("system"))
	} else {
		yamlfile.Put(n, "prefix", yamlfile.String(keyText(r.Prefix[1:])))
	}
	n.Content = append(n.Content, r.Settings.node().Content...)
	return n
}

func (s *Settings) node() *yaml.Node {
	n := &yaml.Node{Kind: yaml.MappingNode}
	if s.Replicas != nil {
		yamlfile.Put(n, "replicas", num(*s.Replicas))
	}
	if s.Learners != nil {
		yamlfile.Put(n, "learners", num(*s.Learners))
	}
	if s.Spread != nil {
		yamlfile.Put(n, "spread", yamlfile.Strings(s.Spread))
	}
	if c := s.Constraints; c != nil {
		m := &yaml.Node{Kind: yaml.MappingNode}
		putSelectors(m, "required", c.Required)
		putSelectors(m, "prohibited", c.Prohibited)
		putSelectors(m, "preferred", c.Preferred)
		yamlfile.Put(n, "constraints", m)
	}
	if s.Groups != nil {
		list := &yaml.Node{Kind: yaml.SequenceNode}
		for _, g := range s.Groups {
			m := &yaml.Node{Kind: yaml.MappingNode}
			if g.Name != "" {
				yamlfile.Put(m, "name", yamlfile.String(g.Name))
			}
			yamlfile.Put(m, "replicas", num(g.Replicas))
			if g.Learner {
				yamlfile.Put(m, "role", yamlfile.String("learner"))
			}
			putSelectors(m, "required", g.Required)
			list.Content = append(list.Content, m)
		}
		yamlfile.Put(n, "groups", list)
	}
	if l := s.Leaders; l != nil {
		m := &yaml.Node{Kind: yaml.MappingNode}
		putSelectors(m, "prefer", l.Prefer)
		putSelectors(m, "avoid", l.Avoid)
		yamlfile.Put(n, "leaders", m)
	}
	if s.Split != nil {
		m := &yaml.Node{Kind: yaml.MappingNode}
		if s.Split.Count > 0 {
			yamlfile.Put(m, "delimiter", yamlfile.String(keyText(s.Split.Delimiter)))
		}
		yamlfile.Put(m, "count", num(s.Split.Count))
		yamlfile.Put(n, "split", m)
	}
	if s.SplitSize != nil {
		yamlfile.Put(n, "split-size", yamlfile.String(config.FormatBytes(*s.SplitSize)))
	}
	if s.Merge != nil {
		word := "never"
		if *s.Merge {
			word = "auto"
		}
		yamlfile.Put(n, "merge", yamlfile.String(word))
	}
	return n
}

// putSelectors adds a list to a map, unless the list is empty.
func putSelectors(m *yaml.Node, key string, sels []Selector) {
	if len(sels) > 0 {
		yamlfile.Put(m, key, yamlfile.Strings(texts(sels)))
	}
}

func num(n int) *yaml.Node {
	return &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!int", Value: strconv.Itoa(n)}
}

// keyText returns key bytes in the form that parsePrefix reads: as text if all of it is printable, else in hex.
func keyText(b []byte) string {
	s := string(b)
	if utf8.ValidString(s) && !strings.HasPrefix(s, "0x") &&
		!strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return s
	}
	return "0x" + hex.EncodeToString(b)
}
