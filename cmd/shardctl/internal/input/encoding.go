package input

import (
	"bytes"
	"encoding/hex"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/internal/cli"
)

// Encoding holds the flags --hex and --quoted, which say how arguments encode keys and values. Without them, an argument is used
// byte for byte, including any quotes.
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

// Hint returns advice for an absent key that looks as if it was copied with its quotes, and "" otherwise.
func (e Encoding) Hint(arg string) string {
	if b, err := cli.Unquote(arg); e.quoted || err != nil || string(b) == arg {
		return ""
	}
	return "shardctl treated the quotes as part of the key. Pass --quoted to give a key in the form that shardctl prints."
}

// Value returns the output of "get". For a terminal it quotes control characters. For a pipe or file it returns the value
// unchanged, but adds a newline to a single line of text, because scripts read such a value as a line.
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
