package txn

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
)

// Recovery. Every node looks at the part records of its replicas, as long as there are any. The leader of a shard ends a
// try whose record has been there for longer than the try's patience. Several nodes may do that at once, beside a
// coordinator that is only slow: all come to the same outcome.

const (
	recoverLook = 100 * time.Millisecond
	// forgetPatience is the patience with a record that locks nothing any more.
	forgetPatience = 5 * time.Second
	maxRecoveries  = 256 // at a time
)

// watched is a try that has records on this node.
type watched struct {
	since   time.Duration
	tried   time.Duration // when its last recovery began
	part    *wire.Part    // one that is overdue at this look, or nil
	seen    bool          // at this look
	running atomic.Bool
}

func (c *Coordinator) recoverLoop(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	var running atomic.Int32
	logs := rate.NewLimiter(1, 10)
	tries := c.watching.tries
	for {
		if len(tries) == 0 {
			ctxutil.Await(ctx, c.cfg.Store.PartsAppeared())
		}
		if !ctxutil.Sleep(ctx, recoverLook) {
			return
		}
		now := c.cfg.Clock.Boot()
		due := c.overdue(tries, now)
		for _, w := range due[:min(len(due), maxRecoveries-int(running.Load()))] {
			p, age := w.part, (now - w.since).Round(time.Millisecond)
			w.tried = now
			w.running.Store(true)
			running.Add(1)
			wg.Go(func() {
				defer running.Add(-1)
				defer w.running.Store(false)
				outcome, err := c.recover(ctx, p)
				c.metrics.recoveries.WithLabelValues(outcome).Inc()
				log := c.cfg.Logger.With("batch", p.ID.String(), "coordinator", p.Coordinator.String(), "age", age)
				switch {
				case len(p.Steps) == 0 || ctx.Err() != nil || !logs.Allow():
				case err != nil:
					log.Warn("batch cannot be recovered yet: its keys stay locked", "err", reasonOf(err))
				default:
					log.Info("batch recovered", "outcome", outcome)
				}
			})
		}
	}
}

// SeenFor returns for how long this node has had records of a try, by its boot clock, or 0.
func (c *Coordinator) SeenFor(id wire.TxnID) time.Duration {
	c.watching.Lock()
	defer c.watching.Unlock()
	if w := c.watching.tries[id]; w != nil {
		return c.cfg.Clock.Boot() - w.since
	}
	return 0
}

// overdue brings tries up to date and returns those that are to be recovered here. Those that were tried last come last,
// so that batches with a shard that is down do not keep the others waiting.
func (c *Coordinator) overdue(tries map[wire.TxnID]*watched, now time.Duration) (due []*watched) {
	c.watching.Lock()
	defer c.watching.Unlock()
	for _, w := range tries {
		w.seen, w.part = false, nil
	}
	var oldest time.Duration
	for _, s := range c.cfg.Store.Parts() {
		for _, p := range s.Parts.All() {
			w := tries[p.ID]
			if w == nil {
				w = &watched{since: now}
				tries[p.ID] = w
			}
			if w.seen = true; !s.Leads {
				continue
			}
			patience := p.Patience + forgetPatience
			if len(p.Steps) > 0 {
				patience, oldest = p.Patience, max(oldest, now-w.since)
			}
			if w.part == nil && now-w.since >= patience && now-w.tried >= basePatience/2 && !w.running.Load() {
				w.part, due = &p.Part, append(due, w)
			}
		}
	}
	maps.DeleteFunc(tries, func(_ wire.TxnID, w *watched) bool { return !w.seen })
	c.metrics.oldest.Set(oldest.Seconds())
	slices.SortFunc(due, func(a, b *watched) int { return cmp.Compare(a.tried, b.tried) })
	return due
}

// recover ends the try that a record belongs to.
func (c *Coordinator) recover(ctx context.Context, p *wire.Part) (outcome string, err error) {
	spans, version, err := c.decide(ctx, p)
	if err != nil {
		return "failed", err
	}
	// With a time of its own: a shard that is down may have used up that of the decision.
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	// A piece that a split has cut off comes first, or it would wait behind a shard that is down.
	all := spans
	if p.State == wire.PartPiece {
		for _, s := range wire.Steps(p.Steps) {
			all = append([]wire.Span{wire.SpanOf(s.Key)}, spans...)
			break
		}
	}
	if err := c.resolve(ctx, p.ID, all, version); err != nil {
		return "failed", err
	}
	c.forget(p.ID, spans)
	switch {
	case len(p.Steps) == 0:
		return "forgotten", nil
	case version == 0:
		return "aborted", nil
	}
	return "committed", nil
}

// decide returns the version of a try, 0 if it is aborted or over, and the spans of its parts as far as they are known.
// Only the head lists them all.
func (c *Coordinator) decide(ctx context.Context, p *wire.Part) (spans []wire.Span, version uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	head, err := c.Seal(ctx, p.ID, 0, p.Spans[0].Start)
	switch {
	case err != nil || head == nil:
		return []wire.Span{p.Span()}, 0, err
	case head.State == wire.PartCommitted || len(head.Spans) == 1:
		return head.Spans, head.Version, nil
	}
	var others []int
	for n := 1; n < len(head.Spans); n++ {
		others = append(others, n)
	}
	if version, err = c.seal(ctx, p.ID, head.Spans, others); version != 0 {
		version = max(version, head.Version)
	}
	return head.Spans, version, err
}
