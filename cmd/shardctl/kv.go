package main

import (
	"bufio"
	"context"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"strconv"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/cli"
)

func newGet(o *conn) *cobra.Command {
	var enc encoding
	var raw, prefix bool
	var from readFlags
	c := &cobra.Command{
		Use:   "get KEY",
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
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			key, err := enc.read(args[0])
			if err != nil {
				return err
			}
			opts, err := from.options(c, o)
			if err != nil {
				return err
			}
			return o.withDB(c, func(ctx context.Context, db *client.DB) error {
				if prefix {
					return (&scanFlags{enc: enc}).run(ctx, c, db.Prefix(key), asJSON, opts)
				}
				v, err := db.All().Get(ctx, key, opts...)
				if errors.Is(err, client.ErrNotFound) {
					return cli.Fail(cli.ExitNotFound, enc.hint(args[0]), "%s: not found", cli.Quote(key))
				}
				if err != nil {
					return err
				}
				switch {
				case asJSON:
					return cli.JSON(c.OutOrStdout(), withValue(withKey(withVersion(v.Version), key), v.Bytes))
				case raw:
					_, err = c.OutOrStdout().Write(v.Bytes)
				default:
					_, err = c.OutOrStdout().Write(enc.value(v.Bytes, isTerminal(c.OutOrStdout())))
				}
				return err
			})
		},
	}
	enc.add(c)
	from.add(c)
	c.Flags().BoolVar(&raw, "raw", false, "write the exact bytes, without a line end")
	c.Flags().BoolVar(&prefix, "prefix", false, "all keys that begin with KEY")
	c.MarkFlagsMutuallyExclusive("raw", "prefix")
	return c
}

// withVersion begins a JSON object. Versions are strings: they do not fit the numbers of jq and JavaScript.
func withVersion(v uint64) map[string]any {
	return map[string]any{"version": strconv.FormatUint(v, 10)}
}

func withKey(m map[string]any, key []byte) map[string]any     { return withBytes(m, "key", key) }
func withValue(m map[string]any, value []byte) map[string]any { return withBytes(m, "value", value) }

// withBytes adds bytes as a string, or as base64 under another name if they are not UTF-8.
func withBytes(m map[string]any, name string, b []byte) map[string]any {
	if utf8.Valid(b) {
		m[name] = string(b)
	} else {
		m[name+"_base64"] = base64.StdEncoding.EncodeToString(b)
	}
	return m
}

func newDel(o *conn) *cobra.Command {
	var enc encoding
	var prefix, yes bool
	c := &cobra.Command{
		Use:   "del KEY",
		Short: "Remove a key; removing an absent one succeeds",
		Long: `Remove a key; removing an absent one succeeds. With --prefix all keys that begin with KEY are removed, shard by shard: an
error may leave a part of them. An empty KEY is a prefix of every key, for which the user is asked, or --yes says yes.`,
		Example: "  shardctl del greeting\n  shardctl del user/ --prefix",
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			key, err := enc.read(args[0])
			if err != nil {
				return err
			}
			if prefix && len(key) == 0 && !yes {
				if err := confirm(c, "This removes every key of the cluster.", "remove everything", "--yes"); err != nil {
					return err
				}
			}
			return o.withDB(c, func(ctx context.Context, db *client.DB) error {
				text := "%s: gone\n"
				if prefix {
					text = "no key begins with %s\n"
					if asJSON || mayHaveKeys(ctx, db.Prefix(key), o.timeout/4) {
						text = "all keys that begin with %s: gone\n"
					}
					err = db.Prefix(key).DeleteAll(ctx)
				} else {
					err = db.All().Delete(ctx, key)
				}
				if err != nil {
					return err
				}
				if asJSON {
					return cli.JSON(c.OutOrStdout(), withKey(map[string]any{"deleted": true}, key))
				}
				_, err := fmt.Fprintf(c.OutOrStdout(), text, cli.Quote(key))
				return err
			})
		},
	}
	enc.add(c)
	c.Flags().BoolVar(&prefix, "prefix", false, "all keys that begin with KEY")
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

// maxValue is the limit of one value; the cluster checks it again.
const maxValue = 1 << 20

