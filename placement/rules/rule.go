// Package rules defines placement rules. A rule applies to the shards under a key prefix. It says how many replicas those
// shards have, over which node labels the replicas are spread, which nodes may hold them, and which nodes should lead.
// The package reads and writes rules as YAML, checks them against the current nodes, and compares the replicas of a shard
// with its rule. It does no I/O and reads no clock. Package placement/plan decides when a replica moves.
package rules

import (
	"bytes"
	"slices"
	"sort"

	"github.com/shardd/shardd/internal/base"
)

// Limits of a set of rules. They limit the size of its record in the meta shard and the cost of comparing a shard with
// its rule.
const (
	MaxText      = 256 << 10 // bytes of the YAML text
	MaxRules     = 1000
	MaxPrefix    = 1024 // bytes of a key prefix
	MaxReplicas  = 15   // voters of a shard
	MaxLearners  = 15
	MaxLevels    = 6  // levels of spread
	MaxGroups    = 15 // constraint groups of a rule
	MaxSelectors = 16 // selectors of one list
)

// Set is a whole zones file: defaults, and rules for parts of the key space. Never change a Set that others may use.
type Set struct {
	Defaults Settings
	// Rules are sorted by prefix. No two rules have the same prefix or the same name.
	Rules []Rule
	// ByRegion puts the label region in front of the built-in spread. It belongs to the cluster, and not to the file: a cluster
	// that was created without it must not begin to move its data between regions.
	ByRegion bool
}

// Rule is one rule as it was written in the file.
type Rule struct {
	Name string
	// Prefix is the routing key with which all keys of the rule begin. It includes the space byte.
	Prefix []byte
	Settings
	line int // of the file that it was read from; 0: none
}

// system reports whether the rule is for the meta shard.
func (r *Rule) system() bool { return r.Prefix[0] == base.SpaceSystem }

// Settings are the settings of the defaults or of a rule. A nil field is not set: a rule then uses the defaults, and
// the defaults use the built-in values. Lists and maps are replaced as a whole, not merged.
type Settings struct {
	Replicas    *int
	Learners    *int
	Spread      []string
	Constraints *Constraints
	Groups      []Group
	Leaders     *Leaders
	Split       *Split
	SplitSize   *int64
	Merge       *bool
}

// Constraints say on which stores replicas may be.
type Constraints struct {
	// Required must all hold.
	Required []Selector
	// Prohibited must none hold.
	Prohibited []Selector
	// Preferred constraints hold where that costs no spread. Earlier ones count more.
	Preferred []Selector
}

// Group requires some of the replicas to be on certain stores, in addition to the constraints of the rule.
type Group struct {
	Name     string
	Replicas int
	Learner  bool
	Required []Selector
}

// Leaders say which voters should lead.
type Leaders struct {
	// Prefer lists selectors in their order of preference. A voter on a matching store leads.
	Prefer []Selector
	// Avoid lists selectors. A voter on a matching store leads only if no other voter can.
	Avoid []Selector
}

// Split says where a shard may be split. The zero value allows any key.
type Split struct {
	// Delimiter and Count define groups of keys that are never divided. The keys of a group have the same bytes up to
	// the Count-th Delimiter after the prefix of the rule.
	Delimiter []byte
	Count     int
}

// Effective holds the settings that apply to a range of keys, with all defaults filled in.
type Effective struct {
	// Name is the name of the rule, or DefaultsName.
	Name string
	// Index is the index of the rule in Set.Rules, or -1 for the defaults. It is valid for one Set only.
	Index  int
	Prefix []byte

	Replicas    int // voters
	Learners    int
	Spread      []string
	Constraints Constraints
	Groups      []Group
	Leaders     Leaders
	Split       Split
	SplitSize   int64 // bytes; 0: the cluster's setting
	Merge       bool  // small, cold neighbours may be merged
}

// DefaultsName is the name under which the defaults are shown.
const DefaultsName = "defaults"

// builtIn applies where neither a rule nor the defaults set anything.
var builtIn = Effective{Replicas: 3, Spread: []string{"zone", "rack", "host"}, Merge: true}

const regionLabel = "region"

// regionalSpread is the built-in spread of a Set with ByRegion.
var regionalSpread = append([]string{regionLabel}, builtIn.Spread...)

