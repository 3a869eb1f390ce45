package sequencer

import (
	"context"
	"errors"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// A compaction only sets a number in the head. The purge then follows the change rows with two cursors, and deletes rows in the
// batches of ordinary groups:
//
//	pruned  passes the changes up to the compacted revision, and deletes the versions that they replaced
//	purged  passes the changes below the compacted revision, and deletes the change rows and the tombstones
//
// The changes of the compacted revision itself stay, so that a watch can begin there.

const (
	// purgeBytes bounds what the purge adds to a batch.
	purgeBytes = 256 << 10
	// purgeAhead is how many change rows the purge reads at once.
	purgeAhead = 1024
	// purgePause is the pause between the batches of a sequencer that has no requests. It leaves most of the node to others.
	purgePause = 10 * time.Millisecond
)

// purger is the state of the purge in a sequencer. Times are on the boot clock.
type purger struct {
	ahead     []*rows.Change // the next change rows, from cursor() on
	nextBatch time.Duration
}

// purgeResult is what the purge has done in a group.
type purgeResult struct {
	changes int      // of purger.ahead
	keys    []string // whose current rows it has deleted
	ended   bool     // nothing is left to purge
}

func (g *group) compact(rev int64) error {
	switch {
	case rev <= g.head.Compacted:
		return etcdpb.ErrCompacted
	case rev > g.head.Revision:
		return etcdpb.ErrFutureRev
	}
	g.head.Compacted = rev
	return nil
}

// nextPurge returns when the purge needs a group of its own.
func (s *sequencer) nextPurge() time.Duration {
	if _, ok := s.head.Cursor(); ok {
		return s.purger.nextBatch
	}
	return s.nextCompaction()
}

// purge compacts the history for its age and for the quota, and adds deletions to the group's batch. It takes more changes than
// the group adds, so it keeps up with any load. It works from the previous head, because the group's own changes have no rows yet.
// After an error it has added no deletions.
func (g *group) purge(ctx context.Context, b *rows.Batch) error {
	s, w := g.s, &g.s.purger
	g.compactForQuota()
	if err := g.compactByAge(ctx); err != nil {
		return err
	}
	from, ok := s.head.Cursor()
	limit := 2*len(g.changes) + 16
	if g.sent >= w.nextBatch {
		limit = purgeAhead
	}
	if !ok {
		return nil
	}
	if s.log.failure != nil && !s.purgesPastLog() { // the clients need the room in the tail
		return s.log.whyStuck()
	}
	compacted := s.head.Compacted
	if len(w.ahead) == 0 {
		for c, err := range s.keys.Rows.ScanChanges(ctx, from, compacted, purgeAhead) {
			if err != nil {
				w.ahead = nil
				return err
			}
			w.ahead = append(w.ahead, c)
		}
	}
	if len(w.ahead) == 0 {
		g.head.Purged, g.head.Pruned = rows.Position{Rev: compacted}, rows.Position{Rev: compacted + 1}
		g.purged.ended = true
		return nil
	}
	changes := w.ahead[:min(limit, len(w.ahead))]
	if s.purgesPastLog() {
		changes = s.indexedChanges(changes)
		if len(changes) == 0 {
			return s.log.whyStuck()
		}
	}
	var deleted [][]byte
	for _, c := range changes {
		if !c.Live() && c.At.Rev < compacted {
			deleted = append(deleted, c.Key)
		}
	}
	if err := g.prefetch(ctx, deleted); err != nil {
		return err
	}
	for _, c := range changes {
		if len(b.Steps) > purgeBytes-8*rows.MaxKeyBytes {
			break
		}
		if !s.purgesPastLog() && !g.reserveForPurge(c) {
			break
		}
		g.purgeChange(b, c, compacted)
		g.purged.changes++
	}
	if g.purged.changes == 0 {
		w.nextBatch = g.sent + failurePause
	}
	return nil
}

// reserveForPurge takes memory in the tail for the deletions of a change, which have its keys but not its value. The purge uses the spare
// memory only to keep up with its group. Otherwise it would take all of that before the indexer has noticed a stalled shard.
func (g *group) reserveForPurge(c *rows.Change) bool {
	as := tail.Growth
	if g.purged.changes < 2*len(g.changes) {
		as = tail.Relief
	}
	return g.s.log.account.Reserve(as, int64(g.sizeOf(c)-len(c.Value)))
}

// purgesPastLog reports whether the purge deletes rows in their shards although there is a log. It does so while a full disk stops the
// indexer, which may need the very space that the purge frees.
func (s *sequencer) purgesPastLog() bool {
	return errors.Is(s.log.failure, router.ErrDiskFull) && len(s.flights) == 0
}

// indexedChanges returns the changes before the first one in the tail. The indexer would bring the rows of a later one back.
func (s *sequencer) indexedChanges(changes []*rows.Change) []*rows.Change {
	r := s.keys.Rows
	for i, c := range changes {
		if s.log.proposed.Has(r.ChangeKey(c.At)[len(r.Prefix):]) {
			return changes[:i]
		}
	}
	return changes
}

// purgeChange moves the cursors past one change.
func (g *group) purgeChange(b *rows.Batch, c *rows.Change, compacted int64) {
	h := &g.head
	deleteVersion := func(at rows.Position, size uint32) {
		b.DeleteVersion(c.Key, at, size)
		h.Bytes -= rows.StoredSize(c.Key, size)
	}
	if c.At.Compare(h.Pruned) >= 0 {
		if c.PrevAt.Rev != 0 && c.PrevAt.Rev < c.At.Rev {
			deleteVersion(c.PrevAt, c.PrevSize)
		}
		h.Pruned = c.At.Next()
	}
	if c.At.Rev == compacted {
		h.Purged = rows.Position{Rev: compacted}
		return
	}
	if c.PrevAt.Rev == c.At.Rev { // a watch of this revision has needed it until now
		deleteVersion(c.PrevAt, c.PrevSize)
	}
	if key := string(c.Key); !c.Live() {
		deleteVersion(c.At, 0)
		if g.stored[key].At == c.At && len(g.byKey[key]) == 0 {
			b.Delete(b.Rows.CurrentKey(c.Key))
			g.purged.keys = append(g.purged.keys, key)
		}
	}
	b.Delete(b.Rows.ChangeKey(c.At))
	h.Purged = c.At.Next()
}

// advance drops what a proposed group has purged.
func (w *purger) advance(g *group) {
	for _, key := range g.purged.keys {
		g.s.cacheCurrent(key, rows.Meta{})
	}
	if w.ahead = w.ahead[g.purged.changes:]; len(w.ahead) == 0 || g.head.Compacted != g.s.head.Compacted {
		w.ahead = nil // a new compaction moves the cursor back to the changes of the previous one
	}
	if g.purged.changes > 0 {
		w.nextBatch = g.s.now() + purgePause
	}
}
