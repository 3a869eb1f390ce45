package quota

import (
	"slices"
	"testing"
	"time"
)

func TestEachPrincipalLeavesSlotsForTheNext(t *testing.T) {
	for limit, want := range map[int][]int{64: {48, 12, 3, 1}, 2: {1, 1, 0, 0}, 1: {1, 0, 0, 0}} {
		var s Slots
		takeAll := func(principal string) int {
			for {
				if held, _, ok := s.Take(principal, limit); !ok {
					return held
				}
			}
		}
		got := []int{takeAll("a"), takeAll("b"), takeAll("c"), takeAll("d")}
		if !slices.Equal(got, want) || s.Taken() != int64(limit) {
			t.Errorf("of %d: %v, want %v", limit, got, want)
		}
		for range got[0] {
			s.Release("a")
		}
		if unnamed := takeAll(""); unnamed != want[0] {
			t.Errorf("of %d: callers without a name get %d of %d free slots", limit, unnamed, want[0])
		}
	}
}

func TestMembersShareTheWholeRateOfTheirAccount(t *testing.T) {
	const limit, seconds = 100, 20
	for modestRate, want := range map[int]int{0: 0, 20: 20, 1000: 45} {
		clock := &fakeClock{now: time.Hour}
		a := newTable(clock, &Limits{None, None, None, limit}).Account(Who{Principal: "shop"})
		got := map[string]int{}
		request := func(member string) {
			if allowed, _ := a.RequestAs(member); allowed {
				got[member]++
			}
		}
		for ms := range seconds * 1000 {
			clock.now += time.Millisecond
			request("greedy")
			if modestRate > 0 && ms*modestRate%1000 == 0 {
				request("modest")
			}
		}
		if sum := got["greedy"] + got["modest"]; got["modest"] < want*seconds || sum < limit*seconds || sum > limit*(seconds+1) {
			t.Errorf("a second member asks for %d requests a second: %v in %d s", modestRate, got, seconds)
		}
	}
}

func TestAMemberLeavesCallsAndBytesForTheNext(t *testing.T) {
	for kind, limits := range map[Kind]*Limits{Streams: {None, 64, None, None}, Bytes: {None, None, 6400, None}} {
		table := newTable(&fakeClock{}, limits)
		for i, want := range []int{48, 12, 3} {
			for got := 0; ; got++ {
				a, _ := table.Open(Who{Principal: "shop"}, Streams)
				a.Hold(100)
				_, r := a.Assign("abc"[i:], 100)
				if r == nil {
					continue
				}
				if got != want || r.Kind != kind {
					t.Errorf("%s: member %d gets %d calls, want %d: %v", kind, i, got, want, r)
				}
				a.Hold(-100)
				a.Close(Streams)
				break
			}
		}
	}
}
