package workload

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/history"
)

// snapshotFaults is for how many faults a long snapshot is held.
const snapshotFaults = 4

// longSnapshots takes a snapshot of the other workloads after each fault, and reads those that it holds again and again.
// They outlast their round.
type longSnapshots struct {
	faults atomic.Int64    // that are over
	held   []*longSnapshot // oldest first; owned by the one client
}

type longSnapshot struct {
	*client.Snapshot
	faults int64    // that were over when it was taken
	lists  [][]byte // in use then
	rows   string   // as first read
}

func (s *longSnapshots) workload(lists *appendLists) clientSet {
	return clientSet{
		name:     "long snapshots",
		interval: 730 * time.Millisecond,
		clients:  []func(*txnClient){func(c *txnClient) { s.step(c, lists) }},
		work:     []string{"long snapshot: read again"},
	}
}

func (s *longSnapshots) step(c *txnClient, lists *appendLists) {
	faults := s.faults.Load()
	s.held = slices.DeleteFunc(s.held, func(h *longSnapshot) bool {
		age := faults - h.faults
		if age <= snapshotFaults && !h.readAgain(c, age) {
			return false
		}
		_ = h.Close() // it expires otherwise
		return true
	})
	if len(s.held) == 0 || s.held[len(s.held)-1].faults < faults {
		s.take(c, lists)
	}
}

// CloseSnapshots closes the snapshots that have outlasted their round. No round may be running.
func (l *Transactions) CloseSnapshots() {
	for _, h := range l.snapshots.held {
		_ = h.Close() // it expires otherwise
	}
	l.snapshots.held = nil
}

// take checks a new snapshot with the other workloads, so that later reads only have to be the same.
func (s *longSnapshots) take(c *txnClient, lists *appendLists) {
	h, t := &longSnapshot{lists: lists.pick(c, listSlots)}, beginTxn(c, "long snapshot")
	ranges := append(rangesOf(c.db, h.lists...), rangesOf(c.db, []byte(bankPrefix), []byte(indexPrefix))...)
	ok := c.read("long snapshot: take", func(ctx context.Context) (err error) {
		if h.Snapshot, err = c.db.Snapshot(ctx, ranges...); err != nil {
			return err
		}
		t.Return, h.faults = c.load.now(), s.faults.Load()
		r := snapshotReader{ctx, h.Snapshot}
		if h.rows, err = h.dump(c.db, r); err != nil {
			return err
		}
		if err := readLists(&t, r, h.lists); err != nil {
			return err
		}
		if err := auditBankByGets(r); err != nil {
			return err
		}
		return auditIndex(c.db, r)
	})
	if ok {
		lists.record(c, t, history.Committed)
		s.held = append(s.held, h)
	} else if h.Snapshot != nil {
		_ = h.Close()
	}
}

// readAgain compares a snapshot with its first reading, age faults later.
func (h *longSnapshot) readAgain(c *txnClient, age int64) (lost bool) {
	if c.read("long snapshot: read again", func(ctx context.Context) error {
		rows, err := h.dump(c.db, snapshotReader{ctx, h.Snapshot})
		if lost = errors.Is(err, client.ErrSnapshotLost); err == nil && rows != h.rows {
			return fmt.Errorf("snapshot %s has changed after %d faults, from\n%sto\n%s", h.ID(), age, h.rows, rows)
		}
		return err
	}) {
		c.load.mu.Lock()
		defer c.load.mu.Unlock()
		c.load.mu.unchanged[age]++
	}
	return lost
}

// dump returns the rows with their versions as text.
func (h *longSnapshot) dump(db *client.DB, r reader) (string, error) {
	var b strings.Builder
	for _, rows := range rangesOf(db, []byte(bankPrefix), []byte(indexPrefix)) {
		for row, err := range r.Scan(rows) {
			if err != nil {
				return "", err
			}
			fmt.Fprintf(&b, "%q@%d = %q\n", row.Key, row.Version, row.Value)
		}
	}
	values, err := r.MultiGet(h.lists)
	for i, v := range values {
		fmt.Fprintf(&b, "%q@%d = %q\n", h.lists[i], v.Version, v.Bytes)
	}
	return b.String(), err
}

func rangesOf(db *client.DB, prefixes ...[]byte) (ranges []*client.Range) {
	for _, p := range prefixes {
		ranges = append(ranges, db.Prefix(p))
	}
	return ranges
}

// snapshotReader makes a snapshot a reader.
type snapshotReader struct {
	ctx context.Context
	s   *client.Snapshot
}

func (r snapshotReader) MultiGet(keys [][]byte) ([]client.Value, error) {
	return r.s.MultiGet(r.ctx, keys)
}

func (r snapshotReader) Scan(rows *client.Range, opts ...client.ScanOption) iter.Seq2[client.Row, error] {
	return r.s.Scan(r.ctx, rows, opts...)
}
