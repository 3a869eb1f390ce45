package transfer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/keyspace"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/etcd"
	"github.com/shardd/shardd/internal/wire"
)

// etcdImport reads its source twice: first to find the rows that do not fit, then to write.
type etcdImport struct {
	etcdFlags
	leases   string
	parallel int

	priority priority

	skipUsers, skipHashCheck, skipV2 bool

	keyspace string
	limits   func() *sharddv1.CreateKeyspaceRequest

	follow, finish bool
	idle           time.Duration

	asJSON  bool
	source  etcd.Source
	cluster *etcd.Client // of the source; nil for a file
	stored  []byte       // in etcd, the key of the row up to which all are stored

	lowest, highest []byte // of the keys of ordinary rows to write
}

func newImportEtcd(o *env.Conn) *cobra.Command {
	var f etcdImport
	c := &cobra.Command{
		Use:   "etcd FILE|URL[,URL...] [KEY --prefix]",
		Short: "Import keys from an etcd snapshot file, a running etcd or kine",
		Long: `Import the keys of etcd 3 as they were at one revision. History is not copied.

  FILE   a file from "etcdctl snapshot save", whose hash is verified
  URL    http://HOST:PORT or https://HOST:PORT of one or more members, or of kine; the import never writes to them

All keys are checked first. If a key or a value is too large, the import lists that key and writes nothing.

The file member/snap/db of a stopped member has no hash, and lacks the last writes unless the member was stopped cleanly.
It needs --skip-hash-check. The keys of etcd's v2 API cannot be copied, so an etcd that shows any needs --skip-v2.

With --keyspace, the import creates a new keyspace for programs that use etcd's API. The keys keep their revisions,
versions and leases. The keyspace serves nothing until the import has finished, and then continues at a much higher
revision. After an interruption, repeat the command. This import requires admin rights. Before it writes, it warns of
keys that clients could not put again within --max-request-bytes.

The keyspace also gets etcd's users and roles with their passwords, unless you pass --skip-users, or choose or rename
keys. If authentication is enabled in etcd, these users can then use the keyspace without a grant, and any import that
cannot take them along needs --skip-users.

With --follow, programs keep using etcd during the import. The command copies the keys without checking them first, and
then keeps the keyspace up to date. It outlasts outages of etcd and of the nodes, and copies all keys again if it falls
too far behind. After an interruption, repeat it, and it resumes. Once it has caught up, stop the programs, and run the
same command with --finish beside it. That waits until etcd has been idle for longer than its writers usually pause, and
activates the keyspace. Both commands then end. They fail if etcd was written after the final revision.

Without --keyspace, the keys become ordinary rows. If the cluster already has rows among them, the import needs
--overwrite. A key with a lease gets a TTL, and expires unless a client renews it in Shardd. An interrupted import prints
the --from flag that resumes it.`,
		Example: "  shardctl import etcd http://etcd1:2379 --keyspace prod --follow\n  shardctl import etcd http://etcd1:2379 --keyspace prod --finish\n" +
			"  shardctl import etcd snapshot.db --keyspace prod\n  shardctl import etcd snapshot.db --dry-run\n  shardctl import etcd snapshot.db /app/ --prefix --to-prefix app/\n" +
			"  shardctl import etcd https://etcd1:2379 --etcd-cacert ca.crt --etcd-user root --etcd-password-file password",
		Args: etcdArgs,
		RunE: func(c *cobra.Command, args []string) (err error) {
			f.asJSON = o.JSON()
			switch err := cmp.Or(f.settle(c), f.checkKeyspaceFlags(c), f.checkFollowFlags(c)); {
			case err != nil:
				return err
			case f.leases != "ttl" && f.leases != "permanent" && f.leases != "skip":
				return cli.Usagef("--leases %s: want ttl, permanent or skip", f.leases)
			case f.parallel < 1 || f.parallel > 1024:
				return cli.Usagef("--parallel %d: want 1 to 1024", f.parallel)
			case !f.dryRun && f.keyspace == "":
				return o.WithDBNoDeadline(c, func(ctx context.Context, db *client.DB) error { return f.run(ctx, o, c, db, args[0]) })
			}
			ctx, cancel := o.LongContext(c)
			defer cancel()
			if f.keyspace != "" {
				return o.Explain(ctx, f.intoKeyspace(ctx, o, c, args[0]))
			}
			return o.Explain(ctx, f.run(ctx, o, c, nil, args[0]))
		},
	}
	f.add(c)
	c.Flags().StringVar(&f.leases, "leases", "ttl", "what happens to keys with a lease: they expire (ttl), never expire (permanent) or "+
		"are skipped (skip)")
	c.Flags().IntVar(&f.parallel, "parallel", 64, "write this many batches at the same time")
	f.priority.addFlag(c)
	c.Flags().StringVar(&f.keyspace, "keyspace", "", "create a keyspace with this name, and import into it")
	c.Flags().BoolVar(&f.skipUsers, "skip-users", false, "leave out etcd's users and roles, so that their passwords no longer protect the keys")
	c.Flags().BoolVar(&f.skipHashCheck, "skip-hash-check", false, "accept a file without a hash, which may lack the last writes")
	c.Flags().BoolVar(&f.skipV2, "skip-v2", false, "leave out the keys of etcd's v2 API")
	c.Flags().BoolVar(&f.follow, "follow", false, "with --keyspace: copy a running etcd, and keep the keyspace up to date until --finish")
	c.Flags().BoolVar(&f.finish, "finish", false, "end an import with --follow, once the programs that write to etcd have stopped")
	c.Flags().DurationVar(&f.idle, "idle", 0, "with --finish: how long etcd must be free of writes (default: longer than the pauses "+
		"that --follow has seen)")
	f.limits = keyspace.AddLimitFlags(c)
	return c
}

