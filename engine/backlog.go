package engine

import (
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"
)

// Backlog is what compactions have yet to do, and what they were given so far. Sizes are bytes of tables and of the values
// that those refer to. Totals count from Open.
type Backlog struct {
	Sublevels int    // of L0
	L0Bytes   uint64 // all of L0
	// DebtBytes is what the levels between L0 and the last one hold beyond their share. Unlike Pebble's estimate it is not
	// multiplied by what moving it down will cost, so that it can be added to L0Bytes and compared with FlushedBytes.
	DebtBytes uint64
	// DebtLimit is the debt that a store of this size bears without harm to reads and space.
	DebtLimit uint64

	MemTableBytes uint64
	FlushedBytes  uint64        // total
	IngestedBytes uint64        // total, into L0
	Busy          time.Duration // total of the time in which at least one compaction ran

	// Blocked says why compactions cannot do their work now; empty if they can.
	Blocked string
}

// backlog follows Pebble's events about tables. They come under Pebble's locks.
type backlog struct {
	e     *Engine
	grown chan struct{} // capacity 1

	mu struct {
		sync.Mutex
		running int
		since   time.Duration // when running left 0
		busy    time.Duration // before that
		avoided time.Duration // until when Pebble avoids the tables of a compaction that has failed
	}
}

func (b *backlog) init(e *Engine) { b.e, b.grown = e, make(chan struct{}, 1) }

func (b *backlog) compactionBegan() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.mu.running++; b.mu.running == 1 {
		b.mu.since = b.e.state.Now()
	}
}

func (b *backlog) compactionEnded() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.mu.running--; b.mu.running == 0 {
		b.mu.busy += b.e.state.Now() - b.mu.since
	}
}

// Pebble 2.1 leaves the tables of a failed compaction alone for so long, and for longer if it has met damage.
const avoidedAfterFailure, avoidedAfterDamage = 30 * time.Second, 5 * time.Minute

func (b *backlog) compactionFailed(err error) {
	d := avoidedAfterFailure
	if pebble.IsCorruptionError(err) {
		d = avoidedAfterDamage
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.mu.avoided = max(b.mu.avoided, b.e.state.Now()+d)
}

func (b *backlog) failedLately() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.e.state.Now() < b.mu.avoided
}

func (b *backlog) busyTime() time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.mu.running > 0 {
		return b.mu.busy + b.e.state.Now() - b.mu.since
	}
	return b.mu.busy
}

func (b *backlog) tablesAdded() {
	select {
	case b.grown <- struct{}{}:
	default:
	}
}

// BacklogGrown returns a channel, for one reader, that has a value after a flush or an ingestion. Nothing else makes the
// backlog grow, so nobody has to poll a store that keeps up.
func (b *backlog) BacklogGrown() <-chan struct{} { return b.grown }

// Backlog returns the present one; ok is false once the engine has ended. It takes Pebble's lock for some microseconds.
func (b *backlog) Backlog() (l Backlog, ok bool) {
	m := b.e.pebbleMetrics()
	if m == nil {
		return l, false
	}
	var total, last uint64
	for i := range m.Levels {
		last = uint64(m.Levels[i].AggregateSize())
		total += last
	}
	l0, memTable := &m.Levels[0], uint64(b.e.opts.MemTableBytes)
	l = Backlog{
		Sublevels: int(l0.Sublevels), L0Bytes: uint64(l0.AggregateSize()), MemTableBytes: memTable,
		FlushedBytes: l0.TableBytesFlushed + l0.BlobBytesFlushed, IngestedBytes: l0.TableBytesIngested, Busy: b.busyTime(),
	}
	// At rest Pebble leaves at most its base level and about a quarter of all bytes above the last level. The limit is as
	// much again, and for a small store somewhat more than a deep L0.
	between, share := total-l.L0Bytes-last, total/4+uint64(b.e.opts.baseLevelBytes())
	l.DebtBytes, l.DebtLimit = between-min(between, share), max(total/4, 40*memTable)

	if level, _, _, _ := b.e.Space(); level == SpaceCritical {
		l.Blocked = "the disk is full"
	} else if b.e.damage.held.Load() > 0 {
		l.Blocked = "they have met a damaged file"
	} else if b.failedLately() {
		l.Blocked = "one of them has failed"
	}
	return l, true
}
