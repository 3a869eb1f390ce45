// Package changelog is the history of one store (docs/design/reads.md). It keeps recent changes and the rows as they were before
// them, for watches and for reads at a version. The history belongs to keys and not to replicas, so splits and merges do not concern
// it. The package stores nothing on disk, and never makes apply wait for a reader: at its limit it drops something, and knows what.
//
//	changelog.go  Log, what apply tells it, and its budget
//	window.go     the changes of the last seconds to all keys
//	followed.go   the changes of the ranges that watches follow
//	readers.go    the bases from which versions are read, and the readers that keep them
//	besteffort.go the readers that will probably not go on
//	limits.go     who loses what at the limits of memory and disk
//	rows.go       reads the rows at a version
//	removals.go   remembers where rows were removed
package changelog

import (
	"bytes"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// Config configures a Log.
type Config struct {
	// Engine has the rows. The Log must be closed before it.
	Engine *engine.Engine
	// Limit bounds the memory, in bytes.
	Limit int64
	// DiskLimit bounds the bytes of obsolete files that readers and views keep. 0: a quarter of the disk.
	DiskLimit uint64
	// Linger is how long the changes of a range are kept after its last follower, for one that comes back.
	Linger time.Duration
}

// Log is the history of a store. It is safe for concurrent use.
//
// Apply encodes each change once, into the window, which is a queue of segments. The changes alone would not give old rows, because
// a put does not read the row that it replaces. So from time to time the Log pins the rows of the engine. Such a pin, with its place
// in the window, is a base. The rows at a version are those of an earlier base, plus the changes from there up to the version.
//
//	            gone    |          the window
//	changes   . . . . . | 103 104 105 | 106 107 108 | 109
//	bases     A         | B           | C       D   | E
//	          '- 98 99
//
// When a segment leaves the window, so do its bases, and only what somebody needs stays:
//
//   - A reader at version 99 keeps base A and a copy of the changes 98 and 99. It keeps none of the later changes, however long it
//     reads. The rows that those have replaced are in the engine's files, which the pin keeps.
//   - The History of a followed range keeps the changes of that range. It has shared their bytes with the window from the start.
//
// Keeping whole segments for readers has failed: each cost a reader megabytes of changes that it did not need.
//
// INVARIANT(window): a change that is committed after a base has pinned the rows is in the window behind that base, or in the
// base's own changes, or its version is at least the base's lost, or a later skip covers its key.
// TestTheHistoryReturnsTheTruthOrNothing tests this.
//
// INVARIANT(budget): the Log takes at most its limit, and the window at most a quarter of it. The type account says who
// gives way at the limit. A page keeps its segments beyond that.
// TestTheHistoryStaysWithinItsMemory tests this.
//
// A store without writes and readers has no segment and no timer.
type Log struct {
	cfg       Config
	blockSize int
	start     time.Time // all other times count from it
	followed  atomic.Pointer[index]

	// ticking is locked during a tick, so that no tick uses the engine after Close. It is locked before mu.
	ticking sync.Mutex

	mu struct {
		sync.Mutex
		closed bool
		timer  *time.Timer
		usage  Usage

		// About all changes that were announced, skipped or left out.
		high     uint64                // the highest version
		removed  removals              // where they have removed rows
		inFlight map[base.ShardID]skip // those that may be committed already, but have not been appended yet
		leftOut  bool                  // one of keyspaceRows was left out
		unknown  time.Duration         // of the last one that is not in the window, or of the start

		window
		followers
		readers
	}
}

// Usage says what a Log keeps. No byte is counted twice.
type Usage struct {
	WindowBytes   int64
	Ranges        int   // that are followed
	FollowedBytes int64 // of their changes, also while these are in the window
	Readers       int
	ReaderBytes   int64 // what is kept for readers alone
}

// New returns an empty Log.
func New(cfg Config) *Log {
	l := &Log{cfg: cfg, start: time.Now(), blockSize: int(min(maxBlockBytes, cfg.Limit/blocksPerLimit))}
	l.mu.removed = newRemovals(cfg.Limit / windowsPerLimit)
	l.mu.started, l.mu.arrived = l.mu.removed, l.mu.removed
	l.mu.inFlight, l.mu.named = make(map[base.ShardID]skip), make(map[uint64]*reader)
	l.mu.nextFrom = wire.NoChange
	return l
}

// Close releases the rows. The Log then keeps nothing for readers.
func (l *Log) Close() {
	l.ticking.Lock()
	defer l.ticking.Unlock()
	l.mu.Lock()
	defer l.unlock()
	l.mu.closed = true
	if l.mu.timer != nil {
		l.mu.timer.Stop()
	}
}

// Usage returns the current figures.
func (l *Log) Usage() Usage {
	l.mu.Lock()
	defer l.mu.Unlock()
	u := l.mu.usage
	u.Readers = l.mu.byRenewal.Len()
	return u
}

func (l *Log) now() time.Duration { return time.Since(l.start) }

// Keeps reports whether the changes of a shard belong in the window.
func Keeps(d *base.Descriptor) bool { return string(d.Start) < string(base.UserEnd()) }

// keyspaceRows is the span of the rows of all keyspaces.
var keyspaceRows = wire.Span{Start: base.UserKey([]byte(base.KeyspaceRoot)), End: base.PrefixEnd(base.UserKey([]byte(base.KeyspaceRoot)))}

// leavesOutLocked reports whether some changes stay out of the window, and then notes that they are missing.
//
// Keyspaces store their own history, so a copy of their changes would only use memory and displace the changes of other keys.
// Once such changes were left out, their rows have no Past. The window takes them only while there are readers, because a reader
// at a version cannot tell the rows of a keyspace from other keys below the same prefix.
func (l *Log) leavesOutLocked(events []feed.Event) bool {
	for i := range events {
		if e := &events[i]; !keyspaceRows.Contains(e.Key) || e.IsRange() && string(e.Value) > string(keyspaceRows.End) {
			return false
		}
	}
	if l.hasReadersLocked() {
		return false
	}
	low, high := versionsOf(events)
	l.mu.leftOut, l.mu.high = true, max(l.mu.high, high)
	if slices.ContainsFunc(events, func(e feed.Event) bool { return e.Kind != feed.Put }) {
		l.mu.removed.add(removalOf(keyspaceRows.Start, keyspaceRows.End, events[len(events)-1].Timestamp))
	}
	l.addSkipLocked(skip{Span: keyspaceRows, low: low, cause: wire.LossSilence}, low)
	return true
}

// Announce must be called before some changes of a shard are committed, so that the rows are pinned without them. Rows that are
// pinned between that and Append may lack a row that the changes remove, and with it the only evidence of an earlier put.
func (l *Log) Announce(shard *base.Descriptor, events []feed.Event) {
	if len(events) == 0 || !Keeps(shard) {
		return
	}
	low, high := versionsOf(events)
	found := removalsIn(events)
	l.mu.Lock()
	defer l.unlock()
	if l.leavesOutLocked(events) {
		return
	}
	l.prepareLocked()
	l.mu.inFlight[shard.Shard] = skip{Span: wire.Span{Start: shard.Start, End: shard.End}, low: low}
	l.mu.high = max(l.mu.high, high)
	l.mu.removed.add(found...)
}

// Append records the committed changes of a shard. It copies them, and returns the histories that have grown, for Wake.
func (l *Log) Append(shard *base.Descriptor, events []feed.Event) (grown []*History) {
	if len(events) == 0 {
		return nil
	}
	shared, encoded, grown := l.followed.Load().encode(shard, events)
	if shared == nil && !Keeps(shard) {
		return nil
	}
	l.mu.Lock()
	defer l.unlock()
	l.addBatchLocked(shared)
	delete(l.mu.inFlight, shard.Shard)
	if Keeps(shard) && !l.leavesOutLocked(events) { // the last reader may have ended since Announce
		l.recordLocked(shard, events, shared, encoded)
	}
	if shared != nil && shared.live == 0 { // its histories were dropped while it was encoded
		l.removeBatchLocked(shared)
	}
	return grown
}

// Skip records that a span has reached a timestamp by changes that were not appended, and wakes its followers. The changes have at least
// the version low, which is 0 if that is unknown. cause is what a reader is told who needs them.
func (l *Log) Skip(span wire.Span, low, timestamp uint64, cause wire.Loss) {
	l.mu.Lock()
	defer l.unlock()
	l.followed.Load().each(span.Start, span.End, func(h *History) bool {
		h.raiseLocked(string(span.Start), string(span.End), timestamp)
		h.wakeLocked()
		return true
	})
	if string(span.Start) >= string(base.UserEnd()) {
		return
	}
	l.mu.high = max(l.mu.high, timestamp)
	l.mu.removed.add(removalOf(span.Start, span.End, timestamp))
	switch cause {
	case wire.LossRestart:
		l.mu.started.add(removalOf(span.Start, span.End, timestamp))
	case wire.LossMoved:
		l.mu.arrived.add(removalOf(span.Start, span.End, timestamp))
	}
	from := timestamp
	if low != 0 {
		from = low
	}
	l.skipLocked(skip{Span: wire.Span{Start: bytes.Clone(span.Start), End: bytes.Clone(span.End)}, low: low, cause: cause}, from)
	// A replica that was removed has not appended its last changes.
	maps.DeleteFunc(l.mu.inFlight, func(_ base.ShardID, k skip) bool { return overlap(k.Span, span) })
}

// unlock drops what exceeds the limits, and unlocks. Releasing a pin may wait for the engine, so it comes last.
func (l *Log) unlock() {
	u := &l.mu.usage
	// The bases share the record of removals. The window does not count the present one, nor that of its oldest bases.
	limit := l.cfg.Limit - 2*l.mu.removed.bytes() - l.mu.started.bytes() - l.mu.arrived.bytes()
	windowLimit := l.cfg.Limit/windowsPerLimit - l.mu.removed.bytes()
	for len(l.mu.segments) > 0 && (l.mu.closed || u.WindowBytes+l.mu.sharedBytes > windowLimit) {
		l.retireLocked()
	}
	if l.mu.mayHaveOldBases {
		l.dropOldBasesLocked(nil)
	}
	for l.mu.closed && l.dropReadersLocked() {
	}
	for u.WindowBytes+u.FollowedBytes+u.ReaderBytes > limit && l.freeLocked() {
	}
	spareBytes := min(windowLimit-u.WindowBytes-l.mu.sharedBytes, limit-u.WindowBytes-u.FollowedBytes-u.ReaderBytes)
	if len(l.mu.segments) == 0 {
		l.mu.spare = nil
	} else if fit := int(max(spareBytes, 0) / int64(max(l.blockSize, 1))); fit < len(l.mu.spare) {
		l.mu.spare = slices.Delete(l.mu.spare, fit, len(l.mu.spare))
	}
	unused := l.mu.unused
	l.mu.unused = nil
	l.mu.Unlock()
	for _, rows := range unused {
		rows.Release()
	}
}

// startTimerLocked makes sure that a tick comes.
func (l *Log) startTimerLocked() {
	if l.mu.timer == nil && !l.mu.closed {
		l.mu.timer = time.AfterFunc(tick, l.age)
	}
}

// age runs at each tick while there are segments, bases or readers. It drops those that are too old, or keep too many files.
func (l *Log) age() {
	l.ticking.Lock()
	defer l.ticking.Unlock()
	if l.mu.closed { // Close holds both locks
		return
	}
	level, _, _, _ := l.cfg.Engine.Space()
	files := l.cfg.Engine.KeptBytes()

	l.mu.Lock()
	defer l.unlock()
	for _, s := range l.mu.segments {
		s.ticks++
	}
	for len(l.mu.segments) > 0 && l.mu.segments[0].ticks > int(Window/tick) {
		l.retireLocked()
	}
	l.ageReadersLocked(files, level != engine.SpaceOK)
	if len(l.mu.bases) > 0 || l.mu.byRenewal.Len() > 0 {
		l.mu.timer.Reset(tick)
	} else {
		l.mu.timer = nil
	}
}

// versionsOf returns the lowest and the highest version of some changes. A prepared batch may commit below earlier changes.
func versionsOf(events []feed.Event) (low, high uint64) {
	low = wire.NoChange
	for i := range events {
		low, high = min(low, events[i].Version), max(high, events[i].Version)
	}
	return low, high
}

func overlap(a, b wire.Span) bool {
	return string(a.Start) < string(b.End) && string(b.Start) < string(a.End)
}

// concerns reports whether an event is about a key of a span.
func concerns(e *feed.Event, span wire.Span) bool {
	return span.Contains(e.Key) || e.IsRange() && overlap(span, wire.Span{Start: e.Key, End: e.Value})
}
