package admission

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

const (
	mib  = 1 << 20
	step = 100 * time.Millisecond
)

// lsm is a store as the controller sees it. Writes fill a memtable, each flush is a sublevel, and one compaction at a time
// takes all of L0 that there is when it begins, or pays off debt. Results show only when a compaction ends.
type lsm struct {
	memTable float64
	speed    float64   // bytes of L0 a second that compactions take in, all levels counted
	shrink   float64   // bytes flushed for one written
	demand   []float64 // of each sender, in bytes a second
	l0First  bool      // L0 is compacted quickly, and the work piles up below it
	jitter   float64   // by how much the cost of a compaction differs from the mean, at most
	blocked  bool

	rng                *rand.Rand
	c                  Controller
	now, busy          time.Duration
	mem, l0, debt      float64
	written, flushed   float64
	job                struct{ l0, debt, left float64 }
	told               float64 // the sender rate, as the senders have heard it
	sampled            time.Duration
	rates, sublevels   []float64 // of each second
	samples, writtenAt float64
}

const debtLimit = 2048 * mib

func newLSM(speed float64, demand ...float64) *lsm {
	return &lsm{memTable: 32 * mib, speed: speed, shrink: 1, demand: demand, rng: rand.New(rand.NewPCG(1, 2))}
}

func (l *lsm) run(d time.Duration) {
	for end := l.now + d; l.now < end; {
		l.now += step
		for _, want := range l.demand {
			if l.told > 0 {
				want = min(want, l.told)
			}
			l.mem += want * step.Seconds()
			l.written += want * step.Seconds()
		}
		grown := false
		for ; l.mem*l.shrink >= l.memTable; l.mem -= l.memTable / l.shrink {
			l.l0, l.flushed, grown = l.l0+l.memTable, l.flushed+l.memTable, true
		}
		l.compact()
		l.told = l.c.SenderRate() // a step late
		if l.c.Behind && l.now-l.sampled >= 500*time.Millisecond || !l.c.Behind && grown {
			l.c, l.sampled = l.c.Next(l.sample()), l.now
			l.samples++
		}
		if l.now%time.Second == 0 {
			l.rates, l.sublevels = append(l.rates, l.written-l.writtenAt), append(l.sublevels, l.l0/l.memTable)
			l.writtenAt = l.written
		}
	}
}

func (l *lsm) compact() {
	j := &l.job
	if l.blocked {
		return
	}
	if j.left <= 0 {
		cost := 1 + l.jitter*(2*l.rng.Float64()-1)
		switch {
		case l.l0 >= 4*l.memTable && l.l0First:
			j.l0 = l.l0
			j.left = j.l0 * cost / 10
		case l.l0 >= 4*l.memTable:
			j.l0 = min(l.l0, float64(4+l.rng.IntN(8))*l.memTable)
			j.left = j.l0 * cost
		case l.debt > 0:
			j.debt = min(l.debt, 2*l.memTable)
			j.left = j.debt * cost * 9 / 10
		default:
			return
		}
	}
	l.busy += step
	if j.left -= l.speed * step.Seconds(); j.left <= 0 {
		l.l0, l.debt = l.l0-j.l0, l.debt-j.debt
		if l.l0First {
			l.debt += j.l0
		}
		j.l0, j.debt = 0, 0
	}
}

func (l *lsm) sample() Sample {
	return Sample{
		At: l.now, Sublevels: int(l.l0 / l.memTable), Debt: l.debt / debtLimit, Blocked: l.blocked,
		Backlog: uint64(l.l0 + l.debt), MemTable: uint64(l.memTable), Flushed: uint64(l.flushed), Busy: l.busy,
		Written: uint64(l.written), Senders: len(l.demand),
	}
}

func mean(x []float64) (m float64) {
	for _, v := range x {
		m += v / float64(len(x))
	}
	return m
}

// wantEven checks the last ten minutes: all that compactions can take is taken, and no minute or second stands out.
func (l *lsm) wantEven(t *testing.T) {
	t.Helper()
	rates, want := l.rates[len(l.rates)-600:], l.speed/l.shrink
	var minutes []float64
	for m := range slices.Chunk(rates, 60) {
		minutes = append(minutes, mean(m))
	}
	figures := fmt.Sprintf("of the capacity: mean %.2f, minutes %.2f to %.2f, seconds %.2f to %.2f; at most %.0f sublevels",
		mean(rates)/want, slices.Min(minutes)/want, slices.Max(minutes)/want, slices.Min(rates)/want, slices.Max(rates)/want,
		slices.Max(l.sublevels))
	t.Log(figures)
	within := func(x []float64, bound float64) bool {
		return slices.Min(x) >= (1-bound)*want && slices.Max(x) <= (1+bound)*want
	}
	swing := max(0.2, 1/(1-l.jitter)-1) // no more than the speed of a single compaction differs
	if !within([]float64{mean(rates)}, 0.05+l.jitter/4) || !within(minutes, 0.15+l.jitter/2) || !within(rates, swing) {
		t.Errorf("the rate is not even: %s", figures)
	}
}

