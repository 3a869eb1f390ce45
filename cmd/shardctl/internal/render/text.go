// Package render formats what several commands print: lists, units, keys, and the text and JSON forms of nodes, shards and
// jobs. It never contacts a cluster. Scripts depend on the JSON keys, so keys may be added but never renamed or removed.
package render

import (
	"cmp"
	"fmt"
	"io"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/internal/cli"
)

// Sentence capitalizes a clause and adds a full stop.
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

// Section returns a blank line, a title and the indented lines, or "" if there are no lines.
func Section(title string, lines []string) string {
	if len(lines) == 0 {
		return ""
	}
	return "\n" + title + "\n" + Indent(lines)
}

// Indent joins lines from a node into an indented block.
func Indent(lines []string) string {
	return strings.Join(ListOf(lines, func(line string) string { return "  " + Printable(line) + "\n" }), "")
}

// Messages returns the writer for human-readable text. With JSON output it discards the text, so that the output stays valid.
func Messages(c *cobra.Command, asJSON bool) io.Writer {
	if asJSON {
		return io.Discard
	}
	return c.OutOrStdout()
}

// Preview returns the writer for a change that is shown before it is made. If the command is going to ask for confirmation, the
// user must see the change even with JSON output, so it then goes to standard error.
func Preview(c *cobra.Command, asJSON, asks bool) io.Writer {
	if asJSON && asks {
		return c.ErrOrStderr()
	}
	return Messages(c, asJSON)
}

// Abridge returns the first most names, and then the number of omitted names. If most is 0, it returns all names.
func Abridge(names []string, most int) []string {
	if most <= 0 || len(names) <= most {
		return names
	}
	return append(names[:most:most], fmt.Sprintf("and %d more", len(names)-most))
}

// Pad  cuts or fills text to a width in columns.
func Pad(s string, width int) string {
	s = cli.Truncate(s, width)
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

// Print writes the result of a command to standard output: v if asJSON is set, and text otherwise. It then returns err, so that a
// command can print partial results and still fail.
func Print(c *cobra.Command, asJSON bool, v any, err error, text string) error {
	if asJSON {
		return cmp.Or(cli.JSON(c.OutOrStdout(), v), err)
	}
	return cmp.Or(Write(c.OutOrStdout(), text), err)
}

// Printable replaces the characters that could control a terminal. Use it for text that comes from a node.
func Printable(text string) string { return cli.Truncate(text, 1<<16) }

// Write writes text, if there is any.
func Write(w io.Writer, text string) (err error) {
	if text != "" {
		_, err = io.WriteString(w, text)
	}
	return err
}

// Writef is fmt.Fprintf without the byte count.
func Writef(w io.Writer, format string, args ...any) error {
	_, err := fmt.Fprintf(w, format, args...)
	return err
}

// Printf is Print for a command that has succeeded, with a formatted text.
func Printf(c *cobra.Command, asJSON bool, v any, format string, args ...any) error {
	return Print(c, asJSON, v, nil, fmt.Sprintf(format, args...))
}

// Optional returns the name of an ID, or "" if the ID is 0.
func Optional(id uint64, name func(uint64) string) string { return Either(id == 0, "", name(id)) }

// StoredYAML returns a document that the cluster stores with its comments, without the lines that match header. People edit the
// output of a show command and apply it, so the document may contain the header of an earlier call, which is no longer true.
func StoredYAML(yaml string, header *regexp.Regexp) string {
	var kept strings.Builder
	for line := range strings.Lines(yaml) {
		if !header.MatchString(strings.TrimRight(line, "\r\n")) {
			kept.WriteString(line)
		}
	}
	text := strings.TrimLeft(kept.String(), "\r\n") // the first line keeps its indentation
	return strings.TrimRight(text, " \t\r\n")
}
