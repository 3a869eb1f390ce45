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
)

// Shortages. The system may have no file descriptor or no memory to give for a moment, because of what clients or other
// processes do. Nothing is damaged then, and nothing was done: the same call succeeds later. Pebble hands such an error to
// whoever reads, and above it an error of a read stops a replica for good; a log that cannot be created ends the process.
// So the call is made again here, below all of them, with growing pauses, and they meet a slow disk instead of an error.
//
// A full disk is another matter: it does not pass by itself, and space.go deals with it.
const (
	leastPause = time.Millisecond
	mostPause  = time.Second
	// Nobody is served by a store that waits for its start or its end.
	openPatience  = 10 * time.Second
	closePatience = 5 * time.Second
)

// passing reports whether err says that the system was short of something and did nothing.
func passing(err error) bool {
	var errno syscall.Errno
	if !errors.As(err, &errno) {
		return false
	}
	return errno == syscall.EMFILE || errno == syscall.ENFILE || errno == syscall.ENOMEM || errno == syscall.ENOBUFS
}

// Shortages has calls made again until the system is not short any more, and knows of the last such call.
type Shortages struct {
	state   *lifecycle.State
	events  *eventlog.Log
	retries prometheus.Counter

	waiting atomic.Int64 // calls that are to be made again
	last    atomic.Int64 // now() of the last one, 0: none yet
	err     atomic.Pointer[error]
	lines   eventlog.Limiter
}

// NewShortages returns a Shortages that counts its retries in the given counter.
func NewShortages(state *lifecycle.State, events *eventlog.Log, retries prometheus.Counter) *Shortages {
	return &Shortages{state: state, events: events, retries: retries}
}

// Last returns the error of the last operation on a file that found no descriptor or no memory, and how long ago that
// was: 0 if one waits now. A nil error: there was none.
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

// Retry calls do until it ends without a shortage. The error of one comes back only from a store that starts, ends or
// has stopped.
func (s *Shortages) Retry(do func() error) error {
	err := do()
	if err == nil || !passing(err) {
		return err
	}
	s.waiting.Add(1)
	defer s.waiting.Add(-1)
	var waited time.Duration // since the store starts or ends
	for pause := leastPause; passing(err); pause = min(2*pause, mostPause) {
		s.retries.Inc()
		first := err
		s.err.Store(&first)
		s.last.Store(int64(s.state.Now()))
		s.lines.Log(s.events, slog.LevelWarn, "no file descriptors or memory for the store: trying again", err)
		closing := s.state.IsClosing()
		switch {
		case s.state.Stopped(), closing && waited >= closePatience,
			s.state.Opening() && waited >= openPatience:
			return err
		case closing, s.state.Opening():
			waited += pause
		}
		t := time.NewTimer(pause)
		select {
		case <-t.C:
		case <-s.state.Failed():
			t.Stop()
		}
		err = do()
	}
	return err
}

// readOnly is a file that is read. Reading may need memory of the system's.
type readOnly struct {
	vfs.File
	short *Shortages
}

func (f *readOnly) ReadAt(p []byte, off int64) (int, error) {
	n, err := f.File.ReadAt(p, off)
	if err == nil || !passing(err) {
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
	if err == nil || n > 0 || !passing(err) {
		return n, err
	}
	err = f.short.Retry(func() (err error) {
		n, err = f.File.Read(p)
		return err
	})
	return n, err
}
