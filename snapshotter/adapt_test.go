package snapshotter

import (
	"testing"
	"time"
)

// adaptivePacer is a pacer on a clock that only waiting moves.
type adaptivePacer struct {
	*pacer
	t        *testing.T
	clock    *manual
	strained bool
}

func newAdaptivePacer(t *testing.T) *adaptivePacer {
	p := &adaptivePacer{t: t, clock: &manual{now: time.Hour}}
	p.pacer = newPacer(p.clock, DefaultBytesPerSecond, func(time.Duration) {})
	p.sleep, p.adaptation.strained = p.clock.sleep, func() bool { return p.strained }
	return p
}

// expectAfter streams for five seconds, with a pause after each part, and checks the rate at the end.
func (p *adaptivePacer) expectAfter(what string, priority Priority, pause time.Duration, wantMiB uint64) {
	p.t.Helper()
	for end := p.clock.Boot() + 5*time.Second; p.clock.Boot() < end; p.clock.now += pause {
		p.adapt(priority)
		if err := p.takeAll(p.t.Context(), partBytes); err != nil {
			p.t.Fatal(err)
		}
	}
	if got := p.currentLimit(); got != wantMiB<<20 {
		p.t.Errorf("%s: the rate is %d MiB/s, want %d", what, got>>20, wantMiB)
	}
}

func TestTheRateFollowsUrgencyAndStrain(t *testing.T) {
	p := newAdaptivePacer(t)
	p.expectAfter("a stream that is slower than the rate", Recovery, 100*time.Millisecond, 32)
	p.expectAfter("a recovery", Recovery, 0, 1024)
	p.expectAfter("a rebalancing", Rebalance, 0, 256)
	p.strained = true
	p.expectAfter("a rebalancing under strain", Rebalance, 0, 16)
	p.expectAfter("a recovery under strain", Recovery, 0, 32)
	p.strained = false
	p.expectAfter("a recovery after the strain", Recovery, 0, 1024)
	if p.clock.now += adaptAgainAfter; p.currentLimit() != DefaultBytesPerSecond {
		t.Errorf("after a pause the rate is still %d", p.currentLimit())
	}
}

func TestAnExplicitLimitDoesNotAdapt(t *testing.T) {
	p := newAdaptivePacer(t)
	p.fixLimit(40 << 20)
	p.expectAfter("without strain", Recovery, 0, 40)
	p.strained = true
	p.expectAfter("under strain", Rebalance, 0, 40)

	s := newPair(t, options{config: func(c *Config) {
		c.SendBytesPerSecond, c.ReceiveBytesPerSecond, c.Strained = DefaultBytesPerSecond, 0, func() bool { return false }
	}}).from.service
	if s.send.adaptation.strained != nil || s.receive.adaptation.strained == nil {
		t.Error("only the direction without a configured limit should adapt")
	}
}