func newPut(o *conn) *cobra.Command {
	var ttl ttlFlag
	var enc encoding
	c := &cobra.Command{
		Use:   "put KEY VALUE",
		Short: "Store a value; VALUE - reads standard input",
		Example: `  shardctl put greeting hello
  shardctl put session/ada 7 --ttl 30m
  shardctl put picture - < picture.png
  shardctl put --hex 00ff 68656c6c6f`,
		Args: cobra.ExactArgs(2),
		RunE: func(c *cobra.Command, args []string) error {
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			key, value, err := keyValue(c, args[0], args[1], enc)
			if err != nil {
				return err
			}
			return o.withDB(c, func(ctx context.Context, db *client.DB) error {
				version, err := db.All().PutWith(ctx, key, value, ttl.options()...)
				if err != nil {
					return err
				}
				return written(c, asJSON, key, version)
			})
		},
	}
	enc.add(c)
	c.Flags().Var(&ttl, "ttl", "the key expires after this time, such as 90s or 30d; default: never")
	return c
}

func newCAS(o *conn) *cobra.Command {
	var ttl ttlFlag
	var enc encoding
	c := &cobra.Command{
		Use:   "cas KEY VERSION VALUE",
		Short: "Store a value if the key has this version (0: if it is absent)",
		Long: `Store a value only if the key has this version, as shown by "shardctl get -o json"; version 0 means that the
key must be absent. Exits with 6 and writes nothing if it has another one. "shardctl txn" does that for several keys.`,
		Args: cobra.ExactArgs(3),
		RunE: func(c *cobra.Command, args []string) error {
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			expect, err := strconv.ParseUint(args[1], 10, 64)
			if err != nil {
				return cli.Usagef("%q is not a version: want a whole number, 0 for absent", args[1])
			}
			key, value, err := keyValue(c, args[0], args[2], enc)
			if err != nil {
				return err
			}
			return o.withDB(c, func(ctx context.Context, db *client.DB) error {
				version, err := db.All().CompareAndSwapWith(ctx, key, expect, value, ttl.options()...)
				if err != nil {
					return err
				}
				return written(c, asJSON, key, version)
			})
		},
	}
	enc.add(c)
	c.Flags().Var(&ttl, "ttl", "the key expires after this time; default: it keeps its expiry")
	return c
}

func keyValue(c *cobra.Command, key, value string, enc encoding) ([]byte, []byte, error) {
	k, err := enc.read(key)
	if err != nil {
		return nil, nil, err
	}
	if value != "-" {
		v, err := enc.read(value)
		return k, v, err
	}
	v, err := cli.Value(value, enc.hex, c.InOrStdin(), maxValue)
	return k, v, err
}

func written(c *cobra.Command, asJSON bool, key []byte, version uint64) error {
	if asJSON {
		return cli.JSON(c.OutOrStdout(), withKey(withVersion(version), key))
	}
	_, err := fmt.Fprintf(c.OutOrStdout(), "%s: version %d\n", cli.Quote(key), version)
	return err
}

type scanFlags struct {
	prefix   string
	limit    int
	reverse  bool
	keysOnly bool
	enc      encoding
	parallel int
	from     readFlags
}

func newScan(o *conn) *cobra.Command {
	var f scanFlags
	c := &cobra.Command{
		Use:   "scan [START [END]]",
		Short: "List keys and values from START up to, not including, END",
		Long: `List keys and values in key order, one a line with a tab between, from START (default: the first key) up to,
not including, END (default: the last key included). What is not printable is quoted. -o json writes one JSON object a
line.

Rows are read page by page: each page is consistent, all together are not one snapshot. The leaders of the shards are
read, unless --follower or --stale let any replica serve.`,
		Example: "  shardctl scan --prefix user --limit 10\n  shardctl scan a m --reverse --keys-only\n" +
			"  shardctl scan --parallel 8 --stale 5s --labels zone=a > all.txt",
		Args: cobra.MaximumNArgs(2),
		RunE: func(c *cobra.Command, args []string) error {
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			if f.prefix != "" && len(args) > 0 {
				return cli.Usagef("give --prefix or START and END, not both")
			}
			if f.limit < 0 {
				return cli.Usagef("--limit %d: want 0 (no limit) or more", f.limit)
			}
			if f.parallel < 0 || f.parallel > 256 {
				return cli.Usagef("--parallel %d: want 0 to 256", f.parallel)
			}
			opts, err := f.from.options(c, o)
			if err != nil {
				return err
			}
			return o.withDB(c, func(ctx context.Context, db *client.DB) error {
				r, err := f.bounds(db, args)
				if err != nil {
					return err
				}
				return f.run(ctx, c, r, asJSON, opts)
			})
		},
	}
	fl := c.Flags()
	fl.StringVar(&f.prefix, "prefix", "", "only keys that start with this")
	fl.IntVar(&f.limit, "limit", 0, "stop after this many rows; 0: no limit")
	fl.BoolVar(&f.reverse, "reverse", false, "from the highest key down")
	fl.BoolVar(&f.keysOnly, "keys-only", false, "leave the values out")
	fl.IntVar(&f.parallel, "parallel", 0, "read this many shards at the same time; 0: one after the other")
	f.from.add(c)
	f.enc.add(c)
	return c
}

