// Package access implements a cluster's access document. The document says which principals may read, write and watch which
// keys, who is an admin, which certificates and principals are revoked, and which keys sign tokens.
//
// Parse reads the document and reports all of its errors at once. Compile turns the document into a Set, which checks a
// principal's access to a key range in a few dozen nanoseconds, without allocating. Anything that no grant allows is denied. The
// package does no I/O, and does not deal with clocks, certificates or requests.
package access

import (
	"bytes"
	"cmp"
	"slices"
	"strings"

	"github.com/shardd/shardd/internal/base"
)

// Limits of a document.
const (
	// MaxText bounds the text, in bytes.
	MaxText = 256 << 10
	// MaxName bounds the names of principals and keys, in characters, as certificates do.
	MaxName = 64
)

// Verb is what a principal does to keys, or a set of such verbs.
type Verb uint8

// Verbs. A condition on a key reads it. A grant of Read allows Watch too.
const (
	Read Verb = 1 << iota
	Write
	Watch

	allVerbs = Read | Write | Watch
)

var verbNames = []string{"read", "write", "watch"}

// String returns the names of the verbs in the set, as the document has them.
func (v Verb) String() string { return strings.Join(v.names(), ", ") }

func (v Verb) names() (out []string) {
	for i, name := range verbNames {
		if v&(1<<i) != 0 {
			out = append(out, name)
		}
	}
	return out
}

// allows reports whether a grant of these verbs allows one of the wanted ones.
func (v Verb) allows(wanted Verb) bool {
	if v&Read != 0 {
		v |= Watch
	}
	return v&wanted != 0
}

// ParseVerb returns the verb with a name.
func ParseVerb(name string) (Verb, bool) {
	i := slices.Index(verbNames, strings.ToLower(name))
	return 1 << max(i, 0), i >= 0
}

// Document is an access document.
type Document struct {
	// Version is the version that the text names: the one that it was made from. 0: none.
	Version uint64
	// Limits are for each principal that has none of its own.
	Limits     Limits
	Principals []Principal
	Revoked    []Revocation
	TokenKeys  []TokenKey
}

// Principal is a person or program, and what it may do.
type Principal struct {
	Name   string
	Grants []Grant
	Limits Limits
	line   int
}

// Grant allows verbs on keys, or everything.
type Grant struct {
	Admin bool
	On    Keys
	May   Verb
	line  int
}

// Line returns the line of the document in which the grant stands, 0 if it was not read from one.
func (g Grant) Line() int { return g.line }

// Revocation takes all rights from a principal, or from one certificate. One of the two is set.
type Revocation struct {
	Principal string
	Serial    string // as NormalSerial returns it
}

// TokenKey is the public half of a key that signs tokens.
type TokenKey struct {
	Name string
	Key  string
	line int
}

// Keys is the interval of user keys [From, To). If To is empty, it reaches to the end.
type Keys struct{ From, To []byte }

// OneKey returns the interval that has only this key.
func OneKey(key []byte) Keys {
	return Keys{From: key, To: append(bytes.Clone(key), 0)}
}

// Prefix returns the interval of the keys that begin with p.
func Prefix(p []byte) Keys { return Keys{From: p, To: base.PrefixEnd(p)} }

// first returns the least key that may lie in the interval. No key is empty.
func (k Keys) first() []byte {
	if len(k.From) == 0 {
		return []byte{0}
	}
	return k.From
}

// Empty reports whether no key lies in the interval.
func (k Keys) Empty() bool { return len(k.To) > 0 && bytes.Compare(k.first(), k.To) >= 0 }

// open reports whether the interval begins with the first of all keys.
func (k Keys) open() bool { return string(k.first()) == "\x00" }

// all reports whether every key lies in the interval.
func (k Keys) all() bool { return len(k.To) == 0 && k.open() }

// one returns the key if the interval has only one.
func (k Keys) one() ([]byte, bool) {
	from := k.first()
	n := len(from)
	return from, len(k.To) == n+1 && k.To[n] == 0 && bytes.Equal(k.To[:n], from)
}

// prefix returns what the keys begin with if the interval has just those that begin so.
func (k Keys) prefix() ([]byte, bool) {
	from := k.first()
	return from, len(k.To) > 0 && bytes.Equal(base.PrefixEnd(from), k.To)
}

// compareEnds compares two ends of intervals. An empty one is above all others.
func compareEnds(a, b []byte) int {
	if len(a) == 0 || len(b) == 0 {
		return cmp.Compare(min(len(b), 1), min(len(a), 1))
	}
	return bytes.Compare(a, b)
}

func (k Keys) compare(o Keys) int {
	return cmp.Or(bytes.Compare(k.first(), o.first()), compareEnds(k.To, o.To))
}

// Admins returns the names of the principals that may change the document: admins that are not revoked.
func (d *Document) Admins() (out []string) {
	for _, p := range d.Principals {
		if slices.ContainsFunc(p.Grants, func(g Grant) bool { return g.Admin }) && !d.Revokes(p.Name) {
			out = append(out, p.Name)
		}
	}
	return out
}

// Revokes reports whether a principal is revoked.
func (d *Document) Revokes(principal string) bool {
	return slices.ContainsFunc(d.Revoked, func(r Revocation) bool { return r.Principal == principal && r.Serial == "" })
}

// First returns the first document of a cluster: one admin, and nobody else.
func First(admin string) *Document {
	return &Document{Principals: []Principal{{Name: admin, Grants: []Grant{{Admin: true}}}}}
}
