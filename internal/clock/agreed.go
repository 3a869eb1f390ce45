package clock

import (
	"context"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

const (
	// Precision is by how much clocks may differ and still agree.
	Precision = 100 * time.Millisecond

	surveyInterval = 10 * time.Second // between surveys while a majority agrees with the node's own clock
	surveyRetry    = time.Second      // between the others
	surveyTimeout  = 2 * time.Second
)

// AgreedConfig holds the dependencies of [Agreed]. All fields are required.
type AgreedConfig struct {
	// Own is the clock of this machine.
	Own Clock
	// Peers returns the other nodes whose clocks count.
	Peers func() []base.StoreID
	// Read returns the time on the machine's clock of a peer, and never an agreed time.
	Read   func(context.Context, base.StoreID) (time.Time, error)
	Logger *slog.Logger
}

// Agreed is a Clock whose wall time one wrong machine cannot change. It is safe for concurrent use.
//
// A wall clock may be wrong by hours, for example after a boot with the hardware clock in local time. A node that acted on it
// would delete rows, records and backups long before their time. So each node surveys the clocks of its peers now and then, and
// derives two bounds. The earliest is the latest time that a majority of the clocks has reached. The latest is the earliest
// time that a majority has not passed. As long as only a minority is wrong, the true time lies between them. Three clocks that
// show 12:00, 12:00 and 14:00 give 12:00 for both. If the first of them is down, the bounds are 12:00 and 14:00. Whoever deletes by
// time takes the earliest, and whoever sets a deadline counts from the latest, so that doubt only ever delays a deletion.
//
// Between surveys, the bounds advance with the monotonic clocks. A jump of the node's own wall clock thus has no effect until a
// survey confirms it, however short the jump is. It also keeps each survey a picture of one moment. If the own clock were read
// again and compared with older readings of peers, two clocks that were wrong one after the other would make a majority.
//
// A node without peers follows its own clock. So does one that has not yet heard any, which Bounds.Clocks shows.
type Agreed struct {
	cfg  AgreedConfig
	last atomic.Pointer[survey] // nil until the first has a result
	wake chan struct{}
}

// survey is the result of reading the clocks. It is immutable.
type survey struct {
	began            time.Time     // on Go's monotonic clock, which stands still while the machine is suspended
	boot             time.Duration // the same moment on the boot clock, which does not
	own              time.Time     // the same moment on the node's wall clock
	earliest, latest time.Duration // the bounds, relative to own
	clocks           int           // how many were read, including the node's own
}

// confirms reports whether a majority agreed with the node's own clock.
func (s *survey) confirms() bool { return s.earliest == 0 && s.latest == 0 }

// Bounds enclose the true time, unless a majority of the clocks is wrong. They are equal while a majority agrees.
type Bounds struct {
	Earliest, Latest time.Time
	// Clocks is the number of clocks behind the bounds, including the node's own. It is 0 until the first survey has a result.
	Clocks int
}

// NewAgreed returns a clock that follows cfg.Own until Run has surveyed the peers.
func NewAgreed(cfg AgreedConfig) *Agreed { return &Agreed{cfg: cfg, wake: make(chan struct{}, 1)} }

// Boot implements Clock.
func (a *Agreed) Boot() time.Duration { return a.cfg.Own.Boot() }

// Wall implements Clock. It returns the time within the bounds that is closest to the node's own clock.
func (a *Agreed) Wall() time.Time {
	own := a.cfg.Own.Wall()
	switch b := a.boundsAt(own); {
	case own.Before(b.Earliest):
		return b.Earliest
	case own.After(b.Latest):
		return b.Latest
	}
	return own
}

// Earliest returns a Clock whose wall time is Bounds.Earliest. Use it to decide that something is old enough to be deleted.
func (a *Agreed) Earliest() Clock { return earliest{a.cfg.Own, a} }

type earliest struct {
	Clock
	agreed *Agreed
}

func (e earliest) Wall() time.Time { return e.agreed.Bounds().Earliest }

// Bounds returns the present bounds. It takes no lock.
func (a *Agreed) Bounds() Bounds { return a.boundsAt(a.cfg.Own.Wall()) }

func (a *Agreed) boundsAt(own time.Time) Bounds {
	s := a.last.Load()
	if s == nil {
		return Bounds{own, own, 0}
	}
	if s.clocks == 1 {
		return Bounds{own, own, 1}
	}
	passed := time.Since(s.began)
	if jumped := (own.Sub(s.own) - passed).Abs() > Precision; jumped {
		a.Survey()
	} else if s.confirms() {
		return Bounds{own, own, s.clocks}
	}
	b := Bounds{s.own.Add(s.earliest + passed), s.own.Add(s.latest + a.Boot() - s.boot), s.clocks}
	if b.Latest.Sub(b.Earliest) <= Precision {
		b.Latest = b.Earliest
	}
	return b
}

// Survey asks for a survey soon. It does not block.
func (a *Agreed) Survey() { ctxutil.Poke(a.wake) }

// Run surveys the clocks until ctx ends. It logs when a majority stops agreeing with the node's own clock, and when it agrees again.
func (a *Agreed) Run(ctx context.Context) {
	for confirmed := true; ; {
		a.readClocks(ctx)
		s := a.last.Load()
		if s.confirms() != confirmed {
			confirmed = s.confirms()
			a.logChange(s)
		}
		interval := surveyInterval
		if !confirmed {
			interval = surveyRetry
		}
		if !ctxutil.Sleep(ctx, Precision) || !ctxutil.SleepOrWake(ctx, UntilAligned(interval), a.wake) {
			return
		}
	}
}

func (a *Agreed) logChange(s *survey) {
	switch log := a.cfg.Logger; {
	case s.confirms():
		log.Info("this node's clock agrees with the majority again")
	case s.earliest == s.latest:
		log.Warn("this node's clock is wrong, so the node uses the time of the majority; check its time synchronization",
			"ahead_by", -s.earliest.Round(time.Millisecond))
	default:
		log.Warn("no majority of the nodes agrees on the time, so rows with a TTL expire late; `shardctl doctor` compares the clocks",
			"difference", (s.latest - s.earliest).Round(time.Millisecond))
	}
}

// readClocks makes one survey. It publishes the result as soon as a majority agrees, so that a silent peer delays nothing. If no
// peer responds, the last result stays.
func (a *Agreed) readClocks(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	peers, before := a.cfg.Peers(), a.last.Load()
	start := survey{began: time.Now(), boot: a.Boot(), own: a.cfg.Own.Wall().Round(0)}
	type reading struct {
		offset time.Duration
		err    error
	}
	readings := make(chan reading, len(peers))
	for _, id := range peers {
		go func() {
			wall, err := a.cfg.Read(ctx, id)
			readings <- reading{offsetOf(wall.Sub(start.own), a.Boot()-start.boot), err}
		}()
	}
	offsets, majority := []time.Duration{0}, (len(peers)+1)/2+1
	for range peers {
		r := <-readings
		if r.err != nil {
			continue
		}
		offsets = append(offsets, r.offset)
		if s := start.with(offsets, majority); len(offsets) >= majority && s.earliest == s.latest {
			a.last.Store(s)
		}
	}
	if len(offsets) == 1 && len(peers) > 0 && before != nil {
		return
	}
	a.last.Store(start.with(offsets, majority).settledBy(before))
}

// offsetOf returns how far a peer's clock is ahead. It showed ahead more than the own clock at the start of a request that took
// roundTrip. The offset is 0 unless the round trip cannot explain it.
func offsetOf(ahead, roundTrip time.Duration) time.Duration {
	const limit = 100 * 365 * 24 * time.Hour // so that no difference of two offsets overflows
	if -Precision <= ahead && ahead <= roundTrip+Precision {
		return 0
	}
	return min(max(ahead, -limit), limit) - roundTrip/2
}

// with returns the survey with the bounds that follow from the offsets of clocks. If these are fewer than a majority, the bounds
// enclose them all.
func (s survey) with(offsets []time.Duration, majority int) *survey {
	slices.Sort(offsets)
	n := len(offsets)
	majority = min(majority, n)
	s.earliest, s.latest, s.clocks = offsets[n-majority], offsets[majority-1], n
	if s.latest-s.earliest <= Precision {
		s.latest = s.earliest
	}
	return &s
}

// settledBy breaks a tie by the previous survey. If that had a majority, and one bound has since jumped away from its time, the
// other bound is right. So one node may be down while the clock of another goes wrong. Clocks that drift apart get no such verdict,
// because each node would take its own for the right one.
func (s *survey) settledBy(before *survey) *survey {
	if before == nil || before.clocks == 1 || before.earliest != before.latest || s.latest-s.earliest <= Tolerance {
		return s
	}
	expected := before.own.Add(before.earliest + s.boot - before.boot).Sub(s.own)
	for _, bound := range []time.Duration{s.earliest, s.latest} {
		if (bound - expected).Abs() <= Precision {
			s.earliest, s.latest = bound, bound
			break
		}
	}
	return s
}
