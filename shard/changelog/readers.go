package changelog

import (
	"bytes"
	"cmp"
	"container/list"
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// Which bases stay. The base of a version is the newest one whose pinned rows show no higher version. The version of an idle shard
// may be hours old, and then there is no such base. It is then the oldest one, which is the likeliest to have been pinned before the
// rows changed. A skip with changes up to the version ends that search, because no pin before it can serve.
//
// A reader costs the changes between its base and its version. So while there are readers, bases follow each other closely, and
// most readers begin with a base of their own. These bases have lasting pins, which keep no memtables. Such pins make flushes write
// more, so a store without readers has only a plain pin for each segment.
//
// A reader that has not renewed yet has no name, and only extends the time of its base. So a short reader costs no memory.
// The same holds for a reader of best effort (besteffort.go).

const (
	// basesPerLimit is the share of the limit that the changes between two bases take at most while there are readers. A new
	// reader gets a base of its own unless the last one is less than a block away.
	basesPerLimit = 128
	// baseOverhead, readerOverhead and skipOverhead are about the memory of each beside its keys, names and events.
	baseOverhead   = 1 << 10
	readerOverhead = 256
	skipOverhead   = 128
	// maxLosses bounds the losses whose cause is remembered. Those of one tick share an entry.
	maxLosses = 256
)

// readers is the part of Log.mu that this file is about.
type readers struct {
	bases     []*baseRows   // the oldest first
	nextBase  uint64        // its number
	nextFrom  uint64        // its from
	sinceBase int64         // about the memory that a copy of the changes after the newest base would take
	unused    []*engine.Pin // for unlock to release
	files     uint64        // the last Engine.KeptBytes

	mayHaveOldBases bool          // a base behind the window may have lost its last reader; unlock drops it
	freeingUntil    time.Duration // until when the engine may be deleting the files of idle readers

	named     map[uint64]*reader // by wire.Renewal.Reader
	byRenewal list.List          // of *reader; the one that was renewed longest ago first
	keptUntil time.Duration      // the latest until of any base

	// skips and departures concern the bases before them, and stay as long as those. The oldest come first.
	skips      []skip
	departures []departure

	// What tells the cause of a loss.
	losses  []loss
	started removals // for each key, the timestamp of its replica when the process started
	arrived removals // for each key, the timestamp at which it last arrived in a Raft snapshot
}

// baseRows is a base: the rows of the store at one instant, and their place among the changes. Log.mu guards its fields.
type baseRows struct {
	number  uint64
	rows    *engine.Pin
	lasting bool
	high    uint64   // Log.mu.high at the pin, so the rows show no higher version
	removed removals // Log.mu.removed at the pin
	from    uint64   // the lowest version for which the skips just before it make it the base of their spans
	pinned  time.Duration
	charge  Charge
	refs    int // the Log itself, and each page

	// The changes after the pin begin with record number at of in. Once that segment has left the window, in is nil. kept then has
	// those of the dropped changes whose version is at most version, and lost is the lowest version of the others.
	in    *segment
	at    int
	kept  *segment // nil: there are none
	lost  uint64
	bytes int64 // in Usage.ReaderBytes
	// forgotRemovals says that removed is empty, because no reader of the base had a version below high.
	forgotRemovals bool

	readers        int           // with a name
	until          time.Duration // for how long those without a name need it
	least, version uint64        // of all readers that it has had
	bestEffort     bestEffort
}

// reader is a reader with a name.
type reader struct {
	wire.Renewal
	base           *baseRows // nil: a limit or an operator has ended it
	began, renewed time.Duration
	place          *list.Element // in byRenewal
}

// hasBase is false also between the end of the reader's base and its removal from the reader.
func (r *reader) hasBase() bool { return r.base != nil && r.base.readers > 0 }

// eachReaderLocked iterates over the readers in the order of byRenewal. The loop may remove the reader at hand.
func (l *Log) eachReaderLocked(yield func(*reader) bool) {
	for place := l.mu.byRenewal.Front(); place != nil; {
		r := place.Value.(*reader)
		place = place.Next()
		if !yield(r) {
			return
		}
	}
}

func (r *reader) size() int64 { return int64(readerOverhead + len(r.Owner)) }

// skip says that a span has changes that are in no record.
type skip struct {
	wire.Span
	low    uint64 // their versions are at least this
	before uint64 // the number of the first base that was pinned after them
	cause  wire.Loss
}

// departure says that the store has given up the rows of a span, after it had appended their changes up to a version.
type departure struct {
	wire.Span
	settled uint64
	arrived uint64 // the timestamp at which the rows had arrived in a Raft snapshot, or 0
	before  uint64 // the number of the first base that may lack the rows
}

// loss says why the readers of some versions were ended.
type loss struct {
	least, version uint64
	cause          wire.Loss
	at             time.Duration
}

func sizeOf(s wire.Span) int64 { return int64(skipOverhead + len(s.Start) + len(s.End)) }

func (l *Log) hasReadersLocked() bool { return l.mu.byRenewal.Len() > 0 || l.now() < l.mu.keptUntil }

// HasReaders reports whether the store keeps rows for any reader.
func (l *Log) HasReaders() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.hasReadersLocked()
}

