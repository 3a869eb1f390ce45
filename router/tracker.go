package router

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Tracker reads for one run of a transaction, and records what the run depends on. All its reads hold at one version (T11). Its
// methods are safe for concurrent use, but its fields may be used only while none of them runs.
//
// The first read brings the version. A later read asks for the newest rows, which usually have not changed since then. If they have,
// the Tracker repeats its earlier reads. If these still hold, the version moves forward. Otherwise it stays for good, and the Tracker
// reads the older rows. This is a lazy snapshot (Riegel, Felber and Fetzer, DISC 2006).
type Tracker struct {
	// Reads is what the run depends on, unless Forget was called.
	Reads ReadSet
	// Conflicts says that the run has read a row which somebody else has replaced or locked since, so its commit is hopeless.
	Conflicts bool
	// Protect is called before each read with a step on its keys, if it is not nil. It locks them, so the earlier reads should still
	// hold, and the Tracker repeats them as often as it has to.
	Protect func(steps []byte)

	r     *Router
	given bool // its State is that of a Past, and never changes
	began time.Time
	turn  chan struct{} // capacity 1: held during a read that may move the version

	mu        sync.Mutex
	state     State             // of the reads so far; its version is 0 before the first; changed only with turn
	mode      wire.PastMode     // of the next read: ReadLatest while the version may move
	versions  map[string]uint64 // of the keys in Reads, so that a key is listed once
	counted   int               // reads in bytes
	bytes     int
	repeated  int // reads
	forgot    bool
	young     bool         // a result may have come about after the run began
	shard     base.ShardID // of the first read at a Past
	unordered bool         // another shard was read too, or that one is not ordered
}

// repeatsPerRead limits the reads that a Tracker repeats to move its version, for each of its own.
const repeatsPerRead = 8

// NewTracker returns a Tracker without reads.
func (r *Router) NewTracker() *Tracker {
	return &Tracker{
		r: r, began: time.Now(), turn: make(chan struct{}, 1), mode: wire.ReadLatest, versions: make(map[string]uint64),
	}
}

// NewTracker returns a Tracker that reads at the version of p.
func (p *Past) NewTracker() *Tracker {
	return &Tracker{r: p.r, given: true, began: p.began, state: p.State, mode: wire.ReadAt, versions: make(map[string]uint64)}
}

// Keep has the nodes keep the history of the Tracker's version until stop is called. They keep some seconds anyway.
func (t *Tracker) Keep() (stop func()) { return t.r.renew(nil, wire.Renewal{}, t.Version).stop }

// Version returns the version at which all reads so far hold. It is 0 before the first read.
func (t *Tracker) Version() uint64 { return t.next().at }

func (t *Tracker) next() when {
	t.mu.Lock()
	defer t.mu.Unlock()
	w := t.state.when()
	w.mode = t.mode
	return w
}

// Bytes returns the size of the conditions of the reads. After Forget it keeps its last value.
func (t *Tracker) Bytes() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	for ; t.counted < len(t.Reads); t.counted++ {
		s := t.Reads[t.counted].Condition()
		t.bytes += s.Size()
	}
	return t.bytes
}

// Forget frees the reads so far, and stops recording them. The version can then no longer move.
func (t *Tracker) Forget() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.Reads, t.counted, t.versions, t.forgot = nil, 0, nil, true
}

// Get reads keys as GetTracked does. It may also fail like Past.Get.
func (t *Tracker) Get(ctx context.Context, keys [][]byte) ([]wire.Response, error) {
	if t.Protect != nil {
		var steps []byte
		for _, key := range keys {
			steps = (&wire.Sub{Code: wire.OpCheckVersion, Key: key}).Append(steps)
		}
		t.Protect(steps)
	}
	return t.get(ctx, keys, false)
}

// ErrOutdated says that the present rows cannot be read together with the earlier reads of a Tracker, which have changed.
var ErrOutdated = errors.New("an earlier read has changed")

// GetPresent is Get for the present rows. It moves even the version of a Past, or fails with ErrOutdated. With onlyRows, it does not
// record absent keys. No other method may run at the same time.
func (t *Tracker) GetPresent(ctx context.Context, keys [][]byte, onlyRows bool) ([]wire.Response, error) {
	t.mu.Lock()
	if t.given {
		t.given, t.young, t.turn = false, len(t.Reads) > 0, make(chan struct{}, 1)
	}
	if t.repeated = 0; !t.state.Standby {
		t.mode = wire.ReadLatest
	}
	t.mu.Unlock()
	responses, err := t.get(ctx, keys, onlyRows)
	if err == nil && (t.Conflicts || t.mode != wire.ReadLatest && !t.state.Standby) {
		return nil, ErrOutdated
	}
	return responses, err
}

func (t *Tracker) get(ctx context.Context, keys [][]byte, onlyRows bool) (responses []wire.Response, err error) {
	err = t.read(ctx, func(w when) (reads ReadSet, err error) {
		responses, err = t.r.getTracked(ctx, keys, w, &reads)
		return reads, err
	}, func(reads ReadSet) {
		for _, rd := range reads {
			if onlyRows && rd.Version == 0 {
				continue
			}
			t.Conflicts = t.Conflicts || (rd.lag == 0 && rd.Version != 0 && t.mode == wire.ReadAt)
			if v, ok := t.versions[string(rd.Key)]; !t.forgot && (!ok || v != rd.Version) {
				t.Reads, t.versions[string(rd.Key)] = append(t.Reads, rd), rd.Version
			}
		}
	})
	return responses, err
}

