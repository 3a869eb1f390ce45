package kv

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

type watchFlags struct {
	scan              scanFlags // prefix, limit and encoding
	now, marks, reset bool
	version           uint64
	cursor            string
}

func newWatch(o *env.Conn) *cobra.Command {
	var f watchFlags
	c := &cobra.Command{
		Use:   "watch [KEY [--prefix] | START END]",
		Short: "Print the rows in a range, and then each change to them",
		Long: `Print the current rows of a key, a prefix, a range or all keys, and then print each change. Changes to one key appear
exactly once and in order. Each line has the kind, version, key and value, separated by tabs. The kinds are row, put,
delete, expire and delete-range. A delete-range line has the end of the range instead of a value. With -o json, each
line is a JSON object.

The watch survives node failures. It runs until Ctrl-C, --limit, or --timeout if you pass it. With --marks, the command
also prints cursors. Pass the last cursor to --cursor within about a minute to resume the watch. If the nodes no longer
have the next changes, the exit code is 6. With --reset-if-lost, the command instead prints a "reset" line with the
affected range, followed by the current rows of that range.`,
		Example: "  shardctl watch config/ --prefix\n  shardctl watch leader --now --limit 1\n  shardctl watch a m --marks -o json",
		Args:    cobra.MaximumNArgs(2),
		RunE: func(c *cobra.Command, args []string) error {
			opts, err := f.options(c, args)
			if err != nil {
				return err
			}
			return o.WithDBNoDeadline(c, func(ctx context.Context, db *client.DB) error {
				r, err := f.scan.bounds(db, args)
				if err != nil {
					return err
				}
				if key, _ := r.Bounds(); len(args) == 1 {
					r = db.Key(key)
				}
				return f.run(ctx, c, r, o.JSON(), opts)
			})
		},
	}
	fl := c.Flags()
	input.AddPrefix(c, &f.scan.prefix, 0)
	fl.IntVar(&f.scan.limit, "limit", 0, "stop after this many lines; 0: no limit")
	fl.BoolVar(&f.now, "now", false, "skip the current rows, and print only new changes")
	fl.Uint64Var(&f.version, "from-version", 0, "skip the current rows, and print the changes after this version")
	fl.StringVar(&f.cursor, "cursor", "", "resume an earlier watch of the same keys from a cursor that --marks printed")
	fl.BoolVar(&f.marks, "marks", false, "also print mark lines, each with a version up to which the output is complete and a cursor")
	fl.BoolVar(&f.reset, "reset-if-lost", false, "if changes are no longer available, print the current rows again and continue")
	c.MarkFlagsMutuallyExclusive("now", "from-version", "cursor")
	f.scan.enc.Add(c)
	return c
}

func (f *watchFlags) options(c *cobra.Command, args []string) (opts []client.WatchOption, _ error) {
	switch {
	case f.scan.prefix != "" && len(args) > 0:
		return nil, cli.Usagef("give --prefix or keys, not both")
	case len(args) == 1 && args[0] == "":
		return nil, cli.Usagef("the key is empty; leave it out to watch all keys")
	case f.scan.limit < 0:
		return nil, cli.Usagef("--limit %d: want 0 (no limit) or more", f.scan.limit)
	case f.now:
		opts = append(opts, client.FromNow())
	case c.Flags().Changed("from-version"):
		opts = append(opts, client.FromVersion(f.version))
	case c.Flags().Changed("cursor"):
		cursor, err := client.ParseCursor(f.cursor)
		if err != nil {
			return nil, cli.Usagef("--%w; give the last word of a line that --marks has printed", err)
		}
		opts = append(opts, client.FromCursor(cursor))
	}
	if f.reset {
		opts = append(opts, client.ResetIfLost())
	}
	return opts, nil
}

func (f *watchFlags) run(ctx context.Context, c *cobra.Command, r *client.Range, asJSON bool, opts []client.WatchOption) error {
	lines, following, lastCursor := 0, false, ""
	for ev, err := range r.Watch(ctx, opts...) {
		switch {
		case errors.Is(err, client.ErrWatchLost):
			return &cli.Error{Code: cli.ExitConflict, Err: err, Next: "Pass --reset-if-lost to print the current rows again and continue."}
		case errors.Is(err, context.DeadlineExceeded) && following:
			return cli.Fail(cli.ExitTimeout, "Without --timeout, the watch runs until Ctrl-C.", "the watch has reached its --timeout")
		case err != nil:
			return err
		case ev.Kind == client.EventStalled:
			following = false
			fmt.Fprintf(c.ErrOrStderr(), "the watch is stalled and keeps retrying: %v\n", ev.Err)
			continue
		case ev.Kind == client.EventMark:
			if !following && env.IsTerminal(c.ErrOrStderr()) {
				fmt.Fprintln(c.ErrOrStderr(), "waiting for changes; press Ctrl-C to stop")
			}
			if following = true; !f.marks || ev.Cursor.String() == lastCursor {
				continue
			}
			lastCursor = ev.Cursor.String()
		}
		if err := f.print(c.OutOrStdout(), ev, asJSON); err != nil {
			return err
		}
		if lines++; lines == f.scan.limit {
			break
		}
	}
	return nil
}

func (f *watchFlags) print(w io.Writer, ev client.Event, asJSON bool) error {
	kind := ev.Kind.String()
	if ev.Expired {
		kind = "expire"
	}
	object, words := render.WithVersion(ev.Version), []string{kind, fmt.Sprint(ev.Version)}
	add := func(name string, b []byte) {
		object, words = render.WithBytes(object, name, b), append(words, show(f.scan.enc, b))
	}
	switch object["kind"] = kind; ev.Kind {
	case client.EventMark:
		object["cursor"], words = ev.Cursor.String(), append(words, ev.Cursor.String())
	case client.EventDeleteRange, client.EventReset:
		add("start", ev.Key)
		add("end", ev.End)
	case client.EventDelete:
		add("key", ev.Key)
	default:
		add("key", ev.Key)
		add("value", ev.Value)
	}
	if !asJSON {
		_, err := fmt.Fprintln(w, strings.Join(words, "\t"))
		return err
	}
	if !ev.Expires.IsZero() {
		object["expires"] = ev.Expires.UTC()
	}
	return cli.NewJSONEncoder(w).Encode(object)
}
