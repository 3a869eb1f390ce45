package transfer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Rows are written part by part. A part is written as batches, one or more for each shard, several at a time; all of them are
// stored before the next part begins, so that it is always known up to which line a file is done.
const (
	partRows  = 16 << 10
	partBytes = 16 << 20
	batchRows = 128
	// batchBytes is exceeded by a single row only.
	batchBytes = 512 << 10
	// importRepeats is how often a batch whose outcome is not known is written again.
	importRepeats = 5
	// importRetryTimeout is for how long an import goes on while the cluster is too busy to store any of its batches.
	importRetryTimeout = 2 * time.Minute
)

type importFlags struct {
	format     string
	key, value string
	from       int
	parallel   int
	priority   priority
	dryRun     bool
	noExpiry   bool
	overwrite  bool
	bulk       bool
}

// priority is the value of --priority.
type priority string

const (
	lowPriority    priority = "low"
	normalPriority priority = "normal"
)

func (p *priority) String() string { return string(*p) }
func (p *priority) Type() string   { return "string" }

func (p *priority) Set(s string) error {
	if *p = priority(s); *p != lowPriority && *p != normalPriority {
		return errors.New("want low or normal")
	}
	return nil
}

func (p *priority) addFlag(c *cobra.Command) {
	*p = lowPriority
	c.Flags().Var(p, "priority", "low yields to the requests of other clients; normal competes with them")
}

func newImport(o *env.Conn) *cobra.Command {
	var f importFlags
	c := &cobra.Command{
		Use:   "import FILE",
		Short: "Import rows from a file of JSON lines or CSV",
		Long: `Import rows from a file that shardctl export or another program has written. If FILE is -, the rows are read from
standard input.

  JSON lines   {"key": "a", "value": "1"}. Use "key_base64" and "value_base64" for binary data. A value that is not
               a string is stored as its JSON text. Other fields are ignored.
  CSV          Columns are separated by commas, semicolons or tabs. The import uses the columns named "key" and
               "value", or those given by --key and --value. A cell is stored unchanged. A row with more cells
               than the header is rejected.

A row with a time under "shardd_expires", such as 2030-01-31T12:00:00Z, expires at that time. A row that has already
expired is skipped.

If the cluster has a key with another value or expiry, the import keeps that row, stores all others, and exits with 6.
Pass --overwrite to replace such rows. If the file has the same key twice, the last row wins. Rows are checked in chunks,
and a chunk with a bad row is not written. An interrupted import prints the --from-line flag that resumes it. It is also
safe to start over. Both may need --overwrite if the file has a key twice.

--bulk loads an empty range several times faster, and needs an admin. It sorts the rows in $TMPDIR, and has the nodes
ingest them as tables. Each key may occur only once. Clients cannot use the range from the first key to the last until
it has all rows. To continue an interrupted bulk import, run the command again with the same rows. To give it up, run
"shardctl backup abandon".

A file from "shardd debug salvage" also has the rows of keyspaces. If the cluster has no keyspace of that name, the
import writes the rows, checks them and activates the keyspace, which needs an admin. A keyspace that the cluster already
has stays as it is.`,
		Example: "  shardctl import all.jsonl\n  shardctl import users.csv --key Mail --value Name --dry-run\n  zcat all.jsonl.gz | shardctl import - --bulk",
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if f.format == "" && input.IsCSV(args[0]) {
				f.format = "csv"
			}
			switch {
			case f.format != "" && f.format != "json" && f.format != "csv":
				return cli.Usagef("--format %s: want json or csv", f.format)
			case f.parallel < 1 || f.parallel > 1024:
				return cli.Usagef("--parallel %d: want 1 to 1024", f.parallel)
			case f.bulk && slices.ContainsFunc([]string{"overwrite", "parallel", "priority"}, c.Flags().Changed):
				return cli.Usagef("--bulk writes no batches, and only to an empty range: leave out --overwrite, --parallel and --priority")
			}
			in := c.InOrStdin()
			if args[0] != "-" {
				file, err := os.Open(args[0])
				if err != nil {
					return cli.Usagef("%w", err)
				}
				defer file.Close()
				in = file
			}
			if f.bulk {
				return runBulkImport(c, o, &f, in, args[0])
			}
			if f.dryRun {
				im := &importer{flags: &f, done: newRowProgress(c, "checked")}
				return errors.Join(im.read(in, args[0]), im.done.end(o.JSON()))
			}
			return o.WithDBNoDeadline(c, func(ctx context.Context, db *client.DB) error {
				a, err := o.OpenAdmin()
				if err != nil {
					return err
				}
				defer a.Close()
				im := &importer{flags: &f, ctx: ctx, db: db, done: newRowProgress(c, "imported")}
				im.keyspaces, im.maySuggestBulk = fileKeyspaces{admin: a, timeout: o.Timeout}, !f.overwrite
				err = im.read(in, args[0])
				if err == nil {
					if err = im.differences(); err == nil {
						err = im.keyspaces.activate(ctx, im.done)
					}
					return cmp.Or(im.done.end(o.JSON()), err)
				}
				err = o.Explain(ctx, err)
				if errors.Is(im.failed, client.ErrDenied) && !f.overwrite {
					err = advise(err, "Without --overwrite, an import also needs the right to read its keys.")
				}
				if im.stored > 0 && im.done.different == 0 {
					err = advise(err, "All rows up to line %d are stored. To resume, pass --from-line %d.", im.stored, im.stored+1)
				}
				return err
			})
		},
	}
	fl := c.Flags()
	fl.StringVar(&f.format, "format", "", "json or csv (default: from the file's extension, otherwise json)")
	fl.StringVar(&f.key, "key", "key", "name or number of the CSV column that holds the keys")
	fl.StringVar(&f.value, "value", "value", "name or number of the CSV column that holds the values")
	fl.IntVar(&f.from, "from-line", 1, "skip the lines before this line number")
	fl.IntVar(&f.parallel, "parallel", 64, "write this many batches at the same time")
	f.priority.addFlag(c)
	fl.BoolVar(&f.dryRun, "dry-run", false, "check the file and list bad rows, but write nothing")
	fl.BoolVar(&f.noExpiry, "no-expiry", false, "store all rows without a TTL, including rows that have expired")
	fl.BoolVar(&f.overwrite, "overwrite", false, "replace rows that have another value or expiry")
	fl.BoolVar(&f.bulk, "bulk", false, "sort the rows, and load them as tables into an empty range")
	c.AddCommand(newImportEtcd(o))
	return c
}

