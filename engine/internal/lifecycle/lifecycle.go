// Package lifecycle tracks whether an engine is opening, running, closing or stopped by a failure, and gives its parts a
// common monotonic clock. The first failure is final: once it is recorded, the engine acknowledges no more writes (rule S3).
// The package does no I/O and starts no goroutines.
package lifecycle

import (
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/ctxutil"
)

// State is the life cycle of one engine. It is safe for concurrent use.
type State struct {
	start     time.Time
	onFailure func(error)

	opening    atomic.Bool
	stopped    atomic.Bool // checked by every write
	pebbleDead atomic.Bool

	failed, dead, closing chan struct{}
	endWaits              sync.Once
	impatient             atomic.Bool // see GiveUpOnSpace

	failure struct {
		sync.Mutex
		err error
	}
	open struct {
		sync.RWMutex // held shared by IfOpen
		closed       bool
	}
}

// New returns the State of an engine that is opening. onFailure is called with the first failure, unless the engine is still
// opening: Open returns such a failure instead.
func New(onFailure func(error)) *State {
	s := &State{start: time.Now(), onFailure: onFailure}
	s.failed, s.dead, s.closing = make(chan struct{}), make(chan struct{}), make(chan struct{})
	s.opening.Store(true)
	return s
}

// Now returns the time since New. Use it for durations only.
func (s *State) Now() time.Duration { return time.Since(s.start) }

// Opening reports whether MarkOpened has not been called yet.
func (s *State) Opening() bool { return s.opening.Load() }

// MarkOpened records that the engine has opened.
func (s *State) MarkOpened() { s.opening.Store(false) }

// Fail stops the engine with err. Only the first call has an effect.
func (s *State) Fail(err error) {
	s.failure.Lock()
	if s.failure.err != nil {
		s.failure.Unlock()
		return
	}
	s.failure.err = err
	s.stopped.Store(true) // before any waiter wakes up
	close(s.failed)
	s.failure.Unlock()
	if !s.Opening() {
		s.onFailure(err)
	}
}

// Stopped reports whether Fail has been called.
func (s *State) Stopped() bool { return s.stopped.Load() }

// Failed returns a channel that the first failure closes.
func (s *State) Failed() <-chan struct{} { return s.failed }

// Failure returns the first failure, or nil.
func (s *State) Failure() error {
	s.failure.Lock()
	defer s.failure.Unlock()
	return s.failure.err
}

// StopErr returns the error for a write after a failure.
func (s *State) StopErr() error { return fmt.Errorf("%w: %w", storeerr.ErrStopped, s.Failure()) }

// MarkPebbleDead records that Pebble has hit a fatal error. Pebble may then hold its locks for ever, so it must not be called.
func (s *State) MarkPebbleDead() {
	if !s.pebbleDead.Swap(true) {
		close(s.dead)
	}
}

// PebbleDead reports whether MarkPebbleDead has been called.
func (s *State) PebbleDead() bool { return s.pebbleDead.Load() }

// Dead returns a channel that MarkPebbleDead closes.
func (s *State) Dead() <-chan struct{} { return s.dead }

// MarkClosed waits for calls of IfOpen in progress and disables later ones. It reports whether this is its first call.
func (s *State) MarkClosed() (first bool) {
	s.open.Lock()
	defer s.open.Unlock()
	first, s.open.closed = !s.open.closed, true
	return first
}

// IfOpen calls f unless MarkClosed has been called, and reports whether it did. It is for work that may race with Close.
func (s *State) IfOpen(f func()) bool {
	s.open.RLock()
	defer s.open.RUnlock()
	if !s.open.closed {
		f()
	}
	return !s.open.closed
}

// EndWaits wakes all goroutines that wait on Closing. Call it before closing Pebble, which waits for its background jobs.
func (s *State) EndWaits() { s.endWaits.Do(func() { close(s.closing) }) }

// Closing returns a channel that EndWaits closes.
func (s *State) Closing() <-chan struct{} { return s.closing }

// IsClosing reports whether EndWaits has been called.
func (s *State) IsClosing() bool { return ctxutil.IsClosed(s.closing) }

// GiveUpOnSpace makes the writes that wait for disk space fail, now and later.
func (s *State) GiveUpOnSpace() { s.impatient.Store(true) }

// WaitsForSpace reports whether a write may wait for disk space.
func (s *State) WaitsForSpace() bool { return !s.Opening() && !s.impatient.Load() }
