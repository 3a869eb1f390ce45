// Package size estimates how much of a store's disk a shard takes, and decides when to measure that again. It takes counts and times,
// and never reads the disk or a clock.
//
// A measurement is what Pebble's tables hold of the range plus what was written to memtables that are not flushed. Bytes written
// later are added, so the size is never far too low. It can be too high until the next measurement, by the shard's bytes in a flush
// that ran beside this one or fell behind by two memtables.
//
// A shard is measured again once the writes make up a sixteenth of the size, and, if somebody asks, after deletions and some time
// after the last writes, since compactions follow them. The time between two measurements doubles each time, up to an hour. It also
// doubles, up to a few minutes, while a shard gets only a trickle of writes. Sizes are those of one disk and never replicated (S4).
//
// Both parts are rough for a shard with few keys that a split or merge has just made. Pebble counts whole blocks, and a block of keys
// stands for about a thousand values in blob files. The bytes in memtables are divided by a guess. Such a shard's rows are therefore
// counted one by one; see Estimate.Refine.
//
// The size includes the request records, whose number has no other bound. It leaves out the records of sessions and of batches.
// Package apply limits those to a few dozen MiB, and a split would not divide them.
package size

import (
	"bytes"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/defaults"
)

const (
	// sizeFraction is the part of the size that may be written before the shard is measured again.
	sizeFraction = 16
	// remeasureFirst and remeasureLast bound the time between looks at a shard that nobody writes to.
	remeasureFirst = 10 * time.Second
	remeasureLast  = time.Hour
	// A shard that gets less than 1/trickleFraction of Limit.unit between two measurements, 256 KiB by default, is measured less and
	// less often, but at least every remeasureTrickle. Its size is too high by at most what it has got in that time.
	trickleFraction  = 256
	remeasureTrickle = 160 * time.Second
	// remeasurePerReplica lengthens the first wait on a store with many replicas, which all begin to wait at its start.
	remeasurePerReplica = 20 * time.Millisecond
	// fullAge is how old the measurement may be on which a write is refused.
	fullAge = time.Second
)

// Limit is the size in bytes at which shards split. If it is not positive, they never do.
type Limit int64

// Full returns the size at which leaders refuse writes that add bytes, or 0 for none.
func (l Limit) Full() uint64 { return uint64(max(l, 0)) * 2 }

// unit is a size from which on it matters how large a shard is.
func (l Limit) unit() uint64 {
	if l > 0 {
		return uint64(l / 4)
	}
	return defaults.SplitBytes / 4
}

// Estimate is a replica's estimate of the size of its data. It is safe for concurrent use, but only one measurement may run at a time.
type Estimate struct {
	rows, requests part

	tables   atomic.Uint64 // of both parts in tables, at the last measurement
	at       atomic.Int64  // of the last measurement, on Clock.Boot; 0 never
	due      atomic.Int64  // when to measure again if somebody asks
	stale    atomic.Bool   // deletions, or another range: what was measured may be far too much
	newRange atomic.Bool   // a split or merge since the last measurement
	desc     atomic.Pointer[base.Descriptor]

	// These fields belong to the running measurement.
	wait  time.Duration // until due
	count *rowCount     // nil unless the last count has reached the end of the range
}

// rowCount is the last exact count of a shard's rows. Both sizes include the bytes that were written since.
type rowCount struct {
	exact uint64 // its result
	rough uint64 // what the tables and memtables gave at that time
}

// Bytes returns the size without a new measurement.
func (e *Estimate) Bytes() uint64 { return e.rows.bytes() + e.requests.bytes() }

// RowBytes returns the part of Bytes that is in rows.
func (e *Estimate) RowBytes() uint64 { return e.rows.bytes() }

// RequestBytes returns the part of Bytes that is in request records.
func (e *Estimate) RequestBytes() uint64 { return e.requests.bytes() }

// TableBytes returns what the tables held at the last measurement.
func (e *Estimate) TableBytes() uint64 { return e.tables.Load() }

// ForSplit returns the size by which to decide whether the shard d splits. The size of an earlier range must not cause a split.
func (e *Estimate) ForSplit(d *base.Descriptor, limit Limit) uint64 {
	n := e.Bytes()
	if limit > 0 && !e.covers(d) {
		return min(n, uint64(limit))
	}
	return n
}

// Age returns the time since the last measurement.
func (e *Estimate) Age(now time.Duration) time.Duration { return now - time.Duration(e.at.Load()) }

// DueAt returns the time from which on Due is true.
func (e *Estimate) DueAt() time.Duration { return time.Duration(e.due.Load()) }

// Due reports whether the shard d must be measured before its size is reported.
func (e *Estimate) Due(d *base.Descriptor, now time.Duration) bool {
	return e.at.Load() == 0 || now >= e.DueAt() || !e.covers(d)
}

// DueBeforeRefusal reports whether the shard d must be measured before a write is refused for its size.
func (e *Estimate) DueBeforeRefusal(d *base.Descriptor, now time.Duration) bool {
	return e.Age(now) >= fullAge || !e.covers(d)
}

// Outgrown reports whether so much was written since the last measurement that the next should not wait until somebody asks.
func (e *Estimate) Outgrown(limit Limit) bool {
	measured := e.rows.measured.Load() + e.requests.measured.Load()
	return e.at.Load() != 0 && e.written() >= max(measured, limit.unit())/sizeFraction
}

// covers reports whether the last measurement was of the range of d.
func (e *Estimate) covers(d *base.Descriptor) bool {
	was := e.desc.Load()
	return was == d || was != nil && bytes.Equal(was.Start, d.Start) && bytes.Equal(was.End, d.End)
}

// written returns the bytes that were written since the last measurement.
func (e *Estimate) written() uint64 { return e.rows.written.Load() + e.requests.written.Load() }