type importRow struct {
	key, value []byte
	expiry     client.WriteOption // nil: none
	expires    time.Time          // of an expiry that is not a TTL
	replaces   uint64             // the version that the key must have; 0: it must be absent
}

// check says why a cluster would refuse the row.
func (r importRow) check() error {
	switch {
	case len(r.key) == 0:
		return errors.New("the row has no key")
	case len(r.key) > base.MaxKeySize:
		return fmt.Errorf("the key has %d bytes, but the limit is %d", len(r.key), base.MaxKeySize)
	case len(r.value) > input.MaxValue:
		return fmt.Errorf("the value has %d bytes, but the limit is %d", len(r.value), input.MaxValue)
	}
	return nil
}

type importer struct {
	flags *importFlags
	ctx   context.Context
	db    *client.DB // nil: only check
	done  *rowProgress

	keyspaces      fileKeyspaces
	bulk           *bulkRows // if set, it takes the rows
	maySuggestBulk bool

	rows   []importRow
	bytes  int
	line   int   // of the last row in rows
	stored int   // all lines up to this one are stored
	failed error // of the cluster

	found, keyless int // rows of a file from --from-line on: those with a key, and those with neither a key nor a value

	mu     sync.Mutex
	shards []client.ShardInfo // those that rows have gone to, by their start
	moved  time.Time          // when the last batch was stored, or the part began

	written   map[uint64][]writtenBatch // by version; empty with --overwrite
	different []byte                    // a key for which the cluster has another row
}

// add takes a row, and writes what has gathered once that is enough for a part.
func (im *importer) add(line int, row importRow) error {
	if err := row.check(); err != nil {
		return err
	}
	if im.bulk != nil {
		return im.addToBulk(line, row)
	}
	if base.IsKeyspaceRow(row.key) {
		write, leftOut, err := im.keyspaces.take(im.ctx, row.key)
		if leftOut {
			im.done.ofKeyspaces++
		}
		if !write {
			im.failed = err
			return err
		}
	}
	if row.expiry != nil {
		im.done.expiring++
	}
	im.rows, im.bytes, im.line = append(im.rows, row), im.bytes+len(row.key)+len(row.value), line
	if len(im.rows) < partRows && im.bytes < partBytes {
		return nil
	}
	return im.flush()
}

// flush writes what has gathered. What the cluster says is kept apart from what is wrong with the file.
func (im *importer) flush() error {
	if im.db != nil && len(im.rows) > 0 {
		im.suggestBulk()
		if im.failed = im.store(im.rows); im.failed != nil {
			return im.failed
		}
	}
	im.done.add(len(im.rows), im.bytes)
	im.stored = im.line
	im.rows, im.bytes = im.rows[:0], 0
	return nil
}

