package snapshotter

import (
	"sync"
	"time"
)

// A direction without a fixed limit adapts its rate. The rate rises while it is what holds the streams back, and falls while
// Config.Strained reports that the store or its foreground writes suffer. Sender and receiver adapt independently, and the
// flow control of the stream makes the slower one decide.

const (
	// adaptEvery is the time between two changes of the rate. With the factors below, the rate doubles in 0.6 s and halves
	// in 0.4 s.
	adaptEvery  = 200 * time.Millisecond
	raiseFactor = 1.25
	lowerFactor = 0.7
	// adaptAgainAfter is the pause in the streams after which the rate starts over, because the load may have changed.
	adaptAgainAfter = 10 * time.Second
	// urgentFor is how long after the last bytes of a recovery its bounds apply. It bridges the gap between two snapshots.
	urgentFor = 2 * time.Second
)

// adaptiveBounds returns the lowest and the highest rate for snapshots of a priority, in bytes per second. A shard that lacks
// a replica is at risk, so a recovery keeps a good rate even if clients notice it.
func adaptiveBounds(p Priority) (lowest, highest uint64) {
	if p == Recovery {
		return DefaultBytesPerSecond, 1 << 30
	}
	return DefaultBytesPerSecond / 2, 256 << 20
}

// adaptation is the state of a pacer's adaptive rate.
type adaptation struct {
	sync.Mutex
	strained func() bool // nil if the rate is fixed

	// These are boot times.
	changed, active, urgentUntil time.Duration
	// throttled says that a stream has waited for the bucket since the last change.
	throttled bool
}

// fixLimit sets a limit that no longer adapts.
func (p *pacer) fixLimit(bytesPerSecond uint64) {
	p.adaptation.Lock()
	defer p.adaptation.Unlock()
	p.adaptation.strained = nil
	p.setLimit(bytesPerSecond)
}

// adapt tells the pacer that a stream of a priority is about to move bytes, and changes the rate if that is due.
func (p *pacer) adapt(priority Priority) {
	a := &p.adaptation
	a.Lock()
	defer a.Unlock()
	if a.strained == nil {
		return
	}
	now := p.clock.Boot()
	p.forgetIfIdleLocked(now)
	if a.active = now; priority == Recovery {
		a.urgentUntil = now + urgentFor
	}
	if now-a.changed < adaptEvery {
		return
	}
	rate := float64(p.limit.Load())
	switch {
	case a.strained():
		rate *= lowerFactor
	case a.throttled:
		rate *= raiseFactor
	}
	if now < a.urgentUntil {
		priority = Recovery
	}
	lowest, highest := adaptiveBounds(priority)
	p.setLimit(min(max(uint64(rate), lowest), highest))
	a.changed, a.throttled = now, false
}

func (p *pacer) forgetIfIdleLocked(now time.Duration) {
	if a := &p.adaptation; a.strained != nil && (a.active == 0 || now-a.active >= adaptAgainAfter) {
		p.setLimit(DefaultBytesPerSecond)
		a.changed, a.throttled = now, false
	}
}

func (p *pacer) noteThrottled() {
	p.adaptation.Lock()
	defer p.adaptation.Unlock()
	p.adaptation.throttled = true
}

// currentLimit returns the rate at which the next bytes may move.
func (p *pacer) currentLimit() uint64 {
	p.adaptation.Lock()
	defer p.adaptation.Unlock()
	p.forgetIfIdleLocked(p.clock.Boot())
	return p.limit.Load()
}
