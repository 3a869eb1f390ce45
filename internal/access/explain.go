package access

import (
	"bytes"
	"fmt"
	"strings"
)

// Explanation says why a principal may do something, or what is in its way.
type Explanation struct {
	Allowed bool
	// Why is one sentence.
	Why string
	// Grants are those that allow the range or a part of it, in the order of their keys.
	Grants []Grant
	// Missing has the parts of the range that no grant allows.
	Missing []Keys
	// Remedy is what would allow it, "" if it is allowed.
	Remedy string
}

// Explain says why a principal may or may not do verb to all of the keys. verb is a single verb.
func (s *Set) Explain(principal string, verb Verb, on Keys) Explanation {
	var p *Principal
	for i := range s.doc.Principals {
		if s.doc.Principals[i].Name == principal {
			p = &s.doc.Principals[i]
		}
	}
	who := short([]byte(principal))
	x := Explanation{Missing: []Keys{on}}
	switch {
	case on.Empty():
		return Explanation{Why: "the range has no keys", Remedy: "give a range whose end is above its start"}
	case s.doc.Revokes(principal):
		x.Why, x.Remedy = who+" is revoked", fmt.Sprintf("remove {principal: %s} from revoked", who)
		return x
	case p == nil:
		x.Why = fmt.Sprintf("the access document has no principal %s", who)
		x.Remedy = fmt.Sprintf("add a principal with name: %s and grants: [%s]", who, suggest(verb, on))
		return x
	case s.Of(principal).Admin():
		for _, g := range p.Grants {
			if g.Admin {
				x.Grants = append(x.Grants, g)
			}
		}
		x.Allowed, x.Why, x.Missing = true, who+" is an admin", nil
		return x
	}
	for _, g := range p.sorted() {
		if g.May.allows(verb) && g.On.overlaps(on) {
			x.Grants = append(x.Grants, g)
		}
	}
	x.Missing = on.without(s.Of(principal).spans(verb))
	if x.Allowed = len(x.Missing) == 0; x.Allowed {
		x.Why = fmt.Sprintf("%s may %s %s", who, verb, on)
		return x
	}
	x.Why = fmt.Sprintf("no grant lets %s %s %s", who, verb, x.Missing[0])
	if n := len(x.Missing); n > 1 {
		x.Why += fmt.Sprintf(", the first of %d parts of the range", n)
	}
	var grants []string
	for _, k := range x.Missing[:min(len(x.Missing), 3)] {
		grants = append(grants, suggest(verb, k))
	}
	x.Remedy = fmt.Sprintf("add to the grants of %s: %s", who, strings.Join(grants, ", "))
	return x
}

// suggest returns a grant for keys. One that names a long key would be of no use in a sentence: its beginning is a prefix.
func suggest(verb Verb, on Keys) string {
	if one, ok := on.one(); ok && len(one) > maxShown {
		on = Prefix(one[:maxShown])
	}
	if len(on.From) > maxShown { // a wider range
		on.From = on.From[:maxShown]
	}
	if len(on.To) > maxShown {
		on.To = Prefix(on.To[:maxShown]).To
	}
	return Grant{On: on, May: verb}.String()
}

// Denied returns the sentence for a caller that is refused: who, what, and the grant that would allow it.
func (s *Set) Denied(principal string, verb Verb, on Keys) string {
	x := s.Explain(principal, verb, on)
	return fmt.Sprintf("%s may not %s %s: %s; to allow it, %s (shardctl access apply)", short([]byte(principal)), verb, on, x.Why,
		x.Remedy)
}

func (k Keys) overlaps(o Keys) bool {
	return (len(k.To) == 0 || bytes.Compare(o.From, k.To) < 0) && (len(o.To) == 0 || bytes.Compare(k.From, o.To) < 0)
}

// without returns the parts of the interval that lie in none of the spans, which are ascending and do not overlap.
func (k Keys) without(spans []Keys) (out []Keys) {
	for _, s := range spans {
		if !s.overlaps(k) {
			continue
		}
		if bytes.Compare(k.From, s.From) < 0 {
			out = append(out, Keys{k.From, s.From})
		}
		if len(s.To) == 0 || len(k.To) > 0 && bytes.Compare(k.To, s.To) <= 0 {
			return out
		}
		k.From = s.To
	}
	return append(out, k)
}
