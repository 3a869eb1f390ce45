package compactsched

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/internal/ctxutil"
)

// Backlog is the work that compactions have yet to do. Sizes count tables and the separated values that they refer to. Totals
// count from Open.
type Backlog struct {
	Sublevels int    // of L0
	L0Bytes   uint64 // all of L0
	// DebtBytes is what the levels between L0 and the last one hold beyond their share. Unlike Pebble's estimate it is not
	// multiplied by what moving it down will cost, so that it can be added to L0Bytes and compared with FlushedBytes.
	DebtBytes uint64
	// DebtLimit is the debt that a store of this size can have without hurting reads or wasting space.
	DebtLimit uint64

	MemTableBytes uint64
	FlushedBytes  uint64        // total
	IngestedBytes uint64        // total, into L0
	Busy          time.Duration // total of the time in which at least one compaction ran

	FullMemTables int           // that wait for a flush or are being flushed
	FlushBusy     time.Duration // total of the time that finished flushes took

	// Blocked says why compactions cannot do their work now; empty if they can.
	Blocked string
}

// Meter measures the Backlog. Its event methods never block, because Pebble's events arrive under Pebble's locks.
type Meter struct {
	now            func() time.Duration
	memTable       func() (now, most int64)
	baseLevelBytes atomic.Uint64
	grown          chan struct{} // capacity 1

	mu struct {
		sync.Mutex
		running int
		since   time.Duration // when running last rose from 0
		busy    time.Duration // total before since
		avoided time.Duration // until when Pebble avoids the tables of a compaction that has failed
	}
}

// NewMeter returns a Meter for a store with this size of base level. now is a monotonic clock. memTable returns the size at which
// the memtable is flushed now, and the size at which Pebble would flush it by itself.
func NewMeter(now func() time.Duration, memTable func() (now, most int64), baseLevelBytes int64) *Meter {
	b := &Meter{now: now, memTable: memTable, grown: make(chan struct{}, 1)}
	b.SetBaseLevel(baseLevelBytes)
	return b
}

// SetBaseLevel changes the size of the base level.
func (b *Meter) SetBaseLevel(bytes int64) { b.baseLevelBytes.Store(uint64(bytes)) }

func (b *Meter) CompactionBegan() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.mu.running++; b.mu.running == 1 {
		b.mu.since = b.now()
	}
}

func (b *Meter) CompactionEnded() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.mu.running--; b.mu.running == 0 {
		b.mu.busy += b.now() - b.mu.since
	}
}

// Pebble 2.1 leaves the tables of a failed compaction alone for so long, and for longer if it has met damage.
const avoidedAfterFailure, avoidedAfterDamage = 30 * time.Second, 5 * time.Minute

func (b *Meter) CompactionFailed(err error) {
	d := avoidedAfterFailure
	if pebble.IsCorruptionError(err) {
		d = avoidedAfterDamage
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.mu.avoided = max(b.mu.avoided, b.now()+d)
}

func (b *Meter) failedLately() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.now() < b.mu.avoided
}

func (b *Meter) busyTime() time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.mu.running > 0 {
		return b.mu.busy + b.now() - b.mu.since
	}
	return b.mu.busy
}

// FlushBegan records that a memtable is full.
func (b *Meter) FlushBegan() { ctxutil.Poke(b.grown) }

// TablesAdded records a flush or an ingestion.
func (b *Meter) TablesAdded() { ctxutil.Poke(b.grown) }

// Grown returns a channel, for one reader, that receives a value after FlushBegan and TablesAdded.
func (b *Meter) Grown() <-chan struct{} { return b.grown }

// Measure computes the backlog from Pebble's metrics.
func (b *Meter) Measure(m *pebble.Metrics) Backlog {
	var total, last uint64
	for i := range m.Levels {
		last = uint64(m.Levels[i].AggregateSize())
		total += last
	}
	flushBytes, largest := b.memTable()
	l0, memTable := &m.Levels[0], uint64(flushBytes)
	l := Backlog{
		Sublevels: int(l0.Sublevels), L0Bytes: uint64(l0.AggregateSize()), MemTableBytes: memTable,
		FlushedBytes: l0.TableBytesFlushed + l0.BlobBytesFlushed, IngestedBytes: l0.TableBytesIngested, Busy: b.busyTime(),
		FlushBusy: m.Flush.WriteThroughput.WorkDuration,
		// In the unit of Pebble's stall limit: memtables may be smaller than that, and a large batch counts as one of its own.
		FullMemTables: max(int(m.MemTable.Size/uint64(largest))-1, 0),
	}
	// At rest Pebble leaves at most its base level and about a quarter of all bytes above the last level. The limit is as
	// much again, and for a small store somewhat more than a deep L0.
	between, share := total-l.L0Bytes-last, total/4+b.baseLevelBytes.Load()
	l.DebtBytes, l.DebtLimit = between-min(between, share), max(total/4, 40*memTable)

	if b.failedLately() {
		l.Blocked = "a compaction has failed"
	}
	return l
}

// Pebble stalls writes at these limits.
const (
	MaxMemTables = 4   // full memtables that wait for a flush
	MaxSublevels = 400 // of L0; flushes stop too
)
