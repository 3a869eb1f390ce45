// Package tail lets a keyspace of many shards commit in one. It knows rows, but nothing of keys, revisions or leases.
//
// A group of writes changes rows all over its keyspace, so writing them at once would take a two-phase commit of all shards. Instead,
// the group appends its puts and deletes to a log that lies beside the head, and is committed with that. The shards get their rows later:
//
//	                     checkpoint.Start          head.LogEnd
//	log    - - - - - - - - - - -|==========================|<── the sequencer appends
//	          indexed, deleted  |  the tail
//	                            ├──> an Indexer writes it to the shards, sorted, and then moves the checkpoint
//	                            └──> readers lay it over the rows of the shards
//
// This is a write-ahead log with a memtable, one level up. A reader takes a row from the tail if that has it, and otherwise from its
// shard. Either way the row is as it was at the reader's head or later, which is all that a keyspace without a log promises too. So the
// packages above read through a rows.Source, and need not know which kind of keyspace they have.
//
// Indexing is idempotent. A new sequencer, or the activation of a restored backup, indexes the whole tail again. Fencing tokens keep a
// late batch of an earlier attempt from taking a row back (K11).
//
// The checkpoint also has the timestamp of the last batch of each shard. A local replica that has reached that timestamp has all rows
// that the tail lacks, so it serves them without a message to its leader (K12).
//
//	tail.go     the tail in memory, and loading it
//	memory.go   the memory that the tails of a node's sequencers share
//	overlay.go  laying a tail over other rows
//	shards.go   reading the rows below the tail, from local replicas if possible
//	reader.go   the tail that the readers of a node share
//	stalls.go   reads that do not wait for a shard without a quorum
//	indexer.go  when the tail is indexed, and the checkpoint
//	round.go    the batches of one round of indexing
package tail

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// write is a put or a delete of a row.
type write struct {
	key   []byte // without the prefix
	value []byte // nil for a delete
	end   int64  // the write lies before this offset
}

// writeOverhead is the memory of a write beside its record.
const writeOverhead = 64

// run has writes of different keys, in key order.
type run []*write

func (r run) search(key []byte) (int, bool) {
	return slices.BinarySearchFunc(r, key, func(w *write, key []byte) int { return bytes.Compare(w.key, key) })
}

func (r run) within(start, end []byte) run {
	i, _ := r.search(start)
	n, _ := r[i:].search(end)
	return r[i : i+n]
}

// merge returns the writes of two runs. The newer one wins.
func merge(older, newer run) run {
	out := make(run, 0, len(older)+len(newer))
	for len(older) > 0 && len(newer) > 0 {
		order := bytes.Compare(older[0].key, newer[0].key)
		if order < 0 {
			out = append(out, older[0])
		} else {
			out = append(out, newer[0])
			newer = newer[1:]
		}
		if order <= 0 {
			older = older[1:]
		}
	}
	return append(append(out, older...), newer...)
}

// Tail holds the writes of a log from a checkpoint on. It never changes, so a reader needs no lock, and a sequencer drops a failed group
// by going back to an earlier Tail. A nil Tail is that of a keyspace without a log.
type Tail struct {
	checkpoint *rows.Checkpoint
	end        int64
	runs       []run // the oldest first; Append keeps each over twice as long as the next, so they are few
}

func newTail(c *rows.Checkpoint) *Tail { return &Tail{checkpoint: c, end: c.Start} }

// Bytes returns the memory of the tail, which is 0 if all writes are indexed.
func (t *Tail) Bytes() int64 {
	if t == nil {
		return 0
	}
	size := t.end - t.checkpoint.Start
	for _, r := range t.runs {
		size += int64(len(r)) * writeOverhead
	}
	return size
}

// Append returns the tail with further records, whose memory it keeps. After an error, the result has the writes before the damage.
func (t *Tail) Append(records []byte) (*Tail, error) {
	if len(records) == 0 {
		return t, nil
	}
	count := 0
	_ = rows.DecodeRecords(records, func(_, _ []byte) { count++ }) // the second pass has the same error
	next := &Tail{checkpoint: t.checkpoint, end: t.end + int64(len(records)), runs: slices.Clone(t.runs)}
	writes, added := make([]write, 0, count), make(run, 0, count)
	err := rows.DecodeRecords(records, func(key, value []byte) {
		// A group writes most of its rows in key order, so a few merges sort them.
		if n := len(added); n > 0 && bytes.Compare(added[n-1].key, key) >= 0 {
			next.push(added)
			added = added[n:]
		}
		writes = append(writes, write{key, value, next.end})
		added = append(added, &writes[len(writes)-1])
	})
	next.push(added)
	return next, err
}

