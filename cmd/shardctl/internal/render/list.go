package render

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/internal/cli"
)

// Column describes one column of a list whose rows are values of type T. Header and Value are required.
type Column[T any] struct {
	Header string // empty for a column of notes
	Value  func(T) string
	// OnlyIf reports whether a row has a value in this column. Other rows show "-". Nil means that all rows have one.
	OnlyIf func(T) bool
	// ShowIf reports whether a list of these rows has the column at all. Nil means that every list has it.
	ShowIf func([]T) bool
	// LastIf reports whether a row ends with this cell. Such a cell, for example a long error, does not widen the column.
	LastIf func(T) bool
}

// Columns defines a list. To add a column to a list, add one element.
type Columns[T any] []Column[T]

// Any returns a ShowIf condition that holds if f is true for at least one row.
func Any[T any](f func(T) bool) func([]T) bool {
	return func(rows []T) bool { return slices.ContainsFunc(rows, f) }
}

func (cs Columns[T]) cells(rows []T) (header []string, cells [][]string) {
	cs = slices.DeleteFunc(slices.Clone(cs), func(c Column[T]) bool { return c.ShowIf != nil && !c.ShowIf(rows) })
	return ListOf(cs, func(c Column[T]) string { return c.Header }), ListOf(rows, func(row T) (line []string) {
		for _, c := range cs {
			cell := "-"
			if c.OnlyIf == nil || c.OnlyIf(row) {
				cell = c.Value(row)
			}
			if line = append(line, cell); c.LastIf != nil && c.LastIf(row) {
				break
			}
		}
		return line
	})
}

// Text returns the header and the rows in aligned columns.
func (cs Columns[T]) Text(rows []T) string { return cli.Table(cs.cells(rows)) }

// PrintList writes rows to standard output: as a JSON array if asJSON is set, and in the columns otherwise.
func PrintList[T, J any](c *cobra.Command, asJSON bool, rows []T, toJSON func(T) J, columns Columns[T]) error {
	if asJSON { // a list may be long, so only one form is built
		return cli.JSON(c.OutOrStdout(), ListOf(rows, toJSON))
	}
	return Write(c.OutOrStdout(), columns.Text(rows))
}

// Section is like Text, for a list that follows other text. It begins with a blank line, and is empty if there are no rows.
func (cs Columns[T]) Section(rows []T) string {
	return Either(len(rows) == 0, "", "\n"+cs.Text(rows))
}

// Wrapped is like Text, but wraps the last column so that the list fits into cli.Width.
func (cs Columns[T]) Wrapped(rows []T) string { return cli.Wrapped(cs.cells(rows)) }

// Indented is like Text, but begins each line with indent.
func (cs Columns[T]) Indented(rows []T, indent string) string {
	return indent + strings.Join(cs.Lines(rows), "\n"+indent) + "\n"
}

// Lines returns the lines of Text, without the header if all headers are empty.
func (cs Columns[T]) Lines(rows []T) []string {
	return strings.Split(strings.Trim(cs.Text(rows), "\n"), "\n")
}

// Either returns yes if the condition holds, and no otherwise.
func Either[T any](condition bool, yes, no T) T {
	if condition {
		return yes
	}
	return no
}
