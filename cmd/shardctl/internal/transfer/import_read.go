package transfer

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/etcd"
	"github.com/shardd/shardd/internal/userfile"
)

// read imports the rows of a file.
func (im *importer) read(in io.Reader, name string) error {
	raw := bufio.NewReaderSize(in, 64<<10)
	if magic, _ := raw.Peek(2); string(magic) == "\x1f\x8b" {
		return cli.Usagef("%s is compressed with gzip: run `zcat FILE | shardctl import -`, and add --format csv if it is CSV", name)
	}
	if head, _ := raw.Peek(20); etcd.IsSnapshot(head) {
		return cli.Usagef("%s looks like an etcd snapshot: import it with `shardctl import etcd FILE`", name)
	}
	read := im.jsonLines
	if im.flags.format == "csv" {
		read = im.table
	}
	err := read(userfile.Text(raw), name)
	if err == nil || im.db == nil { // a check counts the good rows before a bad one
		err = cmp.Or(err, im.flush())
	}
	switch {
	case im.failed != nil:
		return im.failed
	case err != nil || im.found > 0:
		return err
	case im.keyless > 0:
		return cli.Usagef("%s has nothing in the columns %q and %q: choose other columns with --key and --value", name, im.flags.key, im.flags.value)
	case im.flags.from > 1:
		return cli.Usagef("--from-line %d: %s has no row at or after that line", im.flags.from, name)
	}
	// The export of an empty cluster is like this, but so is the output of a program that has failed.
	fmt.Fprintf(im.done.c.ErrOrStderr(), "warning: %s has no rows\n", name)
	return nil
}

// addLine is add for a row of a file, with the text of its expiry.
func (im *importer) addLine(line int, row importRow, expires string) error {
	im.found++
	if expires = strings.TrimSpace(expires); expires != "" && !im.flags.noExpiry {
		at, ok := parseTime(expires)
		if !ok {
			return fmt.Errorf("%s is %.64q: want a time with a time zone, such as 2030-01-31T12:00:00Z, or pass --no-expiry", expiresColumn, expires)
		}
		if im.bulk == nil && at.Before(time.Now()) { // a bulk import leaves them out after the sort
			im.done.expired++
			return nil
		}
		row.expiry, row.expires = client.ExpireAt(at), at
	}
	return im.add(line, row)
}

// timeWithZone matches a date, a time with optional seconds, and an offset or the name of UTC. After an offset, the name of its
// zone may follow. Other names alone are ambiguous.
var timeWithZone = regexp.MustCompile(`(?i)^(\d{4}-\d\d-\d\d)[T ](\d\d:\d\d)(:\d\d(?:[.,]\d+)?)? ?` +
	`(?:Z|UTC|GMT|([+-]\d\d)(?::?(\d\d))?(?: [A-Z]{3,5})?)$`)

// parseTime reads a time as RFC 3339, ISO 8601, strftime, SQL databases and Go write it.
func parseTime(text string) (time.Time, bool) {
	if at, err := time.Parse(time.RFC3339, text); err == nil {
		return at, true
	}
	m := timeWithZone.FindStringSubmatch(text)
	if m == nil {
		return time.Time{}, false
	}
	at, err := time.Parse(time.RFC3339, m[1]+"T"+m[2]+cmp.Or(m[3], ":00")+cmp.Or(m[4], "+00")+":"+cmp.Or(m[5], "00"))
	return at, err == nil
}

func (im *importer) jsonLines(text *bufio.Reader, name string) error {
	lines, n := input.ScanLines(text, input.MaxLine), 1
	var simple simpleRows
	for ; lines.Scan(); n++ {
		if n < im.flags.from && bytes.Contains(lines.Bytes(), []byte(base.KeyspaceRoot)) {
			if err := im.noteSkipped(lines.Bytes()); err != nil {
				return err
			}
		}
		if n < im.flags.from || len(bytes.TrimSpace(lines.Bytes())) == 0 {
			continue
		}
		var err error
		row, expires, ok := simple.parse(lines.Bytes())
		if !ok {
			row, expires, err = parseRow(lines.Bytes())
		} else if im.bulk == nil { // the row waits for its batch
			row.key, row.value = bytes.Clone(row.key), bytes.Clone(row.value)
		}
		if err == nil {
			err = im.addLine(n, row, expires)
		}
		if err != nil {
			return cli.Usagef("%s line %d: %w", name, n, err)
		}
	}
	switch err := lines.Err(); {
	case errors.Is(err, bufio.ErrTooLong):
		return cli.Usagef("%s line %d is too long: want one object per line, of at most %s; convert a JSON array with `jq -c '.[]' FILE`",
			name, n, cli.Bytes(input.MaxLine))
	case err != nil:
		return cli.Usagef("%s line %d: %w", name, n, err)
	}
	return nil
}

var errNotUTF8 = errors.New(`is not UTF-8: save the file as UTF-8, and put binary data under "key_base64" or "value_base64"`)

