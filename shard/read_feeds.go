package shard

import (
	"bytes"
	"context"
	"fmt"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
	"github.com/shardd/shardd/shard/changelog"
)

// What watches need of a store (docs/design/reads.md). Apply appends the changes of watched keys to their histories after its
// commit, and before it publishes the timestamp. So whoever takes a shard's position first and reads the history then has every
// change up to that position, unless the history's floor says otherwise (N1). Replicas carry nothing for this.

// historyLinger is how long the changes of a range are kept after its last watch, for a reader that comes back.
const historyLinger = time.Minute

// feeds connects apply with the store's history.
type feeds struct {
	log  *changelog.Log
	lost [wire.Losses]prometheus.Counter
}

func (f *feeds) init(cfg *Config) {
	f.log = changelog.New(changelog.Config{Engine: cfg.Engine, Limit: cfg.WatchHistoryBytes, DiskLimit: cfg.ViewDiskBytes, Linger: historyLinger})
	m := promutil.With(cfg.Registerer)
	m.GaugeFunc("shardd_watch_ranges", "Key ranges for which this node keeps a change log. It does so while a client of any node "+
		"watches the range, and for a while afterwards.", func() float64 { return float64(f.log.Usage().Ranges) })
	m.GaugeFunc("shardd_watch_history_bytes", "Memory used by the changes of watched ranges. It normally grows to most of watch-history.",
		func() float64 { return float64(f.log.Usage().FollowedBytes) })
	m.GaugeFunc("shardd_watch_recent_bytes", "Memory used by the changes of the last seconds to all other keys. It is at most a "+
		"quarter of watch-history, and 0 on an idle node.", func() float64 { return float64(f.log.Usage().WindowBytes) })
	m.GaugeFunc("shardd_shard_old_row_bytes", "Memory that is kept only for long transactions and scans. It is part of watch-history.",
		func() float64 { return float64(f.log.Usage().ReaderBytes) })
	m.GaugeFunc("shardd_shard_readers", "Long transactions and scans for which this node keeps old rows. `shardctl views list` shows them.",
		func() float64 { return float64(f.log.Usage().Readers) })
	lost := m.CounterVec("shardd_shard_lost_reads_total", "Reads whose old rows this node no longer had, by cause. Such a read fails "+
		"unless another node has them. For memory, raise watch-history, and for disk-limit, view-disk-limit.", "cause")
	for cause := wire.LossUnknown + 1; cause < wire.Losses; cause++ {
		f.lost[cause] = lost.WithLabelValues(cause.String())
	}
}

// collects reports whether apply has to collect the changes of an initialised replica.
func (f *feeds) collects(r *replica) bool { return changelog.Keeps(r.desc.Load()) || f.watched(r) }

// prepare is called before the runs are committed.
func (f *feeds) prepare(runs []*applyRun) {
	for _, run := range runs {
		f.log.Announce(run.r.desc.Load(), run.events)
	}
}

// watched reports whether a history has keys of an initialised replica.
func (f *feeds) watched(r *replica) bool {
	d := r.desc.Load()
	return f.log.Follows(d.Start, d.End)
}

// invalidateHistoryLocked marks the watch history of r's range as incomplete. Call it when rows arrive outside the Raft log, for
// example by Raft snapshot: watchers would otherwise miss them. The caller holds Store.replicas until r's timestamp is
// published, or a history opened in between would start at the old timestamp.
func (f *feeds) invalidateHistoryLocked(r *replica, cause wire.Loss) {
	if d := r.desc.Load(); d != nil {
		f.log.Skip(wire.Span{Start: d.Start, End: d.End}, 0, r.appliedState().Timestamp, cause)
	}
}

// depart is called before the rows of a parked replica are removed or replaced, so that open readers can go on reading them.
func (f *feeds) depart(r *replica) {
	if d := r.desc.Load(); d != nil && changelog.Keeps(d) && r.faulted.Load() == nil && r.restoring.Load() == nil {
		span := wire.Span{Start: d.Start, End: d.End}
		f.log.Depart(span, r.isolation.Settled((*host)(r).Applied(), span))
	}
}

