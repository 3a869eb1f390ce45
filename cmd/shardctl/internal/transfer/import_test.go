package transfer

import (
	"bufio"
	"encoding/csv"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/internal/userfile"
)

// importedRows returns the rows that import finds in a text, as key=value with | between them.
func importedRows(f importFlags, text string) (string, error) {
	im := &importer{flags: &f}
	read := im.jsonLines
	if f.format == "csv" {
		read = im.table
	}
	err := read(userfile.Text(strings.NewReader(text)), "file")
	var rows []string
	for _, r := range im.rows {
		rows = append(rows, string(r.key)+"="+string(r.value))
	}
	return strings.Join(rows, "|"), err
}

func TestAnExportKeepsItsBytesThroughASpreadsheet(t *testing.T) {
	const export = "key,value,key_base64,value_base64\n,,/w==,AA==\na,1,,\n"
	for name, text := range map[string]string{
		"as it is":      export,
		"semicolons":    strings.ReplaceAll(export, ",", ";"),
		"tabs":          strings.ReplaceAll(export, ",", "\t"),
		"CR":            strings.ReplaceAll(export, "\n", "\r"),
		"spaces":        strings.ReplaceAll(export, ",", ", "),
		"a blank line":  export + "  \n",
		"a title":       "Rows,,,\n\n" + export,
		"a column more": strings.ReplaceAll(export, "\n", ",\n"),
		"respelled":     "\"Value Base64\",Key,Value,Key Base64\nAA==,,,/w==\n,a,1,\n",
	} {
		got, err := importedRows(importFlags{format: "csv", key: "key", value: "value"}, text)
		if err != nil || got != "\xff=\x00|a=1" {
			t.Errorf("%s: %q, %v", name, got, err)
		}
	}
}

func TestImportReadsAFileOrNamesWhatIsWrongWithIt(t *testing.T) {
	json, csv := importFlags{}, importFlags{format: "csv", key: "1", value: "2"}
	for _, tc := range []struct {
		flags           importFlags
		text, rows, err string
	}{
		{csv, "user1,5\nuser2,6\n", "user1=5|user2=6", ""},
		{csv, "a,\"x\ry\"\nb, z\n", "a=x\ry|b= z", ""},
		{csv, "key,value,key_base64,value_base64\na,,,AA==\n", "a=\x00", ""},
		{json, `{"key":"a","value":"1"}` + "\r" + `{"key":"b","value":"2"}`, "a=1|b=2", ""},
		{csv, "", "", "file is empty"},
		{csv, "caf\xe9,x\n", "", "line 1: is not UTF-8"},
		{json, "{\"key\":\"caf\xe9\",\"value\":\"1\"}", "", "line 1: is not UTF-8"},
		{json, "[\n]", "", "line 1: begins a JSON array"},
	} {
		got, err := importedRows(tc.flags, tc.text)
		if got != tc.rows || (err == nil) != (tc.err == "") || err != nil && !strings.Contains(err.Error(), tc.err) {
			t.Errorf("%q: %q, %v", tc.text, got, err)
		}
	}
}

func TestImportNamesACompressedFile(t *testing.T) {
	im := &importer{flags: &importFlags{}}
	if err := im.read(strings.NewReader("\x1f\x8b\x08\x00"), "rows.gz"); err == nil || !strings.Contains(err.Error(), "zcat") {
		t.Error(err)
	}
}

func TestImportStoresACellAsItIsOrRefusesItsRow(t *testing.T) {
	json, numbered := importFlags{}, importFlags{format: "csv", key: "1", value: "2"}
	named, fromLine3 := importFlags{format: "csv", key: "key", value: "value"}, importFlags{format: "csv", key: "key", value: "value", from: 3}
	for _, tc := range []struct {
		flags           importFlags
		text, rows, err string
	}{
		{named, "key,value\r\nk,\"a\r\nb\r\r\n\"\r\nl,2\r\n", "k=a\r\nb\r\r\n|l=2", ""},
		{named, "key,value\rk,\"a\rb\r\nc\nd\"\rl,2\r", "k=a\rb\r\nc\nd|l=2", ""},
		{named, "key,value\nk,a\rb\n", "k=a\rb", ""},
		{named, "key,value\nk,\"a;b\nc;d\ne;f\ng;h\"\n", "k=a;b\nc;d\ne;f\ng;h", ""},
		{named, "key|value\nk|a,b\n", "k=a,b", ""},
		{named, "key,value\nk,1,\nl,2,\n", "k=1|l=2", ""},
		{named, "k\x00e\x00y\x00,\x00v\x00a\x00l\x00u\x00e\x00\n\x00a\x00,\x001\x00", "", "UTF-16 without a byte order mark"},
		{numbered, "sep=;\na,b;c\n", "a,b=c", ""},
		{numbered, "sep=x,1\n", "sep=x=1", ""},
		{fromLine3, "key,value\nk,a,b\nl,2\n", "l=2", ""},
		{json, `{"key":"\ufffd","value":"\ud83d\ude00\\ud800"}`, "\ufffd=😀\\ud800", ""},

		{named, "key,value\nk,Lovelace, Ada\nl,2\n", "", "line 2 has 3 cells below 2 headings: put quotes around a cell that holds ','"},
		{named, "key;value\nl;2\nk;host=a;port=1\n", "", "line 3 has 3 cells"},
		{named, "key\tvalue\nk\ta\tb\n", "", "line 2 has 3 cells"},
		{named, "key,value\nk,a,\nl,2\n", "", "line 2 has 3 cells"},
		{named, "key,value\nl,2\nk,a,\n", "", "line 3 has 3 cells"},
		{named, "key,value\nk,a,\n", "", "line 2 has 3 cells"},
		{numbered, "k,Lovelace, Ada\nl,2\n", "", "line 2 has 2 cells, and line 1 has 3"},
		{named, "key,value,Value\nk,1,2\n", "", `the heading "value" twice`},
		{named, "key,value,value_base64\nk,new,b2xk\n", "", "a value both as text and as base64"},
		{named, "\ufeffkey,value\nk,caf\xe9\n", "", "line 2: is not UTF-8"},
		{named, "a,\x1b[2J\n", "", `it begins with "a, \x1b[2J"`},
		{json, `{"key":"k","value":"new","value_base64":"b2xk"}`, "", "a value both as text and as base64"},
		{json, `{"key":"k","value":"caf\udce9"}`, "", "half of a surrogate pair"},
		{json, "\ufeff{\"key\":\"caf\xe9\",\"value\":\"1\"}", "", "is not UTF-8"},
	} {
		got, err := importedRows(tc.flags, tc.text)
		if tc.err == "" && (err != nil || got != tc.rows) || tc.err != "" && (err == nil || !strings.Contains(err.Error(), tc.err)) {
			t.Errorf("%q: %q, %v", tc.text, got, err)
		}
	}
	if sep := (input.CSV{Name: "rows.tsv", Columns: []string{"1", "2"}}).Separator([]byte("k\ta,b\n")); sep != '\t' {
		t.Errorf("the separator of a .tsv file: %q", sep)
	}
}

