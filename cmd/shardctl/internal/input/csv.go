package input

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

// maxColumns limits the memory for one row. It is four times the limit of common spreadsheets.
const maxColumns = 1 << 16

// CSV reads columns from a file that a spreadsheet has saved. It returns each cell unchanged, or rejects the row.
type CSV struct {
	Name    string // of the file
	What    string // the file, for errors
	Sep     rune
	Columns []string // numbers from 1, or headings
	From    int      // rows before this line are left out
	// SkipHeadings leaves out a row that looks like headings, instead of refusing the file. It is for callers that need not see every row.
	SkipHeadings bool
}

func IsCSV(name string) bool {
	name = strings.ToLower(name)
	return strings.HasSuffix(name, ".csv") || strings.HasSuffix(name, ".tsv")
}

// CSVHead returns the first lines of a text, with line feeds as their ends, and leaves the text unread.
func CSVHead(text *bufio.Reader) []byte {
	head, _ := text.Peek(text.Size()) // the next read returns the error again
	cut := len(head) == text.Size()
	head = bytes.ReplaceAll(bytes.ReplaceAll(head, []byte("\r\n"), []byte("\n")), []byte("\r"), []byte("\n"))
	if at := bytes.LastIndexByte(head, '\n'); cut && at > 0 {
		head = head[:at]
	}
	return head
}

// sepLine matches the optional first line that names the separator.
var sepLine = regexp.MustCompile(`^"?(?i:sep)=([,;\t|])`)

// Separator detects the column separator, and returns 0 if there is only one column. It prefers a separator that yields the wanted
// headings. It tries the first line alone first, because a quoted cell may contain a table with the same headings.
func (t CSV) Separator(head []byte) rune {
	if m := sepLine.FindSubmatch(head); m != nil {
		return rune(m[1][0])
	}
	likely := t.likelySeparator(head)
	if t.named() {
		first, _, _ := bytes.Cut(head, []byte("\n"))
		for _, lines := range [][]byte{first, head} {
			for _, t.Sep = range []rune{cmp.Or(likely, ','), ',', ';', '\t', '|'} {
				if t.HeadingRow(lines) != nil {
					return t.Sep
				}
			}
		}
	}
	return likely
}

// likelySeparator returns the separator that gives the most lines the same number of columns. In a tie, it prefers tabs for a .tsv
// file and commas otherwise. It ignores commas if all of them are decimal commas.
func (t CSV) likelySeparator(head []byte) rune {
	candidates := []rune{',', ';', '\t'}
	if strings.HasSuffix(strings.ToLower(t.Name), ".tsv") {
		candidates = []rune{'\t', ',', ';'}
	}
	best, most := rune(0), 0
	for _, sep := range candidates {
		if sep == ',' && !bytes.ContainsRune(decimalComma.ReplaceAll(head, nil), ',') {
			continue
		}
		if n := alike(head, sep); n > most {
			best, most = sep, n
		}
	}
	return best
}

var decimalComma = regexp.MustCompile(`\d,\d`)

// lenientRows returns a reader that tolerates malformed rows, for guessing the format.
func lenientRows(head []byte, sep rune) *csv.Reader {
	rows := csv.NewReader(bytes.NewReader(head))
	rows.Comma, rows.FieldsPerRecord, rows.LazyQuotes, rows.ReuseRecord = sep, -1, true, true
	return rows
}

// alike returns how many lines have the most frequent number of columns above one.
func alike(head []byte, sep rune) (most int) {
	rows, counts := lenientRows(head, sep), make(map[int]int)
	for {
		row, err := rows.Read()
		if err != nil {
			return most
		}
		if n := len(row); n > 1 {
			counts[n]++
			most = max(most, counts[n])
		}
	}
}

// named reports whether a column is named by its heading.
func (t CSV) named() bool {
	return slices.ContainsFunc(t.Columns, func(c string) bool {
		_, err := strconv.Atoi(c)
		return err != nil
	})
}

// HeadingRow returns the first row that has all wanted headings, or nil.
func (t CSV) HeadingRow(head []byte) []string {
	for rows := lenientRows(head, t.Sep); ; {
		if row, err := rows.Read(); err != nil {
			return nil
		} else if !slices.Contains(t.Positions(row), 0) {
			return row
		}
	}
}

// Positions returns the number of each wanted column by a row of headings, and 0 for a heading that the row lacks.
func (t CSV) Positions(headings []string) []int {
	at := make([]int, len(t.Columns))
	for i, c := range t.Columns {
		var err error
		if at[i], err = strconv.Atoi(c); err != nil {
			at[i] = 1 + slices.IndexFunc(headings, isHeading(c))
		}
	}
	return at
}

func isHeading(name string) func(cell string) bool {
	return func(cell string) bool { return strings.EqualFold(strings.TrimSpace(cell), name) }
}