// baseIsDueLocked reports whether the newest segment needs a base at its end.
func (l *Log) baseIsDueLocked(s *segment) bool {
	if len(l.mu.bases) == 0 {
		return true
	}
	last := l.mu.bases[len(l.mu.bases)-1]
	return last.in != s || last.rows.Released() || l.mu.sinceBase >= l.cfg.Limit/basesPerLimit && l.hasReadersLocked()
}

// addBaseLocked pins the rows, at the end of the newest segment.
func (l *Log) addBaseLocked(s *segment) {
	b := &baseRows{
		number: l.mu.nextBase, lasting: l.hasReadersLocked(), high: l.mu.high, removed: l.mu.removed, from: l.mu.nextFrom, refs: 1,
		in: s, at: len(s.records), lost: wire.NoChange, least: wire.NoChange,
	}
	b.rows = l.cfg.Engine.Pin(b.lasting)
	if b.lasting && b.from != wire.NoChange { // until dropOldBasesLocked has found out whether a reader needs it
		b.rows.Hold(l.DiskLimit())
	}
	if b.lasting && !b.rows.Released() {
		l.mu.files = l.cfg.Engine.KeptBytes()
	}
	b.pinned, b.charge = l.now(), NewCharge(l.mu.files)
	size := baseOverhead + b.removed.bytes()
	if n := len(l.mu.bases); n > 0 && l.mu.bases[n-1].in != nil && l.mu.bases[n-1].removed.rebuilt == b.removed.rebuilt {
		size -= l.mu.bases[n-1].removed.bytes()
	}
	l.growLocked(s, int(size))
	l.mu.bases = append(l.mu.bases, b)
	l.mu.nextBase, l.mu.nextFrom, l.mu.sinceBase = b.number+1, wire.NoChange, 0
}

// baseLocked returns the base for a span at a version, or nil.
func (l *Log) baseLocked(span wire.Span, version uint64) *baseRows {
	end := l.mu.nextBase
	if d, ok := l.departedLocked(span, version); ok { // what has happened to the keys since does not matter
		end = d.before
	}
	first := l.lastSkipLocked(span, version, end).before
	return l.baseAmongLocked(version, func(b *baseRows) bool { return first <= b.number && b.number < end })
}

// baseAmongLocked returns the base for a version among the eligible ones, or nil.
func (l *Log) baseAmongLocked(version uint64, eligible func(*baseRows) bool) (found *baseRows) {
	for _, b := range slices.Backward(l.mu.bases) {
		if b.lost <= version || b.rows.Released() || !eligible(b) {
			continue
		}
		if b.high <= version {
			return b
		}
		if !b.forgotRemovals {
			found = b
		}
	}
	return found
}

func (b *baseRows) inWindow() bool { return b.in != nil }

// lastSkipLocked returns the last skip before a base that has changes of a span up to a version, or the zero value.
func (l *Log) lastSkipLocked(span wire.Span, version, number uint64) skip {
	for _, k := range slices.Backward(l.mu.skips) {
		if k.before <= number && k.low <= version && overlap(span, k.Span) {
			return k
		}
	}
	return skip{}
}

