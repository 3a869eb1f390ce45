package router

import (
	"context"
	"errors"
	"iter"
	"math/bits"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

// ErrOutdated says that a Tracker cannot show that a read belongs to the same state as its earlier reads.
var ErrOutdated = errors.New("other writers have changed the data that the transaction was reading")

// Tracker reads the present rows for one run of a transaction, and returns only rows that all existed at one instant (T11). It is
// not safe for concurrent use.
//
// Each response has its shard's watermark, up to which all writes have happened. A row at or below a watermark that the Router knew
// before the instant has not changed since then. That is the usual case, and costs nothing. For a younger row, the Tracker repeats its
// other reads. If they still hold, the instant moves forward. Otherwise the read fails with ErrOutdated.
//
// This is a lazy snapshot (Riegel, Felber and Fetzer, DISC 2006), with one clock for each shard.
type Tracker struct {
	// Reads is what the run depends on, unless Forget was called.
	Reads ReadSet
	// Unproven says that a node has sent no watermark, as below cluster version 6. The reads then need a check with Unchanged.
	Unproven bool
	// Frugal makes a read fail rather than repeat the earlier reads many times, for a caller that can use a Past instead.
	Frugal bool

	r        *Router
	since    uint64            // the value of Router.ticks before the instant
	versions map[string]uint64 // of the keys in Reads, so that a key is listed once
	repeated int               // reads
	forgot   bool
	open     []*openPage // of the scans that are running
}

const (
	// firstTries is how often the first keys of a run are read, as long as they change before they are confirmed.
	firstTries = 3
	// A frugal Tracker repeats freeRepeats reads, and repeatsPerRead more for each of its own.
	freeRepeats    = 1024
	repeatsPerRead = 8
	// lookAheadTimeout bounds the wait for the watermarks of shards that a scan may never reach.
	lookAheadTimeout = 100 * time.Millisecond
)

// NewTracker returns a Tracker without reads.
func (r *Router) NewTracker() *Tracker { return &Tracker{r: r, versions: make(map[string]uint64)} }

// Forget frees the reads so far. The instant can then no longer move. It must not be called during a Scan.
func (t *Tracker) Forget() {
	t.Reads, t.forgot = nil, true
	clear(t.versions)
}

// Get reads keys as GetTracked does. It may also fail with ErrOutdated.
func (t *Tracker) Get(ctx context.Context, keys [][]byte) ([]wire.Answer, error) {
	for try := 1; ; try++ {
		sent := t.r.ticks.Load()
		fresh := make(ReadSet, 0, len(keys))
		answers, err := t.r.GetTracked(ctx, keys, &fresh)
		if err != nil {
			return nil, err
		}
		t.Unproven = t.Unproven || slices.ContainsFunc(answers, func(a wire.Answer) bool { return a.Lag == 0 })
		err = t.admit(ctx, fresh, sent)
		if errors.Is(err, ErrOutdated) && t.empty() && try < firstTries {
			continue
		}
		for _, rd := range fresh {
			if v, ok := t.versions[string(rd.Key)]; !ok || v != rd.Version {
				t.Reads = append(t.Reads, rd)
				t.versions[string(rd.Key)] = rd.Version
			}
		}
		return answers, err
	}
}

// Scan reads a span as ScanTracked does. It may also fail with ErrOutdated.
func (t *Tracker) Scan(ctx context.Context, span wire.Span, o ScanOptions) iter.Seq2[wire.Row, error] {
	return t.r.scanTracked(ctx, span.Start, span.End, o, &t.Reads, true, t)
}

// admitPage is admit for the last of so many pages of a scan.
func (t *Tracker) admitPage(ctx context.Context, c *cursor, p *page, rd Read, pages int) error {
	t.Unproven = t.Unproven || p.lag == 0
	if pages > 2 && !p.last && !t.Unproven && !t.forgot && t.young(&rd) {
		// Without this, a client that knows no watermarks would repeat all its reads at each shard.
		c.lookAhead(ctx, 4*pages)
		if err := t.advance(ctx, ReadSet{rd}, t.r.ticks.Load()); !errors.Is(err, ErrOutdated) {
			return err
		}
		// That has also checked the page itself, whose rows the caller may never take.
	}
	return t.admit(ctx, ReadSet{rd}, p.sent)
}

func (t *Tracker) empty() bool { return len(t.Reads) == 0 && !t.forgot }

// young reports whether the result of a read may have come about after the instant.
func (t *Tracker) young(rd *Read) bool {
	changed := rd.Version
	if rd.End != nil || rd.Version == 0 {
		changed = max(changed, rd.Stamps.Removed)
	}
	e := t.r.cache.at(rd.Key)
	return e == nil || string(rd.End) > string(e.desc.End) || changed > e.watermarks.knownAt(t.since)
}

// admit shows that some reads, which were sent after a tick, were true together with the earlier ones.
func (t *Tracker) admit(ctx context.Context, fresh ReadSet, sent uint64) error {
	if t.empty() {
		t.since = sent
	}
	young, last := 0, 0
	for i := range fresh {
		if t.young(&fresh[i]) {
			young++
			last = i
		}
	}
	switch {
	case young == 0 || t.Unproven:
		return nil
	case young == 1: // its own time is the new instant
		return t.advance(ctx, slices.Concat(fresh[:last], fresh[last+1:]), sent)
	}
	return t.advance(ctx, fresh, t.r.ticks.Load())
}

// advance moves the instant behind a tick, if the earlier reads and some new ones still hold.
func (t *Tracker) advance(ctx context.Context, fresh ReadSet, tick uint64) error {
	t.repeated += len(t.Reads)
	if t.forgot || (t.Frugal && t.repeated > freeRepeats+repeatsPerRead*len(t.Reads)) {
		return ErrOutdated
	}
	same, err := t.r.readAgain(ctx, append(t.Reads.WithoutGuards(), fresh...))
	if err != nil {
		return err
	}
	if same {
		t.since = tick
		return nil
	}
	// The change may be among the rows that a scan has only fetched ahead.
	shortened := false
	for _, p := range t.open {
		shortened = p.shorten() || shortened
	}
	if !shortened {
		return ErrOutdated
	}
	return t.advance(ctx, fresh, tick)
}

// lookAhead learns the watermarks of the next shards of a scan, as far as they respond in time.
func (c *cursor) lookAhead(ctx context.Context, shards int) {
	ctx, cancel := context.WithTimeout(ctx, lookAheadTimeout)
	defer cancel()
	var ops []wire.Op
	for rest := (wire.Span{Start: c.lo, End: c.hi}); len(ops) < shards && rest.Contains(rest.Start); {
		e := c.r.cached(&request{clip: true, reverse: c.o.Reverse, lo: rest.Start, hi: rest.End})
		if e == nil {
			break
		}
		part, _ := rest.Within(e.desc.Start, e.desc.End)
		ops = append(ops, wire.Op{
			Code: wire.OpScan, Flags: wire.FlagStamps | wire.FlagKeysOnly, Key: part.Start, Value: part.End, Arg: wire.ScanArg(1, 0),
		})
		if c.o.Reverse {
			rest.End = part.Start
		} else {
			rest.Start = part.End
		}
	}
	c.r.DoMany(ctx, ops)
}

// watermarks has some of the watermarks that a shard has reported, each with the tick at which it arrived. Slot k is replaced half
// as often as slot k-1, so that long transactions also find one from before their instant.
type watermarks struct {
	mu      sync.Mutex
	highest uint64
	count   uint16
	slots   []knownWatermark
}

type knownWatermark struct{ version, tick uint64 }

func (w *watermarks) add(version, tick uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if version <= w.highest {
		return
	}
	w.highest = version
	w.count++
	if k := bits.TrailingZeros16(w.count); k < len(w.slots) {
		w.slots[k] = knownWatermark{version, tick}
	} else {
		w.slots = append(w.slots, knownWatermark{version, tick})
	}
}

// knownAt returns a watermark that had arrived by a tick, or 0.
func (w *watermarks) knownAt(tick uint64) (version uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, s := range w.slots {
		if s.tick <= tick {
			version = max(version, s.version)
		}
	}
	return version
}