func (f *scanFlags) bounds(db *client.DB, args []string) (*client.Range, error) {
	if f.prefix != "" {
		p, err := f.enc.read(f.prefix)
		if err != nil {
			return nil, err
		}
		return db.Prefix(p), nil
	}
	var b [2][]byte
	for i, a := range args {
		k, err := f.enc.read(a)
		if err != nil {
			return nil, err
		}
		if len(k) > 0 { // an empty argument is an open end
			b[i] = k
		}
	}
	if b[0] == nil && b[1] == nil {
		return db.All(), nil
	}
	return db.Range(b[0], b[1])
}

func (f *scanFlags) run(
	ctx context.Context, c *cobra.Command, r *client.Range, asJSON bool, from []client.ReadOption,
) error {
	opts := []client.ScanOption{client.Limit(f.limit), client.Prefetch(), client.Parallel(f.parallel)}
	for _, o := range from {
		opts = append(opts, o)
	}
	if f.reverse {
		opts = append(opts, client.Reverse())
	}
	if f.keysOnly {
		opts = append(opts, client.KeysOnly())
	}
	out := bufio.NewWriterSize(c.OutOrStdout(), 64<<10)
	enc := cli.NewJSONEncoder(out)
	for row, err := range r.Scan(ctx, opts...) {
		if err != nil {
			_ = out.Flush() // the rows before the error are of use; the error matters more than one of writing
			return err
		}
		switch {
		case asJSON:
			m := withKey(withVersion(row.Version), row.Key)
			if !f.keysOnly {
				withValue(m, row.Value)
			}
			err = enc.Encode(m)
		case f.keysOnly:
			_, err = fmt.Fprintln(out, f.show(row.Key))
		default:
			_, err = fmt.Fprintf(out, "%s\t%s\n", f.show(row.Key), f.show(row.Value))
		}
		if err != nil {
			return err
		}
	}
	return out.Flush()
}

func (f *scanFlags) show(b []byte) string {
	if f.enc.hex {
		return hex.EncodeToString(b)
	}
	return cli.Quote(b)
}

// readFlags choose the replica that get and scan read.
type readFlags struct {
	follower bool
	stale    time.Duration
	labels   map[string]string
}

func (f *readFlags) add(c *cobra.Command) {
	fl := c.Flags()
	fl.BoolVar(&f.follower, "follower", false, "read at the nearest replica, preferably a follower; as fresh as at the leader")
	fl.DurationVar(&f.stale, "stale", 0, "read at the nearest replica and accept a state of up to this age, such as 2s")
	fl.StringToStringVar(&f.labels, "labels", nil,
		"where you are, as nodes label themselves (zone=a,rack=3); the replica that shares the most is the nearest")
}

// options returns the read options that the flags ask for. It also stores the caller's labels in o, which opens the client.
func (f *readFlags) options(c *cobra.Command, o *conn) ([]client.ReadOption, error) {
	var out []client.ReadOption
	if f.follower {
		out = append(out, client.AtFollower())
	}
	if c.Flags().Changed("stale") {
		if f.stale < time.Millisecond {
			return nil, cli.Usagef("--stale %s: want 1ms or more", f.stale)
		}
		out = append(out, client.Stale(f.stale))
	}
	if len(f.labels) > 0 && len(out) == 0 {
		return nil, cli.Usagef("--labels says which replica is near, and without --follower or --stale the leader is read")
	}
	o.labels = f.labels
	return out, nil
}