// Default returns the set of a cluster in which nobody has set rules.
func Default() *Set { return &Set{} }

// Rule returns the effective settings of the rule with an index. -1 stands for the defaults.
func (s *Set) Rule(i int) Effective {
	e := builtIn
	e.Name, e.Index, e.Prefix = DefaultsName, -1, base.UserStart()
	if s.ByRegion {
		e.Spread = regionalSpread
	}
	e.override(&s.Defaults)
	if i >= 0 {
		r := &s.Rules[i]
		e.Name, e.Index, e.Prefix = r.Name, i, r.Prefix
		e.override(&r.Settings)
	}
	learners := 0
	for _, g := range e.Groups {
		if g.Learner {
			learners += g.Replicas
		}
	}
	e.Learners = max(e.Learners, learners)
	return e
}

func (e *Effective) override(s *Settings) {
	overrideWith(&e.Replicas, s.Replicas)
	overrideWith(&e.Learners, s.Learners)
	if s.Spread != nil {
		e.Spread = s.Spread
	}
	overrideWith(&e.Constraints, s.Constraints)
	if s.Groups != nil {
		e.Groups = s.Groups
	}
	overrideWith(&e.Leaders, s.Leaders)
	overrideWith(&e.Split, s.Split)
	overrideWith(&e.SplitSize, s.SplitSize)
	overrideWith(&e.Merge, s.Merge)
}

// overrideWith copies a setting if it is set.
func overrideWith[T any](to, from *T) {
	if from != nil {
		*to = *from
	}
}

// For returns the index of the rule with the longest prefix of a routing key, or -1 if only the defaults apply. The
// rule of a shard is that of its start key.
func (s *Set) For(key []byte) int {
	// All prefixes of the key sort at or below it, the longest last.
	i := sort.Search(len(s.Rules), func(i int) bool { return bytes.Compare(s.Rules[i].Prefix, key) > 0 })
	for i--; i >= 0; i-- {
		p := s.Rules[i].Prefix
		if bytes.HasPrefix(key, p) {
			return i
		}
		// The rules between this one and the next possible prefix share fewer bytes with the key than this one, so skip
		// them.
		n := base.CommonPrefix(p, key)
		if n == 0 {
			break
		}
		i = sort.Search(i, func(j int) bool { return bytes.Compare(s.Rules[j].Prefix, key[:n]) > 0 })
	}
	return -1
}

// sortRules puts the rules in the order of their prefixes.
func (s *Set) sortRules() {
	slices.SortStableFunc(s.Rules, func(a, b Rule) int { return bytes.Compare(a.Prefix, b.Prefix) })
}

// boundaries returns the routing keys at which another rule begins, in ascending order. A shard is split at each
// boundary inside it, and never merged over one.
func (s *Set) boundaries() [][]byte {
	var out [][]byte
	for i := range s.Rules {
		if s.Rules[i].system() {
			continue
		}
		out = append(out, s.Rules[i].Prefix)
		if end := base.PrefixEnd(s.Rules[i].Prefix); !bytes.Equal(end, base.UserEnd()) {
			out = append(out, end)
		}
	}
	slices.SortFunc(out, bytes.Compare)
	return slices.CompactFunc(out, bytes.Equal)
}

// Range is a part of the key space under one rule.
type Range struct {
	Start, End []byte // routing keys
	Rule       int    // index, -1 for the defaults
}

// Ranges divides the user space and the system space by rule, in key order.
func (s *Set) Ranges() []Range {
	var out []Range
	start := base.UserStart()
	for _, b := range append(s.boundaries(), base.UserEnd()) {
		out = append(out, Range{start, b, s.For(start)})
		start = b
	}
	return append(out, Range{base.SystemStart(), base.SystemEnd(), s.For(base.SystemStart())})
}

// group returns the prefix that all keys of this key's group share, or nil if the key is in no group.
func (e *Effective) group(key []byte) []byte {
	if e.Split.Count == 0 || !bytes.HasPrefix(key, e.Prefix) {
		return nil
	}
	at := len(e.Prefix)
	for range e.Split.Count {
		i := bytes.Index(key[at:], e.Split.Delimiter)
		if i < 0 {
			return nil
		}
		at += i + len(e.Split.Delimiter)
	}
	return key[:at]
}
