package longjob

import (
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/ctxutil"
)

// Retry says how a step is repeated.
type Retry struct {
	// Pauses yields the pause after each failure.
	Pauses ctxutil.Backoff
	// Final reports whether no further attempt could change an error.
	Final func(error) bool
	// GiveUp is told of each other failure, and reports whether it is the last. It may lower Count if the step has made progress.
	GiveUp func(*Failure) bool
}

// Failure describes the failures in a row of one step.
type Failure struct {
	Err   error // the last one
	Count int
	For   time.Duration // since the first one
}

// Do calls step until it succeeds, is given up, or ctx ends. It returns the result of the last call.
func (r Retry) Do(ctx context.Context, step func() error) error {
	var first time.Time
	for f := (Failure{Count: 1}); ; f.Count++ {
		f.Err = step()
		if f.Err == nil || r.Final(f.Err) || ctx.Err() != nil {
			return f.Err
		}
		if first.IsZero() {
			first = time.Now()
		}
		f.For = time.Since(first)
		if r.GiveUp(&f) {
			return f.Err
		}
		if !ctxutil.Sleep(ctx, r.Pauses.At(f.Count-1)) {
			return f.Err
		}
	}
}

// Progress guards the message in which a job reports how far it has come.
type Progress[M proto.Message] struct {
	mu      sync.Mutex
	message M
}

// NewProgress takes ownership of a message.
func NewProgress[M proto.Message](m M) *Progress[M] { return &Progress[M]{message: m} }

// Update calls f under the lock, which may guard other state of the job too.
func (p *Progress[M]) Update(f func(M)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	f(p.message)
}

// Snapshot returns a copy of the message.
func (p *Progress[M]) Snapshot() M {
	p.mu.Lock()
	defer p.mu.Unlock()
	return proto.CloneOf(p.message)
}

// Every calls f at an interval until stop is called, which waits for f.
func Every(ctx context.Context, interval time.Duration, f func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for ctxutil.Sleep(ctx, interval) {
			f(ctx)
		}
	}()
	return func() {
		cancel()
		<-done
	}
}
