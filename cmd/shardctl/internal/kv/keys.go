package kv

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/wire"
)

func newGet(o *env.Conn) *cobra.Command {
	var enc input.Encoding
	var raw, prefix bool
	var from readFlags
	c := &cobra.Command{
		Use:   "get KEY [--prefix]",
		Short: "Print the value of a key",
		Long: `Print the value of a key. The exit code is 3 if the key does not exist. With --prefix, the command lists all keys that
begin with KEY, as "shardctl scan" does. It reads from the shard's leader, unless you pass --follower or --stale.

On a terminal, or with --quoted, a value that is not printable text is quoted. In a pipe or file the value is unchanged,
except that a single line of text gets a newline; --raw omits that newline. With --hex, both the key and the value are
hex digits. JSON output has "value", or "value_base64" if the value is not UTF-8. Its "version" is a string, because the
number is too large for most JSON tools.`,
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
	c.Flags().BoolVar(&raw, "raw", false, "write the exact bytes, without adding a newline")
	c.Flags().BoolVar(&prefix, "prefix", false, "select all keys that begin with KEY")
	c.MarkFlagsMutuallyExclusive("raw", "prefix")
	return c
}

func newDel(o *env.Conn) *cobra.Command {
	var enc input.Encoding
	var prefix, yes bool
	c := &cobra.Command{
		Use:   "del KEY [--prefix]",
		Short: "Delete a key, or all keys with a prefix",
		Long: `Delete a key. The command succeeds even if the key does not exist.

With --prefix, the command deletes all keys that begin with KEY. It works shard by shard, so an error may leave some of
the keys. The command asks for confirmation if KEY is empty, which matches every key, or if it begins with
_etcd/NAME/, where a keyspace is stored. In a script, pass --yes for these.`,
		Example: "  shardctl del greeting\n  shardctl del user/ --prefix",
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			key, err := enc.Read(args[0])
			if err != nil {
				return err
			}
			if prefix && len(key) == 0 && !yes {
				question := "This removes every key of the cluster at " + o.Endpoints[0] + "."
				if err := env.AskPhrase(c, question, "remove everything", "--yes"); err != nil {
					return err
				}
			}
			victim := keyspaceDestroyedBy(key, base.PrefixEnd(key))
			if prefix && victim != "" && !yes {
				err := env.AskPhrase(c, "This destroys "+victim+", if there is one.", "destroy", "--yes")
				if err != nil {
					return fmt.Errorf("the deletion would destroy %s: %w", victim, err)
				}
			}
			return o.WithDB(c, func(ctx context.Context, db *client.DB) error {
				text := "%s: gone\n"
				if prefix {
					text = "no key begins with %s\n"
					if o.JSON() || mayHaveKeys(ctx, db.Prefix(key), o.Timeout/4) {
						text = "all keys that begin with %s: gone\n"
					}
					doomed := db.Prefix(key)
					if len(key) == 0 {
						doomed = db.All()
					}
					err = doomed.DeleteAll(ctx)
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
	c.Flags().BoolVar(&yes, "yes", false, "do not ask for confirmation")
	return c
}

// keyspaceDestroyedBy describes what the deletion of a range would destroy, or returns "". The nodes spare the keyspaces in a wider
// range, but a range within one _etcd/NAME/ reaches their rows. An empty end means no bound.
func keyspaceDestroyedBy(start, end []byte) string {
	span := wire.Span{Start: base.UserKey(start), End: base.UserKey(end)}
	if len(end) == 0 || !span.NamesKeyspace() {
		return ""
	}
	if bytes.HasPrefix(start, base.KeyspaceCatalogKey("")) {
		return "the catalog of keyspaces"
	}
	name, _, _ := strings.Cut(string(start[len(base.KeyspaceRoot):]), "/")
	if base.CheckKeyspaceName(name) != nil {
		return ""
	}
	return "the keyspace " + name
}

// mayHaveKeys returns false if a scan finds the range empty within the time limit. It returns true on an error, because a user who
// may delete keys may lack the right to read them.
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
		Short: "Store a value under a key; a VALUE of - reads standard input",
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
	c.Flags().Var(&ttl, "ttl", "expire the key after this time, such as 90s or 30d (default: never)")
	return c
}

func newCAS(o *env.Conn) *cobra.Command {
	var ttl input.TTL
	var enc input.Encoding
	c := &cobra.Command{
		Use:   "cas KEY VERSION VALUE",
		Short: "Store a value only if the key has a given version (compare-and-swap)",
		Long: `Store a value only if the key has the given version. "shardctl get -o json" shows the version of a key. Version 0 means
that the key must not exist. If the version differs, the command writes nothing and exits with 6. To check several keys
at once, use "shardctl txn".`,
		Example: `  shardctl cas leader 0 db-1 --ttl 30s`,
		Args:    cobra.ExactArgs(3),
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
	c.Flags().Var(&ttl, "ttl", "expire the key after this time (default: keep its current expiry)")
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