func eventOf(c apply.Change) feed.Event {
	e := feed.Event{Kind: feed.Put, Key: c.Key, Value: c.Value, Version: c.Version, Timestamp: c.Timestamp, Expiry: c.Expiry}
	switch c.Kind {
	case apply.ChangeDelete:
		e.Kind = feed.Delete
	case apply.ChangeExpire:
		e.Kind = feed.Expire
	case apply.ChangeDeleteRange:
		e.Kind, e.Value = feed.DeleteRange, c.End
	}
	return e
}

// History returns the store's history, for listing and ending its readers.
func (s *Store) History() *changelog.Log { return s.feeds.log }

// OpenHistory has the store keep the changes of a span, also of replicas that come later. The caller closes the history.
func (s *Store) OpenHistory(span wire.Span) *changelog.History {
	return s.feeds.log.Open(span, func() (timestamps feed.Map[uint64]) {
		// A batch that is in flight may not have collected its changes.
		for _, aw := range s.appliers {
			aw.await()
		}
		for _, w := range s.workers {
			w.applier.await()
		}
		s.replicas.RLock()
		defer s.replicas.RUnlock()
		s.replicas.ranges.overlapping(span.Start, span.End, func(d *base.Descriptor) bool {
			if r := s.replicas.byShard[d.Shard]; r != nil {
				timestamps = timestamps.Add(string(d.Start), string(d.End), r.appliedState().Timestamp)
			}
			return true
		})
		return timestamps
	})
}

// mayChangeWatched reports whether data entries may change a watched key, so that the followers must apply them at once. It looks
// only at the keys of puts and deletes.
func (f *feeds) mayChangeWatched(r *replica, ents []raftpb.Entry) bool {
	if !f.watched(r) {
		return false
	}
	var op wire.Op
	for i := range ents {
		for ops := ents[i].Data[min(wire.EntryHeaderSize, len(ents[i].Data)):]; len(ops) > 0; {
			var err error
			_, ops, err = wire.DecodeOp(ops, &op)
			isElsewhere := (op.Code == wire.OpPut || op.Code == wire.OpDelete) && !f.log.Follows(op.Key, nil)
			if err != nil || !isElsewhere && op.Code != wire.OpRaise {
				return true
			}
		}
	}
	return false
}

// Feed is the part of a watched range that one replica holds. Its methods fail once the replica's range has changed.
type Feed struct {
	Span wire.Span
	Desc *base.Descriptor
	r    *replica
}

// Feeds returns what this store has of a span, in key order.
func (s *Store) Feeds(span wire.Span) (out []Feed) {
	s.replicas.RLock()
	defer s.replicas.RUnlock()
	s.replicas.ranges.overlapping(span.Start, span.End, func(d *base.Descriptor) bool {
		if own, ok := span.Within(d.Start, d.End); ok && s.replicas.byShard[d.Shard] != nil {
			out, span.Start = append(out, Feed{own, d, s.replicas.byShard[d.Shard]}), own.End
		}
		return true
	})
	return out
}

// check comes after what it vouches for was read (V6).
func (f Feed) check() error {
	if why, bad := f.r.faultReason(); bad {
		return &FaultedError{Shard: f.r.shard, Replica: f.r.id, Reason: why}
	}
	epoch := f.Desc.Epoch.Version
	if _, ok := f.r.checkView(&wire.Op{Code: wire.OpGet, Key: f.Span.Start, Version: epoch}, epoch, nil); !ok {
		return fmt.Errorf("%s is being split, merged or moved", f.r.shard)
	}
	return nil
}

