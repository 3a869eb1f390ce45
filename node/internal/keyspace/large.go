package keyspace

import (
	"context"

	"github.com/shardd/shardd/internal/wire"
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

// settleLargeChange completes or discards the large change that h notes, if there is one.
func (r rows) settleLargeChange(ctx context.Context, h *head) error {
	rev := h.revision + 1
	b := r.newBatch(h)
	switch {
	case h.large.staging:
		staged := r.changeSpan(position{rev: rev}, rev)
		b.add(wire.Sub{Code: wire.OpDeleteRange, Key: staged.Start, Value: staged.End})
	case h.large.decided:
		// The puts are applied already. Their attachments are written again, because an earlier deletion of the same key removes them.
		for c, err := range r.scanChanges(ctx, position{rev, h.large.next}, rev, 0) {
			if err != nil {
				return err
			}
			if !c.live() {
				b.apply(c)
			} else if c.lease != 0 {
				b.put(r.attachmentKey(c.lease, c.key), nil)
			}
			if len(b.steps) >= groupBytes {
				h.large.next = c.at.step + 1
				if err := b.commit(ctx, h); err != nil {
					return err
				}
				b = r.newBatch(h)
			}
		}
		h.revision = rev
	default:
		return nil
	}
	h.large = largeChange{}
	return b.commit(ctx, h)
}
