package transfer

import (
	"bytes"
	"context"
	"slices"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

// Without --overwrite, each put has the condition that its key is absent, so an import into an empty range reads nothing. After a
// conflict, the import reads the keys of the batch, and repeats it without the rows that exist. The exception is a row that the
// import has itself written for an earlier line: the later line wins, on the condition that nobody has changed that row since.

// writtenBatch is the first and last key of a stored batch. Other shards may have given its version to the rows of other writers.
type writtenBatch struct{ first, last string }

// toWrite returns those rows of a batch that the import may still write, each with the version that it replaces.
func (im *importer) toWrite(ctx context.Context, rows []importRow) (left []importRow, _ error) {
	keys := make([][]byte, len(rows))
	for i, r := range rows {
		keys[i] = r.key
	}
	stored, err := im.db.All().MultiGet(ctx, keys, client.Latest(), client.WithExpiry())
	if err != nil {
		return rows, err
	}
	im.mu.Lock()
	defer im.mu.Unlock()
	for i, r := range rows {
		hasKey := func(b writtenBatch) bool { return b.first <= string(r.key) && string(r.key) <= b.last }
		if r.replaces = stored[i].Version; r.replaces == 0 || slices.ContainsFunc(im.written[r.replaces], hasKey) {
			left = append(left, r)
		} else if !r.equals(stored[i]) {
			im.done.add(-1, -len(r.key)-len(r.value)) // flush counts the whole part
			im.done.different++
			im.different = r.key
		}
	}
	return left, nil
}

// equals reports whether a stored row has the value and the expiry of r. Any expiry may be the result of a TTL.
func (r importRow) equals(stored client.Value) bool {
	sameTime := r.expires.IsZero() || r.expires.UnixMilli() == stored.Expires.UnixMilli()
	return bytes.Equal(r.value, stored.Bytes) && (r.expiry == nil) == stored.Expires.IsZero() && sameTime
}

// differences returns an error if the import has left rows out because the cluster has others.
func (im *importer) differences() error {
	if im.done.different == 0 {
		return nil
	}
	return cli.Fail(cli.ExitConflict, "All other rows are stored. Pass --overwrite to replace these too.",
		"kept %s whose value or expiry differs from the import's, such as %s", base.Count(im.done.different, "row"), cli.Quote(im.different))
}
