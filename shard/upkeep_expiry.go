package shard

import (
	"bytes"
	"context"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/isolation"
	"github.com/shardd/shardd/shard/internal/sweep"
)

// Expiry (docs/design/storage.md). No replica hides a row by its own clock (E1). A leader proposes to remove the rows that are
// due, when a read meets them or the sweeper comes to them in the store's index. The store's clock, and so the time of each entry,
// is a time that a majority of the clocks has reached (E5). Package sweep decides what to sweep when, and this file does it.

// reclaimAfter is how long a range must go without an expiry before the space of its expired rows is reclaimed.
const reclaimAfter = 10 * time.Second

// entryTime returns the timestamp for a leader's next entries, and by how much the true time may be ahead of it. A TTL that starts in
// such an entry must be longer by that doubt. known is false until the store has heard a second clock, unless the shard has no second
// voter. It runs on the worker.
func (r *replica) entryTime() (timestamp uint64, doubt time.Duration, known bool) {
	agreed := r.store.cfg.Agreed
	if agreed == nil {
		return wire.TimestampAt(r.store.clock.Wall()), 0, true
	}
	b := agreed.Bounds()
	isSelf := func(id base.StoreID) bool { return id == r.store.cfg.Store }
	if b.Clocks == 0 || b.Clocks == 1 && !base.HasQuorum(r.desc.Load(), isSelf) {
		agreed.Survey()
		return 0, 0, false
	}
	return wire.TimestampAt(b.Earliest), b.Latest.Sub(b.Earliest), true
}

// dueRows collects the expired rows that must be removed before a read is served.
type dueRows struct {
	clock clock.Clock
	now   uint64 // 0 until a row has an expiry
	steps []byte
}

// add notes a row that has an expiry, if it is due.
func (d *dueRows) add(op *wire.Op, key []byte, expiry uint64) bool {
	if !op.Past.IsPresent() && op.Past != wire.ReadAt {
		return false
	}
	if d.now == 0 {
		d.now = wire.TimestampAt(d.clock.Wall().Add(-time.Duration(op.MaxAge) * time.Millisecond))
		if op.Began != 0 { // or a scan would never end where rows expire all the time
			d.now = min(d.now, op.Began)
		}
	}
	if expiry > d.now {
		return false
	}
	d.steps = sweep.AppendStep(d.steps, key)
	return true
}

func (d *dueRows) response() wire.Response {
	resp := isolation.NeedsEntry(d.now)
	resp.Payload = d.steps
	return resp
}

// sweeper finds expired rows and proposes their removal.
type sweeper struct {
	engine   *engine.Engine
	replicas *replicaTable
	write    func([]WriteRequest)
	clock    clock.Clock
	log      *slog.Logger

	admissions *admissions // says when to yield

	swept atomic.Uint64 // the first pass has seen all entries below this expiry
	left  atomic.Uint64 // lowest expiry that the second pass has yet to look at
	wake  chan struct{} // capacity 1: left has fallen
	delay prometheus.Histogram
	reads prometheus.Counter
}

func (w *sweeper) init(reg prometheus.Registerer) {
	w.wake = make(chan struct{}, 1)
	w.left.Store(math.MaxUint64)
	f := promutil.With(reg)
	w.delay = f.Histogram("shardd_expiry_delay_seconds",
		"Time from the expiry of the oldest row in a sweep to its removal. A delay above 2 s means that rows expire faster than this "+
			"node removes them, or that their shard had no leader.", prometheus.ExponentialBuckets(0.125, 2, 10))
	w.reads = f.Counter("shardd_expiry_read_waits_total",
		"Reads that found an expired row before the sweeper did, and waited for its removal.")
	f.CounterFunc("shardd_expired_rows_total", "Rows that this node's replicas removed because their TTL had passed.",
		func() float64 { return float64(w.engine.ExpiredRows()) })
}

type waiterFunc func(wire.Response)

// Complete implements Waiter.
func (f waiterFunc) Complete(_ uint64, resp wire.Response) { f(resp) }

