package testkeyspace

import (
	"bytes"
	"context"
	"sync"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// readCounter is a router.Sender that counts the rows of keyspaces that gets and scans return.
type readCounter struct {
	sender router.Sender

	mu   sync.Mutex
	rows map[byte]int // by the letter of the table in which the read begins
	low  int          // of all tables, with low priority
}

// Send implements router.Sender.
func (c *readCounter) Send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	prefix, code := base.KeyspaceOf(op.Key), op.Code
	_, rest, _ := bytes.Cut(op.Key[len(prefix):], []byte("/")) // after the id
	if prefix == nil || len(rest) == 0 || code != wire.OpGet && code != wire.OpScan {
		c.sender.Send(ctx, to, op, done)
		return
	}
	table, low := rest[0], op.Low
	c.sender.Send(ctx, to, op, func(resp wire.Response, err error) {
		if err == nil && resp.Code == wire.OK {
			c.mu.Lock()
			n := rowsIn(code, &resp)
			c.rows[table] += n
			if low {
				c.low += n
			}
			c.mu.Unlock()
		}
		done(resp, err)
	})
}

func rowsIn(code wire.OpCode, resp *wire.Response) (n int) {
	if code == wire.OpGet {
		return 1
	}
	var row wire.Row
	for page, _ := resp.Page(); len(page) > 0; n++ {
		page, _ = wire.DecodeRow(page, &row) // the router reports a bad page
	}
	return n
}

// RowsRead returns how many rows of a table, such as rows.TableChanges, have been read through the router so far.
func (f *Fixture) RowsRead(table byte) int {
	f.reads.mu.Lock()
	defer f.reads.mu.Unlock()
	return f.reads.rows[table]
}

// RowsReadWithLowPriority returns how many rows of all tables have been read with low priority so far.
func (f *Fixture) RowsReadWithLowPriority() int {
	f.reads.mu.Lock()
	defer f.reads.mu.Unlock()
	return f.reads.low
}
