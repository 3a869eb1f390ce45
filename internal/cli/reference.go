package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"
	"github.com/spf13/pflag"
)

// Reference returns the Markdown reference page for root and its subcommands. Unlike help, it includes deprecated commands and
// older spellings, because they still work. how is the command that regenerates the page.
func Reference(root *cobra.Command, how string) string {
	var b strings.Builder
	fmt.Fprintf(&b, "# %s\n\n<!-- Written by %q; do not edit. -->\n", root.Name(), how)
	owners := make(map[string]*cobra.Command)
	findTableOwners(root, owners)
	section(&b, root, owners)
	if rows := olderRows(root); rows != "" {
		b.WriteString("\n## Older spellings\n\nThese spellings from earlier releases still work. Help and completion omit them.\n\n" +
			"| command | flag | default | use instead |\n| --- | --- | --- | --- |\n" + rows)
	}
	return b.String()
}

// sharedTableRows is the length from which a table of flags is printed only once, even if several commands have it.
const sharedTableRows = 20

// findTableOwners records for each long table of flags the command that shows it, which is the last one that has it.
func findTableOwners(c *cobra.Command, owners map[string]*cobra.Command) {
	if c.Hidden {
		return
	}
	if rows := flagRows(c); strings.Count(rows, "\n") >= sharedTableRows {
		owners[rows] = c
	}
	for _, sub := range c.Commands() {
		findTableOwners(sub, owners)
	}
}

func section(b *strings.Builder, c *cobra.Command, owners map[string]*cobra.Command) {
	if c.Hidden || c.Name() == "help" {
		return
	}
	if c.HasParent() {
		fmt.Fprintf(b, "\n## %s\n", c.CommandPath())
	}
	text := strings.TrimSpace(c.Long)
	text = cmp.Or(text, c.Short+".")
	if c.Deprecated != "" {
		text = "Deprecated: " + c.Deprecated + "\n\n" + text
	}
	fmt.Fprintf(b, "\n```\n%s\n```\n", text)
	if c.Runnable() {
		fmt.Fprintf(b, "\nUsage: `%s`\n", c.UseLine())
	}
	if c.Example != "" {
		fmt.Fprintf(b, "\nExamples:\n\n```\n%s\n```\n", c.Example)
	}
	rows := flagRows(c)
	if owner := owners[rows]; owner != nil && owner != c { // tools/compat reads this sentence
		path := owner.CommandPath()
		fmt.Fprintf(b, "\nThe flags are those of [`%s`](#%s).\n", path, strings.ReplaceAll(path, " ", "-"))
	} else if rows != "" {
		b.WriteString("\n| flag | default | what it does |\n| --- | --- | --- |\n" + rows)
	}
	for _, sub := range c.Commands() {
		if c.Name() == "completion" {
			break // cobra's own pages, one for each shell
		}
		section(b, sub, owners)
	}
}

// flagRows returns a table row for each of a command's own flags.
func flagRows(c *cobra.Command) (rows string) {
	c.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if f.Hidden && f.Deprecated == "" || f.Name == "help" {
			return
		}
		what := f.Usage
		if f.Deprecated != "" {
			what = "Deprecated: " + f.Deprecated + ". " + what
		}
		rows += fmt.Sprintf("| %s | %s |\n", flagCells(f, ""), strings.ReplaceAll(what, "|", "\\|"))
	})
	return rows
}

// flagCells returns the two table cells with the names and the default of a flag.
func flagCells(f *pflag.Flag, suffix string) string {
	name, def := "--"+f.Name, f.DefValue
	if f.Shorthand != "" {
		name = "-" + f.Shorthand + ", " + name
	}
	if def == "" || def == "[]" {
		def = "none"
	}
	return "`" + name + suffix + "` | " + def
}

// olderRows returns a table row for each older spelling in c and its subcommands. tools/compat reads these rows.
func olderRows(c *cobra.Command) (rows string) {
	command := c.Annotations[replacedBy]
	if command != "" {
		command = c.Root().Name() + " " + command
		rows = fmt.Sprintf("| `%s` | | | `%s` |\n", strings.TrimSuffix(c.UseLine(), " [flags]"), command)
	}
	c.LocalFlags().VisitAll(func(f *pflag.Flag) {
		cells, current := flagCells(f, ""), cmp.Or(strings.Join(f.Annotations[replacedBy], ""), command)
		if s, ok := f.Value.(*Switch); ok {
			cells, current = flagCells(&s.older, " VALUE"), s.current
		}
		if current != "" && f.Name != "help" {
			rows += fmt.Sprintf("| `%s` | %s | `%s` |\n", c.CommandPath(), cells, current)
		}
	})
	for _, sub := range c.Commands() {
		rows += olderRows(sub)
	}
	return rows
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
