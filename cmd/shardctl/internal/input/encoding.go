package input

import (
	"bytes"
	"encoding/hex"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/internal/cli"
)

// Encoding is how keys and values are written in arguments. Without a flag an argument is its bytes, quotes included: a
// script may pass keys that begin with one.
type Encoding struct{ Hex, quoted bool }

func (e *Encoding) Add(c *cobra.Command) {
	c.Flags().BoolVar(&e.Hex, "hex", false, "keys and values are given as hex digits")
	c.Flags().BoolVar(&e.quoted, "quoted", false, `keys and values are given as shardctl prints them, such as '"a b\x00"'`)
	c.MarkFlagsMutuallyExclusive("hex", "quoted")
}

func (e Encoding) Read(arg string) ([]byte, error) {
	if !e.quoted {
		return cli.Key(arg, e.Hex)
	}
	b, err := cli.Unquote(arg)
	if err != nil {
		return nil, cli.Usagef("--quoted: %w", err)
	}
	return b, nil
}

// Hint is for a key that is absent, and looks like one that was copied with its quotes.
func (e Encoding) Hint(arg string) string {
	if b, err := cli.Unquote(arg); e.quoted || err != nil || string(b) == arg {
		return ""
	}
	return "The quotes were taken for a part of the key; --quoted reads a key as shardctl prints it."
}

// Value returns what get writes. A terminal gets nothing that could move its cursor, a pipe or a file the value as it is. A
// single line of text has a line end everywhere, because scripts read it as a line.
func (e Encoding) Value(v []byte, terminal bool) []byte {
	switch {
	case e.Hex:
		return []byte(hex.EncodeToString(v) + "\n")
	case e.quoted || terminal:
		return []byte(cli.QuoteText(v) + "\n")
	case utf8.Valid(v) && !bytes.ContainsFunc(v, unicode.IsControl):
		return []byte(string(v) + "\n")
	}
	return v
}