// GetCovered is Get for keys within a span that the Tracker has already scanned, so it records nothing.
func (t *Tracker) GetCovered(ctx context.Context, keys [][]byte) (responses []wire.Response, err error) {
	err = t.read(ctx, func(w when) (reads ReadSet, err error) {
		responses, err = t.r.getTracked(ctx, keys, w, &reads)
		return reads, err
	}, func(ReadSet) {})
	return responses, err
}

// ProtectedRows bounds how far ahead a scan is locked.
const ProtectedRows = 1000

// Scan reads a span as ScanTracked does. It may fail like Get.
func (t *Tracker) Scan(ctx context.Context, span wire.Span, o ScanOptions) iter.Seq2[wire.Row, error] {
	return t.r.scanTracked(span, o, &t.Reads, &t.mu, func(c *cursor, add func(page, Read)) error {
		if t.Protect != nil {
			rows := min(c.left, ProtectedRows)
			if o.Count {
				rows = 0
			}
			step, err := t.r.StepOfScan(ctx, wire.Span{Start: c.lo, End: c.hi}, rows, o.Reverse)
			if err != nil {
				return err
			}
			t.Protect(step)
		}
		before, p := *c, page{}
		return t.read(ctx, func(w when) (_ ReadSet, err error) {
			*c = before
			c.when = w
			reads := make(ReadSet, 1)
			p, reads[0], err = c.fetchTracked(ctx)
			return reads, err
		}, func(reads ReadSet) {
			add(p, reads[0])
			if t.forgot {
				t.Reads = nil
			}
		})
	})
}

// read calls fetch until its reads hold at the Tracker's version, and then add, with mu held.
func (t *Tracker) read(ctx context.Context, fetch func(when) (ReadSet, error), add func(ReadSet)) error {
	if !t.given {
		t.turn <- struct{}{}
		defer func() { <-t.turn }()
	}
	w := t.next()
	fresh, err := fetch(w)
	again, meetsStandby := false, !t.given && !t.state.Standby && fresh.onStandby()
	if err == nil && meetsStandby {
		w, err = t.fixOnStandby(ctx, w, fresh)
		again = true
	} else if err == nil && w.mode == wire.ReadLatest {
		w, again, err = t.advance(ctx, w, fresh)
	}
	if again && err == nil {
		fresh, err = fetch(when{mode: wire.ReadAt, at: w.at, issuer: w.issuer})
	}
	if err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.given {
		t.mode, t.state.Version, t.state.Issuer, t.state.Standby = w.mode, w.at, w.issuer, t.state.Standby || meetsStandby
	}
	for i := range fresh {
		err = cmp.Or(err, t.noteLocked(&fresh[i]))
	}
	add(fresh)
	return err
}

// advance returns the version for some fresh reads and the earlier ones, and whether the fresh ones must be read again at that version.
func (t *Tracker) advance(ctx context.Context, w when, fresh ReadSet) (_ when, again bool, err error) {
	all := overlapOf(fresh)
	if len(fresh) == 0 || (w.at != 0 && all.since.at <= w.at) {
		return w, false, nil
	}
	later := all.until.latest()
	again = all.since.at > all.until.at
	if again {
		later = all.latest.latest()
	}
	holds := false
	if earlier, ok := t.repeatable(); ok {
		holds, err = t.r.readAgain(ctx, earlier, later, w.at)
	}
	if holds {
		return later, again, nil
	}
	w.mode = wire.ReadAt
	return w, true, err
}

// repeatable returns the reads so far, unless repeating them would cost too much.
func (t *Tracker) repeatable() (_ ReadSet, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n := len(t.Reads)
	if t.forgot || t.Protect == nil && t.repeated+n > repeatsPerRead*n {
		return nil, false
	}
	t.repeated += n
	return t.Reads.WithoutGuards(), true
}

// noteLocked records what Confirm needs to know of a read.
func (t *Tracker) noteLocked(rd *Read) error {
	now := time.Now() // the monotonic clock misses a suspension, and the wall clock may be set back
	old := rd.lag.Age() > max(now.Sub(t.began), now.Round(0).Sub(t.began))
	if !t.given {
		t.young = t.young || !old
		return nil
	}
	t.young = t.young || (!old && rd.changed() > t.state.earlier)
	if e := t.r.cache.at(rd.Key); e != nil && (t.shard == 0 || t.shard == e.desc.Shard) && rd.flags&wire.FlagUnordered == 0 {
		t.shard = e.desc.Shard
	} else {
		t.unordered = true
	}
	return t.r.check(&t.state, rd.Key, rd.End, rd.lag, rd.flags)
}

// Confirm reports whether a run without a commit is strictly serializable. The state at a version may have a write, and lack an
// earlier one on a node with a faster clock. That cannot be if all results are older than the run, or come from one request or
// from one shard of a Past that has kept the order of real time. Otherwise Confirm repeats the reads.
func (t *Tracker) Confirm(ctx context.Context) (bool, error) {
	switch {
	case !t.young, t.given && !t.unordered:
		return true, nil
	case t.forgot:
		return false, nil
	}
	reads := t.Reads.WithoutGuards()
	if len(reads) == 0 || (len(reads) == 1 && (!t.given || reads[0].End == nil)) {
		return true, nil
	}
	return t.r.readAgain(ctx, reads, t.state.when().latest(), t.state.Version)
}
