package sequencer

import (
	"context"

	"github.com/shardd/shardd/keyspace/rows"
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
	s := g.s
	if err := s.closeLog(); err != nil {
		return err
	}
	g.head.LogEnd = 0
	g.head.LeaseClock = s.leases.now() + s.clockOffset
	r, h := s.host.Rows.From(nil), s.head
	g.markReplaced()
	b := r.NewBatch(&h)
	b.RequireNewRevision(&h)
	h.Large.Staging = true
	for i, c := range g.changes {
		if !c.Live() {
			b.PutChange(c)
		}
		if len(b.Steps) >= groupBytes || i == len(g.changes)-1 {
			if err := b.Commit(ctx, &h); err != nil {
				return err
			}
			b = r.NewBatch(&h)
		}
	}

	for _, c := range g.changes {
		if c.Live() {
			b.PutChange(c)
			b.Apply(c)
		}
	}
	g.writeLeases(b)
	g.head.Revision, g.head.Large = h.Revision, rows.LargeChange{Decided: true}
	if err := b.Commit(ctx, &g.head); err != nil {
		return err
	}
	g.decided = true
	return r.SettleLargeChange(ctx, &g.head)
}
