package kv

import (
	"bufio"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

type scanFlags struct {
	prefix   string
	limit    int
	reverse  bool
	keysOnly bool
	count    bool
	enc      input.Encoding
	parallel int
	from     readFlags
}

func newScan(o *env.Conn) *cobra.Command {
	var f scanFlags
	c := &cobra.Command{
		Use:   "scan [START [END]] | scan KEY --prefix",
		Short: "List the keys and values in a range",
		Long: `List keys and values in key order, from START up to but not including END. By default the range covers all keys. With
--prefix, the command lists all keys that begin with KEY. Each line has a key, a tab and a value, and unprintable text
is quoted. With -o json, each line is a JSON object.

All rows are of one state, which includes every write that was acknowledged before the command. With --latest or
--stale they need not be, and may show a part of a transaction. The command reads from the shard leaders, unless you
pass --follower or --stale.`,
		Example: "  shardctl scan user/ --prefix --limit 10\n  shardctl scan a m --reverse --keys-only\n" +
			"  shardctl scan jobs/ --prefix --count\n  shardctl scan --parallel 8 --stale 5s --labels zone=a > all.txt",
		Args: cobra.MaximumNArgs(2),
		RunE: func(c *cobra.Command, args []string) error {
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
			connect := o.WithDB
			if f.count { // it has nothing to show for a part of the range
				connect = o.WithDBNoDeadline
			}
			return connect(c, func(ctx context.Context, db *client.DB) error {
				r, err := f.bounds(db, args)
				if err != nil {
					return err
				}
				if f.count {
					return printCount(ctx, c, r, o.JSON(), opts)
				}
				return f.run(ctx, c, r, o.JSON(), opts)
			})
		},
	}
	fl := c.Flags()
	input.AddPrefix(c, &f.prefix, 0)
	fl.IntVar(&f.limit, "limit", 0, "stop after this many rows; 0: no limit")
	fl.BoolVar(&f.reverse, "reverse", false, "list the keys in descending order")
	fl.BoolVar(&f.keysOnly, "keys-only", false, "print the keys without their values")
	fl.IntVar(&f.parallel, "parallel", 0, "number of shards to read in parallel; 0 reads one shard at a time")
	fl.BoolVar(&f.count, "count", false, "print only the number of rows, and the bytes of their keys and values")
	for _, other := range []string{"limit", "reverse", "keys-only", "parallel"} {
		c.MarkFlagsMutuallyExclusive("count", other)
	}
	f.from.add(c)
	f.enc.Add(c)
	return c
}

func (f *scanFlags) bounds(db *client.DB, args []string) (*client.Range, error) {
	if f.prefix != "" {
		p, err := f.enc.Read(f.prefix)
		if err != nil {
			return nil, err
		}
		return db.Prefix(p), nil
	}
	var b [2][]byte
	for i, a := range args {
		k, err := f.enc.Read(a)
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
			_ = out.Flush() // print the rows before the error; the scan error matters more than a write error
			return explainLoss(err)
		}
		switch {
		case asJSON:
			m := render.WithKey(render.WithVersion(row.Version), row.Key)
			if !f.keysOnly {
				render.WithValue(m, row.Value)
			}
			err = enc.Encode(m)
		case f.keysOnly:
			_, err = fmt.Fprintln(out, show(f.enc, row.Key))
		default:
			_, err = fmt.Fprintf(out, "%s\t%s\n", show(f.enc, row.Key), show(f.enc, row.Value))
		}
		if err != nil {
			return err
		}
	}
	return out.Flush()
}

func printCount(ctx context.Context, c *cobra.Command, r *client.Range, asJSON bool, from []client.ReadOption) error {
	count, err := r.Count(ctx, from...)
	if err != nil {
		return explainLoss(err)
	}
	return render.Print(c, asJSON, map[string]int64{"rows": count.Rows, "bytes": count.Bytes}, nil,
		cli.Fields("rows", fmt.Sprint(count.Rows), "bytes", fmt.Sprint(count.Bytes)))
}

func explainLoss(err error) error {
	if errors.Is(err, client.ErrSnapshotLost) {
		return cli.Fail(cli.ExitFailed, "Run the command again, or add --latest if the rows need not be of one state.", "%v", err)
	}
	return err
}

func show(enc input.Encoding, b []byte) string {
	if enc.Hex {
		return hex.EncodeToString(b)
	}
	return cli.Quote(b)
}

// readFlags choose the replica that get and scan read.
type readFlags struct {
	follower bool
	latest   bool
	stale    time.Duration
	labels   map[string]string
}

func (f *readFlags) add(c *cobra.Command) {
	fl := c.Flags()
	fl.BoolVar(&f.follower, "follower", false, "read from the nearest replica, preferably a follower; the result is as fresh as "+
		"from the leader")
	fl.BoolVar(&f.latest, "latest", false, "list each row as it is when the scan reaches it, instead of one state; for scans that take hours")
	fl.DurationVar(&f.stale, "stale", 0, "read from the nearest replica, and accept data up to this old, such as 2s")
	fl.StringToStringVar(&f.labels, "labels", nil,
		"your location as node labels, such as zone=a,rack=3; the replica that matches the most labels is the nearest")
}

// options returns the read options that the flags ask for. It also stores the caller's labels in o, which opens the client.
func (f *readFlags) options(c *cobra.Command, o *env.Conn) ([]client.ReadOption, error) {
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
		return nil, cli.Usagef("--labels selects the nearest replica, so it needs --follower or --stale")
	}
	if f.latest {
		out = append(out, client.Latest())
	}
	o.Labels = f.labels
	return out, nil
}