// parseRow reads a line of JSON. What it returns is its own.
func parseRow(line []byte) (_ importRow, expires string, err error) {
	switch {
	case !utf8.Valid(line): // encoding/json would store U+FFFD for each such byte
		return importRow{}, "", errNotUTF8
	case bytes.HasPrefix(bytes.TrimSpace(line), []byte("[")):
		return importRow{}, "", errors.New("begins a JSON array, but the import needs one object per line: convert the file with `jq -c " +
			"'.[]' FILE`")
	}
	var from jsonRow
	if err := json.Unmarshal(line, &from); err != nil {
		return importRow{}, "", fmt.Errorf("is not a JSON object with a key and a value (CSV needs --format csv): %w", err)
	}
	row := importRow{key: from.key(), value: from.Value}
	var text string
	switch {
	case from.Value == nil && from.ValueBase64 == nil:
		return importRow{}, "", errors.New(`has no "value"`)
	case from.Value == nil, string(from.Value) == "null" && from.ValueBase64 != nil:
		row.value = from.ValueBase64
	case from.Value[0] == '"' && json.Unmarshal(from.Value, &text) == nil:
		row.value = []byte(text)
	}
	if (bytes.Contains(row.key, []byte("\ufffd")) || strings.Contains(text, "\ufffd")) && input.HasLoneSurrogate(line) {
		return importRow{}, "", errors.New(`has half of a surrogate pair (\ud800 to \udfff), which is not valid text: put binary data under "key_base64" or
"value_base64"`)
	}
	var keyErr, valueErr error
	row.key, keyErr = textOrBase64("key", row.key, from.KeyBase64)
	row.value, valueErr = textOrBase64("value", row.value, from.ValueBase64)
	return row, from.Expires, cmp.Or(keyErr, valueErr)
}

// textOrBase64 returns the one of two forms of a key or value that is given. If both are, one of them would be lost.
func textOrBase64(what string, text, decoded []byte) ([]byte, error) {
	switch {
	case len(decoded) == 0:
		return text, nil
	case len(text) > 0 && !bytes.Equal(text, decoded):
		return nil, fmt.Errorf("has a %s both as text and as base64: remove one of them", what)
	}
	return decoded, nil
}

func (im *importer) table(text *bufio.Reader, name string) error {
	if _, err := text.Peek(text.Size()); err != nil && !errors.Is(err, io.EOF) {
		return cli.Usagef("%s: %w", name, err)
	}
	head := input.CSVHead(text)
	t := input.CSV{Name: name, What: name, Columns: []string{im.flags.key, im.flags.value}, From: im.flags.from}
	switch t.Sep = t.Separator(head); {
	case len(bytes.TrimSpace(head)) == 0:
		return cli.Usagef("%s is empty: want rows with keys and values", name)
	case t.Sep == 0 && bytes.ContainsRune(head, ','):
		t.Sep = ',' // two columns are needed, so the comma in user1,5 is no decimal one
	case t.Sep == 0:
		return cli.Usagef("%s has only one column: want a key column and a value column", name)
	}
	var extra [3]int // which cells hold the key and the value as base64, and the expiry; 0 for none
	for i, heading := range extraHeadings(t, head) {
		if heading != "" {
			extra[i], t.Columns = len(t.Columns), append(t.Columns, heading)
		}
	}
	return t.Read(text, func(line int, cells []string) (err error) {
		var row [2][]byte
		for i, what := range []string{"key", "value"} {
			if !utf8.ValidString(cells[i]) {
				return errNotUTF8
			}
			var decoded []byte
			if at := extra[i]; at > 0 {
				if decoded, err = base64.StdEncoding.DecodeString(cells[at]); err != nil {
					return fmt.Errorf("%s: %w", t.Columns[at], err)
				}
			}
			if row[i], err = textOrBase64(what, []byte(cells[i]), decoded); err != nil {
				return err
			}
		}
		if len(row[0]) == 0 && len(row[1]) == 0 {
			im.keyless++
			return nil
		}
		expires := ""
		if at := extra[2]; at > 0 {
			expires = cells[at]
		}
		return im.addLine(line, importRow{key: row[0], value: row[1]}, expires)
	})
}

// extraHeadings returns the headings of the columns in which an export keeps the keys and the values that are no text, and the
// expiries, or "" where the table has none. A spreadsheet may have moved, quoted or respelled them, and a column that is missed
// loses data silently.
func extraHeadings(t input.CSV, head []byte) (found [3]string) {
	plain := func(s string) string {
		return strings.NewReplacer("_", "", " ", "", "-", "").Replace(strings.ToLower(s))
	}
	row := t.HeadingRow(head)
	find := func(heading string) string {
		if i := slices.IndexFunc(row, func(cell string) bool { return plain(cell) == heading }); i >= 0 {
			return strings.TrimSpace(row[i])
		}
		return ""
	}
	for i, column := range t.Positions(row) {
		if column >= 1 && column <= len(row) {
			found[i] = find(plain(row[column-1]) + "base64")
		}
	}
	found[2] = find(plain(expiresColumn))
	return found
}
