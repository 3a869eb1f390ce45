package shard

import (
	"bytes"
	"context"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/loadstats"
)

// Load of a shard. Reads are counted at the replica that serves them, and writes on every replica as they are applied.
// That costs a few atomic adds, no look at the clock and no allocation. One read in loadstats.SampleEvery, and every
// run of apply, is timed. On busy shards the keys of the sampled reads go to a sampler (package loadstats). Whoever
// asks for the rates, or a sample that comes a second after the last update, turns the counts into decayed rates.
// Nothing runs for an idle shard. All of it is in memory: a restart, a snapshot or a new leader begins at zero.

// Load holds a replica's rates per second. Each rate is a moving average with a half-life of loadHalfLife.
type Load struct {
	Reads, Writes         float64 // requests
	ReadBytes, WriteBytes float64 // of answers, and of log entries
	// CPUMicros is an estimate of the processor time in microseconds: the time in reads, by samples, and in apply. It
	// includes waits for the disk there, and leaves out the work of raft and of the network.
	CPUMicros float64
}

// Requests returns reads and writes per second.
func (l Load) Requests() float64 { return l.Reads + l.Writes }

// Bytes returns bytes read and written per second.
func (l Load) Bytes() float64 { return l.ReadBytes + l.WriteBytes }

// Plus adds two loads.
func (l Load) Plus(o Load) Load {
	return Load{
		Reads: l.Reads + o.Reads, Writes: l.Writes + o.Writes, ReadBytes: l.ReadBytes + o.ReadBytes,
		WriteBytes: l.WriteBytes + o.WriteBytes, CPUMicros: l.CPUMicros + o.CPUMicros,
	}
}

// Times scales a load.
func (l Load) Times(f float64) Load {
	return Load{
		Reads: l.Reads * f, Writes: l.Writes * f, ReadBytes: l.ReadBytes * f, WriteBytes: l.WriteBytes * f,
		CPUMicros: l.CPUMicros * f,
	}
}

const (
	// loadHalfLife is how long ago a request counts half.
	loadHalfLife = 10 * time.Second
	// foldAfter is the least time between two updates of the rates. Rates over less time are noise.
	foldAfter = time.Second
)

// load counts a replica's requests, bytes and CPU time.
type load struct {
	reads, readBytes, writes, writeBytes, nanos atomic.Uint64

	folded  atomic.Int64                      // when, on Clock.Boot
	sampler atomic.Pointer[loadstats.Sampler] // nil on shards that are not busy

	rates struct {
		sync.Mutex
		known *rates // nil: there was nothing to count yet
	}
}

type rates struct {
	counted Load // totals at the last fold
	now     Load
}

func (k *rates) load() Load {
	if k == nil {
		return Load{}
	}
	return k.now
}

// knownLocked returns the rates, to change them.
func (l *load) knownLocked() *rates {
	if l.rates.known == nil {
		l.rates.known = &rates{}
	}
	return l.rates.known
}

func (l *load) begin(now time.Duration) { l.folded.Store(int64(now)) }

// totals returns sums in the fields in which a Load otherwise has rates.
func (l *load) totals() Load {
	return Load{
		Reads: float64(l.reads.Load()), Writes: float64(l.writes.Load()), ReadBytes: float64(l.readBytes.Load()),
		WriteBytes: float64(l.writeBytes.Load()), CPUMicros: float64(l.nanos.Load()) / 1000,
	}
}

// fold brings the rates up to date and returns them.
//
// It is the exponential moving average over uneven intervals (A. Eckner, "Algorithms for Unevenly Spaced Time Series:
// Moving Averages and Other Rolling Operators"). What happened in an interval d counts as an even rate over it, and the
// earlier rates keep the weight 2^(-d/halfLife). So the result does not depend on how often somebody asks.
func (l *load) fold(now time.Duration) Load {
	l.rates.Lock()
	defer l.rates.Unlock()
	d := now - time.Duration(l.folded.Load())
	if d < foldAfter {
		return l.rates.known.load()
	}
	total := l.totals()
	l.folded.Store(int64(now))
	if l.rates.known == nil && total == (Load{}) {
		return Load{}
	}
	k := l.knownLocked()
	keep := math.Exp2(-float64(d) / float64(loadHalfLife))
	fresh := total.Plus(k.counted.Times(-1)).Times(float64(time.Second) / float64(d))
	k.now = k.now.Times(keep).Plus(fresh.Times(1 - keep))
	k.counted = total
	return k.now
}

