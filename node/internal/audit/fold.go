package audit

import (
	"bytes"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
)

// Denials are folded by who was denied what. The first ones of a kind have lines of their own; after that a line now and
// then says how many there were, in ever longer intervals. So the lines that one caller can cause are bounded, however
// fast it asks.
const (
	// singly is how many denials of a kind have lines of their own, if each is about other keys than the one before, or has
	// another reason.
	singly = 10
	// firstWait and lastWait are the least and the longest time between two lines that count.
	firstWait = time.Minute
	lastWait  = time.Hour
	// maxKinds bounds the kinds that are told apart.
	maxKinds = 1000
)

// kind is what denials have in common that are folded.
type kind struct{ who, certificate, host, call, verb string }

type folder struct {
	mu     sync.Mutex
	kinds  map[kind]*repeated
	others repeated // of more kinds than are told apart
	timer  *time.Timer
	closed bool
}

// repeated counts the denials of one kind.
type repeated struct {
	event       Event // the first, without its keys, and the latest reason
	lines       int
	last        []byte // first key of the last line
	count       uint64 // not told yet
	since, seen time.Time
	next        time.Time // when they are told
	wait        time.Duration
}

func (r *repeated) add(at time.Time) {
	if r.count == 0 {
		r.since = at
	}
	r.count++
	r.seen = at
}

// takes reports whether a denial has a line of its own. If not, it is counted, and flush is called when that is to be told.
func (f *folder) takes(e *Event, flush func()) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	k := kind{e.Who, e.Certificate, e.Host, e.Call, e.Verb}
	r := f.kinds[k]
	if r == nil && len(f.kinds) >= maxKinds {
		r = &f.others
		if r.wait == 0 {
			r.event = Event{Outcome: Denied, Reason: "summary of further denials: there were too many different callers and " +
				"calls to list separately"}
			r.wait, r.next = firstWait, e.Time.Add(firstWait)
		}
		r.add(e.Time)
		return false
	}
	if r == nil {
		if f.kinds == nil {
			f.kinds = make(map[kind]*repeated)
		}
		r = &repeated{event: *e, wait: firstWait, next: e.Time.Add(firstWait)}
		r.event.From, r.event.To, r.event.Details, r.event.Millis = nil, nil, nil, 0
		f.kinds[k] = r
		if f.timer == nil && !f.closed {
			f.timer = time.AfterFunc(firstWait, flush)
		}
	}
	other := r.lines == 0 || e.Reason != r.event.Reason || !bytes.Equal(r.last, e.From)
	r.event.Reason = e.Reason
	if other && r.lines < singly {
		r.lines++
		r.seen, r.last = e.Time, bytes.Clone(e.From)
		return true
	}
	r.add(e.Time)
	return false
}

// due returns a line for each kind of which enough time has passed, and forgets what has not come for long. flush is called
// again while anything is left.
func (f *folder) due(now time.Time, flush func()) (out []Event) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.closed {
		return nil
	}
	f.timer = nil
	for k, r := range f.kinds {
		if r.tell(now, &out); r.count == 0 && now.Sub(r.seen) >= lastWait {
			delete(f.kinds, k)
		}
	}
	f.others.tell(now, &out)
	if len(f.kinds) > 0 {
		f.timer = time.AfterFunc(firstWait, flush)
	}
	return out
}

func (r *repeated) tell(now time.Time, out *[]Event) {
	if r.count == 0 || now.Before(r.next) {
		return
	}
	*out = append(*out, r.line())
	r.wait = ctxutil.Backoff{Most: lastWait}.After(r.wait)
	r.next = now.Add(r.wait)
}

// line returns the line that tells what was counted.
func (r *repeated) line() Event {
	e, since := r.event, r.since.UTC().Truncate(time.Microsecond)
	e.Time, e.Since, e.Count = r.seen, &since, r.count
	if e.Verb != "" {
		e.Request = map[string]any{"may": e.Verb}
	}
	r.count = 0
	return e
}

// close returns all that was counted. Nothing is told after it.
func (f *folder) close() (out []Event) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.closed = true
	if f.timer != nil {
		f.timer.Stop()
	}
	for _, r := range f.kinds {
		if r.count > 0 {
			out = append(out, r.line())
		}
	}
	if f.others.count > 0 {
		out = append(out, f.others.line())
	}
	return out
}