// skipLocked records a skip; see addSkipLocked. The next change begins a segment and a base.
func (l *Log) skipLocked(k skip, from uint64) {
	l.mu.unknown = l.now()
	l.addSkipLocked(k, from)
	if s := l.newestLocked(); s != nil {
		s.sealed = true
	}
}

// addSkipLocked adds a skip, or joins it to the last one. A busy keyspace repeats the same span with every batch. A later pin cannot
// show the span at a version below from.
func (l *Log) addSkipLocked(k skip, from uint64) {
	if len(l.mu.bases) == 0 {
		return
	}
	k.before, l.mu.nextFrom = l.mu.nextBase, min(l.mu.nextFrom, from)
	if s := l.newestLocked(); s != nil {
		s.skipped = true
	}
	if n := len(l.mu.skips); n > 0 {
		if last := &l.mu.skips[n-1]; last.before == k.before && bytes.Equal(last.Start, k.Start) && bytes.Equal(last.End, k.End) {
			last.low, last.cause = min(last.low, k.low), k.cause
			return
		}
	}
	l.mu.skips = append(l.mu.skips, k)
	l.mu.usage.ReaderBytes += sizeOf(k.Span)
}

// Depart must be called before the rows of a span are removed from the store. All their changes up to the version settled have been
// appended. Readers at those versions can go on reading them here, which the span's new replicas may be too young for.
func (l *Log) Depart(span wire.Span, settled uint64) {
	l.mu.Lock()
	defer l.unlock()
	if len(l.mu.bases) > 0 {
		l.mu.departures = append(l.mu.departures, departure{span, settled, l.mu.arrived.highest(span), l.mu.nextBase})
		l.mu.usage.ReaderBytes += sizeOf(span)
	}
	l.mu.nextBase++                     // so that a later skip is ordered after it
	l.mu.high = max(l.mu.high, settled) // so that those readers keep an earlier base
}

// Departed reports whether the store has given up the first keys of a span after their changes up to a version. Rows then reads them
// without a replica.
func (l *Log) Departed(span wire.Span, version uint64, reverse bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	span, _ = l.firstPartLocked(span, version, reverse)
	_, ok := l.departedLocked(span, version)
	return ok
}

// FormerReaders counts the readers with a name that may need rows which the store has given up.
func (l *Log) FormerReaders() (n int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	var all departure
	for _, d := range l.mu.departures {
		all.settled, all.before = max(all.settled, d.settled), d.before
	}
	for r := range l.eachReaderLocked {
		if r.base != nil && r.base.number < all.before && r.Version <= all.settled {
			n++
		}
	}
	return n
}

// departedLocked returns the first departure of all keys of a span after their changes up to a version.
func (l *Log) departedLocked(span wire.Span, version uint64) (_ departure, ok bool) {
	for _, d := range l.mu.departures {
		if d.settled >= version && (wire.Spans{d.Span}).Covers(span) {
			return d, true
		}
	}
	return departure{}, false
}

// firstPartLocked returns the first keys of a span, in the direction of a page, that have all arrived and departed together. If other
// keys follow, stop is where the page ends; see Rows.StoppedAt.
//
// The keys of one shard may have had different fates. Suppose that [a, m) was on n1 and [m, z) on n2 when a reader began. For their merge,
// [m, z) has moved to n1. Now only n1 has the old rows of the first part, and only n2 those of the second. No node can serve a page that
// has both.
func (l *Log) firstPartLocked(span wire.Span, version uint64, reverse bool) (part wire.Span, stop []byte) {
	endAt := func(bound []byte) {
		if !span.Contains(bound) || bytes.Equal(bound, span.Start) {
			return
		}
		switch last := lastKeyBelow(bound); {
		case !span.Contains(last):
		case reverse:
			span.Start, stop = bound, last
		default:
			span.End, stop = bound, last
		}
	}
	for _, k := range l.mu.skips {
		if k.low <= version {
			endAt(k.Start)
			endAt(k.End)
		}
	}
	for _, d := range l.mu.departures {
		if d.settled >= version {
			endAt(d.Start)
			endAt(d.End)
		}
	}
	return span, stop
}