// last returns the rates as of the last fold.
func (l *load) last() Load {
	l.rates.Lock()
	defer l.rates.Unlock()
	return l.rates.known.load()
}

// unfolded reports whether requests have been counted that the rates do not show yet.
func (l *load) unfolded() bool {
	l.rates.Lock()
	defer l.rates.Unlock()
	var counted Load
	if k := l.rates.known; k != nil {
		counted = k.counted
	}
	return l.totals() != counted
}

// share keeps a part of the rates, as the left side of a split does. The samples are dropped, since they are of another
// range.
func (l *load) share(now time.Duration, part float64) {
	l.fold(now)
	l.rates.Lock()
	if k := l.rates.known; k != nil {
		k.now = k.now.Times(part)
	}
	l.rates.Unlock()
	l.sampler.Store(nil)
}

// inherit starts with a part of another replica's rates, as the right-hand side of a split does.
func (l *load) inherit(from *load, now time.Duration, part float64) {
	begin := rates{counted: l.totals(), now: from.fold(now).Times(part)}
	l.rates.Lock()
	if l.rates.known = nil; begin != (rates{}) {
		l.rates.known = &begin
	}
	l.folded.Store(int64(now))
	l.rates.Unlock()
}

// absorb adds another replica's rates, as a merge does.
func (l *load) absorb(from *load, now time.Duration) {
	add := from.fold(now)
	l.fold(now)
	l.rates.Lock()
	if k := l.rates.known; k != nil || add != (Load{}) {
		k = l.knownLocked()
		k.now = k.now.Plus(add)
	}
	l.rates.Unlock()
	l.sampler.Store(nil)
}

// Splits and merges pass load and size on with the next three methods. Sizes are measured again.

// inheritLoad gives a right-hand side, which is not published yet, its part of the left side's load. It is called
// before shareLoad.
func (s *Store) inheritLoad(r *replica, left *replica, part float64) {
	r.load.inherit(&left.load, s.clock.Boot(), part)
	r.size.rows.takeUnflushed(&left.size.rows, part, s.engine.FlushEpoch())
	r.size.requests.takeUnflushed(&left.size.requests, part, s.engine.FlushEpoch())
}

// shareLoad leaves the left side of a split a part of its load. Its new descriptor is published.
func (s *Store) shareLoad(r *replica, part float64) {
	r.load.share(s.clock.Boot(), part)
	r.size.rows.shareUnflushed(part)
	r.size.requests.shareUnflushed(part)
	r.size.forget()
}

// absorbLoad adds the load of a shard that was merged into this one. The new descriptor is published.
func (s *Store) absorbLoad(r *replica, right *replica) {
	r.load.absorb(&right.load, s.clock.Boot())
	r.size.rows.takeUnflushed(&right.size.rows, 1, s.engine.FlushEpoch())
	r.size.requests.takeUnflushed(&right.size.requests, 1, s.engine.FlushEpoch())
	r.size.forget()
}

// foldLoad returns the replica's rates. It decides whether the replica's requests are sampled, and whether its load is urgent news.
func (s *Store) foldLoad(r *replica, now time.Duration) Load {
	rate := r.load.fold(now)
	lim := s.splitLimits()
	switch sm := r.load.sampler.Load(); {
	case r.shard == base.MetaShard: // it never splits
	case sm == nil && lim.watched(rate, 1):
		r.load.sampler.CompareAndSwap(nil, loadstats.New(uint64(r.shard), now))
	case sm != nil && !lim.watched(rate, 2): // half, or it would come and go
		r.load.sampler.CompareAndSwap(sm, nil)
	}
	busy := rate.Requests() >= urgentRequests || rate.Bytes() >= urgentBytes || r.load.sampler.Load() != nil
	if busy && r.lead.Load().leads {
		s.changes.markUrgent(r)
	}
	return rate
}

// timed is a running read. start is not 0 if the read is sampled.
type timed struct{ start time.Duration }

