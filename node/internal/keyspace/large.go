package keyspace

import (
	"context"
)

// A revision that deletes many keys does not fit in one batch. Its puts do, because requests are bounded. Every batch below is
// conditional on the head, and the revision stays invisible until the last one raises the revision of the head.
//
//	Stage:  Batches write the change rows of the deletions. The head notes that they may exist.
//	Decide: One batch writes the puts and the leases, and marks the change as decided.
//	Apply:  Batches write the other rows of the deletions, and advance a cursor in the head.
//
// After a failure, the next sequencer deletes the staged rows if the change was not decided, and completes it otherwise.

// commitLarge commits a group of one request in several batches.
func (g *group) commitLarge(ctx context.Context) error {
	r, h := g.s.k.rows, g.s.head
	g.markReplaced()
	b := r.newBatch(&h)
	b.requireNewRevision(&h)
	h.large.staging = true
	for i, c := range g.changes {
		if !c.live() {
			b.putChange(c)
		}
		if len(b.steps) >= groupBytes || i == len(g.changes)-1 {
			if err := b.commit(ctx, &h); err != nil {
				return err
			}
			b = r.newBatch(&h)
		}
	}

	for _, c := range g.changes {
		if c.live() {
			b.putChange(c)
			b.apply(c)
		}
	}
	g.writeLeases(b)
	g.head.revision, g.head.large = h.revision, largeChange{decided: true}
	if err := b.commit(ctx, &g.head); err != nil {
		return err
	}
	g.decided = true
	return r.settleLargeChange(ctx, &g.head)
}