// lastKeyBelow returns the highest routing key that is below a bound, and not too long to exist.
func lastKeyBelow(bound []byte) []byte {
	last := len(bound) - 1
	if bound[last] == 0 {
		return bound[:last]
	}
	key := bytes.Repeat([]byte{0xff}, max(len(bound), 1+base.MaxKeySize))
	copy(key, bound)
	key[last]--
	return key
}

// Begin gives a reader a base, and keeps it for wire.ProbeKeeps. It then calls choose for the reader's version, and returns
// that. The reader is cheapest if no announced change has a higher one.
func (l *Log) Begin(choose func() uint64) (version uint64) {
	l.mu.Lock()
	defer l.unlock()
	if l.mu.closed {
		return choose()
	}
	until := l.now() + wire.ProbeKeeps
	l.mu.keptUntil = max(l.mu.keptUntil, until)
	s := l.prepareForReaderLocked()
	// A base has its own copy of the removals if there were many since the last.
	if last := l.mu.bases[len(l.mu.bases)-1]; !last.lasting || l.mu.sinceBase > max(int64(l.blockSize), l.mu.removed.bytes()) {
		l.addBaseLocked(s)
	}
	version = choose()
	if b := l.attachLocked(version, (*baseRows).inWindow); b != nil {
		b.until = max(b.until, until)
	}
	return version
}

// Renew keeps what Rows needs for the version of a reader, as far as memory and disk allow. It cannot bring back rows that are lost
// already. The reader has a name, and can thus be listed and ended.
func (l *Log) Renew(renewal wire.Renewal) {
	l.mu.Lock()
	defer l.unlock()
	if renewal.BestEffort {
		l.keepBestEffortLocked(renewal)
		return
	}
	now := l.now()
	r := &reader{Renewal: renewal, began: now, renewed: now}
	if old := l.mu.named[renewal.Reader]; old != nil {
		if old.Version == r.Version && !r.End {
			old.renewed = now
			l.mu.byRenewal.MoveToBack(old.place)
			return
		}
		r.began = old.began
		defer l.removeReaderLocked(old) // last, because the reader may keep its base
	}
	if r.End || l.mu.closed {
		return
	}
	l.mu.named[r.Reader], r.place = r, l.mu.byRenewal.PushBack(r)
	l.mu.usage.ReaderBytes += r.size()
	l.prepareForReaderLocked()
	// Only a reader of another one's version may need an older base. Overlapping scans of an idle shard all have the same version,
	// and would keep that base for ever.
	r.base = l.attachLocked(r.Version, func(b *baseRows) bool {
		return r.Borrowed || b.inWindow() || now < max(b.until, b.bestEffort.resumable)
	})
	if r.base == nil {
		return
	}
	r.base.readers++
	if r.Paged { // its first page had no name
		r.began = min(r.began, r.base.pinned)
	}
}

// prepareForReaderLocked is prepareLocked once there is a reader. No more changes are left out then, so a base must follow those that were.
func (l *Log) prepareForReaderLocked() *segment {
	if s := l.newestLocked(); s != nil && s.skipped {
		s.sealed = true
	}
	return l.prepareLocked()
}

// attachLocked returns the base of a version, or nil, and has it keep the changes up to the version. The caller says for how long.
func (l *Log) attachLocked(version uint64, eligible func(*baseRows) bool) *baseRows {
	b := l.baseAmongLocked(version, eligible)
	if b != nil {
		b.least, b.version = min(b.least, version), max(b.version, version)
		b.rows.Hold(l.DiskLimit())
	}
	return b
}

func (l *Log) removeReaderLocked(r *reader) {
	l.mu.byRenewal.Remove(r.place)
	if l.mu.named[r.Reader] == r {
		delete(l.mu.named, r.Reader)
	}
	l.mu.usage.ReaderBytes -= r.size()
	l.detachLocked(r)
}

