package engine

import (
	"context"
	"sync"
	"time"
)

// upkeep runs the work that nobody asks for: reclaiming space, repairing blob files, and the scrub.
type upkeep struct {
	cancel context.CancelFunc
	joined chan struct{}
}

func (u *upkeep) start(e *Engine) {
	ctx, cancel := context.WithCancel(context.Background())
	u.cancel, u.joined = cancel, make(chan struct{})
	var loops sync.WaitGroup
	if !e.opts.noUpkeep {
		loops.Go(func() { e.reclaimer.run(ctx) })
		loops.Go(func() { e.repairer.run(ctx) })
		if e.opts.ScrubInterval > 0 {
			loops.Go(func() { e.scrubber.run(ctx) })
		}
	}
	go func() {
		defer close(u.joined)
		select {
		case <-ctx.Done():
		case <-e.state.Failed():
			cancel()
		}
		loops.Wait()
	}()
}

// join waits for the loops after cancel, unless Pebble has given up: they may be inside it for ever.
func (u *upkeep) join(c *core) {
	select {
	case <-u.joined:
	case <-c.state.Dead():
	}
}

// sleep waits for d or for wake, and reports whether ctx goes on.
func sleep(ctx context.Context, d time.Duration, wake <-chan struct{}) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
	case <-wake:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// notify leaves a value in a channel of capacity 1.
func notify(ch chan<- struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}