func (t *Tail) push(r run) {
	for n := len(t.runs) - 1; n >= 0 && len(t.runs[n]) <= 2*len(r); n-- {
		r = merge(t.runs[n], r)
		t.runs[n] = nil
		t.runs = t.runs[:n]
	}
	t.runs = append(t.runs, r)
}

// From returns the tail from a checkpoint on, unless it has that checkpoint or a later one.
func (t *Tail) From(c *rows.Checkpoint) *Tail {
	switch {
	case t != nil && t.checkpoint.RowVersion >= c.RowVersion:
		return t
	case t == nil || t.end <= c.Start:
		return newTail(c)
	}
	next := &Tail{checkpoint: c, end: t.end}
	for _, r := range t.runs {
		var kept run
		for _, w := range r {
			if w.end > c.Start {
				kept = append(kept, w)
			}
		}
		if len(kept) > 0 {
			next.push(kept)
		}
	}
	return next
}

// find returns the last write of a key, or nil.
func (t *Tail) find(key []byte) *write {
	for _, r := range slices.Backward(t.runs) {
		if i, ok := r.search(key); ok {
			return r[i]
		}
	}
	return nil
}

// Has reports whether the tail has a write of a key without the prefix.
func (t *Tail) Has(key []byte) bool { return t.find(key) != nil }

// sorted returns the last write of each key.
func (t *Tail) sorted() (all run) {
	for _, r := range slices.Backward(t.runs) {
		all = merge(r, all)
	}
	return all
}

// Load returns the tail that belongs to a head, or a later one.
func Load(ctx context.Context, r rows.Tables, h *rows.Head) (*Tail, error) {
	if h.LogEnd == 0 {
		return nil, nil
	}
	return load(ctx, r, nil, h.LogEnd, nil)
}

// errNoRoom means that a tail does not fit in its budget.
var errNoRoom = fmt.Errorf("the node has no memory for the unindexed writes of the keyspace: %w", router.ErrOverloaded)

// load extends a tail, which may be nil, to at least the offset end. It also moves it to the present checkpoint. Unless reserve is nil, it
// must agree to the size of a longer tail.
func load(ctx context.Context, r rows.Tables, t *Tail, end int64, reserve func(bytes int64) bool) (*Tail, error) {
	for failedAt := uint64(0); ; {
		c, err := readCheckpoint(ctx, r, t)
		if err != nil {
			return nil, err
		}
		t = t.From(c)
		if reserve != nil && t.end < end && !reserve(t.Bytes()+end-t.end) {
			return nil, errNoRoom
		}
		records, err := readRecords(ctx, r, t.end, end)
		switch {
		case err != nil:
			return nil, err
		case t.end+int64(len(records)) >= end:
			return t.Append(records)
		case c.RowVersion == failedAt:
			return nil, rows.Damage("the log has a gap at offset %d", t.end+int64(len(records)))
		}
		failedAt = c.RowVersion // a later checkpoint may have deleted the records
	}
}

// readCheckpoint reads the checkpoint. It does not decode it if a tail, which may be nil, has it already.
func readCheckpoint(ctx context.Context, r rows.Tables, t *Tail) (*rows.Checkpoint, error) {
	found, err := r.Get(ctx, rows.Nearby, r.CheckpointKey())
	if err != nil {
		return nil, err
	}
	if t != nil && t.checkpoint.RowVersion == found[0].Version {
		return t.checkpoint, nil
	}
	return rows.DecodeCheckpoint(found[0])
}

// readRecords returns the log between two offsets, up to its first gap.
func readRecords(ctx context.Context, r rows.Tables, from, to int64) (records []byte, err error) {
	if from >= to {
		return nil, nil
	}
	var parts [][]byte
	for row, err := range r.Scan(ctx, wire.Span{Start: r.LogKey(from), End: r.LogKey(to)}, 0) {
		if err != nil {
			return nil, err
		}
		offset, part, err := r.DecodeLogRow(row)
		if err != nil || offset != from {
			break
		}
		parts = append(parts, part)
		from += int64(len(part))
	}
	if len(parts) == 1 {
		return parts[0], nil
	}
	return bytes.Join(parts, nil), nil
}

// wholeLog returns the keys of all rows of the log.
func wholeLog(r rows.Tables) wire.Span {
	return wire.Span{Start: r.LogKey(0), End: r.LogKey(math.MaxInt64)}
}

// AwaitIndexed reads the checkpoint at intervals, until the shards have all writes of a head.
func AwaitIndexed(ctx context.Context, r rows.Tables, h *rows.Head, interval time.Duration) error {
	for h.LogEnd != 0 {
		c, err := readCheckpoint(ctx, r, nil)
		if err != nil || c.Start >= h.LogEnd {
			return err
		}
		ctxutil.Sleep(ctx, interval)
	}
	return nil
}
