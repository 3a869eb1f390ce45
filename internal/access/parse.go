package access

import (
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/yamlfile"
)

// Problem is something that is wrong with a document.
type Problem struct {
	Line int // 0: the document as a whole
	Text string
}

// ParseError lists everything that is wrong with a document, in the order of its lines.
type ParseError struct {
	File     string
	Problems []Problem
}

// Error has one line for each problem.
func (e *ParseError) Error() string {
	lines := make([]string, len(e.Problems))
	for i, p := range e.Problems {
		lines[i] = fmt.Sprintf("%s: %s", e.File, p.Text)
		if p.Line > 0 {
			lines[i] = fmt.Sprintf("%s:%d: %s", e.File, p.Line, p.Text)
		}
	}
	return strings.Join(lines, "\n")
}

// Parse reads a document. file is the name of the file in errors. All errors are *ParseError.
func Parse(file string, content []byte) (*Document, error) { return parse(file, content, false) }

// ParseNew is Parse for a document that is about to be applied. It also refuses mistakes that earlier releases have accepted,
// and that therefore must not make a stored document unreadable.
func ParseNew(file string, content []byte) (*Document, error) { return parse(file, content, true) }

func parse(file string, content []byte, isNew bool) (*Document, error) {
	text, err := Text(content)
	if err != nil {
		return nil, &ParseError{file, []Problem{{Text: err.Error()}}}
	}
	p := &parser{text: text, isNew: isNew}
	p.noSecrets()
	var d *Document
	if len(p.problems) == 0 { // other errors may quote the text
		d = p.parse()
	}
	if len(p.problems) > 0 {
		slices.SortStableFunc(p.problems, func(a, b Problem) int { return cmp.Compare(a.Line, b.Line) })
		if more := len(p.problems) - maxProblems; more > 0 {
			p.problems = append(p.problems[:maxProblems], Problem{Text: fmt.Sprintf("and %d more", more)})
		}
		return nil, &ParseError{file, p.problems}
	}
	return d, nil
}

// noSecrets refuses tokens and private keys wherever they stand: the cluster keeps the text, comments and all, and shows it.
func (p *parser) noSecrets() {
	for i, l := range strings.Split(p.text, "\n") {
		if pki.IsSecret(l) {
			p.fail(i+1, "contains a token or a private key, which other users could read here: remove it and create a new one "+
				"(only a public key belongs here; `shardctl certs token-key` prints it)")
		}
	}
}

type parser struct {
	text     string
	isNew    bool // see ParseNew
	problems []Problem
	// place is where offset last was. Keys come in the order of the text, so that it is walked once.
	place struct{ at, line, column int }
}

// maxProblems bounds what an error lists.
const maxProblems = 50

func (p *parser) fail(line int, format string, args ...any) {
	p.problems = append(p.problems, Problem{line, fmt.Sprintf(format, args...)})
}

// example is what an empty file is answered with.
const example = "the document must name at least one admin:\n\n    principals:\n      - name: ops\n        grants: [{admin: true}]"

func (p *parser) parse() *Document {
	root, err := yamlfile.Parse(p.text)
	switch {
	case err != nil:
		p.syntax(err)
		return nil
	case root == nil:
		p.fail(0, "is empty; %s", example)
		return nil
	}
	d := &Document{}
	p.document(d, root.Content[0])
	if len(p.problems) == 0 {
		p.check(d)
	}
	return d
}

var yamlLine = regexp.MustCompile(`^yaml: line (\d+): `)

// syntax reports what the YAML parser has stumbled over.
func (p *parser) syntax(err error) {
	if errors.Is(err, yamlfile.ErrManyDocuments) {
		p.fail(0, "has %v: remove what follows the line ---", err)
		return
	}
	if line, problem := yamlfile.Pasted(p.text); line > 0 {
		p.fail(line, "%s", problem)
		return
	}
	text, line := strings.TrimPrefix(err.Error(), "yaml: "), 0
	if m := yamlLine.FindStringSubmatch(err.Error()); m != nil {
		line, _ = strconv.Atoi(m[1])
		text = err.Error()[len(m[0]):]
	}
	p.fail(line, "is not YAML: %s (check that lists and maps are indented consistently, and that strings with any of : , { } [ ] "+
		"# are quoted)", text)
}

