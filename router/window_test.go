package router

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// narrowShard commits one write in each millisecond, and rejects writes while 100 are waiting.
type narrowShard struct {
	mu       sync.Mutex
	free     time.Time // when its backlog ends
	attempts int
}

func (s *narrowShard) Send(_ context.Context, _ base.StoreID, _ *wire.Op, done func(wire.Response, error)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.attempts++
	resp, wait := wire.Response{Code: wire.Busy, Flags: wire.FlagOverloaded, Arg: 100, Payload: []byte("overload")}, time.Millisecond
	if backlog := max(time.Until(s.free), 0); backlog < 100*time.Millisecond {
		resp, wait = wire.Response{Code: wire.OK}, backlog+time.Millisecond
		s.free = time.Now().Add(wait)
	}
	time.AfterFunc(wait, func() { done(resp, nil) })
}

func putWithin(ctx context.Context, r *Router, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_, err := r.Do(ctx, wire.Op{Code: wire.OpPut, Key: key(1)})
	return err
}

func TestRetriesDoNotMultiplyAnOverload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const offered, capacity = 6000, 2000 // in two seconds
		shard := &narrowShard{}
		r := New(Config{Directory: newWorld(0), Sender: shard})
		var puts sync.WaitGroup
		var done, ambiguous atomic.Int64
		for range offered {
			puts.Go(func() {
				switch err := putWithin(t.Context(), r, 500*time.Millisecond); {
				case err == nil:
					done.Add(1)
				case errors.Is(err, ErrAmbiguous):
					ambiguous.Add(1)
				case !errors.Is(err, ErrOverloaded) || !strings.Contains(err.Error(), "busy: overload"):
					t.Error(err)
				}
			})
			time.Sleep(2 * time.Second / offered)
		}
		puts.Wait()
		if done.Load() < capacity || ambiguous.Load() > 300 || shard.attempts > 2*capacity {
			t.Errorf("%d writes were done and %d are ambiguous, after %d attempts", done.Load(), ambiguous.Load(), shard.attempts)
		}
		time.Sleep(2 * liftAfter)
		if err, w := putWithin(t.Context(), r, time.Second), &r.cache.at(key(1)).writes; err != nil || w.limit != nil || w.inFlight != 0 {
			t.Errorf("after the overload: %v, the limit is %v, and %d writes count as in flight", err, w.limit, w.inFlight)
		}
	})
}

func TestManyClientsInAClosedLoopKeepAShardBusyWithoutErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const clients, each = 2048, 2
		r, began := New(Config{Directory: newWorld(0), Sender: &narrowShard{}}), time.Now()
		var running sync.WaitGroup
		for range clients {
			running.Go(func() {
				for range each {
					if err := putWithin(t.Context(), r, 10*time.Second); err != nil {
						t.Error(err)
					}
				}
			})
		}
		if running.Wait(); time.Since(began) > clients*each*time.Millisecond*21/20 {
			t.Errorf("%d writes took %s", clients*each, time.Since(began))
		}
	})
}

func TestAWindowKeepsNoWriteWaitingForOthersThatCannotEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var normal atomic.Int64
		r := New(Config{Directory: newWorld(0), Sender: senderFunc(func(_ base.StoreID, op *wire.Op, done func(wire.Response, error)) {
			switch {
			case !op.Low && normal.Add(1) == 1: // a leader that hangs
			case op.Low || normal.Load() == 2:
				done(wire.Response{Code: wire.Busy, Flags: wire.FlagOverloaded}, nil)
			default:
				done(wire.Response{Code: wire.OK}, nil)
			}
		})})
		var stuck sync.WaitGroup
		defer stuck.Wait()
		stuck.Go(func() { _ = putWithin(t.Context(), r, 5*time.Second) })
		stuck.Go(func() {
			if err := putWithin(WithLowPriority(t.Context()), r, 5*time.Second); !errors.Is(err, ErrOverloaded) {
				t.Errorf("a low-priority write that is always rejected: %v", err)
			}
		})
		synctest.Wait()
		if err := putWithin(t.Context(), r, 3*probeEvery); err != nil {
			t.Error(err)
		}
	})
}

// Each write waits for less than its timeout if all are served in order, so none has to be given up for the others.
func TestAClosedLoopThatWaitsForHalfOfItsTimeoutHasNoErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const clients, timeout = 500, time.Second
		r, began := New(Config{Directory: newWorld(0), Sender: &narrowShard{}}), time.Now()
		var running sync.WaitGroup
		var failed atomic.Int64
		for range clients {
			running.Go(func() {
				for time.Since(began) < 3*timeout {
					if putWithin(t.Context(), r, timeout) != nil {
						failed.Add(1)
					}
				}
			})
		}
		if running.Wait(); failed.Load() > 0 {
			t.Errorf("%d writes have failed", failed.Load())
		}
	})
}

func TestAWriteThatEndsInAWindowAfterARedirectionFailsAsOverloaded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(0)
		r := New(Config{Directory: w, Sender: w})
		if err := putWithin(t.Context(), r, time.Second); err != nil {
			t.Fatal(err)
		}
		w.splitLocked(key(5))
		w.perSend = func(*wire.Op) { // the write learns of the split, and finds its new window closed
			r.Learn([]Route{{Desc: w.shards[0]}})
			r.cache.at(key(1)).writes.limit = &windowLimit{rejection: errors.New("overload")}
		}
		if err := putWithin(t.Context(), r, probeEvery/4); !errors.Is(err, ErrOverloaded) {
			t.Error(err)
		}
	})
}