func TestALoadThatOutrunsCompactionsGetsTheirRateEvenly(t *testing.T) {
	for name, l := range map[string]*lsm{
		"half as much again":   newLSM(10*mib, 15*mib),
		"five times as much":   newLSM(10*mib, 50*mib),
		"a slow disk":          newLSM(4*mib, 12*mib),
		"a fast disk":          newLSM(200*mib, 600*mib),
		"three equal leaders":  newLSM(10*mib, 10*mib, 10*mib, 10*mib),
		"one leader of five":   newLSM(10*mib, 30*mib, 0, 0, 0, 0),
		"a large and a little": newLSM(10*mib, 30*mib, mib, 0),
	} {
		t.Run(name, func(t *testing.T) {
			l.run(25 * time.Minute)
			l.wantEven(t)
			if deepest := slices.Max(l.sublevels); deepest > 2.5*TargetSublevels {
				t.Errorf("L0 had %.0f sublevels", deepest)
			}
			if depth := mean(l.sublevels[300:]); math.Abs(depth-TargetSublevels) > 4 {
				t.Errorf("L0 settles at %.1f sublevels", depth)
			}
		})
	}
}

func TestCompactionsOfUnevenCostDoNotMakeTheRateSwing(t *testing.T) {
	for seed := range uint64(5) {
		l := newLSM(10*mib, 30*mib)
		l.jitter, l.rng = 0.3, rand.New(rand.NewPCG(seed, 2))
		l.run(25 * time.Minute)
		l.wantEven(t)
	}
}

func TestWritesThatShrinkBeforeTheyAreFlushedAreCountedAsTheyCome(t *testing.T) {
	l := newLSM(10*mib, 100*mib)
	l.shrink = 0.25
	l.run(25 * time.Minute)
	l.wantEven(t)
}

func TestDebtBelowAShallowL0LimitsWritesToo(t *testing.T) {
	l := newLSM(10*mib, 30*mib)
	l.l0First = true
	l.run(30 * time.Minute)
	l.wantEven(t)
	if share := l.debt / debtLimit; share < 0.7 || share > 1.3 {
		t.Errorf("the debt settles at %.2f of its limit", share)
	}
}

func TestTheRateFollowsCompactionsThatSlowDownAndRecover(t *testing.T) {
	l := newLSM(20*mib, 40*mib)
	l.run(5 * time.Minute)
	for _, speed := range []float64{7 * mib, 25 * mib} {
		l.speed = speed
		l.run(30 * time.Minute)
		l.wantEven(t)
	}
	if deepest := slices.Max(l.sublevels); deepest > 2.5*TargetSublevels {
		t.Errorf("L0 had %.0f sublevels", deepest)
	}
}

func TestAStoreThatKeepsUpIsNeitherLimitedNorPolled(t *testing.T) {
	l := newLSM(20*mib, 14*mib)
	l.run(10 * time.Minute)
	if least := slices.Min(l.rates); least < 13.99*mib || l.samples != l.flushed/l.memTable {
		t.Errorf("%.0f bytes in a second, %.0f samples for %.0f flushes", least, l.samples, l.flushed/l.memTable)
	}
}

func TestAQuietPastDoesNotSpoilTheEstimate(t *testing.T) {
	l := newLSM(10*mib, 2*mib)
	l.run(10 * time.Minute)
	l.busy += time.Hour    // space of expired rows was reclaimed
	l.written += 1e6 * mib // and conditions failed
	l.writtenAt = l.written
	l.run(time.Minute)
	l.demand[0] = 30 * mib
	l.run(10 * time.Minute)
	if least, deepest := slices.Min(l.rates[661:]), slices.Max(l.sublevels); least < 5*mib || deepest > 2.5*TargetSublevels {
		t.Errorf("%.1f MiB in a second, %.0f sublevels", least/mib, deepest)
	}
}

func TestTheLimitEndsAfterTheLoad(t *testing.T) {
	l := newLSM(10*mib, 30*mib)
	l.run(5 * time.Minute)
	l.demand[0] = 0
	l.run(90 * time.Second)
	if l.c.Behind || l.c.Rate != 0 {
		t.Errorf("behind: %v, rate %.0f, with %.0f sublevels", l.c.Behind, l.c.Rate, l.l0/l.memTable)
	}
}

func TestAStoreThatStartsWithADeepL0WorksItOffWithoutStoppingWrites(t *testing.T) {
	l := newLSM(10*mib, 30*mib)
	l.l0 = 100 * l.memTable
	l.c = l.c.Next(l.sample())
	l.run(25 * time.Minute)
	l.wantEven(t)
	if least := slices.Min(l.rates); least < 0.99*MinRate {
		t.Errorf("%.0f bytes in a second", least)
	}
}

func TestCompactionsThatCannotRunDoNotStopWrites(t *testing.T) {
	l := newLSM(10*mib, 30*mib)
	l.run(5 * time.Minute)

	l.speed = 0 // they hang, and nobody knows why
	l.run(10 * time.Minute)
	if got := mean(l.rates[len(l.rates)-60:]); math.Abs(got/MinRate-1) > 0.05 {
		t.Errorf("%.0f bytes a second while compactions hang, want the least rate", got)
	}

	l.blocked = true
	l.run(2 * time.Second)
	if l.c.Behind || l.c.Rate != 0 {
		t.Errorf("behind: %v, rate %.0f, though waiting is of no use", l.c.Behind, l.c.Rate)
	}

	l.blocked, l.speed = false, 10*mib
	l.run(25 * time.Minute)
	l.wantEven(t)
}