func (l *Log) detachLocked(r *reader) {
	b := r.base
	if b == nil {
		return
	}
	r.base = nil
	b.readers--
	if b.readers == 0 && b.in == nil {
		l.mu.mayHaveOldBases = true
	}
}

// dropOldBasesLocked drops the bases that are behind the window, unless a reader needs them. The others copy their changes from a
// segment that has just left the window, unless that is nil.
func (l *Log) dropOldBasesLocked(retired *segment) {
	now := l.now()
	l.mu.mayHaveOldBases = false
	// The spans of the readers are unknown. Those with a skip have their base after it, and the others have it before.
	var wanted uint64 // the highest version of the readers of earlier bases
	l.mu.bases = slices.DeleteFunc(l.mu.bases, func(b *baseRows) bool {
		needed := b.readers > 0 || now < max(b.until, b.bestEffort.until)
		if wanted != 0 && b.from <= wanted {
			needed, b.least, b.version = true, min(b.least, b.from), max(b.version, wanted)
		}
		if needed {
			wanted = max(wanted, b.version)
			b.rows.Hold(l.DiskLimit())
		} else {
			b.rows.Hold(0)
		}
		switch {
		case b.in != nil && b.in != retired:
		case !needed:
			l.releaseBaseLocked(b)
			l.mu.usage.ReaderBytes -= b.bytes
			return true
		case retired != nil:
			l.mu.usage.ReaderBytes -= b.bytes
			b.keep(retired)
			l.mu.usage.ReaderBytes += b.bytes
		}
		return false
	})

	oldest := l.mu.nextBase
	if len(l.mu.bases) > 0 {
		oldest = l.mu.bases[0].number
	}
	for ; len(l.mu.skips) > 0 && l.mu.skips[0].before <= oldest; l.mu.skips = l.mu.skips[1:] {
		l.mu.usage.ReaderBytes -= sizeOf(l.mu.skips[0].Span)
	}
	for ; len(l.mu.departures) > 0 && l.mu.departures[0].before <= oldest; l.mu.departures = l.mu.departures[1:] {
		l.mu.usage.ReaderBytes -= sizeOf(l.mu.departures[0].Span)
	}
}

// keep copies the changes up to the version of the base from a segment that leaves the window.
func (b *baseRows) keep(s *segment) {
	records := s.records
	if b.in == s {
		records, b.in = records[b.at:], nil
		if b.high <= b.least { // its readers need no proof from the removals
			b.removed, b.forgotRemovals = removals{}, true
		}
		b.bytes = baseOverhead + b.removed.bytes()
	}
	if s.low > b.version {
		b.lost = min(b.lost, s.low)
		return
	}
	var shards []*base.Descriptor
	var ends []int // in events, of the changes of each of shards
	var events []byte
	var e feed.Event
	for _, rec := range records {
		if rec.low > b.version {
			b.lost = min(b.lost, rec.low)
			continue
		}
		if n := len(shards); n == 0 || shards[n-1] != rec.shard {
			shards, ends = append(shards, rec.shard), append(ends, 0)
		}
		for rest := rec.events; len(rest) > 0; {
			rest, _ = e.Decode(rest) // encoded by this process
			if e.Version > b.version {
				b.lost = min(b.lost, e.Version)
			} else {
				events = e.Append(events)
				b.bytes += changeOverhead
			}
		}
		ends[len(ends)-1] = len(events)
	}
	if len(events) == 0 {
		return
	}
	if b.kept == nil {
		b.kept = newSegment()
		b.bytes += segmentOverhead
	}
	events = bytes.Clone(events) // without the room for more
	b.bytes += int64(cap(events) + len(shards)*recordOverhead)
	start := 0
	for i, end := range ends {
		b.kept.records, start = append(b.kept.records, record{shard: shards[i], events: events[start:end]}), end
	}
}

func (l *Log) releaseBaseLocked(b *baseRows) {
	b.refs--
	if b.refs == 0 {
		l.mu.unused = append(l.mu.unused, b.rows)
	}
}

