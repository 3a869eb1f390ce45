package shard

import (
	"bytes"
	"context"
	"sync"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/size"
	"github.com/shardd/shardd/shard/internal/space"
)

// Size of a shard. Package size keeps the estimate and decides when to measure, and this file reads the engine for it. The apply
// worker measures a shard that grows, and whoever asks measures one that is due. Nothing walks over all shards to measure them.
//
// A shard that is not split in time must not outgrow what can be moved. At twice the size at which shards split, its
// leader refuses writes that add bytes, and still takes deletes. The refusal ends once the shard has a smaller range or
// less data on disk. Such a shard is measured every second. Request records count only against writes that add another
// record, because nobody can delete them early; see sizeAgainst.

// countedKeys is the most keys that are counted one by one in a shard that seems too large, which takes some 50 ms.
// A shard with more keys has small values, which stand in the blocks of the tables, so the size of the tables is
// exact enough.
const countedKeys = 64 << 10

// fewKeys is the most keys that are counted after a split or merge. It is lower, because one split may make many shards.
const fewKeys = countedKeys / 8

// shardSize is a replica's estimate of its size, with the state of those who measure and report it.
type shardSize struct {
	size.Estimate
	measuring sync.Mutex
	later     time.Duration // its earliest time in Store.changes.later, or 0; belongs to the caller of Changed
}

func (s *Store) sizeLimit() size.Limit { return size.Limit(s.splitLimits().Bytes) }

// sizeAgainst returns the size of the parts to which an operation adds. The leader compares it with the limit.
func (r *replica) sizeAgainst(op *wire.Op) (n uint64) {
	if space.AddsBytes(op) {
		n += r.size.RowBytes()
	}
	if op.HasRequestID() {
		n += r.size.RequestBytes()
	}
	return n
}

// sizeNow returns the size. It measures the shard first if that is due.
func (r *replica) sizeNow(now time.Duration) (bytes uint64, age time.Duration) {
	d := r.desc.Load()
	if d == nil {
		return 0, 0
	}
	if r.size.Due(d, now) {
		r.measure(now)
	}
	return r.size.ForSplit(d, r.store.sizeLimit()), r.size.Age(now) // another goroutine may still be measuring a new range
}

// countWritten counts what a committed run of apply has changed.
func (r *replica) countWritten(before, after *engine.Stats, requestBytes uint64, now time.Duration) {
	if after.DeleteOps != before.DeleteOps {
		r.size.Deleted(now)
	}
	n := after.PutBytes - before.PutBytes
	if n == 0 && requestBytes == 0 {
		return
	}
	r.size.Wrote(n, requestBytes, r.store.engine.FlushEpoch())
	if r.size.Outgrown(r.store.sizeLimit()) {
		r.measure(now)
		r.store.changes.markUrgent(r)
	}
}

// measure measures the shard. If another goroutine is measuring it, measure does nothing.
func (r *replica) measure(now time.Duration) {
	if !r.size.measuring.TryLock() {
		return
	}
	defer r.size.measuring.Unlock()
	s, d := r.store, r.desc.Load()
	m := r.size.Begin(s.engine.FlushEpoch(), s.sizeLimit(), s.replicas.count.Load())
	rows, requests := []wire.Span{{Start: d.Start, End: d.End}}, requestSpans(d, r.appliedState().Atomic.Generations)
	readTables(s.engine, rows, &m.Rows)
	readTables(s.engine, requests, &m.Requests)
	r.size.Refine(&m, s.sizeLimit(), func() (uint64, bool) { return s.engine.CountBytes(d.Start, d.End, fewKeys) })
	if m.WorthCounting(s.sizeLimit()) {
		countKeys(s.engine, rows, &m.Rows)
		countKeys(s.engine, requests, &m.Requests)
	}
	r.size.Finish(m, d, now)
	s.metrics.measures.Inc()
}

// readTables estimates what the tables hold of some spans. Without spans, the reading stays empty.
func readTables(e *engine.Engine, spans []wire.Span, into *size.Reading) {
	if len(spans) == 0 {
		return
	}
	var sum uint64
	for _, span := range spans {
		sum += e.ApproxBytes(span.Start, span.End)
	}
	into.Found(sum)
}

// countKeys lowers a reading to the exact size, if the spans have few keys.
func countKeys(e *engine.Engine, spans []wire.Span, into *size.Reading) {
	var sum uint64
	for _, span := range spans {
		n, whole := e.CountBytes(span.Start, span.End, countedKeys)
		if !whole {
			return
		}
		sum += n
	}
	into.Counted(sum)
}

// requestSpans returns the stored keys of those generations of a shard's request records that are in use.
func requestSpans(d *base.Descriptor, generations uint8) (out []wire.Span) {
	if generations == 0 {
		return nil
	}
	for g, span := range engine.RequestSpans(d.Start, d.End) {
		if generations&(1<<g) != 0 {
			out = append(out, span)
		}
	}
	return out
}

// followCompactions has the shards measured again from which the engine has dropped garbage. An idle shard would otherwise keep
// its old size for up to an hour.
func followCompactions(ctx context.Context, s *Store) {
	for ctxutil.Await(ctx, s.engine.Compacted()) {
		lo, hi := s.engine.TakeCompacted()
		s.replicas.RLock()
		for _, r := range s.replicas.byShard {
			if d := r.desc.Load(); d != nil && bytes.Compare(lo, d.End) < 0 && bytes.Compare(d.Start, hi) < 0 {
				r.size.Forget()
				s.changes.mark(r)
			}
		}
		s.replicas.RUnlock()
	}
}