// awaitExpiry is AwaitLocks for a read whose response has wire.FlagDue too.
func (s *Store) awaitExpiry(op *wire.Op, due *wire.Response, req ReadRequest) {
	done := func(resp wire.Response) {
		if resp.Req = req.Req; resp.Code == wire.Ambiguous {
			resp.Code = wire.Unavailable
		}
		req.Waiter.Complete(req.Req, resp)
	}
	r := s.replicas.serving(op.Shard)
	switch {
	case len(due.Payload) == 0 && !s.Trusts(op.At):
		s.confirmVersion(op, done)
	case op.Past == wire.Timestamp:
		s.ceiling.await(op.At, done)
	case r == nil:
		done(s.absentFor(op))
	case len(due.Payload) == 0:
		r.logEntry(req.Deadline, done)
	default:
		s.sweeper.reads.Inc()
		// A locked row cannot be removed (E2), and the read may neither return it nor call it absent (E1). So the read waits as a
		// writer of the row would. It cannot starve, since a due row takes no further shared locks.
		if !r.isolation.AwaitWriting(wire.FootprintOf(bytes.Clone(due.Payload)), req.waiting(op.Version)) {
			s.sweeper.expire(wire.Op{Shard: op.Shard, Version: op.Version, Key: op.Key, Value: due.Payload}, req.Deadline, done)
		}
	}
}

func (w *sweeper) expire(op wire.Op, deadline time.Duration, done waiterFunc) {
	op.Code = wire.OpExpire
	w.write([]WriteRequest{{Shard: op.Shard, Version: op.Version, Raw: op.Append(nil), Deadline: deadline, Waiter: done}})
}

func (w *sweeper) now() uint64 { return wire.TimestampAt(w.clock.Wall()) }

// runSweeps goes over each entry once, when it is due, and sleeps in between.
func (w *sweeper) runSweeps(ctx context.Context) {
	e := w.engine
	var running passes
	defer running.await(0)
	var cursor sweep.Cursor
	for began := time.Now(); ctxutil.Sleep(ctx, sweep.Interval-time.Since(began)); {
		running.await(sweep.MaxPasses - 1)
		began = time.Now()
		entered, now := e.TakeEarliestExpiry(), w.now()
		due, wait, ok := cursor.Take(entered, now)
		if !ok {
			ctxutil.SleepOrWake(ctx, wait, e.ExpiryEntered())
			continue
		}
		running = append(running, w.startPass(ctx, due.From, due.To, running))
		ahead := sweep.Ahead(now)
		if first, err := e.Expiring(engine.Expiring{Expiry: ahead.From}, ahead.To, 1); w.succeeded(ctx, err) {
			cursor.Skip(ahead, first)
		}
	}
}

// passes has a channel for each running first pass of the sweeper, oldest first. The channels are closed in that order.
type passes []<-chan struct{}

// await waits until at most n passes are left.
func (p *passes) await(n int) {
	for ; len(*p) > n; *p = (*p)[1:] {
		<-(*p)[0]
	}
}

// startPass runs a first pass over [from, to). It ends after the earlier ones, so that the second pass repeats nothing that is
// still in flight.
func (w *sweeper) startPass(ctx context.Context, from, to uint64, earlier passes) <-chan struct{} {
	done := make(chan struct{})
	go func() {
		defer close(done)
		oldest, err := w.pass(ctx, from, to, false)
		if !w.succeeded(ctx, err) {
			oldest = from
		}
		earlier.await(0)
		w.swept.Store(to)
		w.leave(oldest)
	}()
	return done
}

// leave has the second pass look at the entries from an expiry on.
func (w *sweeper) leave(expiry uint64) {
	for old := w.left.Load(); expiry < old; old = w.left.Load() {
		if w.left.CompareAndSwap(old, expiry) {
			ctxutil.Poke(w.wake)
		}
	}
}

// runRechecks goes over the entries that stay behind, until they are gone: those of rows that were locked, overwritten or moved
// away, or had no leader. It is a pass of its own, so that a shard without a quorum delays no other's rows.
func (w *sweeper) runRechecks(ctx context.Context) {
	for !w.succeeded(ctx, w.engine.RepairExpiries(ctx)) && ctx.Err() == nil {
	}
	for took := time.Duration(0); ctxutil.SleepOrWake(ctx, math.MaxInt64, w.wake) && ctxutil.Sleep(ctx, sweep.RecheckPause(took)); {
		began := time.Now()
		r, rest, more := sweep.Recheck(w.left.Swap(math.MaxUint64), w.swept.Load(), w.now())
		oldest, err := w.pass(ctx, r.From, r.To, true)
		took = time.Since(began)
		if !w.succeeded(ctx, err) {
			oldest = r.From
		}
		w.leave(oldest)
		if more {
			w.leave(rest)
		}
	}
}

// succeeded reports whether err is nil. If not, it logs it and pauses.
func (w *sweeper) succeeded(ctx context.Context, err error) bool {
	if err != nil && ctx.Err() == nil {
		w.log.Warn("cannot sweep expired rows; reads still remove the expired rows that they find", "error", err)
		ctxutil.Sleep(ctx, sweep.Horizon)
	}
	return err == nil
}

