// Package render formats what several commands print: lists, units, keys, and the text and JSON forms of nodes, shards and
// jobs. It never contacts a cluster. Scripts depend on the JSON keys, so keys may be added but never renamed or removed.
package render

import (
	"fmt"
	"io"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/internal/cli"
)

// Sentence makes one of a clause.
func Sentence(s string) string {
	if s == "" {
		return ""
	}
	s = strings.ToUpper(s[:1]) + s[1:]
	if !strings.HasSuffix(s, "?") {
		s += "."
	}
	return s
}

// Section writes lines under a title, nothing if there are none.
func Section(w io.Writer, title string, lines []string) error {
	if len(lines) == 0 {
		return nil
	}
	if _, err := fmt.Fprintf(w, "\n%s\n", title); err != nil {
		return err
	}
	for _, l := range lines {
		if _, err := fmt.Fprintln(w, "  "+Printable(l)); err != nil {
			return err
		}
	}
	return nil
}

// Messages returns the writer of text for people. It discards the text if the output is JSON, which must stay parsable.
func Messages(c *cobra.Command, asJSON bool) io.Writer {
	if asJSON {
		return io.Discard
	}
	return c.OutOrStdout()
}

// Pad cuts or fills text to a width in columns.
func Pad(s string, width int) string {
	s = cli.Cut(s, width)
	return s + strings.Repeat(" ", max(0, width-utf8.RuneCountInString(s)))
}

func Bar(part float64, cells int) string {
	full := int(part * float64(cells))
	b := strings.Repeat("=", full)
	if full < cells {
		b += ">" + strings.Repeat(" ", cells-full-1)
	}
	return "[" + b + "]"
}

// Print prints what nodes have answered, as JSON or by text. It then returns err, the error of EachNode: a node
// that does not answer must not hide what the others say.
func Print(c *cobra.Command, asJSON bool, answers any, err error, text func(w io.Writer) error) error {
	if asJSON {
		text = func(w io.Writer) error { return cli.JSON(w, answers) }
	}
	if perr := text(c.OutOrStdout()); perr != nil {
		return perr
	}
	return err
}

// Printable replaces the characters of a text from a node that could control the terminal.
func Printable(text string) string { return cli.Cut(text, 1<<16) }
