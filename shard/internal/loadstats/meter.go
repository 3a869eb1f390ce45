package loadstats

import (
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// Load holds a replica's rates per second. Each rate is a moving average with a half-life of halfLife.
type Load struct {
	Reads, Writes         float64 // requests
	ReadBytes, WriteBytes float64 // of responses, and of log entries
	// CPUMicros is an estimate of the CPU time in microseconds: the time in reads, by samples, and in apply. It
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
	// halfLife is how long ago a request counts half.
	halfLife = 10 * time.Second
	// foldAfter is the least time between two updates of the rates. Rates over less time are noise.
	foldAfter = time.Second
)

// Meter counts a replica's requests, bytes and CPU time, and turns them into rates. It is safe for concurrent use.
type Meter struct {
	reads, readBytes, writes, writeBytes, nanos atomic.Uint64

	folded  atomic.Int64            // when, on Clock.Boot
	sampler atomic.Pointer[Sampler] // nil on shards that are not busy

	rates struct {
		sync.Mutex
		known *rates // nil: there was nothing to count yet
	}
}

type rates struct {
	counted Load // Totals at the last fold
	now     Load
}

func (k *rates) load() Load {
	if k == nil {
		return Load{}
	}
	return k.now
}

// knownLocked returns the rates, to change them.
func (m *Meter) knownLocked() *rates {
	if m.rates.known == nil {
		m.rates.known = &rates{}
	}
	return m.rates.known
}

// Begin sets the time from which the Meter counts.
func (m *Meter) Begin(now time.Duration) { m.folded.Store(int64(now)) }

// Totals returns sums in the fields in which a Load otherwise has rates.
func (m *Meter) Totals() Load {
	return Load{
		Reads: float64(m.reads.Load()), Writes: float64(m.writes.Load()), ReadBytes: float64(m.readBytes.Load()),
		WriteBytes: float64(m.writeBytes.Load()), CPUMicros: float64(m.nanos.Load()) / 1000,
	}
}

// fold brings the rates up to date and returns them.
//
// It is the exponential moving average over uneven intervals (A. Eckner, "Algorithms for Unevenly Spaced Time Series:
// Moving Averages and Other Rolling Operators"). What happened in an interval d counts as an even rate over it, and the
// earlier rates keep the weight 2^(-d/halfLife). So the result does not depend on how often somebody asks.
func (m *Meter) fold(now time.Duration) Load {
	m.rates.Lock()
	defer m.rates.Unlock()
	d := now - time.Duration(m.folded.Load())
	if d < foldAfter {
		return m.rates.known.load()
	}
	total := m.Totals()
	m.folded.Store(int64(now))
	if m.rates.known == nil && total == (Load{}) {
		return Load{}
	}
	k := m.knownLocked()
	keep := math.Exp2(-float64(d) / float64(halfLife))
	fresh := total.Plus(k.counted.Times(-1)).Times(float64(time.Second) / float64(d))
	k.now = k.now.Times(keep).Plus(fresh.Times(1 - keep))
	k.counted = total
	return k.now
}

// Last returns the rates as of the last fold.
func (m *Meter) Last() Load {
	m.rates.Lock()
	defer m.rates.Unlock()
	return m.rates.known.load()
}

// Unfolded reports whether requests have been counted that the rates do not show yet.
func (m *Meter) Unfolded() bool {
	m.rates.Lock()
	defer m.rates.Unlock()
	var counted Load
	if k := m.rates.known; k != nil {
		counted = k.counted
	}
	return m.Totals() != counted
}

// Share keeps a part of the rates, as the left side of a split does. The samples are dropped, since they are of another
// range.
func (m *Meter) Share(now time.Duration, part float64) {
	m.fold(now)
	m.rates.Lock()
	if k := m.rates.known; k != nil {
		k.now = k.now.Times(part)
	}
	m.rates.Unlock()
	m.sampler.Store(nil)
}

// Inherit starts with a part of another replica's rates, as the right-hand side of a split does.
func (m *Meter) Inherit(from *Meter, now time.Duration, part float64) {
	begin := rates{counted: m.Totals(), now: from.fold(now).Times(part)}
	m.rates.Lock()
	if m.rates.known = nil; begin != (rates{}) {
		m.rates.known = &begin
	}
	m.folded.Store(int64(now))
	m.rates.Unlock()
}

// Absorb adds another replica's rates, as a merge does.
func (m *Meter) Absorb(from *Meter, now time.Duration) {
	add := from.fold(now)
	m.fold(now)
	m.rates.Lock()
	if k := m.rates.known; k != nil || add != (Load{}) {
		k = m.knownLocked()
		k.now = k.now.Plus(add)
	}
	m.rates.Unlock()
	m.sampler.Store(nil)
}

// CountRead counts the start of a read, and reports whether to time it.
func (m *Meter) CountRead() (picked bool) { return Picked(m.reads.Add(1)) }

// CountResponse counts the bytes of a read's response.
func (m *Meter) CountResponse(bytes int) { m.readBytes.Add(uint64(bytes)) }

// CountReadTime counts the duration of a read that was picked, for itself and for those that were not.
func (m *Meter) CountReadTime(took time.Duration) { m.nanos.Add(uint64(took) * SampleEvery) }

// CountWrites counts applied writes, and the time that they took.
func (m *Meter) CountWrites(ops, bytes uint64, took time.Duration) {
	m.writes.Add(ops)
	m.writeBytes.Add(bytes)
	m.nanos.Add(uint64(max(took, 0)))
}

// UpdateDue reports whether Update would compute new rates.
func (m *Meter) UpdateDue(now time.Duration) bool {
	return now-time.Duration(m.folded.Load()) >= foldAfter
}

// Update returns the current rates, and starts or stops the sampling of requests as they call for.
func (m *Meter) Update(shard base.ShardID, lim *Limits, now time.Duration) Load {
	rate := m.fold(now)
	switch sm := m.sampler.Load(); {
	case shard == base.MetaShard: // it never splits
	case sm == nil && lim.watched(rate, 1):
		m.sampler.CompareAndSwap(nil, New(uint64(shard), now))
	case sm != nil && !lim.watched(rate, 2): // half, or it would come and go
		m.sampler.CompareAndSwap(sm, nil)
	}
	return rate
}

// Sampler returns the sampler of a busy shard, or nil.
func (m *Meter) Sampler() *Sampler { return m.sampler.Load() }