// Wrote counts bytes of rows and of request records that went into the memtable of an epoch.
func (e *Estimate) Wrote(rows, requests uint64, epoch engine.FlushEpoch) {
	e.rows.wrote(rows, epoch)
	if requests > 0 {
		e.requests.wrote(requests, epoch)
	}
}

// Deleted notes that rows were deleted. Compactions free the space later. A measurement soon, and those after it, will see that.
func (e *Estimate) Deleted(now time.Duration) {
	if !e.stale.Swap(true) {
		e.due.Store(min(e.due.Load(), int64(now+remeasureFirst)))
	}
}

// Forget has the shard measured when somebody asks next, as after a change of the range.
func (e *Estimate) Forget() {
	e.stale.Store(true)
	e.due.Store(0)
}

// TakeFrom adds a share of another shard's bytes in memtables, since a part of its range comes here.
func (e *Estimate) TakeFrom(from *Estimate, share float64, epoch engine.FlushEpoch) {
	e.rows.wrote(uint64(float64(from.rows.unflushed(epoch))*share), epoch)
	e.requests.wrote(uint64(float64(from.requests.unflushed(epoch))*share), epoch)
	e.newRange.Store(true)
}

// Share keeps a share of the bytes in memtables, as the left side of a split does.
func (e *Estimate) Share(share float64) {
	e.rows.shareUnflushed(share)
	e.requests.shareUnflushed(share)
	e.newRange.Store(true)
}

// Measurement is filled in by the caller between Begin and Finish.
type Measurement struct{ Rows, Requests Reading }

// Reading is the measurement of the rows, or of the request records.
type Reading struct {
	written, unflushed, tables, total uint64
}

// Found records how many bytes the tables hold. A part for which it is not called is empty.
func (r *Reading) Found(tables uint64) { r.tables, r.total = tables, tables+r.unflushed }

// Counted lowers the reading to an exact count.
func (r *Reading) Counted(bytes uint64) { r.total = min(r.total, bytes) }

// WorthCounting reports whether the shard refuses writes, or may be split before it is measured again. An exact count is then
// worth its cost.
func (m *Measurement) WorthCounting(limit Limit) bool {
	total := m.Rows.total + m.Requests.total
	return limit > 0 && total+total/sizeFraction > uint64(limit)
}

// Begin starts a measurement on a store with so many replicas. The caller reads epoch before it reads the tables, so that what is
// flushed in the meantime may be counted twice, but is never missed.
func (e *Estimate) Begin(epoch engine.FlushEpoch, limit Limit, replicas int64) Measurement {
	stale, written := e.stale.Swap(false), e.written()
	switch {
	case stale || written >= limit.unit()/trickleFraction:
		e.wait = remeasureFirst
	case e.wait == 0:
		e.wait = min(max(remeasureFirst, remeasurePerReplica*time.Duration(replicas)), remeasureTrickle)
	case written > 0:
		e.wait = ctxutil.Backoff{Most: remeasureTrickle}.After(e.wait)
	default:
		e.wait = ctxutil.Backoff{Most: remeasureLast}.After(e.wait)
	}
	return Measurement{Rows: e.rows.begin(epoch), Requests: e.requests.begin(epoch)}
}

// Refine replaces the reading of the rows by an exact count, if a split or merge has left the shard with few keys. count returns the
// bytes of the rows, and false if there are too many. Refine calls it again only after a flush or compaction has changed the reading,
// and not while the shard gets many writes.
func (e *Estimate) Refine(m *Measurement, limit Limit, count func() (uint64, bool)) {
	rows, recount := &m.Rows, e.newRange.Swap(false)
	if c := e.count; c != nil {
		c.exact, c.rough = c.exact+rows.written, c.rough+rows.written
		recount = recount || c.rough != rows.total && rows.written < limit.unit()/trickleFraction
	}
	if recount {
		e.count = nil
		if exact, fewKeys := count(); fewKeys {
			e.count = &rowCount{exact: exact, rough: rows.total}
		}
	}
	if c := e.count; c != nil && c.rough == rows.total {
		rows.total = c.exact
	}
}

// Finish records a measurement of the range of d.
func (e *Estimate) Finish(m Measurement, d *base.Descriptor, now time.Duration) {
	e.tables.Store(m.Rows.tables + m.Requests.tables)
	e.rows.record(m.Rows)
	e.requests.record(m.Requests)
	e.desc.Store(d)
	e.at.Store(max(int64(now), 1))
	e.due.Store(int64(now + e.wait))
}

// part is the size of a shard's rows, or of its request records.
type part struct {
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
func (p *part) wrote(n uint64, e engine.FlushEpoch) {
	p.written.Add(n)
	m := &p.mem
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
func (p *part) unflushed(e engine.FlushEpoch) (n uint64) {
	m := &p.mem
	m.Lock()
	defer m.Unlock()
	for _, b := range [...]memBytes{m.now, m.old} {
		if b.epoch >= e.Flushed {
			n += b.bytes
		}
	}
	return n
}

// shareUnflushed keeps a share of the bytes in memtables.
func (p *part) shareUnflushed(share float64) {
	m := &p.mem
	m.Lock()
	defer m.Unlock()
	m.now.bytes = uint64(float64(m.now.bytes) * share)
	m.old.bytes = uint64(float64(m.old.bytes) * share)
}

func (p *part) bytes() uint64 { return p.measured.Load() + p.written.Load() }

func (p *part) begin(e engine.FlushEpoch) Reading {
	return Reading{written: p.written.Load(), unflushed: p.unflushed(e)}
}

func (p *part) record(m Reading) {
	p.measured.Store(m.total)
	p.written.Add(-m.written)
}
