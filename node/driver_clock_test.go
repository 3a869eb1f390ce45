package node

import (
	"context"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
)

func TestAClockThatIsAheadOnceTrimsNoHistory(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := newProc(t, "p").start()
		initAll(t, p, []*proc{p}, 1)
		m := p.n.member.Load()
		w := &leadership{driver: &driver{m: m}, ctx: t.Context()}
		const merged = base.ShardID(99)
		eventually(t, "the history of a merged shard", func(ctx context.Context) error {
			w.term, _ = m.meta.Leads()
			token, ok := w.heldToken()
			if !ok {
				return errPending
			}
			event := placement.LifeEvent{UnixMS: uint64(p.Clock.Wall().UnixMilli()), Kind: placement.LifeMergedInto}
			return m.dir.AddLife(ctx, token, map[base.ShardID][]placement.LifeEvent{merged: {event}})
		})
		for i, look := range []struct {
			ahead time.Duration
			kept  bool
		}{{2 * lifeKept, true}, {0, true}, {2 * lifeKept, true}, {2 * lifeKept, false}} {
			p.Clock.SetOffset(look.ahead)
			w.trimmed = 0 // as if an hour had passed
			w.writeLives()
			if life, err := m.dir.Life(testContext(t), merged, 10); err != nil || (len(life) > 0) != look.kept {
				t.Fatalf("look %d: the history is %v: %v", i, life, err)
			}
		}
	})
}
