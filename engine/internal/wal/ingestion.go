package wal

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// An ingestion is not logged, so no replay may put older writes on top of it (rule D2). A checkpoint at the end of the log ensures
// that, but it flushes the memtable. A node that receives thousands of Raft snapshots would make as many small flushes, and each
// adds a sublevel to L0. A snapshot usually replaces keys that have not been written for a long time. PrepareIngestion leaves the
// flush out if it can prove that no replay writes those keys.

// ingestionGrace is how long the flush that an ingestion waits for may still yield to requests. At full speed it saturates a slow disk.
// With the grace, the p99 of gets beside moves is 2.0 times that alone, instead of 2.8, but single runs differ by more than that
// (on a disk of 125 MB/s and 3,000 IOPS).
const ingestionGrace = 2 * time.Second

// PrepareIngestion makes all commits durable, and ensures that no start replays an earlier write to the spans, or an earlier Raft
// entry of the shards. The spans belong to replicas of these shards. Nothing may write to them until the ingestion has ended.
func (c *Checkpoints) PrepareIngestion(spans []wire.Span, shards []base.ShardID) error {
	defer c.flushes.hurryAfter(ingestionGrace)()
	// An excise cancels a running flush. A series of ingestions could keep a long flush from ever ending.
	if err := c.flushes.awaitRunning(); err != nil {
		return err
	}
	c.lockSoon()
	defer c.mu.Unlock()
	c.wal.syncTo(c.wal.End())
	switch {
	case slices.ContainsFunc(shards, c.wal.hasRecent):
		return c.flushLocked(Pos(c.wal.synced.Load()))
	case c.unusedLocked(spans) || c.untouchedLocked(spans):
		return c.cfg.State.Failure()
	}
	return c.flushLocked(0) // the entries of other shards stay in the log
}

// unusedLocked reports whether the spans are empty, and have been since the checkpoint. That is the case for a replica that is new
// to the store. Keys are written and deleted only on behalf of a replica, and a replica gives its keys up by a range deletion or an
// ingestion. So if a replay wrote to empty spans, it would also repeat a range deletion.
func (c *Checkpoints) unusedLocked(spans []wire.Span) bool {
	c.wal.mu.Lock()
	deleted := c.wal.mu.rangeDeleted
	c.wal.mu.Unlock()
	c.file.Lock()
	redo := c.file.redo
	c.file.Unlock()
	return deleted <= redo && !slices.ContainsFunc(spans, func(s wire.Span) bool { return batch.MayHaveKeys(c.db, s) })
}

// untouchedLocked reports whether the memtables hold everything that a start would replay, and hold nothing in the spans. That is
// the case for a replica that has fallen behind, until Pebble next flushes by itself. The order of the two tests matters: a flush
// that takes a write out of the memtables has begun before.
func (c *Checkpoints) untouchedLocked(spans []wire.Span) bool {
	// A snapshot needs only files from the start if no memtable overlaps its spans. The cancelled context avoids the wait for a flush.
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	var sorted []pebble.KeyRange // Pebble wants them ascending and disjoint
	for _, s := range wire.Union(slices.Clone(spans)) {
		sorted = append(sorted, pebble.KeyRange(s))
	}
	s := c.db.NewEventuallyFileOnlySnapshot(sorted)
	overlap := errors.Join(s.WaitForFileOnlySnapshot(ctx, 0), s.Close())
	return overlap == nil && c.flushes.begun.Load() <= c.mu.redoEpoch
}
