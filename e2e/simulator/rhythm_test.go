package simulator

import (
	"context"
	"sync"
	"time"
)

// rhythm paces the workloads. Clients in a closed loop would spend nearly all CPU time while nothing is wrong. So they work in
// pulses, in which they contend with each other, and a pulse comes just before each fault begins or ends.
type rhythm struct {
	shares map[string]float64 // the probability that each workload takes part in a pulse

	mu   sync.Mutex
	dice dice
	next map[string]chan struct{} // by workload: closed at its next pulse
}

// pulseSpread bounds the delay with which a client follows a pulse.
const pulseSpread = 4 * time.Millisecond

func newRhythm(d dice, shares map[string]float64) *rhythm {
	r := &rhythm{shares: shares, dice: d, next: map[string]chan struct{}{}}
	for name := range shares {
		r.next[name] = make(chan struct{})
	}
	return r
}

// wait is the workload.Pacer.
func (r *rhythm) wait(ctx context.Context, workload string) {
	r.mu.Lock()
	next, delay := r.next[workload], time.Duration(r.dice.Int64N(int64(pulseSpread)))
	r.mu.Unlock()
	select {
	case <-next:
		time.Sleep(delay)
	case <-ctx.Done():
	}
}

// pulse lets the idle clients of some workloads run one operation each.
func (r *rhythm) pulse() { r.release(false) }

// pulseAll is pulse for all workloads.
func (r *rhythm) pulseAll() { r.release(true) }

// pulseOne is pulse for one workload.
func (r *rhythm) pulseOne(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.releaseLocked(name)
}

func (r *rhythm) releaseLocked(name string) {
	close(r.next[name])
	r.next[name] = make(chan struct{})
}

func (r *rhythm) release(all bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for name, share := range r.shares {
		if all || r.dice.Float64() < share {
			r.releaseLocked(name)
		}
	}
}

// every calls pulse at random times, about once per period, until stop is called.
func every(d dice, period time.Duration, pulse func()) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			select {
			case <-time.After(time.Duration(d.Int64N(int64(2 * period)))):
				pulse()
			case <-ctx.Done():
				return
			}
		}
	})
	return func() {
		cancel()
		wg.Wait()
	}
}