func sameHeading(cell, heading string) bool {
	return isHeading(strings.TrimSpace(heading))(strings.TrimPrefix(cell, byteOrderMark)) // each of the joined files may have one
}

// isData reports whether a cell is anything but the usual heading of keys or values.
func isData(cell string) bool { return !heading(cell) && !isHeading("value")(cell) }

const byteOrderMark = "\ufeff"

func hasText(cells []string) bool {
	return slices.ContainsFunc(cells, func(cell string) bool { return cell != "" })
}

// Read calls each with the line number and the wanted cells of every row that is not blank. If a column is named by its heading,
// Read skips everything up to and including the heading row.
func (t CSV) Read(text *bufio.Reader, each func(line int, cells []string) error) error {
	for _, c := range t.Columns {
		if n, err := strconv.Atoi(c); c == "" || err == nil && n < 1 {
			return cli.Usagef("--column %q: want a column number, starting at 1, or a heading", c)
		}
	}
	rows := csv.NewReader(&csvSource{in: text, sep: byte(t.Sep), line: 1, rowLine: 1})
	rows.Comma, rows.FieldsPerRecord, rows.ReuseRecord = t.Sep, -1, true
	at, widths := t.Positions(nil), rowWidths{sep: t.Sep}
	var headings []string
	if t.named() {
		var err error
		headings, err = t.readHeadings(rows, int64(text.Size()))
		if err != nil {
			return err
		}
		at, widths.headings = t.Positions(headings), len(headings)
	}
	cells := make([]string, len(at))
	for {
		row, line, err := t.next(rows)
		switch {
		case errors.Is(err, io.EOF):
			if err := widths.end(); err != nil {
				return cli.Usagef("%s %w", t.What, err)
			}
			return nil
		case err != nil:
			return err
		case line < t.From:
			continue
		}
		if slices.EqualFunc(row, headings, sameHeading) {
			if t.SkipHeadings {
				continue
			}
			return cli.Usagef("%s line %d repeats the headings, as in joined files: delete the line; if it is a row, rename "+
				"a heading", t.What, line)
		}
		if last := slices.Max(at); len(row) < last {
			return cli.Usagef("%s line %d has %d columns, and column %d is wanted; to skip lines above a heading, name the column by "+
				"its heading", t.What, line, len(row), last)
		}
		if err := widths.check(line, row); err != nil {
			return cli.Usagef("%s %w", t.What, err)
		}
		for i, column := range at {
			cells[i] = row[column-1] // CSV has its own quotes: what is between them is the text itself
		}
		if line == 1 && !slices.ContainsFunc(cells, isData) {
			if t.SkipHeadings {
				continue
			}
			return cli.Usagef("%s line 1 looks like headings: choose the columns by those, or delete the line; if it is a row, move it down",
				t.What)
		}
		if err := each(line, cells); err != nil {
			return cli.Usagef("%s line %d: %w", t.What, line, err)
		}
	}
}

// next returns the next row that is not blank, or io.EOF.
func (t CSV) next(rows *csv.Reader) (row []string, line int, err error) {
	for {
		switch row, err = rows.Read(); {
		case errors.Is(err, io.EOF):
			return nil, 0, err
		case errors.Is(err, csv.ErrBareQuote), errors.Is(err, csv.ErrQuote):
			return nil, 0, cli.Usagef("%s: %w; put quotes around a cell that contains quotes, and write each quote in the cell as "+
				"\"\"", t.What, err)
		case err != nil:
			return nil, 0, cli.Usagef("%s: %w", t.What, err)
		}
		line, _ = rows.FieldPos(0)
		blank := !hasText(row) || len(row) == 1 && strings.TrimSpace(row[0]) == ""
		namesSep := line == 1 && strings.EqualFold(strings.TrimSuffix(row[0], string(t.Sep)), "sep=") && !hasText(row[1:])
		if !blank && !namesSep {
			return row, line, nil
		}
	}
}

// readHeadings reads up to the row of headings, which has to begin within so many bytes.
func (t CSV) readHeadings(rows *csv.Reader, within int64) ([]string, error) {
	first := ""
	for rows.InputOffset() < within {
		row, line, err := t.next(rows)
		if errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, err
		}
		first = cmp.Or(first, strings.Join(row, ", "))
		at := t.Positions(row)
		if slices.Contains(at, 0) {
			continue
		}
		for i, c := range t.Columns {
			if at[i] < len(row) && isHeading(c)(row[at[i]-1]) && slices.ContainsFunc(row[at[i]:], isHeading(c)) {
				return nil, cli.Usagef("%s line %d has the heading %q twice: rename one of the columns", t.What, line, c)
			}
		}
		// Spaces are data in CSV, unless the headings show that the writer puts one after each separator. The reader would trim
		// tabs too, and with them empty cells.
		rows.TrimLeadingSpace = t.Sep != '\t' && len(row) > 1 &&
			!slices.ContainsFunc(row[1:], func(cell string) bool { return !strings.HasPrefix(cell, " ") })
		return slices.Clone(row), nil
	}
	return nil, cli.Usagef("%s has no columns %q; it begins with %s", t.What, t.Columns, cli.QuoteText([]byte(first[:min(len(first), 200)])))
}

