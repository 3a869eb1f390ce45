package access

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// Diff says for people what changes from one document to the next: a line for each right that is given (+) or taken (-). It
// is empty if both allow the same by the same grants.
func Diff(old, next *Document) []string {
	was, is := old.statements(), next.statements()
	var out []string
	for len(was) > 0 || len(is) > 0 {
		switch {
		case len(is) == 0 || len(was) > 0 && was[0].before(is[0]):
			out = append(out, "- "+was[0].text)
			was = was[1:]
		case len(was) == 0 || is[0].before(was[0]):
			out = append(out, "+ "+is[0].text)
			is = is[1:]
		default:
			was, is = was[1:], is[1:]
		}
	}
	return out
}

// WithoutKeys returns the lines of a Diff without the keys that their grants name, for the audit log.
func WithoutKeys(diff []string) (out []string) {
	for _, line := range diff {
		if right, _, _ := strings.Cut(line, ": "); strings.Contains(line, " may ") {
			line = right
		}
		out = append(out, line)
	}
	return out
}

// Doubts names what is new in the next document, is valid, and may still name nothing.
func Doubts(old, next *Document) (out []string) {
	if old == nil {
		old = &Document{}
	}
	for _, r := range next.revocations() {
		named := func(p Principal) bool { return p.Name == r.Principal }
		switch {
		case slices.Contains(old.Revoked, r):
		case len(r.Serial) > 1 && len(r.Serial) < decimalFrom && onlyDecimalDigits(r.Serial):
			out = append(out, fmt.Sprintf(`serial %s is read as hex; if it is decimal, write "%s"`, r.Serial, decimalAsHex(r.Serial)))
		case r.Principal != "" && !slices.ContainsFunc(old.Principals, named) && !slices.ContainsFunc(next.Principals, named):
			out = append(out, fmt.Sprintf("%s is revoked, but no principal has that name: check its spelling", short([]byte(r.Principal))))
		}
	}
	before := old.Compile()
	for _, p := range next.Principals {
		for _, g := range p.Grants {
			if _, had := before.Of(p.Name).Hull(g.On); !had && bytes.HasSuffix(g.On.From, []byte("*")) {
				out = append(out, fmt.Sprintf("the * in the grant of %s on %s is not a wildcard: a prefix already matches every "+
					"key that starts with it", short([]byte(p.Name)), g.On))
			}
		}
	}
	return out
}

// statement is a line of a comparison. Those about one principal stand together, its name first.
type statement struct {
	about int
	name  string
	rank  int
	text  string
}

func (s statement) compare(o statement) int {
	return cmp.Or(cmp.Compare(s.about, o.about), cmp.Compare(s.name, o.name), cmp.Compare(s.rank, o.rank),
		cmp.Compare(s.text, o.text))
}

func (s statement) before(o statement) bool { return s.compare(o) < 0 }

func (d *Document) statements() (out []statement) {
	if d == nil {
		return nil
	}
	add := func(about int, name string, rank int, format string, args ...any) {
		out = append(out, statement{about, name, rank, fmt.Sprintf(format, args...)})
	}
	for _, l := range d.Limits.texts() {
		add(-1, "", 0, "default limit of each principal: %s", l)
	}
	for i := range d.Principals {
		p := &d.Principals[i]
		who := short([]byte(p.Name))
		add(0, p.Name, 0, "principal %s", who)
		for _, g := range p.sorted() {
			if g.Admin {
				add(0, p.Name, 1, "%s is an admin", who)
			} else {
				add(0, p.Name, 2, "%s may %s: %s", who, g.May, g.On)
			}
		}
		for _, l := range p.Limits.texts() {
			add(0, p.Name, 3, "limit of %s: %s", who, l)
		}
	}
	for _, r := range d.revocations() {
		if r.Serial != "" {
			add(1, r.Serial, 0, "revoked: certificate %s", r.Serial)
		} else {
			add(1, r.Principal, 0, "revoked: principal %s", short([]byte(r.Principal)))
		}
	}
	for _, k := range d.TokenKeys {
		add(2, k.Name, 0, "token key %s: %s", short([]byte(k.Name)), k.Key)
	}
	slices.SortFunc(out, statement.compare)
	return out
}
