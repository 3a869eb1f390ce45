package transfer

import (
	"bufio"
	"bytes"
	"context"
	"encoding/base64"
	"encoding/csv"
	"encoding/json"
	"errors"
	"io"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

// expiresColumn holds a row's expiry. Files of other programs may have an "expires" of their own, which must not delete rows.
const expiresColumn = "shardd_expires"

// columns of a CSV file of rows. Bytes that are not plain text stand in the third and fourth.
var rowColumns = []string{"key", "value", "key_base64", "value_base64", expiresColumn}

type exportFlags struct {
	prefix   string
	enc      input.Encoding
	format   string
	resume   bool
	parallel int

	skipKeyspaces bool

	noSnapshot, requireSnapshot bool
}

func newExport(o *env.Conn) *cobra.Command {
	var f exportFlags
	c := &cobra.Command{
		Use:   "export [FILE] [KEY --prefix]",
		Short: "Export rows to a file or to standard output, as JSON lines or CSV",
		Long: `Export rows in key order to a file or to standard output. The format is one JSON object per line, with "key", "value"
and "version", or CSV with a header row. Keys and values that are not UTF-8 are written as base64 under "key_base64"
and "value_base64". CSV also uses base64 for text with control characters, and for text that a spreadsheet would treat
as a formula. A row with a TTL has its expiry time under "shardd_expires".

All rows are of one state, and the cluster keeps serving. If the nodes lose that state, the export fails. Until it has
finished, the file is called FILE.partial. To continue an interrupted export after the last row there, pass --resume.
The remaining rows then come from a later state, so that also needs --no-snapshot.

An export cannot hold keyspaces, so it needs --skip-keyspaces if its range contains one. To copy a keyspace, use
"shardctl backup" or "etcdctl snapshot save".`,
		Example: "  shardctl export all.jsonl\n  shardctl export all.jsonl --resume --no-snapshot\n  shardctl export user/ --prefix --format csv | gzip > users.csv.gz",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			name := "-"
			if len(args) > 0 {
				name = args[0]
			}
			if f.format == "" && input.IsCSV(name) {
				f.format = "csv"
			}
			prefix, err := f.enc.Read(f.prefix)
			f.prefix = string(prefix)
			switch {
			case err != nil:
				return err
			case f.format != "" && f.format != "json" && f.format != "csv":
				return cli.Usagef("--format %s: want json or csv", f.format)
			case f.resume && (name == "-" || f.format == "csv"):
				return cli.Usagef("--resume works only with a file of JSON lines")
			case f.requireSnapshot && f.noSnapshot:
				return cli.Usagef("give --require-snapshot or --no-snapshot, but not both")
			case f.parallel < 1 || f.parallel > 256:
				return cli.Usagef("--parallel %d: want 1 to 256", f.parallel)
			}
			return o.WithDBNoDeadline(c, func(ctx context.Context, db *client.DB) error { return f.run(ctx, o, c, db, name) })
		},
	}
	fl := c.Flags()
	input.AddPrefix(c, &f.prefix, 0)
	f.enc.Add(c)
	fl.StringVar(&f.format, "format", "", "json or csv (default: from the file's extension, otherwise json)")
	fl.BoolVar(&f.resume, "resume", false, "continue an interrupted export to this file")
	fl.IntVar(&f.parallel, "parallel", 4, "read this many shards at the same time")
	fl.BoolVar(&f.noSnapshot, "no-snapshot", false, noSnapshotUsage)
	fl.BoolVar(&f.requireSnapshot, "require-snapshot", false, "refuse --no-snapshot, with which the rows need not be of one state")
	fl.BoolVar(&f.skipKeyspaces, "skip-keyspaces", false, skipKeyspacesUsage)
	c.AddCommand(newExportEtcd(o))
	return c
}

func (f *exportFlags) run(ctx context.Context, o *env.Conn, c *cobra.Command, db *client.DB, name string) error {
	if !f.skipKeyspaces {
		err := requireNoKeyspaces(ctx, db, []byte(f.prefix))
		if err != nil {
			return err
		}
	}
	if name == "-" {
		done, err := f.write(ctx, o, c, db, c.OutOrStdout(), nil)
		if err != nil {
			return advise(err, "The export is incomplete: delete its output, and start over.")
		}
		return done.end(false) // standard output has the rows
	}
	file, err := cli.CreateFile(name, f.resume)
	if err != nil {
		return err
	}
	defer file.Close()
	last, err := seekAfterLastRow(file)
	if err != nil {
		return err
	} else if last != nil && !f.noSnapshot {
		return cli.Fail(cli.ExitUsage, "Pass --no-snapshot to accept that, or delete the file and start over.",
			"the remaining rows would come from a later state than those in %s", file.Name())
	}
	done, err := f.write(ctx, o, c, db, file, last)
	if canResume := f.format != "csv" && !f.requireSnapshot && (last != nil || done.rows > 0); err != nil && canResume {
		return advise(err, "The export is incomplete: delete %s, and start over.\nIf the rows need not be of one state, repeat the "+
			"command with --resume --no-snapshot.", file.Name())
	}
	if err := file.Finish(err); err != nil {
		return err
	}
	return done.end(o.JSON())
}

