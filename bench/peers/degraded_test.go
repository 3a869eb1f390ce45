package main

import (
	"testing"
	"time"
)

func TestServiceHasRecoveredOnceItStaysQuick(t *testing.T) {
	latencies := map[rune]second{'.': {time.Millisecond}, 's': {time.Second, time.Second}, '!': {0, 0, requestDeadline}, ' ': nil}
	for history, want := range map[string]int{".....": 0, "ss.....": 2, "..!.....": 3, "s..s.....": 4, "sss....": -1, "      ": -1} {
		var seconds []second
		for _, r := range history {
			seconds = append(seconds, latencies[r])
		}
		if got := recoveredAt(seconds, 10*time.Millisecond); got != want {
			t.Errorf("%q: recovered at %d, want %d", history, got, want)
		}
	}
}