// rowWidths finds rows in which a separator without quotes has cut a cell in two.
type rowWidths struct {
	sep              rune
	headings         int // 0: there are none
	first, firstLine int // the width and the line of the first row
	rows             int
}

// check refuses a row with more cells than there are headings. Some programs end each row with a separator, so empty cells may
// follow if all rows have them. Without headings, all rows must have the same width.
func (w *rowWidths) check(line int, row []string) error {
	if w.rows++; w.rows == 1 {
		w.first, w.firstLine = len(row), line
	}
	switch n := len(row); {
	case w.headings > 0 && n > w.headings && (hasText(row[w.headings:]) || n != w.first):
		return w.tooWide(line, n)
	case w.headings > 0 && w.first > w.headings && n != w.first:
		return w.tooWide(w.firstLine, w.first)
	case w.headings == 0 && n != w.first:
		return fmt.Errorf("line %d has %d cells, and line %d has %d: put quotes around a cell that holds %q", line, n, w.firstLine, w.first, w.sep)
	}
	return nil
}

// end rejects a file whose only row ends with a separator, because the separator may belong to the last cell.
func (w *rowWidths) end() error {
	if w.rows == 1 && w.headings > 0 && w.first > w.headings {
		return w.tooWide(w.firstLine, w.first)
	}
	return nil
}

func (w *rowWidths) tooWide(line, cells int) error {
	return fmt.Errorf("line %d has %d cells below %s: put quotes around a cell that holds %q, or add a heading", line, cells,
		base.Count(w.headings, "heading"), w.sep)
}

// csvSource works around three problems of encoding/csv. That package turns CR LF within quotes into LF, so csvSource doubles the
// CR. It does not accept a lone CR as a row end, which Excel's "CSV (Macintosh)" uses, so csvSource converts it. And it reads a
// row of any size into memory, so csvSource limits the size.
type csvSource struct {
	in  *bufio.Reader
	sep byte

	quoted        bool
	oweCR         bool // the second one of a doubled CR
	ends          byte // '\r' if the first row has ended with a lone CR, '\n' if with anything else, 0 before that
	line, rowLine int  // the present line, and the first one of its row
	size, cells   int  // of the present row
}

// Read implements io.Reader.
func (s *csvSource) Read(p []byte) (int, error) {
	for n := 0; n < len(p); n++ {
		if s.oweCR {
			p[n], s.oweCR = '\r', false
			continue
		}
		n += s.readPlain(p[n : len(p)-1])
		c, err := s.in.ReadByte()
		if err != nil {
			return n, err
		}
		switch {
		case c == '"':
			s.quoted = !s.quoted
		case c == s.sep && !s.quoted:
			s.cells++
		case c == '\r':
			next, _ := s.in.Peek(1) // the next read meets the error again
			if string(next) == "\n" {
				s.oweCR = s.quoted
			} else if !s.quoted && s.ends != '\n' {
				c, s.ends = '\n', '\r'
			}
		}
		p[n] = c
		if s.size++; c == '\n' {
			if s.line++; !s.quoted {
				s.ends, s.rowLine, s.size, s.cells = cmp.Or(s.ends, '\n'), s.line, 0, 0
			}
		}
		if s.size > MaxLine || s.cells >= maxColumns {
			return n, s.tooLarge()
		}
	}
	return len(p), nil
}

// readPlain reads buffered bytes up to the first one that has a meaning in CSV, or that would make the row too long.
func (s *csvSource) readPlain(p []byte) int {
	text, _ := s.in.Peek(min(len(p), s.in.Buffered(), max(MaxLine-s.size, 0)))
	for i, c := range text {
		if c == s.sep || c == '"' || c <= '\r' {
			text = text[:i]
			break
		}
	}
	n, _ := s.in.Discard(copy(p, text)) // buffered bytes cause no error
	s.size += n
	return n
}

func (s *csvSource) tooLarge() error {
	switch {
	case s.quoted:
		return fmt.Errorf("a quote in the row at line %d is not closed within %s: close it, or remove it", s.rowLine, cli.Bytes(MaxLine))
	case s.size > MaxLine:
		return fmt.Errorf("line %d is too long: a row has at most %s", s.rowLine, cli.Bytes(MaxLine))
	}
	return fmt.Errorf("line %d has too many cells: a row has at most %d", s.rowLine, maxColumns)
}
