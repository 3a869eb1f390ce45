package access

import (
	"bytes"
	"slices"
)

// Set is a compiled document: it answers who may do what. It is never changed, and safe for concurrent use. A nil Set is
// that of a cluster without a document, which is asked nothing.
type Set struct {
	doc        *Document
	principals map[string]*Rights
	serials    map[string]bool
	limits     map[string]Limits // of those that have their own
}

// Rights are what one principal may do. A nil *Rights allows nothing.
type Rights struct {
	admin bool
	// of has the intervals of each verb. They are ascending, and neither overlap nor adjoin, so that a range is allowed only
	// if it lies in one of them.
	of [len(verbIndex)][]Keys
}

// verbIndex has the verbs in the order of Rights.of.
var verbIndex = [...]Verb{Read, Write, Watch}

// Compile returns the set of a document.
func (d *Document) Compile() *Set {
	s := &Set{doc: d, principals: make(map[string]*Rights, len(d.Principals)), serials: make(map[string]bool),
		limits: make(map[string]Limits)}
	for i := range d.Principals {
		p := &d.Principals[i]
		if p.Limits != (Limits{}) {
			s.limits[p.Name] = p.Limits
		}
		if !d.Revokes(p.Name) {
			s.principals[p.Name] = p.rights()
		}
	}
	for _, r := range d.Revoked {
		if r.Serial != "" {
			s.serials[r.Serial] = true
		}
	}
	return s
}

func (p *Principal) rights() *Rights {
	r := &Rights{}
	for i, v := range verbIndex {
		var all []Keys
		for _, g := range p.Grants {
			r.admin = r.admin || g.Admin
			if !g.May.allows(v) || g.On.Empty() {
				continue
			}
			if g.On.open() {
				g.On.From = nil // it may be the first key, and a range from the beginning begins below that
			}
			all = append(all, g.On)
		}
		r.of[i] = join(all)
	}
	return r
}

// join returns the same keys in the fewest intervals, ascending.
func join(all []Keys) []Keys {
	slices.SortFunc(all, Keys.compare)
	var out []Keys
	for _, k := range all {
		last := len(out) - 1
		if last < 0 || len(out[last].To) > 0 && bytes.Compare(out[last].To, k.From) < 0 {
			out = append(out, k)
		} else if compareEnds(out[last].To, k.To) < 0 {
			out[last].To = k.To
		}
	}
	return out
}

// Document returns the document of the set, which must not be changed.
func (s *Set) Document() *Document { return s.doc }

// Of returns the rights of a principal; nil if it has none, or was revoked.
func (s *Set) Of(principal string) *Rights { return s.principals[principal] }

// RevokedSerial reports whether a certificate is revoked. serial is in the form of NormalSerial.
func (s *Set) RevokedSerial(serial string) bool { return s.serials[serial] }

// Admin reports whether everything is allowed.
func (r *Rights) Admin() bool { return r != nil && r.admin }

// MayAny reports whether verb is allowed on some key. verb is a single verb.
func (r *Rights) MayAny(verb Verb) bool { return r.Admin() || r != nil && len(r.spans(verb)) > 0 }

// MayKey reports whether verb is allowed on one key. verb is a single verb.
func (r *Rights) MayKey(verb Verb, key []byte) bool {
	if r == nil || r.admin {
		return r != nil
	}
	k := r.below(verb, key)
	return k != nil && (len(k.To) == 0 || bytes.Compare(key, k.To) < 0)
}

// May reports whether verb is allowed on every key of [from, to). If to is empty, the range reaches to the end of all keys.
// An empty range is refused.
func (r *Rights) May(verb Verb, from, to []byte) bool {
	if r == nil || len(to) > 0 && bytes.Compare(from, to) >= 0 {
		return false
	}
	if r.admin {
		return true
	}
	k := r.below(verb, from)
	return k != nil && (len(k.To) == 0 || len(to) > 0 && bytes.Compare(to, k.To) <= 0)
}

// below returns the last interval that begins at key or below it, nil if there is none.
func (r *Rights) below(verb Verb, key []byte) *Keys {
	spans := r.spans(verb)
	lo, hi := 0, len(spans)
	for lo < hi {
		mid := int(uint(lo+hi) >> 1)
		if bytes.Compare(spans[mid].From, key) <= 0 {
			lo = mid + 1
		} else {
			hi = mid
		}
	}
	if lo == 0 {
		return nil
	}
	return &spans[lo-1]
}

func (r *Rights) spans(verb Verb) []Keys {
	for i, v := range verbIndex {
		if v == verb {
			return r.of[i]
		}
	}
	return nil // several verbs at once, or none
}

// Readable returns the keys that the grants allow to read, in ascending order. The caller must not change them.
func (r *Rights) Readable() []Keys {
	if r == nil {
		return nil
	}
	return r.spans(Read)
}

// Hull returns the smallest interval that has every key of in with which the principal may do anything; false if there is
// none. Its ends are those of grants or of in.
func (r *Rights) Hull(in Keys) (Keys, bool) { return r.hull(in, false) }

// ReadHull is Hull for the keys that the principal may read.
func (r *Rights) ReadHull(in Keys) (Keys, bool) { return r.hull(in, true) }

func (r *Rights) hull(in Keys, readable bool) (Keys, bool) {
	switch {
	case r == nil:
		return Keys{}, false
	case r.admin:
		return in, true
	}
	var out Keys
	found, grants := false, r.of[:]
	if readable {
		grants = append(grants[:0:0], r.spans(Read))
	}
	for _, spans := range grants {
		for _, s := range spans {
			if !s.overlaps(in) {
				continue
			}
			if bytes.Compare(s.From, in.From) < 0 {
				s.From = in.From
			}
			if compareEnds(s.To, in.To) > 0 {
				s.To = in.To
			}
			if !found {
				out, found = s, true
				continue
			}
			if bytes.Compare(s.From, out.From) < 0 {
				out.From = s.From
			}
			if compareEnds(s.To, out.To) > 0 {
				out.To = s.To
			}
		}
	}
	return out, found
}