// endBaseLocked ends the readers of a base, so that dropOldBasesLocked drops it. The caller takes it from those that have a name.
func (l *Log) endBaseLocked(b *baseRows, cause wire.Loss) {
	if b.readers > 0 || l.now() < max(b.until, b.bestEffort.until) {
		l.noteLossLocked(b.least, b.version, cause)
	}
	b.readers, b.until, b.bestEffort, b.from = 0, 0, bestEffort{}, wire.NoChange
}

// cause says why the engine has released the pin.
func (b *baseRows) cause() wire.Loss {
	if b.rows.KeptMemTables() {
		return wire.LossMemory
	}
	return wire.LossDiskLow
}

func (l *Log) noteLossLocked(least, version uint64, cause wire.Loss) {
	now := l.now()
	if n := len(l.mu.losses); n > 0 {
		if last := &l.mu.losses[n-1]; last.cause == cause && cause != wire.LossClosed && now < last.at+tick {
			last.least, last.version = min(last.least, least), max(last.version, version)
			return
		}
	}
	l.mu.losses = append(l.mu.losses[max(len(l.mu.losses)+1-maxLosses, 0):], loss{least, version, cause, now})
}

// Cause says why Rows cannot give the rows of a span at a version.
func (l *Log) Cause(span wire.Span, version uint64, reverse bool) wire.Loss {
	l.mu.Lock()
	defer l.mu.Unlock()
	span, _ = l.firstPartLocked(span, version, reverse)
	arrived := l.mu.arrived.highest(span)
	d, departed := l.departedLocked(span, version)
	if departed {
		arrived = d.arrived
	}
	switch {
	case version < arrived: // first, so that the client asks the nodes that had the keys before
		return wire.LossMoved
	case version < l.mu.started.highest(span):
		return wire.LossRestart
	}
	if k := l.lastSkipLocked(span, version, l.mu.nextBase); k.before != 0 && !departed && (k.low != 0 || k.cause == wire.LossRestore) {
		return k.cause
	}
	for _, lost := range l.mu.losses {
		if lost.least <= version && version <= lost.version {
			return lost.cause
		}
	}
	for _, b := range l.mu.bases { // the next tick notes this loss
		if b.least <= version && version <= b.version && b.rows.Released() {
			return b.cause()
		}
	}
	return wire.LossSilence
}

// Reader describes a reader that has a name.
type Reader struct {
	// ID is the same on all nodes. Unlike wire.Renewal.Reader, it does not let a client end the reader.
	ID      uint64
	Owner   string
	Version uint64
	// Age is the time since its first renewal at this node, or about that since the first page of a paged scan.
	Age time.Duration
	// KeptBytes is an upper bound on the memory and the obsolete files that it keeps. Readers may share both.
	KeptBytes uint64
}

func (r *reader) id() uint64 {
	sum := sha256.Sum256(binary.BigEndian.AppendUint64(nil, r.Reader))
	return binary.BigEndian.Uint64(sum[:])
}

// Readers returns the n oldest readers that have a name, the oldest first.
func (l *Log) Readers(n int) []Reader {
	type listed struct {
		*reader // of which only the immutable fields are used without the lock
		kept    uint64
	}
	files := l.cfg.Engine.KeptBytes()
	l.mu.Lock()
	all := make([]listed, 0, l.mu.byRenewal.Len())
	for r := range l.eachReaderLocked {
		if r.base != nil {
			all = append(all, listed{r, uint64(r.base.bytes) + r.base.charge.at(files)})
		}
	}
	l.mu.Unlock()
	slices.SortFunc(all, func(a, b listed) int { return cmp.Compare(a.began, b.began) })
	out := make([]Reader, min(n, len(all)))
	for i := range out {
		r := all[i]
		out[i] = Reader{ID: r.id(), Owner: r.Owner, Version: r.Version, Age: l.now() - r.began, KeptBytes: r.kept}
	}
	return out
}

// End ends the reader with a Reader.ID for an operator. Its further renewals keep nothing.
func (l *Log) End(id uint64) {
	l.mu.Lock()
	defer l.unlock()
	for r := range l.eachReaderLocked {
		if r.base != nil && r.id() == id {
			l.noteLossLocked(r.Version, r.Version, wire.LossClosed)
			l.detachLocked(r)
		}
	}
}
