package config

import "strings"

// Source says where the value of a setting came from.
type Source string

// Sources, lowest first.
const (
	FromDefault Source = "default"
	FromFile    Source = "file"
	FromEnv     Source = "environment"
	FromFlag    Source = "flag"
)

// Agreement says whether the nodes of a cluster need the same value of a setting.
type Agreement int

// The degrees of agreement. `shardctl doctor` reports a difference as a warning or as a fault.
const (
	MayDiffer   Agreement = iota
	ShouldAgree           // otherwise the value in effect depends on which node leads
	MustAgree             // otherwise followers depose healthy leaders
)

// Setting is one row of the table. Its name is the key in the YAML file and the name of the flag.
type Setting struct {
	Name  string
	Group string
	Doc   string // its first sentence stands alone in `shardd start --help`
	Value Value
	Agree Agreement

	// Range holds the values that shardd accepts for a number, size or duration. Default: all but negative values.
	Range *Range
	// Zero and MinusOne complete the sentences "0 ..." and "-1 ...". If one is set, its value is accepted outside Range too.
	Zero, MinusOne string

	// Field names the field of node.Settings that receives the value, if any. A field named NoX receives the opposite.
	Field string
	// GoRange replaces Range for Field where the Go API accepts more than shardd, such as the tiny sizes of tests.
	GoRange *Range
	// ZeroIsOff says that 0 turns the setting off. Field then receives -1, because 0 selects the default in node.Settings.
	ZeroIsOff bool
	// KeepZero leaves a zero Field to a lower layer, which chooses the default. For example, a store in memory has smaller caches.
	KeepZero bool

	From Source
	Why  string // how the value was derived, if it was

	def   string // the default, as text
	where string // the line of the file or the variable that has set the value
}

// These texts of Zero and MinusOne also make Set replace the value.
const (
	meansDefault = "means the default"
	meansZero    = "is the same as 0"
)

// Env is the environment variable of a setting: SHARDD_DATA_DIR for data-dir.
func (s *Setting) Env() string {
	return "SHARDD_" + strings.ToUpper(strings.ReplaceAll(s.Name, "-", "_"))
}

// Set parses a value. If that value only stands for another one, Set stores the other, so that users see the value in effect.
func (s *Setting) Set(text string) error {
	if err := s.Value.Set(text); err != nil {
		return err
	}
	s.Why = ""
	switch n, _ := number(s.Value.get()); {
	case n == 0 && s.Zero == meansDefault:
		s.Why = "0 " + meansDefault
		return s.Value.Set(s.def)
	case n == -1 && s.MinusOne == meansZero:
		s.Why = "-1 " + meansZero
		return s.Value.Set("0")
	}
	return nil
}

// help returns the whole description of the setting.
func (s *Setting) help() string {
	text := s.Doc
	if s.Range != nil {
		text += " Range: " + s.describe(s.Range) + "."
	}
	for _, special := range s.specialValues() {
		text += " " + special + "."
	}
	if s.Agree != MayDiffer {
		text += " Use the same value on all nodes."
	}
	return text
}

// specialValues returns the clauses that explain 0 and -1.
func (s *Setting) specialValues() (clauses []string) {
	if s.Zero != "" {
		clauses = append(clauses, "0 "+s.Zero)
	}
	if s.MinusOne != "" {
		clauses = append(clauses, "-1 "+s.MinusOne)
	}
	return clauses
}
