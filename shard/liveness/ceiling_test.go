package liveness

import (
	"errors"
	"testing"

	"github.com/shardd/shardd/internal/base"
)

func TestCeilingsTravelOnlyWhileOneIsWanted(t *testing.T) {
	w := newWorld(t, 1, 2, nil)
	w.net.minDelay = 2 * ms
	one, two := w.store(1).mon, w.store(2).mon
	oldLayout := func() {
		for _, p := range w.queue {
			if len(p.payload) != bodyFixed || p.payload[1]&flagCeiling != 0 {
				t.Fatalf("%s sends %x without demand", p.from, p.payload)
			}
		}
	}
	two.SetCeiling(5, 0)
	w.run(500*ms, oldLayout)

	one.SetCeiling(0, 9)
	w.run(300 * ms)
	if wanted, held := two.WantedCeiling(), one.Held(2).Ceiling; wanted != 9 || held != 5 {
		t.Fatalf("asked for %d and told %d, want 9 and 5", wanted, held)
	}
	two.SetCeiling(9, 0)
	w.run(20 * ms)
	if held := one.Held(2).Ceiling; held != 9 || !w.counts(1, 2) {
		t.Fatalf("the ceiling is %d soon after it rose to 9", held)
	}

	one.SetCeiling(9, 0)
	w.run(300 * ms)
	w.run(500*ms, oldLayout)
}

func TestCeilingsDoNotLengthenTheLongestBody(t *testing.T) {
	w := newWorld(t, 1, 2, nil)
	w.run(300 * ms)
	w.net.minDelay = 50 * ms
	one := w.store(1).mon
	one.SetCeiling(1, 2)
	one.Ask(2, make([]Group, maxItems))
	for range maxItems {
		one.Release([]base.StoreID{2}, Group{})
	}
	longest := 0
	w.run(40*ms, func() {
		for _, p := range w.queue {
			longest = max(longest, len(p.payload))
		}
	})
	if longest > MaxBody || longest < MaxBody-groupSize {
		t.Fatalf("the longest body has %d bytes, want nearly %d", longest, MaxBody)
	}
}

func TestAnnouncedCeilingsMustBeThere(t *testing.T) {
	m := goldenBodies()["first words"]
	b := m.append(nil)
	b[1] |= flagCeiling
	for _, bad := range [][]byte{b, append(b, make([]byte, ceilingSize)...)} {
		if _, err := parseBody(bad); !errors.Is(err, ErrBody) {
			t.Errorf("%d bytes: %v", len(bad), err)
		}
	}
}
