// Package quota counts each caller's use of a node, and reports when a caller exceeds a limit on connections, streams, bytes in
// flight or requests per second.
//
// The Table has an Account for each caller with an open connection or stream, and for some recent callers, so its memory is
// proportional to the node's connections. Counting a frame of a stream only updates a few atomic counters. The package neither
// identifies callers nor chooses their limits.
package quota

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/config"
)

// Kind is what is limited.
type Kind uint8

// Kinds.
const (
	Connections Kind = iota
	Streams          // and single calls
	Bytes            // of operations without a response
	Requests         // a second
	NumKinds
)

var kindNames = [NumKinds]string{"connections", "streams", "bytes", "requests"}

// String returns the name of the limit, as the access document and metrics have it.
func (k Kind) String() string { return kindNames[k] }

// None is no limit.
const None = math.MaxInt64

// Limits has the limit of each kind. All are above 0.
type Limits [NumKinds]int64

// Who is a caller: a principal, or everybody without a name at one host.
type Who struct{ Principal, Host string }

// String names the caller for people.
func (w Who) String() string {
	if w.Principal != "" {
		return w.Principal
	}
	return "anonymous callers at " + w.Host
}

// Refusal is the error of a caller that has reached a limit.
type Refusal struct {
	Who    Who
	Kind   Kind
	Limit  int64
	Remedy string
	from   *Account
}

// Error names the caller, the limit and its value, and what to do.
func (r *Refusal) Error() string {
	var limit string
	switch r.Kind {
	case Streams:
		limit = fmt.Sprintf("%d streams and calls", r.Limit)
	case Bytes:
		limit = config.FormatBytes(r.Limit) + " of requests in flight"
	case Requests:
		limit = fmt.Sprintf("%d requests a second", r.Limit)
	default:
		limit = fmt.Sprintf("%d %s", r.Limit, r.Kind)
	}
	verb := "is"
	if r.Who.Principal == "" {
		verb = "are"
	}
	return fmt.Sprintf("%s %s at the limit of %s at one node; %s", r.Who, verb, limit, r.Remedy)
}

// Config says what a Table does not know by itself. Limits and Remedy are called with its lock held.
type Config struct {
	Limits func(Who) Limits
	// Remedy says how a caller gets more.
	Remedy func(Who, Kind) string
	// Log is told of a refusal of each kind once in a while, with the number of all since the start.
	Log   func(r *Refusal, total uint64)
	Clock clock.Clock
}

// Table has the accounts of all callers of a node.
type Table struct {
	cfg     Config
	refused [NumKinds]atomic.Uint64
	logged  [NumKinds]atomic.Int64 // Boot time of the last line, in nanoseconds

	mu struct {
		sync.Mutex
		accounts   map[Who]*Account
		dropIdleAt int // how many there are when those that nobody uses go
	}
}

// maxIdle is how many accounts there may be before those that nobody uses go.
const maxIdle = 1024

// New returns an empty Table.
func New(cfg Config) *Table {
	t := &Table{cfg: cfg}
	t.mu.accounts, t.mu.dropIdleAt = make(map[Who]*Account), maxIdle
	return t
}

// Account is what one caller takes. The methods of a nil Account count nothing and allow everything: it is that of a node.
type Account struct {
	all *Table
	who Who
	// limits are replaced as a whole when they change.
	limits   atomic.Pointer[Limits]
	bytes    atomic.Int64
	requests atomic.Uint64
	refused  [NumKinds]atomic.Uint64
	rate     requestRate

	open [Streams + 1]int64 // connections and streams; guarded by Table.mu

	members    map[string]*member // guarded by Table.mu
	dropIdleAt int                // the number of members at which the idle ones are removed
}

// Name returns the principal of the account, or else its host. It is empty for a nil account.
func (a *Account) Name() string {
	if a == nil {
		return ""
	}
	return cmp.Or(a.who.Principal, a.who.Host)
}

// accountLocked returns the account of a caller, a new one if there is none.
func (t *Table) accountLocked(who Who) *Account {
	a := t.mu.accounts[who]
	if a != nil {
		return a
	}
	if len(t.mu.accounts) >= t.mu.dropIdleAt {
		maps.DeleteFunc(t.mu.accounts, func(_ Who, a *Account) bool { return a.open == [Streams + 1]int64{} })
		t.mu.dropIdleAt = max(maxIdle, 2*len(t.mu.accounts))
	}
	a = &Account{all: t, who: who, rate: requestRate{clock: t.cfg.Clock}}
	limits := t.cfg.Limits(who)
	a.limits.Store(&limits)
	t.mu.accounts[who] = a
	return a
}

// Open counts a connection or stream of a caller until Close. A refusal counts once
// Refused is called.
func (t *Table) Open(who Who, k Kind) (*Account, *Refusal) {
	t.mu.Lock()
	defer t.mu.Unlock()
	a := t.accountLocked(who)
	if limit := a.limits.Load()[k]; a.open[k] >= limit {
		return nil, &Refusal{who, k, limit, t.cfg.Remedy(who, k), a}
	}
	a.open[k]++
	return a, nil
}

// Account returns the account of a caller. It is the same for as long as the caller has something open.
func (t *Table) Account(who Who) *Account {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.accountLocked(who)
}