// pass sweeps the entries of [from, to), and returns the lowest expiry among them, or math.MaxUint64.
func (w *sweeper) pass(ctx context.Context, from, to uint64, recheck bool) (oldest uint64, err error) {
	oldest = math.MaxUint64
	for after := (engine.Expiring{Expiry: from}); err == nil; {
		var entries []engine.Expiring
		if entries, err = w.engine.Expiring(after, to, sweep.RoundBytes); len(entries) == 0 {
			break
		}
		oldest, after = min(oldest, entries[0].Expiry), entries[len(entries)-1]
		err = w.round(ctx, w.byLeader(entries), recheck)
	}
	return oldest, err
}

// byLeader groups entries by the local replica that leads their keys; the others are under nil.
func (w *sweeper) byLeader(entries []engine.Expiring) map[*replica][]engine.Expiring {
	out := make(map[*replica][]engine.Expiring)
	w.replicas.RLock()
	defer w.replicas.RUnlock()
	for _, entry := range entries {
		var leader *replica
		w.replicas.ranges.tree.DescendLessOrEqual(rangeItem{start: entry.Key}, func(i rangeItem) bool {
			if i.r.desc.Load().Contains(entry.Key) && i.r.lead.Load().leads {
				leader = i.r
			}
			return false
		})
		out[leader] = append(out[leader], entry)
	}
	return out
}

// round has the rows removed that leaders here have, and waits for that. It has one Expire in flight for each shard, and
// one that fails leaves its rows to the second pass.
func (w *sweeper) round(ctx context.Context, groups map[*replica][]engine.Expiring, recheck bool) error {
	if recheck {
		if _, _, err := w.engine.PruneExpiring(groups[nil], math.MaxInt); err != nil {
			return err
		}
	}
	delete(groups, nil)
	type turn struct {
		r       *replica
		entries []engine.Expiring
	}
	turns := make(chan turn, len(groups))
	for r, entries := range groups {
		turns <- turn{r, entries}
	}
	for open := len(groups); open > 0; {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case t := <-turns:
			if len(t.entries) == 0 {
				open--
			} else if err := w.expireFirst(t.r, t.entries, func(rest []engine.Expiring) { turns <- turn{t.r, rest} }); err != nil {
				return err
			}
		}
	}
	return ctx.Err()
}

// expireFirst proposes one Expire for the first of entries, and passes to done those that are next. Entries without a row wake no
// shard.
func (w *sweeper) expireFirst(r *replica, entries []engine.Expiring, done func(rest []engine.Expiring)) error {
	began := w.clock.Boot()
	n, yields := sweep.Portion(entries, w.admissions.governor.Share(governor.Expiry) < 1, w.clock.Wall())
	rows, unread, err := w.engine.PruneExpiring(entries[:n], sweep.ExpireValueBytes)
	rest := entries[n-len(unread):]
	if err != nil || len(rows) == 0 {
		done(rest)
		return err
	}
	d, oldest := r.desc.Load(), wire.TimeOf(rows[0].Expiry)
	op := wire.Op{Shard: d.Shard, Version: d.Epoch.Version, Key: d.Start, Value: sweep.Steps(rows)}
	w.expire(op, w.clock.Boot()+sweep.Timeout, func(resp wire.Response) {
		late := w.clock.Wall().Sub(oldest)
		if resp.Code == wire.OK {
			w.delay.Observe(late.Seconds())
		} else {
			rest = nil
		}
		w.log.Debug("swept expired rows", "shard", d.Shard, "rows", len(rows), "late", late, "outcome", resp.Code)
		if yields && len(rest) > 0 {
			time.AfterFunc(w.admissions.pauseAfter(governor.Expiry, w.clock.Boot()-began), func() { done(rest) })
			return
		}
		done(rest)
	})
	return nil
}

func (w *sweeper) runReclaims(ctx context.Context) {
	for ctxutil.Sleep(ctx, clock.UntilAligned(reclaimAfter)) {
		if freed, err := w.engine.ReclaimExpired(ctx, reclaimAfter); w.succeeded(ctx, err) && freed > 0 {
			w.log.Info("compacted ranges of expired rows", "bytes", freed)
		}
	}
}

func (w *sweeper) start(ctx context.Context, wg *sync.WaitGroup) {
	wg.Go(func() { w.runSweeps(ctx) })
	wg.Go(func() { w.runRechecks(ctx) })
	wg.Go(func() { w.runReclaims(ctx) })
}
