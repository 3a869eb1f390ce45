package main

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestTheHeapIsFoundAmongTheMappings(t *testing.T) {
	const maps = `00400000-00500000 r-xp 00000000 fe:00 12 /bin/shardd
1000000-1400000 ---p 00000000 00:00 0
1400000-1800000 rw-p 00000000 00:00 0
1800000-2000000 rw-p 00000000 00:00 0
2000000-4000000 ---p 00000000 00:00 0
4000000-4400000 rw-p 00000000 00:00 0
`
	heap := addressRange{0x1400000, 0x2000000}
	for at, want := range map[uintptr]addressRange{0x1400000: heap, 0x1ffffff: heap, 0x2000000: {}, 0x400000: {}, 0x5000000: {}} {
		if got := mappedAround(maps, at); got != want {
			t.Errorf("%x: %x, want %x", at, got, want)
		}
	}
}

func TestHugePagesAreAskedForWhileTheProcessIsBusy(t *testing.T) {
	h := newHugePages()
	if h == nil {
		t.Skip("the system does not leave huge pages to the program")
	}
	advised := func() bool {
		smaps, err := os.ReadFile("/proc/self/smaps")
		if err != nil {
			t.Fatal(err)
		}
		_, rest, _ := strings.Cut(string(smaps), fmt.Sprintf("\n%x-", h.heap().from))
		_, rest, _ = strings.Cut(rest, "VmFlags:")
		flags, _, _ := strings.Cut(rest, "\n")
		return strings.Contains(flags, " hg")
	}
	if h.follow(true, 1, 1); !advised() {
		t.Error("busy, and no huge pages")
	}
	if h.follow(false, 1, 1); advised() {
		t.Error("idle, and huge pages")
	}
}

// A single call for the whole heap would stop a node with a CPU quota for longer than its leases last.
func TestTheHeapIsCollapsedInSmallStepsWithPauses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const mib = 1 << 20
		h := &hugePages{small: addressRange{5 * mib, 11 * mib}}
		var parts []addressRange
		for took := time.Millisecond; ; took *= 3 {
			pause, more := h.collapse(func(r addressRange) {
				parts = append(parts, r)
				time.Sleep(took)
			})
			if !more {
				break
			}
			if pause != collapsePause*took {
				t.Errorf("the pause after a step of %s is %s", took, pause)
			}
		}
		want := []addressRange{{5 * mib, 6 * mib}, {6 * mib, 8 * mib}, {8 * mib, 10 * mib}, {10 * mib, 11 * mib}}
		if !slices.Equal(parts, want) {
			t.Errorf("collapsed %x, want %x", parts, want)
		}
	})
}
