package main

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/wire"
)

func newDebugSalvage() *cobra.Command {
	var keyFile func() string
	c := &cobra.Command{
		Use:   "salvage DIR [FILE]",
		Short: "Export the readable rows of a node that does not start, for \"shardctl import\"",
		Long: `Export the readable rows in a stopped node's data directory to FILE or standard output, as JSON lines for "shardctl import".
Use this command when the node does not start and no other node has its data. It skips corrupt and missing files. It
changes nothing in the directory, and rejects a directory that another process has open.

Standard error lists the key ranges that are in doubt, with a reason for each. In those ranges, a row may be missing, may
have an outdated value, or may reappear although it was deleted. All other rows are exactly as the node stored them. Rows
keep their expiry times. The file includes the keyspaces, which the import brings back. Versions, request ids, the access
document and the cluster settings are not exported. See docs/runbooks/salvage.md for the full procedure.

Exit codes: 0 no keys are in doubt, 13 some keys are in doubt or DIR holds no store, 10 the directory is in use,
15 the data was written by a newer version, 16 a key is missing.`,
		Example: "  shardd debug salvage /var/lib/shardd rows.jsonl 2> doubts.txt\n  shardctl import rows.jsonl",
		Args:    cobra.RangeArgs(1, 2),
		RunE: func(c *cobra.Command, args []string) error {
			if info, err := os.Stat(args[0]); err != nil {
				return cli.Usagef("%w", err)
			} else if !info.IsDir() {
				return cli.Usagef("%s is not a directory", args[0])
			}
			s := &salvage{c: c, dir: args[0], keyFile: keyFile()}
			if len(args) == 1 || args[1] == "-" {
				return s.report(s.write(c.OutOrStdout()))
			}
			return s.report(s.writeFile(args[1]))
		},
	}
	keyFile = keyFileFlag(c)
	return c
}

// salvage is one run of `debug salvage`.
type salvage struct {
	c            *cobra.Command
	dir, keyFile string
	rows, doubts int
}

// salvagedRow is a line as `shardctl export` writes it. Bytes that are not UTF-8 are in base64.
type salvagedRow struct {
	Key         *string   `json:"key,omitempty"`
	KeyBase64   []byte    `json:"key_base64,omitempty"`
	Value       *string   `json:"value,omitempty"`
	ValueBase64 []byte    `json:"value_base64,omitempty"`
	Expires     time.Time `json:"shardd_expires,omitzero"`
}

func textOrBytes(b []byte) (*string, []byte) {
	if !utf8.Valid(b) {
		return nil, b
	}
	text := string(b)
	return &text, nil
}

// writeFile leaves no file behind unless it has all rows that could be read.
func (s *salvage) writeFile(name string) error {
	dir, dirErr := os.Stat(s.dir)
	if parent, err := os.Stat(filepath.Dir(name)); err == nil && dirErr == nil && os.SameFile(parent, dir) {
		return cli.Fail(cli.ExitUsage, "Name a file on another disk.", "%s is inside the data directory, which must not be modified",
			name)
	}
	file, err := cli.CreateFile(name, false)
	if err != nil {
		return err
	}
	return file.Finish(s.write(file))
}

func (s *salvage) write(out io.Writer) error {
	buffered := bufio.NewWriterSize(out, 256<<10)
	enc := json.NewEncoder(buffered)
	enc.SetEscapeHTML(false)
	err := engine.SalvageRows(engine.Options{Dir: s.dir, KeyFile: s.keyFile}, func(key, value []byte, expiry uint64) error {
		if err := s.c.Context().Err(); err != nil {
			return err
		}
		var row salvagedRow
		row.Key, row.KeyBase64 = textOrBytes(key[1:])
		row.Value, row.ValueBase64 = textOrBytes(value)
		if expiry != 0 {
			row.Expires = wire.TimeOf(expiry).UTC()
		}
		s.rows++
		return enc.Encode(&row)
	}, func(l engine.Loss) {
		s.doubts++
		fmt.Fprintf(s.c.ErrOrStderr(), "in doubt: %s: %s\n", keysOf(l.Lo, l.Hi), l.Reason)
	})
	if engine.ExitCode(err) != 0 {
		return startError(err)
	} else if err != nil {
		return err
	}
	return buffered.Flush()
}

// keysOf describes the user keys in a range of routing keys.
func keysOf(lo, hi []byte) string {
	from := "keys"
	if !bytes.Equal(lo, base.UserStart()) {
		from = "keys from " + cli.Quote(lo[1:])
		if before, ok := bytes.CutSuffix(lo, []byte{0}); ok {
			from = "keys after " + cli.Quote(before[1:])
		}
	}
	last, inclusive := bytes.CutSuffix(hi, []byte{0})
	switch {
	case bytes.Equal(hi, base.UserEnd()):
		return "all " + from
	case !inclusive:
		return from + " before " + cli.Quote(hi[1:])
	case bytes.Equal(last, lo):
		return "key " + cli.Quote(lo[1:])
	}
	return from + " up to " + cli.Quote(last[1:])
}

func (s *salvage) report(err error) error {
	if err != nil {
		return err
	}
	if s.doubts > 0 {
		return cli.Fail(engine.ExitCorrupt, "Load the rows into a new cluster with `shardctl import`, then check the keys that are in doubt.",
			"salvaged %s, with %s of keys in doubt", base.Count(s.rows, "row"), base.Count(s.doubts, "range"))
	}
	_, err = fmt.Fprintf(s.c.ErrOrStderr(), "salvaged %s; nothing is in doubt\n", base.Count(s.rows, "row"))
	return err
}
