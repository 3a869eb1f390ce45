package cli

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"
)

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