// fields calls the function in read for each key of a map.
func (p *parser) fields(n *yaml.Node, what string, read map[string]func(*yaml.Node)) {
	if n.Kind != yaml.MappingNode {
		p.fail(n.Line, "%s: want `key: value` pairs", what)
		return
	}
	for field := range yamlfile.Fields(n) {
		k, v := field.Key, field.Value
		switch f := read[k.Value]; {
		case k.Kind != yaml.ScalarNode:
			p.fail(k.Line, "%s: want a word before the colon", what)
		case f == nil && k.Value == "true" && read["on"] != nil:
			p.fail(k.Line, `unknown key "true": a YAML tool has probably turned the key on into a boolean; write on`)
		case f == nil:
			known := slices.Sorted(maps.Keys(read))
			p.fail(k.Line, "unknown key %s; did you mean %q?", shown(k.Value), config.Nearest(known, k.Value))
		case field.Repeats > 0:
			p.fail(k.Line, "%s is given twice, here and in line %d", k.Value, field.Repeats)
		case v.Kind == yaml.AliasNode:
			p.fail(v.Line, "%s: %v", k.Value, yamlfile.ErrAlias)
		case yamlfile.IsNull(v):
			p.fail(v.Line, "%s has no value: give it one, or remove the line", k.Value)
		default:
			f(v)
		}
	}
}

// shown quotes a piece of the file for an error, cut if it is long.
func shown(s string) string {
	if len(s) > 64 {
		return strconv.Quote(s[:64]) + "..."
	}
	return strconv.Quote(s)
}

// list returns the items of a list. Something else counts as a list of one.
func (p *parser) list(v *yaml.Node) []*yaml.Node {
	return slices.DeleteFunc(slices.Clone(yamlfile.Items(v)), func(n *yaml.Node) bool {
		switch {
		case n.Kind == yaml.AliasNode:
			p.fail(n.Line, "%v", yamlfile.ErrAlias)
		case yamlfile.IsNull(n):
			p.fail(n.Line, "an entry of the list is empty")
		default:
			return false
		}
		return true
	})
}

// listOf reads each entry of a list.
func listOf[T any](p *parser, v *yaml.Node, read func(*yaml.Node) T) (out []T) {
	for _, item := range p.list(v) {
		out = append(out, read(item))
	}
	return out
}

func (p *parser) document(d *Document, n *yaml.Node) {
	p.fields(n, "the document", map[string]func(*yaml.Node){
		"version": func(v *yaml.Node) {
			var err error
			if d.Version, err = strconv.ParseUint(v.Value, 10, 64); err != nil {
				p.fail(v.Line, "version: want the number of the version that this document is based on, or leave the line out")
			}
		},
		"limits":     func(v *yaml.Node) { d.Limits = p.limits(v) },
		"principals": func(v *yaml.Node) { d.Principals = listOf(p, v, p.principal) },
		"revoked":    func(v *yaml.Node) { d.Revoked = listOf(p, v, p.revocation) },
		"tokenKeys":  func(v *yaml.Node) { d.TokenKeys = listOf(p, v, p.tokenKey) },
	})
}

// check looks for what only the whole document shows.
func (p *parser) check(d *Document) {
	names := map[string]int{}
	for _, pr := range d.Principals {
		if line := names[pr.Name]; line != 0 {
			p.fail(pr.line, "principal %s is already defined in line %d: put all its grants there", shown(pr.Name), line)
		}
		names[pr.Name] = pr.line
	}
	keys := map[string]int{}
	for _, k := range d.TokenKeys {
		if line := keys[k.Name]; line != 0 {
			p.fail(k.line, "token key %s is already defined in line %d", shown(k.Name), line)
		}
		keys[k.Name] = k.line
	}
	if len(d.Admins()) == 0 {
		p.fail(0,
			"has no admin that is not revoked, so nobody could change the document again: give one principal grants: [{admin: true}]")
	}
}

func (p *parser) principal(n *yaml.Node) Principal {
	pr := Principal{line: n.Line}
	p.fields(n, "principal", map[string]func(*yaml.Node){
		"name":   func(v *yaml.Node) { pr.Name = p.name(v, "name") },
		"limits": func(v *yaml.Node) { pr.Limits = p.limits(v) },
		"grants": func(v *yaml.Node) { pr.Grants = listOf(p, v, p.grant) },
	})
	if pr.Name == "" && len(p.problems) == 0 {
		p.fail(n.Line, "a principal has no name")
	}
	return pr
}

// name reads the name of a principal or key.
func (p *parser) name(v *yaml.Node, what string) string {
	s := p.scalar(v, what)
	if err := CheckName(s); err != nil && v.Kind == yaml.ScalarNode {
		p.fail(v.Line, "%s %s %v", what, shown(s), err)
	}
	return s
}

// CheckName says what is wrong with the name of a principal: it may have any printable characters, but must not begin or
// end with a blank.
func CheckName(s string) error {
	switch {
	case s == "":
		return errors.New("is empty")
	case utf8.RuneCountInString(s) > MaxName:
		return fmt.Errorf("has %d characters, but the limit is %d", utf8.RuneCountInString(s), MaxName)
	case strings.TrimSpace(s) != s:
		return errors.New("begins or ends with a space")
	case strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) }):
		return errors.New("has a character that cannot be printed")
	case typographic(s):
		return errors.New("begins with a typographic quote: use \" or none")
	}
	return nil
}