// countApplied counts the log entries of a committed run and the time that they took.
func (s *Store) countApplied(r *replica, ents []raftpb.Entry, took, now time.Duration) {
	var ops, bytes uint64
	for i := range ents {
		if len(ents[i].Data) == 0 || ents[i].Type != raftpb.EntryNormal {
			continue
		}
		if h, _, err := wire.DecodeEntry(ents[i].Data); err == nil {
			ops += uint64(h.Count)
			bytes += uint64(len(ents[i].Data))
		}
		if _, raises := wire.RaiseOf(ents[i].Data); raises {
			ops--
		}
	}
	if ops == 0 {
		return
	}
	l := &r.load
	l.writes.Add(ops)
	l.writeBytes.Add(bytes)
	l.nanos.Add(uint64(max(took, 0)))
	s.changes.mark(r)
	if now-time.Duration(l.folded.Load()) >= foldAfter {
		s.foldLoad(r, now)
	}
}

// SplitLimits say when a shard should be split. In each field, 0 selects the default and a negative value disables the limit.
type SplitLimits struct {
	// Bytes is the size on disk at which a shard splits, 256 MiB. At twice that its leader refuses writes that add
	// bytes. Smaller shards move and recover faster and cost more groups.
	Bytes int64
	// Requests is the number of reads and writes per second at which a shard splits by load, 2500: at the 45 to 90 us of
	// the servers' CPU that an operation of a mixed workload was measured to take, between a tenth and a quarter of a
	// core, so that a handful of such shards fills a small machine and there is something to spread.
	Requests float64
	// RequestBytes is the number of bytes read and written per second at which a shard splits by load, 32 MiB: what
	// a node moves for snapshots by default, so that a shard can be moved faster than it is written.
	RequestBytes float64
	// CPUMicros is the estimate of CPU at which a shard splits by load, 500,000 us per second: half of a core. Scans, and
	// writes with large values, come to it before they come to the others.
	CPUMicros float64
}

// WithDefaults returns the limits with the default where a field is zero.
func (l SplitLimits) WithDefaults() SplitLimits {
	orElse(&l.Bytes, defaults.SplitBytes)
	orElse(&l.Requests, defaults.SplitLoadRequests)
	orElse(&l.RequestBytes, defaults.SplitLoadBytes)
	orElse(&l.CPUMicros, defaults.SplitCPUMicros)
	return l
}

// busy reports whether a load calls for a split.
func (l *SplitLimits) busy(rate Load) bool {
	return l.Requests > 0 && rate.Requests() >= l.Requests || l.RequestBytes > 0 && rate.Bytes() >= l.RequestBytes ||
		l.CPUMicros > 0 && rate.CPUMicros >= l.CPUMicros
}

// From these rates on requests are sampled. The samples of a shard take some 25 KiB.
const (
	watchedRequests = 100
	watchedBytes    = 4 << 20
	watchedMicros   = 20_000
)

// watched reports whether the requests of a shard are to be sampled. over is the factor by which the load may be below
// the limits.
func (l *SplitLimits) watched(rate Load, over float64) bool {
	requests, size := float64(watchedRequests), float64(watchedBytes)
	if l.Requests > 0 {
		requests = min(requests, l.Requests/4)
	}
	if l.RequestBytes > 0 {
		size = min(size, l.RequestBytes/4)
	}
	return rate.Requests()*over >= requests || rate.Bytes()*over >= size || rate.CPUMicros*over >= watchedMicros
}

func (s *Store) splitLimits() *SplitLimits { return s.split.Load() }

// SetSplitLimits changes when shards count as due for a split, and when their leaders here refuse writes. Zero fields
// mean the default. The limits hold until the next start.
func (s *Store) SetSplitLimits(l SplitLimits) {
	l = l.WithDefaults()
	s.split.Store(&l)
}

// LoadSample is what a leader has learned from the requests that it sampled in the last whole window of ten seconds. It is zero for
// a shard that has had less than about a hundred requests per second, or has not had more for long enough.
type LoadSample struct {
	Split LoadSplit
	// HotKeys are the busiest keys, busiest first, among the Sampled requests. Only requests on single keys count.
	HotKeys []HotKey
	Sampled uint64
}

// LoadSplit says where a busy shard could be split to divide its load.
type LoadSplit struct {
	// Key is where to split, a routing key strictly inside the shard; nil if no key divides the load.
	Key []byte
	// Left, Right and Across are the shares of the load that end before the key, start behind it and reach across it.
	Left, Right, Across float64
	// HotKey carries HotShare of the load, at least half; nil if there is none. Then Key is nil.
	HotKey   []byte
	HotShare float64
	// Samples is the number of requests in the sample.
	Samples int
}