// run checks, and writes unless db is nil.
func (f *etcdImport) run(ctx context.Context, o *env.Conn, c *cobra.Command, db *client.DB, name string) error {
	closeSource, err := f.open(ctx, o, c, name)
	if err != nil {
		return err
	}
	defer closeSource()
	err = f.requireNothingLost(ctx, name)
	if err != nil {
		return err
	}
	done, err := f.pass(ctx, c, nil)
	if err == nil && done.bad > 0 && !f.skipBad {
		if err := done.end(f.asJSON); err != nil {
			return err
		}
		return cli.Fail(cli.ExitUsage, "Change these rows in etcd, or skip them with --skip-bad.",
			"%s cannot be stored in Shardd; nothing was written", base.Count(done.bad, "row"))
	}
	if err == nil && done.rows+done.bad+done.leased+done.expired+done.ofKeyspaces == 0 {
		if err := f.explainNoKeys(c, name); err != nil {
			return err
		}
	}
	if err == nil && db != nil {
		err = f.requireNoRows(ctx, db)
	}
	if err == nil && db != nil {
		done, err = f.pass(ctx, c, db)
	}
	if err == nil {
		return done.end(f.asJSON)
	}
	switch err = o.Explain(ctx, err); {
	case errors.Is(err, etcd.ErrCompacted) && f.stored == nil:
		return advise(err, "Nothing was written. Try again, or import a file from `etcdctl snapshot save FILE`.")
	case errors.Is(err, etcd.ErrCompacted):
		return advise(err, "Pass --from latest:%x to copy the remaining keys at the current revision. If all keys must come from one "+
			"revision, delete the imported rows and import a file from `etcdctl snapshot save FILE`.", f.stored)
	case f.stored != nil && cli.ExitCode(err) != cli.ExitUsage && cli.ExitCode(err) != cli.ExitConflict:
		return advise(err, "Some rows were stored. To resume, repeat the command with --from %s:%x.", f.label(), f.stored)
	}
	return err
}

