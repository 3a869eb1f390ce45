package kv

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

func parseNumber(s string) (int64, error) {
	n, err := strconv.ParseInt(s, 10, 64)
	if err != nil {
		return 0, fmt.Errorf("%.48q is not a whole number of at most 64 bits", s)
	}
	return n, nil
}

func newAdd(o *env.Conn) *cobra.Command {
	var enc input.Encoding
	var ttl input.TTL
	c := &cobra.Command{
		Use:   "add KEY [NUMBER]",
		Short: "Add a number to a counter and print the sum",
		Long: `Add NUMBER, or 1 by default, to the counter under a key, and print the sum. A key that does not exist counts as 0.
Counters are stored as decimal text, so "shardctl get" and "shardctl put" work on them. Put -- before a negative NUMBER.
"shardctl txn" has more atomic operations: max, min, append and put-if-greater.`,
		Example: "  shardctl add visits\n  shardctl add stock/pen -- -3\n  shardctl add requests/ada --ttl 1m",
		Args:    cobra.RangeArgs(1, 2),
		RunE: func(c *cobra.Command, args []string) error {
			key, err := enc.Read(args[0])
			if err != nil {
				return err
			}
			n, err := parseNumber(append(args, "1")[1])
			if err != nil {
				return cli.Usagef("%v", err)
			}
			return o.WithDB(c, func(ctx context.Context, db *client.DB) error {
				sum, err := db.All().Add(ctx, key, n, ttl.Options()...)
				if err != nil {
					return err
				}
				return render.Printf(c, o.JSON(), render.WithKey(map[string]any{"value": strconv.FormatInt(sum, 10)}, key), "%d\n", sum)
			})
		},
	}
	enc.Add(c)
	c.Flags().Var(&ttl, "ttl", "if the command creates the counter, expire it after this time")
	return c
}

func newTTL(o *env.Conn) *cobra.Command {
	var enc input.Encoding
	c := &cobra.Command{
		Use:   "ttl KEY [TTL]",
		Short: "Show or change when a key expires",
		Long: `Show when a key expires. With TTL, make the key expire that long from now, which also gives the key a new version. The
exit code is 3 if the key does not exist. To remove the expiry, write the key again with "shardctl put".`,
		Example: "  shardctl ttl session/ada\n  shardctl ttl session/ada 30m",
		Args:    cobra.RangeArgs(1, 2),
		RunE: func(c *cobra.Command, args []string) error {
			key, err := enc.Read(args[0])
			if err != nil {
				return err
			}
			var ttl input.TTL
			if len(args) > 1 {
				if err := ttl.Set(args[1]); err != nil {
					return cli.Usagef("%v", err)
				}
			}
			return o.WithDB(c, func(ctx context.Context, db *client.DB) error {
				var v client.Value
				if ttl != 0 {
					v.Version, err = db.All().Touch(ctx, key, time.Duration(ttl))
				} else {
					v, err = db.All().Get(ctx, key, client.WithExpiry())
				}
				switch {
				case errors.Is(err, client.ErrNotFound):
					return cli.Fail(cli.ExitNotFound, enc.Hint(args[0]), "%s: not found", cli.Quote(key))
				case err != nil:
					return err
				case ttl != 0:
					return written(c, o.JSON(), key, v.Version)
				}
				return printExpiry(c, o.JSON(), key, v)
			})
		},
	}
	enc.Add(c)
	return c
}

func printExpiry(c *cobra.Command, asJSON bool, key []byte, v client.Value) error {
	out, text := render.WithKey(render.WithVersion(v.Version), key), "does not expire"
	if out["expires"] = nil; !v.Expires.IsZero() {
		out["expires"] = v.Expires.UTC()
		text = fmt.Sprintf("expires in %s, at %s", max(time.Until(v.Expires), 0).Round(time.Second), v.Expires.Format(time.RFC3339))
	}
	return render.Printf(c, asJSON, out, "%s: %s\n", cli.Quote(key), text)
}
