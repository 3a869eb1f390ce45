package clock

import (
	"math/rand/v2"
	"testing"
	"time"
)

// machine has three clocks. Before any of them is read, the thread may be interrupted, or the machine suspended.
type machine struct {
	rnd                   *rand.Rand
	eventful              bool
	monotonic, wall, boot time.Duration
	calls                 int // of exact
}

// someTime is between a microsecond and an hour.
func (m *machine) someTime() time.Duration {
	return time.Duration(1000+m.rnd.Int64N(1000)) << m.rnd.IntN(32)
}

func (m *machine) goOn() {
	ran, slept := 50*time.Nanosecond, time.Duration(0)
	switch event := m.rnd.IntN(20); {
	case !m.eventful:
	case event == 0:
		ran = m.someTime()
	case event == 1:
		slept = m.someTime()
	}
	m.monotonic += ran
	m.wall += ran + slept
	m.boot += ran + slept
}

func (m *machine) now() (monotonic, wall time.Duration) {
	m.goOn()
	wall = m.wall
	m.goOn()
	return m.monotonic, wall
}

func (m *machine) exact() time.Duration {
	m.goOn()
	m.calls++
	return m.boot
}

func TestBootTimeCountsSuspensionsAndIgnoresTheWallClock(t *testing.T) {
	m := &machine{rnd: rand.New(rand.NewPCG(1, 1)), eventful: true, wall: 500_000 * time.Hour, boot: time.Hour}
	c, last := newSystem(m.now, m.exact), time.Duration(0)
	for i := range 200_000 {
		if i%100 == 0 {
			m.wall += (m.someTime() + time.Second) * time.Duration(m.rnd.IntN(3)-1)
		}
		before := m.boot
		got := c.Boot()
		if got < last || got < before-maxLag || got > m.boot {
			t.Fatalf("call %d returns %s after %s, while the boot time goes from %s to %s", i, got, last, before, m.boot)
		}
		last = got
	}

	m.eventful, m.calls = false, 0
	for range 1000 {
		c.Boot()
	}
	if m.calls > 1 {
		t.Errorf("%d system calls on a quiet machine", m.calls)
	}
}

func TestBootTimeIsThatOfTheMachine(t *testing.T) {
	c := System()
	for range 1000 {
		if before, got, after := exactBoot(), c.Boot(), exactBoot(); got < before-maxLag || got > after {
			t.Fatalf("%s is not between %s and %s", got, before, after)
		}
	}
}