// requireNothingLost fails if the import would lose writes, keys or passwords of its source, unless a flag accepts that.
func (f *etcdImport) requireNothingLost(ctx context.Context, name string) error {
	file, isFile := f.source.(*etcd.Snapshot)
	if isFile && !file.Hashed && !f.skipHashCheck {
		return cli.Fail(cli.ExitUsage, "Start that etcd, and import its URL or a file from `etcdctl snapshot save FILE`. If the member was "+
			"up to date and was stopped cleanly, pass --skip-hash-check.", "%s has no hash, so it is a member's own file, which may lack "+
			"the last writes or have damage that cannot be detected; nothing was written", name)
	}
	if !isFile && !f.skipV2 && f.cluster.HasV2Keys(ctx) {
		return cli.Fail(cli.ExitUsage, "`ETCDCTL_API=2 etcdctl ls --recursive` lists them. Convert them with `etcdctl migrate` of etcd 3.4, "+
			"or pass --skip-v2 to leave them out.", "%s has keys in its v2 store, which the import cannot copy; nothing was written", name)
	}
	return f.requireNoPasswordsLost(ctx)
}

// requireNoRows fails if the cluster has a row among the keys that the first pass has found. The import deletes nothing, so the
// rows of a trial would bring back keys that etcd has deleted since.
func (f *etcdImport) requireNoRows(ctx context.Context, db *client.DB) error {
	if f.overwrite || f.from != "" || f.lowest == nil {
		return nil
	}
	target, err := db.Range(f.lowest, append(f.highest, 0))
	if err != nil {
		return err
	}
	key, err := firstKey(ctx, target)
	switch {
	case errors.Is(err, client.ErrDenied):
		return cli.Fail(cli.ExitDenied, "Pass --overwrite to import without that check.", "check that the import overwrites no rows: %w", err)
	case key != nil:
		return cli.Fail(cli.ExitConflict, "Delete those rows, or choose other keys with --to-prefix. "+overwriteAdvice,
			"the cluster already has rows among the keys to import, such as %s; nothing was written", cli.Quote(key))
	}
	return err
}

const v2Advice = "The import cannot read keys that were written with etcd's v2 API, and a snapshot file does not contain them. " +
	"Convert them first, with `etcdctl migrate` of etcd 3.4."

// explainNoKeys says why the source has given no keys. A prefix that matches nothing is an error. An empty source gets only a warning,
// because a script may move many clusters of which some are unused.
func (f *etcdImport) explainNoKeys(c *cobra.Command, name string) error {
	const unused = "nothing was ever written to it with etcd's v3 API"
	switch revision, prefix := f.source.Revision(), cli.Quote([]byte(f.prefix)); { // etcd's first write has revision 2
	case f.from != "":
		fmt.Fprintf(c.ErrOrStderr(), "warning: no key in %s follows the position in --from\n", name)
	case f.prefix != "" && revision <= 1:
		return cli.Fail(cli.ExitNotFound, v2Advice, "no key in %s begins with %s: %s", name, prefix, unused)
	case f.prefix != "":
		return cli.Fail(cli.ExitNotFound, "Keys in etcd often begin with a slash. Without --prefix, all keys are copied.",
			"no key in %s begins with %s", name, prefix)
	case revision <= 1:
		fmt.Fprintf(c.ErrOrStderr(), "warning: %s has no keys: %s\n%s\n", name, unused, v2Advice)
	default:
		fmt.Fprintf(c.ErrOrStderr(), "warning: %s has no keys at revision %d: any that it had were deleted, or their leases have expired\n%s\n",
			name, revision, v2Advice)
	}
	return nil
}

// progress returns the progress of a pass over the source.
func (f *etcdImport) progress(c *cobra.Command, verb string) *rowProgress {
	done := newRowProgress(c, verb)
	done.revision = f.source.Revision()
	if file, ok := f.source.(*etcd.Snapshot); ok {
		done.hashChecked = &file.Hashed
	}
	return done
}

// label names the source in a position. A file and a cluster give their rows in different orders, even at the same revision.
func (f *etcdImport) label() string {
	if _, ok := f.source.(*etcd.Snapshot); ok {
		return fmt.Sprint("file", f.source.Revision())
	}
	return fmt.Sprint(f.source.Revision())
}

