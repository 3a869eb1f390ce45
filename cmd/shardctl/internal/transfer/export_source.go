package transfer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

// rowSource says which rows an export reads, and what it does without a read snapshot.
type rowSource struct {
	prefix []byte
	after  []byte // if not nil, the rows begin behind this key

	noSnapshot bool
	// openLimit bounds the wait for the snapshot. 0: the client's timeout.
	openLimit time.Duration
	// fallsBack makes the export go on page by page if the cluster cannot give or keep the snapshot.
	fallsBack bool
	quiet     bool // no warning then
	parallel  int  // shards that are read at the same time without a snapshot
}

// rows yields the rows with their expiries, and notes whether they all come from one snapshot.
func (s rowSource) rows(ctx context.Context, db *client.DB, done *rowProgress) iter.Seq2[client.Row, error] {
	return func(yield func(client.Row, error) bool) {
		done.oneMoment = new(!s.noSnapshot && s.after == nil)
		last := bytes.Clone(s.after)
		// scan yields the rows behind last.
		scan := func(read func(*client.Range) iter.Seq2[client.Row, error]) (err error) {
			r := db.Prefix(s.prefix)
			if last != nil { // the key behind it could be too long to begin with
				if r, err = db.Range(bytes.Clone(last), base.PrefixEnd(s.prefix)); err != nil {
					return err
				}
			}
			for row, err := range read(r) {
				if err != nil || !bytes.Equal(row.Key, last) && !yield(row, nil) {
					return err
				}
				last = append(last[:0], row.Key...)
			}
			return nil
		}
		var err error
		if !s.noSnapshot {
			err = scan(func(r *client.Range) iter.Seq2[client.Row, error] { return s.snapshotRows(ctx, db, r) })
		}
		if err != nil && ctx.Err() == nil && s.fallsBack && lacksSnapshot(err) {
			*done.oneMoment, s.noSnapshot = false, true
			if !s.quiet {
				done.on = nil // it would draw over the line
				fmt.Fprintf(done.c.ErrOrStderr(), "warning: the remaining rows are read page by page, so the export is consistent "+
					"only if no client is writing: %v\n", err)
			}
		}
		if s.noSnapshot {
			err = scan(func(r *client.Range) iter.Seq2[client.Row, error] {
				return r.Scan(ctx, client.WithExpiry(), client.Prefetch(), client.Parallel(s.parallel))
			})
		}
		if err != nil {
			yield(client.Row{}, err)
		}
	}
}

// snapshotRows yields the rows of a range as they are now.
func (s rowSource) snapshotRows(ctx context.Context, db *client.DB, r *client.Range) iter.Seq2[client.Row, error] {
	return func(yield func(client.Row, error) bool) {
		opening := ctx
		if s.openLimit > 0 {
			var cancel context.CancelFunc
			opening, cancel = context.WithTimeout(ctx, s.openLimit)
			defer cancel()
		}
		snapshot, err := db.Snapshot(opening, r)
		if err != nil {
			yield(client.Row{}, err)
			return
		}
		defer snapshot.Close() // else it expires
		snapshot.Scan(ctx, r, client.WithExpiry())(yield)
	}
}

// lacksSnapshot reports whether an error says that the cluster has no snapshot to offer, although ordinary scans may work.
func lacksSnapshot(err error) bool {
	return errors.Is(err, client.ErrSnapshotLost) || errors.Is(err, client.ErrOverloaded) || errors.Is(err, client.ErrUnavailable)
}

const skipKeyspacesUsage = "export the ordinary rows although the range also contains keyspaces"

// requireNoKeyspaces fails if the keys with a prefix contain a keyspace, whose rows the nodes would leave out. A prefix that names
// a keyspace does not count, because the nodes then return its rows.
//
// It reads the catalog, because listing keyspaces is for admins. The nodes deny that read to others only if the catalog has rows.
func requireNoKeyspaces(ctx context.Context, db *client.DB, prefix []byte) error {
	const advice = "Copy a keyspace with `shardctl backup create` or `etcdctl snapshot save`. Pass --skip-keyspaces to export only the " +
		"ordinary rows."
	shared := min(len(prefix), len(base.KeyspaceRoot))
	startOfName := string(prefix[shared:])
	if string(prefix[:shared]) != base.KeyspaceRoot[:shared] || strings.Contains(startOfName, "/") {
		return nil
	}
	key, err := firstKey(ctx, db.Prefix(base.KeyspaceCatalogKey(startOfName)))
	switch {
	case errors.Is(err, client.ErrDenied):
		_, err = firstKey(ctx, db.Prefix(prefix))
		if err != nil {
			return err // the export itself would be denied
		}
		return cli.Fail(cli.ExitUsage, advice, "the export would lack the cluster's keyspaces, which only admins may list; nothing was written")
	case key != nil:
		name := bytes.TrimPrefix(key, base.KeyspaceCatalogKey(""))
		return cli.Fail(cli.ExitUsage, advice, "the export would lack keyspace %s, and any other that `shardctl keyspace list` shows; "+
			"nothing was written", cli.Quote(name))
	}
	return err
}