// Close ends what Open has counted.
func (a *Account) Close(k Kind) {
	if a == nil {
		return
	}
	a.all.mu.Lock()
	defer a.all.mu.Unlock()
	a.open[k]--
}

// Refused counts n refusals.
func (r *Refusal) Refused(n int) {
	t := r.from.all
	r.from.refused[r.Kind].Add(uint64(n))
	total := t.refused[r.Kind].Add(uint64(n))
	now, last := int64(t.cfg.Clock.Boot()), t.logged[r.Kind].Load()
	if (last == 0 || now-last >= int64(logEvery)) && t.logged[r.Kind].CompareAndSwap(last, now) {
		t.cfg.Log(r, total)
	}
}

// logEvery is the least time between two lines about the same limit.
const logEvery = 10 * time.Second

// Refusals returns how often a limit was met since the start.
func (t *Table) Refusals(k Kind) uint64 { return t.refused[k].Load() }

// Refusal returns the error for a limit that Room or Request has found reached.
func (a *Account) Refusal(k Kind) *Refusal {
	return &Refusal{a.who, k, a.limits.Load()[k], a.all.cfg.Remedy(a.who, k), a}
}

// Room returns how many more bytes may be in flight.
func (a *Account) Room() int64 {
	if a == nil {
		return None
	}
	return a.limits.Load()[Bytes] - a.bytes.Load()
}

// Hold counts n bytes more as in flight, or less. Those that ask for Room at the same time may together go beyond the limit,
// by one frame each.
func (a *Account) Hold(n int64) {
	if a != nil && n != 0 {
		a.bytes.Add(n)
	}
}

// Request takes n requests that came together, and returns how many of them the limit allows now. The others may be tried
// again after the pause. What was not used is kept for a second.
func (a *Account) Request(n int) (allowed int, pause time.Duration) {
	if a == nil {
		return n, 0
	}
	if limit := a.limits.Load()[Requests]; limit != None {
		n, pause = a.rate.take(n, limit)
	}
	a.requests.Add(uint64(n))
	return n, pause
}

// Call takes a call that is n requests: all or none. What it takes beyond the limit is missing later, so that a call
// of more requests than a second has is possible.
func (a *Account) Call(n int) (allowed bool) {
	if got, _ := a.Request(1); got == 0 {
		return false
	}
	if a == nil || n < 2 {
		return true
	}
	a.requests.Add(uint64(n - 1))
	if limit := a.limits.Load()[Requests]; limit != None {
		a.rate.charge(n-1, limit)
	}
	return true
}

// Refresh asks for the limits of all callers again.
func (t *Table) Refresh() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for who, a := range t.mu.accounts {
		limits := t.cfg.Limits(who)
		a.limits.Store(&limits)
	}
}

// Usage is what a caller takes, and may take at most.
type Usage struct {
	Who    Who
	Limits Limits
	// Used has what is open or in flight now, and the requests since the account was opened.
	Used [NumKinds]int64
	// Refused counts since the account was opened.
	Refused [NumKinds]uint64
}

// Usage lists the callers, by name.
func (t *Table) Usage() []Usage {
	t.mu.Lock()
	defer t.mu.Unlock()
	out := make([]Usage, 0, len(t.mu.accounts))
	for who, a := range t.mu.accounts {
		u := Usage{Who: who, Limits: *a.limits.Load()}
		u.Used = [NumKinds]int64{a.open[Connections], a.open[Streams], a.bytes.Load(), int64(a.requests.Load())}
		for k := range u.Refused {
			u.Refused[k] = a.refused[k].Load()
		}
		out = append(out, u)
	}
	slices.SortFunc(out, func(a, b Usage) int {
		return cmp.Or(cmp.Compare(a.Who.Principal, b.Who.Principal), cmp.Compare(a.Who.Host, b.Who.Host))
	})
	return out
}

// WithinShare reports whether a principal that holds some of a node's slots, such as those for views, may take one of the free
// ones. It may hold three times as many as it leaves. So one principal gets three quarters, the next one three quarters of the
// rest, and the last slot goes only to a principal that has none.
func WithinShare(held, free int) bool { return held == 0 || held < 3*(free-1) }

// Slots counts who holds a node's slots of one kind. The zero value is ready and safe for concurrent use.
type Slots struct {
	mu   sync.Mutex
	all  int
	held map[string]int
}

// Take takes one of limit slots until Release, unless none is free or the principal has its share. It returns how many the
// principal held before, and how many were free. Callers without a name cannot be told apart, and have no share.
func (s *Slots) Take(principal string, limit int) (held, free int, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	held, free = s.held[principal], limit-s.all
	if free <= 0 || principal != "" && !WithinShare(held, free) {
		return held, free, false
	}
	if s.held == nil {
		s.held = make(map[string]int)
	}
	s.all++
	s.held[principal]++
	return held, free, true
}

// Release frees a slot that Take has given.
func (s *Slots) Release(principal string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.all--
	if s.held[principal]--; s.held[principal] == 0 {
		delete(s.held, principal)
	}
}

// Taken returns how many slots are held.
func (s *Slots) Taken() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return int64(s.all)
}
