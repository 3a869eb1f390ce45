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

// Recovery. Every node looks at the participant records of its replicas, as long as there are any. The leader of a shard ends an
// attempt whose record has been there for longer than the attempt's recovery timeout. Several nodes may do that at once, beside a
// coordinator that is only slow: all come to the same outcome.

const (
	recoverLook = 100 * time.Millisecond
	// forgetTimeout is the timeout of a record that locks nothing any more.
	forgetTimeout = 5 * time.Second
	maxRecoveries = 256 // at a time
)

// watched is an attempt that has records on this node.
type watched struct {
	since       time.Duration
	tried       time.Duration     // when its last recovery began
	participant *wire.Participant // one that is overdue at this look, or nil
	seen        bool              // at this look
	running     atomic.Bool
}

func (c *Coordinator) recoverLoop(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	var running atomic.Int32
	logs := rate.NewLimiter(1, 10)
	attempts := c.watching.attempts
	for {
		if len(attempts) == 0 {
			ctxutil.Await(ctx, c.cfg.Store.ParticipantsAppeared())
		}
		if !ctxutil.Sleep(ctx, recoverLook) {
			return
		}
		now := c.cfg.Clock.Boot()
		due := c.overdue(attempts, now)
		for _, w := range due[:min(len(due), maxRecoveries-int(running.Load()))] {
			p, age := w.participant, (now - w.since).Round(time.Millisecond)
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

// SeenFor returns for how long this node has had records of an attempt, by its boot clock, or 0.
func (c *Coordinator) SeenFor(id wire.TxnID) time.Duration {
	c.watching.Lock()
	defer c.watching.Unlock()
	if w := c.watching.attempts[id]; w != nil {
		return c.cfg.Clock.Boot() - w.since
	}
	return 0
}

// overdue brings attempts up to date and returns those that are to be recovered here. Those that were tried last come last,
// so that batches with a shard that is down do not keep the others waiting.
func (c *Coordinator) overdue(attempts map[wire.TxnID]*watched, now time.Duration) (due []*watched) {
	c.watching.Lock()
	defer c.watching.Unlock()
	for _, w := range attempts {
		w.seen, w.participant = false, nil
	}
	var oldest time.Duration
	for _, s := range c.cfg.Store.Participants() {
		for _, p := range s.Participants.All() {
			w := attempts[p.ID]
			if w == nil {
				w = &watched{since: now}
				attempts[p.ID] = w
			}
			if w.seen = true; !s.Leads {
				continue
			}
			recoveryTimeout := p.RecoveryTimeout + forgetTimeout
			if len(p.Steps) > 0 {
				recoveryTimeout, oldest = p.RecoveryTimeout, max(oldest, now-w.since)
			}
			if w.participant == nil && now-w.since >= recoveryTimeout && now-w.tried >= baseRecoveryTimeout/2 && !w.running.Load() {
				w.participant, due = &p.Participant, append(due, w)
			}
		}
	}
	maps.DeleteFunc(attempts, func(_ wire.TxnID, w *watched) bool { return !w.seen })
	c.metrics.oldest.Set(oldest.Seconds())
	slices.SortFunc(due, func(a, b *watched) int { return cmp.Compare(a.tried, b.tried) })
	return due
}

// recover ends the attempt that a record belongs to.
func (c *Coordinator) recover(ctx context.Context, p *wire.Participant) (outcome string, err error) {
	spans, version, err := c.decide(ctx, p)
	if err != nil {
		return "failed", err
	}
	// With a time of its own: a shard that is down may have used up that of the decision.
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	// A piece that a split has cut off comes first, or it would wait behind a shard that is down.
	all := spans
	if p.State == wire.ParticipantPiece {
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

// decide returns the version of an attempt, 0 if it is aborted or over, and the spans of its participants as far as they are known.
// Only the primary lists them all.
func (c *Coordinator) decide(ctx context.Context, p *wire.Participant) (spans []wire.Span, version uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	primary, err := c.Seal(ctx, p.ID, 0, p.Spans[0].Start)
	switch {
	case err != nil || primary == nil:
		return []wire.Span{p.Span()}, 0, err
	case primary.State == wire.ParticipantCommitted || len(primary.Spans) == 1:
		return primary.Spans, primary.Version, nil
	}
	var others []int
	for n := 1; n < len(primary.Spans); n++ {
		others = append(others, n)
	}
	if version, err = c.seal(ctx, p.ID, primary.Spans, others); version != 0 {
		version = max(version, primary.Version)
	}
	return primary.Spans, version, err
}