// write exports the rows after a key, or all rows if that is nil.
func (f *exportFlags) write(ctx context.Context, o *env.Conn, c *cobra.Command, db *client.DB, out io.Writer, last []byte) (*rowProgress, error) {
	buffered := bufio.NewWriterSize(out, 256<<10)
	write, flush := jsonRows(buffered)
	if f.format == "csv" {
		write, flush = csvRows(buffered)
	}
	done := newRowProgress(c, "exported")
	source := rowSource{prefix: []byte(f.prefix), after: last, latest: f.noSnapshot, parallel: f.parallel}
	for row, err := range source.rows(ctx, db, done) {
		if err == nil {
			err = write(row)
		}
		if err != nil {
			return done, o.Explain(ctx, errors.Join(err, flush()))
		}
		if !row.Expires.IsZero() {
			done.expiring++
		}
		done.add(1, len(row.Key)+len(row.Value))
	}
	return done, flush()
}

// seekAfterLastRow cuts off what follows the last whole row of a file. It returns the key of that row, or nil if there is none.
func seekAfterLastRow(file *cli.File) (last []byte, _ error) {
	size, err := file.Seek(0, io.SeekEnd)
	if err != nil {
		return nil, err
	}
	from := max(0, size-2*input.MaxLine) // a whole row is in it, if there is one
	tail := make([]byte, size-from)
	if _, err := io.ReadFull(io.NewSectionReader(file, from, size-from), tail); err != nil {
		return nil, err
	}
	end := bytes.LastIndexByte(tail, '\n') + 1
	foreign := cli.Usagef("%s does not end with an exported row, and was left unchanged: check the name, or export to another file", file.Name())
	if end == 0 && !beginsRow(tail) {
		return nil, foreign
	}
	if end > 0 {
		line := tail[bytes.LastIndexByte(tail[:end-1], '\n')+1 : end]
		var row jsonRow
		if err := json.Unmarshal(line, &row); err != nil || row.key() == nil {
			return nil, foreign
		}
		last = row.key()
	}
	if err := file.Truncate(from + int64(end)); err != nil {
		return nil, err
	}
	_, err = file.Seek(0, io.SeekEnd)
	return last, err
}

// beginsRow reports whether b may be the start of a line that jsonRows has written.
func beginsRow(b []byte) bool {
	return slices.ContainsFunc([]string{`{"key":"`, `{"key_base64":"`}, func(start string) bool {
		n := min(len(b), len(start))
		return string(b[:n]) == start[:n]
	})
}

// jsonRow is a line of a file of rows.
type jsonRow struct {
	Key         *string         `json:"key"`
	KeyBase64   []byte          `json:"key_base64"`
	Value       json.RawMessage `json:"value"`
	ValueBase64 []byte          `json:"value_base64"`
	Expires     string          `json:"shardd_expires"`
}

// key returns the key, nil if there is none.
func (r *jsonRow) key() []byte {
	if r.Key != nil {
		return []byte(*r.Key)
	}
	return r.KeyBase64
}

func jsonRows(out *bufio.Writer) (write func(client.Row) error, flush func() error) {
	enc := cli.NewJSONEncoder(out)
	return func(row client.Row) error {
		line := render.WithValue(render.WithKey(render.WithVersion(row.Version), row.Key), row.Value)
		if !row.Expires.IsZero() {
			line[expiresColumn] = row.Expires.UTC()
		}
		return enc.Encode(line)
	}, out.Flush
}

func csvRows(out *bufio.Writer) (write func(client.Row) error, flush func() error) {
	w := csv.NewWriter(out)
	heading := w.Write(rowColumns) // its error comes again with the next write
	return func(row client.Row) error {
			cells := make([]string, len(rowColumns))
			for i, b := range [][]byte{row.Key, row.Value} {
				if staysText(b) {
					cells[i] = string(b)
				} else if cells[i+2] = base64.StdEncoding.EncodeToString(b); cells[i+2][0] == '+' {
					cells[i+2] = "\n" + cells[i+2] // no formula begins so, and decoders of base64 skip line feeds
				}
			}
			if !row.Expires.IsZero() {
				cells[len(cells)-1] = row.Expires.UTC().Format(time.RFC3339Nano)
			}
			return errors.Join(heading, w.Write(cells))
		}, func() error {
			w.Flush()
			return errors.Join(heading, w.Error(), out.Flush())
		}
}

var negativeNumber = regexp.MustCompile(`^-\d+(\.\d+)?$`)

// staysText reports whether bytes may stand in a cell as they are: they steer no terminal, and no spreadsheet runs them. A
// spreadsheet that expects another separator begins a cell after each semicolon, tab and line feed, so those places count too.
func staysText(b []byte) bool {
	if !utf8.Valid(b) {
		return false
	}
	atStart := true
	for i, r := range string(b) {
		switch {
		case r == ';', r == '\n', r == '\t' && i > 0:
			atStart = true
		case cli.IsControl(r):
			return false
		case !atStart, r == '"', unicode.IsSpace(r):
		case strings.ContainsRune("=+-@＝＋－＠", r):
			return negativeNumber.Match(b)
		default:
			atStart = false
		}
	}
	return true
}