// typographic reports whether a text begins with a quote as word processors write it, which YAML takes for a part of the
// text.
func typographic(s string) bool { return strings.IndexAny(s, "“”„‟«»‘’‚") == 0 }

func (p *parser) scalar(v *yaml.Node, what string) string {
	if v.Kind != yaml.ScalarNode {
		p.fail(v.Line, "%s: want a single string, quoted if it contains any of : , { } [ ] #", what)
		return ""
	}
	return v.Value
}

func (p *parser) grant(n *yaml.Node) Grant {
	g, before := Grant{line: n.Line}, len(p.problems)
	var on, may bool
	p.fields(n, "grant", map[string]func(*yaml.Node){
		"admin": func(v *yaml.Node) {
			if g.Admin = v.Tag == "!!bool" && strings.EqualFold(v.Value, "true"); !g.Admin {
				p.fail(v.Line, "admin: want true; leave this grant out for a principal that is not an admin")
			}
		},
		"on":  func(v *yaml.Node) { g.On, on = p.keys(v), true },
		"may": func(v *yaml.Node) { g.May, may = p.verbs(v), true },
	})
	switch {
	case len(p.problems) > before:
	case g.Admin && (on || may):
		p.fail(n.Line, "admin: true allows everything, so it cannot be combined with other fields in a grant")
	case g.Admin:
	case !on:
		p.fail(n.Line, "a grant does not say which keys it covers: add on: {prefix: ...}, {key: ...}, {from: ..., to: ...} or all")
	case !may:
		p.fail(n.Line, "a grant does not say what is allowed: may: [%s], or some of these", allVerbs)
	}
	return g
}

func (p *parser) verbs(v *yaml.Node) (out Verb) {
	for _, item := range p.list(v) {
		for _, word := range strings.FieldsFunc(p.scalar(item, "may"), func(r rune) bool { return r == ',' || r == ' ' }) {
			verb, ok := ParseVerb(word)
			if !ok {
				p.fail(item.Line, "may: unknown word %s; did you mean %q?", shown(word), config.Nearest(verbNames, word))
				continue
			}
			out |= verb
		}
	}
	if out == 0 && len(p.problems) == 0 {
		p.fail(v.Line, "may: want one or more of %s", allVerbs)
	}
	return out
}

func (p *parser) revocation(n *yaml.Node) (r Revocation) {
	before := len(p.problems)
	p.fields(n, "revoked", map[string]func(*yaml.Node){
		"principal": func(v *yaml.Node) { r.Principal = p.name(v, "principal") },
		"serial": func(v *yaml.Node) {
			if r.Serial = NormalSerial(p.scalar(v, "serial")); r.Serial == "" {
				p.fail(v.Line, "serial: want the hex digits of a certificate's serial number")
			} else if err := checkSerial(v.Value); err != nil && p.isNew {
				p.fail(v.Line, "serial: %v", err)
			}
		},
	})
	if len(p.problems) == before && (r.Principal == "") == (r.Serial == "") {
		p.fail(n.Line, "revoked: want either {principal: NAME} or {serial: HEX}")
	}
	return r
}

// tokenKeySize is the size of a public key of Ed25519, in bytes.
const tokenKeySize = 32

func (p *parser) tokenKey(n *yaml.Node) TokenKey {
	k, before := TokenKey{line: n.Line}, len(p.problems)
	p.fields(n, "tokenKeys", map[string]func(*yaml.Node){
		"name": func(v *yaml.Node) { k.Name = p.name(v, "name") },
		"key": func(v *yaml.Node) {
			k.Key = p.scalar(v, "key")
			if _, err := k.Bytes(); err != nil {
				p.fail(v.Line, "key: %v", err)
			}
		},
	})
	if len(p.problems) == before && (k.Name == "" || k.Key == "") {
		p.fail(n.Line, "a token key needs a name and a key, as `shardctl certs token-key` prints them")
	}
	return k
}

// Bytes returns the public key.
func (k TokenKey) Bytes() ([]byte, error) {
	text := strings.TrimRight(strings.NewReplacer("-", "+", "_", "/").Replace(k.Key), "=")
	b, err := base64.RawStdEncoding.DecodeString(text)
	if err != nil || len(b) != tokenKeySize {
		return nil, fmt.Errorf("want the %d bytes of a public Ed25519 key in base64, as `shardctl certs token-key` prints them",
			tokenKeySize)
	}
	return b, nil
}
