package history

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/client"
)

// KeyWrite is what one batch has done to one key.
type KeyWrite struct {
	Value   string // unique; empty for a deletion
	Version uint64 // if it is Committed
	Outcome Outcome
	Call    time.Duration
}

// KeyEvent is what a watch has told of one key. A range deletion counts as an EventDelete.
type KeyEvent struct {
	Kind    client.EventKind
	Value   string
	Version uint64
	At      time.Duration
}

// What CheckWatch finds.
var (
	ErrHole       = errors.New("hole")
	ErrRepetition = errors.New("repetition")
	ErrDisorder   = errors.New("disorder")
	ErrFalseMark  = errors.New("false mark")
	ErrInvented   = errors.New("invented event")
)

// CheckWatch compares the events of one key with all its writes. The watch has begun with the rows. A reset excuses the
// changes until the next row, and nothing else.
func CheckWatch(writes []KeyWrite, events []KeyEvent) error {
	if err := checkEventOrder(writes, events); err != nil {
		return err
	}
	for {
		n := slices.IndexFunc(events, func(e KeyEvent) bool { return e.Kind == client.EventReset })
		if n < 0 {
			return checkNoHole(writes, events)
		}
		if err := checkNoHole(writes, events[:n]); err != nil {
			return err
		}
		events = events[n+1:]
	}
}

func checkEventOrder(writes []KeyWrite, events []KeyEvent) error {
	var last, mark uint64
	rowDue, seen := true, map[uint64]bool{}
	for _, e := range events {
		row := e.Kind == client.EventRow
		var found error
		switch {
		case e.Kind == client.EventReset:
			rowDue = true
			continue
		case e.Kind == client.EventMark:
			mark, rowDue = max(mark, e.Version), false
			continue
		case !row && seen[e.Version]:
			found = ErrRepetition
		case e.Version < last, row && !rowDue:
			found = ErrDisorder
		case !row && e.Version <= mark:
			found = ErrFalseMark
		case !slices.ContainsFunc(writes, func(w KeyWrite) bool {
			return w.Value == e.Value && (w.Outcome == Ambiguous || w.Outcome == Committed && w.Version == e.Version)
		}):
			found = ErrInvented
		}
		if found != nil {
			return fmt.Errorf("%w: %+v, after version %d and mark %d", found, e, last, mark)
		}
		last, rowDue, seen[e.Version] = e.Version, false, true
	}
	return nil
}

// checkNoHole checks events between two resets.
func checkNoHole(writes []KeyWrite, events []KeyEvent) error {
	if len(events) == 0 {
		return nil
	}
	first, reached, seen := events[0], uint64(0), map[uint64]bool{}
	for _, e := range events {
		if reached = max(reached, e.Version); e.Kind != client.EventMark {
			seen[e.Version] = true
		}
	}
	// before reports whether a write may lie before the moment at which the watch has read the key.
	before := func(w KeyWrite) bool {
		if first.Kind == client.EventRow {
			return w.Version < first.Version
		}
		// The key was absent then, so the write is a deletion, or one has followed it.
		return slices.ContainsFunc(writes, func(d KeyWrite) bool {
			return d.Value == "" && max(d.Call, w.Call) < first.At && (first.Kind == client.EventMark || w.Version < first.Version) &&
				(d.Outcome == Ambiguous || d.Outcome == Committed && d.Version >= w.Version && !seen[d.Version])
		})
	}
	for _, w := range writes {
		if w.Outcome == Committed && w.Version <= reached && !seen[w.Version] && !before(w) {
			return fmt.Errorf("%w: %+v is missing between %+v and version %d", ErrHole, w, first, reached)
		}
	}
	return nil
}

// WatchLoad writes some keys of a range, and records what watches tell of them. Nobody else may have written these keys.
// It is safe for concurrent use.
type WatchLoad struct {
	keys  [][]byte
	start time.Time

	mu      sync.Mutex
	writes  [][]KeyWrite // by key
	watches []*watchRecord
	counts  map[client.EventKind]int
}

type watchRecord struct {
	events [][]KeyEvent // by key
	cursor *client.Cursor
	err    error // that has ended it
}

