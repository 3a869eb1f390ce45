package render

import (
	"io"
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

// Print writes the header and the rows in aligned columns.
func (cs Columns[T]) Print(w io.Writer, rows []T) error {
	header, cells := cs.cells(rows)
	return cli.Table(w, header, cells)
}

// PrintList writes rows to standard output: as a JSON array if asJSON is set, and in the columns otherwise.
func PrintList[T, J any](c *cobra.Command, asJSON bool, rows []T, toJSON func(T) J, columns Columns[T]) error {
	return Print(c, asJSON, ListOf(rows, toJSON), nil, func(w io.Writer) error { return columns.Print(w, rows) })
}

// PrintWrapped is like Print, but wraps the last column so that the list fits into cli.Width.
func (cs Columns[T]) PrintWrapped(w io.Writer, rows []T) error {
	header, cells := cs.cells(rows)
	return cli.Wrapped(w, header, cells)
}

// PrintIndented is like Print, but begins each line with indent.
func (cs Columns[T]) PrintIndented(w io.Writer, rows []T, indent string) error {
	_, err := io.WriteString(w, indent+strings.Join(cs.Lines(rows), "\n"+indent)+"\n")
	return err
}

// Lines returns the lines that Print would write, without the header if all headers are empty.
func (cs Columns[T]) Lines(rows []T) []string {
	var b strings.Builder
	_ = cs.Print(&b, rows) // writing to a strings.Builder never fails
	return strings.Split(strings.Trim(b.String(), "\n"), "\n")
}

// Either returns yes if the condition holds, and no otherwise.
func Either(condition bool, yes, no string) string {
	if condition {
		return yes
	}
	return no
}