// HotKey is one of the busiest keys of a shard.
type HotKey struct {
	Key []byte // routing key
	// Share of the shard's requests, at most this; it may be too high by Error, never too low.
	Share, Error float64
}

// LoadSample returns the sample of a shard that this store leads, with up to hotKeys of its busiest keys. The split key is never
// inside a group of keys. Errors: *NotFoundError, *FaultedError, *NotLeaderError.
func (s *Store) LoadSample(shard base.ShardID, hotKeys int, groups ...engine.KeyGroup) (LoadSample, error) {
	r, err := s.leading(shard)
	if err != nil {
		return LoadSample{}, err
	}
	now := s.clock.Boot()
	s.foldLoad(r, now)
	sm := r.load.sampler.Load()
	if sm == nil {
		return LoadSample{}, nil
	}
	top, sampled := sm.HotKeys(hotKeys, now)
	out := LoadSample{Split: LoadSplit(sm.Divide(r.desc.Load(), groups, now)), Sampled: sampled}
	for _, k := range top {
		out.HotKeys = append(out.HotKeys, HotKey(k))
	}
	return out, nil
}

// leading returns the replica of a shard that this store leads.
func (s *Store) leading(shard base.ShardID) (*replica, error) {
	r, err := s.replicas.find(shard)
	if err != nil {
		return nil, err
	}
	if l := r.lead.Load(); !l.leads {
		return nil, &NotLeaderError{Shard: shard, Leader: l.store}
	}
	return r, nil
}

// Size of a shard. It is measured as what Pebble's tables hold of the range plus what was written to memtables that are
// not flushed. Bytes written later are added, so the size is never far too low. A shard is measured again by the apply
// worker once the writes make up a sixteenth of the size, and, if somebody asks, after deletions and some time after
// the last writes, since compactions follow them. The time between two measurements doubles each time, up to an hour.
// It also doubles, up to a few minutes, while a shard gets only a trickle of writes.
// Nothing walks over all shards to measure them. Sizes are those of this store's disk and never replicated (S4).
//
// The size includes the request records, whose number has no other bound. It leaves out the records of sessions and of batches.
// Package apply limits those to a few dozen MiB, and a split would not divide them.
//
// A shard that is not split in time must not outgrow what can be moved. At twice the size at which shards split, its
// leader refuses writes that add bytes, and still takes deletes. The refusal ends once the shard has a smaller range or
// less data on disk. Such a shard is measured every second. Request records count only against writes that add another
// record, because nobody can delete them early; see sizeAgainst.

const (
	// sizeFraction is the part of the size that may be written before the shard is measured again.
	sizeFraction = 16
	// remeasureFirst and remeasureLast bound the time between looks at a shard that nobody writes to.
	remeasureFirst = 10 * time.Second
	remeasureLast  = time.Hour
	// A shard that gets less than 1/trickleFraction of sizeUnit between two measurements, 256 KiB by default, is measured less and
	// less often, but at least every remeasureTrickle. Its size is too high by at most what it has got in that time.
	trickleFraction  = 256
	remeasureTrickle = 160 * time.Second
	// remeasurePerReplica lengthens the first wait on a store with many replicas, which all begin to wait at its start.
	remeasurePerReplica = 20 * time.Millisecond
	// countedKeys is the most keys that are counted one by one in a shard that seems too large, which takes some 50 ms.
	// A shard with more keys has small values, which stand in the blocks of the tables, so the size of the tables is
	// exact enough.
	countedKeys = 64 << 10
	// fullAge is how old the measurement may be on which a write is refused.
	fullAge = time.Second
)

// shardSize is a replica's estimate of the size of its data.
type shardSize struct {
	rows, requests sizePart

	tables atomic.Uint64 // of both parts in tables, at the last measurement
	at     atomic.Int64  // of the last measurement, on Clock.Boot; 0 never
	due    atomic.Int64  // when to measure again if somebody asks
	stale  atomic.Bool   // deletions, or another range: what was measured may be far too much
	later  bool          // in Store.changes.later; belongs to the caller of Changed
	urgent bool          // in Store.changes.urgent; guarded by its lock
	desc   atomic.Pointer[base.Descriptor]

	measuring sync.Mutex
	wait      time.Duration // until due; guarded by measuring
}