// NewWatchLoad takes at least three keys.
func NewWatchLoad(keys [][]byte) *WatchLoad {
	return &WatchLoad{keys: keys, start: time.Now(), writes: make([][]KeyWrite, len(keys)), counts: map[client.EventKind]int{}}
}

// Write runs one batch of puts, deletions and range deletions.
func (l *WatchLoad) Write(ctx context.Context, db *client.DB, rnd *rand.Rand) error {
	b, values, call := client.NewBatch(), map[int]string{}, time.Since(l.start)
	for _, i := range rnd.Perm(len(l.keys))[:1+rnd.IntN(3)] {
		switch values[i] = ""; rnd.IntN(8) {
		case 0:
			b.Delete(l.keys[i])
		case 1:
			b.DeleteRange(db.Key(l.keys[i]).Bounds())
		default:
			values[i] = fmt.Sprintf("%x", rnd.Uint64())
			b.Put(l.keys[i], []byte(values[i]))
		}
	}
	version, err := db.All().Batch(ctx, b)
	outcome := Committed
	if errors.Is(err, client.ErrAmbiguous) {
		outcome = Ambiguous
	} else if err != nil {
		outcome = Aborted
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for i, v := range values {
		l.writes[i] = append(l.writes[i], KeyWrite{Value: v, Version: version, Outcome: outcome, Call: call})
	}
	return err
}

// Watch records a watch of r, which holds all the keys, until stop is called. With resume it leaves the watch at every third mark,
// and goes on from the cursor.
func (l *WatchLoad) Watch(r *client.Range, resume bool) (stop func()) {
	w := &watchRecord{events: make([][]KeyEvent, len(l.keys))}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.watches = append(l.watches, w)
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		for marks := 0; w.err == nil; {
			for ev, err := range r.Watch(ctx, client.ResetIfLost(), client.FromCursor(w.cursor)) {
				if l.record(w, ev, err); resume && ev.Kind == client.EventMark {
					if marks++; marks%3 == 0 {
						break
					}
				}
			}
		}
	})
	return func() {
		cancel()
		wg.Wait()
	}
}

func (l *WatchLoad) record(w *watchRecord, ev client.Event, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if w.err = err; err != nil {
		return
	}
	l.counts[ev.Kind]++
	for i, key := range l.keys {
		e := KeyEvent{Kind: ev.Kind, Value: string(ev.Value), Version: ev.Version, At: time.Since(l.start)}
		concerned := bytes.Equal(key, ev.Key)
		switch ev.Kind {
		case client.EventMark:
			w.cursor, e.Version, concerned = ev.Cursor, max(ev.Version, ev.Cursor.Version(key)), true
		case client.EventDeleteRange:
			e.Kind = client.EventDelete
			fallthrough
		case client.EventReset:
			concerned = bytes.Compare(key, ev.Key) >= 0 && (ev.End == nil || bytes.Compare(key, ev.End) < 0)
		}
		if concerned {
			w.events[i] = append(w.events[i], e)
		}
	}
}

// CatchUp waits until every watch has a mark for all writes that are acknowledged now.
func (l *WatchLoad) CatchUp(ctx context.Context) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	newest := make([]uint64, len(l.keys))
	for i, writes := range l.writes {
		for _, w := range writes {
			newest[i] = max(newest[i], w.Version)
		}
	}
	for n, w := range l.watches {
		for i, key := range l.keys {
			for w.cursor == nil || w.cursor.Version(key) < newest[i] {
				if err := errors.Join(w.err, ctx.Err()); err != nil {
					return fmt.Errorf("watch %d has no mark for version %d of %q: %w", n, newest[i], key, err)
				}
				l.mu.Unlock()
				time.Sleep(10 * time.Millisecond)
				l.mu.Lock()
			}
		}
	}
	return nil
}

// Count returns how many events of a kind the watches have had together.
func (l *WatchLoad) Count(kind client.EventKind) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.counts[kind]
}

// Check runs CheckWatch for each watch and key. No Write may be in flight.
func (l *WatchLoad) Check() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	for n, w := range l.watches {
		for i, key := range l.keys {
			if err := CheckWatch(l.writes[i], w.events[i]); err != nil {
				return fmt.Errorf("watch %d, key %q: %w", n, key, err)
			}
		}
	}
	return nil
}
