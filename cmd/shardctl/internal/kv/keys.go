package kv

import (
	"context"
	"errors"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

func newGet(o *env.Conn) *cobra.Command {
	var enc input.Encoding
	var raw, prefix bool
	var from readFlags
	c := &cobra.Command{
		Use:   "get KEY [--prefix]",
		Short: "Print the value of a key; exit 3 if it is absent",
		Long: `Print the value of a key. On a terminal, or with --quoted, a value that is not printable text is quoted. A pipe or a
file gets the value as it is, with a line end only after a single line of text. --raw never adds one, --hex
takes the key and prints the value as hex digits. JSON has "value", or "value_base64" for bytes that are not UTF-8, and
"version" as a string, since it does not fit the numbers of most JSON tools. With --prefix all keys that begin with KEY are
listed, as "shardctl scan" lists them.

The leader of the shard is read, unless --follower or --stale let any replica serve.`,
		Example: "  shardctl get greeting\n  shardctl get --raw picture > picture.png\n" +
			"  shardctl get greeting --stale 2s --labels zone=a",
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			asJSON := o.JSON()
			key, err := enc.Read(args[0])
			if err != nil {
				return err
			}
			opts, err := from.options(c, o)
			if err != nil {
				return err
			}
			return o.WithDB(c, func(ctx context.Context, db *client.DB) error {
				if prefix {
					return (&scanFlags{enc: enc}).run(ctx, c, db.Prefix(key), asJSON, opts)
				}
				v, err := db.All().Get(ctx, key, opts...)
				if errors.Is(err, client.ErrNotFound) {
					return cli.Fail(cli.ExitNotFound, enc.Hint(args[0]), "%s: not found", cli.Quote(key))
				}
				if err != nil {
					return err
				}
				switch {
				case asJSON:
					return cli.JSON(c.OutOrStdout(), render.WithValue(render.WithKey(render.WithVersion(v.Version), key), v.Bytes))
				case raw:
					_, err = c.OutOrStdout().Write(v.Bytes)
				default:
					_, err = c.OutOrStdout().Write(enc.Value(v.Bytes, env.IsTerminal(c.OutOrStdout())))
				}
				return err
			})
		},
	}
	enc.Add(c)
	from.add(c)
	c.Flags().BoolVar(&raw, "raw", false, "write the exact bytes, without a line end")
	c.Flags().BoolVar(&prefix, "prefix", false, "select all keys that begin with KEY")
	c.MarkFlagsMutuallyExclusive("raw", "prefix")
	return c
}

func newDel(o *env.Conn) *cobra.Command {
	var enc input.Encoding
	var prefix, yes bool
	c := &cobra.Command{
		Use:   "del KEY [--prefix]",
		Short: "Remove a key; removing an absent one succeeds",
		Long: `Remove a key; removing an absent one succeeds. With --prefix all keys that begin with KEY are removed, shard by shard: an
error may leave a part of them. An empty KEY is a prefix of every key, for which the user is asked, or --yes says yes.`,
		Example: "  shardctl del greeting\n  shardctl del user/ --prefix",
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			key, err := enc.Read(args[0])
			if err != nil {
				return err
			}
			if prefix && len(key) == 0 && !yes {
				if err := env.AskPhrase(c, "This removes every key of the cluster.", "remove everything", "--yes"); err != nil {
					return err
				}
			}
			return o.WithDB(c, func(ctx context.Context, db *client.DB) error {
				text := "%s: gone\n"
				if prefix {
					text = "no key begins with %s\n"
					if o.JSON() || mayHaveKeys(ctx, db.Prefix(key), o.Timeout/4) {
						text = "all keys that begin with %s: gone\n"
					}
					err = db.Prefix(key).DeleteAll(ctx)
				} else {
					err = db.All().Delete(ctx, key)
				}
				if err != nil {
					return err
				}
				return render.Printf(c, o.JSON(), render.WithKey(map[string]any{"deleted": true}, key), text, cli.Quote(key))
			})
		},
	}
	enc.Add(c)
	c.Flags().BoolVar(&prefix, "prefix", false, "select all keys that begin with KEY")
	c.Flags().BoolVar(&yes, "yes", false, "do not ask")
	return c
}

// mayHaveKeys is false if a range is found empty within a time. An error does not matter: who may delete need not be allowed
// to read.
func mayHaveKeys(ctx context.Context, r *client.Range, limit time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for range r.Scan(ctx, client.Limit(1), client.KeysOnly()) {
		return true
	}
	return false
}

func newPut(o *env.Conn) *cobra.Command {
	var ttl input.TTL
	var enc input.Encoding
	c := &cobra.Command{
		Use:   "put KEY VALUE",
		Short: "Store a value; VALUE - reads standard input",
		Example: `  shardctl put greeting hello
  shardctl put session/ada 7 --ttl 30m
  shardctl put picture - < picture.png
  shardctl put --hex 00ff 68656c6c6f`,
		Args: cobra.ExactArgs(2),
		RunE: func(c *cobra.Command, args []string) error {
			key, value, err := keyValue(c, args[0], args[1], enc)
			if err != nil {
				return err
			}
			return o.WithDB(c, func(ctx context.Context, db *client.DB) error {
				version, err := db.All().PutWith(ctx, key, value, ttl.Options()...)
				if err != nil {
					return err
				}
				return written(c, o.JSON(), key, version)
			})
		},
	}
	enc.Add(c)
	c.Flags().Var(&ttl, "ttl", "the key expires after this time, such as 90s or 30d; default: never")
	return c
}

func newCAS(o *env.Conn) *cobra.Command {
	var ttl input.TTL
	var enc input.Encoding
	c := &cobra.Command{
		Use:   "cas KEY VERSION VALUE",
		Short: "Store a value if the key has this version (0: if it is absent)",
		Long: `Store a value only if the key has this version, as shown by "shardctl get -o json"; version 0 means that the
key must be absent. Exits with 6 and writes nothing if it has another one. "shardctl txn" does that for several keys.`,
		Args: cobra.ExactArgs(3),
		RunE: func(c *cobra.Command, args []string) error {
			expect, err := strconv.ParseUint(args[1], 10, 64)
			if err != nil {
				return cli.Usagef("%q is not a version: want a whole number, 0 for absent", args[1])
			}
			key, value, err := keyValue(c, args[0], args[2], enc)
			if err != nil {
				return err
			}
			return o.WithDB(c, func(ctx context.Context, db *client.DB) error {
				version, err := db.All().CompareAndSwapWith(ctx, key, expect, value, ttl.Options()...)
				if err != nil {
					return err
				}
				return written(c, o.JSON(), key, version)
			})
		},
	}
	enc.Add(c)
	c.Flags().Var(&ttl, "ttl", "the key expires after this time; default: it keeps its expiry")
	return c
}

func keyValue(c *cobra.Command, key, value string, enc input.Encoding) ([]byte, []byte, error) {
	k, err := enc.Read(key)
	if err != nil {
		return nil, nil, err
	}
	if value != "-" {
		v, err := enc.Read(value)
		return k, v, err
	}
	v, err := cli.Value(value, enc.Hex, c.InOrStdin(), input.MaxValue)
	return k, v, err
}

func written(c *cobra.Command, asJSON bool, key []byte, version uint64) error {
	return render.Printf(c, asJSON, render.WithKey(render.WithVersion(version), key),
		"%s: version %d\n", cli.Quote(key), version)
}