// sizePart is the size of a shard's rows, or of its request records.
type sizePart struct {
	measured atomic.Uint64 // at the last measurement: tables and memtables
	written  atomic.Uint64 // since

	mem struct { // bytes in memtables, the two youngest apart
		sync.Mutex
		now, old memBytes
	}
}

// memBytes counts bytes that were written during one flush epoch of the engine.
type memBytes struct{ epoch, bytes uint64 }

// wrote counts bytes that went into the memtable of an epoch.
func (s *sizePart) wrote(n uint64, e engine.FlushEpoch) {
	s.written.Add(n)
	m := &s.mem
	m.Lock()
	defer m.Unlock()
	if m.now.epoch != e.Now {
		if m.old.epoch < e.Flushed {
			m.old.bytes = 0
		}
		if m.now.epoch >= e.Flushed {
			m.old = memBytes{m.now.epoch, m.old.bytes + m.now.bytes}
		}
		m.now = memBytes{epoch: e.Now}
	}
	m.now.bytes += n
}

// unflushed returns the bytes that are in no table yet.
func (s *sizePart) unflushed(e engine.FlushEpoch) (n uint64) {
	m := &s.mem
	m.Lock()
	defer m.Unlock()
	for _, b := range [...]memBytes{m.now, m.old} {
		if b.epoch >= e.Flushed {
			n += b.bytes
		}
	}
	return n
}

// takeUnflushed adds a part of another shard's bytes in memtables, since a part of its range comes here.
func (s *sizePart) takeUnflushed(from *sizePart, part float64, e engine.FlushEpoch) {
	s.wrote(uint64(float64(from.unflushed(e))*part), e)
}

// shareUnflushed keeps a part of the bytes in memtables.
func (s *sizePart) shareUnflushed(part float64) {
	m := &s.mem
	m.Lock()
	defer m.Unlock()
	m.now.bytes = uint64(float64(m.now.bytes) * part)
	m.old.bytes = uint64(float64(m.old.bytes) * part)
}

func (s *sizePart) bytes() uint64 { return s.measured.Load() + s.written.Load() }

// sizeReading is a measurement of a sizePart that is not recorded yet.
type sizeReading struct {
	spans                  []wire.Span
	written, tables, total uint64
}

// read estimates the size of the spans that hold the part.
func (s *sizePart) read(e *engine.Engine, spans []wire.Span) sizeReading {
	// Read before the tables: what is flushed in the meantime may be counted twice, but is never missed.
	epoch := e.FlushEpoch()
	m := sizeReading{spans: spans, written: s.written.Load()}
	if len(spans) == 0 {
		return m
	}
	mem := s.unflushed(epoch)
	for _, span := range spans {
		m.tables += e.ApproxBytes(span.Start, span.End)
	}
	m.total = m.tables + mem
	return m
}

// count lowers the estimate to the exact size, if the spans have few keys.
func (m *sizeReading) count(e *engine.Engine) {
	var sum uint64
	for _, span := range m.spans {
		n, whole := e.CountBytes(span.Start, span.End, countedKeys)
		if !whole {
			return
		}
		sum += n
	}
	m.total = min(m.total, sum)
}