// open sets source, and stored from --from, which is a label, a colon and a key.
func (f *etcdImport) open(ctx context.Context, o *env.Conn, c *cobra.Command, name string) (closeSource func(), err error) {
	at, key, _ := strings.Cut(f.from, ":")
	if f.stored, err = f.position(key); err != nil {
		return nil, err
	}
	if name == "-" {
		return nil, cli.Usagef("a snapshot cannot be read from standard input: save it to a file first")
	}
	if _, err := os.Stat(name); err != nil && looksLikeAddress(name) {
		var revision int64
		if f.from != "" && at != "latest" {
			if revision, err = strconv.ParseInt(at, 10, 64); err != nil || revision < 1 {
				return nil, f.badPosition()
			}
		}
		cluster, err := f.client(c, o, name)
		if err != nil {
			return nil, err
		}
		if f.source, err = cluster.At(ctx, []byte(f.prefix), revision); err != nil {
			cluster.Close()
			return nil, err
		}
		f.cluster = cluster
		return cluster.Close, nil
	}
	file, err := etcd.OpenSnapshot(ctx, name, []byte(f.prefix))
	if err != nil {
		return nil, err
	}
	if f.source = file; f.from != "" && at != f.label() {
		file.Close()
		return nil, cli.Usagef("--from %s is not a position in %s, which has revision %d", f.from, name, file.Revision())
	}
	return file.Close, nil
}

func looksLikeAddress(name string) bool {
	colon := strings.LastIndexByte(name, ':')
	_, err := strconv.Atoi(name[colon+1:])
	return strings.Contains(name, "://") || colon >= 0 && err == nil
}

// pass reads the source once. It writes the rows to db, or without one names those that do not fit.
func (f *etcdImport) pass(ctx context.Context, c *cobra.Command, db *client.DB) (*rowProgress, error) {
	done := f.progress(c, render.Either(db == nil, "checked", "imported"))
	// A resumed import meets its own rows, which may be of another revision.
	flags := &importFlags{parallel: f.parallel, priority: f.priority, overwrite: f.overwrite || f.from != ""}
	im := &importer{flags: flags, ctx: ctx, db: db, done: done}
	var lost lostLeases
	err := f.source.Scan(ctx, f.stored, func(from etcd.Row) error {
		row := importRow{key: f.mapped(from.Key), value: from.Value}
		lost.note(from)
		switch {
		case from.TTL == 0 || f.leases == "permanent":
		case f.leases == "skip":
			done.leased++
			return nil
		case from.TTL < 0:
			done.expired++
			return nil
		default:
			row.expiry = client.TTL(min(from.TTL, wire.MaxTTL))
		}
		if len(row.key) == 0 {
			done.addBad(from.Key, errOnlyPrefix, db == nil && !f.asJSON)
			return nil
		} else if err := row.check(); err != nil {
			done.addBad(from.Key, err, db == nil && !f.asJSON)
			return nil
		}
		if f.lowest == nil || bytes.Compare(row.key, f.lowest) < 0 {
			f.lowest = row.key
		}
		if bytes.Compare(row.key, f.highest) > 0 {
			f.highest = row.key
		}
		err := im.add(0, row)
		if err == nil && db != nil && len(im.rows) == 0 { // this row has ended a part
			f.stored = from.Key
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	if db == nil {
		lost.warn(c.ErrOrStderr())
	}
	return done, cmp.Or(im.flush(), im.differences())
}

// lostLeases counts the keys whose leases etcd has lost. etcd keeps them for ever, and so does the import.
type lostLeases struct {
	keys  int64
	first []byte
}

func (l *lostLeases) note(row etcd.Row) {
	if row.Lease != 0 && row.TTL == 0 {
		l.add(row.Key)
	}
}

func (l *lostLeases) add(key []byte) {
	if l.keys == 0 {
		l.first = key
	}
	l.keys++
}

func (l *lostLeases) warn(w io.Writer) {
	if l.keys > 0 {
		fmt.Fprintf(w, "warning: etcd has lost the lease of %s, such as %s; such keys are imported without a lease, and never expire, "+
			"as in etcd\n", base.Count(l.keys, "key"), cli.Quote(l.first))
	}
}