func TestAnImportThatMatchesNoRowSaysSo(t *testing.T) {
	for _, tc := range []struct {
		flags     importFlags
		text, err string
	}{
		{importFlags{from: 2}, `{"key":"a","value":"1"}`, "has no row at or after that line"},
		{importFlags{format: "csv", key: "3", value: "4"}, "a,1,,\nb,2,,\n", `has nothing in the columns "3" and "4"`},
		{importFlags{}, "", ""}, // the exports of an empty cluster
		{importFlags{format: "csv", key: "key", value: "value"}, "key,value\n", ""},
	} {
		var c cobra.Command
		var warning strings.Builder
		c.SetErr(&warning)
		err := (&importer{flags: &tc.flags, done: newRowProgress(&c, "checked")}).read(strings.NewReader(tc.text), "file")
		if tc.err == "" && (err != nil || warning.Len() == 0) || tc.err != "" && (err == nil || !strings.Contains(err.Error(), tc.err)) {
			t.Errorf("%q: %v, %q", tc.text, err, warning.String())
		}
	}
}

func TestAnExpiryIsReadWithAnySpellingOfItsOffset(t *testing.T) {
	want := time.Date(2030, 1, 31, 12, 0, 0, 0, time.UTC)
	for _, text := range []string{
		"2030-01-31T12:00:00Z", "2030-01-31T12:00:00+0000", "2030-01-31 12:00:00+00", "2030-01-31 13:00:00 +0100 CET", "2030-01-31t12:00z",
		"2030-01-31T06:30:00.000-0530", "2030-01-31 12:00:00 UTC", "2030-01-31 14:00:00+02:00",
	} {
		if got, ok := parseTime(text); !ok || !got.Equal(want) {
			t.Errorf("%s: %s, %t", text, got, ok)
		}
	}
	for _, text := range []string{"2030-01-31T12:00:00", "2030-01-31", "2030-01-31 12:00:00 CST", "2030-02-31T12:00:00+0000", "01/02/2030 12:00Z"} {
		if got, ok := parseTime(text); ok {
			t.Errorf("%s passes for %s", text, got)
		}
	}
}

func TestAnExportStaysTextAndComesBackByteForByte(t *testing.T) {
	plain := []string{
		"a=b", "-12.5", "a, \"b\"\nc", "a\tb", "é", " x ", `{"x": [1,-2]}`,
		"a\nkey;value\nb;1\nc;2\nd;3\n", "a\nkey\tvalue\nb\t1\nc\t2\nd\t3\n", // tables within a cell
	}
	texts := append([]string{
		"=1+1", "+1", "-1+A1", "@SUM(A1)", " =1", "\tx", "a;=1+1", "a\n=1", "a;\"=1", "\x1b]0;x\a", "a\r\nb", "\u009b2J", "a\x7f", "\u202ecba",
		"\xfb\x5f\xb5", // +1+1 in base64
	}, plain...)
	for format, rows := range map[string]func(*bufio.Writer) (func(client.Row) error, func() error){"csv": csvRows, "json": jsonRows} {
		for _, text := range texts {
			var file strings.Builder
			write, flush := rows(bufio.NewWriter(&file))
			if err := errors.Join(write(client.Row{Key: []byte(text), Value: []byte(text)}), flush()); err != nil {
				t.Fatal(err)
			}
			if got, err := importedRows(importFlags{format: format, key: "key", value: "value"}, file.String()); err != nil || got != text+"="+text {
				t.Errorf("%q comes back from %s as %q, %v", text, format, got, err)
			}
			if strings.ContainsAny(file.String(), "\x1b\a\r\x7f\u009b\u202e") {
				t.Errorf("%s has a control character: %q", format, file.String())
			}
			if format != "csv" {
				continue
			}
			cells, err := csv.NewReader(strings.NewReader(file.String())).ReadAll()
			if err != nil || (cells[1][1] == text) != slices.Contains(plain, text) || strings.HasPrefix(cells[1][3], "+") {
				t.Errorf("%q is exported as %q, %v", text, cells, err)
			}
		}
	}
}