func (s *sizePart) record(m sizeReading) {
	s.measured.Store(m.total)
	s.written.Add(-m.written)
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

// bytes returns the size without a new measurement.
func (s *shardSize) bytes() uint64 { return s.rows.bytes() + s.requests.bytes() }

// written returns the bytes that were written since the last measurement.
func (s *shardSize) written() uint64 { return s.rows.written.Load() + s.requests.written.Load() }

// sizeAgainst returns the size of the parts to which an operation adds. The leader compares it with the limit.
func (s *shardSize) sizeAgainst(op *wire.Op) (n uint64) {
	if addsBytes(op) {
		n += s.rows.bytes()
	}
	if op.HasRequestID() {
		n += s.requests.bytes()
	}
	return n
}

// age returns the time since the last measurement.
func (s *shardSize) age(now time.Duration) time.Duration { return now - time.Duration(s.at.Load()) }

// measure measures the shard of r. If another goroutine is measuring it, measure does nothing.
func (s *shardSize) measure(r *replica, now time.Duration) {
	if !s.measuring.TryLock() {
		return
	}
	defer s.measuring.Unlock()
	store, d := r.store, r.desc.Load()
	stale, written := s.stale.Swap(false), s.written()
	switch {
	case stale || written >= uint64(store.splitLimits().sizeUnit())/trickleFraction:
		s.wait = remeasureFirst
	case s.wait == 0:
		s.wait = min(max(remeasureFirst, remeasurePerReplica*time.Duration(store.replicas.count.Load())), remeasureTrickle)
	case written > 0:
		s.wait = ctxutil.Backoff{Most: remeasureTrickle}.After(s.wait)
	default:
		s.wait = ctxutil.Backoff{Most: remeasureLast}.After(s.wait)
	}
	rows := s.rows.read(store.engine, []wire.Span{{Start: d.Start, End: d.End}})
	requests := s.requests.read(store.engine, requestSpans(d, r.appliedState().Atomic.Generations))
	total := rows.total + requests.total
	if limit := store.splitLimits().Bytes; limit > 0 && total+total/sizeFraction > uint64(limit) {
		// The shard refuses writes, or may be split before it is measured again. If it has few keys, an exact count is worth its cost.
		rows.count(store.engine)
		requests.count(store.engine)
	}
	s.tables.Store(rows.tables + requests.tables)
	s.rows.record(rows)
	s.requests.record(requests)
	s.desc.Store(d)
	s.at.Store(max(int64(now), 1))
	s.due.Store(int64(now + s.wait))
	store.metrics.measures.Inc()
}

// sizeNow returns the size. It measures the shard first if that is due.
func (s *shardSize) sizeNow(r *replica, now time.Duration) (bytes uint64, age time.Duration) {
	store, d := r.store, r.desc.Load()
	if d == nil {
		return 0, 0
	}
	if s.at.Load() == 0 || int64(now) >= s.due.Load() || !sameRange(s.desc.Load(), d) {
		s.measure(r, now)
	}
	bytes = s.bytes()
	// Another goroutine may still be measuring the new range. The size of the old one must not cause a split.
	if limit := store.splitLimits().Bytes; limit > 0 && !sameRange(s.desc.Load(), d) {
		bytes = min(bytes, uint64(limit))
	}
	return bytes, s.age(now)
}

func sameRange(a, b *base.Descriptor) bool {
	return a == b || a != nil && bytes.Equal(a.Start, b.Start) && bytes.Equal(a.End, b.End)
}

// forget has the shard measured when somebody asks next, as after a change of the range.
func (s *shardSize) forget() {
	s.stale.Store(true)
	s.due.Store(0)
}

// followCompactions has the shards measured again from which the engine has dropped garbage. An idle shard would otherwise keep
// its old size for up to an hour.
func followCompactions(ctx context.Context, s *Store) {
	for ctxutil.Await(ctx, s.engine.Compacted()) {
		lo, hi := s.engine.TakeCompacted()
		s.replicas.RLock()
		for _, r := range s.replicas.byShard {
			if d := r.desc.Load(); d != nil && bytes.Compare(lo, d.End) < 0 && bytes.Compare(d.Start, hi) < 0 {
				r.size.forget()
				s.changes.mark(r)
			}
		}
		s.replicas.RUnlock()
	}
}

// countWritten counts what a committed run of apply has changed.
func (s *shardSize) countWritten(r *replica, before, after *engine.Stats, requestBytes uint64, now time.Duration) {
	if after.DeleteOps != before.DeleteOps && !s.stale.Swap(true) {
		// Compactions free the space later. A measurement soon, and those after it, will see that.
		s.due.Store(min(s.due.Load(), int64(now+remeasureFirst)))
	}
	n := after.PutBytes - before.PutBytes
	if n == 0 && requestBytes == 0 {
		return
	}
	epoch := r.store.engine.FlushEpoch()
	s.rows.wrote(n, epoch)
	if requestBytes > 0 {
		s.requests.wrote(requestBytes, epoch)
	}
	measured := s.rows.measured.Load() + s.requests.measured.Load()
	if s.at.Load() != 0 && s.written() >= max(measured, uint64(r.store.splitLimits().sizeUnit()))/sizeFraction {
		s.measure(r, now)
		r.store.changes.markUrgent(r)
	}
}

// sizeUnit is a size from which on it matters how large a shard is.
func (l *SplitLimits) sizeUnit() int64 {
	if b := l.Bytes; b > 0 {
		return b / 4
	}
	return defaults.SplitBytes / 4
}

// fullBytes returns the size at which leaders refuse writes that add bytes, or 0 for none.
func (l *SplitLimits) fullBytes() uint64 { return uint64(max(l.Bytes, 0)) * 2 }
