package storefs

import (
	"errors"
	"log/slog"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/internal/ctxutil"
)

// The operating system may briefly run out of file descriptors or memory. Nothing is corrupt then, and the same call succeeds
// later. But a read error stops a replica permanently, and a failure to create a log ends the process. So such calls are retried
// here with exponential backoff, and the layers above see a slow disk instead of an error.
//
// For a full disk, see fulldisk.go.
const (
	minBackoff = time.Millisecond
	maxBackoff = time.Second
	// A store that is opening or closing gives up after these times.
	openTimeout  = 10 * time.Second
	closeTimeout = 5 * time.Second
)

// isShortage reports whether err says that the system was short of something and did nothing.
func isShortage(err error) bool {
	errno, _ := errors.AsType[syscall.Errno](err)
	return errno == syscall.EMFILE || errno == syscall.ENFILE || errno == syscall.ENOMEM || errno == syscall.ENOBUFS
}

// Shortages retries file operations that lack file descriptors or memory, and remembers the latest such failure.
type Shortages struct {
	state   *lifecycle.State
	events  *eventlog.Log
	retries prometheus.Counter

	waiting atomic.Int64 // calls that are being retried
	last    atomic.Int64 // time of the latest failure, on the engine's clock
	err     atomic.Pointer[error]
	lines   eventlog.Limiter
}

// NewShortages returns a Shortages that counts its retries in the given counter.
func NewShortages(state *lifecycle.State, events *eventlog.Log, retries prometheus.Counter) *Shortages {
	return &Shortages{state: state, events: events, retries: retries}
}

// Last returns the latest shortage and its age, which is 0 while a call is being retried. err is nil if there was none.
func (s *Shortages) Last() (ago time.Duration, err error) {
	p := s.err.Load()
	if p == nil {
		return 0, nil
	}
	if s.waiting.Load() > 0 {
		return 0, *p
	}
	return s.state.Now() - time.Duration(s.last.Load()), *p
}

// Retry calls do until it does not fail with a shortage. It gives up only if the store is opening, closing or stopped.
func (s *Shortages) Retry(do func() error) error {
	err := do()
	if err == nil || !isShortage(err) {
		return err
	}
	s.waiting.Add(1)
	defer s.waiting.Add(-1)
	var waited time.Duration // while opening or closing
	pauses := ctxutil.Backoff{First: minBackoff, Most: maxBackoff}
	for isShortage(err) {
		pause := pauses.Next()
		s.retries.Inc()
		first := err
		s.err.Store(&first)
		s.last.Store(int64(s.state.Now()))
		s.lines.Log(s.events, slog.LevelWarn, "the store has run out of file descriptors or memory; retrying", err)
		closing := s.state.IsClosing()
		switch {
		case s.state.Stopped(), closing && waited >= closeTimeout,
			s.state.Opening() && waited >= openTimeout:
			return err
		case closing, s.state.Opening():
			waited += pause
		}
		select {
		case <-time.After(pause):
		case <-s.state.Failed():
		}
		err = do()
	}
	return err
}

// readOnly is a file that retries reads, which may fail for lack of kernel memory.
type readOnly struct {
	vfs.File
	short *Shortages
}

func (f *readOnly) ReadAt(p []byte, off int64) (int, error) {
	n, err := f.File.ReadAt(p, off)
	if err == nil || !isShortage(err) {
		return n, err
	}
	err = f.short.Retry(func() (err error) {
		n, err = f.File.ReadAt(p, off)
		return err
	})
	return n, err
}

func (f *readOnly) Read(p []byte) (int, error) {
	n, err := f.File.Read(p)
	if err == nil || n > 0 || !isShortage(err) {
		return n, err
	}
	err = f.short.Retry(func() (err error) {
		n, err = f.File.Read(p)
		return err
	})
	return n, err
}
