package main

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// commands compares the commands, their arguments, flags and defaults as docs/reference has them.
func commands(old, today string) ([]string, error) {
	var out []string
	for _, name := range []string{"shardctl.md", "shardd.md"} {
		var pages [2]map[string]*command
		for i, dir := range []string{old, today} {
			text, err := os.ReadFile(filepath.Join(dir, "docs", "reference", name))
			if err != nil {
				return nil, err
			}
			settings, err := readSettings(dir)
			if err != nil {
				return nil, err
			}
			pages[i] = readCommands(string(text), settings)
		}
		if len(pages[0]) == 0 {
			return nil, fmt.Errorf("no command found in the released %s", name)
		}
		for _, path := range sorted(pages[0]) {
			out = append(out, pages[0][path].breaks(path, pages[1][path])...)
		}
	}
	return out, nil
}

// command is a section of a reference page.
type command struct {
	least, most int                   // arguments
	flags       map[string][]flagForm // by long name; the current form first, then an older spelling
}

type flagForm struct{ short, def string }

var (
	heading  = regexp.MustCompile(`^##? (shard.*)`)
	usage    = regexp.MustCompile("^Usage: `(.*)`$")
	flagItem = regexp.MustCompile("^- `(?:(-.), )?(--[^` ]+)( VALUE)?`(?: \\(default (.*?)\\))?: ")
	// Older releases have tables of flags.
	flagNames = regexp.MustCompile("^\\| `(?:(-.), )?(--[^`]+)` \\| ([^|]*) \\|")
	sameFlags = regexp.MustCompile("^The flags are those of \\[`(shard[^`]*)`")
	// Rows of the table of older spellings.
	olderCommand = regexp.MustCompile("^\\| `(shard[a-z -]*[a-z])([^`]*)` \\| \\| \\|")
	olderFlag    = regexp.MustCompile("^\\| `(shard[^`]*)` \\| `(?:(-.), )?(--[^` ]+)[^`]*` \\| ([^|]*) \\| `([^`]*)`")
)

func readCommands(page string, settings map[string][]string) map[string]*command {
	out := map[string]*command{}
	flagsOf := map[*command]string{} // the commands that refer to the table of another
	shared := &command{flags: map[string][]flagForm{}}
	var c *command
	var path string
	for line := range strings.Lines(page) {
		line = strings.TrimRight(line, "\n")
		if m := heading.FindStringSubmatch(line); m != nil {
			path = m[1]
			c = &command{flags: map[string][]flagForm{}}
			out[path] = c
		} else if m := usage.FindStringSubmatch(line); m != nil {
			c.least, c.most = arguments(strings.TrimPrefix(m[1], path))
		} else if line == "## Shared flags" {
			c = shared
		} else if m := flagItem.FindStringSubmatch(line); m != nil {
			implied := "false"
			if m[3] != "" {
				implied = "none"
			}
			c.flags[m[2]] = []flagForm{{m[1], cmp.Or(m[4], implied)}}
		} else if names, ok := strings.CutPrefix(line, "- [Shared](#shared-flags): "); ok {
			for name := range strings.SplitSeq(strings.ReplaceAll(names, "`", ""), ", ") {
				c.flags[name] = slices.Clone(shared.flags[name])
			}
		} else if strings.HasPrefix(line, "- Each [setting]") {
			for name, row := range settings {
				c.flags["--"+name] = []flagForm{{def: row[2]}}
			}
		} else if m := flagNames.FindStringSubmatch(line); m != nil {
			c.flags[m[2]] = []flagForm{{m[1], strings.TrimSpace(m[3])}}
		} else if m := sameFlags.FindStringSubmatch(line); m != nil {
			flagsOf[c] = m[1]
		} else if m := olderCommand.FindStringSubmatch(line); m != nil {
			least, most := arguments(m[2])
			out[m[1]] = &command{least, most, map[string][]flagForm{}}
		} else if m := olderFlag.FindStringSubmatch(line); m != nil && out[m[1]] != nil {
			of := out[m[1]]
			of.flags[m[3]] = append(of.flags[m[3]], flagForm{m[2], strings.TrimSpace(m[4])})
			if m[5] == "FILE" { // the flag can stand for this argument
				of.least--
			}
		}
	}
	for c, path := range flagsOf {
		if owner := out[path]; owner != nil {
			maps.Copy(c.flags, owner.flags)
		}
	}
	return out
}

// arguments counts those of a usage line, up to the first flag or alternative.
func arguments(usage string) (least, most int) {
	for _, word := range strings.Fields(usage) {
		switch {
		case strings.HasPrefix(strings.TrimLeft(word, "["), "-"), word == "|", word == "[flags]":
			return least, most
		case strings.HasPrefix(word, "..."):
			return least, 1 << 30
		case word[0] != '[':
			least++
		}
		most++
	}
	return least, most
}

// breaks says what a call of the released command c meets today.
func (c *command) breaks(path string, today *command) []string {
	if today == nil {
		return []string{path + ": removed"}
	}
	var out []string
	if today.least > c.least || today.most < c.most {
		out = append(out, path+": takes other arguments")
	}
	for _, name := range sorted(c.flags) {
		forms := today.flags[name]
		for _, was := range c.flags[name] {
			switch i := slices.IndexFunc(forms, func(is flagForm) bool { return is.def == was.def }); {
			case len(forms) == 0:
				out = append(out, fmt.Sprintf("%s %s: removed", path, name))
			case i < 0:
				out = append(out, fmt.Sprintf("%s %s: default changed from %s to %s", path, name, was.def, forms[0].def))
			case was.short != "" && forms[i].short != was.short:
				out = append(out, fmt.Sprintf("%s %s: short form %s removed", path, name, was.short))
			}
		}
	}
	return out
}

var settingRow = regexp.MustCompile("^\\| `([^`]+)` \\| `([^`]+)` \\| ([^|]*) \\| ([^|]*) \\|")

// readSettings returns the variable, type and default of each setting in docs/reference/settings.md.
func readSettings(dir string) (map[string][]string, error) {
	text, err := os.ReadFile(filepath.Join(dir, "docs", "reference", "settings.md"))
	if err != nil {
		return nil, err
	}
	rows := map[string][]string{}
	for line := range strings.Lines(string(text)) {
		if m := settingRow.FindStringSubmatch(line); m != nil {
			rows[m[1]] = m[2:]
		}
	}
	return rows, nil
}

// settings compares the names, variables, types and defaults of the settings.
func settings(old, today string) (_ []string, err error) {
	var rows [2]map[string][]string
	for i, dir := range []string{old, today} {
		if rows[i], err = readSettings(dir); err != nil {
			return nil, err
		}
	}
	if len(rows[0]) == 0 {
		return nil, fmt.Errorf("no setting found in the released page")
	}
	var out []string
	for _, name := range sorted(rows[0]) {
		was, is := rows[0][name], rows[1][name]
		if is == nil {
			out = append(out, name+": removed")
			continue
		}
		for i, what := range []string{"variable", "type", "default"} {
			if was[i] != is[i] && (what != "type" || !moreChoice(was[i], is[i])) {
				out = append(out, fmt.Sprintf("%s: %s changed from %s to %s", name, what, was[i], is[i]))
			}
		}
	}
	return out, nil
}

// moreChoice reports whether a type such as "text or json" still has all that there was.
func moreChoice(was, is string) bool {
	choice := strings.Split(is, " or ")
	for _, w := range strings.Split(was, " or ") {
		if !slices.Contains(choice, w) {
			return false
		}
	}
	return len(choice) > 1
}
