package input

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/userfile"
)

// KeyFile is a file with one key or one row of JSON per line, or a table if its name ends in .csv or .tsv. It may have an encoding that
// userfile.Decode knows, any line endings, and commas, semicolons or tabs between columns.
type KeyFile struct {
	Flag   string
	Name   string // - is standard input
	Hex    bool
	Column string // of a table: its number, from 1, or its heading; empty if the user has named none
	// Warnings is told of the first key that looks like a comment.
	Warnings io.Writer
}

// Read returns the keys of the file. Blank lines and cells are left out, and so are the lines of a plain list that begin with # and a space.
func (f KeyFile) Read(stdin io.Reader) ([][]byte, error) {
	in := stdin
	if f.Name != "-" {
		file, err := os.Open(f.Name)
		if err != nil {
			return nil, cli.Usagef("--%s: %w", f.Flag, err)
		}
		defer file.Close()
		in = file
	}
	text, keys := userfile.Text(in), &keyList{sample: f.Flag == "sample"}
	t := CSV{Name: f.Name, What: "--" + f.Flag + " " + f.Name, Columns: []string{cmp.Or(f.Column, "1")}, SkipHeadings: keys.sample}
	var err error
	if t.Sep = f.separator(t, text); t.Sep != 0 {
		err = f.table(t, text, keys)
	} else {
		err = f.lines(text, keys)
	}
	if err == nil {
		if keys.doubtful != "" {
			fmt.Fprintf(f.Warnings, "warning: --%s %s %s is taken for a key; a comment needs a plain list, and a line that begins with # and a space\n",
				f.Flag, f.Name, keys.doubtful)
		}
		return keys.keys, nil
	}
	if e := new(cli.Error); !errors.As(err, &e) {
		err = cli.Usagef("read %s: %w", f.Name, err)
	}
	return nil, err
}

const (
	// maxKeyList bounds the memory of a keyList.
	maxKeyList = 32 << 20
	// keyOverhead is the memory that a key takes beside its bytes.
	keyOverhead = 32
)

// errNotUTF8 refuses a key in a code page of Windows, whose bytes differ from those of the key that is meant.
var errNotUTF8 = errors.New("the key is not UTF-8: save the file as UTF-8, or write all keys in hex and pass --hex")

// keyList gathers the keys of a file. When it is full, a sample drops a random half of its keys, and any other list fails.
type keyList struct {
	sample bool
	// doubtful names the first line that may be meant as a comment, or as a key with one.
	doubtful string

	keys   [][]byte
	bytes  int
	odds   uint64   // a sample takes a key if these bits of a random number are 0
	random rand.PCG // not seeded, so that a file always gives the same sample
}

func (l *keyList) add(key []byte) error {
	if len(key) > base.MaxKeySize {
		return fmt.Errorf("the key has %d bytes, at most %d", len(key), base.MaxKeySize)
	}
	if l.random.Uint64()&l.odds != 0 {
		return nil
	}
	l.keys = append(l.keys, key)
	if l.bytes += len(key) + keyOverhead; l.bytes <= maxKeyList {
		return nil
	}
	if !l.sample {
		return fmt.Errorf("%d keys are too many to split at; `shardctl shards split --sample FILE --parts N` chooses split keys "+
			"from a large file", len(l.keys))
	}
	l.odds = l.odds<<1 | 1
	l.keys = slices.DeleteFunc(l.keys, func(key []byte) bool {
		drop := l.random.Uint64()&1 == 0
		if drop {
			l.bytes -= len(key) + keyOverhead
		}
		return drop
	})
	return nil
}

var (
	comment      = regexp.MustCompile(`^#+\s`)
	maybeComment = regexp.MustCompile("^#|^// |^```|\\s#(\\s|$)")
)

// doubt notes a key that may be meant as a comment.
func (l *keyList) doubt(line int, text string) {
	if l.doubtful == "" && !strings.HasPrefix(text, `"`) && maybeComment.MatchString(text) {
		l.doubtful = fmt.Sprintf("line %d: %.80q", line, text)
	}
}

func (f KeyFile) lines(text io.Reader, keys *keyList) error {
	lines, n := ScanLines(text, MaxLine), 1
	var jsonLine, plainLine int // the last of each kind
	for hasComments := false; lines.Scan(); n++ {
		line := strings.TrimSpace(strings.TrimPrefix(lines.Text(), byteOrderMark))
		isComment := comment.MatchString(line) || hasComments && strings.Trim(line, "#") == "" // otherwise # is a key like any other
		hasComments = hasComments || isComment
		if isComment || line == "" {
			continue
		}
		isJSON := looksLikeJSON.MatchString(line)
		if isJSON {
			jsonLine = n
		} else {
			plainLine = n
			keys.doubt(n, line)
		}
		if jsonLine > 0 && plainLine > 0 {
			return cli.Usagef("--%s %s line %d looks like JSON, but line %d does not: want one object on each line, or one key on each",
				f.Flag, f.Name, jsonLine, plainLine)
		}
		if len(keys.keys) == 0 && !f.Hex && heading(line) {
			return cli.Usagef("--%s %s line %d is %q: if that is a heading, delete it; if it is a key, write it as %[4]q, with the quotes",
				f.Flag, f.Name, n, line)
		}
		k, err := ReadKey(line, f.Hex)
		if isJSON {
			k, err = keyOfRow(line)
		}
		if !utf8.ValidString(line) {
			err = errNotUTF8
		}
		if err == nil {
			err = keys.add(k)
		}
		if err != nil {
			return cli.Usagef("--%s %s line %d: %w", f.Flag, f.Name, n, err)
		}
	}
	if errors.Is(lines.Err(), bufio.ErrTooLong) {
		return cli.Usagef("--%s %s line %d is too long: want one key a line, of at most %d bytes", f.Flag, f.Name, n, base.MaxKeySize)
	}
	return lines.Err()
}

