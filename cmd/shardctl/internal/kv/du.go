package kv

import (
	"bytes"
	"context"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

// keysPerEntry is how many keys without a delimiter du reads in the time that one prefix takes.
const keysPerEntry = 100

func newDU(o *env.Conn) *cobra.Command {
	var enc input.Encoding
	var delimiter string
	var limit int
	c := &cobra.Command{
		Use:   "du [PREFIX]",
		Short: "Estimate the sizes below a prefix",
		Long: `Estimate the size of the keys and values below PREFIX, for each longer prefix that ends with the next delimiter. Keys
without a further delimiter share one line. The sizes are those of one copy before compression, and leave out keyspaces.
For an exact size, use "shardctl scan --count".`,
		Example: "  shardctl du tenants/\n  shardctl du user: --delimiter :",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if delimiter == "" {
				return cli.Usagef("--delimiter must not be empty")
			}
			if limit < 1 {
				return cli.Usagef("--limit %d: want 1 or more", limit)
			}
			u := usage{delimiter: []byte(delimiter)}
			if len(args) > 0 {
				var err error
				if u.prefix, err = enc.Read(args[0]); err != nil {
					return err
				}
			}
			return o.WithDBNoDeadline(c, func(ctx context.Context, db *client.DB) error {
				if err := u.list(ctx, db, limit); err != nil {
					return err
				}
				if err := u.estimate(ctx, db); err != nil {
					return err
				}
				return u.print(c, o.JSON(), enc)
			})
		},
	}
	c.Flags().StringVar(&delimiter, "delimiter", "/", "the text that ends each listed prefix")
	c.Flags().IntVar(&limit, "limit", 1000, "sum up the rest in one line after this many prefixes; 100 keys without a delimiter count as one")
	enc.Add(c)
	return c
}

// usage divides the keys below a prefix into consecutive parts.
type usage struct {
	prefix, delimiter []byte
	parts             []usagePart
}

type usagePart struct {
	kind       partKind
	start, end []byte
	bytes      uint64
}

type partKind int

const (
	longerPrefix partKind = iota // start is the prefix
	plainKeys                    // without a further delimiter
	unlisted                     // beyond the limit
)

// list finds the parts. It reads one key of each longer prefix, and all keys between them.
func (u *usage) list(ctx context.Context, db *client.DB, limit int) error {
	start, end := u.prefix, base.PrefixEnd(u.prefix)
	for budget, page := limit*keysPerEntry, 1; ; {
		rest, err := db.Range(start, end)
		if err != nil {
			return err
		}
		var last, longer []byte
		n := 0
		for row, err := range rest.Scan(ctx, client.KeysOnly(), client.Latest(), client.Limit(page)) {
			if err != nil {
				return err
			}
			if budget <= 0 {
				u.parts = append(u.parts, usagePart{kind: unlisted, start: row.Key, end: end})
				return nil
			}
			if i := bytes.Index(row.Key[len(u.prefix):], u.delimiter); i >= 0 {
				longer = bytes.Clone(row.Key[:len(u.prefix)+i+len(u.delimiter)])
				break
			}
			u.addPlainKey(row.Key)
			last, n, budget = row.Key, n+1, budget-1
		}
		switch {
		case longer != nil:
			start, page, budget = base.PrefixEnd(longer), 1, budget-keysPerEntry
			u.parts = append(u.parts, usagePart{kind: longerPrefix, start: longer, end: start})
		case n == page:
			start, page = keyAfter(last), 8*page
		default:
			return nil
		}
		if start == nil || bytes.Equal(start, end) {
			return nil
		}
	}
}

// keyAfter returns the lowest bound above a key that a range may have.
func keyAfter(key []byte) []byte {
	if len(key) == base.MaxKeySize {
		return base.PrefixEnd(key)
	}
	return append(bytes.Clone(key), 0)
}

func (u *usage) addPlainKey(key []byte) {
	if n := len(u.parts); n == 0 || u.parts[n-1].kind != plainKeys {
		u.parts = append(u.parts, usagePart{kind: plainKeys, start: bytes.Clone(key)})
	}
	u.parts[len(u.parts)-1].end = keyAfter(key)
}

func (u *usage) estimate(ctx context.Context, db *client.DB) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(8)
	for i := range u.parts {
		group.Go(func() error {
			part := &u.parts[i]
			r, err := db.Range(part.start, part.end)
			if err != nil {
				return err
			}
			size, err := r.Estimate(ctx)
			part.bytes = uint64(size)
			return err
		})
	}
	return group.Wait()
}

func (u *usage) print(c *cobra.Command, asJSON bool, enc input.Encoding) error {
	type line struct {
		bytes uint64
		keys  string
	}
	var lines []line
	var byKind [unlisted + 1]uint64
	prefixes := []map[string]any{}
	for _, part := range u.parts {
		byKind[part.kind] += part.bytes
		if part.kind == longerPrefix {
			lines = append(lines, line{part.bytes, show(enc, part.start)})
			prefixes = append(prefixes, render.WithBytes(map[string]any{"bytes": part.bytes}, "prefix", part.start))
		}
	}
	if byKind[plainKeys] > 0 {
		lines = append(lines, line{byKind[plainKeys], "(keys without a further delimiter)"})
	}
	if byKind[unlisted] > 0 {
		lines = append(lines, line{byKind[unlisted], "(the rest, from " + show(enc, u.parts[len(u.parts)-1].start) + " on; see --limit)"})
	}
	total := byKind[longerPrefix] + byKind[plainKeys] + byKind[unlisted]
	out := map[string]any{"prefixes": prefixes, "plain_key_bytes": byKind[plainKeys], "unlisted_bytes": byKind[unlisted], "bytes": total}
	return render.Print(c, asJSON, out, nil, render.Columns[line]{
		{Header: "SIZE", Value: func(l line) string { return cli.Bytes(l.bytes) }},
		{Header: "PREFIX", Value: func(l line) string { return l.keys }},
	}.Text(append(lines, line{total, "(total)"})))
}
