package transfer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/etcd"
)

type etcdExport struct {
	etcdFlags
	noSnapshot    bool
	skipKeyspaces bool
	asJSON        bool
	after         []byte // the key in --from
}

func newExportEtcd(o *env.Conn) *cobra.Command {
	var f etcdExport
	c := &cobra.Command{
		Use:   "etcd URL[,URL...] [KEY --prefix]",
		Short: "Copy rows into a running etcd",
		Long: `Copy rows into a running etcd 3. Give the URL of one or more members, as http://HOST:PORT or https://HOST:PORT. A row
with a TTL gets a lease, which it shares with the other rows that expire in the same second.

The export deletes nothing, so it needs --overwrite if etcd already has keys with the target prefix. It copies no
keyspaces, so it needs --skip-keyspaces if its range contains one.

All rows are of one state, and the cluster keeps serving. If the export is interrupted, you can
start it again with --overwrite. It also prints a --from flag that resumes it, but the remaining rows then come from a
later state, so that also needs --no-snapshot.`,
		Example: "  shardctl export etcd http://etcd1:2379 --dry-run\n  shardctl export etcd http://etcd1:2379 app/ --prefix --to-prefix /app/",
		Args:    etcdArgs,
		RunE: func(c *cobra.Command, args []string) (err error) {
			f.asJSON = o.JSON()
			if err := f.settle(c); err != nil {
				return err
			}
			if f.after, err = f.position(f.from); err != nil {
				return err
			}
			if f.from != "" && !f.noSnapshot {
				return cli.Usagef("--from copies the remaining rows from a later state: pass --no-snapshot to accept that")
			}
			cluster, err := f.client(c, o, args[0])
			if err != nil {
				return err
			}
			defer cluster.Close()
			return o.WithDBNoDeadline(c, func(ctx context.Context, db *client.DB) error {
				err := f.check(ctx, db, cluster)
				if err != nil {
					return err
				}
				w := cluster.NewWriter()
				failure := f.run(ctx, c, db, w)
				err = o.Explain(ctx, failure)
				if !f.noSnapshot && errors.Is(failure, client.ErrSnapshotLost) {
					err = advise(err, "If the nodes cannot keep one state, stop the writers and add --no-snapshot.")
				}
				if err != nil && w.Stored != nil {
					return advise(err, "Some rows were stored. To copy the rest from a later state, repeat the command with --no-snapshot --from %x.", f.unmapped(w.Stored))
				}
				return err
			})
		},
	}
	f.add(c)
	c.Flags().BoolVar(&f.noSnapshot, "no-snapshot", false, noSnapshotUsage)
	c.Flags().BoolVar(&f.skipKeyspaces, "skip-keyspaces", false, skipKeyspacesUsage)
	return c
}

// check fails if etcd would not end up as a copy of the range, unless a flag accepts that. It always asks etcd, so that
// --dry-run finds a wrong address or password.
func (f *etcdExport) check(ctx context.Context, db *client.DB, cluster *etcd.Client) error {
	existing, err := cluster.Count(ctx, []byte(f.to))
	if err != nil {
		return err
	}
	if existing > 0 && !f.overwrite && f.from == "" { // keys that were deleted in Shardd would come back
		return cli.Fail(cli.ExitConflict, "Delete them in etcd, or choose other keys with --to-prefix. "+overwriteAdvice,
			"etcd already has %s where the export would write; nothing was written", base.Count(existing, "key"))
	}
	if f.skipKeyspaces {
		return nil
	}
	return requireNoKeyspaces(ctx, db, []byte(f.prefix))
}

// rows yields the rows to export, and notes whether they are of one state.
func (f *etcdExport) rows(ctx context.Context, db *client.DB, done *rowProgress) iter.Seq2[client.Row, error] {
	return rowSource{prefix: []byte(f.prefix), after: f.after, latest: f.noSnapshot, parallel: 1}.rows(ctx, db, done)
}

func (f *etcdExport) run(ctx context.Context, c *cobra.Command, db *client.DB, w *etcd.Writer) error {
	done := newRowProgress(c, render.Either(f.dryRun, "checked", "exported"))
	for row, err := range f.rows(ctx, db, done) {
		if err != nil {
			return err
		}
		if !row.Expires.IsZero() && row.Expires.Before(time.Now()) { // a lease would bring it back for some seconds
			done.expired++
			continue
		}
		key := f.mapped(row.Key)
		if len(key) == 0 { // only the first row can be the prefix
			if !f.skipBad {
				return cli.Fail(cli.ExitUsage, "Nothing was written. Pass --skip-bad to skip this row.", "key %q: %w", row.Key, errOnlyPrefix)
			}
			done.addBad(row.Key, errOnlyPrefix, !f.asJSON)
			continue
		}
		if !f.dryRun {
			if err := w.Put(ctx, key, bytes.Clone(row.Value), row.Expires); err != nil {
				return err
			}
		}
		if !row.Expires.IsZero() {
			done.expiring++
		}
		done.add(1, len(key)+len(row.Value))
	}
	if err := w.Flush(ctx); err != nil {
		return err
	}
	if done.rows+done.bad+done.expired == 0 {
		fmt.Fprintln(c.ErrOrStderr(), "warning:", f.whyNoRows())
	}
	return done.end(f.asJSON)
}

func (f *etcdExport) whyNoRows() string {
	const keyspaces = "A keyspace moves to etcd with `etcdctl snapshot save` instead."
	switch {
	case f.after != nil:
		return "no row follows the position in --from"
	case f.prefix != "":
		return fmt.Sprintf("no row begins with %s\nWithout --prefix, all ordinary rows are copied. %s", cli.Quote([]byte(f.prefix)), keyspaces)
	}
	return "the cluster has no ordinary rows\n" + keyspaces
}