// looksLikeJSON does not match a key such as {user1}:name, or a single bracket.
var looksLikeJSON = regexp.MustCompile(`^\{\s*"|^\[\s*["{]`)

// keyOfRow returns the key of a row as an export writes it.
func keyOfRow(line string) ([]byte, error) {
	var row struct {
		Key       string `json:"key"`
		KeyBase64 []byte `json:"key_base64"`
	}
	err := json.Unmarshal([]byte(line), &row)
	switch {
	case err != nil, (row.Key == "") == (len(row.KeyBase64) == 0), strings.ContainsRune(row.Key, utf8.RuneError) && HasLoneSurrogate([]byte(line)):
		return nil, errors.New(`it looks like JSON, but is not one object with text in either "key" or "key_base64": convert the file ` +
			"with jq, or write each key in quotes as shardctl prints it")
	case row.Key == "":
		return row.KeyBase64, nil
	}
	return []byte(row.Key), nil
}

// HasLoneSurrogate reports whether a line has an escape for half of a surrogate pair, which encoding/json replaces by U+FFFD. The
// line must be UTF-8, and encoding/json must have accepted it.
func HasLoneSurrogate(line []byte) bool {
	return !jsontext.Value(line).IsValid(jsontext.AllowDuplicateNames(true))
}

// heading reports whether the first line of a list of keys says what the list is.
func heading(line string) bool {
	word := strings.NewReplacer("_", "", " ", "", "-", "", ":", "").Replace(strings.ToLower(line))
	return slices.Contains([]string{"key", "keys", "splitkey", "splitkeys", "startkey", "startkeys"}, word)
}

// separator returns the column separator, or 0 if the file is a plain list of keys. A .csv or .tsv file with a single column is a
// plain list, unless the user names its heading.
func (f KeyFile) separator(t CSV, text *bufio.Reader) rune {
	if !IsCSV(f.Name) {
		return 0
	}
	if sep := t.Separator(CSVHead(text)); sep != 0 || f.Flag != "sample" && !t.named() {
		return sep
	}
	return ',' // a sample or a named column follows the rules of CSV
}

// headingOfKeys returns the column that has the word "key" in one of the first lines of a table, or 0.
func headingOfKeys(t CSV, text *bufio.Reader) int {
	const titleLines = 8
	lines := bytes.SplitAfterN(CSVHead(text), []byte("\n"), titleLines+1)
	t.Columns = []string{"key"}
	return t.Positions(t.HeadingRow(bytes.Join(lines[:min(len(lines), titleLines)], nil)))[0]
}

func (f KeyFile) table(t CSV, text *bufio.Reader, keys *keyList) error {
	if f.Column == "" {
		switch column := headingOfKeys(t, text); {
		case column == 1 && keys.sample:
			t.Columns = []string{"key"} // which also skips a title
		case column > 0:
			return cli.Usagef(`%s has "key" in column %d: if that is a heading, pass --column key, and otherwise --column 1`, t.What, column)
		}
	}
	return t.Read(text, func(line int, cells []string) error {
		if cells[0] == "" || keys.sample && comment.MatchString(cells[0]) { // a sample loses nothing if that is a key
			return nil
		}
		if !utf8.ValidString(cells[0]) {
			return errNotUTF8
		}
		keys.doubt(line, cells[0])
		k, err := cli.Key(cells[0], f.Hex)
		if err != nil {
			return err
		}
		return keys.add(k)
	})
}

// MaxLine is the longest row of a file: a value of the largest size, each byte escaped.
const MaxLine = 16 << 20

// ScanLines returns a scanner of lines that end with LF, CR LF or CR. It fails with bufio.ErrTooLong at a line of more than limit
// bytes. It looks at each byte once, however small the pieces are in which a long line arrives.
func ScanLines(text io.Reader, limit int) *bufio.Scanner {
	lines := bufio.NewScanner(text)
	lines.Buffer(make([]byte, min(limit, 64<<10)), limit)
	searched := 0 // bytes of the present line that are known not to end it
	lines.Split(func(data []byte, atEOF bool) (int, []byte, error) {
		end := searched + lineLength(data[searched:])
		rest := data[end:]
		if len(data) == 0 || !atEOF && (len(rest) == 0 || string(rest) == "\r") { // a line feed may follow
			searched = end
			return 0, nil, nil
		}
		searched = 0
		if bytes.HasPrefix(rest, []byte("\r\n")) {
			return end + 2, data[:end], nil
		}
		return min(end+1, len(data)), data[:end], nil
	})
	return lines
}

// lineLength returns the number of bytes before the first CR or LF. bytes.IndexAny is many times slower than two calls of
// bytes.IndexByte. The steps keep the search for LF short in a text that has only CR.
func lineLength(text []byte) (n int) {
	for step := range slices.Chunk(text, 2<<10) {
		line, _, _ := bytes.Cut(step, []byte("\n"))
		line, _, _ = bytes.Cut(line, []byte("\r"))
		n += len(line)
		if len(line) < len(step) {
			break
		}
	}
	return n
}
