package snapshotter

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
)

// adaptivePacer is a pacer on a clock that only waiting moves.
type adaptivePacer struct {
	*pacer
	t        *testing.T
	clock    *manual
	governor *governor.Governor
}

func newAdaptivePacer(t *testing.T) *adaptivePacer {
	p := &adaptivePacer{t: t, clock: &manual{now: time.Hour}}
	p.pacer = newPacer(p.clock, DefaultBytesPerSecond, func(time.Duration) {})
	p.governor = governor.New(p.clock, nil, false)
	p.sleep, p.adaptation.share = p.clock.sleep, Config{Governor: p.governor}.share()
	return p
}

// expectAfter streams for five seconds, and checks the rate at the end.
func (p *adaptivePacer) expectAfter(what string, priority Priority, wantMiB uint64) {
	p.t.Helper()
	for end := p.clock.Boot() + 5*time.Second; p.clock.Boot() < end; {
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
	p.expectAfter("a recovery", Recovery, 1024)
	p.expectAfter("a rebalancing", Rebalance, 256)
	p.governor.SetBehind(true)
	p.expectAfter("a rebalancing under strain", Rebalance, 16)
	p.expectAfter("a recovery under strain", Recovery, 32)
	p.governor.SetBehind(false)
	p.expectAfter("a recovery after the strain", Recovery, 1024)
	p.clock.now += adaptAgainAfter
	if p.currentLimit() != DefaultBytesPerSecond {
		t.Errorf("after a pause the rate is still %d", p.currentLimit())
	}
}

func TestEstimatesUseTheRateThatMovesWillReach(t *testing.T) {
	p := newAdaptivePacer(t)
	p.streams = 16
	estimate := p.idleLimit()
	p.expectAfter("a decommission", Rebalance, estimate>>20)
	p.fixLimit(5 << 20)
	if got := p.idleLimit(); got != 5<<20 {
		t.Errorf("under a fixed limit of 5 MiB/s, the estimate is %d", got)
	}
}

func TestALargeMachineUsesItsStreamsOnlyWhileItIsNotStrained(t *testing.T) {
	p := newAdaptivePacer(t)
	p.streams = 16
	for _, step := range []struct {
		what     string
		priority Priority
		strained bool
		mib      uint64
		slots    int
	}{
		{"a decommission", Rebalance, false, 2048, 16},
		{"a decommission under strain", Rebalance, true, 16, 2},
		{"a recovery under strain", Recovery, true, 32, 2},
		{"a recovery", Recovery, false, 2048, 16},
	} {
		p.governor.SetBehind(step.strained)
		if p.expectAfter(step.what, step.priority, step.mib); p.slots() != step.slots {
			t.Errorf("%s has %d slots, want %d", step.what, p.slots(), step.slots)
		}
	}
}

func TestWaitingSnapshotsBeginWhenTheRateRises(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := memnet.New(1)
		p := newPair(t, options{sender: network.NewHost("callers"), receiver: network.NewHost("servers"), config: func(c *Config) {
			c.MaxSending, c.MaxReceiving = 6, 6
			c.SendBytesPerSecond, c.ReceiveBytesPerSecond = DefaultBytesPerSecond, DefaultBytesPerSecond
		}})
		proceed := make(chan struct{})
		p.to.target.install = func(context.Context, *engine.SnapshotMeta) error {
			<-proceed
			return nil
		}
		var dones []<-chan error
		for i := range 8 {
			dones = append(dones, p.send(p.testShard(base.ShardID(10+i), 10, 100)))
		}
		for _, step := range []struct {
			sendMiB, receiveMiB uint64
			sending, receiving  int
		}{{32, 32, 2, 2}, {1024, 64, 6, 4}, {1024, 1024, 6, 6}} {
			p.from.service.SetLimits(step.sendMiB<<20, 0)
			p.to.service.SetLimits(0, step.receiveMiB<<20)
			time.Sleep(2 * pollInterval)
			sending, _ := p.from.service.queue.state()
			if receiving, _, _ := p.to.service.admission.state(); sending != step.sending || receiving != step.receiving {
				t.Errorf("%+v: %d are sent and %d are received", step, sending, receiving)
			}
		}
		close(proceed)
		for _, done := range dones {
			testutil.Must(t, p.await(done))
		}
	})
}

func TestTheRateFollowsStrainedWithoutAGovernor(t *testing.T) {
	p, strained := newAdaptivePacer(t), false
	p.adaptation.share = Config{Strained: func() bool { return strained }}.share()
	p.expectAfter("without strain", Rebalance, 256)
	strained = true
	p.expectAfter("under strain", Rebalance, 16)
}

func TestAnExplicitLimitDoesNotAdapt(t *testing.T) {
	p := newAdaptivePacer(t)
	p.fixLimit(40 << 20)
	p.expectAfter("without strain", Recovery, 40)
	p.governor.SetBehind(true)
	p.expectAfter("under strain", Rebalance, 40)

	s := newPair(t, options{config: func(c *Config) {
		c.SendBytesPerSecond, c.ReceiveBytesPerSecond, c.Strained = DefaultBytesPerSecond, 0, func() bool { return false }
	}}).from.service
	if s.send.adaptation.share != nil || s.receive.adaptation.share == nil {
		t.Error("only the direction without a configured limit should adapt")
	}
}

func TestARepairBesideUnrelatedStallsTakesAtMostTwiceAsLong(t *testing.T) {
	const stall, every = 30 * time.Millisecond, time.Second / 3
	repair := func(bytes int, stalls bool) time.Duration {
		p := newAdaptivePacer(t)
		began := p.clock.Boot()
		for next := began + every; bytes > 0; bytes -= partBytes {
			p.governor.NoteRequest()
			if stalls && p.clock.now >= next {
				p.clock.now, next = p.clock.now+stall, next+every
				p.governor.NoteWait(governor.CPU, stall, 0)
			}
			p.adapt(Recovery)
			if err := p.takeAll(t.Context(), partBytes); err != nil {
				t.Fatal(err)
			}
		}
		return p.clock.Boot() - began
	}
	for _, gib := range []int{4, 100} {
		quiet, stalled := repair(gib<<30, false), repair(gib<<30, true)
		t.Logf("%d GiB take %s, and %s beside stalls", gib, quiet, stalled)
		if stalled > 2*quiet {
			t.Error("that is more than twice as long")
		}
	}
}
