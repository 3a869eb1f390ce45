package cli

import (
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// An older spelling is a command or flag that a release has had, and that now has another name or form. It works as it always
// did and prints no warning, because scripts use it. Help and completion omit it. The reference page lists it in a table.

// replacedBy is the annotation of an older spelling. Its value is the current spelling.
const replacedBy = "replaced-by"

// OlderCommand hides c and returns it. If name is not empty, it replaces the name of c. current is the command to use instead,
// without the name of the program.
func OlderCommand(c *cobra.Command, name, current string) *cobra.Command {
	if name != "" {
		c.Use = name + strings.TrimPrefix(c.Use, c.Name())
	}
	c.Hidden, c.Annotations = true, map[string]string{replacedBy: current}
	return c
}

// OlderFlag hides a flag of c. current is the flag or argument to use instead.
func OlderFlag(c *cobra.Command, name, current string) {
	f := c.Flags().Lookup(name)
	f.Hidden, f.Annotations = true, map[string][]string{replacedBy: {current}}
}

// RenamedFlag adds a hidden flag with the older name of the flag current. Setting the hidden flag sets the current one.
func RenamedFlag(c *cobra.Command, older, current string) {
	f := c.Flags().Lookup(current)
	c.Flags().AddFlag(&pflag.Flag{Name: older, Value: alias{f.Value, f}, DefValue: f.DefValue, NoOptDefVal: f.NoOptDefVal})
	OlderFlag(c, older, "--"+current)
}

type alias struct {
	pflag.Value
	of *pflag.Flag
}

func (a alias) Set(text string) error {
	a.of.Changed = true
	return a.Value.Set(text)
}

// Switch is a boolean flag that took a value in an earlier release, and still accepts one. For example, "scan KEY --prefix"
// used to be "scan --prefix KEY". Execute decides from the command line which of the two forms it parses.
type Switch struct {
	On bool // the flag was given without a value

	older    pflag.Flag // the definition that takes a value
	current  string     // what replaces the older form
	minArgs  int
	useOlder bool
}

// MakeSwitch turns a flag of c that takes a value into a Switch. minArgs is the number of arguments that the command needs
// if the switch is on. current describes the new form for the reference page.
func MakeSwitch(c *cobra.Command, name, current string, minArgs int) *Switch {
	f := c.Flags().Lookup(name)
	s := &Switch{older: *f, current: current, minArgs: minArgs}
	f.Value, f.DefValue, f.NoOptDefVal = s, "false", "true"
	return s
}

// Type implements pflag.Value.
func (s *Switch) Type() string { return "bool" }

// String implements pflag.Value.
func (s *Switch) String() string { return strconv.FormatBool(s.On) }

// Set implements pflag.Value.
func (s *Switch) Set(text string) (err error) {
	if s.useOlder {
		return s.older.Value.Set(text)
	}
	s.On, err = strconv.ParseBool(text)
	return err
}

// chooseSwitchForms prepares every Switch below root for the form that args use.
func chooseSwitchForms(root *cobra.Command, args []string) {
	// Find must skip the value in "export --prefix etcd", so it runs with the older forms.
	setSwitchForms(root, func(string) bool { return true })
	c, args, _ := root.Find(args) // Execute reports the error
	c.InitDefaultHelpFlag()
	// The parents of c must read the flag as c does, or Execute would not find c in "export --prefix app/ etcd URL".
	setSwitchForms(root, func(name string) bool {
		f := c.Flag(name)
		if f == nil {
			return false
		}
		s, ok := f.Value.(*Switch)
		return ok && s.hasValue(c, args)
	})
}

func setSwitchForms(c *cobra.Command, useOlder func(flag string) bool) {
	c.Flags().VisitAll(func(f *pflag.Flag) {
		if s, ok := f.Value.(*Switch); ok {
			if s.useOlder, f.NoOptDefVal = useOlder(f.Name), "true"; s.useOlder {
				f.NoOptDefVal = ""
			}
		}
	})
	for _, sub := range c.Commands() {
		setSwitchForms(sub, useOlder)
	}
}

// hasValue reports whether args give the flag a value. The word after the flag is its value, unless that word is another flag
// of c and the command has enough arguments for the switch.
func (s *Switch) hasValue(c *cobra.Command, args []string) bool {
	positional, beforeFlag := 0, false
	for i := 0; i < len(args); i++ {
		f, attached := flagIn(c, args[i])
		switch {
		case args[i] == "--":
			positional, i = positional+len(args)-i-1, len(args)
		case f == nil:
			positional++
		case f.Value != s:
			if !attached && f.NoOptDefVal == "" {
				i++ // skip its value
			}
		case attached: // --prefix=true is a value, but --wait=true is not a duration
			_, value, _ := strings.Cut(args[i], "=")
			return !slices.Contains([]string{"true", "false"}, value) || s.older.Value.Type() == "string"
		case i+1 < len(args):
			if isValue(c, args[i+1:]) {
				return true
			}
			beforeFlag = args[i+1] != "--help" && args[i+1] != "-h"
		}
	}
	return beforeFlag && positional < s.minArgs
}

// isValue reports whether the first of the words after a Switch is its value. A key such as "-orders" is a value,
// although it could be read as -o with the format "rders". So is "--", except in "--prefix -- KEY".
func isValue(c *cobra.Command, words []string) bool {
	word := words[0]
	if word == "--" {
		return len(words) != 2
	}
	f, attached := flagIn(c, word)
	if f != nil && attached && word[1] != '-' {
		return !slices.Contains([]string{"json", "text"}, strings.TrimPrefix(word[2:], "="))
	}
	return f == nil
}

// flagIn returns the flag of c that a word names, or nil. attached reports whether the word also contains the value.
func flagIn(c *cobra.Command, word string) (f *pflag.Flag, attached bool) {
	if long, ok := strings.CutPrefix(word, "--"); ok {
		name, _, attached := strings.Cut(long, "=")
		return c.Flag(name), attached
	}
	if len(word) < 2 || word[0] != '-' {
		return nil, false
	}
	return c.Flags().ShorthandLookup(word[1:2]), len(word) > 2
}