// CatchUp asks for proof that the replica has all writes that were acknowledged maxAge ago. The result waits for it.
func (f Feed) CatchUp(maxAge time.Duration) (wait func(context.Context) error) {
	r, s := f.r, f.r.store
	if maxAge > 0 {
		if index, leased := r.leaseIndex(); leased && index <= r.applied.Load() || s.asks.provesAge(r, maxAge, s.clock.Boot()) {
			return func(context.Context) error { return nil }
		}
	}
	response := make(responseQueue, 1)
	s.ReadIndex([]ReadRequest{{Shard: r.shard, Version: f.Desc.Epoch.Version, Follower: true, Waiter: response}})
	return func(ctx context.Context) error {
		resp := wire.Response{Code: wire.TimedOut}
		select {
		case resp = <-response:
		case <-ctx.Done():
			if len(response) > 0 { // another shard has used up the time
				resp = <-response
			}
		}
		if resp.Code != wire.OK || s.replicas.lookup(r.shard) != r {
			return fmt.Errorf("no leader of %s confirms that the replica is up to date (%s)", r.shard, resp.Code)
		}
		return nil
	}
}

// Position returns how far the replica has applied.
func (f Feed) Position() (feed.Position, error) {
	at := (*host)(f.r).Applied()
	p := feed.Position{Phase: feed.Following, Timestamp: at.Timestamp, Mark: f.r.isolation.Settled(at, f.Span), Epoch: f.Desc.Epoch.Version}
	return p, f.check()
}

// Skipped reports whether the replica knows that its keys have never been at a timestamp, and returns the last one below it at
// which they were. It covers the timestamps up to that of an earlier call of Position.
func (f Feed) Skipped(timestamp uint64) (below uint64, skipped bool) {
	return f.r.skips.Load().Find(timestamp)
}

// announceSkips publishes what the machine has skipped. The caller owns the machine.
func (r *replica) announceSkips() {
	if s := r.machine.Skips(); s != r.skips.Load() {
		r.skips.Store(s)
	}
}

// Page says what Feed.Rows has read.
type Page struct {
	End       []byte // it has looked at the keys below
	Timestamp uint64 // of the shard at that moment
	Removed   uint64 // no row was removed at a higher timestamp
}

// Rows calls visit for the rows of one moment, until that returns false or the work of one page is done. The event is valid
// during the call. After an error the rows are void.
func (f Feed) Rows(visit func(*feed.Event) bool) (Page, error) {
	s := f.r.store
	it, timestamp, err := s.engine.NewTimestampedPage(f.r.shard, f.Span.Start, f.Span.End, s.cfg.ScanWork)
	if err != nil {
		return Page{}, err
	}
	page, err := f.visitRows(it, Page{Timestamp: timestamp, Removed: f.r.removed.Load()}, visit)
	if err != nil {
		s.faults.damaged(f.r, err)
		return Page{}, err
	}
	return page, f.check()
}

// Past returns the oldest state of the keys from which the store has all their changes, or nil. It has the changes up to the
// timestamp of an earlier call of Position. The caller closes it.
func (f Feed) Past() *changelog.Past { return f.r.store.feeds.log.Past(f.Span) }

// PastRows is Rows for the rows of a Past. The page has no timestamp.
func (f Feed) PastRows(past *changelog.Past, visit func(*feed.Event) bool) (Page, error) {
	it, err := past.Rows.NewPage(f.Span.Start, f.Span.End, f.r.store.cfg.ScanWork)
	if err != nil {
		return Page{}, err
	}
	page, err := f.visitRows(it, Page{Removed: past.Removed}, visit)
	if err != nil { // the replica is not faulted, because it may no longer use the damaged file
		return Page{}, err
	}
	return page, f.check()
}

// visitRows reads a page, sets its end, and closes the iterator.
func (f Feed) visitRows(it *engine.Iter, page Page, visit func(*feed.Event) bool) (Page, error) {
	defer it.Close()
	page.End = f.Span.End
	for e := (&feed.Event{Kind: feed.Row}); it.Valid(); it.Next() {
		h := it.Header()
		if e.Key, e.Value, e.Version, e.Timestamp, e.Expiry = it.Key(), it.Value(), h.Version, h.Version, h.Expiry; !visit(e) {
			page.End = wire.SpanOf(e.Key).End
			break
		}
	}
	if at, stopped := it.StoppedAt(); stopped && !it.Valid() && bytes.Compare(at, page.End) < 0 {
		page.End = wire.SpanOf(at).End
	}
	return page, it.Err()
}
