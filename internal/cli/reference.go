package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"
	"github.com/spf13/pflag"

	"github.com/shardd/shardd/internal/config"
)

// Reference returns the Markdown reference page for root and its subcommands. how is the command that regenerates the page.
func Reference(root *cobra.Command, how string) string {
	commands := documented(root)
	p := page{shared: sharedFlags(commands), endings: make(map[string]string)}
	fmt.Fprintf(&p, "# %s\n\n<!-- Written by %q; do not edit. -->\n", root.Name(), how)
	p.section(root)
	if len(p.shared) > 0 {
		p.WriteString("\n## Shared flags\n\nA command takes those of these flags that its section lists as shared.\n\n")
		for _, name := range slices.Sorted(maps.Keys(p.shared)) {
			p.WriteString(p.shared[name])
		}
	}
	for _, c := range commands[1:] {
		fmt.Fprintf(&p, "\n## %s\n", c.CommandPath())
		p.section(c)
	}
	return p.String()
}

// page is a reference page that is being written. It states once what the help of several commands repeats.
type page struct {
	strings.Builder
	shared  map[string]string // the list items of the shared flags, by name
	endings map[string]string // for the last paragraph of a description, the first command that has it
}

func (p *page) section(c *cobra.Command) {
	if usage := strings.TrimSuffix(c.UseLine(), " [flags]"); usage != c.CommandPath() {
		fmt.Fprintf(p, "\nUsage: `%s`\n", usage)
	}
	text, endsLike := cmp.Or(strings.TrimSpace(c.Long), c.Short+"."), ""
	if at := strings.LastIndex(text, "\n\n"); at >= 0 {
		endsLike = p.endings[text[at:]]
		if endsLike == "" {
			p.endings[text[at:]] = c.CommandPath()
		} else {
			text = text[:at]
		}
	}
	if c.Example != "" && strings.TrimSpace(c.Example) != c.CommandPath() {
		text += "\n\nExamples:\n" + c.Example
	}
	fmt.Fprintf(p, "\n```\n%s\n```\n", text)
	if endsLike != "" {
		fmt.Fprintf(p, "\nThe last paragraph of [`%s`](#%s) applies too.\n", endsLike, strings.ReplaceAll(endsLike, " ", "-"))
	}
	p.flags(c)
}

func (p *page) flags(c *cobra.Command) {
	var list string
	var shared []string
	flags, hasSettings := flagsOf(c)
	for _, f := range flags {
		if item := flagItem(f); item == p.shared[f.Name] {
			shared = append(shared, "`--"+f.Name+"`")
		} else {
			list += item
		}
	}
	if len(shared) > 0 {
		list += "- [Shared](#shared-flags): " + strings.Join(shared, ", ") + "\n"
	}
	if hasSettings {
		list += "- Each [setting](settings.md) is a flag.\n"
	}
	if list != "" {
		p.WriteString("\n" + list)
	}
}

// sharedFlags returns the list items of the flags that several commands have. Of different flags with one name, it takes the
// most frequent.
func sharedFlags(commands []*cobra.Command) map[string]string {
	shared, count := make(map[string]string), make(map[string]int)
	for _, c := range commands {
		flags, _ := flagsOf(c)
		for _, f := range flags {
			item := flagItem(f)
			count[item]++
			if count[item] > max(1, count[shared[f.Name]]) {
				shared[f.Name] = item
			}
		}
	}
	return shared
}

// flagsOf returns a command's own flags, except for the settings, which have their own page.
func flagsOf(c *cobra.Command) (flags []*pflag.Flag, hasSettings bool) {
	c.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if config.IsSetting(f) {
			hasSettings = true
		} else if f.Name != "help" && !f.Hidden {
			flags = append(flags, f)
		}
	})
	return flags, hasSettings
}

// flagItem returns the list item of a flag. It omits the default of a switch that is off, and an empty default.
func flagItem(f *pflag.Flag) string {
	names, def := "--"+f.Name, f.DefValue
	if f.Shorthand != "" {
		names = "-" + f.Shorthand + ", " + names
	}
	if def == "" || def == "[]" {
		def = "none"
	}
	item, implied := "- `"+names+" VALUE`", "none"
	if f.Value.Type() == "bool" {
		item, implied = "- `"+names+"`", "false"
	}
	if def != implied {
		item += " (default " + def + ")"
	}
	return item + ": " + f.Usage + "\n"
}

// documented returns c and the commands below it that have a section in the reference, in the order of that page.
func documented(c *cobra.Command) []*cobra.Command {
	if c.Hidden || c.Name() == "help" {
		return nil
	}
	all := []*cobra.Command{c}
	if c.Name() == "completion" {
		return all // cobra supplies the commands below it, and their help
	}
	for _, sub := range c.Commands() {
		all = append(all, documented(sub)...)
	}
	return all
}

// NewManual returns the hidden command that writes the man pages and shell completions for the release packages.
func NewManual() *cobra.Command {
	return &cobra.Command{
		Use:   "manual DIR",
		Short: "Write man pages to DIR/man1, and completions to DIR/bash, DIR/zsh and DIR/fish",
		Long: `Write the man pages of all commands to DIR/man1, and completions to DIR/bash, DIR/zsh and DIR/fish.
The date on the pages is today's, or that of SOURCE_DATE_EPOCH.`,
		Args:   cobra.ExactArgs(1),
		Hidden: true,
		RunE:   func(c *cobra.Command, args []string) error { return writeManual(c.Root(), args[0]) },
	}
}

func writeManual(root *cobra.Command, dir string) error {
	pages := filepath.Join(dir, "man1")
	if err := os.MkdirAll(pages, 0o755); err != nil {
		return err
	}
	root.DisableAutoGenTag = true // it would hold the date of the build
	header := &doc.GenManHeader{Section: "1", Source: "Shardd", Manual: "Shardd"}
	if err := doc.GenManTree(root, header, pages); err != nil {
		return fmt.Errorf("write man pages: %w", err)
	}
	for _, c := range []struct {
		file  string
		write func(io.Writer) error
	}{
		// By these names the shells find them.
		{"bash/" + root.Name(), func(w io.Writer) error { return root.GenBashCompletionV2(w, true) }},
		{"zsh/_" + root.Name(), root.GenZshCompletion},
		{"fish/" + root.Name() + ".fish", func(w io.Writer) error { return root.GenFishCompletion(w, true) }},
	} {
		if err := writeFile(filepath.Join(dir, c.file), c.write); err != nil {
			return fmt.Errorf("write completions: %w", err)
		}
	}
	return nil
}

func writeFile(name string, write func(io.Writer) error) error {
	if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
		return err
	}
	f, err := os.Create(name)
	if err != nil {
		return err
	}
	return errors.Join(write(f), f.Close())
}
