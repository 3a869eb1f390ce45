package transfer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup/rowsort"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/wire"
)

// A bulk import reads and checks all rows before the cluster gets the first (docs/design/backup.md). It keeps no state between runs:
// a later run sorts the rows again, and the cluster recognizes them by their checksum.

// bulkRows is what an importer needs to sort rows instead of writing them.
type bulkRows struct {
	sorter *rowsort.Sorter
	show   func(done, of uint32, text string)
	rows   int64 // including those that have expired
	bytes  uint64
}

// runBulkImport imports a file. A dry run only sorts it, and needs no cluster.
func runBulkImport(c *cobra.Command, o *env.Conn, f *importFlags, in io.Reader, name string) error {
	im := &importer{flags: f, ctx: c.Context(), done: newRowProgress(c, render.Either(f.dryRun, "checked", "imported"))}
	var err error
	if f.dryRun {
		err = o.Explain(im.ctx, im.importInBulk(o, nil, in, name))
	} else {
		err = o.WithAdminNoDeadline(c, func(ctx context.Context, a *admin.Client) error {
			if _, err := a.BulkImport(ctx, nil, nil, nil); err != nil { // before a pipe is used up
				return err
			}
			im.ctx = ctx
			return im.importInBulk(o, a, in, name)
		})
	}
	if err != nil {
		return err
	}
	return im.done.end(o.JSON())
}

func (im *importer) importInBulk(o *env.Conn, a *admin.Client, in io.Reader, name string) error {
	sorter, err := rowsort.New(im.ctx, os.TempDir(), rowsort.RunBytes)
	if err != nil {
		return explainSort(err, name)
	}
	defer sorter.Close()
	show, erase := render.Progress(im.done.c.ErrOrStderr(), o.JSON())
	defer erase()
	im.bulk = &bulkRows{sorter: sorter, show: show}
	if err := im.read(in, name); err != nil {
		return explainSort(err, name)
	}
	plan, err := sorter.Finish(wire.TimestampAt(time.Now()), func(share float64) {
		show(uint32(100*share), 100, fmt.Sprintf("checking the keys, %.0f %%", 100*share))
	})
	if err != nil {
		return explainSort(err, name)
	}
	for _, part := range plan.GetParts() {
		im.done.rows, im.done.bytes = im.done.rows+int64(part.Rows), im.done.bytes+int64(part.Bytes)
	}
	im.done.expired = im.bulk.rows - im.done.rows
	im.done.expiring -= im.done.expired
	if a == nil || plan == nil {
		return nil
	}
	last, err := a.BulkImport(im.ctx, plan, sorter.Rows, func(p *sharddv1.RestoreResponse) {
		text := fmt.Sprintf("%s, %s of %s", p.Phase, cli.Bytes(p.Bytes), cli.Bytes(p.TotalBytes))
		show(uint32(100*p.Bytes/max(p.TotalBytes, 1)), 100, text+render.Either(p.Detail == "", "", "\ntrying again: "+p.Detail))
	})
	im.done.resumed = int64(last.GetResumedRows())
	err = o.Explain(im.ctx, explainSort(err, name))
	wasRefused := last == nil || last.Rows == 0 && cli.ExitCode(err) == cli.ExitConflict
	if !wasRefused {
		err = advise(err, "The import is incomplete (%d of %d rows). To continue, run the command again with the same rows.\n"+
			"If `shardctl backup status` lists it, its keys stay closed until then, or until `shardctl backup abandon`.", last.Rows, last.TotalRows)
	}
	return err
}

// explainSort adds the remedy to the errors of the sorter.
func explainSort(err error, name string) error {
	if repeated, ok := errors.AsType[*rowsort.RepeatedKeyError](err); ok {
		return cli.Fail(cli.ExitUsage, "Nothing was imported. Remove one of the rows, or import without --bulk, where the last row wins.",
			"%s %w", name, repeated)
	}
	if _, ok := errors.AsType[rowsort.FileError](err); ok {
		return cli.Fail(cli.ExitFailed, "Set TMPDIR to a directory on a disk with room for the rows.", "%w", err)
	}
	return err
}

func (im *importer) addToBulk(line int, row importRow) error {
	if bytes.HasPrefix(row.key, []byte(base.KeyspaceRoot)) {
		return fmt.Errorf("a bulk import cannot write keys below %s, where keyspaces are stored: import those without --bulk", base.KeyspaceRoot)
	}
	var expiry uint64
	if row.expiry != nil {
		expiry = max(wire.TimestampAt(row.expires), 1)
		im.done.expiring++
	}
	b := im.bulk
	if im.failed = b.sorter.Add(line, row.key, row.value, expiry); im.failed != nil {
		return im.failed
	}
	before := b.bytes
	b.rows, b.bytes = b.rows+1, b.bytes+uint64(len(row.key)+len(row.value))
	if b.bytes/partBytes > before/partBytes {
		b.show(0, 1, fmt.Sprintf("sorting, %s so far", cli.Bytes(b.bytes)))
	}
	return nil
}

// largeImportBytes is the size from which a bulk import saves enough time to be mentioned.
const largeImportBytes = 64 << 20

// suggestBulk is called before each part of a plain import is stored. It mentions --bulk once the import has turned out to be large,
// if the range of the first part was empty. So it works for pipes too.
func (im *importer) suggestBulk() {
	switch {
	case !im.maySuggestBulk:
	case im.stored == 0:
		isFull := len(im.rows) >= partRows || im.bytes >= partBytes
		im.maySuggestBulk = isFull && im.isEmptyAround(im.rows)
	case im.done.bytes >= largeImportBytes:
		im.maySuggestBulk = false
		if im.done.on != nil {
			_ = im.done.on.Draw(nil) // the next progress appears below the note
		}
		fmt.Fprintln(im.done.c.ErrOrStderr(), "note: --bulk imports a large file into an empty range several times faster")
	}
}

// isEmptyAround reports whether the cluster is known to have no row from the lowest key of some rows up to their highest.
func (im *importer) isEmptyAround(rows []importRow) bool {
	byKey := func(a, b importRow) int { return bytes.Compare(a.key, b.key) }
	span, err := im.db.Range(slices.MinFunc(rows, byKey).key, slices.MaxFunc(rows, byKey).key)
	if err != nil { // all rows have one key
		return false
	}
	for range span.Scan(im.ctx, client.KeysOnly(), client.Limit(1), client.Latest()) {
		return false // a row, or an error
	}
	return true
}
