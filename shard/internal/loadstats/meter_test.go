package loadstats

import (
	"math"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
)

func TestRatesDoNotDependOnHowOftenTheyAreAskedFor(t *testing.T) {
	for _, every := range []time.Duration{time.Second, 3 * time.Second, 20 * time.Second} {
		var l Meter
		l.Begin(0)
		var now time.Duration
		for now < 2*time.Minute { // 100 reads of 50 bytes and 10 writes of 1000 a second
			now += every
			n := uint64(every / time.Second)
			l.reads.Add(100 * n)
			l.readBytes.Add(5000 * n)
			l.writes.Add(10 * n)
			l.writeBytes.Add(10_000 * n)
			l.nanos.Add(2_000_000 * n)
			l.fold(now)
		}
		want := Load{Reads: 100, Writes: 10, ReadBytes: 5000, WriteBytes: 10_000, CPUMicros: 2000}
		got := l.fold(now)
		if !within(got.Reads, want.Reads, 0.01) || !within(got.WriteBytes, want.WriteBytes, 0.01) ||
			!within(got.CPUMicros, want.CPUMicros, 0.01) || !within(got.Requests(), 110, 0.01) || !within(got.Bytes(), 15_000, 0.01) {
			t.Errorf("every %s: %+v, want %+v", every, got, want)
		}
		// A half-life later without requests it is half, whatever the steps.
		for range halfLife / time.Second {
			now += time.Second
			l.fold(now)
		}
		if got := l.fold(now); !within(got.Reads, 50, 0.02) {
			t.Errorf("every %s: %f reads after a half-life of silence, want 50", every, got.Reads)
		}
		now += 10 * time.Minute
		if got := l.fold(now); got.Requests() > 0.01 {
			t.Errorf("%+v after ten silent minutes", got)
		}
	}
}

func TestASplitGivesPartOfTheRatesToEachSideAndAMergeAddsThem(t *testing.T) {
	var left, right Meter
	left.Begin(0)
	left.reads.Add(10_000_000)
	all := left.fold(time.Hour).Reads
	left.sampler.Store(New(1, 0))
	right.Begin(time.Hour)
	right.Inherit(&left, time.Hour, 0.25)
	left.Share(time.Hour, 0.75)
	if l, r := left.fold(time.Hour).Reads, right.fold(time.Hour).Reads; !within(l, 0.75*all, 1e-9) || !within(r, 0.25*all, 1e-9) {
		t.Errorf("%f and %f of %f", l, r, all)
	}
	if left.sampler.Load() != nil {
		t.Error("what was sampled of the whole is kept for the left side")
	}
	// What the left has done before is not counted at the right, nor again.
	if l := left.fold(time.Hour + halfLife).Reads; !within(l, 0.75*all/2, 1e-6) {
		t.Errorf("%f a half-life later", l)
	}
	right.reads.Add(uint64(math.Round(0.25 * all * 10)))
	if r := right.fold(time.Hour + halfLife).Reads; !within(r, 0.25*all, 0.05) {
		t.Errorf("%f with as many reads as before", r)
	}
	now := time.Hour + halfLife
	want := left.fold(now).Reads + right.fold(now).Reads
	left.Absorb(&right, now)
	if got := left.fold(now).Reads; !within(got, want, 1e-9) {
		t.Errorf("%f after the merge, want %f", got, want)
	}
}

func TestOneInSoManyRequestsIsSampledInNoPattern(t *testing.T) {
	const n = 1 << 16
	for _, period := range []uint64{2, 3, 32, 64} { // a client that asks for keys in turn
		hits := make([]int, period)
		for i := range uint64(n) {
			if Picked(i) {
				hits[i%period]++
			}
		}
		for phase, h := range hits {
			if want := float64(n) / SampleEvery / float64(period); math.Abs(float64(h)-want) > 6*math.Sqrt(want) {
				t.Errorf("period %d, phase %d: %d samples, want about %.0f", period, phase, h, want)
			}
		}
	}
}

func TestAShardThatNobodyUsesKeepsNoRates(t *testing.T) {
	var l Meter
	l.Begin(0)
	if got := l.fold(10 * foldAfter); got != (Load{}) || l.rates.known != nil {
		t.Fatalf("rates %+v of nothing", got)
	}
	l.Share(11*foldAfter, 0.5)
	l.Absorb(&Meter{}, 12*foldAfter)
	l.Inherit(&Meter{}, 13*foldAfter, 0.5)
	if l.rates.known != nil {
		t.Fatal("a split and a merge of nothing are kept")
	}
	// The quiet time does not count as a part of the first interval.
	l.reads.Add(100)
	want := 100 / foldAfter.Seconds() * (1 - math.Exp2(-foldAfter.Seconds()/halfLife.Seconds()))
	if got := l.fold(14 * foldAfter).Reads; math.Abs(got-want) > 1e-6 {
		t.Fatalf("%v reads per second, want %v", got, want)
	}
}

func TestSamplingEndsOnlyAtHalfTheLoadAtWhichItBegins(t *testing.T) {
	lim := Limits{}.WithDefaults()
	for _, shard := range []base.ShardID{7, base.MetaShard} {
		var m Meter
		var now time.Duration
		for _, step := range []struct {
			rate    uint64
			sampled bool
		}{{90, false}, {110, true}, {60, true}, {40, false}} {
			now += time.Hour // the earlier rates fade
			m.CountWrites(3600*step.rate, 0, 0)
			m.Update(shard, &lim, now)
			if got, want := m.Sampler() != nil, step.sampled && shard != base.MetaShard; got != want {
				t.Errorf("%s at %d requests per second: sampled %t, want %t", shard, step.rate, got, want)
			}
		}
	}
}

// within reports whether got differs from want by at most a part of it.
func within(got, want, part float64) bool { return math.Abs(got-want) <= part*want }