// store writes all rows or fails.
func (im *importer) store(rows []importRow) error {
	if im.written == nil {
		im.written = make(map[uint64][]writtenBatch)
	}
	slices.SortStableFunc(rows, func(a, b importRow) int { return bytes.Compare(a.key, b.key) })
	last := rows[:0] // of equal keys, which two batches might write in any order
	for i, r := range rows {
		if i+1 == len(rows) || !bytes.Equal(r.key, rows[i+1].key) {
			last = append(last, r)
		}
	}
	rows = last
	ctx, cancel := context.WithCancelCause(im.ctx)
	defer cancel(nil)
	if im.flags.priority == lowPriority {
		ctx = client.LowPriority(ctx)
	}
	im.noteProgress()
	var writers sync.WaitGroup
	free := make(chan struct{}, im.flags.parallel)
	for len(rows) > 0 && ctx.Err() == nil {
		n, err := im.together(ctx, rows)
		if err != nil {
			cancel(err)
			break
		}
		batch := rows[:n]
		rows = rows[n:]
		free <- struct{}{}
		writers.Go(func() {
			if err := im.write(ctx, batch); err != nil {
				cancel(err)
			}
			<-free
		})
	}
	writers.Wait()
	return context.Cause(ctx)
}

// together returns how many of the sorted rows go into one batch: the next ones of one shard.
func (im *importer) together(ctx context.Context, rows []importRow) (int, error) {
	shard, err := im.shardOf(ctx, rows[0].key)
	if err != nil {
		return 0, err
	}
	size := 0
	for i, r := range rows {
		size += len(r.key) + len(r.value)
		if i > 0 && (i == batchRows || size > batchBytes || !endsAbove(shard, r.key)) {
			return i, nil
		}
	}
	return len(rows), nil
}

func endsAbove(s client.ShardInfo, key []byte) bool {
	return s.End == nil || bytes.Compare(key, s.End) < 0
}

// shardOf returns the shard of a key. It asks only about keys that are written, because the caller may have no right to others.
func (im *importer) shardOf(ctx context.Context, key []byte) (client.ShardInfo, error) {
	above := func(key []byte) int {
		return sort.Search(len(im.shards), func(i int) bool { return bytes.Compare(im.shards[i].Start, key) > 0 })
	}
	im.mu.Lock()
	if i := above(key); i > 0 && endsAbove(im.shards[i-1], key) {
		defer im.mu.Unlock()
		return im.shards[i-1], nil
	}
	im.mu.Unlock()
	found, err := im.db.Key(key).Shards(ctx)
	if err != nil {
		return client.ShardInfo{}, err
	}
	im.mu.Lock()
	defer im.mu.Unlock()
	im.shards = slices.Insert(im.shards, above(found[0].Start), found[0])
	return found[0], nil
}

func (im *importer) noteProgress() {
	im.mu.Lock()
	defer im.mu.Unlock()
	im.moved = time.Now()
}

// progresses reports whether a batch has been stored within importRetryTimeout.
func (im *importer) progresses() bool {
	im.mu.Lock()
	defer im.mu.Unlock()
	return time.Since(im.moved) < importRetryTimeout
}

// put sends one batch.
func (im *importer) put(ctx context.Context, rows []importRow) error {
	b := client.NewBatch()
	for _, r := range rows {
		if !im.flags.overwrite {
			b.IfVersion(r.key, r.replaces)
		}
		if r.expiry == nil {
			b.Put(r.key, r.value)
		} else {
			b.PutWith(r.key, r.value, r.expiry)
		}
	}
	version, err := im.db.All().Batch(ctx, b)
	if err == nil && !im.flags.overwrite {
		im.mu.Lock()
		defer im.mu.Unlock()
		im.written[version] = append(im.written[version], writtenBatch{string(rows[0].key), string(rows[len(rows)-1].key)})
	}
	return err
}

// write stores rows that were in one shard when they were grouped. Writing them twice does no harm.
func (im *importer) write(ctx context.Context, rows []importRow) error {
	for attempt := 1; ; {
		err := im.put(ctx, rows)
		if errors.Is(err, client.ErrConflict) {
			if rows, err = im.toWrite(ctx, rows); err == nil && len(rows) > 0 {
				continue
			}
		}
		switch {
		case err == nil:
			im.noteProgress()
			return nil
		case errors.Is(err, client.ErrAmbiguous) && attempt < importRepeats && ctx.Err() == nil:
			attempt++
		case errors.Is(err, client.ErrOverloaded) && im.progresses() && ctxutil.Sleep(ctx, 100*time.Millisecond):
		default:
			return err
		}
	}
}
